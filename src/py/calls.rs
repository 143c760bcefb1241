//! A single put or remove, on a whole cache or through one node. The value is serialized (`Format`), compressed or
//! signed (`ValueCodec`), and written by the engine. A put that loses to a clock that is ahead is retried with a new
//! timestamp.

use pyo3::prelude::*;

use super::bulk::stopped::saying;
use super::engine::Engine;
use super::errors::raise;
use super::green::wait_for;
use super::handle::Handle;
use super::pickle::objects::LARGE_BYTES;
use super::{convert, timestamps};
use crate::embedded::cluster::{Cluster, Progress};
use crate::embedded::runtime::Wait;
use crate::embedded::runtime::embedded::Embedded;
use crate::model::config::Quorum;
use crate::model::ids::NodeId;
use crate::model::key::Key;
use crate::model::lifetime::Lifetime;
use crate::model::value::Value;
use crate::model::version::Timestamp;
use crate::model::write::Write;
use crate::store::retry::Attempt;
use crate::store::{Outcome, RejectReason, Store};
use crate::values::tags;

/// How a write is routed: its quorum, and the node that it goes through, if any.
#[derive(Clone, Copy, Default)]
pub(super) struct By {
    pub(super) quorum: Option<Quorum>,
    pub(super) via: Option<NodeId>,
}

/// Encodes a value and writes it.
#[inline]
pub(super) fn put(
    py: Python<'_>,
    cache: Handle<'_>,
    by: By,
    (key, value): (&Bound<'_, PyAny>, &Bound<'_, PyAny>),
    timestamp: Option<&Bound<'_, PyAny>>,
    ttl: Option<&Bound<'_, PyAny>>,
) -> PyResult<bool> {
    let key = convert::key(key)?;
    let (by_clock, timestamp) = (timestamp.is_none(), cache.timestamp(timestamp)?);
    let ttl = convert::ttl(ttl)?;
    let encoded = cache.format.encode(value)?;
    let value = encoded.value()?;
    // The TTL starts now, after serialization.
    let lifetime = cache.store().lifetime(ttl);
    let put = |timestamp| put_at(py, cache, by, (key, value), (timestamp, by_clock, lifetime));
    let outcome = put(timestamp)?;
    if outcome.newest {
        return Ok(true);
    }
    let warned = |warning: PyResult<()>, reason| match reason {
        // The other warnings already say that nothing changed.
        RejectReason::ByClockAhead(_) => warning.map_err(|error| saying(py, error, "nothing was written")),
        _ => warning,
    };
    let first = Attempt { timestamp, by_clock, outcome };
    timestamps::retry_put((py, cache.store()), key, first, warned, put).map(|outcome| outcome.newest)
}

/// Serializes a value and writes it with tags. Each tag is a name and the timestamp of its marker entry.
pub(super) fn put_tagged(
    py: Python<'_>,
    cache: Handle<'_>,
    (key, value): (&Bound<'_, PyAny>, &Bound<'_, PyAny>),
    timestamp: &Bound<'_, PyAny>,
    ttl: Option<&Bound<'_, PyAny>>,
    tags: &[(String, u64)],
) -> PyResult<bool> {
    let (key, timestamp, ttl) = (convert::key(key)?, convert::timestamp(timestamp)?, convert::ttl(ttl)?);
    let encoded = cache.format.encode(value)?;
    let value = encoded.value()?;
    let put = || {
        let stamped = tags.iter().map(|(name, stamp)| (&**name, Timestamp::new(*stamp).unwrap_or_default()));
        let put = Write::put_expiring(key, timestamp, value, cache.store().lifetime(ttl));
        cache.store().write(cache.codec.pack_with(put, &tags::write(stamped))?.write(), None)
    };
    wait_for(py, put)?.map(|outcome| outcome.newest).map_err(raise)
}

/// Compresses, signs and writes a value.
#[inline]
fn put_at(
    py: Python<'_>,
    cache: Handle<'_>,
    by: By,
    (key, value): (Key<'_>, Value<'_>),
    (timestamp, by_clock, lifetime): (Timestamp, bool, Lifetime),
) -> PyResult<Outcome> {
    let Handle { engine, codec, .. } = cache;
    if value.bytes().len() >= LARGE_BYTES || codec.packs_long(value) {
        let put = || {
            let packed = codec.pack(Write::put_expiring(key, timestamp, value, lifetime).by_clock(by_clock))?;
            match engine {
                Engine::Nodes(cluster) => cluster.write(packed.write(), by.quorum, by.via),
                Engine::Servers(servers) => servers.write(packed.write(), by.quorum),
            }
        };
        return wait_for(py, put)?.map_err(raise);
    }
    let put = Write::put_expiring(key, timestamp, value, lifetime).by_clock(by_clock);
    if codec.passes_through(&put) {
        return write(py, engine, by, put);
    }
    let packed = codec.pack(put).map_err(raise)?;
    write(py, engine, by, packed.write())
}

pub(super) fn remove(
    py: Python<'_>,
    cache: Handle<'_>,
    by: By,
    key: &Bound<'_, PyAny>,
    timestamp: Option<&Bound<'_, PyAny>>,
) -> PyResult<bool> {
    let (key, stamp) = (convert::key(key)?, cache.timestamp(timestamp)?);
    let outcome = if timestamp.is_none() {
        let remove = || match cache.engine {
            Engine::Nodes(cluster) => cluster.remove_by_clock(key, stamp, by.quorum, by.via),
            Engine::Servers(servers) => servers.remove_by_clock(key, stamp, by.quorum),
        };
        wait_for(py, remove)?.map_err(raise)?
    } else {
        write(py, cache.engine, by, Write::remove(key, stamp))?
    };
    if !outcome.newest {
        timestamps::explain_rejection(py, cache.store(), key, stamp, timestamp.is_none()).1?;
    }
    Ok(outcome.newest && outcome.was_live)
}

#[inline]
fn write(py: Python<'_>, engine: &Engine, by: By, write: Write<'_>) -> PyResult<Outcome> {
    match engine {
        Engine::Nodes(cluster) => write_on_nodes(py, cluster, by, write),
        Engine::Servers(servers) => wait_for(py, || servers.write(write, by.quorum))?.map_err(raise),
    }
}

/// Writes with the GIL held, and releases it if a node is busy.
#[inline]
fn write_on_nodes(py: Python<'_>, cluster: &Cluster<Embedded>, by: By, write: Write<'_>) -> PyResult<Outcome> {
    let mut writing = match cluster.begin(write, by.quorum, by.via) {
        Ok(writing) => writing,
        Err(error) => return Err(raise(error)),
    };
    let mut wait = Wait::Never;
    loop {
        let progress = match wait {
            Wait::Never => cluster.advance(&mut writing, wait),
            Wait::Blocking => py.detach(|| cluster.advance(&mut writing, wait)),
        };
        match progress.map_err(raise)? {
            Progress::Done(outcome) => return Ok(outcome),
            Progress::Busy => wait = Wait::Blocking,
        }
    }
}
