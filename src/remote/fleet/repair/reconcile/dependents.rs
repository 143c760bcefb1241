//! Invalidates the results that a missed write has left stale (rule 14).
//!
//! ```text
//!   an owner has missed a key's write      a computation may have used the older value since
//!   an owner has missed a generation key   a put that asked only this owner has not removed it
//!   the hints for an owner were lost       both may apply to any generation key since the first hint
//! ```
//!
//! Invariant: the generation key is removed after the repair. So a computation either reads the repaired value, or has
//! its result invalidated.

use super::Reconciliation;
use crate::backend::{Backend, Replica, WriteOptions};
use crate::fleet::Fleet;
use crate::fleet::batch::FanOut;
use crate::fleet::stand_ins::has_missed;
use crate::fleet::view::View;
use crate::protocol::dependency;
use crate::protocol::member::State;
use crate::protocol::record::Header;
use crate::protocol::request::{HintState, Request, Response};
use crate::protocol::transport::Transport;
use crate::recovery::invalidation::Invalidation;
use dcc_model::generation_key;
use dcc_model::ids::NodeId;
use dcc_model::key::Key;
use dcc_model::write::Write;

impl Reconciliation {
    /// Whether an owner may have served a value after a write had replaced it.
    fn may_have_served_older(&self) -> bool {
        let newest = self.newest.map(|newest| newest.version.timestamp);
        let is_older = |held: Header| !held.is_remove() && Some(held.version.timestamp) < newest;

        // Any hint counts, even if the owner no longer has an older value. It may have served one before read repair or
        // a fill replaced it.
        self.missed.is_some() || self.present_headers().any(|(_, held)| held.is_some_and(is_older))
    }

    /// Whether this generation key was created in the period that the `lost` hints covered, so that it may validate a
    /// stale result.
    fn is_created_since(&self, lost: HintState) -> bool {
        self.newest.is_some_and(|newest| {
            let written_ms = dependency::written_ms(&self.key, newest);
            !newest.is_remove() && has_missed(lost, Header { written_ms, ..newest })
        })
    }
}

impl<T: Transport> Fleet<T> {
    /// The members that are up and whose hints were lost. Each is listed once for every server that reports the loss,
    /// with the time from which that server's hints are missing.
    async fn lost_hints(&self, view: &View) -> Vec<(NodeId, HintState)> {
        let mut fan_out = FanOut::new(true);
        let mut lost = Vec::new();
        for member_id in view.up().filter_map(|id| view.topology.member_id(id)) {
            for (reporter, keys) in view.missed(member_id.id) {
                if keys.is_none() && view.state(reporter) > State::Down {
                    fan_out.add(
                        reporter,
                        lost.len(),
                        Request::Hint(member_id, self.generation_key(Key::stored(b"")).into()),
                    );
                    lost.push((member_id.id, HintState::Lost { since_ms: 0 }));
                }
            }
        }
        if lost.is_empty() {
            return lost;
        }

        for reply in self.execute(fan_out).await {
            if let Some(Response::Hint(state)) = reply.response {
                lost[reply.index].1 = state;
            }
        }
        lost
    }

    /// The generation key to remove after this reconciliation, because it may validate a stale result. That is the
    /// reconciled key itself, or the generation key of its dependents.
    fn doubted_generation_key(
        &self,
        item: &Reconciliation,
        lost: &[(NodeId, HintState)],
        view: &View,
    ) -> Option<Vec<u8>> {
        if item.key.starts_with(generation_key::TAG) {
            let used = generation_key::key_hash_of(&item.key)?;
            let was_missed = item.missed.is_some_and(|missed| !missed.is_remove());
            let owners = item.owners.union(view.owners(used).collect());
            let follows_loss = |&(id, state): &(NodeId, HintState)| owners.contains(id) && item.is_created_since(state);
            let is_doubted = was_missed || lost.iter().any(follows_loss) || view.is_obsolete(&item.key);
            return is_doubted.then(|| item.key.clone());
        }
        item.may_have_served_older()
            .then(|| self.generation_key(Key::stored(&item.key)))
    }

    /// Removes the generation keys that are in doubt and may exist. The journal repeats a remove that fails.
    pub(super) async fn invalidate_dependents(&self, items: &[Reconciliation], view: &View) {
        let has_generation_keys = items.iter().any(|item| generation_key::key_of(&item.key).is_some());
        let lost = if has_generation_keys {
            self.lost_hints(view).await
        } else {
            Vec::new()
        };
        let names: Vec<_> = items
            .iter()
            .filter_map(|item| self.doubted_generation_key(item, &lost, view))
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
