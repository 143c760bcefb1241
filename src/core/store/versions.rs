//! What a write with a caller's timestamp does after it has lost. Both engines use it.
//!
//! A row's version cannot be compared with a value that the cache has dated. Suppose that `get_or_compute` has loaded
//! version 1, and a change stream puts version 2. That put sorts below the clock's timestamp, so it *invalidates* the
//! result instead: the next read loads the row again. Its drop then rejects a late version 1 too.
//!
//! Invariant: this changes nothing on a key whose writes all have a caller's timestamps. [`super::clears`] has the
//! rule for a put that a clear rejects.

use std::sync::atomic::Ordering::Relaxed;

use super::WarnOnce;
use dcc_model::error::Error;
use dcc_model::escape::Quoted;
use dcc_model::hybrid_clock::is_past_clock_timestamp;
use dcc_model::lifetime::Lifetime;
use dcc_model::version::{Kind, Timestamp, Version};
use dcc_model::write::Write;

const LOG_TARGET: &str = "distributed_consistent_cache::store::versions";

/// The write that must follow a caller's write which has lost to `known`, so that no older value stays or is being loaded.
///
/// # Errors
/// [`Error::Invalid`] if it has lost a tie because the count is used up.
pub fn after_loss<'a>(
    lost: &Write<'a>,
    known: Version,
    now: impl FnOnce() -> Timestamp,
    told: &WarnOnce,
) -> Result<Option<Write<'a>>, Error> {
    let tried = lost.version.timestamp;
    if lost.version.ties_with(known) && known.lifetime.counted(1).is_none() {
        return Err(Error::Invalid {
            argument: "timestamp",
            value: tried.to_string(),
            expected: "higher, because the key was written half a million times with this one".to_owned(),
        });
    }
    if known.timestamp < tried || lost.version.ties_with(known) {
        return Ok(None);
    }

    if known.lifetime.is_by_cache() {
        // The later timestamp also rejects a value that was read from its source since `known` was stored.
        let latest = known.max(Version::put(now(), 0).with_expiry(Lifetime::none(true)));
        return Ok(Some(Write::new(lost.key, latest.dropped(), None)));
    }

    // A tombstone does not say who dated it. Repeating it changes no order, and cancels the running fills.
    let may_be_delete = known.kind() == Kind::Remove && is_past_clock_timestamp(known.timestamp);
    if may_be_delete && lost.value.is_some() && !is_past_clock_timestamp(tried) {
        warn_of_delete(lost, known.timestamp, told);
    }
    Ok(may_be_delete.then(|| Write::new(lost.key, known, None).by_caller(true)))
}

fn warn_of_delete(put: &Write<'_>, deleted: Timestamp, told: &WarnOnce) {
    if !told.deleted.swap(true, Relaxed) {
        log::warn!(target: LOG_TARGET,
            "the put of {} with timestamp {} was rejected, because the key was removed with timestamp {deleted}; it stays a \
             miss until that tombstone ends. If the key had no value then, pass the row's version to remove. This is logged once",
            Quoted(&String::from_utf8_lossy(put.key.bytes())),
            put.version.timestamp
        );
    }
}
