//! ```text
//!   keys, items  ->  a batch  ->  done by all cores without the GIL  ->  signals, others' turn  ->  the next batch
//!                                      one failed, or is wrong: the error says how far the call came
//! ```
//! What calls with many entries have in common. Between two batches other Python threads have their turn.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use pyo3::prelude::*;
use pyo3::types::{PyIterator, PyString};
use rayon::prelude::*;

use super::stopped::{Call, Since};
use crate::model::error::Error;
use crate::model::hash::KeyHash;
use crate::model::key::Key;
use crate::py::convert;
use crate::py::errors::raise;
use crate::store::Outcome;
use crate::system::workers;

/// Entries of a batch: encoding them takes a small part of a millisecond, which is as long as others may wait for the GIL.
pub(in crate::py) const BATCH: usize = 256;

/// The GIL is held for so long before others have their turn: as long as they may wait unnoticed.
pub(in crate::py) const TURN: Duration = Duration::from_millis(1);

/// Fewer writes than this are done by the calling thread: handing out work costs more than they do.
pub(in crate::py) const PARALLEL_FROM: usize = 64;

/// What became of a write; nothing when one before it failed, and it was not tried.
pub(in crate::py) type Tried = Option<Result<Outcome, Error>>;

/// Why a batch ended.
pub(in crate::py) enum Ending {
    /// It is full.
    More,
    /// There are no more entries.
    Last,
    /// An entry that is wrong, and its key.
    Wrong(PyErr, Py<PyAny>),
    /// What the entries come from failed.
    Source(PyErr),
}

/// Whether a call is over.
#[derive(PartialEq, Eq)]
pub(in crate::py) enum Ended {
    All,
    NotYet,
}

impl Ending {
    /// Once the batch is done. Ctrl-C is heard here.
    pub(in crate::py) fn go_on(self, py: Python<'_>, call: &Call, done: usize) -> PyResult<Ended> {
        match self {
            Self::Last => Ok(Ended::All),
            Self::Wrong(error, key) => Err(call.at(py, error, done, key.bind(py))),
            Self::Source(error) => Err(call.after(py, error, done)),
            Self::More => py.check_signals().map(|()| Ended::NotYet).map_err(|error| call.after(py, error, done)),
        }
    }
}

/// Takes keys until a batch is full.
pub(in crate::py) fn take_keys<'py>(keys: &mut Bound<'py, PyIterator>) -> (Vec<Bound<'py, PyString>>, Ending) {
    let mut batch = Vec::with_capacity(BATCH);
    while batch.len() < BATCH {
        let key = match crate::py::runtime::unwinding::next(keys) {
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

pub(in crate::py) fn hashed<'a>(batch: &'a [Bound<'_, PyString>]) -> PyResult<Vec<Key<'a>>> {
    batch.iter().map(|key| convert::key(key)).collect()
}

impl Since {
    /// What became of the entries after one that failed.
    fn of(outcomes: &[Tried]) -> Self {
        let count = |is: fn(&Tried) -> bool| outcomes.iter().filter(|tried| is(tried)).count();
        Self {
            done: count(|tried| matches!(tried, Some(Ok(_)))),
            unsure: count(|tried| matches!(tried, Some(Err(Error::Quorum { .. })))),
        }
    }
}

/// Hands over what became of each of a batch, in their order; the first that failed ends it, and says how far it came.
pub(in crate::py) fn check_all<'a, 'py: 'a>(
    py: Python<'py>,
    call: &Call,
    outcomes: Vec<Tried>,
    before: usize,
    key: impl Fn(usize) -> &'a Bound<'py, PyAny>,
    mut done: impl FnMut(usize, Outcome) -> PyResult<()>,
) -> PyResult<()> {
    let failed =
        outcomes.iter().position(|tried| !matches!(tried, Some(Ok(_)))).map(|at| Since::of(&outcomes[at + 1..]));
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
            // Those before one that failed were tried.
            None => {}
        }
    }
    Ok(())
}

/// Does it for each, by all cores when there are many. What is of one key is done in its order, which decides between two
/// writes: one core has all of it. Each core has a buffer of its own, which it uses again and again. None is begun after
/// one before it failed; all before that one are done.
pub(in crate::py) fn each<T: Sync>(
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
    // Each was in one share.
    let mut outcomes: Vec<Tried> = of.iter().map(|_| None).collect();
    shares.into_iter().flatten().for_each(|(at, tried)| outcomes[at] = tried);
    outcomes
}
