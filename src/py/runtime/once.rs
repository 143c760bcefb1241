//! Lazy statics that are safe across `fork`, in place of pyo3's `PyOnceLock` and `intern!`.
//!
//! Those release the GIL while they hold their lock. If another thread forks at that moment, the child waits for the lock
//! for ever. Here the value is made before the lock is taken, so threads may make it twice, and the first one is kept.
//!
//! `clippy.toml` and `tests_rs/layers.rs` keep them out of this crate, and [`prepare`] initialises those within pyo3.

use std::convert::Infallible;
use std::sync::OnceLock;

use pyo3::prelude::*;
use pyo3::types::{PyIterator, PyMapping, PyRange, PyRangeMethods, PySequence};

use super::unwinding::Run;

/// A value that is made at its first use.
pub(crate) struct Once<T>(OnceLock<T>);

impl<T> Once<T> {
    pub(crate) const fn new() -> Self {
        Self(OnceLock::new())
    }

    #[inline]
    pub(crate) fn get(&self) -> Option<&T> {
        self.0.get()
    }

    #[inline]
    pub(crate) fn get_or_init(&self, make: impl FnOnce() -> T) -> &T {
        let Ok(value) = self.get_or_try_init(|| Ok::<T, Infallible>(make()));
        value
    }

    #[inline]
    pub(crate) fn get_or_try_init<E>(&self, make: impl FnOnce() -> Result<T, E>) -> Result<&T, E> {
        if let Some(value) = self.get() {
            return Ok(value);
        }
        let value = make()?;
        Ok(self.0.get_or_init(|| value))
    }
}

/// The interned `str` of a literal, made at its first use.
macro_rules! intern {
    ($py:expr, $text:literal) => {{
        static TEXT: $crate::runtime::once::Once<pyo3::Py<pyo3::types::PyString>> = $crate::runtime::once::Once::new();
        let py = $py;
        TEXT.get_or_init(|| pyo3::types::PyString::intern(py, $text).unbind())
            .bind(py)
    }};
}

pub(crate) use intern;

/// pyo3 with this `intern!`, for the derive macros that look up fields: `#[pyo3(crate = "once::fork_safe")]`.
pub(crate) mod fork_safe {
    pub(crate) use super::intern;
    pub(crate) use pyo3::*;
}

/// Uses each part of pyo3 that has a lazy static. Some also import a module, which would fail during shutdown.
pub(crate) fn prepare(py: Python<'_>) -> PyResult<()> {
    #[pyclass(dict)]
    struct WithDict;

    #[pyfunction]
    const fn takes_number(_number: u8) {}

    py.get_type::<PyIterator>();
    py.get_type::<PyMapping>();
    py.get_type::<PySequence>().module()?;
    Py::new(py, WithDict)?;

    let range = PyRange::new(py, 0, 0)?;
    range.start().and(range.stop()).and(range.step())?;
    range.iterate()?.0.size_hint();

    // The error of a wrong argument gets a note.
    let _ = wrap_pyfunction!(takes_number, py)?.run((range,));
    Ok(())
}
