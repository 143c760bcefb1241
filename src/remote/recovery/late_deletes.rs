//! Late deletes: the values that the journal has deleted for removes that failed.
//!
//! The caller of such a remove may try again, as a framework backend does in a stall. Plain Redis would still have the
//! value then, so that try must report it, although the journal's retry came first.
//!
//! Invariant: each deleted value is reported at most once.

use std::collections::BTreeMap;

/// Longer than any caller keeps trying.
const KEPT_US: u64 = 10_000_000;

/// More than a process has waiting callers.
const KEYS_MAX: usize = 10_000;

/// How far the retry of a key's failed remove has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LateDelete {
    /// It was sent at this time of this process, and has no reply yet.
    Sent(u64),
    /// It deleted a value at this time.
    Done(u64),
}

impl LateDelete {
    const fn is_recent(self, now_us: u64) -> bool {
        let (Self::Sent(at_us) | Self::Done(at_us)) = self;
        now_us < at_us + KEPT_US
    }
}

/// The late deletes that no caller has been told of.
#[derive(Default)]
pub(crate) struct LateDeletes(BTreeMap<Box<[u8]>, LateDelete>);

impl LateDeletes {
    /// Records that a retry is about to be sent.
    pub(crate) fn begin(&mut self, key: &[u8], now_us: u64) {
        if self.0.len() < KEYS_MAX {
            self.0.entry(key.into()).or_insert(LateDelete::Sent(now_us));
        }
    }

    /// Records the result of a retry.
    pub(crate) fn end(&mut self, key: &[u8], has_deleted: bool, now_us: u64) {
        match self.0.get_mut(key) {
            Some(state) if has_deleted => *state = LateDelete::Done(now_us),
            Some(LateDelete::Sent(_)) => _ = self.0.remove(key),
            _ => {}
        }
    }

    /// A key's late delete. One that is done is forgotten.
    pub(crate) fn take(&mut self, key: &[u8]) -> Option<LateDelete> {
        let state = *self.0.get(key)?;
        if matches!(state, LateDelete::Done(_)) {
            self.0.remove(key);
        }
        Some(state)
    }

    /// Forgets those that no caller waits for any more.
    pub(crate) fn expire(&mut self, now_us: u64) {
        self.0.retain(|_, state| state.is_recent(now_us));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deleted_value_is_reported_once() {
        let mut deletes = LateDeletes::default();
        deletes.begin(b"key", 1);
        assert_eq!(deletes.take(b"key"), Some(LateDelete::Sent(1)));

        deletes.end(b"key", true, 2);
        assert_eq!(deletes.take(b"key"), Some(LateDelete::Done(2)));
        assert_eq!(deletes.take(b"key"), None);
    }

    #[test]
    fn retry_that_found_no_value_reports_none() {
        let mut deletes = LateDeletes::default();
        deletes.begin(b"key", 1);
        deletes.end(b"key", false, 2);
        assert_eq!(deletes.take(b"key"), None);
    }

    #[test]
    fn late_deletes_expire() {
        let mut deletes = LateDeletes::default();
        deletes.begin(b"key", 1);
        deletes.end(b"key", true, 2);
        deletes.expire(2 + KEPT_US);
        assert_eq!(deletes.take(b"key"), None);
    }
}
