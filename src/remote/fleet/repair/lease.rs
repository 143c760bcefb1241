//! The repair lease (rule 17): which client repairs, and when it retries a repair that a down or full server has
//! blocked.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

use crate::backend::HEARTBEAT_AGE_MAX_MS;
use crate::fleet::Fleet;
use crate::fleet::view::{MemberState, View, is_up};
use crate::protocol::member::State;
use crate::protocol::request::LeaseKind;
use crate::protocol::transport::Transport;
use dcc_model::hash::point;

/// The TTL of the repair lease. It is renewed every second, so repair pauses this long after its holder dies.
pub(super) const LEASE_MS: u64 = 3_000;

/// What a client remembers of the lease.
#[derive(Default)]
pub(crate) struct LeaseState {
    /// The [`situation`] in which the last repair could not finish, and when to try it again.
    stuck_situation: AtomicU64,
    stuck_until_us: AtomicU64,
    /// When this process last asked for the repair lease.
    leased_us: AtomicU64,
    /// Whether it got the lease then.
    has_lease: AtomicBool,
    /// Until when this process counts as scanning. It is a deadline, because a flag would stay set after a fork or a
    /// cancelled call.
    pub(super) scanning_until_us: AtomicU64,
}

impl LeaseState {
    pub(super) fn is_stuck(&self, situation: u64, now_us: u64) -> bool {
        self.stuck_situation.load(Relaxed) == situation && now_us < self.stuck_until_us.load(Relaxed)
    }

    pub(super) fn set_stuck(&self, situation: u64, until_us: u64) {
        // Back off only after the second failure in one situation. In the first, a server may have been full for only a
        // moment.
        let is_again = self.stuck_situation.swap(situation, Relaxed) == situation;
        self.stuck_until_us.store(if is_again { until_us } else { 0 }, Relaxed);
    }
}

impl<T: Transport> Fleet<T> {
    /// Keeps this process from starting a second scan for the time of a lease.
    pub(super) fn note_scanning(&self) {
        let until_us = self.transport.now_us() + LEASE_MS * 1000;
        self.lease.scanning_until_us.store(until_us, Relaxed);
    }

    /// Renews the lease about once a second. Returns whether that was due.
    pub(super) async fn renew_repair_lease(&self) -> bool {
        let now_us = self.transport.now_us();
        let is_due = now_us.saturating_sub(self.lease.leased_us.load(Relaxed)) > LEASE_MS * 1000 / 3;
        if is_due {
            self.take_repair_lease().await;
        }
        is_due
    }

    /// Takes or renews the repair lease. Returns whether this client holds it.
    pub(super) async fn take_repair_lease(&self) -> bool {
        self.lease.leased_us.store(self.transport.now_us(), Relaxed);
        let has_lease = self.take_lease(LeaseKind::Repair, self.ticket(), LEASE_MS).await == Some(true);
        self.lease.has_lease.store(has_lease, Relaxed);
        has_lease
    }

    /// Whether to ask for the repair lease in this tick. If only the scrub is due, a client that does not hold the
    /// lease asks rarely.
    pub(super) fn wants_repair_lease(&self) -> bool {
        let view = self.view();
        if self.yields_repair_lease(&view) {
            return false;
        }

        let is_in_sync = |member: &MemberState| member.state == State::Live && member.heartbeat.missed.is_empty();
        let needs_repair = situation(&view) != 0 || !view.members().iter().all(is_in_sync);
        needs_repair || self.lease.has_lease.load(Relaxed) || !self.shared.activity.skips_checks()
    }

    /// Whether this client lets its lease expire, because it can repair nothing and cannot reach every server. Another
    /// client may reach them all.
    fn yields_repair_lease(&self, view: &View) -> bool {
        let now_us = self.transport.now_us();
        let age_ms = now_us.saturating_sub(self.lease.leased_us.load(Relaxed)) / 1000;
        if !self.lease.has_lease.load(Relaxed) || age_ms > LEASE_MS + HEARTBEAT_AGE_MAX_MS {
            return false;
        }

        let has_hints = |holder| self.hinted_members(view, holder).next().is_some();
        let situation = situation(view);
        let has_new_situation = situation != 0 && situation != self.lease.stuck_situation.load(Relaxed);
        !view.members().iter().all(is_up) && !view.up().any(has_hints) && !has_new_situation
    }
}

/// A fingerprint of the conditions that need a full comparison, or 0 if there are none.
pub(super) fn situation(view: &View) -> u64 {
    let is_lost = |member: &&MemberState| view.may_be_stale(member.member_id.id) && is_up(member);
    if view.members().iter().find(is_lost).is_none() && !view.topology.is_rebalancing() {
        return 0;
    }

    let words_of = |member: &MemberState| {
        let lost = u64::from(view.may_be_stale(member.member_id.id)) << 1 | u64::from(is_up(member));
        [
            u64::from(member.member_id.id),
            member.heartbeat.run,
            lost,
            member.heartbeat.has_room.into(),
        ]
    };
    let words = view
        .members()
        .iter()
        .flat_map(words_of)
        .chain([view.topology.number.into()]);
    point(&words.collect::<Vec<_>>()).max(1)
}
