//! The oracle's record of lost writes, and the limits of the guarantee that `src/limits.md` states for them.
//!
//! An invalidation that failed, or that a server has lost, is in force through its client's journal, or through an epoch. Either
//! needs a client that can reach the server.

use std::collections::BTreeMap;

use crate::servers::call::Span;

/// A client that can reach the servers again has repeated its invalidations after this time.
pub(super) const REPLAY_US: u64 = 1_500_000;

/// The staleness bound of a repeated invalidation, also for a reader with a lower `staleness`.
pub(super) const REPLAY_STALENESS_US: u64 = 2_000_000;

/// A shard went back to older data.
#[derive(Clone, Copy, Debug)]
struct Loss {
    shard: usize,
    /// The time of that data.
    since_us: u64,
    at_us: u64,
}

/// What the servers have lost, and what has kept clients from repeating it.
#[derive(Default)]
pub(super) struct Losses {
    pub(super) has_full_servers: bool,
    all: Vec<Loss>,
    evictions: Vec<(Vec<u8>, u64)>,
    /// A shard, and when it evicted its clear record.
    clear_record_evictions: Vec<(usize, u64)>,
    /// The writes that reached a server after their timeout, each from its sending to its arrival.
    late_writes: Vec<Span>,
    /// Until when all nodes answer `CLUSTERDOWN`.
    stopped_until_us: Option<u64>,
    /// When each shard last failed over.
    failed_over_us: BTreeMap<usize, u64>,
    /// The last restart, failover or missing epoch on a full server. Each may begin an epoch.
    epoch_cause_us: Option<u64>,
    /// A shard, and until when the primary that it had is down or frozen.
    outages: Vec<(usize, u64)>,
    /// A shard, and until when its primary answers slowly.
    slow: Vec<(usize, u64)>,
    /// A client, or `None` for all, and until when it is frozen, partitioned or delayed.
    delayed_clients: Vec<(Option<usize>, u64)>,
}

impl Losses {
    pub(super) fn lose(&mut self, shard: usize, since_us: u64, at_us: u64) {
        self.all.push(Loss { shard, since_us, at_us });
    }

    /// A failover there and back keeps connections open, so clients notice it only with their next heartbeat.
    pub(super) fn fail_over(&mut self, shard: usize, at_us: u64) {
        self.allow_epoch(at_us);
        let previous_us = self.failed_over_us.insert(shard, at_us);
        if previous_us.is_some_and(|previous_us| at_us < previous_us + REPLAY_US) {
            self.delay_replay(None, at_us);
        }
    }

    /// When one of these shards last failed over.
    pub(super) fn failed_over_us(&self, shards: u64) -> Option<u64> {
        let own = self
            .failed_over_us
            .iter()
            .filter(|&(shard, _)| shards >> shard & 1 == 1);
        own.map(|(_, &at_us)| at_us).max()
    }

    pub(super) const fn allow_epoch(&mut self, at_us: u64) {
        self.epoch_cause_us = Some(at_us);
    }

    /// Whether something that may begin an epoch has happened since this time.
    pub(super) fn has_epoch_cause_since(&self, since_us: u64) -> bool {
        self.epoch_cause_us >= Some(since_us)
    }

    pub(super) fn begin_outage(&mut self, shard: usize, until_us: u64) {
        self.outages.push((shard, until_us));
    }

    pub(super) fn evict(&mut self, key: &[u8], at_us: u64) {
        self.evictions.push((key.to_vec(), at_us));
    }

    /// A primary has evicted its clear record. It is missing until a client that knows it stores it again.
    pub(super) fn evict_clear_record(&mut self, shard: usize, at_us: u64) {
        self.clear_record_evictions.push((shard, at_us));
    }

    /// When these shards evicted their clear records, in order.
    pub(super) fn clear_record_evictions_us(&self, shards: u64) -> impl Iterator<Item = u64> {
        let own = self
            .clear_record_evictions
            .iter()
            .filter(move |&&(shard, _)| shards >> shard & 1 == 1);
        own.map(|&(_, at_us)| at_us)
    }

    /// Whether a clear record that one of these shards has evicted may still be missing at this time.
    pub(super) fn may_lack_clear_record(&self, shards: u64, now_us: u64) -> bool {
        self.clear_record_evictions_us(shards)
            .any(|at_us| now_us <= at_us + REPLAY_US)
    }

    pub(super) fn stop_cluster(&mut self, until_us: u64) {
        self.stopped_until_us = self.stopped_until_us.max(Some(until_us));
    }

    pub(super) fn arrive_late(&mut self, client: usize, sent_us: u64, now_us: u64) {
        self.late_writes.push(Span {
            client,
            began_us: sent_us,
            ended_us: now_us,
        });
    }

    /// When a call had returned, and all that it had sent had arrived.
    pub(super) fn arrived_us(&self, call: Span) -> u64 {
        let is_own =
            |write: &&Span| write.client == call.client && (call.began_us..=call.ended_us).contains(&write.began_us);
        self.late_writes
            .iter()
            .filter(is_own)
            .map(|write| write.ended_us)
            .fold(call.ended_us, u64::max)
    }

    pub(super) fn slow_down(&mut self, shard: usize, until_us: u64) {
        self.slow.push((shard, until_us));
    }

    pub(super) fn delay_replay(&mut self, client: Option<usize>, until_us: u64) {
        self.delayed_clients.push((client, until_us));
    }

    /// Whether any write was lost or any key evicted.
    pub(super) const fn has_any(&self) -> bool {
        !self.all.is_empty() || !self.evictions.is_empty()
    }

    pub(super) fn is_evicted_since(&self, key: &[u8], since_us: u64) -> bool {
        self.evictions
            .iter()
            .any(|(evicted, at_us)| evicted == key && *at_us >= since_us)
    }

    /// When one of these shards, as bits, first lost data that may include this call's write.
    pub(super) fn lost_us(&self, call: Span, shards: u64) -> Option<u64> {
        let is_hit = |loss: &&Loss| shards >> loss.shard & 1 == 1 && call.ended_us >= loss.since_us;
        self.all
            .iter()
            .filter(|loss| call.began_us <= loss.at_us)
            .find(is_hit)
            .map(|loss| loss.at_us)
    }

    /// Whether one of these shards has lost data since this time.
    pub(super) fn has_lost_since(&self, since_us: u64, shards: u64) -> bool {
        self.all
            .iter()
            .any(|loss| shards >> loss.shard & 1 == 1 && loss.at_us >= since_us)
    }

    /// Whether these shards have had an outage since `since_us`, after which clients may not have retried by `now_us`.
    pub(super) fn is_retry_delayed(&self, shards: u64, since_us: u64, now_us: u64) -> bool {
        let own = self.outages.iter().filter(|&&(shard, _)| shards >> shard & 1 == 1);
        let mut ends_us = own.map(|&(_, until_us)| until_us).chain(self.stopped_until_us);
        ends_us.any(|until_us| since_us.max(now_us) <= until_us + REPLAY_US)
    }

    /// Whether a client that had to repeat an invalidation from `since_us` on may have been kept from that until `now_us`.
    pub(super) fn is_replay_delayed(&self, client: usize, shards: u64, since_us: u64, now_us: u64) -> bool {
        let overlaps = |until_us| until_us + REPLAY_US >= since_us && now_us <= until_us + REPLAY_US;
        let is_affected = |affected: Option<usize>| affected.is_none_or(|affected| affected == client);

        let is_client_delayed = self
            .delayed_clients
            .iter()
            .any(|&(affected, until_us)| is_affected(affected) && overlaps(until_us));
        let is_shard_slow = self
            .slow
            .iter()
            .any(|&(shard, until_us)| shards >> shard & 1 == 1 && overlaps(until_us));

        // A client repeats its writes after a heartbeat, which waits for every silent shard.
        let has_outage = |shards: u64| {
            self.outages
                .iter()
                .any(|&(shard, until_us)| shards >> shard & 1 == 1 && overlaps(until_us))
        };
        is_client_delayed || is_shard_slow || has_outage(shards) && has_outage(!shards)
    }
}
