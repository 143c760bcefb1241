//! What a write has done if its script did not know the latest clear. The script took covered records for values, and
//! what it stored may be covered itself. The client sees both from the clear record that it reads after the write.
//!
//! Invariant: a write takes effect once, and nothing that depends on a covered record stays.

use crate::backend::{WriteOptions, writes};
use crate::protocol::record::Header;
use crate::protocol::request::PutResult;
use dcc_model::write::{Condition, Write};

/// One try of a write.
pub(super) struct SentWrite<'a> {
    pub(super) write: &'a Write<'a>,
    pub(super) header: Header,
    /// The request's [`by_clock`](crate::protocol::request::PutRequest::by_clock).
    pub(super) by_clock: bool,
    pub(super) options: &'a WriteOptions,
}

/// What the client must do about a try.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ClearVerdict {
    /// The script's result holds.
    Stands,
    /// The write has had no effect, and is sent again.
    Repeat,
    /// The write rests on a read from before the clear, and has had no effect.
    Cancelled,
    /// It rests on this covered record, and was stored with a later date. It must get the date of that record.
    Undo(Header),
}

impl SentWrite<'_> {
    /// Judges the script's result by the clear record that the primary had right after it.
    pub(super) fn verdict(&self, result: PutResult, cleared: Option<Header>) -> ClearVerdict {
        let is_covered = self.header.is_cleared_by(cleared);
        let covered_held = result.held().filter(|held| held.is_cleared_by(cleared));
        if !is_covered && covered_held.is_none() {
            return ClearVerdict::Stands;
        }

        let is_stored = self.is_stored(result);
        let replaced_value = result
            .held()
            .is_some_and(|held| is_stored && !held.is_remove() && covered_held.is_none());

        if writes::follows_read(self.write, self.options) {
            return match covered_held {
                Some(held) if is_stored && !is_covered => ClearVerdict::Undo(held),
                // A compare-and-swap of a value from after the clear.
                _ if replaced_value && self.write.only.seen().is_some() => ClearVerdict::Repeat,
                _ => ClearVerdict::Cancelled,
            };
        }

        // See `survives_clear` in `put.lua`.
        let has_taken_date = replaced_value && self.by_clock && self.write.only == Condition::Always;
        if is_stored && !is_covered || has_taken_date {
            ClearVerdict::Stands
        } else {
            ClearVerdict::Repeat
        }
    }

    fn is_stored(&self, result: PutResult) -> bool {
        match result {
            PutResult::Before(held) => {
                self.options.rules_of(self.write).removes_current()
                    || held.is_none_or(|held| held.version <= self.header.version)
            }
            PutResult::Replaced(_) => true,
            _ => false,
        }
    }
}
