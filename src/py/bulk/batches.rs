//! Batching for bulk calls. Each batch runs on all cores without the GIL. Between batches, signals are checked and
//! other Python threads run. An invalid or failed entry stops the call with an error that says how far it got.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use pyo3::prelude::*;
use pyo3::types::{PyIterator, PyString};
use rayon::prelude::*;

use super::stopped::{Call, Since};
use crate::arguments::convert;
use crate::arguments::timestamps::tell_written;
use crate::errors::raise;
use dcc_core::model::error::Error;
use dcc_core::model::hash::KeyHash;
use dcc_core::model::key::Key;
use dcc_core::store::retry::Written;
use dcc_core::store::{Outcome, Store};
use dcc_core::system::workers;

/// Entries per batch. Encoding them takes a fraction of a millisecond, which is how long other threads may wait for the
/// GIL.
pub(crate) const BATCH: usize = 256;

/// How long a call holds the GIL before it yields: short enough to go unnoticed.
pub(crate) const TURN: Duration = Duration::from_millis(1);

/// Smaller batches run on the calling thread, because distributing them costs more than the writes.
pub(crate) const PARALLEL_FROM: usize = 64;

/// The result of a write, or `None` if it was skipped after an earlier failure.
pub(crate) type Tried = Option<Result<Outcome, Error>>;

/// Why a batch ended.
pub(crate) enum Ending {
    /// It is full.
    More,
    /// There are no more entries.
    Last,
    /// An invalid entry, with its key.
    Wrong(PyErr, Py<PyAny>),
    /// The iterable raised an error.
    Source(PyErr),
}

/// Whether a call has finished.
#[derive(PartialEq, Eq)]
pub(crate) enum Ended {
    All,
    NotYet,
}

impl Ending {
    /// Decides after a batch whether the call continues. Checks for Ctrl-C.
    pub(crate) fn go_on(self, py: Python<'_>, call: &Call, done: usize) -> PyResult<Ended> {
        match self {
            Self::Last => Ok(Ended::All),
            Self::Wrong(error, key) => Err(call.at(py, error, done, key.bind(py))),
            Self::Source(error) => Err(call.after(py, error, done)),
            Self::More => py
                .check_signals()
                .map(|()| Ended::NotYet)
                .map_err(|error| call.after(py, error, done)),
        }
    }
}

/// Takes keys until a batch is full.
pub(crate) fn take_keys<'py>(keys: &mut Bound<'py, PyIterator>) -> (Vec<Bound<'py, PyString>>, Ending) {
    let mut batch = Vec::with_capacity(BATCH);
    while batch.len() < BATCH {
        let key = match crate::runtime::unwinding::next(keys) {
            Some(Ok(key)) => key,
            Some(Err(error)) => return (batch, Ending::Source(error)),
            None => return (batch, Ending::Last),
        };
        match convert::text_of_key(key.clone()) {
            Ok(key) => batch.push(key),
            Err(error) => return (batch, Ending::Wrong(error, key.unbind())),
        }
    }
    (batch, Ending::More)
}

pub(crate) fn hashed<'a>(batch: &'a [Bound<'_, PyString>]) -> PyResult<Vec<Key<'a>>> {
    batch.iter().map(|key| convert::key(key)).collect()
}

impl Since {
    /// Counts the outcomes of the entries after a failed one.
    fn of(outcomes: &[Tried]) -> Self {
        let count = |is: fn(&Tried) -> bool| outcomes.iter().filter(|tried| is(tried)).count();
        Self {
            done: count(|tried| matches!(tried, Some(Ok(_)))),
            unsure: count(|tried| matches!(tried, Some(Err(Error::Quorum { .. })))),
        }
    }
}

/// Warns about the rejected writes of a batch on servers. Returns an outcome for each key, and the first warning that is an error.
pub(crate) fn outcomes_of(
    py: Python<'_>,
    store: &dyn Store,
    keys: &[Bound<'_, PyString>],
    results: Vec<Result<Written, Error>>,
) -> (Vec<Tried>, PyResult<()>) {
    let mut warned = Ok(());
    for (key, written) in keys.iter().zip(&results) {
        if let Ok(written @ (_, Some(_))) = written {
            warned = warned.and(convert::key(key).and_then(|key| tell_written(py, store, key, written)));
        }
    }
    let mut outcomes: Vec<Tried> = results
        .into_iter()
        .map(|of| Some(of.map(|(tried, _)| tried.outcome)))
        .collect();
    outcomes.resize_with(keys.len(), || None);
    (outcomes, warned)
}

/// Passes each outcome of a batch to `done`, in order. The first failure raises an error that says how far the call
/// got.
pub(crate) fn check_all<'a, 'py: 'a>(
    py: Python<'py>,
    call: &Call,
    outcomes: Vec<Tried>,
    before: usize,
    key: impl Fn(usize) -> &'a Bound<'py, PyAny>,
    mut done: impl FnMut(usize, Outcome) -> PyResult<()>,
) -> PyResult<()> {
    let failed = outcomes
        .iter()
        .position(|tried| !matches!(tried, Some(Ok(_))))
        .map(|at| Since::of(&outcomes[at + 1..]));
    for (at, tried) in outcomes.into_iter().enumerate() {
        match tried {
            Some(Ok(outcome)) => done(at, outcome).map_err(|error| call.after(py, error, before + at))?,
            Some(Err(error)) => {
                let is_half_done = matches!(error, Error::Quorum { .. });
                let error = raise(error);
                let since = failed.unwrap_or_default();
                return Err(match since {
                    Since::NOTHING if !is_half_done => call.at(py, error, before + at, key(at)),
                    since => call.half_done(py, error, before + at, since, key(at)),
                });
            }
            // Only entries after a failed one are skipped.
            None => {}
        }
    }
    Ok(())
}

/// Runs `run` for each entry, on all cores if there are many. Entries with the same key run in order on one core,
/// because order breaks ties between writes. Each core reuses one buffer. No entry starts after an earlier one has
/// failed, and all entries before the failed one are completed.
pub(crate) fn each<T: Sync>(
    of: &[T],
    hash: impl Fn(&T) -> KeyHash + Sync,
    run: impl Fn(&T, &mut Vec<u8>) -> Result<Outcome, Error> + Sync,
) -> Vec<Tried> {
    let failed = AtomicUsize::new(usize::MAX);
    let try_it = |at: usize, buffer: &mut Vec<u8>| {
        let tried = (at < failed.load(Ordering::Relaxed)).then(|| run(&of[at], buffer));
        if let Some(Err(_)) = tried {
            failed.fetch_min(at, Ordering::Relaxed);
        }
        tried
    };
    if of.len() < PARALLEL_FROM {
        let mut buffer = Vec::new();
        return (0..of.len()).map(|at| try_it(at, &mut buffer)).collect();
    }
    let shares = workers::divide(|| {
        let count = rayon::current_num_threads() as u64;
        let share = |share: u64| {
            let mut buffer = Vec::new();
            let own = of.iter().enumerate().filter(|(_, one)| hash(one).0 % count == share);
            own.map(|(at, _)| (at, try_it(at, &mut buffer))).collect::<Vec<_>>()
        };
        (0..count).into_par_iter().map(share).collect::<Vec<_>>()
    });
    // Every entry belongs to exactly one share.
    let mut outcomes: Vec<Tried> = of.iter().map(|_| None).collect();
    shares
        .into_iter()
        .flatten()
        .for_each(|(at, tried)| outcomes[at] = tried);
    outcomes
}
