//! The check of a value's tags. Used by every read of a tagged value, sync and async, on every engine.

use crate::model::key::Key;
use crate::model::value::Value;
use crate::model::version::Timestamp;
use crate::model::write::{Condition, Write};
use crate::values::{layout, tags};

/// How the marker key of a memoized function starts. On servers, each result has its function as a tag.
const FUNCTION_MARKER: &[u8] = b"dcc:tag:dcc:function:";

/// Whether a key is the marker of a memoized function. Those are left out of iteration, counts and statistics.
#[inline]
pub fn is_function_marker(key: &[u8]) -> bool {
    key.starts_with(FUNCTION_MARKER)
}

/// Whether a key is the marker of a tag or of a memoized function.
pub fn is_tag_marker(key: &[u8]) -> bool {
    key.starts_with(b"dcc:tag:")
}

/// Whether a key is the marker of a tag, a function or a namespace. Removing one invalidates as much as overwriting it.
pub fn is_marker(key: &[u8]) -> bool {
    const NAMESPACE: &[u8] = b"dcc:namespace:";
    is_tag_marker(key) || key.windows(NAMESPACE.len()).any(|part| part == NAMESPACE)
}

/// The remove for a value whose tag was invalidated. It is a copy of that invalidation, and so cancels no fill.
pub fn stale_value_removal(key: Key<'_>, seen: Timestamp) -> Write<'_> {
    Write::remove(key, seen).only(Condition::Copy)
}

/// The synchronous form of [`tags_are_current`].
#[inline]
pub fn all_markers_match(stored: Value<'_>, mut marker_timestamp: impl FnMut(&[u8]) -> Option<Timestamp>) -> bool {
    let tags = tags::read(layout::tags_of(stored));
    tags.is_some_and(|tags| tags.iter().all(|(marker, expected)| marker_timestamp(marker) == Some(*expected)))
}

/// Whether none of a value's tags has been invalidated since the value was computed.
///
/// `marker_timestamp` reads the key of a tag's marker. A marker that is missing or unreadable invalidates the value.
pub async fn tags_are_current<Read: Future<Output = Option<Timestamp>>>(
    stored: Value<'_>,
    mut marker_timestamp: impl FnMut(Vec<u8>) -> Read,
) -> bool {
    let Some(tags) = tags::read(layout::tags_of(stored)) else { return false };
    for (marker, expected) in tags {
        if marker_timestamp(marker).await != Some(expected) {
            return false;
        }
    }
    true
}
