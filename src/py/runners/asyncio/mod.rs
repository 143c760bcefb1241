//! The native side of `AsyncCache`: calls to servers that run on an event loop and never block it.

pub(crate) mod executor;
pub(crate) mod pending;

use pyo3::prelude::*;

/// Adds this folder's private classes to the native module.
pub(crate) fn add_to(module: &Bound<'_, PyModule>) -> PyResult<()> {
    module.add_class::<executor::LoopExecutor>()?;
    module.add_class::<executor::TurnOutcome>()?;
    module.add_class::<pending::PendingCall>()?;
    Ok(())
}
