//! Lazy statics that are safe across `fork`, in place of pyo3's `PyOnceLock` and `intern!`.
//!
//! Those release the GIL while they hold their lock. If another thread forks at that moment, the child waits for the lock
//! for ever. Here the value is made before the lock is taken, so threads may make it twice, and the first one is kept.

use std::convert::Infallible;
use std::sync::OnceLock;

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
