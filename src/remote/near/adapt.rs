//! The methods of [`Near`] that read, adapt and explain its scope. `payoff.rs` measures, and `policy.rs` decides.
//!
//! A change keeps the entries that are in both scopes. So the order of its steps matters:
//!
//! ```text
//!   shrink   stop caching the other keys  ->  delete their entries    ->  the listeners follow
//!   widen    the listeners follow         ->  void the reads in flight  ->  cache all keys
//! ```

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::Near;
use super::scope::Scope;
use dcc_core::telemetry::near::ScopeReport;
use dcc_model::call_keys;
use dcc_model::ids::NodeId;
use dcc_model::key::Key;

impl Near {
    /// The keys that are cached.
    pub fn scope(&self) -> Arc<Scope> {
        self.scope.load_full()
    }

    /// The keys that listeners must track. Once all of them do, call [`Near::confirm_tracking`].
    pub fn scope_to_track(&self) -> Arc<Scope> {
        if self.is_widening.load(Ordering::Relaxed) {
            Arc::new(Scope::all())
        } else {
            self.scope()
        }
    }

    /// Records that no listener tracks less than [`Near::scope_to_track`]. Call it from the thread that reviews.
    pub fn confirm_tracking(&self) {
        if self.is_widening.swap(false, Ordering::Relaxed) {
            self.set_scope(Scope::all());
            self.payoff.restart_window(self.served());
        }
    }

    /// Whether a key is in the scope.
    #[inline]
    pub fn keeps(&self, key: Key<'_>) -> bool {
        self.scope.load().contains(key.bytes())
    }

    /// Counts a push with these keys as a cost. It invalidates nothing.
    pub fn note_push<'k>(&self, keys: impl Iterator<Item = &'k [u8]>) {
        self.payoff.note_push(keys);
    }

    /// Records a read of this many keys from the servers.
    #[inline]
    pub(crate) fn note_server_read(&self, keys: usize) {
        self.payoff.note_server_read(keys);
    }

    /// Records how long a read from the servers has taken.
    #[inline]
    pub(crate) fn note_round_trip(&self, elapsed_us: u64) {
        self.payoff.note_round_trip(elapsed_us);
    }

    /// Whether so many pushes have arrived that the next review needs the servers' load.
    pub(crate) fn needs_server_cpu(&self) -> bool {
        self.payoff.needs_server_cpu()
    }

    /// Records the CPU time that each server has used since it started.
    pub(crate) fn note_server_cpu(&self, cpu_us: Vec<(NodeId, u64)>, now_us: u64) {
        self.payoff.note_server_cpu(cpu_us, now_us);
    }

    /// Adapts the scope to the hits and pushes so far, and returns whether it has changed. The listeners must then
    /// follow. Call it about once a second, from one thread.
    pub fn review(&self, now_us: u64, random: impl FnOnce() -> u64) -> bool {
        if self.is_widening.load(Ordering::Relaxed) {
            return false;
        }
        let Some(scope) = self.payoff.review(&self.scope(), self.served(), now_us, random) else {
            return false;
        };

        if scope.is_all() {
            self.is_widening.store(true, Ordering::Relaxed);
        } else if scope.is_empty() {
            self.flush(Some(scope));
            self.trusted_until_us.store(0, Ordering::Release);
        } else {
            self.set_scope(scope);
            self.discard_outside_scope();
        }
        true
    }

    fn set_scope(&self, scope: Scope) {
        let _node = self.node.lock();
        self.scope.store(Arc::new(scope));
        self.void_tokens_and_fingerprints();
    }

    fn discard_outside_scope(&self) {
        let scope = self.scope();
        let partitions = self.node.lock().partition_count();

        // One partition at a time, so that hits wait only briefly.
        for partition in 0..partitions {
            let mut names = Vec::new();
            self.node.lock().keys(partition, |name, _, _| names.push(name.to_vec()));

            let outside = names.iter().filter(|name| !scope.contains(name));
            for key in outside.filter_map(|name| Key::new(name).ok()) {
                self.node.lock().discard(key);
            }
        }
        self.void_tokens_and_fingerprints();
    }

    fn void_tokens_and_fingerprints(&self) {
        for counter in &self.changes {
            counter.fetch_add(1, Ordering::SeqCst);
        }
    }

    /// The reads so far that needed no server.
    pub(crate) fn served(&self) -> u64 {
        self.hits.sum() + self.misses.sum() + self.uncounted.sum()
    }

    /// Why some or all keys are not cached. `None` while the scope is all keys.
    pub fn scope_report(&self, now_us: u64) -> Option<ScopeReport> {
        let cause = self.payoff.cause()?;
        let scope = self.scope();
        if scope.is_all() {
            return None;
        }

        let text = |prefix: &[u8]| call_keys::mask(&String::from_utf8_lossy(prefix)).into_owned();
        Some(ScopeReport {
            prefixes: scope.prefixes().map(text).collect(),
            hits: cause.hits,
            pushes: cause.pushes,
            window_ms: cause.window_us / 1000,
            most_pushed: text(&cause.most_pushed),
            retry_ms: cause.retry_at_us.saturating_sub(now_us) / 1000,
        })
    }
}
