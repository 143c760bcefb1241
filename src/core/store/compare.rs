//! The timestamps of compare-and-swap, on every engine.

use dcc_model::hybrid_clock::is_clock_timestamp;
use dcc_model::key::Key;
use dcc_model::version::Timestamp;
use dcc_model::write::{Condition, Write};

/// Chooses the timestamp of a conditional put: the clock's, or the user's version plus one. Either is above the
/// expected one. The flag says whether it is the clock's.
pub fn put_timestamp(condition: Condition, now: impl FnOnce() -> Timestamp) -> (bool, Timestamp) {
    let Condition::IfNothingSince(seen) = condition else {
        return (true, now());
    };

    let next = seen.next();
    let now = is_clock_timestamp(seen).then(now).filter(|&now| now >= next);
    (now.is_some(), now.unwrap_or(next))
}

/// The conditional remove of a key that is expected to have the timestamp `seen`. It takes the clock's timestamp, or
/// the entry's own so that the user's next version is not rejected.
pub fn remove(key: Key<'_>, condition: Condition, seen: Option<Timestamp>, now: Timestamp) -> Write<'_> {
    let entry_timestamp = seen.filter(|&seen| !is_clock_timestamp(seen) || seen > now);
    Write::remove(key, entry_timestamp.unwrap_or(now))
        .only(condition)
        .by_clock(entry_timestamp.is_none())
}
