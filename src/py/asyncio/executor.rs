//! The class `_Conversations`. Its calls are in `awaited.rs`.

use std::sync::Arc;

use pyo3::prelude::*;

use crate::remote::executor::LocalExecutor;

/// Runs the server calls of one event loop. Only the loop's thread may use
/// it.
#[pyclass(frozen, name = "_Conversations", module = "distributed_consistent_cache")]
pub(in crate::py) struct LoopExecutor(pub(in crate::py) Arc<LocalExecutor>);
