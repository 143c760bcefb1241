//! Measures what a near cache gains and costs, for `policy.rs`: its hits, the pushes that it receives, and the hits
//! that it loses outside its scope.
//!
//! Invariant: a hit never waits here, and one that is not sampled writes nothing.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU32, AtomicU64};

use super::policy::{Pace, Policy, ScopeDecision, ShrinkCause, Window};
use super::prices::Prices;
use super::sampler::{Sampler, ticket};
use super::scope::Scope;
use dcc_core::system::lock::{Mutex, RawLock, raw};
use dcc_model::ids::NodeId;
use dcc_model::key::Key;

/// A push of many keys counts once for each this many: the message costs far more than a key in it.
const KEYS_PER_PUSH: usize = 32;

/// A read of many keys counts once for each this many, which cost as much as a round trip.
const KEYS_PER_READ: usize = 8;

/// The size of the table of the last reads outside the scope. Keys that share a slot hide some lost hits.
const SLOTS: usize = 4096;

/// The servers are asked for their CPU time at most once for this many pushes, so a quiet cache never asks.
const PUSHES_PER_CPU_READING: u64 = 200;

#[derive(Default)]
struct Measurements {
    policy: Policy,
    prices: Prices,
    pushes_at_cpu_reading: u64,
    hit_keys: Sampler,
    pushed_keys: Sampler,
    /// The counts when the window began.
    hits_before: u64,
    pushes_before: u64,
}

/// The measurements of one near cache.
pub(super) struct Payoff {
    /// `None` if the scope never changes.
    pace: Option<Pace>,
    state: Mutex<Measurements>,
    /// A copy of the limit of `hit_keys`.
    ticket_limit: AtomicU64,
    pushes: AtomicU64,
    /// By key hash: the last key that was read outside the scope, mixed with its version.
    last_read: Box<[AtomicU32]>,
    lost_hits: AtomicU64,
    /// The reads from servers in this window.
    server_reads: AtomicU64,
    /// The fastest read from a server in this window, or `u64::MAX`.
    round_trip_us: AtomicU64,
}

impl Payoff {
    pub(super) fn new(pace: Option<Pace>) -> Self {
        Self {
            pace,
            state: Mutex::default(),
            ticket_limit: AtomicU64::new(if pace.is_some() { u64::MAX } else { 0 }),
            pushes: AtomicU64::new(0),
            last_read: (0..SLOTS).map(|_| AtomicU32::new(0)).collect(),
            lost_hits: AtomicU64::new(0),
            server_reads: AtomicU64::new(0),
            round_trip_us: AtomicU64::new(u64::MAX),
        }
    }

    /// Records a read that needed no server. `number` is its place in any running count.
    #[inline]
    pub(super) fn note_hit(&self, number: u64, key: Key<'_>) {
        if ticket(number) < self.ticket_limit.load(Relaxed) {
            self.sample_hit(ticket(number), key);
        }
    }

    #[cold]
    fn sample_hit(&self, ticket: u64, key: Key<'_>) {
        if let Some(mut state) = self.state.try_lock() {
            state.hit_keys.offer(ticket, key.bytes());
            self.ticket_limit.store(state.hit_keys.limit(), Relaxed);
        }
    }

    /// Records a push with these keys.
    pub(super) fn note_push<'k>(&self, keys: impl Iterator<Item = &'k [u8]>) {
        for key in keys.step_by(KEYS_PER_PUSH) {
            let number = self.pushes.fetch_add(1, Relaxed);
            if self.pace.is_some() {
                self.state.lock().pushed_keys.offer(ticket(number), key);
            }
        }
    }

    /// Records that a server has returned this timestamp for a key outside the scope.
    pub(super) fn note_read_outside(&self, key: Key<'_>, timestamp: u64) {
        let fingerprint = ((key.hash().0 ^ ticket(timestamp)) >> 32) as u32;
        if self.last_read[key.hash().0 as usize % SLOTS].swap(fingerprint, Relaxed) == fingerprint {
            self.lost_hits.fetch_add(1, Relaxed);
        }
    }

    #[inline]
    pub(super) fn note_server_read(&self, keys: usize) {
        self.server_reads
            .fetch_add(keys.div_ceil(KEYS_PER_READ) as u64, Relaxed);
    }

    #[inline]
    pub(super) fn note_round_trip(&self, elapsed_us: u64) {
        if elapsed_us < self.round_trip_us.load(Relaxed) {
            self.round_trip_us.store(elapsed_us, Relaxed);
        }
    }

    pub(super) fn needs_server_cpu(&self) -> bool {
        self.pace.is_some() && self.pushes() >= self.state.lock().pushes_at_cpu_reading + PUSHES_PER_CPU_READING
    }

    pub(super) fn note_server_cpu(&self, cpu_us: Vec<(NodeId, u64)>, now_us: u64) {
        let mut state = self.state.lock();
        state.pushes_at_cpu_reading = self.pushes();
        state.prices.note_cpu(cpu_us, now_us);
    }

    /// Returns a new scope, if one is due. `hits` counts from the start of the process.
    pub(super) fn review(&self, scope: &Scope, hits: u64, now_us: u64, random: impl FnOnce() -> u64) -> Option<Scope> {
        let pace = self.pace?;
        let pushes = self.pushes();
        let state = &mut *self.state.lock();

        let round_trip_us = self.round_trip_us.load(Relaxed);
        if round_trip_us != u64::MAX {
            state.prices.round_trip_us = round_trip_us;
        }

        let window = Window {
            hit_worth: state.prices.hit_worth(),
            hits: hits.saturating_sub(state.hits_before),
            server_reads: self.server_reads.load(Relaxed),
            pushes: pushes.saturating_sub(state.pushes_before),
            hit_keys: &state.hit_keys,
            pushed_keys: &state.pushed_keys,
        };
        let lost_hits = self.lost_hits.load(Relaxed);
        let changed = match state.policy.review(pace, scope, &window, lost_hits, now_us, random) {
            ScopeDecision::Wait => return None,
            ScopeDecision::Keep => None,
            ScopeDecision::Change(scope) => Some(scope),
        };

        self.begin_window(state, hits);
        changed
    }

    /// Forgets all measurements and decisions.
    pub(super) fn reset(&self, hits: u64) {
        if self.pace.is_some() {
            let mut state = self.state.lock();
            *state = Measurements::default();
            self.begin_window(&mut state, hits);
        }
    }

    /// Discards the measurements of the current window.
    pub(super) fn restart_window(&self, hits: u64) {
        self.begin_window(&mut self.state.lock(), hits);
    }

    fn begin_window(&self, state: &mut Measurements, hits: u64) {
        state.hit_keys = Sampler::default();
        state.pushed_keys = Sampler::default();
        state.hits_before = hits;
        state.pushes_before = self.pushes();

        self.server_reads.store(0, Relaxed);
        self.round_trip_us.store(u64::MAX, Relaxed);
        self.ticket_limit.store(u64::MAX, Relaxed);
    }

    pub(super) fn pushes(&self) -> u64 {
        self.pushes.load(Relaxed)
    }

    /// Why the scope is not all keys.
    pub(super) fn cause(&self) -> Option<ShrinkCause> {
        self.state.lock().policy.cause.clone()
    }

    pub(super) fn lock(&self) -> &RawLock {
        raw(&self.state)
    }
}
