//! Detects that a server may hold stale records: after a restart, a failover, or an outage during which invalidations failed.
//! Backends feed it from their heartbeats, before they use a server.
//!
//! Every client then repeats its own invalidations (`journal.rs`). It cannot know when the other clients have done so. It
//! therefore *quarantines* the server for as long as they need: computed results from before are misses, and reads of
//! stored values wait.

use std::collections::{BTreeMap, VecDeque};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::epoch::{Outdated, Verdict};
use crate::model::hash::point;
use crate::model::hybrid_clock::was_of_clock;
use crate::model::ids::{NodeId, PartitionId};
use crate::remote::protocol::durability::{Persistence, Replication, StoredEpoch};
use crate::remote::protocol::record::Header;
use crate::system::lock::{Mutex, RawLock, raw};

/// An invalidation that is delayed by less than this still arrives within the staleness bound of two seconds.
const TOLERATED_US: u64 = 1_500_000;

/// The quarantine after an outage. Clients that saw it reconnect within 250 ms, send a heartbeat within 200 ms, and repeat.
const AFTER_OUTAGE_US: u64 = 1_000_000;

/// The quarantine without an outage, when an idle client notices the change only with its next heartbeat.
const WITHOUT_OUTAGE_US: u64 = 1_500_000;

/// An append-only file may lack the writes of this last period.
const APPEND_DELAY_US: u64 = 3_000_000;

/// Replication offsets are kept for this many heartbeats. A replica that lags more is treated as lacking everything.
const OFFSETS_MAX: usize = 256;

/// A primary's answers to one heartbeat.
#[derive(Clone, Debug)]
pub struct Observation {
    /// What stays the same when the server is replaced. In a cluster that is only the address.
    pub name: Arc<str>,
    /// The server's number.
    pub server: NodeId,
    /// The slots that it owns, in a cluster.
    pub slots: Vec<RangeInclusive<PartitionId>>,
    /// A hash of its `run_id`, or 0.
    pub run: u64,
    /// The connection that the answers came by.
    pub link: u64,
    /// When the heartbeat was sent, by this process's clock.
    pub sent_us: u64,
    /// `None` if it does not report that.
    pub replication: Option<Replication>,
    /// `None` if it was not asked, or does not report that.
    pub persistence: Option<Persistence>,
    /// The epoch that it stores. `None` if that was not read.
    pub epoch: Option<Option<StoredEpoch>>,
    /// A new name may replace a known primary, as in a cluster.
    pub may_be_successor: bool,
    /// Each of its keys has another replica that is in sync.
    pub is_covered: bool,
}

impl Observation {
    fn promoted_from(&self) -> Option<(u64, u64)> {
        self.replication?.promoted_from
    }

    /// This server, in case its stored epoch is not the current one.
    pub fn as_outdated(&self) -> Outdated {
        // A client that may not read the `run_id` must not contradict those that may.
        let stored_id = self.epoch.flatten().filter(|_| self.run == 0).map(|stored| stored.history_id);
        Outdated {
            history_id: stored_id.unwrap_or_else(|| self.history_id()),
            decide_at_us: None,
            may_have_log: self.promoted_from().is_none(),
        }
    }

    /// Whether a running server has lost or changed its stored history id: its keys were replaced. In a cluster, that key can
    /// also migrate.
    fn is_swapped_since(&self, last: &Self) -> bool {
        let is_decided =
            |of: &Self| Some(of.epoch?.is_some_and(|stored| stored.history_id == of.as_outdated().history_id));
        self.history_id() == last.history_id()
            && !self.may_be_successor
            && (is_decided(last), is_decided(self)) == (Some(true), Some(false))
    }

    /// Whether the server cannot hold a record from an earlier history.
    fn is_empty(&self) -> bool {
        self.replication.is_some_and(|of| of.started_empty && of.promoted_from.is_none())
    }

    /// Changes with every restart and failover.
    fn history_id(&self) -> u64 {
        let (from, offset) = self.promoted_from().unwrap_or_default();
        point(&[self.run, from, offset])
    }
}

/// A server may have lost writes. Times are by this process's clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Loss {
    /// Writes that were acknowledged from this time on must be replayed.
    pub replay_from_us: u64,
    /// Stale records can only stem from writes after this time. `None` if no stale record can be served.
    pub intact_until_us: Option<u64>,
}

/// A server whose stored history id must be checked, for `on_data_loss="clear"`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Unverified {
    /// The server.
    pub server: NodeId,
    /// The id of its current history.
    pub history_id: u64,
    /// This client has seen it lose data.
    pub has_lost: bool,
    /// No stale record can be served from it, so the id is only stored.
    pub is_harmless: bool,
}

struct Known {
    last: Observation,
    /// Heartbeat time, replication id and offset. Oldest first.
    offsets: VecDeque<(u64, u64, u64)>,
    /// A restart would bring back the writes up to this time.
    saved_us: u64,
    has_failed: bool,
}

/// Records that count as misses for a while.
struct Quarantine {
    /// The number and name of the server that has them, until another server gets that number.
    server: Option<(NodeId, Arc<str>)>,
    /// Its slots. Their records stay suspect when a failover or a migration moves them to another server.
    slots: Vec<RangeInclusive<PartitionId>>,
    /// Only records from before this server time are suspect.
    before_us: u64,
    until_us: u64,
}

#[derive(Default)]
struct Servers {
    known: BTreeMap<Arc<str>, Known>,
    first_us: Option<u64>,
    quarantined: Vec<Quarantine>,
    unverified: BTreeMap<NodeId, Unverified>,
}

impl Servers {
    /// The last heartbeat whose writes a promoted server has, and whether it was the last one to the old primary.
    fn inherited_until_us(&self, (id, lacks_from): (u64, u64)) -> Option<(u64, bool)> {
        let of_known = |known: &Known| {
            let &(sent_us, ..) = known.offsets.iter().rfind(|&&(_, of, offset)| of == id && offset < lacks_from)?;
            Some((sent_us, sent_us == known.last.sent_us))
        };
        self.known.values().filter_map(of_known).max()
    }

    /// Whether a promoted server lacks at most the last moments of its old primary. `None` if this client never saw that one.
    fn was_in_sync(&self, (id, lacks_from): (u64, u64)) -> Option<bool> {
        let offsets = self.known.values().flat_map(|known| &known.offsets);
        let last_us = offsets.filter(|&&(_, of, _)| of == id).map(|&(sent_us, ..)| sent_us).max()?;
        Some(self.inherited_until_us((id, lacks_from)).is_some_and(|(until_us, _)| last_us - until_us <= TOLERATED_US))
    }

    /// Drops the quarantines that have ended, and adds one for this server if `new` gives its `before_us` and `until_us`.
    fn update_quarantines(&mut self, now: &Observation, now_us: u64, new: Option<(u64, u64)>) {
        self.quarantined.retain(|of| now_us < of.until_us);
        for quarantine in &mut self.quarantined {
            quarantine.server.take_if(|(server, name)| *server == now.server && *name != now.name);
        }
        self.quarantined.extend(new.map(|(before_us, until_us)| Quarantine {
            server: Some((now.server, Arc::clone(&now.name))),
            slots: now.slots.clone(),
            before_us,
            until_us,
        }));
    }

    /// The last heartbeat that was certainly before the promotion. A replaced primary refuses writes, so its offset stands still
    /// while clients check their invalidations against its outdated records.
    fn before_promotion_us(&self, (id, lacks_from): (u64, u64)) -> Option<u64> {
        let offsets = self.known.values().flat_map(|known| &known.offsets);
        offsets.filter(|&&(_, of, offset)| of == id && offset + 1 < lacks_from).map(|&(sent_us, ..)| sent_us).max()
    }

    /// Whether the server is not the one, or does not have the data, that the client last knew there.
    fn has_changed(&self, now: &Observation) -> bool {
        let Some(Known { last, .. }) = self.known.get(&now.name) else {
            // A primary that is found at the start may have been promoted long ago.
            let is_late = self.first_us.is_some_and(|first_us| now.sent_us > first_us + TOLERATED_US);
            let follows_known = |(id, _)| self.known.values().any(|known| known.offsets.iter().any(|at| at.1 == id));
            // One that has restarted since its promotion no longer reports it.
            let has_old_data = now.promoted_from().is_some() || now.replication.is_some_and(|of| !of.started_empty);
            return now.may_be_successor && (is_late && has_old_data || now.promoted_from().is_some_and(follows_known));
        };
        // `master_replid` alone also changes when the first replica attaches, which loses nothing.
        now.run != last.run || now.promoted_from().is_some_and(|from| Some(from) != last.promoted_from())
    }
}

/// What one client knows of its servers' histories.
#[derive(Default)]
pub struct History {
    servers: Mutex<Servers>,
    /// No record is suspect from this time on. Lets reads skip the lock.
    calm_from_us: AtomicU64,
}

impl History {
    fn change<R>(&self, change: impl FnOnce(&mut Servers) -> R) -> R {
        let mut servers = self.servers.lock();
        let result = change(&mut servers);
        let until_us = servers.quarantined.iter().map(|of| of.until_us).max().unwrap_or(0);
        self.calm_from_us.store(if servers.unverified.is_empty() { until_us } else { u64::MAX }, Ordering::Release);
        result
    }

    /// Records that a heartbeat to this server failed.
    pub fn note_failure(&self, name: &str) {
        if let Some(known) = self.servers.lock().known.get_mut(name) {
            known.has_failed = true;
        }
    }

    /// What a heartbeat says about the server's invalidations. Call it before [`History::observe`].
    pub fn verdict(&self, now: &Observation) -> Verdict {
        let servers = self.servers.lock();
        let known = servers.known.get(&now.name);
        let is_in_sync = now.promoted_from().and_then(|from| servers.was_in_sync(from));
        match known {
            Some(known) if known.last.sent_us > now.sent_us => Verdict::Intact,
            Some(known) if now.is_swapped_since(&known.last) => Verdict::Swapped,
            _ if now.is_covered || now.is_empty() => Verdict::Intact,
            None if is_in_sync.is_none() => Verdict::Unknown,
            _ if servers.has_changed(now) && is_in_sync != Some(true) => Verdict::Lost,
            _ => Verdict::Intact,
        }
    }

    /// Records a heartbeat, and quarantines the server if necessary. `time_us` is `now_us` by the fastest server clock.
    /// With `verifies`, a server that is new or has changed is not read until [`History::verified`] is called.
    pub fn observe(&self, now: &Observation, (now_us, time_us): (u64, u64), verifies: bool) -> Option<Loss> {
        self.change(|servers| {
            let known = servers.known.get(&now.name);
            if known.is_some_and(|known| known.last.sent_us > now.sent_us) {
                return None;
            }
            let (is_new, has_changed) = (known.is_none(), servers.has_changed(now));
            let is_empty = now.is_empty();
            let is_harmless = now.is_covered || is_empty && (has_changed || is_new);
            let inherited = now.promoted_from().and_then(|from| servers.inherited_until_us(from));
            let is_long = |since_us: u64| now_us.saturating_sub(since_us) > TOLERATED_US;
            let had_outage = known.is_some_and(|known| known.has_failed && is_long(known.last.sent_us));
            let quarantine_us = match inherited {
                Some((until_us, true)) if has_changed && is_long(until_us) => Some(AFTER_OUTAGE_US),
                _ if had_outage => Some(AFTER_OUTAGE_US),
                // A planned failover: at most the writes since the last heartbeat are lost.
                Some((_, true)) => None,
                _ => has_changed.then_some(WITHOUT_OUTAGE_US),
            };
            let saved_us = known.filter(|_| now.promoted_from().is_none()).map_or(0, |known| known.saved_us);
            let loss = if has_changed {
                let replay_from_us =
                    now.promoted_from().and_then(|from| servers.before_promotion_us(from)).unwrap_or(0);
                let intact_until_us = inherited.map_or(0, |(until_us, _)| until_us).max(saved_us);
                Some(Loss { replay_from_us, intact_until_us: (!is_harmless).then_some(intact_until_us) })
            } else {
                // Without INFO, every new connection may lead to another server.
                let is_blind = now.run == 0 && now.replication.is_none();
                let is_new_link = known.is_some_and(|known| known.last.link != now.link);
                let may_have_succeeded = is_new && now.may_be_successor && !is_empty;
                (is_blind && is_new_link || may_have_succeeded)
                    .then_some(Loss { replay_from_us: 0, intact_until_us: None })
            };
            let quarantine = match quarantine_us {
                _ if is_harmless => None,
                Some(quarantine_us) => Some((time_us, now_us + quarantine_us)),
                // No record is suspect, but heartbeats stay frequent: only they show a clear marker that is stored again.
                None => has_changed.then_some((0, now_us + WITHOUT_OUTAGE_US)),
            };
            servers.update_quarantines(now, now_us, quarantine);
            if verifies && (is_new || has_changed) {
                let (server, history_id) = (now.server, now.history_id());
                let has_lost =
                    has_changed && !is_harmless || servers.unverified.get(&server).is_some_and(|of| of.has_lost);
                servers.unverified.insert(server, Unverified { server, history_id, has_lost, is_harmless });
            }
            remember(servers, now, time_us.wrapping_sub(now_us), has_changed);
            loss
        })
    }

    /// Whether any server is quarantined or unverified.
    #[inline]
    pub fn has_suspects(&self, now_us: u64) -> bool {
        now_us < self.calm_from_us.load(Ordering::Acquire)
    }

    /// Whether a record from this server and in this slot may be stale. Without a header: whether any may.
    pub fn is_suspect(&self, server: NodeId, slot: Option<PartitionId>, header: Option<Header>, now_us: u64) -> bool {
        let servers = self.servers.lock();
        // A clock timestamp is more exact than the write time, which a clear moves ahead.
        let written_us = header.map_or(0, |header| match header.version.timestamp {
            timestamp if was_of_clock(timestamp) => {
                timestamp.get().min(header.written_ms.saturating_add(1).saturating_mul(1000))
            }
            _ => header.written_ms.saturating_add(1).saturating_mul(1000),
        });
        let covers = |of: &Quarantine| {
            of.server.as_ref().is_some_and(|&(id, _)| id == server)
                || slot.is_some_and(|slot| of.slots.iter().any(|slots| slots.contains(&slot)))
        };
        servers.quarantined.iter().any(|of| now_us < of.until_us && written_us < of.before_us && covers(of))
            || servers.unverified.get(&server).is_some_and(|of| of.has_lost || !of.is_harmless)
    }

    /// How many replicas a server had at its last heartbeat.
    pub fn replicas_of(&self, server: NodeId) -> u64 {
        let servers = self.servers.lock();
        let seen = servers.known.values().map(|known| &known.last).filter(|last| last.server == server);
        seen.max_by_key(|last| last.sent_us).and_then(|last| last.replication).map_or(0, |of| of.replicas)
    }

    /// The servers that wait for [`History::verified`].
    pub fn unverified(&self) -> Vec<Unverified> {
        self.servers.lock().unverified.values().copied().collect()
    }

    /// Records that a server holds no record from before a loss of data, or is no longer used.
    pub fn verified(&self, server: Unverified) {
        self.change(|servers| servers.unverified.retain(|_, known| *known != server));
    }

    /// Ends all quarantines.
    pub fn end_quarantines(&self) {
        self.change(|servers| servers.quarantined.clear());
    }

    /// The lock that `fork` must hold.
    pub fn lock(&self) -> &RawLock {
        raw(&self.servers)
    }
}

/// Stores an observation. `ahead_us` is server time less this process's time, modulo 2^64.
fn remember(servers: &mut Servers, now: &Observation, ahead_us: u64, has_changed: bool) {
    servers.first_us.get_or_insert(now.sent_us);
    let new = || Known { last: now.clone(), offsets: VecDeque::new(), saved_us: 0, has_failed: false };
    let known = servers.known.entry(Arc::clone(&now.name)).or_insert_with(new);
    (known.last, known.has_failed) = (now.clone(), false);
    known.saved_us = match now.persistence {
        Some(Persistence::Snapshot(at_s)) => at_s.saturating_mul(1_000_000).wrapping_sub(ahead_us).min(now.sent_us),
        Some(Persistence::AppendOnly) => now.sent_us.saturating_sub(APPEND_DELAY_US),
        None if has_changed => 0,
        None => known.saved_us,
    };
    if known.offsets.len() == OFFSETS_MAX {
        known.offsets.pop_front();
    }
    known.offsets.extend(now.replication.map(|of| (now.sent_us, of.id, of.offset)));
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000;

    fn seen(second: u64, run: u64, (id, offset): (u64, u64), promoted_from: Option<(u64, u64)>) -> Observation {
        Observation {
            name: "".into(),
            server: 0,
            slots: Vec::new(),
            run,
            link: run,
            sent_us: second * SECOND,
            replication: Some(Replication { id, offset, promoted_from, ..Replication::default() }),
            persistence: None,
            epoch: None,
            may_be_successor: false,
            is_covered: false,
        }
    }

    /// The loss, and whether the server is quarantined, after a primary was seen at the offsets 10, 20 and 30.
    fn after(next: &Observation) -> (Option<Loss>, bool) {
        let history = History::default();
        for second in 1..=3 {
            let before =
                Observation { persistence: Some(Persistence::Snapshot(2)), ..seen(second, 1, (7, 10 * second), None) };
            assert_eq!(history.observe(&before, (before.sent_us, before.sent_us), false), None);
        }
        let loss = history.observe(next, (next.sent_us, next.sent_us), false);
        assert!(!history.has_suspects(next.sent_us + WITHOUT_OUTAGE_US));
        (loss, history.is_suspect(0, None, None, next.sent_us))
    }

    fn loss(replay_from: u64, intact_until: u64) -> Option<Loss> {
        Some(Loss { replay_from_us: replay_from * SECOND, intact_until_us: Some(intact_until * SECOND) })
    }

    #[test]
    fn failover_replays_from_the_last_heartbeat_that_the_replica_had() {
        assert_eq!(after(&seen(4, 2, (8, 25), Some((7, 26)))), (loss(2, 2), true));
        assert_eq!(after(&seen(4, 1, (9, 25), Some((8, 26)))), (loss(0, 0), true), "there and back, under one run_id");
    }

    #[test]
    fn only_a_restart_or_a_lagging_replica_calls_for_a_new_epoch() {
        let history = History::default();
        assert_eq!(history.verdict(&seen(1, 1, (7, 10), None)), Verdict::Unknown);
        for second in 1..=3 {
            history.observe(&seen(second, 1, (7, 10 * second), None), (second * SECOND, second * SECOND), false);
        }
        let promoted = |lacks_from| history.verdict(&seen(4, 2, (8, 0), Some((7, lacks_from))));
        assert_eq!([31, 21, 11].map(promoted), [Verdict::Intact, Verdict::Intact, Verdict::Lost]);
        assert_eq!([1, 2].map(|run| history.verdict(&seen(4, run, (7, 0), None))), [Verdict::Intact, Verdict::Lost]);
    }

    #[test]
    fn planned_failover_is_replayed_without_a_quarantine() {
        assert_eq!(after(&seen(4, 2, (8, 30), Some((7, 31)))), (loss(2, 3), false));
    }

    #[test]
    fn cluster_primary_that_restarted_after_its_promotion_is_a_loss() {
        let successor = Observation { name: "replica".into(), may_be_successor: true, ..seen(4, 2, (8, 0), None) };
        assert_eq!(after(&successor), (loss(0, 0), true));
    }

    #[test]
    fn restart_replays_everything_and_is_intact_up_to_the_snapshot() {
        assert_eq!(after(&seen(4, 2, (8, 0), None)), (loss(0, 2), true));
    }

    #[test]
    fn quarantine_follows_the_slots_and_not_a_reused_server_number() {
        let history = History::default();
        let observe = |seen: Observation| history.observe(&seen, (seen.sent_us, seen.sent_us), false);
        observe(seen(1, 1, (7, 10), None));
        observe(Observation { slots: vec![0..=99], ..seen(2, 2, (8, 0), None) });
        let suspects =
            || [(0, 100), (1, 99), (1, 100)].map(|(id, slot)| history.is_suspect(id, Some(slot), None, 2 * SECOND));
        assert_eq!(suspects(), [true, true, false]);
        observe(Observation { name: "new".into(), ..seen(2, 3, (9, 0), None) });
        assert_eq!(suspects(), [false, true, false]);
    }

    #[test]
    fn empty_restart_and_a_new_replica_cause_no_quarantine() {
        let replication = Some(Replication { started_empty: true, ..Replication::default() });
        let (loss, is_suspect) = after(&Observation { replication, ..seen(4, 2, (8, 0), None) });
        assert_eq!((loss.map(|loss| loss.intact_until_us), is_suspect), (Some(None), false));
        assert_eq!(after(&seen(4, 1, (8, 30), None)), (None, false));
    }
}
