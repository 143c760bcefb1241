//! Counts keys and their replicas, exactly or from a sample. Used by `gauges()`, `stats()` and the metrics.
//!
//! Each key is counted at the lowest-numbered server that has its newest version, so it is counted once.

use std::collections::HashSet;
use std::ops::Range;

use super::Client;
use crate::model::error::Error;
use crate::model::hash::KeyPrint;
use crate::model::ids::NodeId;
use crate::model::key::Key;
use crate::model::marker;
use crate::remote::backend::scan::cursor_progress;
use crate::remote::backend::{Backend, ServerState};
use crate::remote::protocol::slot::{SLOTS, Slot};

/// So many keys are not in the order of their slots by chance.
const ORDERED_KEYS_MIN: usize = 10;

/// The number of keys that have a value, and of their up-to-date replicas.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct KeyCount {
    /// Distinct keys.
    pub keys: f64,
    /// Replicas on servers that answer.
    pub replicas: f64,
}

impl KeyCount {
    fn add(&mut self, other: Self, times: f64) {
        self.keys += other.keys * times;
        self.replicas += other.replicas * times;
    }
}

impl<B: Backend> Client<B> {
    /// Scans at most `pages_max` pages of about a thousand keys on each server, and extrapolates the rest. `SCAN` visits keys
    /// in hash order, so the estimate is within a few percent. Returns `None` if `should_continue` stopped it.
    ///
    /// # Errors
    /// [`Error::Closed`].
    pub async fn count_keys(
        &self,
        pages_max: usize,
        mut should_continue: impl FnMut() -> bool,
    ) -> Result<Option<KeyCount>, Error> {
        self.backend.ready().await?;
        let (roster, mut total) = (self.backend.roster(), KeyCount::default());
        for server in roster.up().map(ServerState::id) {
            let (mut count, mut seen, mut cursor) = (KeyCount::default(), HashSet::new(), 0);
            let mut slots = Vec::new();
            for _ in 0..pages_max {
                if !should_continue() {
                    return Ok(None);
                }
                let Some((mut names, next)) = self.backend.scan(server, cursor).await else { break };
                // SCAN may return a key twice.
                names.retain(|name| !marker::is_hidden(name) && seen.insert(KeyPrint::of(name)));
                slots.extend(names.iter().filter_map(|name| Some(self.backend.partition_of(Key::new(name).ok()?))));
                count.add(self.count_page(server, &names).await, 1.0);
                cursor = next;
                if cursor == 0 {
                    break;
                }
            }
            total.add(count, if cursor == 0 { 1.0 } else { 1.0 / self.scanned_part(server, cursor, &slots) });
        }
        Ok(Some(total))
    }

    /// The part of a server's keys that comes before `cursor`. `slots` are those of the keys so far, in their order.
    ///
    /// A cluster node of Valkey 8 or Redis 7.4 has a table for each slot, and scans them in turn. The low bits of its cursor are
    /// the slot, and the others the position in that slot's table. Other servers have one table, whose keys are in no order.
    fn scanned_part(&self, server: NodeId, cursor: u64, slots: &[Slot]) -> f64 {
        let (slot, within_slot) = ((cursor % u64::from(SLOTS)) as Slot, cursor_progress(cursor / u64::from(SLOTS)));
        let [first, .., last] = *slots else { return cursor_progress(cursor) };
        let is_by_slot = slots.len() >= ORDERED_KEYS_MIN && slots.is_sorted() && last <= slot;
        let part = if is_by_slot && first < last {
            let owned =
                |slots: Range<Slot>| slots.filter(|&slot| self.backend.owners_of(slot) == [server]).count() as f64;
            (owned(0..slot) + within_slot) / owned(0..SLOTS)
        } else if is_by_slot && first == slot {
            // A hash tag puts all keys into one slot.
            within_slot
        } else {
            cursor_progress(cursor)
        };
        // The slots may have moved meanwhile.
        if part > 0.0 { part.min(1.0) } else { 1.0 }
    }

    /// Counts the keys of a page for which `server` is the first with the newest value.
    async fn count_page(&self, server: NodeId, names: &[Vec<u8>]) -> KeyCount {
        let keys: Vec<_> = names.iter().filter_map(|name| Key::new(name).ok()).collect();
        let all = self.backend.inspect(&keys).await;
        let (now_ms, mut count) = (self.backend.now_ms(), KeyCount::default());
        for replicas in all {
            let held = || replicas.iter().filter_map(|replica| Some((replica.server, replica.held.flatten()?)));
            let newest = held().map(|(_, header)| header.version).max();
            let holders = || held().filter(|(_, header)| Some(header.version) == newest && !header.is_over(now_ms));
            if holders().map(|(id, _)| id).min() == Some(server) {
                count.add(KeyCount { keys: 1.0, replicas: holders().count() as f64 }, 1.0);
            }
        }
        count
    }
}
