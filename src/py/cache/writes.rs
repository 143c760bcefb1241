//! The methods of `Cache` that write one key.

use pyo3::prelude::*;

use crate::py::calls::{By, put, put_tagged, remove};
use crate::py::compared;
use crate::py::convert::{self};
use crate::py::engine::Engine;
use crate::py::errors::raise;
use crate::py::handle::Cache;
use crate::py::timestamps::seconds_left;
use crate::system::block_on::block_on;
use crate::telemetry::counters::Call;

#[pymethods]
impl Cache {
    /// Writes a value under a key, unless something newer is known.
    ///
    /// key: a str, at most 64 KiB in UTF-8. value: any picklable object.
    /// timestamp: 0 to 2**63-1, higher is newer, in any unit; None takes
    /// the cache's own clock, microseconds since 1970. ttl: seconds that
    /// the value lives, above 0 and at most 3153600000 (100 years), rounded
    /// up to milliseconds, or a timedelta, or math.inf for ever; None for
    /// the cache's default_ttl. From its end on it is a miss on every node.
    /// write_quorum: see the class; None for its own.
    ///
    /// Returns True if this is now the newest write known (also if the very
    /// same was in place), False if a newer one is known, and then nothing
    /// changed. At equal timestamps a remove wins, then the put that ends
    /// later, so that what has expired refuses none; between two that end
    /// together the same one wins everywhere. The very same value put again
    /// has its new ttl, or none.
    ///
    /// Raises SerializationError, ValueTooLargeError, KeyTooLargeError,
    /// NoLiveNodeError, MemoryError, ValueError, TypeError or
    /// OverflowError, and nothing was written; QuorumError when fewer
    /// owners have the write than asked for.
    ///
    /// >>> cache.put("user:1", {"name": "Ada"}, timestamp=1)
    /// True
    #[pyo3(signature = (key, value, timestamp=None, *, ttl=None, write_quorum=None))]
    fn put(
        &self,
        py: Python<'_>,
        key: &Bound<'_, PyAny>,
        value: &Bound<'_, PyAny>,
        timestamp: Option<&Bound<'_, PyAny>>,
        ttl: Option<&Bound<'_, PyAny>>,
        write_quorum: Option<&Bound<'_, PyAny>>,
    ) -> PyResult<bool> {
        let quorum = self.quorum("write_quorum", write_quorum)?;
        let (cache, by) = (self.handle()?, By { quorum, via: None });
        if cache.engine.counters().is_timed(Call::Put) {
            let run = || put(py, cache, by, (key, value), timestamp, ttl);
            return cache.engine.counters().timed(Call::Put, run);
        }
        put(py, cache, by, (key, value), timestamp, ttl)
    }

    /// Has the value of a key live for another time, from now on; its value
    /// and its timestamp stay as they are.
    ///
    /// ttl: seconds, as in `put`; math.inf for ever; None for the cache's
    /// default_ttl, or for ever if it has none.
    ///
    /// Returns True if the key was found and has this ttl now, shorter or
    /// longer than before, and False for a miss: what has expired does not
    /// come back. It counts as a use.
    ///
    /// Raises as `get` and `put` do, ValueError or TypeError for a bad ttl,
    /// and then nothing changed.
    ///
    /// >>> cache.put("session:1", "Ada", timestamp=1, ttl=60)
    /// True
    /// >>> cache.touch("session:1", 3600)
    /// True
    /// >>> cache.touch("nobody", 3600)
    /// False
    #[pyo3(signature = (key, ttl))]
    fn touch(&self, py: Python<'_>, key: &Bound<'_, PyAny>, ttl: Option<&Bound<'_, PyAny>>) -> PyResult<bool> {
        let (key, ttl) = (convert::key(key)?, convert::ttl(ttl)?);
        let store = self.engine()?.store();
        py.detach(|| store.touch(key, ttl)).map_err(raise)
    }

    /// Removes a key if its timestamp is not newer than this one, and
    /// remembers it: an older put that arrives late stays refused for as
    /// long as memory allows.
    ///
    /// timestamp: as in `put`. None removes what is there, whatever its
    /// timestamp is: the remove has the clock's, or that of the entry if it
    /// is of another unit (a version number, say), so that the next version
    /// is not shut out.
    ///
    /// Returns True if it removed a value, False if there was none or a
    /// newer write is known.
    ///
    /// Raises as `put` does.
    ///
    /// >>> cache.remove("user:1", timestamp=2)
    /// True
    #[pyo3(signature = (key, timestamp=None, *, write_quorum=None))]
    fn remove(
        &self,
        py: Python<'_>,
        key: &Bound<'_, PyAny>,
        timestamp: Option<&Bound<'_, PyAny>>,
        write_quorum: Option<&Bound<'_, PyAny>>,
    ) -> PyResult<bool> {
        let quorum = self.quorum("write_quorum", write_quorum)?;
        let (cache, by) = (self.handle()?, By { quorum, via: None });
        if cache.engine.counters().is_timed(Call::Remove) {
            return cache.engine.counters().timed(Call::Remove, || remove(py, cache, by, key, timestamp));
        }
        remove(py, cache, by, key, timestamp)
    }

    /// Writes a value if the key is still as it was read: compare-and-swap.
    ///
    /// expected: the timestamp that `get` returned with the value, or -1 for
    /// a miss: then it writes where there is none. value, ttl, write_quorum:
    /// as in `put`. The write has the clock's timestamp, or expected + 1 if
    /// that is a number of the user's own.
    ///
    /// Returns True if it wrote, False if something newer is there, and
    /// nothing changed. The first owner of the key decides, in one step:
    /// of many who expect the same one is told True, unless owners are cut
    /// off from each other. Two puts that were given one timestamp are not
    /// told apart. It is False, too, if a `clear()` took what was read.
    ///
    /// Raises as `put` does.
    ///
    /// >>> value, timestamp = cache.get("visits", 0)
    /// >>> cache.compare_and_put("visits", value + 1, timestamp)
    /// True
    /// >>> cache.compare_and_put("visits", value + 1, timestamp)
    /// False
    #[pyo3(signature = (key, value, expected, *, ttl=None, write_quorum=None))]
    fn compare_and_put(
        &self,
        py: Python<'_>,
        key: &Bound<'_, PyAny>,
        value: &Bound<'_, PyAny>,
        expected: &Bound<'_, PyAny>,
        ttl: Option<&Bound<'_, PyAny>>,
        write_quorum: Option<&Bound<'_, PyAny>>,
    ) -> PyResult<bool> {
        let quorum = self.quorum("write_quorum", write_quorum)?;
        compared::compare_and_put(py, self.handle()?, quorum, (key, value), expected, ttl)
    }

    /// Removes a key if it is still as it was read.
    ///
    /// expected: the timestamp that `get` returned with the value. After a
    /// miss, -1: if there is still no value, the remove is remembered.
    ///
    /// Returns True if it removed the value: of many who expect the same one
    /// is told so, as by `compare_and_put`. Raises as `put` does.
    #[pyo3(signature = (key, expected, *, write_quorum=None))]
    fn compare_and_remove(
        &self,
        py: Python<'_>,
        key: &Bound<'_, PyAny>,
        expected: &Bound<'_, PyAny>,
        write_quorum: Option<&Bound<'_, PyAny>>,
    ) -> PyResult<bool> {
        let quorum = self.quorum("write_quorum", write_quorum)?;
        compared::compare_and_remove(py, self.handle()?, quorum, key, expected)
    }

    /// Whether this holder may compute the value of a key that other
    /// processes miss too, for so many milliseconds; 0 gives it back. And
    /// what `ttl` says of the key.
    fn _lease_fill(
        &self,
        py: Python<'_>,
        key: &Bound<'_, PyAny>,
        holder: u64,
        ms: u64,
    ) -> PyResult<(bool, Option<f64>)> {
        let (engine, key) = (self.engine()?, convert::key(key)?);
        let lease = || match engine {
            Engine::Nodes(cluster) => cluster.time_left(key).map(|left| (true, left)),
            Engine::Servers(servers) => block_on(servers.lease_fill(key, holder, ms)),
        };
        py.detach(lease).map(|(may, left)| (may, seconds_left(left))).map_err(raise)
    }

    /// Writes a value with tags: their names, and the timestamps of their
    /// entries, which a clear of them replaces.
    fn _put_tagged(
        &self,
        py: Python<'_>,
        key: &Bound<'_, PyAny>,
        value: &Bound<'_, PyAny>,
        timestamp: &Bound<'_, PyAny>,
        ttl: Option<&Bound<'_, PyAny>>,
        tags: Vec<(String, u64)>,
    ) -> PyResult<bool> {
        put_tagged(py, self.handle()?, (key, value), timestamp, ttl, &tags)
    }

    /// The timestamp that a write without one would get now: microseconds
    /// since 1970 by a clock that never goes back in this process, never
    /// twice the same. Taken before a value is computed, and given to
    /// `put`, it has whatever was written or removed meanwhile win.
    ///
    /// >>> as_of = cache.now()
    /// >>> cache.remove("report")
    /// False
    /// >>> cache.put("report", "made of what was there before", as_of)
    /// False
    fn now(&self) -> PyResult<u64> {
        Ok(self.engine()?.store().now().get())
    }
}
