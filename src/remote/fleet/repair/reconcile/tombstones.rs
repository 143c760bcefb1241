//! When a reconciliation copies a tombstone, and with which write time (rules 14 and 17).

use super::{Admission, Reconciliation};
use crate::backend::HEARTBEAT_AGE_MAX_MS;
use crate::fleet::repair::standing::is_recent;
use crate::protocol::record::{Header, Record};

impl Reconciliation {
    /// Whether the scrub should not copy this tombstone, because it may still be on its way to an owner, or would
    /// replace nothing. A needless copy wastes memory: it gets the full TTL, even if the budget has shortened the
    /// original's.
    pub(super) fn is_needless_tombstone(&self, now_ms: u64) -> bool {
        let Some(tombstone) = self.newest.filter(Header::is_remove) else {
            return false;
        };

        let mut records = self.headers.iter().filter_map(|&(_, held)| held);
        let is_needed = !is_recent(tombstone, now_ms) && records.any(|held| held.version < tombstone.version);
        self.admission == Admission::Scrub && self.stray.is_none() && !is_needed
    }

    /// The tombstone to copy. If only a hint or a replica that is not live has it, it gets a new write time. Suppose
    /// that client X begins a fill with this tombstone as its fence. Client Y writes the key, and that record expires.
    /// If the same header came back, X would find the key unchanged, and store a stale result.
    pub(super) fn rebuilt_tombstone(&self, mut header: Header, now_ms: u64) -> Record<'static> {
        if self.holders().next().is_none() {
            // Each rebuild gets a new time. It is set back by a heartbeat's age, so that a clear which this client has
            // not heard of yet still covers it.
            let known_ms = now_ms.saturating_sub(HEARTBEAT_AGE_MAX_MS);
            header.written_ms = known_ms.max(header.written_ms + 1);
        } else if !self.holders().any(|id| self.live.contains(id)) {
            header.written_ms += 1;
        }
        Record::without_value(header)
    }
}
