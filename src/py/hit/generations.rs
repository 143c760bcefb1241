//! Finds the key prefix of a namespace on the hit path: one read of a generation key for each level. `_operations/generations.py`
//! describes the keys, and handles generation keys that are missing, unreadable or not in the near cache.

use std::sync::atomic::{AtomicU64, Ordering, fence};

use pyo3::prelude::*;
use pyo3::types::{PyString, PyTuple};

use crate::errors::is_cache_error;
use crate::hit::key_text::KeyText;
use crate::hit::lookup::Reader;
use crate::pickle::decode::FetchedValue;
use dcc_core::telemetry::counters::Usage;
use dcc_core::values::borrowed::BorrowedValue;
use dcc_embedded::cluster::get::ReadResult;
use dcc_model::hash::KeyHash;
use dcc_model::key::{KEY_BYTES_MAX, Key};
use dcc_model::known::Read;
use dcc_model::version::{Timestamp, Version};

/// The 16 bytes of a generation, as two little-endian words, which stay in registers.
type Generation = (u64, u64);

/// Deeper generation keys are read again if Python code has to continue a call.
const SEEN_MAX: usize = 4;

/// The generation keys that one call has read, outermost first.
#[derive(Default)]
pub(crate) struct SeenGenerations {
    generation_keys: [(Generation, Timestamp); SEEN_MAX],
    count: usize,
    /// The generation key after those is missing.
    is_next_missing: bool,
}

impl SeenGenerations {
    #[inline(always)]
    fn add(&mut self, generation: Generation, timestamp: Timestamp) {
        if let Some(generation_key) = self.generation_keys.get_mut(self.count) {
            *generation_key = (generation, timestamp);
        }
        self.count += 1;
    }

    /// Whether every generation key that was read is in [`Self::entries`].
    pub(crate) const fn is_complete(&self) -> bool {
        self.count <= SEEN_MAX
    }

    /// Each as the result of a `get`, so that Python code need not read them again.
    pub(crate) fn entries<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyTuple>> {
        let mut entries = Vec::new();
        for &((low, high), timestamp) in self.generation_keys.iter().take(self.count) {
            let bytes = [low.to_le_bytes(), high.to_le_bytes()].concat();
            let text = String::from_utf8_lossy(&bytes).into_owned();
            entries.push((Some(text), timestamp.get() as i64));
        }

        if self.is_next_missing && self.is_complete() {
            entries.push((None, -1));
        }
        PyTuple::new(py, entries)
    }
}

/// The generation that was last decoded from a generation key, under a sequence lock: a read writes nothing.
#[derive(Default)]
struct LastGeneration {
    /// Odd during a write, and 0 before the first.
    sequence: AtomicU64,
    /// The generation key's timestamp and digest, and the two halves of the generation.
    words: [AtomicU64; 4],
}

impl LastGeneration {
    #[inline(always)]
    fn get(&self, version: Version) -> Option<Generation> {
        let sequence = self.sequence.load(Ordering::Acquire);
        let word = |at: usize| self.words[at].load(Ordering::Relaxed);
        let timestamp = word(0);
        let digest = word(1);
        let low = word(2);
        let high = word(3);
        fence(Ordering::Acquire);

        let is_consistent =
            sequence != 0 && sequence.is_multiple_of(2) && self.sequence.load(Ordering::Relaxed) == sequence;
        (is_consistent && timestamp == version.timestamp.get() && digest == version.digest).then_some((low, high))
    }

    fn set(&self, version: Version, generation: Generation) {
        let sequence = self.sequence.fetch_or(1, Ordering::Acquire);
        if !sequence.is_multiple_of(2) {
            return;
        }

        fence(Ordering::Release);
        let words = [version.timestamp.get(), version.digest, generation.0, generation.1];
        for (word, value) in self.words.iter().zip(words) {
            word.store(value, Ordering::Relaxed);
        }
        self.sequence.store(sequence + 2, Ordering::Release);
    }
}

/// One of the nested namespaces.
struct Level {
    /// Its generation key, after the prefix of the outer namespaces.
    generation_key: Box<[u8]>,
    /// The hash of `generation_key`, which is the whole key for the outermost level.
    hash: KeyHash,
    /// Its name and a colon.
    name: Box<[u8]>,
    last: LastGeneration,
}

/// A namespace and those around it, outermost first.
#[derive(Default)]
pub(crate) struct Levels(Box<[Level]>);

impl Levels {
    pub(crate) fn new(names: &[Bound<'_, PyString>]) -> Self {
        let level = |name: &Bound<'_, PyString>| {
            // A name that is not UTF-8 gets a generation key that is too long, so that Python code reports the error.
            let name = name.to_str().map_or_else(|_| "?".repeat(KEY_BYTES_MAX), str::to_owned);
            let generation_key: Box<[u8]> = format!("dcc:namespace:{name}").into_bytes().into();
            let hash = KeyHash::of(&generation_key);
            let name = format!("{name}:").into_bytes().into();
            Level {
                generation_key,
                hash,
                name,
                last: LastGeneration::default(),
            }
        };
        Self(names.iter().map(level).collect())
    }

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Writes the current prefix to an empty `text`. Returns false if Python code must find it.
    #[inline]
    pub(crate) fn write_prefix(
        &self,
        reader: &Reader<'_, '_>,
        text: &mut KeyText,
        seen: &mut SeenGenerations,
    ) -> PyResult<bool> {
        for level in &self.0 {
            let outer = text.len();
            if outer + level.generation_key.len() > KEY_BYTES_MAX {
                return Ok(false);
            }

            let generation_key = if outer == 0 {
                Key::hashed(&level.generation_key, level.hash)
            } else {
                text.push(&level.generation_key);
                Key::stored(text.bytes())
            };

            let generation = level.read(reader, generation_key, seen)?;
            text.truncate(outer);
            let Some(generation) = generation else { return Ok(false) };

            text.push(&level.name);
            text.push(&generation.0.to_le_bytes());
            text.push(&generation.1.to_le_bytes());
            text.push(b":");
        }
        Ok(true)
    }
}

impl Level {
    #[inline(always)]
    fn read(
        &self,
        reader: &Reader<'_, '_>,
        generation_key: Key<'_>,
        seen: &mut SeenGenerations,
    ) -> PyResult<Option<Generation>> {
        let mut known = None;
        let mut changed = None;
        let visit = &mut |read: Read, borrowed: BorrowedValue<'_>| {
            known = read.known.version().and_then(|version| self.last.get(version));
            if known.is_none() {
                changed = Some(Box::new((read, FetchedValue::keep(read, borrowed))));
            }
        };

        match reader.read(generation_key, Usage::Uncounted, None, visit) {
            ReadResult::Hit(timestamp) => {
                if known.is_none()
                    && let Some(changed) = changed
                {
                    let (read, fetched) = *changed;
                    known = self.decode(reader, generation_key, read, fetched)?;
                }
                if let Some(generation) = known {
                    seen.add(generation, timestamp);
                }
                Ok(known)
            }
            ReadResult::Miss => {
                seen.is_next_missing = true;
                Ok(None)
            }
            _ => Ok(None),
        }
    }

    #[cold]
    fn decode(
        &self,
        reader: &Reader<'_, '_>,
        generation_key: Key<'_>,
        read: Read,
        fetched: FetchedValue,
    ) -> PyResult<Option<Generation>> {
        let value = match reader.decode(generation_key, fetched) {
            Err(error) if is_cache_error(reader.py, &error) => return Ok(None),
            value => value?,
        };

        let text = value.cast_exact::<PyString>().ok().and_then(|text| text.to_str().ok());
        let number = text
            .and_then(|text| text.as_bytes().try_into().ok())
            .map(u128::from_le_bytes);
        let generation = number.map(|number| (number as u64, (number >> 64) as u64));

        if let Some(generation) = generation
            && let Some(version) = read.known.version()
        {
            self.last.set(version, generation);
        }
        Ok(generation)
    }
}
