//! Ctrl-C during native code. Long operations run without the GIL, in steps of milliseconds, and signals are checked
//! between steps.

use pyo3::prelude::*;

use crate::py::green::{outside, wait_and_catch};
use crate::store::ShouldContinue;

/// Runs a long operation without the GIL. Each time it polls its callback, signal handlers run, and an exception from
/// one stops it.
///
/// Returns the operation's result and that exception.
pub(in crate::py) fn with_signals<T: Send>(
    py: Python<'_>,
    run: impl FnOnce(ShouldContinue<'_>) -> T + Send,
) -> (T, Option<PyErr>) {
    let mut raised = None;
    let (done, thrown) = wait_and_catch(py, || run(&mut || outside(|| poll(&mut raised, |_| Ok(())))));
    (done, raised.or(thrown))
}

/// Runs signal handlers and `watch`, and returns whether none has raised.
fn poll(raised: &mut Option<PyErr>, watch: impl FnOnce(Python<'_>) -> PyResult<()>) -> bool {
    // During shutdown the GIL is unavailable, and no more signals are handled.
    *raised = Python::try_attach(|py| py.check_signals().and_then(|()| watch(py)).err()).flatten();
    raised.is_none()
}

/// Like [`with_signals`], and also calls `watch` at each poll. It blocks all greenlets, so it may open a first connection.
pub(in crate::py) fn watched<T: Send>(
    py: Python<'_>,
    mut watch: impl FnMut(Python<'_>) -> PyResult<()> + Send,
    run: impl FnOnce(ShouldContinue<'_>) -> T + Send,
) -> (T, Option<PyErr>) {
    let mut raised = None;
    let done = py.detach(|| run(&mut || poll(&mut raised, &mut watch)));
    (done, raised)
}

/// Like [`with_signals`], but discards the result after an exception. For operations with no partial result to report.
pub(in crate::py) fn interruptible<T: Send>(
    py: Python<'_>,
    run: impl FnOnce(ShouldContinue<'_>) -> T + Send,
) -> PyResult<T> {
    match with_signals(py, run) {
        (_, Some(raised)) => Err(raised),
        (done, None) => Ok(done),
    }
}
