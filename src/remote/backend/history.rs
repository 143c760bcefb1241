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

use super::epoch::Verdict;
use super::observation::Observation;
use crate::protocol::durability::Persistence;
use crate::protocol::record::Header;
use dcc_core::model::hybrid_clock::was_of_clock;
use dcc_core::model::ids::{NodeId, PartitionId};
use dcc_core::system::lock::{Mutex, RawLock, raw};

/// An invalidation that is delayed by less than this still arrives within the staleness bound of two seconds.
const TOLERATED_US: u64 = 1_500_000;

/// The quarantine after an outage. Clients that saw it reconnect within 250 ms, send a heartbeat within 200 ms, and repeat.
const AFTER_OUTAGE_US: u64 = 1_000_000;

/// The quarantine without an outage, when an idle client notices the change only with its next heartbeat.
const WITHOUT_OUTAGE_US: u64 = 1_500_000;

/// A quarantine is kept this long after its end, for the reads that began in it and are still running.
const REMEMBERED_US: u64 = 600_000_000;

/// An append-only file may lack the writes of this last period.
const APPEND_DELAY_US: u64 = 3_000_000;

/// Replication offsets are kept for this many heartbeats. A replica that lags more is treated as lacking everything.
const POSITIONS_MAX: usize = 256;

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

/// Where a primary's replication stood at one heartbeat.
#[derive(Clone, Copy)]
struct Position {
    sent_us: u64,
    id: u64,
    offset: u64,
    watermark: Option<u64>,
}

struct Known {
    last: Observation,
    /// Oldest first.
    positions: VecDeque<Position>,
    /// A restart would bring back the writes up to this time.
    saved_us: u64,
    /// The first of the latest heartbeats that all found it without a replica.
    alone_since_us: Option<u64>,
    has_failed: bool,
    /// The last heartbeat found the same watermark as the one before.
    is_watermark_idle: bool,
    /// A heartbeat has read its stored epoch. The first ones to a cluster node may not know where that is.
    has_shown_epoch: bool,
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
    /// The heartbeats that found this replication id, in no particular order.
    fn positions(&self, id: u64) -> impl Iterator<Item = &Position> {
        self.known
            .values()
            .flat_map(|known| &known.positions)
            .filter(move |at| at.id == id)
    }

    /// The last heartbeat whose writes a promoted server has, and whether it was the last one to the old primary.
    fn inherited_until_us(&self, (id, lacks_from): (u64, u64)) -> Option<(u64, bool)> {
        let of_known = |known: &Known| {
            let at = known
                .positions
                .iter()
                .rfind(|at| at.id == id && at.offset < lacks_from)?;
            Some((at.sent_us, at.sent_us == known.last.sent_us))
        };
        self.known.values().filter_map(of_known).max()
    }

    /// Whether a promoted server lacks at most the last moments of its old primary, in which no process has ended. `None` if
    /// this client never saw that primary.
    fn was_in_sync(&self, (id, lacks_from): (u64, u64)) -> Option<bool> {
        let last = self.positions(id).max_by_key(|at| at.sent_us)?;
        let inherited = self
            .positions(id)
            .filter(|at| at.offset < lacks_from)
            .max_by_key(|at| at.sent_us);
        Some(inherited.is_some_and(|at| last.sent_us - at.sent_us <= TOLERATED_US && at.watermark == last.watermark))
    }

    fn last_of(&self, server: NodeId) -> Option<&Known> {
        self.known
            .values()
            .filter(|known| known.last.server == server)
            .max_by_key(|known| known.last.sent_us)
    }

    /// Drops the quarantines that ended long ago, and adds one for this server if `new` gives its `before_us` and `until_us`.
    fn update_quarantines(&mut self, now: &Observation, now_us: u64, new: Option<(u64, u64)>) {
        self.quarantined.retain(|of| now_us < of.until_us + REMEMBERED_US);
        for quarantine in &mut self.quarantined {
            quarantine
                .server
                .take_if(|(server, name)| *server == now.server && *name != now.name);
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
        self.positions(id)
            .filter(|at| at.offset + 1 < lacks_from)
            .map(|at| at.sent_us)
            .max()
    }

    /// Whether the server is not the one, or does not have the data, that the client last knew there.
    fn has_changed(&self, now: &Observation) -> bool {
        let Some(Known { last, .. }) = self.known.get(&now.name) else {
            // A primary that is found at the start may have been promoted long ago.
            let is_late = self
                .first_us
                .is_some_and(|first_us| now.sent_us > first_us + TOLERATED_US);
            let follows_known = |(id, _)| self.positions(id).next().is_some();
            // One that has restarted since its promotion no longer reports it.
            let has_old_data = !now.is_empty();
            return now.may_be_successor && (is_late && has_old_data || now.promoted_from().is_some_and(follows_known));
        };
        // `master_replid` alone also changes when the first replica attaches, which loses nothing.
        now.run_id() != last.run_id()
            || now.is_rolled_back_since(last)
            || now
                .promoted_from()
                .is_some_and(|from| Some(from) != last.promoted_from())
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
        self.calm_from_us.store(
            if servers.unverified.is_empty() {
                until_us
            } else {
                u64::MAX
            },
            Ordering::Release,
        );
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
        let has_changed = servers.has_changed(now);
        let is_in_sync = now.promoted_from().and_then(|from| servers.was_in_sync(from));
        let is_unknown = known.is_none_or(|known| !known.has_shown_epoch && !has_changed);
        match known {
            Some(known) if known.last.sent_us > now.sent_us => Verdict::Intact,
            Some(known) if now.is_swapped_since(&known.last) => Verdict::Swapped,
            _ if now.is_covered || now.is_empty() => Verdict::Intact,
            _ if is_unknown && is_in_sync.is_none() && !(now.is_blind() && has_changed) => Verdict::Unknown,
            _ if has_changed && (now.is_blind() || now.is_promoted() && is_in_sync == Some(false)) => Verdict::Lost,
            _ if has_changed && !(now.is_promoted() && is_in_sync.is_some()) => Verdict::Replaced,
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
            let is_new = known.is_none();
            let has_changed = servers.has_changed(now);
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
            let saved_us = known
                .filter(|_| now.promoted_from().is_none())
                .map_or(0, |known| known.saved_us);
            let loss = if has_changed {
                let replay_from_us = now
                    .promoted_from()
                    .and_then(|from| servers.before_promotion_us(from))
                    .unwrap_or(0);
                let intact_until_us = inherited.map_or(0, |(until_us, _)| until_us).max(saved_us);
                Some(Loss {
                    replay_from_us,
                    intact_until_us: (!is_harmless).then_some(intact_until_us),
                })
            } else {
                // Without INFO, every new connection may lead to another server.
                let is_new_link = known.is_some_and(|known| known.last.link != now.link);
                let may_have_succeeded = is_new && now.may_be_successor && !is_empty;
                (now.is_blind() && is_new_link || may_have_succeeded).then_some(Loss {
                    replay_from_us: 0,
                    intact_until_us: None,
                })
            };
            let quarantine = match quarantine_us {
                _ if is_harmless => None,
                Some(quarantine_us) => Some((time_us, now_us + quarantine_us)),
                // No record is suspect, but heartbeats stay frequent: only they show a clear marker that is stored again.
                None if has_changed => Some((0, now_us + WITHOUT_OUTAGE_US)),
                None if known.is_some_and(|known| known.has_shown_epoch) => None,
                None => first_quarantine(now, (now_us, time_us)),
            };
            servers.update_quarantines(now, now_us, quarantine);
            if verifies && (is_new || has_changed) {
                let server = now.server;
                let history_id = now.history_id();
                let has_lost =
                    has_changed && !is_harmless || servers.unverified.get(&server).is_some_and(|of| of.has_lost);
                servers.unverified.insert(
                    server,
                    Unverified {
                        server,
                        history_id,
                        has_lost,
                        is_harmless,
                    },
                );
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
            timestamp if was_of_clock(timestamp) => timestamp
                .get()
                .min(header.written_ms.saturating_add(1).saturating_mul(1000)),
            _ => header.written_ms.saturating_add(1).saturating_mul(1000),
        });
        let covers = |of: &Quarantine| {
            of.server.as_ref().is_some_and(|&(id, _)| id == server)
                || slot.is_some_and(|slot| of.slots.iter().any(|slots| slots.contains(&slot)))
        };
        servers
            .quarantined
            .iter()
            .any(|of| now_us < of.until_us && written_us < of.before_us && covers(of))
            || servers
                .unverified
                .get(&server)
                .is_some_and(|of| of.has_lost || !of.is_harmless)
    }

    /// How many replicas a server had at its last heartbeat.
    pub fn replicas_of(&self, server: NodeId) -> u64 {
        self.servers
            .lock()
            .last_of(server)
            .and_then(|known| known.last.replication)
            .map_or(0, |of| of.replicas)
    }

    /// Since when a server that has replicated before is known to have no replica.
    pub fn alone_since_us(&self, server: NodeId) -> Option<u64> {
        self.servers.lock().last_of(server)?.alone_since_us
    }

    /// Whether only its watermark would show a loss on this server, and no client has advanced that since the last heartbeat.
    pub fn take_idle_watermark(&self, server: NodeId) -> bool {
        let mut servers = self.servers.lock();
        let mut blind = servers
            .known
            .values_mut()
            .filter(|of| of.last.server == server && of.last.is_blind());
        blind.any(|known| std::mem::take(&mut known.is_watermark_idle))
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

/// The `before_us` and `until_us` of the quarantine that a client begins with. It joins that of the others. If it is the first to
/// reach a restarted server, they have yet to replay their writes.
fn first_quarantine(now: &Observation, (now_us, time_us): (u64, u64)) -> Option<(u64, u64)> {
    let is_reloaded = !now.is_promoted() && !now.is_empty();
    if is_reloaded && now.is_decided() == Some(false) && now.stored_epoch().is_some() {
        return Some((time_us, now_us + WITHOUT_OUTAGE_US));
    }
    let began_us = now.epoch?.quarantined_us;
    let left_us = began_us.saturating_add(WITHOUT_OUTAGE_US).checked_sub(now.server_us?)?;
    Some((began_us, now_us + left_us.min(WITHOUT_OUTAGE_US)))
}

/// Stores an observation. `ahead_us` is server time less this process's time, modulo 2^64.
fn remember(servers: &mut Servers, now: &Observation, ahead_us: u64, has_changed: bool) {
    servers.first_us.get_or_insert(now.sent_us);
    let new = || Known {
        last: now.clone(),
        positions: VecDeque::new(),
        saved_us: 0,
        alone_since_us: None,
        has_failed: false,
        is_watermark_idle: false,
        has_shown_epoch: false,
    };
    let known = servers.known.entry(Arc::clone(&now.name)).or_insert_with(new);
    let is_alone = now.replication.is_some_and(|of| of.replicas == 0 && of.offset > 0);
    known.alone_since_us = is_alone.then(|| known.alone_since_us.unwrap_or(now.sent_us));
    known.is_watermark_idle = known.last.watermark() == now.watermark();
    known.has_shown_epoch |= now.epoch.is_some();
    known.last = now.clone();
    known.has_failed = false;
    known.saved_us = match now.persistence {
        Some(Persistence::Snapshot(at_s)) => at_s.saturating_mul(1_000_000).wrapping_sub(ahead_us).min(now.sent_us),
        Some(Persistence::AppendOnly) => now.sent_us.saturating_sub(APPEND_DELAY_US),
        None if has_changed => 0,
        None => known.saved_us,
    };
    if known.positions.len() == POSITIONS_MAX {
        known.positions.pop_front();
    }
    let sent_us = now.sent_us;
    let watermark = now.watermark();
    known.positions.extend(now.replication.map(|of| Position {
        sent_us,
        id: of.id,
        offset: of.offset,
        watermark,
    }));
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::durability::{EpochReport, Replication};

    const SECOND: u64 = 1_000_000;

    fn seen(second: u64, run: u64, (id, offset): (u64, u64), promoted_from: Option<(u64, u64)>) -> Observation {
        Observation {
            name: "".into(),
            server: 0,
            slots: Vec::new(),
            run,
            link: run,
            sent_us: second * SECOND,
            server_us: None,
            replication: Some(Replication {
                id,
                offset,
                promoted_from,
                ..Replication::default()
            }),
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
            let before = Observation {
                persistence: Some(Persistence::Snapshot(2)),
                ..seen(second, 1, (7, 10 * second), None)
            };
            assert_eq!(history.observe(&before, (before.sent_us, before.sent_us), false), None);
        }
        let loss = history.observe(next, (next.sent_us, next.sent_us), false);
        assert!(!history.has_suspects(next.sent_us + WITHOUT_OUTAGE_US));
        (loss, history.is_suspect(0, None, None, next.sent_us))
    }

    fn loss(replay_from: u64, intact_until: u64) -> Option<Loss> {
        Some(Loss {
            replay_from_us: replay_from * SECOND,
            intact_until_us: Some(intact_until * SECOND),
        })
    }

    #[test]
    fn failover_replays_from_the_last_heartbeat_that_the_replica_had() {
        assert_eq!(after(&seen(4, 2, (8, 25), Some((7, 26)))), (loss(2, 2), true));
        assert_eq!(
            after(&seen(4, 1, (9, 25), Some((8, 26)))),
            (loss(0, 0), true),
            "there and back, under one run_id"
        );
    }

    #[test]
    fn only_a_restart_or_a_lagging_replica_calls_for_a_new_epoch() {
        let history = History::default();
        assert_eq!(history.verdict(&seen(1, 1, (7, 10), None)), Verdict::Unknown);
        history.observe(&seen(0, 1, (7, 0), None), (0, 0), false);
        assert_eq!(
            history.verdict(&seen(1, 1, (7, 10), None)),
            Verdict::Unknown,
            "its epoch was not read yet"
        );
        for second in 1..=3 {
            let now = Observation {
                epoch: Some(EpochReport::default()),
                ..seen(second, 1, (7, 10 * second), None)
            };
            history.observe(&now, (second * SECOND, second * SECOND), false);
        }
        let promoted = |lacks_from| history.verdict(&seen(4, 2, (8, 0), Some((7, lacks_from))));
        assert_eq!(
            [31, 21, 11].map(promoted),
            [Verdict::Intact, Verdict::Intact, Verdict::Lost]
        );
        assert_eq!(
            [1, 2].map(|run| history.verdict(&seen(4, run, (7, 0), None))),
            [Verdict::Intact, Verdict::Replaced]
        );
    }

    #[test]
    fn short_lag_calls_for_a_new_epoch_if_a_process_ended_during_it() {
        let history = History::default();
        for (second, watermark) in [(1, 4), (2, 4), (3, 5)] {
            let epoch = Some(EpochReport {
                watermark,
                ..EpochReport::default()
            });
            let before = Observation {
                epoch,
                ..seen(second, 1, (7, 10 * second), None)
            };
            history.observe(&before, (before.sent_us, before.sent_us), false);
        }
        let promoted = |lacks_from| history.verdict(&seen(4, 2, (8, 0), Some((7, lacks_from))));
        assert_eq!([31, 21].map(promoted), [Verdict::Intact, Verdict::Lost]);
    }

    #[test]
    fn planned_failover_is_replayed_without_a_quarantine() {
        assert_eq!(after(&seen(4, 2, (8, 30), Some((7, 31)))), (loss(2, 3), false));
    }

    #[test]
    fn cluster_primary_that_restarted_after_its_promotion_is_a_loss() {
        let successor = Observation {
            name: "replica".into(),
            may_be_successor: true,
            ..seen(4, 2, (8, 0), None)
        };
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
        observe(Observation {
            slots: vec![0..=99],
            ..seen(2, 2, (8, 0), None)
        });
        let suspects =
            || [(0, 100), (1, 99), (1, 100)].map(|(id, slot)| history.is_suspect(id, Some(slot), None, 2 * SECOND));
        assert_eq!(suspects(), [true, true, false]);
        observe(Observation {
            name: "new".into(),
            ..seen(2, 3, (9, 0), None)
        });
        assert_eq!(suspects(), [false, true, false]);
    }

    #[test]
    fn empty_restart_and_a_new_replica_cause_no_quarantine() {
        let replication = Some(Replication {
            started_empty: true,
            ..Replication::default()
        });
        let (loss, is_suspect) = after(&Observation {
            replication,
            ..seen(4, 2, (8, 0), None)
        });
        assert_eq!((loss.map(|loss| loss.intact_until_us), is_suspect), (Some(None), false));
        assert_eq!(after(&seen(4, 1, (8, 30), None)), (None, false));
    }
}
