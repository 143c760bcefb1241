//! The check of a value's tags. Used by every read of a tagged value, sync and async, on every engine.

use crate::model::value::Value;
use crate::model::version::Timestamp;
use crate::values::{layout, tags};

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
