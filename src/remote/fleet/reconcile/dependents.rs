//! Invalidates the results that a missed write has left stale (rule 14).
//!
//! ```text
//!   an owner has missed a key's write      a computation may have used the older value since
//!   an owner has missed a generation key   a put that asked only this owner has not removed it
//! ```
//!
//! Invariant: the generation key is removed after the repair. So a computation sees the write, or loses its stamp.

use super::Reconciliation;
use crate::backend::{Backend, Replica, WriteOptions};
use crate::fleet::Fleet;
use crate::protocol::record::Header;
use crate::protocol::transport::Transport;
use crate::recovery::invalidation::Invalidation;
use dcc_core::model::generation_key;
use dcc_core::model::key::Key;
use dcc_core::model::write::Write;

impl Reconciliation {
    /// Whether an owner may have served a value after a write had replaced it.
    fn may_have_served_older(&self) -> bool {
        let newest = self.newest.map(|newest| newest.version.timestamp);
        let is_older = |held: Header| !held.is_remove() && Some(held.version.timestamp) < newest;

        // Read repair or a fill may have replaced that value by now.
        self.missed.is_some_and(|missed| !missed.version.lifetime.is_result())
            || self.present_headers().any(|(_, held)| held.is_some_and(is_older))
    }
}

impl<T: Transport> Fleet<T> {
    /// The generation key that a reconciliation has put in doubt.
    fn doubted_generation_key(&self, item: &Reconciliation) -> Option<Vec<u8>> {
        if item.key.starts_with(generation_key::TAG) {
            let was_missed = item.missed.is_some_and(|missed| !missed.is_remove());
            return (was_missed && generation_key::key_of(&item.key).is_some()).then(|| item.key.clone());
        }
        item.may_have_served_older()
            .then(|| self.generation_key(Key::stored(&item.key)))
    }

    /// Removes the generation keys that are in doubt and may exist. The journal repeats a remove that fails.
    pub(super) async fn invalidate_dependents(&self, items: &[Reconciliation]) {
        let names: Vec<_> = items
            .iter()
            .filter_map(|item| self.doubted_generation_key(item))
            .collect();
        if names.is_empty() {
            return;
        }

        let keys: Vec<_> = names.iter().map(|name| Key::stored(name)).collect();
        let mut removes = Vec::new();
        for (&key, replicas) in keys.iter().zip(self.inspect_replicas(&keys).await) {
            let value = Replica::newest(&replicas).filter(|held| !held.is_remove());
            if let Some(value) = value {
                removes.push(Write::remove(key, value.version.timestamp));
            } else if replicas.iter().all(Replica::is_unknown) {
                self.shared
                    .journal
                    .note_failed(key.bytes(), Invalidation::REMOVE_ANY, None);
            }
        }
        if removes.is_empty() {
            return;
        }

        let results = self.write_replicas(&removes, &WriteOptions::default(), None).await;
        for (remove, _) in removes.iter().zip(results).filter(|(_, result)| result.is_err()) {
            let invalidation = Invalidation::Remove(remove.version.timestamp);
            self.shared.journal.note_failed(remove.key.bytes(), invalidation, None);
        }
    }
}
