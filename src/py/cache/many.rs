//! The methods of `Cache` for many keys or all of them.

use crate::py::keys;

use pyo3::prelude::*;
use pyo3::types::{PyDict, PyList};

use crate::py::bulk::get_many::{OnError, get_many};
use crate::py::bulk::put_many::put_many;
use crate::py::bulk::remove_many::remove_many;
use crate::py::convert::{self};
use crate::py::engine::Engine;
use crate::py::errors::raise;
use crate::py::handle::Cache;
use crate::py::keys::KeyIterator;
use crate::store::Store;

#[pymethods]
impl Cache {
    /// Writes many: see `put`. items: a mapping of keys to values, or pairs
    /// (key, value), or triples (key, value, timestamp). A mapping of more
    /// than 20,000 keys is read while it is written, and is not to change
    /// its keys meanwhile. timestamp: for every item without its own; None
    /// takes the cache's clock for each. ttl: for every item.
    ///
    /// Returns the keys that were refused because something newer is known:
    /// an empty list when all are the newest.
    ///
    /// Raises as `put`, or what the iterable raises; Ctrl-C is heard. Those
    /// before the item that it stopped at are written: the error says how
    /// many, which item that was, and what became of the rest, in its text
    /// and in a note. A TimestampWarning that is an error ends the call
    /// once all that was taken is written.
    ///
    /// What the iterable or a value raises, and KeyboardInterrupt, stay the
    /// objects that they are, with their `errno`, `filename`, `name` or
    /// key. Their text goes on if it is their only argument, a str, or if
    /// they have none; an OSError with an errno has it in `strerror`, an
    /// ImportError and a SyntaxError in `msg`, a UnicodeError in `reason`.
    /// Only the note says it for other arguments, as those of
    /// `ValueError("a", 2)`, for SystemExit, ExceptionGroup and
    /// `KeyError()`, and for a class with a `__str__` of its own, or with
    /// an `__init__` or `__new__` and no `__reduce__`. An error that is
    /// raised again tells of the later call alone.
    #[pyo3(signature = (items, timestamp=None, *, ttl=None, write_quorum=None))]
    fn put_many<'py>(
        &self,
        py: Python<'py>,
        items: &Bound<'py, PyAny>,
        timestamp: Option<&Bound<'py, PyAny>>,
        ttl: Option<&Bound<'py, PyAny>>,
        write_quorum: Option<&Bound<'py, PyAny>>,
    ) -> PyResult<Bound<'py, PyList>> {
        let (quorum, ttl) = (self.quorum("write_quorum", write_quorum)?, convert::ttl(ttl)?);
        convert::check_iterable("items", "a mapping or an iterable of (key, value)", items)?;
        put_many(py, self.handle()?, items, timestamp, ttl, quorum)
    }

    /// Reads many: a dict of those found, key to `(value, timestamp)`. See
    /// `get`.
    ///
    /// on_error: what becomes of a value that cannot be read, for which
    /// `get` raises SerializationError. "raise" ends the call with that
    /// error; "skip" leaves the key out, as one that is not found; "return"
    /// has the error in the place of the value, `(error, timestamp)`.
    ///
    /// Raises as `get`, ValueError or TypeError for a bad on_error; the
    /// error says which key it stopped at, as in `put_many`, and those
    /// before it were read and used.
    #[pyo3(signature = (keys, *, on_error=None, read_quorum=None))]
    #[pyo3(text_signature = "($self, keys, *, on_error=\"raise\", read_quorum=None)")]
    fn get_many<'py>(
        &self,
        py: Python<'py>,
        keys: &Bound<'py, PyAny>,
        on_error: Option<&Bound<'py, PyAny>>,
        read_quorum: Option<&Bound<'py, PyAny>>,
    ) -> PyResult<Bound<'py, PyDict>> {
        let (quorum, on_error) = (self.quorum("read_quorum", read_quorum)?, OnError::new(on_error)?);
        get_many(py, self.handle()?, keys, on_error, quorum)
    }

    /// Removes many: see `remove`. Returns how many values were removed.
    /// Raises as `remove`; the error says which key it stopped at, as in
    /// `put_many`, and those before it are removed.
    #[pyo3(signature = (keys, timestamp=None, *, write_quorum=None))]
    fn remove_many(
        &self,
        py: Python<'_>,
        keys: &Bound<'_, PyAny>,
        timestamp: Option<&Bound<'_, PyAny>>,
        write_quorum: Option<&Bound<'_, PyAny>>,
    ) -> PyResult<usize> {
        let quorum = self.quorum("write_quorum", write_quorum)?;
        remove_many(py, self.engine()?, keys, timestamp, quorum)
    }

    /// Removes everything at once, however large the cache is. Afterwards a
    /// `put` succeeds whatever its timestamp, unless it took the cache's
    /// clock (`now`) before the clear.
    ///
    /// Returns the number of values removed, or None on servers. The number
    /// comes from per-partition counts. It is exact while the replicas
    /// agree, too low when full nodes have evicted different keys, and too
    /// high when a node has missed a remove.
    ///
    /// With a timestamp, it removes each key that is not newer and leaves a
    /// tombstone, as `remove` does. It then returns the exact number, on
    /// servers too. An error that stops it early (Ctrl-C, close, too few
    /// replicas) says how far it got, as in `put_many`.
    ///
    /// Raises as `remove` does.
    #[pyo3(signature = (timestamp=None))]
    fn clear(&self, py: Python<'_>, timestamp: Option<&Bound<'_, PyAny>>) -> PyResult<Option<u64>> {
        let (timestamp, engine) = (timestamp.map(convert::timestamp).transpose()?, self.engine()?);
        match (timestamp, engine) {
            (Some(timestamp), _) => keys::clear_older(py, engine.store(), timestamp).map(|count| Some(count as u64)),
            (None, Engine::Nodes(cluster)) => py.detach(|| cluster.clear_and_count()).map(Some).map_err(raise),
            (None, Engine::Servers(servers)) => py.detach(|| servers.clear()).map(|()| None).map_err(raise),
        }
    }

    /// How many distinct live keys there are: those that `get` would find.
    ///
    /// It takes about a microsecond for each partition (see `partitions`) while the owners of a partition have the same entries,
    /// however many these are. Of a partition whose owners differ, as those of a full cache do because each evicts by itself,
    /// every key is looked at: tens of milliseconds for 100,000 keys, with the GIL released.
    ///
    /// Raises ClosedError.
    fn __len__(&self, py: Python<'_>) -> PyResult<usize> {
        keys::len(py, self.engine()?.store())
    }

    /// Iterates over the live keys, in no order, some partitions at a time. A key that is live from the beginning to the end is
    /// there once, also while nodes come and go; one that is written, removed, evicted or ends meanwhile may be there or not.
    /// When the cache is closed meanwhile, the iteration raises ClosedError.
    fn __iter__(slf: Bound<'_, Self>) -> PyResult<KeyIterator> {
        KeyIterator::of(slf)
    }
}
