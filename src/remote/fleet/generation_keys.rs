//! Looks for each written key's generation key in the round trip of the write. A generation key has other owners than
//! its key, and needs a tombstone and hints like any entry. So the client removes it afterwards, in a second round
//! trip. The lookup saves that trip for a key without dependents.
//!
//! A generation key's name has a cluster slot: 0 on a fleet, and that of its key on a single server. A client with one
//! URL treats a one-server fleet as a single server, so both names are in use there (rule 30).
//!
//! Invariant: a generation key counts only while every client's writes remove it.

use super::Fleet;
use super::batch::{FanOut, ReplicaReply};
use super::repair::SETTLED_MS;
use super::view::View;
use crate::backend::{Backend, PendingDependents, WriteKind, WriteOptions, writes};
use crate::protocol::member::{RebalanceRole, State};
use crate::protocol::record::Header;
use crate::protocol::request::{Request, Response};
use crate::protocol::transport::Transport;
use dcc_model::generation_key;
use dcc_model::internal_key::is_lock;
use dcc_model::key::Key;
use dcc_model::node_set::NodeSet;
use dcc_model::write::Write;

/// The search for one write's generation key.
struct GenerationKeyLookup {
    write_index: usize,
    generation_key: Vec<u8>,
    is_remove: bool,
    is_increment: bool,
    is_found: bool,
    /// The owners on the present ring. A receiver may not have got the generation key yet.
    present: NodeSet,
    /// An in-sync owner on the present ring has answered.
    has_live_answer: bool,
    has_majorities: bool,
    /// How many of the generation key's owners have not answered.
    unanswered: usize,
}

/// Whether an owner has accepted a write.
pub(super) enum Acceptance {
    Rejected,
    Accepted {
        replaced: Option<Header>,
    },
    /// A stand-in has accepted the write, so it is unknown what it replaces on the owners.
    OnStandIn,
}

/// The search for the generation keys of a batch of writes.
#[derive(Default)]
pub(super) struct GenerationKeySearch(Vec<GenerationKeyLookup>);

impl GenerationKeySearch {
    pub(super) fn on_reply(&mut self, index: usize, reply: &ReplicaReply) {
        if let Some(Response::Head(held)) = reply.response {
            let lookup = &mut self.0[index];
            lookup.unanswered -= 1;
            lookup.has_live_answer |= reply.state == State::Live && lookup.present.contains(reply.from);
            lookup.is_found |= held.is_some_and(|held| !held.is_remove());
        }
    }

    /// Returns the invalidations that must follow these writes. `acceptance` gives the outcome of the write with each
    /// index.
    pub(super) fn finish(self, acceptance: impl Fn(usize) -> Acceptance) -> PendingDependents {
        let mut dependents = PendingDependents::default();
        for lookup in self.0 {
            let was_result = match acceptance(lookup.write_index) {
                // An increment that no owner has confirmed may still have been applied by its decider, so the key's
                // dependents are invalidated.
                Acceptance::Rejected if lookup.is_increment => false,
                Acceptance::Rejected => continue,
                Acceptance::Accepted { replaced } => replaced.is_some_and(|header| header.version.lifetime.is_result()),
                Acceptance::OnStandIn => true,
            };

            // A silent owner may have the only copy of the generation key. Removing it just in case, on every put,
            // would double the hints of an outage. So a put skips the removal if a live owner reports that there is no
            // generation key. If that owner had missed the generation key, the handoff removes it later.
            if lookup.is_found || lookup.unanswered > 0 && (lookup.is_remove || was_result || !lookup.has_live_answer) {
                dependents.generation_keys.push(lookup.generation_key);
                if lookup.is_found || lookup.has_majorities && !lookup.has_live_answer {
                    dependents.with_dependents.push(lookup.write_index);
                }
            } else if was_result {
                dependents.replaced_results.push(lookup.write_index);
            }
        }
        dependents
    }
}

impl View {
    /// Whether the present or the next ring has only one server.
    pub(super) fn has_ring_of_one(&self) -> bool {
        self.has_one_member_besides(RebalanceRole::Joins) || self.has_one_member_besides(RebalanceRole::Leaves)
    }

    fn has_one_member_besides(&self, role: RebalanceRole) -> bool {
        let members = self.topology.members.iter();
        members.filter(|member| member.role != role).count() == 1
    }

    /// Whether this generation key is left from when the fleet was a single server. Its name has a slot other than 0,
    /// so writes to a fleet of several do not remove it (rule 30).
    pub(super) fn is_obsolete(&self, key: &[u8]) -> bool {
        self.members().len() > 1 && generation_key::key_of(key).is_some() && !generation_key::is_in_slot(key, 0)
    }
}

impl<T: Transport> Fleet<T> {
    /// Whether a single server has only just become a fleet, or begun to grow. Its clients may not know that yet.
    fn may_have_unaware_clients(&self, view: &View) -> bool {
        match view.members() {
            [only] => only.state == State::Cold || only.since_ms.abs_diff(self.time_us() / 1000) < SETTLED_MS,
            _ => view.has_one_member_besides(RebalanceRole::Joins) && self.ms_until_known(view) > 0,
        }
    }

    /// Whether this generation key must read as a miss, because it could validate a stale result (rule 14).
    ///
    /// In a partition, client X removes the generation key on a majority, while client Y still finds it on the
    /// minority. Or X overwrites a key on a stand-in, while Y computes a result from the old value on a lagging
    /// replica. A generation key is also a miss if some client's writes would not remove it (rule 30).
    ///
    /// `read_view` is the view in which the read began. It is checked too, because a replica that has caught up since
    /// may have answered while it lagged.
    pub(super) fn is_doubted_generation_key(&self, key: Key<'_>, read_view: &View) -> bool {
        generation_key::key_hash_of(key.bytes()).is_some_and(|used| {
            let view = self.view();
            let may_be_old = |view: &View| {
                let is_lagging = view.has_only_lagging_owners(key.hash()) || view.has_only_lagging_owners(used);
                let is_cut_off = view.has_majorities()
                    && view
                        .check_quorum(view.write_quorum, key.hash(), view.up().collect())
                        .is_err();
                is_lagging || is_cut_off
            };
            let has_changed = !std::ptr::eq(read_view, &raw const *view);
            may_be_old(read_view)
                || has_changed && may_be_old(&view)
                || view.is_obsolete(key.bytes())
                || self.may_have_unaware_clients(&view)
        })
    }

    /// Queues the requests of a search. Their indexes follow those of the writes.
    pub(super) fn search_generation_keys(
        &self,
        writes: &[Write<'_>],
        options: &WriteOptions,
        view: &View,
        fan_out: &mut FanOut<'_>,
    ) -> GenerationKeySearch {
        let mut lookups = Vec::new();
        for (index, write) in writes.iter().enumerate() {
            // No result depends on a lock.
            if !writes::invalidates(write, options) || is_lock(write.key.bytes()) {
                continue;
            }

            for generation_key in self.generation_keys(write.key) {
                let hash = Key::stored(&generation_key).hash();
                for server in view.owners(hash).filter(|&server| view.state(server) > State::Down) {
                    fan_out.add(
                        server,
                        writes.len() + lookups.len(),
                        Request::Head(generation_key.clone().into()),
                    );
                }

                let is_remove = write.value.is_none();
                let unanswered = view.owners(hash).count();
                lookups.push(GenerationKeyLookup {
                    write_index: index,
                    generation_key,
                    is_remove,
                    is_increment: options.kind == WriteKind::Increment,
                    is_found: false,
                    present: view.present_owners(hash).collect(),
                    has_live_answer: false,
                    has_majorities: view.has_majorities(),
                    unanswered,
                });
            }
        }
        GenerationKeySearch(lookups)
    }
}
