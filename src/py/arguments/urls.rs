//! The URL parser for the package's Python code: the command line and the framework backends have none of their own.

use pyo3::prelude::*;
use pyo3::types::PyString;

use dcc_remote::targets::{self, Target};

/// Split a list of server URLs as `Cache.connect` does. Does not validate them.
#[pyfunction]
pub(crate) fn split_urls(text: &Bound<'_, PyString>) -> Vec<String> {
    targets::split_urls(&text.to_string_lossy())
        .into_iter()
        .map(str::to_owned)
        .collect()
}

/// Replace the passwords of all URLs in a text with `**`.
#[pyfunction]
pub(crate) fn mask_urls(text: &Bound<'_, PyString>) -> String {
    targets::mask_urls(&text.to_string_lossy())
}

/// Return whether the text is a valid list of URLs and one of them is not a
/// Unix socket.
#[pyfunction]
pub(crate) fn urls_use_network(text: &Bound<'_, PyString>) -> bool {
    targets::parse_urls(&text.to_string_lossy()).is_ok_and(|targets| !targets.iter().all(Target::is_local))
}

/// Return the first timeout in a valid list of URLs, in seconds, or None.
#[pyfunction]
pub(crate) fn urls_timeout(text: &Bound<'_, PyString>) -> Option<f64> {
    let targets = targets::parse_urls(&text.to_string_lossy()).ok()?;
    targets
        .iter()
        .find_map(Target::timeout)
        .map(|timeout| timeout.as_secs_f64())
}
