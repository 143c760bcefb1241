//! Functions for `dccache fleet` that `Cache` has no method for. `status` uses `look_at_servers`, `check` uses
//! `check_servers`, and `repair`, `add` and `remove` use `repair_servers`. `dccache report` uses `list_caches` and
//! `survey_servers`.

use pyo3::prelude::*;
use pyo3::types::{IntoPyDict, PyDict};

use crate::arguments::connect::{Arguments, connect, parse_options, parse_url_texts};
use crate::arguments::convert::{self, Given};
use crate::cache::Cache;
use crate::errors::{raise, raise_with_message};
use crate::runtime::interrupts::{interruptible, with_signals_and_callback};
use crate::runtime::native::WithoutGil;
use crate::runtime::once;
use crate::runtime::unwinding::Run;
use crate::views::reports::SyncReport;
use dcc_core::store::{ShouldContinue, Store};
use dcc_core::system::block_on::block_on;
use dcc_model::call_keys;
use dcc_model::error::Error;
use dcc_remote::client::check::Copies;
use dcc_remote::connect::Purpose;
use dcc_remote::engine::Servers;
use dcc_remote::protocol::member::Consent;
use dcc_remote::reports::hidden_keys::HiddenKind;
use dcc_remote::reports::shortfalls::warn_of_settings;
use dcc_remote::targets::{Target, parse_urls};

/// No caller waits for a repair, so it can be patient with a busy server. It stays well below the repair lease.
const REPAIR_TIMEOUT_SECONDS: f64 = 1.0;

/// Connects read-only: it creates no cache where none exists, and runs no
/// background repair.
///
/// urls, prefix: as for `Cache.connect`. Raises as that does, and
/// NoLiveNodeError if no cache has this prefix.
#[pyfunction]
#[pyo3(signature = (urls, *, prefix))]
pub(crate) fn look_at_servers(py: Python<'_>, urls: &Bound<'_, PyAny>, prefix: &Bound<'_, PyAny>) -> PyResult<Cache> {
    let plain = "plain".into_pyobject(py)?.into_any();
    connect(
        py,
        urls,
        default_arguments(Some(prefix), Some(&plain), Purpose::Monitoring),
    )
}

/// A client without a near cache or a report, whose connections do not keep the servers of a local cache running.
pub(crate) fn connect_for_repair(
    urls: &Bound<'_, PyAny>,
    prefix: &Bound<'_, PyAny>,
    replicas: Option<&Bound<'_, PyAny>>,
) -> PyResult<Cache> {
    let py = urls.py();
    let plain = "plain".into_pyobject(py)?.into_any();
    let timeout = REPAIR_TIMEOUT_SECONDS.into_pyobject(py)?.into_any();
    let none = || Given(Some(py.None().into_bound(py)));

    let arguments = Arguments {
        replicas,
        timeout: Some(&timeout),
        near: none(),
        report_interval: none(),
        ..default_arguments(Some(prefix), Some(&plain), Purpose::Repair)
    };
    connect(py, urls, arguments)
}

/// Runs a change of the members without the GIL, and explains its failure.
pub(crate) fn change_members<T: Send>(
    py: Python<'_>,
    cache: &Cache,
    force: bool,
    change: impl FnOnce(&Servers, Consent) -> Result<T, Error> + Send,
) -> PyResult<T> {
    let servers = cache.on_servers()?;
    let consent = if force { Consent::Force } else { Consent::Majority };

    py.without_gil(|| change(servers, consent)).map_err(|error| {
        let message = servers.explain_failed_change(&error);
        raise_with_message(error, message)
    })
}

fn default_arguments<'a, 'py>(
    prefix: Option<&'a Bound<'py, PyAny>>,
    decode: Option<&'a Bound<'py, PyAny>>,
    purpose: Purpose,
) -> Arguments<'a, 'py> {
    Arguments {
        replicas: None,
        prefix,
        near: Given(None),
        staleness: None,
        near_ttl: None,
        near_adaptive: None,
        timeout: None,
        connect_timeout: Given(None),
        write_quorum: None,
        read_quorum: None,
        remember_removes: None,
        default_ttl: None,
        serializer: None,
        decode,
        compression: Given(None),
        signing_key: Given(None),
        unsigned: None,
        clock: None,
        credentials: None,
        on_data_loss: None,
        copy: None,
        guard_sets: None,
        report_interval: Given(None),
        report_keys: None,
        purpose,
    }
}

/// Scans the servers for caches, and returns their prefixes.
///
/// urls: as for `Cache.connect`. Raises ValueError for an invalid URL, and
/// NoLiveNodeError if no server can be scanned.
#[pyfunction]
pub(crate) fn list_caches(py: Python<'_>, urls: &Bound<'_, PyAny>) -> PyResult<Vec<String>> {
    let targets = parse_targets(urls)?;
    interruptible(py, |should_continue| Servers::list_caches(&targets, should_continue))?.map_err(raise)
}

/// Like `list_caches`, but looks only at the first keys of a large server.
#[pyfunction]
pub(crate) fn _sample_caches(py: Python<'_>, urls: &Bound<'_, PyAny>) -> PyResult<Vec<String>> {
    let targets = parse_targets(urls)?;
    interruptible(py, |should_continue| Servers::sample_caches(&targets, should_continue))?.map_err(raise)
}

/// Returns the databases in which a server that answers has keys.
#[pyfunction]
pub(crate) fn _list_databases(py: Python<'_>, urls: &Bound<'_, PyAny>) -> PyResult<Vec<u32>> {
    let targets = parse_targets(urls)?;
    interruptible(py, |_| Servers::list_databases(&targets))?.map_err(raise)
}

/// Warns if these arguments of `Cache.connect` give less than they say, and
/// returns the replicas that they ask for. Makes no connection.
#[pyfunction]
pub(crate) fn _review_settings(urls: &Bound<'_, PyAny>, options: &Bound<'_, PyDict>) -> PyResult<Option<u8>> {
    let given = |name| PyResult::Ok(options.get_item(name)?.filter(|value| !value.is_none()));
    let prefix = given("prefix")?;
    let replicas = given("replicas")?;
    let write_quorum = given("write_quorum")?;
    let read_quorum = given("read_quorum")?;
    let arguments = Arguments {
        replicas: replicas.as_ref(),
        write_quorum: write_quorum.as_ref(),
        read_quorum: read_quorum.as_ref(),
        near: Given(options.get_item("near")?),
        ..default_arguments(prefix.as_ref(), None, Purpose::Application)
    };

    let targets = parse_targets(urls)?;
    let options = parse_options(targets.len(), &targets, arguments)?;
    warn_of_settings(&targets, &options);
    Ok(options.replicas)
}

fn parse_targets(urls: &Bound<'_, PyAny>) -> PyResult<Vec<Target>> {
    let lists: Result<Vec<_>, _> = parse_url_texts(urls)?.iter().map(|url| parse_urls(url)).collect();
    let lists = lists.map_err(|why| raise(Error::Url { why: why.to_string() }))?;
    Ok(lists.concat())
}

/// A summary as a process has published it.
#[derive(PartialEq, Eq, Hash)]
#[pyclass(
    frozen,
    eq,
    hash,
    get_all,
    name = "_StoredSummary",
    module = "distributed_consistent_cache"
)]
pub(crate) struct PublishedSummary {
    /// The number of the period that it covers.
    period: u64,
    /// The id of the process.
    process: Vec<u8>,
    /// Its unchecked bytes.
    data: Vec<u8>,
}

/// Reads the summaries that the processes of a cache have published.
///
/// Returns a dict: `prefix`; `since_ms` and `time_ms`, the time that they
/// cover; `info`, each server's INFO text by its id; and `summaries`.
///
/// Raises CacheError for an in-process cache, and ClosedError.
#[pyfunction]
pub(crate) fn survey_servers<'py>(py: Python<'py>, cache: &Bound<'py, Cache>) -> PyResult<Bound<'py, PyDict>> {
    let servers = cache.get().on_servers()?;
    let survey = interruptible(py, |should_continue| servers.survey(should_continue))?.map_err(raise)?;
    let summaries = survey
        .summaries
        .into_iter()
        .map(|(period, process, data)| PublishedSummary { period, process, data });

    let found = PyDict::new(py);
    found.set_item("summaries", summaries.collect::<Vec<_>>())?;
    found.set_item("prefix", survey.prefix)?;
    found.set_item("since_ms", survey.since_ms)?;
    found.set_item("time_ms", survey.time_ms)?;
    found.set_item("info", survey.info.into_py_dict(py)?)?;
    Ok(found)
}

/// An estimate for one kind of hidden key.
#[derive(IntoPyObject)]
#[pyo3(crate = "once::fork_safe")]
pub(crate) struct HiddenKeys {
    kind: &'static str,
    keys: u64,
    bytes: u64,
}

/// Estimates the hidden keys on the servers, by kind. Returns None if a server
/// gives no sample. Raises as `survey_servers` does.
#[pyfunction]
pub(crate) fn _hidden_keys(py: Python<'_>, cache: &Cache) -> PyResult<Option<[HiddenKeys; 3]>> {
    let servers = cache.on_servers()?;
    let Some(usage) = interruptible(py, |_| block_on(servers.hidden_keys()))? else {
        return Ok(None);
    };

    let row = |kind, name| {
        let usage = usage.get(&kind).copied().unwrap_or_default();
        HiddenKeys {
            kind: name,
            keys: usage.keys.round() as u64,
            bytes: usage.bytes as u64,
        }
    };
    Ok(Some([
        row(HiddenKind::GenerationKey, "generation_keys"),
        row(HiddenKind::Delete, "deletes"),
        row(HiddenKind::Other, "other"),
    ]))
}

/// Runs an operation that compares all keys. `progress` receives each increase in percentage points.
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

    let progress = progress.map(|progress| progress.clone().unbind());
    let mut reported = 0;
    let mut report_progress = |py: Python<'_>, done: u32| match &progress {
        Some(progress) if done > reported => {
            let increase = done - reported;
            reported = done;
            progress.bind(py).run((increase,)).map(drop)
        }
        _ => Ok(()),
    };

    let percent = || (servers.progress() * 100.0) as u32;
    // Until the operation starts, the progress is that of the previous one.
    let mut has_begun = false;
    let watch = |py: Python<'_>| {
        has_begun |= percent() < 100;
        if has_begun {
            report_progress(py, percent())
        } else {
            Ok(())
        }
    };

    match with_signals_and_callback(py, watch, |should_continue| run(servers, should_continue)) {
        (_, Some(raised)) => Err(raised),
        (done, None) => report_progress(py, 100).map(|()| done),
    }
}

/// Compares the replicas of all keys without changing them.
///
/// progress: called periodically with the percentage points completed since
/// its last call. An exception from it stops the check.
///
/// Returns a dict that counts the keys that `agree`, are `missing` on an
/// owner, are `older` on one, or are `unknown` because an owner did not
/// respond. `named` lists up to ten keys that do not agree, each as a dict:
/// the `key`, the category that it `is` in, and the servers that it is `on`.
///
/// Raises CacheError for an in-process cache, and ClosedError.
#[pyfunction]
#[pyo3(signature = (cache, *, progress=None))]
pub(crate) fn check_servers<'py>(
    py: Python<'py>,
    cache: &Bound<'py, Cache>,
    progress: Option<&Bound<'py, PyAny>>,
) -> PyResult<Bound<'py, PyDict>> {
    let name = |category| match category {
        Copies::Agree => "agree",
        Copies::Missing => "missing",
        Copies::Older => "older",
        Copies::Unknown => "unknown",
    };
    let checked = with_progress(py, cache, progress, |servers, should_continue| {
        servers.check(should_continue)
    })?
    .map_err(raise)?;

    let report = PyDict::new(py);
    for category in [Copies::Agree, Copies::Missing, Copies::Older, Copies::Unknown] {
        report.set_item(name(category), checked.count(category))?;
    }

    let mut samples = Vec::new();
    for (key, category, servers) in &checked.named {
        let servers: Vec<u32> = servers.iter().map(|&server| server.into()).collect();
        let sample = PyDict::new(py);
        sample.set_item("key", call_keys::mask(&String::from_utf8_lossy(key)))?;
        sample.set_item("is", name(*category))?;
        sample.set_item("on", servers)?;
        samples.push(sample);
    }
    report.set_item("named", samples)?;
    Ok(report)
}

/// Reconciles all servers, as `Cache.sync` does.
///
/// progress: as for `check_servers`. Returns and raises as `Cache.sync`
/// does, and raises CacheError for an in-process cache.
#[pyfunction]
#[pyo3(signature = (cache, *, progress=None))]
pub(crate) fn repair_servers(
    py: Python<'_>,
    cache: &Bound<'_, Cache>,
    progress: Option<&Bound<'_, PyAny>>,
) -> PyResult<SyncReport> {
    with_progress(py, cache, progress, |servers, should_continue| {
        servers.sync(should_continue)
    })?
    .map(SyncReport::from)
    .map_err(raise)
}
