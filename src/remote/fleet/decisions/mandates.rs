//! Keeps two replicas from deciding one key at once (rule 22).
//!
//! Each client chooses the replica that decides from its own view, which can be a second old. So a decision and its copies
//! carry that view as a fencing token, the [`Mandate`]. A server refuses one that it knows to be outdated.
//!
//! ```text
//!   A stalls.   X: "B decides, A is junior"  ->  B stores that, and decides
//!   A resumes.  Y: "A decides"               ->  A decides  ->  B refuses the copy  ->  `disputes.rs`
//! ```
//!
//! Why that is enough: a decision is acknowledged only after every reachable replica has accepted it. If Y's copy
//! reaches B before X's mandate, B's decision builds on it. If it comes later, B refuses it. So both calls cannot
//! succeed on the same old value.
//!
//! Invariant: after a replica has decided for a key, it accepts no copy under a mandate that ranked another one first.

use std::sync::Arc;

use crate::backend::Backend;
use crate::fleet::Fleet;
use crate::fleet::view::View;
use crate::protocol::mandate::{Mandate, Seniority};
use crate::protocol::member::State;
use crate::protocol::record::EXPIRED_GRACE_MIN_MS;
use crate::protocol::transport::Transport;
use dcc_model::hash::KeyHash;
use dcc_model::ids::NodeId;
use dcc_model::node_set::NodeSet;

/// How long a call waits for a heartbeat of a server that has just answered. After a stall, reconnecting takes up to a
/// quarter of this.
const RECONNECT_WAIT_US: u64 = 1_000_000;
const RECONNECT_STEP_MS: u64 = 20;

/// A value of `n` times this size gets `n + 1` times the time limit.
const BYTES_PER_LIMIT: u64 = 4 << 20;

/// How long a request may take to reach its server.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TimeLimit {
    /// By this process's clock.
    pub(crate) from_us: u64,
    pub(crate) us: u64,
}

impl TimeLimit {
    /// The limit after this many refusals. Each doubles it, so that a request gets through even the slowest link.
    pub(crate) const fn after(self, refusals: u32) -> Self {
        Self {
            us: self.us.saturating_mul(2_u64.saturating_pow(refusals)),
            ..self
        }
    }

    /// The limit for a value of this size.
    pub(crate) const fn for_bytes(self, bytes: usize) -> Self {
        Self {
            us: self.us.saturating_mul(1 + bytes as u64 / BYTES_PER_LIMIT),
            ..self
        }
    }
}

/// The time limit for copying a record whose read began at `read_us`. After it, a newer write may have been stored and
/// have expired, and the copy would bring the older value back.
pub(crate) const fn copy_limit(read_us: u64) -> TimeLimit {
    TimeLimit {
        from_us: read_us,
        us: EXPIRED_GRACE_MIN_MS * 1000,
    }
}

impl View {
    /// The mandate for copying a server's record.
    pub(crate) fn mandate_of(&self, source: NodeId) -> Option<Mandate> {
        let member = self.member(source)?;
        Some(Mandate {
            ring: self.topology.number,
            source: Seniority {
                member_id: member.member_id,
                since_ms: member.since_ms,
            },
            is_complete: member.state == State::Live || self.missed(source).next().is_none(),
            juniors: Vec::new(),
            deadline_us: None,
        })
    }

    /// The replica that decides for a key. A server that is still receiving the key does not know what it holds.
    pub(crate) fn decider(&self, hash: KeyHash) -> Option<NodeId> {
        self.coordinator(self.present_owners(hash))
    }

    /// The replica that would decide for a key if all were live. No other is known to have decided since, because its
    /// mandate would have ranked this one lower.
    pub(crate) fn last_decider(&self, hash: KeyHash) -> Option<NodeId> {
        self.present_owners(hash).max_by_key(|&id| self.seniority(id))
    }

    /// The mandate of a key's decider. The other replicas are its *juniors*, with in-sync times that rank them lower.
    pub(crate) fn mandate_for(&self, hash: KeyHash) -> Option<Mandate> {
        let decider = self.decider(hash)?;
        let mut mandate = self.mandate_of(decider)?;

        let others = self.present_owners(hash).filter(|&id| id != decider);
        for other in others.filter_map(|id| self.member(id)) {
            let earliest_ms = mandate.source.since_ms + u64::from(other.member_id.id > decider);
            mandate.juniors.push(Seniority {
                member_id: other.member_id,
                since_ms: other.since_ms.max(earliest_ms),
            });
        }
        Some(mandate)
    }

    /// A mandate that `server` refuses after a time limit.
    pub(crate) fn limited(&self, mandate: Mandate, server: NodeId, limit: Option<TimeLimit>) -> Arc<Mandate> {
        // The latest that the server's clock can show by then.
        let deadline_us = limit.zip(self.member(server)).and_then(|(limit, member)| {
            let own_us = limit.from_us.saturating_add(limit.us);
            let server_us = own_us.saturating_add_signed(member.clock.ahead_us?);
            Some(server_us.saturating_add(member.clock.error_us))
        });
        Arc::new(Mandate { deadline_us, ..mandate })
    }
}

impl<T: Transport> Fleet<T> {
    /// The limit for a decision that is sent now. A stalled server must not decide after the client has stopped waiting,
    /// because no client would copy that decision or undo it. Nor must it decide when it is too late for a copy: the
    /// call could only raise, and until its undo the decision would make other conditions fail.
    pub(crate) fn decision_limit(&self) -> Option<TimeLimit> {
        let for_copy = copy_limit(self.transport.now_us());
        Some(TimeLimit {
            us: self.transport.timeout_us()?.min(for_copy.us),
            ..for_copy
        })
    }

    /// A view from which to choose a decider. After a change of members, a new heartbeat must first show the hints that
    /// were stored under the previous membership record.
    pub(crate) async fn view_for_decisions(&self) -> Arc<View> {
        self.find_stopped_servers().await;

        // A holds hints for B. If A decided on an outdated view and was refused, repair could take its record for a
        // write that B has missed, and spread it. So the view is checked first.
        if self.view().has_majorities() && self.view().members().iter().any(|member| member.state == State::Behind) {
            Box::pin(self.check_view()).await;
        }

        let view = self.view();
        if view.topology.number <= 1 || view.refreshed_us >= view.since_us {
            return view;
        }

        Box::pin(self.heartbeat()).await;
        self.view()
    }

    /// The view after these servers have refused a mandate for a key, or have answered it on a new connection. All keys
    /// whose answers have come by `answered_us` share one heartbeat and one wait.
    pub(crate) async fn view_after(
        &self,
        refused: &Mandate,
        hash: KeyHash,
        objectors: NodeSet,
        answered_us: u64,
    ) -> Arc<View> {
        let is_unheard = || {
            let view = self.view();
            let mut members = objectors.iter().filter_map(|id| view.member(id));
            members.any(|member| member.state <= State::Unheard)
        };

        // Another thread may have been refused too, and have sent the heartbeat.
        let claim = |mandate: &Mandate| (mandate.ring, mandate.source, mandate.is_complete);
        let current = self.view().mandate_for(hash);
        let is_unexplained = is_unheard() || current.is_none_or(|current| claim(&current) == claim(refused));
        if is_unexplained && self.view().refreshed_us <= answered_us {
            self.heartbeat().await;
        }

        let deadline_us = answered_us + RECONNECT_WAIT_US;
        while is_unheard() && self.now_us() < deadline_us {
            self.shared.request_heartbeat();
            self.transport.sleep(RECONNECT_STEP_MS).await;
        }
        self.view_for_decisions().await
    }
}
