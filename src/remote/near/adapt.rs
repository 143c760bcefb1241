//! The methods of [`Near`] that read, adapt and explain its scope. `payoff.rs` measures, and `policy.rs` decides.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::Near;
use super::scope::Scope;
use dcc_core::model::key::Key;
use dcc_core::model::tokens;
use dcc_core::telemetry::near::ScopeReport;

impl Near {
    /// The keys that are cached, and that listeners must track.
    pub fn scope(&self) -> Arc<Scope> {
        self.scope.load_full()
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

    /// Adapts the scope to the hits and pushes so far, and returns whether it has changed. The listeners must then
    /// follow. Call it about once a second, from one thread.
    pub fn review(&self, now_us: u64, random: impl FnOnce() -> u64) -> bool {
        let Some(scope) = self.payoff.review(&self.scope(), self.served(), now_us, random) else {
            return false;
        };

        self.flush(Some(scope));
        self.trusted_until_us.store(0, Ordering::Release);
        true
    }

    /// The reads so far that needed no server.
    pub(super) fn served(&self) -> u64 {
        self.hits.sum() + self.misses.sum() + self.uncounted.sum()
    }

    /// Why some or all keys are not cached. `None` while the scope is all keys.
    pub fn scope_report(&self, now_us: u64) -> Option<ScopeReport> {
        let cause = self.payoff.cause()?;
        let scope = self.scope();
        if scope.is_all() {
            return None;
        }

        let text = |prefix: &[u8]| tokens::mask(&String::from_utf8_lossy(prefix)).into_owned();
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
