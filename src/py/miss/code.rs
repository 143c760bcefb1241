//! The bindings of `src/core/values/code.rs`, for `_memoize/` and `_compute/`.

use pyo3::prelude::*;

use crate::arguments::convert;
use crate::cache::Cache;
use dcc_core::values::code;

/// Records the code stamp of a memoized function on servers.
#[pyfunction(name = "_declare_code")]
pub(super) fn declare_code(cache: &Cache, name: &str, fingerprint: u64) {
    if code::declare(name.as_bytes(), fingerprint)
        && let Ok(engine) = cache.engine()
    {
        // A hot value may have used the function before this process knew its code.
        cache.hot.clear(engine);
    }
}

/// Returns the mark under which to compute a key while other code stores
/// results like it, or "".
#[pyfunction(name = "_contest_mark")]
pub(super) fn contest_mark(cache: &Cache, key: &Bound<'_, PyAny>) -> String {
    let is_on_servers = cache.engine.as_ref().is_some_and(|engine| engine.servers().is_some());
    let mark = is_on_servers.then(|| code::mark_of(convert::key_bytes(key).ok()?));
    // The syntax is that of `_keys/marks.py`.
    mark.flatten()
        .map_or_else(String::new, |mark| format!("\\&{mark:024x};"))
}
