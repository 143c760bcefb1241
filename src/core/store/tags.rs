//! The check of a value's stamps, one marker after another. Reads from servers check them in one batch instead.

use crate::model::key::Key;
use crate::model::marker::Dependency;
use crate::model::value::Value;
use crate::model::version::Timestamp;
use crate::model::write::{Condition, Write};
use crate::values::{layout, tags};

/// The remove for a value whose tag was invalidated. It is a copy of that invalidation, and so cancels no fill.
pub fn stale_value_removal(key: Key<'_>, seen: Timestamp) -> Write<'_> {
    Write::remove(key, seen).only(Condition::Copy)
}

/// Whether all markers of a value are as they were when it was computed. A marker that is missing or unreadable is not.
#[inline]
pub fn all_markers_match(stored: Value<'_>, mut marker_timestamp: impl FnMut(&[u8]) -> Option<Timestamp>) -> bool {
    let tags = tags::read(layout::tags_of(stored));
    tags.is_some_and(|tags| {
        tags.iter()
            .all(|(marker, expected)| marker_timestamp(marker) == Some(*expected))
    })
}

/// Why a value with these stamps is a miss, if its markers have these timestamps. `None` if it is valid.
pub fn why_invalid(
    stamps: &[(Vec<u8>, Timestamp)],
    found: impl IntoIterator<Item = Option<Timestamp>>,
) -> Option<String> {
    let at = stamps
        .iter()
        .zip(found)
        .position(|((_, expected), found)| found != Some(*expected))?;
    Dependency::of_last(stamps[..=at].iter().map(|(marker, _)| &marker[..])).map(Dependency::sentence)
}
