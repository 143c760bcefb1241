//! The writes of a run, as their callers saw them. One write precedes another if it returned before that one began.

use std::collections::BTreeMap;
use std::fmt;

use super::STALENESS_US;
use crate::servers::call::{Change, GENERATION_KEY, PendingChange, Span};

/// How far a client's clock can be from that of the servers which it follows.
const CLOCK_ERROR_US: u64 = 500_000;

/// A call that changes a key, or a clear.
pub(super) struct Write {
    pub(super) call: PendingChange,
    /// When a fill's computation ended.
    computed_us: u64,
    /// `u64::MAX` while it runs, and if it has raised: it may then take effect at any time.
    ended_us: u64,
    /// It has returned, and reported success.
    is_acknowledged: bool,
}

impl Write {
    const fn has_value(&self) -> bool {
        matches!(self.call.change, Change::Put | Change::Add | Change::Fill)
    }

    /// Whether it has ended the key's earlier values, and the results that were being computed.
    const fn is_invalidation(&self) -> bool {
        self.is_acknowledged && matches!(self.call.change, Change::Put | Change::Remove | Change::Clear)
    }

    /// Whether a read must reflect it.
    const fn is_due(&self, read: Span) -> bool {
        self.is_acknowledged && self.ended_us + STALENESS_US < read.began_us
    }

    /// Whether it has replaced the value of `source`. A result is as old as the start of its computation.
    fn replaces(&self, source: &Self) -> bool {
        if source.call.change == Change::Fill {
            self.is_invalidation() && source.call.began_us < self.call.began_us
        } else {
            (self.is_invalidation() || self.call.change == Change::Add) && source.ended_us < self.call.began_us
        }
    }

    /// Whether the key has a value after it, until this time.
    fn leaves_value(&self, until_us: u64) -> bool {
        let is_unexpired = |ttl_ms| self.call.began_us + ttl_ms * 1000 > until_us + CLOCK_ERROR_US;
        let is_stored = match self.call.change {
            Change::Put | Change::Add | Change::Touch | Change::Increment => true,
            // A rejected fill is deleted, and a tag can be cleared.
            Change::Fill => self.is_acknowledged && self.call.generation.is_none(),
            Change::Remove | Change::Clear => false,
        };
        is_stored && self.call.ttl_ms.is_none_or(is_unexpired)
    }
}

impl fmt::Display for Write {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let call = &self.call;
        write!(out, "{:?} {} from {} us", call.change, call.number, call.began_us)?;
        match self.ended_us {
            u64::MAX => write!(out, ", without a result"),
            ended_us => write!(out, " to {ended_us} us"),
        }
    }
}

/// The writes of each key, and the clears.
#[derive(Default)]
pub(crate) struct History {
    by_key: BTreeMap<Vec<u8>, Vec<Write>>,
    clears: Vec<Write>,
}

impl History {
    pub(crate) fn begin(&mut self, call: &PendingChange) {
        self.list_of(call).push(Write {
            call: call.clone(),
            computed_us: u64::MAX,
            ended_us: u64::MAX,
            is_acknowledged: false,
        });
    }

    pub(crate) fn end_computation(&mut self, call: &PendingChange, now_us: u64) {
        self.write_of(call).computed_us = now_us;
    }

    /// A call has returned without an error.
    pub(super) fn end(&mut self, call: &PendingChange, is_applied: bool, now_us: u64) {
        let write = self.write_of(call);
        write.ended_us = now_us;
        write.is_acknowledged = is_applied;
    }

    fn list_of(&mut self, call: &PendingChange) -> &mut Vec<Write> {
        match &call.key {
            Some(key) => self.by_key.entry(key.clone()).or_default(),
            None => &mut self.clears,
        }
    }

    fn write_of(&mut self, call: &PendingChange) -> &mut Write {
        let mut writes = self.list_of(call).iter_mut();
        writes
            .rfind(|write| write.call.number == call.number)
            .expect("it has begun")
    }

    /// The keys that were written.
    pub(crate) fn keys(&self) -> Vec<Vec<u8>> {
        self.by_key.keys().cloned().collect()
    }

    /// Those that are not counters.
    pub(crate) fn keys_with_values(&self) -> Vec<Vec<u8>> {
        let mut keys = self.keys();
        keys.retain(|key| self.writes_of(key).any(Write::has_value));
        keys
    }

    fn writes_of(&self, key: &[u8]) -> impl Iterator<Item = &Write> {
        self.by_key.get(key).into_iter().flatten().chain(&self.clears)
    }

    /// The last write of this value under this key.
    pub(super) fn source(&self, key: &[u8], value: &[u8]) -> Option<&Write> {
        let sources = self.writes_of(key);
        sources
            .filter(|write| write.has_value() && write.call.value == value)
            .max_by_key(|write| write.ended_us)
    }

    /// The last write that has replaced the value of `source`, and that a read must reflect.
    pub(super) fn replacement(&self, read: Span, key: &[u8], source: &Write) -> Option<&Write> {
        let due = self.writes_of(key).filter(|write| write.is_due(read));
        due.filter(|write| write.replaces(source))
            .max_by_key(|write| write.call.began_us)
    }

    /// The write that has replaced the key's first value. A read could be stale only if there is one.
    pub(super) fn last_replacement(&self, read: Span, key: &[u8]) -> Option<&Write> {
        let mut writes = self.writes_of(key);
        let first = writes.find(|write| write.has_value() && write.is_acknowledged)?;
        self.replacement(read, key, first)
    }

    /// The last set or delete that began and returned during a fill's computation.
    pub(super) fn invalidation_during(&self, key: &[u8], fill: &PendingChange) -> Option<&Write> {
        let mut writes = self.by_key.get(key)?.iter();
        let fill = writes.find(|write| write.call.number == fill.number)?;
        writes.rfind(|write| write.replaces(fill) && write.ended_us < fill.computed_us)
    }

    /// Whether no other write overlaps a call that is just ending.
    pub(super) fn is_alone(&self, key: &[u8], call: &PendingChange) -> bool {
        let mut others = self.writes_of(key).filter(|write| write.call.number != call.number);
        others.all(|write| write.ended_us < call.began_us)
    }

    /// The last due write of a value, unless a call or a TTL may have left the key without one since.
    pub(super) fn lasting_write(&self, read: Span, key: &[u8]) -> Option<&Write> {
        // Applications do not store generation keys.
        if key == GENERATION_KEY {
            return None;
        }

        let due = self.writes_of(key).filter(|write| write.is_due(read));
        let last = due
            .filter(|write| write.has_value())
            .max_by_key(|write| write.call.began_us)?;
        let mut since = self.writes_of(key).filter(|write| write.ended_us >= last.call.began_us);
        since.all(|write| write.leaves_value(read.ended_us)).then_some(last)
    }
}
