//! The steps that `Servers` takes around a client's reads and writes, for the fleet and deployment simulators.

use std::cell::Cell;

use crate::model::config::Config;
use crate::model::error::Error;
use crate::model::key::Key;
use crate::model::known::Read;
use crate::model::value::Value;
use crate::model::version::{Timestamp, Version};
use crate::model::write::Write;
use crate::near::{Here, Usage};
use crate::remote::backend::{Backend, Lookup, WriteOptions, WriteOutcome};
use crate::remote::client::Client;
use crate::remote::protocol::record::{Header, Record};
use crate::store::fill::Computed;
use crate::store::retry::{Attempt, retry_after_skew};
use crate::values::ValueCodec;
use crate::values::lent::BorrowedValue;

/// What the near cache of a client answers.
pub(super) fn read_near(client: &Client<impl Backend>, key: Key<'_>) -> Option<Lookup> {
    let mut found = None;
    let take = &mut |read: Read, lent: BorrowedValue<'_>| {
        let (value, version) = (lent.keep(), read.known.version().unwrap_or(Version::remove(Timestamp::default())));
        let header = Header::new(version, 0, value.value().form());
        found = Some(Record { header, value: value.value().bytes().to_vec().into() });
    };
    match client.read_near(key, Usage::Counted, true, take) {
        Here::Value(_) => found.map(Lookup::Hit),
        Here::Nothing(why) => Some(Lookup::Miss(why)),
        Here::Unknown | Here::Busy => None,
    }
}

/// Runs a guarded fill as `get_or_compute` does, but computes even if the key has a value or another client has the lease.
pub(super) async fn fill(
    client: &Client<impl Backend>,
    key: Key<'_>,
    compute: impl AsyncFnOnce() -> Vec<u8>,
) -> Result<WriteOutcome, Error> {
    let fill = client.begin_fills(&[key]).await?.pop().ok_or(Error::Closed)?;
    let (timestamp, bytes) = (fill.start.timestamp, compute().await);
    let (version, form) = (Write::put(key, timestamp, Value::new(&bytes)?).version, Value::new(&bytes)?.form());
    let value = (Value::new(&bytes)?.bytes().to_vec(), form);
    let computed = Computed { value, timestamp, lifetime: version.lifetime, tags: Vec::new() };
    let codec = ValueCodec::new(&Config::new(1, None)?);
    let newest = client.end_fills(&codec, vec![(fill, Some(computed))]).await?.pop().ok_or(Error::Closed)??;
    Ok(WriteOutcome { version, newest, was_live: false, reached: 0 })
}

/// Writes as a `Cache` does, and returns the last try.
pub(super) async fn write_as_users_do(client: &Client<impl Backend>, write: Write<'_>) -> Result<WriteOutcome, Error> {
    if write.by_clock && write.value.is_none() {
        return client.remove_by_clock(write.key, None).await;
    }
    let last = &Cell::new(client.write(write, &WriteOptions::default()).await?);
    let again = || async move {
        let again = Write { version: Version { timestamp: client.backend.stamp(), ..write.version }, ..write };
        last.set(client.write(again, &WriteOptions::default()).await?);
        Ok::<_, Error>(Attempt::of(&again, last.get().into()))
    };
    let why = |tried: Attempt| async move { Ok(client.why_refused(write.key, tried.timestamp, tried.by_clock).await) };
    retry_after_skew(Attempt::of(&write, last.get().into()), write.only, why, again).await?;
    Ok(last.get())
}
