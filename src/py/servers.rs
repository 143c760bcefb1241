//! ```text
//!   dccache fleet status  ->  look_at_servers      check  ->  check_servers      repair, add, remove  ->  repair_servers
//! ```
//! What the command line needs of a cache on servers beside the methods of `Cache`.

use pyo3::prelude::*;
use pyo3::types::PyDict;

use super::connect::{Arguments, connect};
use super::convert::{self, Given};
use super::errors::raise;
use super::handle::Cache;
use super::runtime::interrupts::watched;
use super::runtime::unwinding::Run;
use super::views::reports::SyncReport;
use crate::remote::client::check::Copies;
use crate::remote::engine::Servers;
use crate::store::{ShouldContinue, Store};

/// A cache on servers for whoever only looks: where there is none it begins
/// none, and it repairs nothing in the background.
///
/// urls, prefix: as for `Cache.connect`. Raises as that, and NoLiveNodeError
/// when no cache has this prefix.
#[pyfunction]
#[pyo3(signature = (urls, *, prefix))]
pub(super) fn look_at_servers(py: Python<'_>, urls: &Bound<'_, PyAny>, prefix: &Bound<'_, PyAny>) -> PyResult<Cache> {
    let plain = "plain".into_pyobject(py)?.into_any();
    let arguments = Arguments {
        replicas: None,
        prefix: Some(prefix),
        near: Given(None),
        staleness: None,
        near_ttl: None,
        timeout: None,
        connect_timeout: Given(None),
        write_quorum: None,
        read_quorum: None,
        remember_removes: None,
        default_ttl: None,
        serializer: None,
        decode: Some(&plain),
        compression: Given(None),
        signing_key: Given(None),
        unsigned: None,
        clock: None,
        read_only: true,
    };
    connect(py, urls, arguments)
}

/// Runs what compares all keys. `progress` is called with how many more hundredths of it are done.
fn with_progress<T: Send>(
    py: Python<'_>,
    cache: &Bound<'_, Cache>,
    progress: Option<&Bound<'_, PyAny>>,
    run: impl FnOnce(&Servers, ShouldContinue<'_>) -> T + Send,
) -> PyResult<T> {
    let servers = cache.get().on_servers()?;
    if let Some(progress) = progress.filter(|progress| !progress.is_callable()) {
        return Err(convert::wrong_type("progress", "a callable or None", progress));
    }
    let (progress, mut told) = (progress.map(|progress| progress.clone().unbind()), 0);
    let mut tell = |py: Python<'_>, done: u32| match &progress {
        Some(progress) if done > told => progress.bind(py).run((done - std::mem::replace(&mut told, done),)).map(drop),
        _ => Ok(()),
    };
    let share = || (servers.progress() * 100.0) as u32;
    // Until it begins, the share is that of one before.
    let mut has_begun = false;
    let watch = |py: Python<'_>| {
        has_begun |= share() < 100;
        if has_begun { tell(py, share()) } else { Ok(()) }
    };
    match watched(py, watch, |go_on| run(servers, go_on)) {
        (_, Some(raised)) => Err(raised),
        (done, None) => tell(py, 100).map(|()| done),
    }
}

/// Compares what all owners of all keys hold, and changes nothing.
///
/// progress: called from time to time with how many more hundredths are
/// done; what it raises ends it.
///
/// Returns a dict: how many keys `agree`, are `missing` on an owner, are
/// `older` on one, or are `unknown`, as an owner did not say; and `named`,
/// at most ten that do not agree: key, which of these, and the servers.
/// Raises CacheError for nodes in this process, ClosedError.
#[pyfunction]
#[pyo3(signature = (cache, *, progress=None))]
pub(super) fn check_servers<'py>(
    py: Python<'py>,
    cache: &Bound<'py, Cache>,
    progress: Option<&Bound<'py, PyAny>>,
) -> PyResult<Bound<'py, PyDict>> {
    const NAMES: [(Copies, &str); 4] = [
        (Copies::Agree, "agree"),
        (Copies::Missing, "missing"),
        (Copies::Older, "older"),
        (Copies::Unknown, "unknown"),
    ];
    let checked = with_progress(py, cache, progress, |servers, go_on| servers.check(go_on))?.map_err(raise)?;
    let report = PyDict::new(py);
    for (copies, name) in NAMES {
        report.set_item(name, checked.count(copies))?;
    }
    let name = |copies: Copies| NAMES.iter().find(|(other, _)| *other == copies).map_or("", |(_, name)| name);
    let named = checked.named.iter().map(|(key, copies, servers)| {
        let servers: Vec<u32> = servers.iter().map(|&server| server.into()).collect();
        (String::from_utf8_lossy(key).into_owned(), name(*copies), servers)
    });
    report.set_item("named", named.collect::<Vec<_>>())?;
    Ok(report)
}

/// Has all servers agree, as `Cache.sync` does.
///
/// progress: as for `check_servers`. Returns and raises as `Cache.sync`, and
/// CacheError for nodes in this process.
#[pyfunction]
#[pyo3(signature = (cache, *, progress=None))]
pub(super) fn repair_servers(
    py: Python<'_>,
    cache: &Bound<'_, Cache>,
    progress: Option<&Bound<'_, PyAny>>,
) -> PyResult<SyncReport> {
    with_progress(py, cache, progress, |servers, go_on| servers.sync(go_on))?.map(SyncReport::from).map_err(raise)
}
