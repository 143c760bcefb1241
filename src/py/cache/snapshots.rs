//! The methods of `Cache` that save and restore snapshots.

use crate::py::snapshot;

use pyo3::prelude::*;
use pyo3::types::{PyDict, PyType};

use crate::py::handle::Cache;
use crate::py::snapshot::{RestoreReport, SaveReport};

#[pymethods]
impl Cache {
    /// Writes what the live nodes know to a file, from which `restore` or
    /// `Cache.load` make a warm cache: every key at its newest version,
    /// removed keys too, in the order of their use. The file is there as a
    /// whole or not at all, also when the process is killed; other threads
    /// go on.
    ///
    /// On servers it is what all that answer know, in no order.
    ///
    /// path: a str, bytes or os.PathLike; a file there is replaced, and
    /// keeps its permissions and, where the system allows it, its owner and
    /// group. Only its owner may read a new one. It holds pickles: load
    /// only files that you trust.
    ///
    /// Returns a SaveReport. Raises OSError (FileNotFoundError,
    /// PermissionError, ..), ClosedError, TypeError or ValueError for a bad
    /// path, CacheError when servers that do not answer may have what no
    /// other has: no file was written, and one that was there is as it was.
    /// If the disk fails after the file was put in its place, the OSError
    /// says so in a note. A folder that cannot be synced at all is no error;
    /// a warning is logged.
    ///
    /// >>> import os, tempfile
    /// >>> path = os.path.join(tempfile.mkdtemp(), "cache.snapshot")
    /// >>> cache.save(path).entries
    /// 1
    /// >>> with Cache.load(path, nodes=7) as another:
    /// ...     another.get("user:1")
    /// ({'name': 'Ada'}, 1)
    fn save(&self, py: Python<'_>, path: &Bound<'_, PyAny>) -> PyResult<SaveReport> {
        snapshot::save(py, self.engine()?, path)
    }

    /// Writes everything in a snapshot into this cache, each entry and
    /// remove with the timestamp it had: what is newer here stays. Like any
    /// other write it evicts what was used least recently when a node is
    /// full; what is restored counts as used more recently than what was
    /// here.
    ///
    /// path: a str, bytes or os.PathLike, of a file that `save` wrote and
    /// that you trust: it holds pickles.
    ///
    /// Returns a RestoreReport. A TimestampWarning tells of what is ahead
    /// of this machine's clock; if it is an error, all is restored. Raises
    /// SnapshotError for a file that is none, is damaged, cut short or of
    /// another format, OSError, ClosedError, TypeError or ValueError:
    /// nothing was written. The whole file is verified before the first
    /// entry is written; what ends it after that (Ctrl-C, close) says in
    /// its message or in a note how much was.
    fn restore(&self, py: Python<'_>, path: &Bound<'_, PyAny>) -> PyResult<RestoreReport> {
        let (report, told) = snapshot::restore(py, self.engine()?, &self.codec, path)?;
        if let Some(background) = &self.background {
            *background.restored.lock() = Some(report.clone());
        }
        told.map(|()| report)
    }

    /// What the last restore into this cache did, or None: also that of
    /// `Cache.load`.
    #[getter]
    fn restored(&self) -> Option<RestoreReport> {
        self.engine().ok()?;
        self.background.as_ref().and_then(|background| background.restored.lock().clone())
    }

    /// A cache as it was saved: made with the arguments of the saved one,
    /// and restored.
    ///
    /// path: as for `restore`. overrides: arguments of Cache, by keyword,
    /// that take the place of the saved ones. With fewer nodes than the
    /// saved replicas, or fewer replicas than a saved quorum, these become
    /// as many as there are.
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
