//! Compression dictionaries, which a node stores with the values that need them but never reads.
//! ```text
//!   Learn [ a, b ]  ->  a is already stored   b is new: evict entries, then store it   c is not listed: dropped
//! ```
//! Invariant: they count towards `bytes_used` and take at most a sixteenth of the node. A node skips a dictionary that
//! is too large for it; readers of its values then get the dictionary from other nodes.

use super::slot::State;
use super::{Node, PartitionId};
use crate::protocol::item::Held;
use dcc_core::model::dictionary::{Dictionary, DictionaryId};
use dcc_core::model::value::Value;

/// Dictionaries take at most `1 / DICTIONARY_PART` of a node's memory.
const DICTIONARY_PART: usize = 16;

impl Node {
    /// Stores those of these dictionaries that fit, and drops all others. Returns the ids of the stored ones.
    pub(super) fn learn(&mut self, told: &[Dictionary]) -> Vec<DictionaryId> {
        let before = self.dictionary_bytes();
        self.dictionaries.retain(|known| told.contains(known));
        self.dictionaries.shrink_to_fit();
        self.memory.account(before, self.dictionary_bytes());
        let kept = told
            .iter()
            .filter(|dictionary| self.learn_one(dictionary))
            .map(Dictionary::id)
            .collect();
        self.weigh_anew();
        kept
    }

    fn learn_one(&mut self, dictionary: &Dictionary) -> bool {
        if self.dictionaries.contains(dictionary) {
            return true;
        }
        let before = self.dictionary_bytes();
        if before + dictionary.bytes_held() > self.bytes_max / DICTIONARY_PART {
            return false;
        }
        while self.memory.bytes_used() + dictionary.bytes_held() > self.bytes_soft() {
            match self.memory.oldest(State::Live) {
                Some(at) => self.evict(at),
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
    pub fn each_value(&self, partition: PartitionId, look: impl FnMut(Value<'_>)) {
        let Some(place) = self.place(partition) else { return };
        let values = self.held[place]
            .1
            .table
            .iter()
            .filter_map(|&at| match self.memory.held(at) {
                Held::Live(value) => Some(value),
                Held::Evicted | Held::Removed => None,
            });
        values.for_each(look);
    }
}
