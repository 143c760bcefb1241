//! The check of a value's stamps, one generation key after another. Reads from servers check them in one batch instead.

use crate::values::{layout, tags};
use dcc_model::generation_key::Dependency;
use dcc_model::key::Key;
use dcc_model::value::Value;
use dcc_model::version::Timestamp;
use dcc_model::write::{Condition, Write};

/// The remove for a value whose tag was invalidated. It is a copy of that invalidation, and so cancels no fill.
pub fn stale_value_removal(key: Key<'_>, seen: Timestamp) -> Write<'_> {
    Write::remove(key, seen).only(Condition::Copy)
}

/// Whether all generation keys of a value are as they were when it was computed. A generation key that is missing or
/// unreadable is not.
#[inline]
pub fn all_stamps_match(stored: Value<'_>, mut timestamp_of: impl FnMut(&[u8]) -> Option<Timestamp>) -> bool {
    let Some(stamps) = tags::read(layout::tags_of(stored)) else {
        return false;
    };
    stamps
        .iter()
        .all(|(key, expected)| timestamp_of(key) == Some(*expected))
}

/// Why a value with these stamps is a miss, if its generation keys have these timestamps. `None` if it is valid.
pub fn why_invalid(
    stamps: &[(Vec<u8>, Timestamp)],
    found: impl IntoIterator<Item = Option<Timestamp>>,
) -> Option<String> {
    let changed = stamps
        .iter()
        .zip(found)
        .position(|((_, expected), found)| found != Some(*expected))?;

    let generation_keys = stamps[..=changed].iter().map(|(key, _)| &key[..]);
    Dependency::of_last(generation_keys).map(Dependency::sentence)
}
