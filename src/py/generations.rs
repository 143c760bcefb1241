//! Finds the key prefix of a namespace on the hit path: one read of a marker for each level. `_compute/generations.py`
//! describes the keys, and handles markers that are missing, unreadable or not in the near cache.

use std::sync::atomic::{AtomicU64, Ordering, fence};

use pyo3::prelude::*;
use pyo3::types::{PyString, PyTuple};
use smallvec::SmallVec;

use super::errors::is_cache_error;
use super::key_text::KeyText;
use super::lookup::Reader;
use super::pickle::decode::FetchedValue;
use crate::embedded::cluster::get::Answer;
use crate::model::hash::KeyHash;
use crate::model::key::{KEY_BYTES_MAX, Key};
use crate::model::known::Read;
use crate::model::version::{Timestamp, Version};
use crate::values::lent::BorrowedValue;

/// A generation is 16 characters of ASCII.
type Generation = [u8; 16];

/// The markers that one call has read, outermost first. `None` is one that is missing.
#[derive(Default)]
pub(super) struct Seen(SmallVec<[Option<(Generation, Timestamp)>; 2]>);

impl Seen {
    /// Each as the result of a `get`, so that Python code need not read them again.
    pub(super) fn entries<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyTuple>> {
        let entry = |seen: &Option<(Generation, Timestamp)>| match seen {
            Some((generation, at)) => (Some(String::from_utf8_lossy(generation).into_owned()), at.get() as i64),
            None => (None, -1),
        };
        PyTuple::new(py, self.0.iter().map(entry))
    }
}

/// The generation that was last decoded from a marker, under a sequence lock: a read writes nothing.
#[derive(Default)]
struct LastGeneration {
    /// Odd during a write, and 0 before the first.
    sequence: AtomicU64,
    /// The marker's timestamp and digest, and the two halves of the generation.
    words: [AtomicU64; 4],
}

impl LastGeneration {
    #[inline]
    fn get(&self, version: Version) -> Option<Generation> {
        let sequence = self.sequence.load(Ordering::Acquire);
        let [timestamp, digest, low, high] = [0, 1, 2, 3].map(|at| self.words[at].load(Ordering::Relaxed));
        fence(Ordering::Acquire);
        let is_whole = sequence != 0 && sequence.is_multiple_of(2) && self.sequence.load(Ordering::Relaxed) == sequence;
        (is_whole && timestamp == version.timestamp.get() && digest == version.digest)
            .then(|| (u128::from(high) << 64 | u128::from(low)).to_le_bytes())
    }

    fn set(&self, version: Version, generation: Generation) {
        let sequence = self.sequence.fetch_or(1, Ordering::Acquire);
        if !sequence.is_multiple_of(2) {
            return;
        }
        fence(Ordering::Release);
        let number = u128::from_le_bytes(generation);
        let words = [version.timestamp.get(), version.digest, number as u64, (number >> 64) as u64];
        self.words.iter().zip(words).for_each(|(word, value)| word.store(value, Ordering::Relaxed));
        self.sequence.store(sequence + 2, Ordering::Release);
    }
}

/// One of the nested namespaces.
struct Level {
    /// The key of its marker, after the prefix of the outer namespaces.
    marker: Box<[u8]>,
    /// The hash of `marker`, which is the whole key for the outermost level.
    hash: KeyHash,
    /// Its name and a colon.
    name: Box<[u8]>,
    last: LastGeneration,
}

/// A namespace and those around it, outermost first.
#[derive(Default)]
pub(super) struct Levels(Box<[Level]>);

impl Levels {
    pub(super) fn new(names: &[Bound<'_, PyString>]) -> Self {
        let level = |name: &Bound<'_, PyString>| {
            // A name that is not UTF-8 gets a marker key that is too long, so that Python code reports the error.
            let name = name.to_str().map_or_else(|_| "?".repeat(KEY_BYTES_MAX), str::to_owned);
            let marker: Box<[u8]> = format!("dcc:namespace:{name}").into_bytes().into();
            let (hash, name) = (KeyHash::of(&marker), format!("{name}:").into_bytes().into());
            Level { marker, hash, name, last: LastGeneration::default() }
        };
        Self(names.iter().map(level).collect())
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Writes the current prefix to an empty `text`. Returns false if Python code must find it.
    #[inline]
    pub(super) fn write_prefix(&self, reader: &Reader<'_, '_>, text: &mut KeyText, seen: &mut Seen) -> PyResult<bool> {
        for level in &self.0 {
            let outer = text.len();
            if outer + level.marker.len() > KEY_BYTES_MAX {
                return Ok(false);
            }
            let generation = if outer == 0 {
                level.read(reader, Key::hashed(&level.marker, level.hash), seen)?
            } else {
                text.push(&level.marker);
                let generation = level.read(reader, Key::stored(text.bytes()), seen)?;
                text.truncate(outer);
                generation
            };
            let Some(generation) = generation else { return Ok(false) };
            text.push(&level.name);
            text.push(&generation);
            text.push(b":");
        }
        Ok(true)
    }
}

impl Level {
    #[inline(always)]
    fn read(&self, reader: &Reader<'_, '_>, marker: Key<'_>, seen: &mut Seen) -> PyResult<Option<Generation>> {
        let (mut known, mut changed) = (None, None);
        let visit = &mut |read: Read, lent: BorrowedValue<'_>| {
            known = read.known.version().and_then(|version| self.last.get(version));
            if known.is_none() {
                changed = Some((read, FetchedValue::keep(read, lent)));
            }
        };
        match reader.read(marker, None, visit) {
            Answer::Hit(timestamp) => {
                if let (None, Some((read, fetched))) = (known, changed) {
                    known = self.decode(reader, marker, read, fetched)?;
                }
                known.inspect(|&generation| seen.0.push(Some((generation, timestamp))));
                Ok(known)
            }
            Answer::Miss => {
                seen.0.push(None);
                Ok(None)
            }
            _ => Ok(None),
        }
    }

    #[cold]
    fn decode(
        &self,
        reader: &Reader<'_, '_>,
        marker: Key<'_>,
        read: Read,
        fetched: FetchedValue,
    ) -> PyResult<Option<Generation>> {
        let value = match reader.decode(marker, fetched) {
            Err(error) if is_cache_error(reader.py, &error) => return Ok(None),
            value => value?,
        };
        let text = value.cast_exact::<PyString>().ok().and_then(|text| text.to_str().ok());
        let generation = text.and_then(|text| Generation::try_from(text.as_bytes()).ok());
        if let (Some(generation), Some(version)) = (generation, read.known.version()) {
            self.last.set(version, generation);
        }
        Ok(generation)
    }
}
