//! Lookups by the arguments of a call. The engine is read as for any key, but a hot call needs no key built or hashed.

use pyo3::prelude::*;

use super::{Lookup, Options, Reader, Target, Then};
use crate::errors::raise;
use crate::hit::hot::{Admission, Call};
use crate::hit::key_text::KeyText;
use crate::pickle::decode::FetchedValue;
use crate::runtime::uncounted;
use dcc_core::values::borrowed::BorrowedValue;
use dcc_embedded::cluster::get::ReadResult;
use dcc_model::key::Key;
use dcc_model::known::Read;
use dcc_model::lifetime::Lifetime;
use dcc_model::version::Timestamp;

/// Writes the cache key of a call to an empty text. Returns false if it cannot.
type WriteKey<'a> = &'a dyn Fn(&mut KeyText) -> PyResult<bool>;

/// What the engine has for the key of a hot call, if that is not simply its object.
enum Stored {
    /// The value that the entry has as unpacked bytes.
    Unpacked(FetchedValue),
    /// The entry's value, whose object should replace the unpacked bytes.
    Promoted(FetchedValue),
    /// The entry's value, but one of its tags was invalidated.
    Invalidated,
    /// Another value.
    Changed(FetchedValue),
}

impl<'py> Reader<'_, 'py> {
    /// Looks a call up, and passes the result on. It is [`Lookup::Unknown`] if its key cannot be written. `options` must
    /// have no quorum, and the same `needs_function_tag` for all calls of a function.
    #[inline(always)]
    pub(crate) fn get_call<R>(
        &self,
        call: &Call<'_, 'py>,
        write_key: WriteKey<'_>,
        options: Options,
        then: impl Then<'py, R>,
    ) -> R {
        let _timer = self.timer();

        // Safety: while the entry lives, this thread only reads the engine without waiting and copies what it finds. Each path
        // drops the entry before it checks tags, decodes a value or calls `then`.
        #[expect(unsafe_code, reason = "the GIL guards the table")]
        let entry = unsafe { self.cache.hot.find_call(self.py, call) };
        let Some(mut entry) = entry else {
            return then(self.get_by_key(call, write_key, options));
        };

        let mut lifetime = Lifetime::NONE;
        let is_promotable = options.shares && entry.is_promotable();
        let mut is_same = false;
        let mut fetched = None;
        let compare = |read: Read, borrowed: BorrowedValue<'_>| {
            let Some(version) = read.known.version() else { return };
            lifetime = version.lifetime;
            is_same = entry.has_value(version, borrowed.value());
            fetched = (!is_same || is_promotable).then(|| FetchedValue::keep(read, borrowed));
        };
        let answer = self.read(entry.key(), uncounted::usage(self.py), None, compare);

        let ReadResult::Hit(timestamp) = answer else {
            drop(entry);
            return then(match answer {
                ReadResult::Busy => self.get_by_key(call, write_key, options),
                answer => answer.found().map(|_| Lookup::Miss).map_err(raise),
            });
        };

        let stored = match fetched {
            Some(fetched) if !is_same => {
                drop(entry);
                Stored::Changed(fetched)
            }
            fetched => {
                let (hot, stamps) = entry.take(self.py);
                drop(entry);
                let is_current = stamps.is_none_or(|stamps| self.are_current(&stamps));
                match hot {
                    _ if !is_current => Stored::Invalidated,
                    FetchedValue::Object(object) => {
                        return then(Ok(Lookup::Hit(object.into_bound(self.py), timestamp, lifetime)));
                    }
                    unpacked => match fetched.filter(|fetched| self.should_promote(call, fetched)) {
                        Some(fetched) => Stored::Promoted(fetched),
                        None => Stored::Unpacked(unpacked),
                    },
                }
            }
        };
        then(self.finish_call(call, write_key, stored, timestamp, lifetime, options))
    }

    #[inline(never)]
    fn should_promote(&self, call: &Call<'_, 'py>, fetched: &FetchedValue) -> bool {
        let record = |(stored, version)| self.cache.hot.record_promotable_call(call, version, stored);
        fetched.stored().is_some_and(record)
    }

    #[inline(never)]
    fn finish_call(
        &self,
        call: &Call<'_, 'py>,
        write_key: WriteKey<'_>,
        stored: Stored,
        timestamp: Timestamp,
        lifetime: Lifetime,
        options: Options,
    ) -> PyResult<Lookup<'py>> {
        self.with_key(write_key, |key| {
            let (admission, fetched) = match stored {
                Stored::Unpacked(unpacked) => return Ok(Lookup::Hit(self.decode(key, unpacked)?, timestamp, lifetime)),
                Stored::Invalidated => return self.or_from_servers(key, options, Ok(self.discard(key, timestamp))),
                Stored::Promoted(fetched) => (Some(Admission::ForSharing), fetched),
                Stored::Changed(fetched) => {
                    let note = |(stored, version)| self.cache.hot.record_call(call, version, stored, options.shares);
                    (fetched.stored().and_then(note), fetched)
                }
            };

            let target = Target { key, call: Some(call) };
            let found = self.finish_stored(target, timestamp, lifetime, fetched, admission, options);
            self.or_from_servers(key, options, found)
        })
    }

    #[inline(never)]
    fn get_by_key(&self, call: &Call<'_, 'py>, write_key: WriteKey<'_>, options: Options) -> PyResult<Lookup<'py>> {
        self.with_key(write_key, |key| self.lookup(key, Some(call), options, |found| found))
    }

    /// Builds the key for a lookup.
    #[inline(always)]
    fn with_key(
        &self,
        write_key: WriteKey<'_>,
        lookup: impl FnOnce(Key<'_>) -> PyResult<Lookup<'py>>,
    ) -> PyResult<Lookup<'py>> {
        let mut text = KeyText::new();
        if !write_key(&mut text)? {
            return Ok(Lookup::Unknown);
        }
        lookup(Key::new(text.bytes()).map_err(raise)?)
    }
}
