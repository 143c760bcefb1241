//! Compare-and-swap by timestamp. The timestamp that `get` returned, or -1 for a miss, becomes a [`Condition`]: no
//! newer write, or no value. One owner checks the condition and writes atomically.

use std::future::ready;

use pyo3::prelude::*;

use super::errors::raise;
use super::green::wait_for;
use super::handle::Handle;
use super::{convert, timestamps};
use crate::model::config::Quorum;
use crate::model::error::Error;
use crate::model::hybrid_clock::is_of_clock;
use crate::model::version::Timestamp;
use crate::model::write::{Condition, Write};
use crate::store::Store;
use crate::store::retry::{Attempt, retry_after_skew};
use crate::system::block_on::block_on;

/// Chooses the timestamp of a conditional put: the clock's, or the user's version plus one. Either is above the
/// expected one. The flag says whether it is the clock's.
pub(super) fn of_put(store: &dyn Store, only: Condition) -> (bool, Timestamp) {
    let Condition::IfNothingSince(seen) = only else { return (true, store.now()) };
    let next = Timestamp::new(seen.get() + 1).unwrap_or(Timestamp::MAX);
    let now = is_of_clock(seen).then(|| store.now()).filter(|&now| now >= next);
    (now.is_some(), now.unwrap_or(next))
}

/// Chooses the timestamp of a conditional remove: the clock's, or the entry's own so that the user's next version is
/// not rejected. The flag says whether it is the clock's.
pub(super) fn of_remove(store: &dyn Store, seen: Option<Timestamp>) -> (bool, Timestamp) {
    let now = store.now();
    seen.filter(|&seen| !is_of_clock(seen) || seen > now).map_or((true, now), |seen| (false, seen))
}

/// Serializes a value and writes it if the key is unchanged since it was read.
pub(super) fn compare_and_put(
    py: Python<'_>,
    cache: Handle<'_>,
    quorum: Option<Quorum>,
    (key, value): (&Bound<'_, PyAny>, &Bound<'_, PyAny>),
    expected: &Bound<'_, PyAny>,
    ttl: Option<&Bound<'_, PyAny>>,
) -> PyResult<bool> {
    let (key, only, ttl) = (convert::key(key)?, convert::expected(expected)?, convert::ttl(ttl)?);
    let encoded = cache.format.encode(value)?;
    let (value, store) = (encoded.value()?, cache.store());
    let write = || {
        let (by_clock, timestamp) = of_put(store, only);
        let put = Write::put_expiring(key, timestamp, value, store.lifetime(ttl)).only(only);
        let outcome = store.write(cache.codec.pack(put.by_clock(by_clock))?.write(), quorum)?;
        Ok::<_, Error>(Attempt { timestamp, by_clock, outcome })
    };
    let why = |tried: Attempt| ready(Ok(store.why_refused(key, tried.timestamp, true)));
    let put = || block_on(retry_after_skew(write()?, only, why, || ready(write())));
    let (tried, reason) = wait_for(py, put)?.map_err(raise)?;
    if let Some(reason) = reason.filter(|_| tried.by_clock) {
        timestamps::tell(py, store, key, tried.timestamp, true, reason)?;
    }
    Ok(tried.outcome.newest)
}

/// Removes a key if it is unchanged since it was read.
pub(super) fn compare_and_remove(
    py: Python<'_>,
    cache: Handle<'_>,
    quorum: Option<Quorum>,
    key: &Bound<'_, PyAny>,
    expected: &Bound<'_, PyAny>,
) -> PyResult<bool> {
    let (key, only) = (convert::key(key)?, convert::expected(expected)?);
    let remove = || {
        let seen =
            if let Condition::IfNothingSince(seen) = only { Some(seen) } else { cache.store().newest_timestamp(key) };
        let (by_clock, timestamp) = of_remove(cache.store(), seen);
        cache.store().write(Write::remove(key, timestamp).only(only).by_clock(by_clock), quorum)
    };
    wait_for(py, remove)?.map(|outcome| outcome.newest && outcome.was_live).map_err(raise)
}
