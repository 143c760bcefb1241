//! Hot values: decoded objects of entries that are read often, so that a hit verifies, decompresses and unpickles nothing.
//!
//! `lookup.rs` asks here after the engine has found an entry, so TTLs, invalidation, LRU order and statistics stay the
//! engine's. The memory comes out of the engine's capacity: nodes lend free space, and later writes evict to keep it free.
//!
//! Invariant: an object is returned only for the stored value that it was decoded from, and a mutable one only to callers
//! that asked for no copy. No Python code runs under the lock, so no object is dropped there.

mod calls;
mod table;
mod weigh;

use std::sync::Arc;

use parking_lot::lock_api::MappedMutexGuard;
use pyo3::prelude::*;
use pyo3::{PyTraverseError, PyVisit};

use super::engine::Engine;
use super::pickle::decode::{FetchedValue, Unpacker};
use super::pickle::format::Format;
use crate::model::hash::KeyHash;
use crate::model::key::Key;
use crate::model::value::Value;
use crate::model::version::Version;
use crate::system::lock::{Mutex, MutexGuard, RawLock, raw};
use crate::values::{layout, tags};
use table::{Content, Entry, Identity, Table};

pub(super) use calls::{Atoms, Call};
pub(super) use table::TagMarker;
pub(super) use weigh::prepare;

/// Hot values take at most one part in this many of the nodes' capacity, where they displace entries.
const NODES_PART: u64 = 16;

/// They take at most one part in this many of a near cache, whose entries can be fetched again.
const NEAR_PART: u64 = 8;

/// Space is borrowed in this many steps, so that few admissions have to ask the engine.
const STEPS: usize = 64;

/// The allocator's overhead for an entry's key, head and markers.
const ENTRY_OVERHEAD_BYTES: usize = 64;

/// The markers of a value's tags, or `None` if it has none.
pub(super) type Markers = Option<Arc<[TagMarker]>>;

/// The result of [`HotValues::find`].
pub(super) enum Heat {
    /// The object, or bytes that need only be decoded.
    Hot(FetchedValue, Markers),
    /// The value should be passed to [`HotValues::decode_and_admit`].
    Warm,
    Cold,
}

/// The entry of a call. The table is locked while this lives.
pub(super) struct HotCall<'a>(MappedMutexGuard<'a, RawLock, Entry>);

impl HotCall<'_> {
    #[inline(always)]
    pub(super) fn key(&self) -> Key<'_> {
        self.0.identity.key()
    }

    /// Whether the entry was decoded from this stored value.
    #[inline(always)]
    pub(super) fn has_value(&self, version: Version, stored: Value<'_>) -> bool {
        self.0.identity.has_value(version, stored)
    }

    /// Marks the entry as used, and returns what [`Heat::Hot`] would.
    #[inline(always)]
    pub(super) fn take(&mut self, py: Python<'_>) -> (FetchedValue, Markers) {
        self.0.is_used = true;
        let content = match &self.0.content {
            Content::Immutable(object) | Content::Mutable(object) => FetchedValue::Object(object.clone_ref(py)),
            Content::Unpacked(bytes) => FetchedValue::Bytes(bytes.clone_ref(py)),
        };
        (content, self.0.markers.clone())
    }
}

/// The hot values of one cache.
pub(super) struct HotValues {
    table: Mutex<Table>,
    limit: usize,
}

impl HotValues {
    pub(super) fn new(engine: &Engine) -> Self {
        let limit = match engine {
            Engine::Nodes(cluster) => {
                cluster.config().bytes_of_a_node() * u64::from(cluster.config().nodes()) / NODES_PART
            }
            Engine::Servers(servers) => servers.near().map_or(0, |near| near.settings().bytes / NEAR_PART),
        };
        Self { table: Mutex::default(), limit: usize::try_from(limit).unwrap_or(usize::MAX / 2) }
    }

    /// The most that one value may take.
    const fn value_bytes_max(&self) -> usize {
        self.limit / 2
    }

    /// Looks for a stored value. It may be called under a node's lock, because it never waits.
    ///
    /// `shares`: the caller accepts a mutable object that others have too.
    #[inline]
    pub(super) fn find(&self, py: Python<'_>, key: Key<'_>, version: Version, stored: Value<'_>, shares: bool) -> Heat {
        let Some(mut table) = self.table.try_lock() else { return Heat::Cold };
        if let Some(entry) = table.find(key, version, stored) {
            match (&entry.content, shares) {
                (Content::Immutable(object), _) | (Content::Mutable(object), true) => {
                    return Heat::Hot(FetchedValue::Object(object.clone_ref(py)), entry.markers.clone());
                }
                (Content::Mutable(_), false) => return Heat::Cold,
                (Content::Unpacked(bytes), false) => {
                    return Heat::Hot(FetchedValue::Bytes(bytes.clone_ref(py)), entry.markers.clone());
                }
                (Content::Unpacked(_), true) => {}
            }
        }
        self.note_read(&mut table, key.hash().0, version, stored, shares)
    }

    /// [`Self::find`] for a call that has no entry for this stored value. Never [`Heat::Hot`].
    pub(super) fn note_call(&self, call: &Call<'_, '_>, version: Version, stored: Value<'_>, shares: bool) -> Heat {
        self.table
            .try_lock()
            .map_or(Heat::Cold, |mut table| self.note_read(&mut table, call.hash, version, stored, shares))
    }

    fn note_read(&self, table: &mut Table, place: u64, version: Version, stored: Value<'_>, shares: bool) -> Heat {
        let fits = stored.bytes().len() <= self.value_bytes_max();
        if fits && table.note_read(place, version, self.limit, shares) { Heat::Warm } else { Heat::Cold }
    }

    /// Finds the entry of a call, and keeps the table locked while the caller reads its key from the engine without waiting.
    #[inline(always)]
    pub(super) fn find_call(&self, call: &Call<'_, '_>) -> Option<HotCall<'_>> {
        MutexGuard::try_map(self.table.try_lock()?, |table| table.find_call(call)).ok().map(HotCall)
    }

    /// Decodes a value as [`Format::decode`] does, and keeps the result if it can be shared and there is room.
    #[inline(never)]
    pub(super) fn decode_and_admit<'py>(
        &self,
        py: Python<'py>,
        (engine, format, unpacker): (&Engine, &Format, Unpacker<'_>),
        (key, call): (Key<'_>, Option<&Call<'_, '_>>),
        fetched: FetchedValue,
        shares: bool,
    ) -> PyResult<Bound<'py, PyAny>> {
        let Some((stored, version)) = fetched.stored() else { return format.decode(py, unpacker, fetched, key) };
        let (identity, markers) = (Identity::of(key, call, version, stored), markers_of(stored));
        let unpacked = fetched.unpacked(py, unpacker, key)?;
        let encoded = unpacked.duplicate(py, self.value_bytes_max());
        let value = format.decode_unpacked(py, unpacked, key)?;
        let content = match encoded.filter(|_| identity.has_call() == call.is_some()) {
            Some(encoded) => self.content_of(format, &value, encoded, shares)?,
            None => None,
        };
        match content {
            Some((content, bytes)) => {
                let marker_bytes = |marker: &TagMarker| size_of::<TagMarker>() + marker.key.len();
                let tag_bytes: usize = markers.iter().flat_map(|all| all.iter().map(marker_bytes)).sum();
                let bytes = bytes + identity.bytes() + tag_bytes + ENTRY_OVERHEAD_BYTES;
                self.insert(engine, Entry { identity, content, markers, bytes, is_used: true });
            }
            None => self.table.lock().reject(&identity, shares),
        }
        Ok(value)
    }

    /// Chooses what to keep of a value, and returns that with its size.
    fn content_of(
        &self,
        format: &Format,
        value: &Bound<'_, PyAny>,
        encoded: FetchedValue,
        shares: bool,
    ) -> PyResult<Option<(Content, usize)>> {
        let (py, encoded_bytes) = (value.py(), encoded.encoded_bytes(value.py()));
        let Some(weight) = weigh::weigh(value, self.value_bytes_max(), shares)? else {
            return Ok(match encoded {
                FetchedValue::Bytes(bytes) if !shares => Some((Content::Unpacked(bytes), encoded_bytes)),
                _ => None,
            });
        };
        // A pickle that calls a function may give another result each time, even if each is immutable.
        let is_constant = weight.is_immutable && (!format.runs_pickles() || encoded.into_object(py, true).is_ok());
        let object = value.clone().unbind();
        Ok(match is_constant {
            true => Some((Content::Immutable(object), weight.bytes)),
            // An extension type may own memory that it does not report.
            false => shares.then(|| (Content::Mutable(object), weight.bytes.max(encoded_bytes))),
        })
    }

    fn insert(&self, engine: &Engine, entry: Entry) {
        let mut table = self.table.lock();
        let wanted = table.bytes_with(&entry).next_multiple_of(self.limit.div_ceil(STEPS)).min(self.limit);
        if wanted > table.granted {
            // `lend` only tries the nodes' locks, so it cannot deadlock with a read that holds one.
            table.granted = table.granted.max(engine.lend(wanted));
        }
        let removed = table.insert(entry);
        drop(table);
        drop(removed);
    }

    /// Drops all objects, and returns their space to the engine.
    pub(super) fn clear(&self, engine: &Engine) {
        let mut table = self.table.lock();
        let old = std::mem::take(&mut *table);
        engine.lend(0);
        drop(table);
        drop(old);
    }

    /// For the garbage collector: a mutable value may refer to its cache. Other contents cannot be part of a cycle.
    pub(super) fn traverse(&self, visit: &PyVisit<'_>) -> Result<(), PyTraverseError> {
        self.table.lock().contents().try_for_each(|content| match content {
            Content::Mutable(object) => visit.call(object),
            Content::Immutable(_) | Content::Unpacked(_) => Ok(()),
        })
    }

    /// The lock, for the fork handler.
    pub(super) fn lock(&self) -> &RawLock {
        raw(&self.table)
    }
}

/// Parses the tags of a value whose tags were found valid.
fn markers_of(stored: Value<'_>) -> Markers {
    let tags = tags::read(layout::tags_of(stored)).filter(|tags| !tags.is_empty())?;
    let marker = |(key, expected): (Vec<u8>, _)| TagMarker { hash: KeyHash::of(&key), key: key.into(), expected };
    Some(tags.into_iter().map(marker).collect())
}
