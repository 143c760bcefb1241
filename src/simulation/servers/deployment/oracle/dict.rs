//! The invariant D9: without a fault, the cache is a dict, within `staleness`. It has no exceptions.
//!
//! It judges every call of a calm run. In another run with true clocks, it judges the reads of each key that was written after
//! the recovery from the last fault. So no exception of the other invariants outlasts that.

use super::Oracle;
use crate::servers::call::{Change, Span};
use crate::servers::deployment::history::{Entry, Found, Outcome};

impl Oracle {
    pub(super) fn dict_violation(&self, read: Span, key: &[u8], found: &Found) -> Option<(&'static str, String)> {
        let from_us = match self.is_calm {
            true => 0,
            false if self.skew_us == 0 => self.settled_us(),
            false => return None,
        };

        let reader = self.clients[read.client];
        let is_due = |entry: &&Entry| {
            let is_own = entry.span.client == read.client && entry.span.began_us >= reader.started_us;
            let delay_us = if is_own { 0 } else { reader.staleness_us };
            entry.span.began_us >= from_us && entry.returned_us.saturating_add(delay_us) < read.began_us
        };
        let mut due = self.changes_of(key).filter(is_due);

        let ignored = match *found {
            Found::Value(ref value) => {
                let put = self.writer_of(key, value)?;
                due.find(|newer| newer.has_invalidated() && newer.supersedes(put, 0))?
            }
            Found::Miss { client_ms, .. } => {
                let stored = due.rfind(|entry| entry.has_stored)?;
                let may_be_later = |other: &&Entry| {
                    other.returned_us >= stored.span.began_us && !self.was_abandoned_by(other, from_us)
                };
                let may_remove = |other: &Entry| {
                    matches!(other.change, Change::Remove | Change::Clear) || other.may_have_expired(read, client_ms, 0)
                };
                let has_cause = self.changes_of(key).filter(may_be_later).any(may_remove);
                (!has_cause).then_some(stored)?
            }
            Found::Failure | Found::Quarantined => return self.is_calm.then(|| ("D9", format!("{found:?}"))),
        };
        Some((
            "D9",
            format!("{found:?}, after {:?} {:?}", ignored.change, ignored.span),
        ))
    }

    /// Whether a call never returned, because its client had ended by this time.
    fn was_abandoned_by(&self, entry: &Entry, at_us: u64) -> bool {
        let restarted_us = self.clients[entry.span.client].started_us;
        entry.outcome == Outcome::Unknown && (entry.span.began_us..at_us).contains(&restarted_us)
    }

    /// Whether the oracle would let this read return the key's previous value. `None` if the read could not be stale.
    pub(crate) fn excuses_previous_value(&self, read: Span, key: &[u8]) -> Option<bool> {
        let staleness_us = self.clients[read.client].staleness_us;
        let is_due = |entry: &&Entry| entry.has_invalidated() && entry.span.ended_us + staleness_us < read.began_us;
        let last = self.changes_of(key).rfind(is_due)?;

        let is_previous = |old: &Entry| old.has_stored && old.key.as_deref() == Some(key) && last.supersedes(old, 0);
        let value = (self.history.iter().rposition(is_previous)? as u64).to_be_bytes();
        let violation = self
            .value_violation(read, key, &value)
            .or_else(|| self.dict_violation(read, key, &Found::Value(value.to_vec())));
        Some(violation.is_none())
    }
}
