//! Ctrl-C during native code. Long operations run without the GIL, in steps of milliseconds, and signals are checked
//! between steps.

use std::sync::Arc;
use std::time::Duration;

use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;

use super::logging;
use super::native::WithoutGil;
use super::unwinding::Run;
use crate::runners::green::{hub_sleep, outside, wait_and_catch};
use dcc_core::store::ShouldContinue;
use dcc_core::system::channel::{RecvTimeoutError, channel};
use dcc_core::system::{signals, stack};

/// A greenlet checks this often whether its thread has connected. A connection over loopback takes about as long.
const CONNECT_POLL_SECONDS: f64 = 0.002;

/// Runs signal handlers, and raises the exception of one. That may have run earlier, inside a log handler.
pub(crate) fn check_signals(py: Python<'_>) -> PyResult<()> {
    logging::take_raised().map_or_else(|| py.check_signals(), Err)
}

/// Runs a long operation without the GIL. Each time it polls its callback, signal handlers run, and an exception from
/// one stops it.
///
/// Returns the operation's result and that exception.
pub(crate) fn with_signals<T: Send>(
    py: Python<'_>,
    run: impl FnOnce(ShouldContinue<'_>) -> T + Send,
) -> (T, Option<PyErr>) {
    let mut raised = None;
    let (result, thrown) = wait_and_catch(py, || run(&mut || outside(|| poll(&mut raised, |_| Ok(())))));
    (result, raised.or(thrown))
}

/// Runs signal handlers and `watch`, and returns whether none has raised.
fn poll(raised: &mut Option<PyErr>, watch: impl FnOnce(Python<'_>) -> PyResult<()>) -> bool {
    // Python code must not run here. Signals are handled by the main thread, which has a large stack.
    if stack::is_on_spare() {
        return true;
    }

    // During shutdown the GIL is unavailable, and no more signals are handled.
    *raised = Python::try_attach(|py| check_signals(py).and_then(|()| watch(py)).err()).flatten();
    raised.is_none()
}

/// Like [`with_signals`], and also calls `watch` at each poll. It blocks all greenlets, so it may open a first connection.
pub(crate) fn with_signals_and_callback<T: Send>(
    py: Python<'_>,
    mut watch: impl FnMut(Python<'_>) -> PyResult<()> + Send,
    run: impl FnOnce(ShouldContinue<'_>) -> T + Send,
) -> (T, Option<PyErr>) {
    let mut raised = None;
    let result = py.without_gil(|| run(&mut || poll(&mut raised, &mut watch)));
    (result, raised)
}

/// Like [`interruptible`], for a first connection, which blocks its thread. A greenlet gives it a thread of its own, and sleeps.
pub(crate) fn connect_interruptibly<T: Send + 'static>(
    py: Python<'_>,
    run: impl FnOnce(ShouldContinue<'_>) -> T + Send + 'static,
) -> PyResult<T> {
    let Some(sleep) = hub_sleep(py)? else {
        let (result, raised) = with_signals_and_callback(py, |_| Ok(()), run);
        return raised.map_or(Ok(result), Err);
    };

    // After an exception in the greenlet, `waiting` is gone. The thread then stops, and drops its result.
    let waiting = Arc::new(());
    let (sender, receiver) = channel();
    let waiter = Arc::downgrade(&waiting);
    signals::spawn("cache-connect", move || {
        sender.send(run(&mut || waiter.strong_count() > 0));
    })?;

    loop {
        match receiver.recv_timeout(Duration::ZERO) {
            Ok(result) => return Ok(result),
            Err(RecvTimeoutError::Timeout) => sleep.run((CONNECT_POLL_SECONDS,))?,
            Err(RecvTimeoutError::Disconnected) => break,
        };
    }

    // A result that a fork has copied belongs to the parent.
    std::mem::forget(receiver);
    Err(PyRuntimeError::new_err(
        "the connecting thread is gone, as after a fork; nothing was connected: connect again",
    ))
}

/// Like [`with_signals`], but discards the result after an exception. For operations with no partial result to report.
pub(crate) fn interruptible<T: Send>(py: Python<'_>, run: impl FnOnce(ShouldContinue<'_>) -> T + Send) -> PyResult<T> {
    match with_signals(py, run) {
        (_, Some(raised)) => Err(raised),
        (result, None) => Ok(result),
    }
}
