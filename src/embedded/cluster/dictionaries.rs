//! The cluster's registry of compression dictionaries: one list, which is sent to every node.
//! ```text
//!   register(d) the list grows  ->  every live node receives the list  ->  values may need d
//!   a node joins or recovers    ->  it receives the list (membership.rs)
//!   restore(d)  registers d from a snapshot; it is unclaimed until a codec uses it to compress values
//!   forget(d)   no value needs d -> the list shrinks -> every live node receives the list
//! ```
//! Invariant: a dictionary is dropped only on request, only if no value on any node needs it, and never during a save
//! or restore. The membership does not change while one is being registered.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use super::Cluster;
use super::view::{State, View};
use crate::protocol::{Reply, Request};
use crate::runtime::{Runtime, Wait};
use dcc_core::model::atomic::UpdateIf;
use dcc_core::model::dictionary::{Dictionary, DictionaryId, Library};
use dcc_core::model::ids::NodeId;
use dcc_core::values::layout;

impl<R: Runtime> Cluster<R> {
    /// The dictionaries that values may need.
    pub fn dictionaries(&self) -> Arc<Vec<Dictionary>> {
        self.dictionaries.load_full()
    }

    /// Sends the list of dictionaries to a node, unless none was ever registered.
    pub(super) fn tell_dictionaries(&self, view: &View, node: NodeId) {
        let dictionaries = self.dictionaries();
        if !dictionaries.is_empty() || self.has_taught.load(Ordering::Relaxed) {
            // A node that has just failed receives the list when it recovers.
            let _ = self.ask(
                view.peer(node),
                &Request::Learn {
                    dictionaries: &dictionaries,
                },
            );
        }
    }

    /// Sends the list to every live node. True if at least one of them stores `dictionary`.
    fn tell_all(&self, dictionary: &Dictionary) -> bool {
        let view = self.view();
        let dictionaries = self.dictionaries();
        let request = Request::Learn {
            dictionaries: &dictionaries,
        };
        let keeps = |node: &NodeId| match self.ask(view.peer(*node), &request) {
            Ok(Reply::Learned { kept }) => kept.contains(&dictionary.id()),
            // A node that has just failed receives the list when it recovers.
            _ => false,
        };
        view.live().iter().filter(keeps).count() > 0
    }

    fn tell_all_what_is_left(&self) {
        let view = self.view();
        view.live().iter().for_each(|node| self.tell_dictionaries(&view, node));
    }
}

/// A guard that prevents dictionaries from being dropped.
pub(super) struct Keeping<'c> {
    count: &'c AtomicUsize,
}

impl Drop for Keeping<'_> {
    fn drop(&mut self) {
        // A forked child resets the count to 0.
        let _ = self
            .count
            .update_if(Ordering::Release, Ordering::Relaxed, |keeping| keeping.checked_sub(1));
    }
}

impl<R: Runtime> Cluster<R> {
    /// Pins all current and future dictionaries until the guard is dropped.
    pub(super) fn keep_dictionaries(&self) -> Keeping<'_> {
        // Wait for a `forget` in progress, so that its dictionaries are gone when this returns.
        let _changes = self.changes.lock();
        self.keeping.fetch_add(1, Ordering::Relaxed);
        Keeping { count: &self.keeping }
    }

    /// Registers a dictionary of a snapshot with every node, unless it is known. False when no node has room for it.
    pub(super) fn restore_dictionary(&self, dictionary: &Dictionary) -> bool {
        let _changes = self.changes.lock();
        if self.dictionaries().contains(dictionary) {
            return true;
        }
        let is_taught = self.register_one(dictionary);
        if is_taught {
            self.unclaimed.lock().push(dictionary.id());
        }
        is_taught
    }

    /// Registers a dictionary. The caller must hold the `changes` lock.
    fn register_one(&self, dictionary: &Dictionary) -> bool {
        let before = self.dictionaries();
        // Two dictionaries with one id would be indistinguishable. And if two callers registered the same one, neither
        // could unregister it.
        if self.is_closed() || before.iter().any(|known| known.id() == dictionary.id()) {
            return false;
        }
        self.has_taught.store(true, Ordering::Relaxed);
        self.dictionaries
            .store(Arc::new(before.iter().chain([dictionary]).cloned().collect()));
        if self.tell_all(dictionary) {
            return true;
        }
        // No node has room for it.
        self.dictionaries.store(before);
        self.tell_all(dictionary);
        false
    }
}

impl<R: Runtime> Library for Cluster<R> {
    fn find(&self, id: DictionaryId) -> Option<Dictionary> {
        self.dictionaries.load().iter().find(|known| known.id() == id).cloned()
    }

    fn register(&self, dictionary: &Dictionary) -> bool {
        let _changes = self.changes.lock();
        self.register_one(dictionary)
    }

    fn claim(&self) -> Option<Dictionary> {
        let mut unclaimed = self.unclaimed.lock();
        let found = self.find(*unclaimed.last()?);
        unclaimed.pop();
        found
    }

    fn unclaimed(&self) -> Vec<DictionaryId> {
        self.unclaimed.lock().clone()
    }

    fn unpacked_bytes_max(&self) -> u64 {
        layout::unpacked_bytes_max_of(self.view().node_bytes_max())
    }

    fn needed(&self, of: &[DictionaryId]) -> Vec<DictionaryId> {
        let view = self.view();
        let mut needed = Vec::new();
        for member in view.members().filter(|member| member.state != State::Failed) {
            // One partition at a time, so that no node is locked for long.
            for partition in 0..view.partitions() {
                // A node that has just failed holds nothing.
                let _ = self.runtime.visit(member.peer, Wait::Blocking, &mut |node| {
                    node.each_value(partition, |value| {
                        let id = layout::dictionary_of(value).filter(|id| of.contains(id) && !needed.contains(id));
                        needed.extend(id);
                    });
                });
                if needed.len() == of.len() {
                    return needed;
                }
            }
        }
        needed
    }

    fn forget(&self, of: &[DictionaryId]) -> Vec<DictionaryId> {
        let _changes = self.changes.lock();
        if self.keeping.load(Ordering::Acquire) > 0 {
            return Vec::new();
        }
        let needed = self.needed(of);
        let forgotten: Vec<_> = of.iter().copied().filter(|id| !needed.contains(id)).collect();
        let left = self
            .dictionaries()
            .iter()
            .filter(|known| !forgotten.contains(&known.id()))
            .cloned()
            .collect();
        self.unclaimed.lock().retain(|orphan| !forgotten.contains(orphan));
        self.dictionaries.store(Arc::new(left));
        self.tell_all_what_is_left();
        forgotten
    }
}
