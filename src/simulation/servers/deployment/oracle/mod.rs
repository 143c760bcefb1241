//! The invariants of a deployment. The oracle sees only when calls began and ended and what they returned, never versions.
//!
//! A change is a put, a remove or a clear. It is due for a read if it was acknowledged more than `staleness` before the read
//! began, or at any time before to the same client. It supersedes every change that ended before it began, and every fill
//! that began to compute before it. A change that failed, or that a server has lost, is due within the limits of `losses.rs`.
//!
//! | | |
//! |---|---|
//! | D1 | A read returns only a value that was put under its key. |
//! | D2 | A read returns no value that a due change supersedes. |
//! | D3 | A read reports no miss if due puts that the server has kept supersede every remove, clear and TTL that has ended. |
//! | D4 | No call fails on slots whose shards had no fault. Migrations, or one planned failover in a cluster, are no fault. |
//! | D5 | No such call takes as long as the timeout, so it has not waited for another shard. |
//! | D6 | Every call succeeds from 2 s after the last fault so far. A quarantine ends at most 1.5 s later. |
//! | D7 | A read returns no late fill: one whose key was changed while it computed. |
//! | D8 | No write reaches another cluster. |
//! | D9 | In a calm run, and after the faults of another, the cache is a dict: see `dict.rs`. |
//!
//! Each exception stands for a limit in `src/limits.md` or the manual. It names its cause, and the keys and the time that the cause affects.

mod availability;
mod dict;
mod misses;
mod reads;

use std::collections::BTreeMap;

use super::history::{Entry, Found, Outcome};
use super::losses::Losses;
use super::plan::Plan;
use crate::Violation;
use crate::servers::call::{Change, PendingChange, Span};
use crate::servers::fresh_oracle::FreshLimits;
use crate::servers::guarded_sets::REFUSAL_US;
use crate::servers::network::{EPOCH_US, TIMEOUT_US};
use crate::servers::process::RECOVERY_US;
use dcc_core::store::guarded_set::overflow_names;
use dcc_model::key::Key;
use dcc_remote::near;
use dcc_remote::protocol::keyspace::Keyspace;
use dcc_remote::protocol::slot::Slot;

/// The longest quarantine of a server.
pub(super) const QUARANTINE_US: u64 = 1_500_000;

#[derive(Clone, Copy, Default)]
struct ClientState {
    staleness_us: u64,
    started_us: u64,
    /// When its journal last dropped its entries.
    aged_us: u64,
    frozen_until_us: u64,
    /// The highest epoch that a Sentinel has reported to it.
    epoch: u64,
    /// When it last reached a superseded primary that no Sentinel had told it about.
    misled_us: Option<u64>,
    /// How far the fastest server clock that it has seen is ahead.
    fastest_us: Option<i64>,
    /// When it first received a server's time.
    clock_synced_us: Option<u64>,
    /// How long it had run by then, if it was paused meanwhile. Its first estimate can be that far behind.
    first_error_us: u64,
    /// When a server last refused it the memory for tombstones.
    over_budget_us: Option<u64>,
}

#[derive(Clone, Copy)]
struct RangeState {
    /// The shard that owns it, or is importing it.
    owner: usize,
    /// The shards that ever owned or imported it, as bits. A stale view may name any of them.
    shards: u64,
    /// When its last migration ended. `u64::MAX` during one.
    migrated_us: Option<u64>,
}

/// The history of one run, and its first violation.
pub(super) struct Oracle {
    pub(super) violation: Option<Violation>,
    pub(super) losses: Losses,
    is_calm: bool,
    history: Vec<Entry>,
    clients: Vec<ClientState>,
    keys: Vec<Vec<u8>>,
    keyspace: Keyspace,
    /// The first slot of each range.
    starts: Vec<Slot>,
    ranges: Vec<RangeState>,
    /// The shards that had a fault, as bits.
    disturbed: u64,
    /// The shards that had a failover, as bits.
    failed_over: u64,
    /// The shards that have imported slots while they had none, as bits.
    added: u64,
    /// For a client and a shard, when the client's first heartbeat reached that shard's primary.
    reached_us: BTreeMap<(usize, usize), u64>,
    /// How far the servers' clocks differ.
    skew_us: u64,
    fastest_us: i64,
    /// The fastest clock that any client has seen.
    fastest_seen_us: i64,
    /// When the clients must have recovered from the faults so far.
    recovered_us: u64,
    /// When the latest series of faults began. The clients had recovered from all earlier ones by then.
    faults_began_us: u64,
}

impl Oracle {
    pub(super) fn new(plan: &Plan) -> Self {
        let client = |near: Option<near::Settings>| ClientState {
            staleness_us: near.unwrap_or_default().staleness.as_micros() as u64,
            ..ClientState::default()
        };
        let nodes = &plan.nodes;
        let clocks = || nodes.all.iter().map(|node| node.server.ahead_us);

        let fastest_us = clocks().max().unwrap_or(0);
        let slowest_us = clocks().min().unwrap_or(0);
        let range = |shard: &usize| RangeState {
            owner: *shard,
            shards: 1 << shard,
            migrated_us: None,
        };

        Self {
            violation: None,
            losses: Losses::default(),
            is_calm: plan.is_calm,
            fastest_seen_us: i64::MIN,
            fastest_us,
            skew_us: fastest_us.abs_diff(slowest_us),
            history: Vec::new(),
            clients: plan.clients.iter().map(|settings| client(settings.near)).collect(),
            keys: plan.keys.clone(),
            keyspace: nodes.keyspace.clone(),
            starts: nodes.starts.clone(),
            ranges: nodes.true_view.owners.iter().map(range).collect(),
            disturbed: 0,
            failed_over: 0,
            added: 0,
            reached_us: BTreeMap::new(),
            recovered_us: 0,
            faults_began_us: 0,
        }
    }

    pub(super) fn violate(&mut self, invariant: &'static str, at_us: u64, what: String) {
        self.violation.get_or_insert(Violation { invariant, at_us, what });
    }

    /// A fault, or a step of one, lasts from now until `until_us`.
    pub(super) fn note_fault(&mut self, now_us: u64, until_us: u64) {
        self.faults_began_us = self.recovered_from_us(now_us);
        self.recovered_us = self.recovered_us.max(until_us + RECOVERY_US);
    }

    /// A message between a client and a shard is lost or late, which the client notices at its timeout.
    pub(super) fn lose_message(&mut self, client: usize, shard: usize, now_us: u64) {
        self.note_fault(now_us, now_us + TIMEOUT_US);
        self.disturb_shard(shard);
        self.losses.delay_replay(Some(client), now_us + TIMEOUT_US);
    }

    /// When the clients have recovered from the faults so far, and the last quarantine has ended.
    const fn settled_us(&self) -> u64 {
        if self.recovered_us == 0 {
            0
        } else {
            self.recovered_us + QUARANTINE_US
        }
    }

    /// The time from which no write can have been lost or hidden.
    pub(super) const fn undisturbed_from_us(&self) -> u64 {
        if self.is_undisturbed() { 0 } else { self.settled_us() }
    }

    /// The clients have now recovered from the faults before this time.
    const fn recovered_from_us(&self, now_us: u64) -> u64 {
        if now_us >= self.recovered_us {
            now_us
        } else {
            self.faults_began_us
        }
    }

    pub(super) const fn add_shard(&mut self, shard: usize) {
        self.added |= 1 << shard;
    }

    /// A heartbeat has found no epoch on a server. That begins one if the server has evicted keys.
    pub(super) const fn find_no_epoch(&mut self, now_us: u64) {
        if self.losses.has_full_servers {
            self.losses.allow_epoch(now_us);
        }
    }

    /// A heartbeat has reached a primary. It may be from the process that had the client's number before.
    pub(super) fn reach_primary(&mut self, client: usize, shard: usize, transit_us: std::ops::Range<u64>) {
        if transit_us.start >= self.clients[client].started_us {
            self.reached_us.entry((client, shard)).or_insert(transit_us.end);
        }
    }

    /// How much longer a running clear may wait because the servers' clocks differ.
    pub(super) fn clear_wait_us(&self) -> u64 {
        let is_running = |entry: &&Entry| entry.change == Change::Clear && entry.returned_us == u64::MAX;
        let running = self.history.iter().filter(is_running);
        running.map(|entry| self.spread_us(entry.span)).max().unwrap_or(0)
    }

    pub(super) const fn disturb_shard(&mut self, shard: usize) {
        self.disturbed |= 1 << shard;
    }

    pub(super) const fn fail_over(&mut self, shard: usize) {
        if self.failed_over != 0 {
            // After two failovers, a stale node can name a replica as the owner, and a call fails at once.
            self.disturbed |= self.failed_over | 1 << shard;
        }
        self.failed_over |= 1 << shard;
    }

    pub(super) fn begin_migration(&mut self, range: usize, target: usize) {
        self.ranges[range] = RangeState {
            owner: target,
            shards: self.ranges[range].shards | 1 << target,
            migrated_us: Some(u64::MAX),
        };
    }

    pub(super) fn end_migration(&mut self, range: usize, now_us: u64) {
        self.ranges[range].migrated_us = Some(now_us);

        // A new shard that reports a promotion or a restart looks like the successor of the shard that it has drained.
        let has_history = self.added & (self.failed_over | self.disturbed);
        if has_history >> self.ranges[range].owner & 1 == 1 {
            self.losses.allow_epoch(now_us);
        }
    }

    pub(super) fn fresh_limits(&self, key: &[u8]) -> FreshLimits {
        if self.is_calm {
            return FreshLimits::default();
        }

        FreshLimits {
            slot_us: self.range(key).migrated_us,
            clear_evicted_us: self.losses.clear_record_evictions_us(u64::MAX).max(),
        }
    }

    /// Whether the servers have had no fault so far but migrations.
    pub(super) const fn is_undisturbed(&self) -> bool {
        self.disturbed | self.failed_over == 0 && !self.losses.has_any()
    }

    pub(super) fn freeze_client(&mut self, client: usize, until_us: u64) {
        self.losses.delay_replay(Some(client), until_us);
        self.clients[client].frozen_until_us = until_us.max(self.clients[client].frozen_until_us);
    }

    pub(super) fn restart_client(&mut self, client: usize, now_us: u64) {
        self.reached_us.retain(|&(other, _), _| other != client);
        let state = &mut self.clients[client];
        *state = ClientState {
            started_us: now_us,
            epoch: 0,
            fastest_us: None,
            clock_synced_us: None,
            first_error_us: 0,
            ..*state
        };
    }

    /// A client that began to exit at `began_us` has ended.
    pub(super) fn exit_client(&mut self, client: usize, began_us: u64, is_delivered: bool) {
        let started_us = self.clients[client].started_us;
        for entry in &mut self.history {
            let is_own = entry.span.client == client && entry.span.began_us >= started_us;
            if is_own && entry.returned_us < began_us {
                entry.is_delivered = is_delivered;
            }
        }
    }

    pub(super) fn age_client(&mut self, client: usize, now_us: u64) {
        self.clients[client].aged_us = now_us;
    }

    pub(super) fn refuse_budget(&mut self, client: usize, now_us: u64) {
        self.clients[client].over_budget_us = Some(now_us);
    }

    /// A client has received a Sentinel's epoch.
    pub(super) fn learn_epoch(&mut self, client: usize, epoch: u64) {
        self.clients[client].epoch = epoch.max(self.clients[client].epoch);
    }

    /// A client has received a server's time.
    pub(super) fn learn_clock(&mut self, client: usize, ahead_us: i64, now_us: u64) {
        self.fastest_seen_us = self.fastest_seen_us.max(ahead_us);

        let state = &mut self.clients[client];
        if state.clock_synced_us.is_none() && state.frozen_until_us > state.started_us {
            state.first_error_us = now_us - state.started_us;
        }
        state.clock_synced_us.get_or_insert(now_us);
        state.fastest_us = state.fastest_us.max(Some(ahead_us));
    }

    /// A client has reached a node that still acts as the primary of `epoch`. If the Sentinels have not told it better, it
    /// cannot know that the data is stale.
    pub(super) fn reach_superseded_primary(&mut self, client: usize, epoch: u64, now_us: u64) {
        if self.clients[client].epoch <= epoch {
            self.clients[client].misled_us = Some(now_us);
        }
    }

    /// Adds a change to the history, at the index of its number.
    pub(super) fn begin_change(&mut self, client: usize, started: &PendingChange) {
        self.history.push(Entry {
            change: started.change,
            key: started.key.clone(),
            span: Span {
                client,
                began_us: started.began_us,
                ended_us: started.began_us,
            },
            outcome: Outcome::Unknown,
            recovered_from_us: self.recovered_from_us(started.began_us),
            returned_us: u64::MAX,
            has_stored: false,
            confirmed_us: None,
            is_delivered: false,
            unseen_us: 0,
            is_undated: false,
            ttl_ms: if started.generation.is_some() {
                Some(0)
            } else {
                started.ttl_ms
            },
            client_ms: started.client_ms,
        });
    }

    pub(super) fn end_computation(&mut self, number: u64, span: Span) {
        self.history[number as usize].span = span;
    }

    pub(super) fn end_fill(&mut self, number: u64, now_us: u64, has_stored: bool) {
        self.history[number as usize].has_stored = has_stored;
        self.history[number as usize].returned_us = now_us;
    }

    pub(super) fn confirm_change(&mut self, number: u64, now_us: u64) {
        self.history[number as usize].confirmed_us = Some(now_us);
    }

    pub(super) fn end_change(&mut self, number: u64, span: Span, outcome: Outcome, client_ms: u64, has_suspects: bool) {
        let entry = &mut self.history[number as usize];
        entry.span = span;
        entry.outcome = outcome;
        entry.has_stored = matches!(entry.change, Change::Put | Change::Add) && outcome == Outcome::Acknowledged;
        entry.returned_us = span.ended_us;
        let client = self.clients[span.client];
        if outcome == Outcome::Failed || entry.change == Change::Clear {
            entry.unseen_us = client
                .fastest_us
                .map_or(0, |seen_us| seen_us.abs_diff(self.fastest_seen_us));
        }
        if outcome == Outcome::Failed {
            entry.is_undated = client
                .clock_synced_us
                .is_none_or(|at_us| span.began_us <= at_us + TIMEOUT_US);
        }
        entry.client_ms = entry.client_ms.min(client_ms);

        let change = entry.change;
        let keys = entry.key.clone().map_or_else(|| self.keys.clone(), |key| vec![key]);
        // Beyond the budget, a remove also waits for the shard of its overflow record.
        let is_over_budget = client
            .over_budget_us
            .is_some_and(|at_us| span.began_us <= at_us + REFUSAL_US);
        let may_overflow = change == Change::Remove && is_over_budget;
        let records = if may_overflow {
            overflow_names(Key::stored(&keys[0])).to_vec()
        } else {
            Vec::new()
        };
        let is_clear = change == Change::Clear;
        let keys = keys.iter().chain(&records).map(Vec::as_slice).collect::<Vec<_>>();

        // These results say that the key had no value. A touch also says so if no server answers.
        let is_added = (change, outcome) == (Change::Add, Outcome::Acknowledged);
        let is_answered = (self.is_healthy(span, keys[0]) || span.began_us >= self.recovered_us) && !has_suspects;
        if is_added || (change, outcome) == (Change::Touch, Outcome::Rejected) && is_answered {
            // The put script tells by its server's clock whether a value has expired.
            let server_ms = (EPOCH_US + span.ended_us).saturating_add_signed(self.fastest_us) / 1000;
            let client_ms = if is_added { client_ms.max(server_ms) } else { client_ms };
            let miss = Found::Miss {
                is_near: false,
                client_ms,
            };
            self.check_read(span, keys[0], &miss);
        }
        if is_added {
            self.history[number as usize].change = Change::Put;
        }

        // A clear also needs the shards that own none of the keys.
        if is_clear && self.disturbed | self.failed_over != 0 && span.began_us < self.recovered_us {
            return;
        }
        // An `add` depends on the key's value, like a read.
        if outcome == Outcome::Failed
            && !(change == Change::Add && has_suspects && self.may_meet_quarantine(span, keys[0]))
        {
            self.check_failure(span, keys[0]);
        }

        // A clear waits for its date, which is ahead by the clocks' spread and by the error of its client's estimate.
        let waited_us = if is_clear { self.spread_us(span) + TIMEOUT_US } else { 0 };
        let ended_us = span.ended_us.saturating_sub(waited_us).max(span.began_us);
        self.check_duration(Span { ended_us, ..span }, &keys);
    }

    fn changes_of(&self, key: &[u8]) -> impl DoubleEndedIterator<Item = &Entry> {
        self.history
            .iter()
            .filter(move |entry| entry.key.as_ref().is_none_or(|changed| changed == key))
    }

    /// The ranges that have migrated from or to one of these shards since this time.
    fn migrations_since(&self, since_us: u64, shards: u64) -> impl Iterator<Item = &RangeState> {
        self.ranges
            .iter()
            .filter(move |range| range.migrated_us >= Some(since_us) && range.shards & shards != 0)
    }

    fn range(&self, key: &[u8]) -> RangeState {
        self.range_at(self.keyspace.slot(key))
    }

    fn range_at(&self, slot: Slot) -> RangeState {
        self.ranges[self.starts.partition_point(|&start| start <= slot) - 1]
    }
}
