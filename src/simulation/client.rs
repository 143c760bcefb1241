//! The steps that `Servers` takes around a client's reads and writes, for the fleet and deployment simulators.

use std::cell::Cell;

use crate::model::error::Error;
use crate::model::key::Key;
use crate::model::known::Read;
use crate::model::value::Value;
use crate::model::version::{Timestamp, Version};
use crate::model::write::Write;
use crate::near::{Here, Usage};
use crate::remote::backend::{Backend, Lookup, WriteOptions, WriteOutcome};
use crate::remote::client::Client;
use crate::remote::client::fill::Begun;
use crate::remote::protocol::record::{Header, Record};
use crate::remote::protocol::transport::Transport;
use crate::store::retry::Attempt;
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
    let fills = [(key, client.backend.transport().ticket())];
    let Begun { timestamp, guard, .. } = client.begin_fills(&fills).await?.pop().ok_or(Error::Closed)?;
    let value = compute().await;
    let options = WriteOptions { guards: vec![guard], releases: vec![fills[0].1], ..WriteOptions::default() };
    client
        .store_and_end_fills(&[Write::put(key, timestamp, Value::new(&value)?)], options)
        .await?
        .pop()
        .ok_or(Error::Closed)?
}

/// Writes as a `Cache` does, and returns the last try.
pub(super) async fn write_as_users_do(client: &Client<impl Backend>, write: Write<'_>) -> Result<WriteOutcome, Error> {
    if write.by_clock && write.value.is_none() {
        return client.remove_by_clock(write.key, None).await;
    }
    let last = &Cell::new(client.write(write, &WriteOptions::default()).await?);
    let write_at = |timestamp| async move {
        let again = Write { version: Version { timestamp, ..write.version }, ..write };
        last.set(client.write(again, &WriteOptions::default()).await?);
        Ok(last.get().into())
    };
    let first = Attempt { timestamp: write.version.timestamp, by_clock: write.by_clock, outcome: last.get().into() };
    client.retry_put((write.key, write.only), first, write_at).await?;
    Ok(last.get())
}
