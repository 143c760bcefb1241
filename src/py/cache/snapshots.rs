//! The methods of `Cache` that save and restore snapshots.

use crate::admin::snapshot;

use pyo3::prelude::*;
use pyo3::types::{PyDict, PyType};

use super::Cache;
use crate::admin::snapshot::{RestoreReport, SaveReport};
use crate::runtime::unwinding::Run;

#[pymethods]
impl Cache {
    /// Writes a snapshot of the live nodes, from which `restore` or
    /// `Cache.load` can warm a cache. It holds the newest version of every
    /// key, including tombstones, in LRU order. The file is replaced
    /// atomically, even if the process is killed. Other threads keep
    /// running.
    ///
    /// On servers, it holds the entries of all servers that respond,
    /// unordered.
    ///
    /// path: a str, bytes or os.PathLike. An existing file is replaced and
    /// keeps its permissions and, where the system allows it, its owner and
    /// group. A new file is readable only by its owner. It contains
    /// pickles: load only files that you trust.
    ///
    /// Returns a SaveReport. Raises OSError (FileNotFoundError,
    /// PermissionError, ..), ClosedError, TypeError or ValueError for an
    /// invalid path, or CacheError if unreachable servers may hold the only
    /// replica of a key. No file was then written, and an existing one is
    /// unchanged. If the disk fails after the file is in place, a note on
    /// the OSError says so. A directory that does not support fsync only
    /// causes a logged warning.
    ///
    /// >>> import os, tempfile
    /// >>> path = os.path.join(tempfile.mkdtemp(), "cache.snapshot")
    /// >>> cache.save(path).entries
    /// 1
    /// >>> with Cache.load(path, nodes=7) as another:
    /// ...     another.get("user:1")
    /// ({'name': 'Ada'}, 1)
    fn save(slf: &Bound<'_, Self>, path: &Bound<'_, PyAny>) -> PyResult<SaveReport> {
        let code = slf.run_method("_saved_code", ())?.extract()?;
        snapshot::save(slf.py(), slf.get().engine()?, path, code)
    }

    /// Writes every entry and tombstone of a snapshot to this cache with
    /// its original timestamp, so newer entries stay. Like any write, it
    /// evicts the least recently used entries from a full node. Restored
    /// entries count as more recently used than existing ones.
    ///
    /// path: a str, bytes or os.PathLike naming a file that `save` wrote.
    /// It contains pickles, so you must trust it.
    ///
    /// Returns a RestoreReport. A TimestampWarning reports entries that are
    /// ahead of this machine's clock; even if it is an error, everything is
    /// restored. Raises SnapshotError if the file is not a snapshot, is
    /// damaged or truncated, or has another format, and OSError,
    /// ClosedError, TypeError or ValueError; nothing was written. The whole
    /// file is verified before the first write. An error after that
    /// (Ctrl-C, close) says in its message or a note how much was restored.
    fn restore(slf: &Bound<'_, Self>, path: &Bound<'_, PyAny>) -> PyResult<RestoreReport> {
        let py = slf.py();
        let cache = slf.get();

        // The restore reports a file that cannot be read.
        let code = snapshot::read_info(py, path).map(|info| info.header.code);
        let restored = snapshot::restore(py, cache.engine()?, &cache.codec, path);
        // A restore that fails may have written some entries.
        let separated = slf.run_method("_after_restore", (code.unwrap_or_default(),));

        let (report, warned) = restored?;
        if let Some(background) = &cache.background {
            *background.restored.lock() = Some(report.clone());
        }
        separated?;
        warned.map(|()| report)
    }

    /// The report of the last restore into this cache, including that of
    /// `Cache.load`, or None.
    #[getter]
    fn restored(&self) -> Option<RestoreReport> {
        self.engine().ok()?;
        self.background
            .as_ref()
            .and_then(|background| background.restored.lock().clone())
    }

    /// Creates a cache with the arguments saved in a snapshot, and restores
    /// the snapshot into it.
    ///
    /// path: as for `restore`. overrides: keyword arguments of Cache that
    /// replace the saved ones. The saved replicas are capped at the number
    /// of nodes, and a saved quorum at the number of replicas.
    ///
    /// Returns the cache; its `restored` says what was applied. Raises as
    /// Cache and `restore` do.
    #[classmethod]
    #[pyo3(signature = (path, **overrides))]
    fn load<'py>(
        class: &Bound<'py, PyType>,
        path: &Bound<'py, PyAny>,
        overrides: Option<&Bound<'py, PyDict>>,
    ) -> PyResult<Bound<'py, PyAny>> {
        snapshot::load(class, path, overrides)
    }
}
