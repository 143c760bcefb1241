//! Compression dictionaries, which a node stores with the values that need them but never reads.
//! ```text
//!   SetDictionaries [ a, b ]  ->  a is stored already   b is new: evict, then store it   c is not listed: dropped
//! ```
//! Invariant: they count towards `bytes_used` and take at most a sixteenth of the node. A node skips a dictionary that
//! is too large for it; readers of its values then get the dictionary from other nodes.

use super::slot::State;
use super::{Node, PartitionId};
use crate::protocol::item::Content;
use dcc_model::dictionary::{Dictionary, DictionaryId};
use dcc_model::value::Value;

/// Dictionaries take at most `1 / DICTIONARY_SHARE_DIVISOR` of a node's memory.
const DICTIONARY_SHARE_DIVISOR: usize = 16;

impl Node {
    /// Stores those of these dictionaries that fit, and drops all others. Returns the ids of the stored ones.
    pub(super) fn set_dictionaries(&mut self, dictionaries: &[Dictionary]) -> Vec<DictionaryId> {
        let before = self.dictionary_bytes();
        self.dictionaries.retain(|known| dictionaries.contains(known));
        self.dictionaries.shrink_to_fit();
        self.memory.account(before, self.dictionary_bytes());

        let mut kept = Vec::new();
        for dictionary in dictionaries {
            if self.add_dictionary(dictionary) {
                kept.push(dictionary.id());
            }
        }

        self.update_entry_limit();
        kept
    }

    fn add_dictionary(&mut self, dictionary: &Dictionary) -> bool {
        if self.dictionaries.contains(dictionary) {
            return true;
        }

        let before = self.dictionary_bytes();
        if before + dictionary.bytes_held() > self.bytes_max / DICTIONARY_SHARE_DIVISOR {
            return false;
        }

        while self.memory.bytes_used() + dictionary.bytes_held() > self.soft_limit_bytes() {
            match self.memory.oldest(State::Live) {
                Some(slot_id) => self.evict(slot_id),
                None if self.drop_marker() => {}
                None => return false,
            }
        }

        self.dictionaries.reserve_exact(1);
        self.dictionaries.push(dictionary.clone());
        self.memory.account(before, self.dictionary_bytes());
        debug_assert!(
            self.memory.bytes_used() <= self.bytes_max,
            "the node exceeds its capacity"
        );
        true
    }

    /// The bytes that the dictionaries take.
    pub(super) fn dictionary_bytes(&self) -> usize {
        self.dictionaries.iter().map(Dictionary::bytes_held).sum()
    }

    /// The stored dictionaries.
    pub fn dictionaries(&self) -> &[Dictionary] {
        &self.dictionaries
    }

    /// Visits every live value of a partition.
    pub fn for_each_value(&self, partition: PartitionId, mut visit: impl FnMut(Value<'_>)) {
        let Some(index) = self.index_of(partition) else { return };
        for &slot_id in &self.partitions[index].table {
            if let Content::Live(value) = self.memory.content(slot_id) {
                visit(value);
            }
        }
    }
}
