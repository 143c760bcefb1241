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
use crate::runtime::{Runtime, Wait};
use dcc_core::values::layout;
use dcc_model::dictionary::{Dictionary, DictionaryId, DictionaryRegistry};
use dcc_model::ids::NodeId;
use dcc_node::protocol::{Reply, Request};

impl<R: Runtime> Cluster<R> {
    /// The dictionaries that values may need.
    pub fn dictionaries(&self) -> Arc<Vec<Dictionary>> {
        self.dictionaries.load_full()
    }

    /// Sends the list of dictionaries to a node, unless none was ever registered.
    pub(super) fn send_dictionaries(&self, view: &View, node: NodeId) {
        let dictionaries = self.dictionaries();
        if !dictionaries.is_empty() || self.has_dictionaries.load(Ordering::Relaxed) {
            let request = Request::SetDictionaries {
                dictionaries: &dictionaries,
            };
            // A node that has just failed receives the list when it recovers.
            let _ = self.send(view.peer(node), &request);
        }
    }

    /// Sends the list to every live node. True if at least one of them stores `dictionary`.
    fn broadcast_and_confirm(&self, dictionary: &Dictionary) -> bool {
        let view = self.view();
        let dictionaries = self.dictionaries();
        let request = Request::SetDictionaries {
            dictionaries: &dictionaries,
        };

        let mut is_stored = false;
        for node in view.live().iter() {
            // A node that has just failed receives the list when it recovers.
            if let Ok(Reply::DictionariesSet { kept }) = self.send(view.peer(node), &request) {
                is_stored |= kept.contains(&dictionary.id());
            }
        }
        is_stored
    }

    fn broadcast_dictionaries(&self) {
        let view = self.view();
        view.live().iter().for_each(|node| self.send_dictionaries(&view, node));
    }
}

/// A guard that prevents dictionaries from being dropped.
pub(super) struct DictionaryPin<'c> {
    count: &'c AtomicUsize,
}

impl Drop for DictionaryPin<'_> {
    fn drop(&mut self) {
        // A forked child resets the count to 0.
        let _ = self
            .count
            .try_update(Ordering::Release, Ordering::Relaxed, |dictionary_pins| {
                dictionary_pins.checked_sub(1)
            });
    }
}

impl<R: Runtime> Cluster<R> {
    /// Pins all current and future dictionaries until the guard is dropped.
    pub(super) fn pin_dictionaries(&self) -> DictionaryPin<'_> {
        // Wait for a `forget` in progress, so that its dictionaries are gone when this returns.
        let _membership_guard = self.lock_membership();
        self.dictionary_pins.fetch_add(1, Ordering::Relaxed);
        DictionaryPin {
            count: &self.dictionary_pins,
        }
    }

    /// Registers a dictionary of a snapshot with every node, unless it is known. False when no node has room for it.
    pub(super) fn restore_dictionary(&self, dictionary: &Dictionary) -> bool {
        let _membership_guard = self.lock_membership();
        if self.dictionaries().contains(dictionary) {
            return true;
        }

        let is_registered = self.register_one(dictionary);
        if is_registered {
            self.unclaimed.lock().push(dictionary.id());
        }
        is_registered
    }

    /// Registers a dictionary. The caller must hold `membership_lock`.
    fn register_one(&self, dictionary: &Dictionary) -> bool {
        let before = self.dictionaries();
        // Two dictionaries with one id would be indistinguishable. And if two callers registered the same one, neither
        // could unregister it.
        if self.is_closed() || before.iter().any(|known| known.id() == dictionary.id()) {
            return false;
        }

        self.has_dictionaries.store(true, Ordering::Relaxed);
        let extended = before.iter().chain([dictionary]).cloned().collect();
        self.dictionaries.store(Arc::new(extended));
        if self.broadcast_and_confirm(dictionary) {
            return true;
        }

        // No node has room for it.
        self.dictionaries.store(before);
        self.broadcast_and_confirm(dictionary);
        false
    }
}

impl<R: Runtime> DictionaryRegistry for Cluster<R> {
    fn find(&self, id: DictionaryId) -> Option<Dictionary> {
        self.dictionaries.load().iter().find(|known| known.id() == id).cloned()
    }

    fn register(&self, dictionary: &Dictionary) -> bool {
        let _membership_guard = self.lock_membership();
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

    fn needed(&self, candidates: &[DictionaryId]) -> Vec<DictionaryId> {
        let view = self.view();
        let mut needed = Vec::new();

        for member in view.members().filter(|member| member.state != State::Failed) {
            // One partition at a time, so that no node is locked for long.
            for partition in 0..view.partitions() {
                // A node that has just failed holds nothing.
                let _ = self.runtime.visit(member.peer, Wait::Blocking, &mut |node| {
                    node.for_each_value(partition, |value| {
                        if let Some(id) = layout::dictionary_of(value)
                            && candidates.contains(&id)
                            && !needed.contains(&id)
                        {
                            needed.push(id);
                        }
                    });
                });
                if needed.len() == candidates.len() {
                    return needed;
                }
            }
        }
        needed
    }

    fn forget(&self, candidates: &[DictionaryId]) -> Vec<DictionaryId> {
        let _membership_guard = self.lock_membership();
        if self.dictionary_pins.load(Ordering::Acquire) > 0 {
            return Vec::new();
        }

        let needed = self.needed(candidates);
        let unused: Vec<_> = candidates.iter().copied().filter(|id| !needed.contains(id)).collect();
        let remaining = self
            .dictionaries()
            .iter()
            .filter(|known| !unused.contains(&known.id()))
            .cloned()
            .collect();
        self.unclaimed.lock().retain(|id| !unused.contains(id));

        self.dictionaries.store(Arc::new(remaining));
        self.broadcast_dictionaries();
        unused
    }
}
