//! The fleet's oracle: it sees inside every server, and checks the invariants of `src/remote/fleet/rules.md`.
//! ```text
//!   acknowledged writes, and the servers that held them      the servers' data losses, and their times
//!                 \                                              /
//!                  a read: is it older than a write on a server that the reader can reach?
//!                  the end: do all owners hold the newest version of any server? did acknowledged writes survive?
//! ```

use std::collections::{BTreeMap, BTreeSet};

use super::nodes::Nodes;
use crate::oracle::Violation;
use crate::servers::call::{Change, PendingChange, Span};
use crate::servers::model::Server;
use crate::servers::network;
use dcc_core::model::version::{Kind, Version};
use dcc_remote::protocol::record::{Header, Record};
use dcc_remote::protocol::request::Request;

type Network = network::Network<Nodes>;

/// The staleness bound, in microseconds.
const STALENESS_US: u64 = 2_000_000;

/// A write that was acknowledged.
struct AcknowledgedWrite {
    version: Version,
    /// Its write time, as stored on the servers.
    written_ms: u64,
    /// When its call began. `None` for a fill, and if an owner missed it.
    began_us: Option<u64>,
    at_us: u64,
    /// The servers that held it, or a newer version, when it was acknowledged.
    holders: Vec<usize>,
    /// Another server still held an older version then.
    has_older_copy: bool,
    /// The owners at that time, if none of them held it. One of the holders is then a stand-in.
    stood_in_for: Option<Vec<usize>>,
}

/// A clear that was acknowledged.
struct AcknowledgedClear {
    began_us: u64,
    at_us: u64,
    /// The servers that had received it by then.
    holders: Vec<usize>,
}

/// The history of a run.
#[derive(Default)]
pub(super) struct Oracle {
    cleared: Vec<AcknowledgedClear>,
    /// When a value was last acknowledged, or when its computation began.
    ended_us: BTreeMap<Vec<u8>, u64>,
    acknowledged: BTreeMap<Vec<u8>, Vec<AcknowledgedWrite>>,
    /// The newest remove of each key that failed, or put of a generation key. Its retry removes older values.
    failed: BTreeMap<Vec<u8>, Option<Version>>,
    /// The puts that failed, each with a server that has stored it and has lost no data since.
    stored_failed_puts: Vec<(Vec<u8>, Version, usize)>,
    /// Every value that was ever put, with its keys.
    keys_by_value: BTreeMap<Vec<u8>, BTreeSet<Vec<u8>>>,
    /// When each server last lost data.
    lost_us: BTreeMap<usize, u64>,
    /// When each pair of client and server last had a fault.
    last_fault_us: BTreeMap<(usize, usize), u64>,
    /// The values of late fills, each with the time of the write that it was late for, and the key's owners.
    late_fills: BTreeMap<Vec<u8>, (u64, Vec<usize>)>,
    /// For the number of each fill, the newest version of its key when it began.
    before_fill: BTreeMap<u64, Option<Version>>,
    /// When a write of this key and version last reached a server after its timeout.
    late_arrivals_us: BTreeMap<(Vec<u8>, Version), u64>,
    /// Until when a server was full and evicted.
    pub(super) evicting_us: BTreeMap<usize, u64>,
    /// When a server last evicted any key, which may have been its hints.
    pub(super) evicted_us: BTreeMap<usize, u64>,
    /// When the membership record last changed.
    pub(super) membership_changed_us: u64,
    /// When a running server was last flushed.
    pub(super) flushed_us: Option<u64>,
    /// The first violated invariant.
    pub(super) violation: Option<Violation>,
}

impl Oracle {
    /// Records a violation, unless there is an earlier one.
    pub(super) fn fail(&mut self, invariant: &'static str, at_us: u64, what: String) {
        self.violation.get_or_insert(Violation { invariant, at_us, what });
    }

    /// Records that a change has begun.
    pub(super) fn begin_change(&mut self, network: &Network, started: &PendingChange) {
        let Some(key) = &started.key else { return };
        if matches!(started.change, Change::Remove | Change::Touch) {
            return;
        }

        self.keys_by_value
            .entry(started.value.clone())
            .or_default()
            .insert(key.clone());
        if started.change == Change::Fill {
            self.ended_us.insert(started.value.clone(), started.began_us);
            let all = (0..network.nodes.all.len()).filter_map(|server| record(network, server, key));
            self.before_fill
                .insert(started.number, all.map(|record| record.header.version).max());
        }
    }

    /// A fill is about to store its value. It is late if all these owners accepted a write that began during its
    /// computation. A write below `before`, the key's newest version at the start, is outdated itself: a repair may
    /// restore that version. After an eviction, a repair may also restore it from a joining or leaving server,
    /// or from one that it has reached only after its timeout.
    pub(super) fn end_computation(&mut self, network: &Network, fill: &PendingChange, key: &[u8], owners: &[usize]) {
        let before = self.before_fill.remove(&fill.number).flatten();
        let arrived_us = before.and_then(|before| self.late_arrivals_us.get(&(key.to_vec(), before)).copied());
        let may_be_undone = |write: &AcknowledgedWrite| {
            (write.has_older_copy || arrived_us > write.began_us) && evicted(network, key) >= Some(write.version)
        };
        let is_during = |write: &&AcknowledgedWrite| {
            write.began_us > Some(fill.began_us)
                && Some(write.version) >= before
                && !may_be_undone(write)
                && owners.iter().all(|owner| write.holders.contains(owner))
        };
        if let Some(write) = self.writes_of(key).rfind(is_during) {
            self.late_fills
                .insert(fill.value.clone(), (write.at_us, owners.to_vec()));
        }
    }

    /// A clear that began at this time was acknowledged.
    pub(super) fn acknowledge_clear(&mut self, network: &Network, began_us: u64) {
        let last = last_clear(network);
        let holders = (0..network.nodes.all.len())
            .filter(|&server| network.nodes.all[server].cleared == last)
            .collect();
        self.cleared.push(AcknowledgedClear {
            began_us,
            at_us: network.events.now_us(),
            holders,
        });
    }

    /// A write was acknowledged.
    pub(super) fn acknowledge(
        &mut self,
        network: &Network,
        key: &[u8],
        owners: &[usize],
        value: Option<&[u8]>,
        version: Version,
        began_us: Option<u64>,
    ) {
        let now_us = network.clock_us();
        let at_us = network.events.now_us();
        if let Some(value) = value {
            self.ended_us.insert(value.to_vec(), at_us);
        }

        let written = |server: &Server| {
            let held = server.held(key, now_us).map(|record| record.header);
            let mut headers = held.into_iter().chain(server.hints_of(key));
            Some(headers.find(|header| header.version == version)?.written_ms)
        };
        // A write that has left only a hint still deletes older ones. If it has left nothing, its write time is 0, which
        // exempts it from the checks.
        let written_ms = network.nodes.all.iter().filter_map(written).max().unwrap_or(0);

        let is_holder =
            |server: &usize| record(network, *server, key).is_some_and(|record| record.header.version >= version);
        let holders: Vec<usize> = (0..network.nodes.all.len()).filter(is_holder).collect();
        let has_older_copy =
            (0..network.nodes.all.len()).any(|server| !is_holder(&server) && record(network, server, key).is_some());
        let is_on_stand_in = !owners.iter().any(|owner| holders.contains(owner));
        self.acknowledged
            .entry(key.to_vec())
            .or_default()
            .push(AcknowledgedWrite {
                version,
                written_ms,
                began_us,
                at_us,
                holders,
                has_older_copy,
                stood_in_for: is_on_stand_in.then(|| owners.to_vec()),
            });
    }

    /// A remove failed, or the put of a generation key.
    pub(super) fn record_failure(&mut self, key: &[u8], version: Version) {
        let newest = self.failed.entry(key.to_vec()).or_default();
        *newest = Some(version).max(*newest);
    }

    /// A put failed. If a server has stored it all the same, it replaces the older value, and is lost with that server.
    pub(super) fn record_failed_put(&mut self, network: &Network, key: &[u8], version: Version) {
        let has_it = |&server: &usize| record(network, server, key).is_some_and(|held| held.header.version == version);
        let holders = (0..network.nodes.all.len()).filter(has_it);
        let stored = holders.map(|server| (key.to_vec(), version, server));
        self.stored_failed_puts.extend(stored);
    }

    /// Records that these requests have reached a server after their timeout.
    pub(super) fn record_late_arrival(&mut self, requests: &[Request<'_>], at_us: u64) {
        for request in requests {
            if let Request::Put(put) = request {
                self.late_arrivals_us
                    .insert((put.key.to_vec(), put.record.header.version), at_us);
            }
        }
    }

    /// Records that a server lost data from before this time.
    pub(super) fn record_data_loss(&mut self, server: usize, at_us: u64) {
        self.lost_us.insert(server, at_us);

        let is_lost = |put: &mut (_, _, usize)| put.2 == server;
        for (key, version, _) in Vec::from_iter(self.stored_failed_puts.extract_if(.., is_lost)) {
            self.record_failure(&key, version);
        }
    }

    /// Records that a fault between a client and a server lasted until this time.
    pub(super) fn record_fault(&mut self, client: usize, server: usize, at_us: u64) {
        self.last_fault_us.insert((client, server), at_us);
    }

    /// The acknowledged writes of a key, in order.
    fn writes_of(&self, key: &[u8]) -> std::slice::Iter<'_, AcknowledgedWrite> {
        self.acknowledged
            .get(key)
            .map(|writes| writes.iter())
            .unwrap_or_default()
    }

    /// The last fill that follows `version` with no put or remove in between, or else `version`.
    pub(super) fn version_after_refills(&self, key: &[u8], version: Version) -> Version {
        let versions = self.writes_of(key).map(|write| write.version);
        let newer: BTreeSet<_> = versions.filter(|&other| other > version).collect();
        let refills = newer.into_iter().take_while(|other| other.lifetime.is_result());
        refills.last().unwrap_or(version)
    }

    fn has_kept(&self, server: usize, since_us: u64) -> bool {
        self.lost_us.get(&server).is_none_or(|&lost_us| lost_us < since_us)
    }

    /// Whether a server that may lack a write has been evicting since. Repair does not copy to it, so it counts as having evicted
    /// the write.
    fn counts_as_evicted(&self, write: &AcknowledgedWrite) -> bool {
        self.evicting_us.iter().any(|(server, &until_us)| {
            until_us.saturating_add(STALENESS_US) >= write.at_us && self.may_lack(*server, write)
        })
    }

    /// Whether a write's stand-in has been evicting since. After the handoff it lacks the write, and may have forgotten a
    /// newer one (rule 25).
    fn had_evicting_stand_in(&self, write: &AcknowledgedWrite) -> bool {
        let was_evicting = |holder| {
            self.evicting_us
                .get(holder)
                .is_some_and(|&until_us| until_us >= write.at_us)
        };
        write.stood_in_for.is_some() && write.holders.iter().any(was_evicting)
    }

    /// Whether an owner may have lacked a write until it expired. Repair does not copy it then, so that owner accepts an older one.
    fn is_missed_and_expired(&self, network: &Network, write: &AcknowledgedWrite, owners: &[usize]) -> bool {
        let is_expired = |server: &Server| {
            write
                .version
                .lifetime
                .is_expired(server.clock_us(network.clock_us()) / 1000)
        };
        owners.iter().any(|&owner| self.may_lack(owner, write)) && network.nodes.all.iter().any(is_expired)
    }

    fn may_lack(&self, server: usize, write: &AcknowledgedWrite) -> bool {
        !write.holders.contains(&server) || !self.has_kept(server, write.at_us)
    }

    /// Whether a holder of a write answers for it: as an owner, or as a stand-in whose handoff nothing has undone.
    fn is_responsible(&self, holder: usize, write: &AcknowledgedWrite, owners: &[usize]) -> bool {
        let has_kept = |&server: &usize| self.has_kept(server, write.at_us);
        let Some(stood_in_for) = &write.stood_in_for else {
            return has_kept(&holder) && owners.contains(&holder);
        };

        // After the handoff, the stand-in no longer has the write, even if it has become an owner since.
        let has_same_owners = stood_in_for == owners && self.membership_changed_us < write.at_us;
        has_kept(&holder) && has_same_owners && owners.iter().all(has_kept)
    }

    /// Whether a reader must find a write through one of its holders.
    fn can_serve(
        &self,
        network: &Network,
        holder: usize,
        write: &AcknowledgedWrite,
        key: &[u8],
        owners: &[usize],
        is_reachable: impl Fn(usize) -> bool,
    ) -> bool {
        if !self.is_responsible(holder, write, owners) || !is_reachable(holder) {
            return false;
        }

        // Readers find a stand-in by its hints, and after the handoff only the owners have the write.
        let has_hints = self.evicted_us.get(&holder).is_none_or(|&at_us| at_us < write.at_us);
        let is_held = record(network, holder, key).is_some_and(|held| held.header.version == write.version);
        owners.contains(&holder) || has_hints && (is_held || owners.iter().all(|&owner| is_reachable(owner)))
    }

    /// Whether a client has reached a server without any fault from `since_us` on.
    fn is_reachable_since(&self, network: &Network, client: usize, server: usize, since_us: u64) -> bool {
        let last_fault_us = self.last_fault_us.get(&(client, server));
        network.nodes.all[server].is_up
            && !network.is_partitioned(client, server)
            && network.slow_us(server) == 0
            && last_fault_us.is_none_or(|&fault_us| fault_us < since_us)
    }

    /// Checks a hit of a key with these owners.
    pub(super) fn check_hit(
        &mut self,
        network: &Network,
        read: Span,
        key: &[u8],
        owners: &[usize],
        version: Version,
        value: &[u8],
    ) {
        let client = read.client;
        let now_us = read.ended_us;

        if self
            .keys_by_value
            .get(value)
            .is_none_or(|put_under| !put_under.contains(key))
        {
            let what = format!("{} has a value that was never put there", name(key));
            self.fail("F1", now_us, what);
        }

        // No eviction excuses this. A server that went back to its snapshot can have the fill's guard again.
        if let Some((at_us, owners)) = self.late_fills.get(value)
            && owners.iter().all(|&owner| self.has_kept(owner, *at_us))
        {
            let what = format!(
                "client {client} reads a fill of {} that was late for a write at {at_us}",
                name(key)
            );
            return self.fail("F7", now_us, what);
        }

        self.check_staleness(network, read, key, owners, version, value);
    }

    /// F2: a hit is not older than a write or a clear on a server that the reader can reach.
    fn check_staleness(
        &mut self,
        network: &Network,
        read: Span,
        key: &[u8],
        owners: &[usize],
        version: Version,
        value: &[u8],
    ) {
        let client = read.client;
        let now_us = read.ended_us;

        // Below a version that was evicted or never had room, a value counts as a new write.
        let evicted = evicted(network, key).max(refused(network, key));
        let Some(stale_us) = read
            .began_us
            .checked_sub(STALENESS_US)
            .filter(|_| evicted <= Some(version))
        else {
            return;
        };

        // Clients detect a flushed server within one heartbeat. Until then it accepts old writes as new.
        if self.flushed_us >= Some(stale_us) {
            return;
        }
        // A lost message makes its server unreachable from the timeout until the next heartbeat.
        if network.last_loss_us >= Some(stale_us.saturating_sub(network::TIMEOUT_US)) {
            return;
        }

        let is_reachable = |server| self.is_reachable_since(network, client, server, stale_us);
        let ended_us = self.ended_us.get(value).copied();
        let is_old = |clear: &&AcknowledgedClear| {
            let is_before = ended_us.is_some_and(|ended_us| ended_us < clear.began_us);
            let can_serve = |server: &usize| self.has_kept(*server, clear.at_us) && is_reachable(*server);
            is_before && clear.at_us < stale_us && clear.holders.iter().any(can_serve)
        };
        if let Some(clear) = self.cleared.iter().find(is_old) {
            let what = format!(
                "client {client} reads {}, which was cleared at {}",
                name(key),
                clear.at_us
            );
            return self.fail("F2", now_us, what);
        }

        let last_clear_ms = last_clear(network).map_or(0, |clear| clear.written_ms);
        let is_after_clear = |write: &&AcknowledgedWrite| write.written_ms > last_clear_ms;
        let is_put_later = |write: &AcknowledgedWrite| ended_us.is_none_or(|ended_us| ended_us > write.at_us);
        let forgotten = self
            .writes_of(key)
            .filter(|write| is_put_later(write) && self.is_missed_and_expired(network, write, owners));
        // Its repair has also deleted the owner's earlier versions.
        let forgotten = forgotten.map(|write| write.version).max();

        let newer = self.writes_of(key).filter(is_after_clear).find(|write| {
            let can_serve = |&holder: &usize| self.can_serve(network, holder, write, key, owners, is_reachable);
            write.version > version
                && write.at_us < stale_us
                && write.holders.iter().any(can_serve)
                && !(is_put_later(write) && (self.counts_as_evicted(write) || Some(write.version) <= forgotten))
        });
        if let Some(newer) = newer.filter(|newer| self.membership_changed_us < newer.at_us.min(stale_us)) {
            let what = format!(
                "client {client} reads {} as {version:?}, and {:?} was acknowledged at {} by {:?}",
                name(key),
                newer.version,
                newer.at_us,
                newer.holders
            );
            self.fail("F2", now_us, what);
        }
    }

    /// The newest version of each key that any server has.
    pub(super) fn newest(network: &Network, members: &[usize]) -> BTreeMap<Vec<u8>, Version> {
        let mut newest: BTreeMap<Vec<u8>, Version> = BTreeMap::new();
        for &server in members {
            for key in network.nodes.all[server].keys() {
                if let Some(record) = record(network, server, key) {
                    let known = newest.entry(key.clone()).or_insert(record.header.version);
                    *known = record.header.version.max(*known);
                }
            }
        }
        newest
    }

    /// Checks a key after the final repair. `newest` is the newest version that any server held before it.
    pub(super) fn check_final_state(
        &mut self,
        network: &Network,
        key: &[u8],
        owners: &[usize],
        newest: Option<Version>,
    ) {
        let now_us = network.clock_us();
        let at_us = network.events.now_us();
        let record = |server: &usize| record(network, *server, key).map(|record| record.header.version);
        let newest_held = owners.iter().map(record).max().flatten();

        // An expired value counts as absent, and servers may delete it at different times.
        let clocks_us = network.nodes.all.iter().map(|server| server.clock_us(now_us));
        let latest_us = clocks_us.max().unwrap_or(now_us);
        let is_unexpired = |version: &Version| !version.lifetime.is_expired(latest_us / 1000);
        let versions: Vec<_> = owners
            .iter()
            .map(|server| record(server).filter(is_unexpired))
            .collect();
        // Repair gives a short-lived tombstone the full TTL, so its copy can outlive it.
        let has_expired = |&owner: &usize| network.nodes.all[owner].expired.get(key).copied() == newest_held;
        let is_expiring = newest_held.is_some_and(|held| held.kind() == Kind::Remove) && owners.iter().any(has_expired);
        let has_value = versions.iter().flatten().any(|version| version.kind() == Kind::Put);
        if versions.iter().any(|version| *version != versions[0]) && (has_value || !is_expiring) {
            self.fail(
                "F3",
                at_us,
                format!("owners {owners:?} of {} have {versions:?}", name(key)),
            );
        }

        let is_evicted = evicted(network, key) > newest_held;
        if newest_held < newest.filter(is_unexpired) && !is_evicted {
            let what = format!("owners of {} have {versions:?}, and a server had {newest:?}", name(key));
            self.fail("F4", at_us, what);
        }

        // A write older than a lost one need not survive: it would be a stale result.
        let last_clear_ms = last_clear(network).map_or(0, |clear| clear.written_ms);
        let is_after_clear = |write: &&AcknowledgedWrite| write.written_ms > last_clear_ms;
        let last = self
            .writes_of(key)
            .filter(is_after_clear)
            .max_by_key(|write| write.version);
        let survives = |write: &&AcknowledgedWrite| {
            let mut holders = write.holders.iter();
            holders.any(|&holder| self.is_responsible(holder, write, owners))
        };

        // A client that did not know of the clear may have overwritten it with a write that then counts as cleared.
        let is_not_overwritten = |last: &&AcknowledgedWrite| {
            let mut cleared = self.writes_of(key).filter(|write| !is_after_clear(write));
            !cleared.any(|write| write.version > last.version && write.at_us > last.at_us)
        };
        let acknowledged = last
            .filter(survives)
            .filter(is_not_overwritten)
            .map(|write| write.version)
            .filter(is_unexpired);

        // An owner that evicts may have lost a tombstone, so a value that only a server out of sync holds is dropped.
        let may_be_dropped = last.is_some_and(|last| {
            self.counts_as_evicted(last)
                || self.had_evicting_stand_in(last)
                || is_handed_to_full_owner(network, key, last)
        });
        let is_invalidated = self.failed.get(key).is_some_and(|&failed| failed > acknowledged);
        if newest_held < acknowledged && !is_evicted && !may_be_dropped && !is_invalidated {
            let what = format!(
                "{} was acknowledged as {acknowledged:?}, and is {versions:?}",
                name(key)
            );
            self.fail("F5", at_us, what);
        }
    }

    /// All keys that were ever put.
    pub(super) fn keys(&self) -> BTreeSet<Vec<u8>> {
        self.keys_by_value.values().flatten().cloned().collect()
    }
}

/// Whether a stand-in has handed a remove to a full owner that had no record to replace. It counts as evicted (rule 4).
fn is_handed_to_full_owner(network: &Network, key: &[u8], write: &AcknowledgedWrite) -> bool {
    let has_refused = |&owner: &usize| network.nodes.all[owner].refused.get(key) >= Some(&write.version);
    write.version.kind() == Kind::Remove && write.stood_in_for.iter().flatten().any(has_refused)
}

/// The last clear that any server ever received.
fn last_clear(network: &Network) -> Option<Header> {
    let clears = network.nodes.all.iter().filter_map(|server| server.cleared);
    clears.max_by_key(|clear| clear.written_ms)
}

/// A server's record for a key, unless it is a placeholder or was cleared.
fn record<'n>(network: &'n Network, server: usize, key: &[u8]) -> Option<&'n Record<'static>> {
    let record = network.nodes.all[server].held(key, network.clock_us());
    record.filter(|record| {
        !record.header.is_placeholder() && !last_clear(network).is_some_and(|clear| clear.clears(&record.header))
    })
}

/// The newest version of a key that any server evicted or expired.
fn evicted(network: &Network, key: &[u8]) -> Option<Version> {
    let servers = network.nodes.all.iter();
    servers.filter_map(|server| server.evicted.get(key)).max().copied()
}

/// The newest version of a key that any server had no room for.
fn refused(network: &Network, key: &[u8]) -> Option<Version> {
    let servers = network.nodes.all.iter();
    servers.filter_map(|server| server.refused.get(key)).max().copied()
}

fn name(key: &[u8]) -> String {
    String::from_utf8_lossy(key).into_owned()
}
