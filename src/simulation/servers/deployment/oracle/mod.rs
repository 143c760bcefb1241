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
//! | D6 | Every call succeeds from 2 s after the last fault. A quarantine ends at most 1.5 s later. |
//! | D7 | A read returns no late fill: one whose key was changed while it computed. |
//! | D8 | No write reaches another cluster. |

mod availability;

use super::history::{Entry, Found, Outcome};
use super::losses::{BOUND_US, Losses, REPEAT_US};
use super::plan::Plan;
use crate::Violation;
use crate::servers::call::{Change, MARKER, Span, Started};
use crate::servers::network::{EPOCH_US, Event, TIMEOUT_US};
use crate::servers::workload::RECOVERY_US;
use dcc_remote::near;
use dcc_remote::protocol::keyspace::Keyspace;
use dcc_remote::protocol::request::AHEAD_MAX_MS;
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
    dated_us: Option<u64>,
}

#[derive(Clone, Copy)]
struct RangeState {
    /// The shards that ever owned or imported it, as bits. A stale view may name any of them.
    shards: u64,
    /// When its last migration ended. `u64::MAX` during one.
    migrated_us: Option<u64>,
}

/// The history of one run, and its first violation.
pub(super) struct Oracle {
    pub(super) violation: Option<Violation>,
    pub(super) losses: Losses,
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
    has_faults: bool,
    /// How far the servers' clocks differ.
    skew_us: u64,
    fastest_us: i64,
    recovered_us: u64,
}

impl Oracle {
    pub(super) fn new(plan: &Plan) -> Self {
        let client = |near: Option<near::Settings>| ClientState {
            staleness_us: near.unwrap_or_default().staleness.as_micros() as u64,
            ..ClientState::default()
        };
        let nodes = &plan.nodes;
        let clocks = || nodes.all.iter().map(|node| node.server.ahead_us);
        let mut losses = Losses::default();
        if plan.lost_permille > 0 {
            losses.hinder(None, plan.faults_end_us);
        }
        Self {
            violation: None,
            losses,
            fastest_us: clocks().max().unwrap_or(0),
            skew_us: clocks()
                .max()
                .zip(clocks().min())
                .map_or(0, |(most, least)| most.abs_diff(least)),
            history: Vec::new(),
            clients: plan.clients.iter().map(|of| client(of.near)).collect(),
            keys: plan.keys.clone(),
            keyspace: nodes.keyspace.clone(),
            starts: nodes.starts.clone(),
            ranges: nodes
                .truth
                .owners
                .iter()
                .map(|shard| RangeState {
                    shards: 1 << shard,
                    migrated_us: None,
                })
                .collect(),
            disturbed: if plan.lost_permille > 0 { u64::MAX } else { 0 },
            failed_over: 0,
            has_faults: plan.events.iter().any(|(_, event)| matches!(event, Event::Fault(_))),
            recovered_us: plan.faults_end_us + RECOVERY_US,
        }
    }

    pub(super) fn violate(&mut self, invariant: &'static str, at_us: u64, what: String) {
        self.violation.get_or_insert(Violation { invariant, at_us, what });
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
            shards: self.ranges[range].shards | 1 << target,
            migrated_us: Some(u64::MAX),
        };
    }

    pub(super) fn end_migration(&mut self, range: usize, now_us: u64) {
        self.ranges[range].migrated_us = Some(now_us);
    }

    /// Whether the servers have had no fault so far but migrations.
    pub(super) const fn is_undisturbed(&self) -> bool {
        self.disturbed | self.failed_over == 0 && !self.losses.is_any()
    }

    pub(super) fn freeze_client(&mut self, client: usize, until_us: u64) {
        self.losses.hinder(Some(client), until_us);
        self.clients[client].frozen_until_us = until_us.max(self.clients[client].frozen_until_us);
    }

    pub(super) fn restart_client(&mut self, client: usize, now_us: u64) {
        let state = &mut self.clients[client];
        *state = ClientState {
            started_us: now_us,
            epoch: 0,
            fastest_us: None,
            dated_us: None,
            ..*state
        };
    }

    /// A client that began to exit at `began_us` has ended.
    pub(super) fn exit_client(&mut self, client: usize, began_us: u64, is_delivered: bool) {
        let started_us = self.clients[client].started_us;
        let own = self
            .history
            .iter_mut()
            .filter(|of| of.span.client == client && of.span.began_us >= started_us);
        own.filter(|entry| entry.returned_us < began_us)
            .for_each(|entry| entry.is_delivered = is_delivered);
    }

    pub(super) fn age_client(&mut self, client: usize, now_us: u64) {
        self.clients[client].aged_us = now_us;
    }

    /// A client has received a Sentinel's epoch.
    pub(super) fn learn_epoch(&mut self, client: usize, epoch: u64) {
        self.clients[client].epoch = epoch.max(self.clients[client].epoch);
    }

    /// A client has received a server's time.
    pub(super) fn learn_clock(&mut self, client: usize, ahead_us: i64, now_us: u64) {
        self.clients[client].dated_us.get_or_insert(now_us);
        self.clients[client].fastest_us = self.clients[client].fastest_us.max(Some(ahead_us));
    }

    /// A client has reached a node that still acts as the primary of `epoch`. If the Sentinels have not told it better, it
    /// cannot know that the data is stale.
    pub(super) fn reach_superseded_primary(&mut self, client: usize, epoch: u64, now_us: u64) {
        if self.clients[client].epoch <= epoch {
            self.clients[client].misled_us = Some(now_us);
        }
    }

    /// Adds a change to the history, at the index of its number.
    pub(super) fn begin_change(&mut self, client: usize, started: &Started) {
        self.history.push(Entry {
            change: started.change,
            key: started.key.clone(),
            span: Span {
                client,
                began_us: started.began_us,
                ended_us: started.began_us,
            },
            outcome: Outcome::Unknown,
            returned_us: u64::MAX,
            is_delivered: false,
            unseen_us: 0,
            is_undated: false,
            ttl_ms: if started.marker.is_some() {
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

    pub(super) fn end_fill(&mut self, number: u64, now_us: u64) {
        self.history[number as usize].returned_us = now_us;
    }

    pub(super) fn end_change(&mut self, number: u64, span: Span, outcome: Outcome, client_ms: u64, has_suspects: bool) {
        let entry = &mut self.history[number as usize];
        entry.span = span;
        entry.outcome = outcome;
        entry.returned_us = span.ended_us;
        if outcome == Outcome::Failed {
            entry.unseen_us = self.clients[span.client]
                .fastest_us
                .map_or(0, |us| us.abs_diff(self.fastest_us));
            entry.is_undated = self.clients[span.client]
                .dated_us
                .is_none_or(|at_us| span.began_us <= at_us + TIMEOUT_US);
        }
        entry.client_ms = entry.client_ms.min(client_ms);
        let change = entry.change;
        let keys = entry.key.clone().map_or_else(|| self.keys.clone(), |key| vec![key]);
        let is_clear = change == Change::Clear;
        let keys = keys.iter().map(Vec::as_slice).collect::<Vec<_>>();
        // These results say that the key had no value. A touch also says so if no server answers.
        let is_added = (change, outcome) == (Change::Add, Outcome::Acknowledged);
        if is_added || (change, outcome) == (Change::Touch, Outcome::Rejected) && self.is_undisturbed() {
            // The put script tells by its server's clock whether a value has expired.
            let server_ms = (EPOCH_US + span.ended_us).saturating_add_signed(self.fastest_us) / 1000;
            let client_ms = if is_added { client_ms.max(server_ms) } else { client_ms };
            self.check_read(
                span,
                keys[0],
                &Found::Miss {
                    is_near: false,
                    client_ms,
                },
            );
        }
        if is_added {
            self.history[number as usize].change = Change::Put;
        }
        // A clear also needs the shards that own none of the keys.
        if is_clear && self.disturbed | self.failed_over != 0 && span.began_us < self.recovered_us {
            return;
        }
        // An `add` depends on the key's value, like a read.
        if outcome == Outcome::Failed && !(change == Change::Add && has_suspects && self.may_meet_quarantine(span)) {
            self.check_failure(span, keys[0]);
        }
        self.check_duration(span, &keys);
    }

    pub(super) fn check_read(&mut self, read: Span, key: &[u8], found: &Found) {
        let problem = match *found {
            Found::Quarantined if self.may_meet_quarantine(read) => None,
            // A bulk call that has waited for another shard has no time left to retry after `TRYAGAIN`.
            Found::Failure
                if self.range(key).migrated_us.is_some()
                    && self.disturbed != 0
                    && read.ended_us >= read.began_us + TIMEOUT_US
                    && read.began_us < self.recovered_us =>
            {
                None
            }
            Found::Failure | Found::Quarantined => return self.check_failure(read, key),
            Found::Value(ref value) => self.judge_value(read, key, value),
            Found::Miss { is_near, client_ms } => self.judge_miss(read, key, is_near, client_ms),
        };
        if let Some((invariant, what)) = problem {
            let what = format!("client {} read {} and got {what}", read.client, key.escape_ascii());
            self.violate(invariant, read.ended_us, what);
        }
    }

    fn changes_of(&self, key: &[u8]) -> impl DoubleEndedIterator<Item = &Entry> {
        self.history
            .iter()
            .filter(move |entry| entry.key.as_ref().is_none_or(|of| of == key))
    }

    /// The changes that a read must reflect, in the order in which they began. `is_result`: it has found a computed result.
    fn due(&self, read: Span, key: &[u8], is_result: bool) -> impl DoubleEndedIterator<Item = &Entry> {
        let client = self.clients[read.client];
        let is_misled = client
            .misled_us
            .is_some_and(|at_us| read.began_us <= at_us + client.staleness_us);
        let shards = self.range(key).shards;
        self.changes_of(key).filter(move |entry @ Entry { change, span, .. }| {
            let is_own = span.client == read.client && span.began_us >= client.started_us;
            let is_old = span.ended_us + client.staleness_us < read.began_us;
            // A failed change is written by its retry, at some later time.
            let written = if entry.outcome == Outcome::Failed {
                Span {
                    ended_us: u64::MAX,
                    ..*span
                }
            } else {
                *span
            };
            // A retry is lost if it went to a superseded primary.
            let is_misdirected = entry.outcome == Outcome::Failed && client.misled_us >= Some(span.began_us);
            let is_due = match self.repeated_from_us(entry, shards) {
                _ if entry.outcome == Outcome::Unknown || matches!(change, Change::Add | Change::Touch) => false,
                // A client can read a promoted server before its heartbeat shows the loss.
                _ if is_own && !is_misdirected && self.losses.lost_us(written, shards).is_none() => {
                    span.ended_us < read.began_us
                }
                Some(from_us) => is_old && self.is_repeated(entry, from_us, read, shards, is_result),
                None => is_old,
            };
            is_due && !is_misled
        })
    }

    /// From when a change depends on its client's journal, because it failed or one of these shards may have lost it.
    fn repeated_from_us(&self, entry: &Entry, shards: u64) -> Option<u64> {
        if entry.outcome == Outcome::Failed {
            return Some(entry.span.ended_us);
        }
        let evicted_us = self
            .losses
            .marker_evicted_us(entry.span)
            .filter(|_| entry.change == Change::Clear);
        self.losses
            .lost_us(entry.span, shards)
            .into_iter()
            .chain(evicted_us)
            .min()
    }

    /// Whether a read must reflect a change that had to be repeated from `from_us` on.
    fn is_repeated(&self, entry: &Entry, from_us: u64, read: Span, shards: u64, is_result: bool) -> bool {
        let change = entry.span;
        let reader = self.clients[read.client];
        let writer = self.clients[entry.span.client];
        // A hit in the near cache may have been read this early.
        let fetched_us = read.began_us.saturating_sub(reader.staleness_us);
        // A failed change waits for its retry, and a client that connects or resumes meanwhile does not know of the outage.
        let awake_us = reader.started_us.max(if change.client == read.client {
            0
        } else {
            reader.frozen_until_us
        });
        let is_unaware = entry.outcome == Outcome::Failed && awake_us > 0 && fetched_us < awake_us + BOUND_US;
        // Without a journal, a stored value stays as the server has it.
        let is_known = match writer.started_us <= change.began_us {
            true => is_result || writer.aged_us < change.began_us,
            false => is_result && entry.is_delivered,
        };
        let lacks_marker = entry.change == Change::Clear && !is_result && self.losses.may_lack_marker(fetched_us);
        // A client that has started while its only seed was down repeats nothing until it has reached a server.
        let is_connected = writer.started_us > change.began_us
            || writer
                .dated_us
                .is_some_and(|at_us| at_us <= change.began_us || at_us + REPEAT_US < fetched_us);
        change.ended_us + BOUND_US < read.began_us
            && is_connected
            && is_known
            && !self.losses.is_hindered(change.client, shards, from_us, fetched_us)
            && !is_unaware
            && !lacks_marker
    }

    fn judge_value(&self, read: Span, key: &[u8], value: &[u8]) -> Option<(&'static str, String)> {
        let put = value
            .try_into()
            .ok()
            .and_then(|number| self.history.get(u64::from_be_bytes(number) as usize));
        let Some(put) = put.filter(|put| {
            matches!(put.change, Change::Put | Change::Add | Change::Fill) && put.key.as_deref() == Some(key)
        }) else {
            return Some(("D1", format!("{value:?}, which was never put there")));
        };
        // No staleness is allowed here: the value must never have been stored. Other primaries learn of a clear later.
        let is_during = |other: &&Entry| {
            put.change == Change::Fill
                && matches!(other.change, Change::Put | Change::Remove)
                && other.outcome == Outcome::Acknowledged
                && put.span.began_us < other.span.began_us
                && other.span.ended_us < put.span.ended_us
                && self.repeated_from_us(other, self.range(key).shards).is_none()
        };
        if let Some(Entry { change, span, .. }) = self.changes_of(key).find(is_during) {
            return Some((
                "D7",
                format!("the fill of {:?}, which was late for {change:?} {span:?}", put.span),
            ));
        }
        // A change cannot outrank a value from a faster clock that its server had lost or evicted, and that a later
        // failover or a replay brings back.
        let lost_us = self.losses.lost_us(put.span, self.range(key).shards);
        let is_evicted = self.losses.is_evicted_since(key, put.span.began_us);
        // Nor can a marker show that it is younger than a row from a faster clock that has failed over.
        let is_misdated = key.starts_with(b"row ") && self.failed_over != 0;
        let is_unseen =
            |newer: &Entry| is_evicted || is_misdated || lost_us.is_some_and(|lost_us| lost_us <= newer.span.ended_us);
        // A put that raised leaves a stored value that it cannot show to be older, as with plain Redis.
        let is_cautious = |newer: &Entry| {
            (newer.change, newer.outcome) == (Change::Put, Outcome::Failed)
                && put.change != Change::Fill
                && key != MARKER
        };
        let margin_us = |newer: &Entry| match is_cautious(newer) {
            // It does not stop a running refresh of that value either.
            false if newer.change == Change::Put && newer.is_undated && put.returned_us > newer.span.ended_us => {
                read.ended_us
            }
            true if newer.is_undated => read.ended_us,
            true => self.skew_us + TIMEOUT_US,
            false if is_unseen(newer) => self.skew_us,
            // It may not know an earlier clear on a shard that it did not reach, which a faster clock has dated.
            false if (newer.change, newer.outcome) == (Change::Clear, Outcome::Failed) => self.skew_us,
            false => newer.unseen_us,
        };
        let newer = self
            .due(read, key, put.change == Change::Fill)
            .find(|newer| newer.supersedes(put, margin_us(newer)))?;
        Some((
            "D2",
            format!("the value of {:?}, after {:?} {:?}", put.span, newer.change, newer.span),
        ))
    }

    fn judge_miss(&self, read: Span, key: &[u8], is_near: bool, client_ms: u64) -> Option<(&'static str, String)> {
        // A key that is created on an importing node is invalidated only there, and clients may not know that node yet.
        let staleness_us = self.clients[read.client].staleness_us;
        if is_near
            && self
                .range(key)
                .migrated_us
                .is_some_and(|at_us| read.began_us <= at_us.saturating_add(staleness_us))
        {
            return None;
        }
        // A put is dropped if neither its client nor its primary knows of a recent clear yet. The marker is dated ahead.
        let clear_grace_us = match (self.disturbed, self.has_faults) {
            (0, false) => 0,
            (0, true) => RECOVERY_US,
            _ => AHEAD_MAX_MS * 1000 + TIMEOUT_US,
        };
        let shards = self.range(key).shards;
        // A put that the server has lost leaves the value before it. A key that has migrated can be lost with any age.
        let is_kept = |entry: &&Entry| {
            entry.change == Change::Put
                && entry.outcome == Outcome::Acknowledged
                && self.losses.lost_us(entry.span, shards).is_none()
        };
        let put = self.due(read, key, false).rfind(is_kept)?;
        if self.losses.is_evicted_since(key, put.span.began_us)
            || self.range(key).migrated_us.is_some() && self.losses.has_lost_since(put.span.began_us, shards)
        {
            return None;
        }
        // With its record gone, a change from a faster clock no longer raises the put's timestamp, and its replay removes the put.
        let skew_us = if self.losses.is_any() { self.skew_us } else { 0 };
        let is_superseded = |other: &Entry| match other.change {
            _ if other.may_have_expired(read, client_ms) && !put.supersedes(other, self.skew_us) => false,
            // A result that has replaced the put is dropped by a new epoch, which a fault on any shard can begin.
            Change::Fill
                if other.span.began_us < other.span.ended_us
                    && other.returned_us > put.span.began_us
                    && self.has_faults =>
            {
                false
            }
            // A put of a marker that is still running may fail, which removes the marker.
            Change::Put if key == MARKER && self.has_faults && other.span.ended_us >= read.began_us => false,
            Change::Fill
                if skew_us > 0 && other.span.began_us < put.span.began_us && !put.supersedes(other, skew_us) =>
            {
                false
            }
            Change::Fill if self.has_faults || self.failed_over != 0 || self.losses.is_any() => {
                other.returned_us < read.began_us || other.span.began_us == other.span.ended_us
            }
            Change::Put if skew_us > 0 && other.span.began_us < put.span.began_us => put.supersedes(other, skew_us),
            // A failed put of a marker removes it.
            Change::Put => other.is_settled() || self.disturbed == 0 && !self.has_faults || key != MARKER,
            Change::Remove => put.supersedes(other, skew_us),
            Change::Clear => put.supersedes(other, clear_grace_us + self.skew_us),
            Change::Fill | Change::Add | Change::Touch | Change::Increment => true,
        };
        self.changes_of(key)
            .all(is_superseded)
            .then(|| ("D3", format!("a miss, after Put {:?}", put.span)))
    }

    fn range(&self, key: &[u8]) -> RangeState {
        let slot = self.keyspace.slot(key);
        self.ranges[self.starts.partition_point(|&start| start <= slot) - 1]
    }
}
