//! The steps of a miss of `get_or_compute` or a memoized function. `_compute/lead.py` is their sequence.
//!
//! ```text
//!   claim the keys  ->  begin their fills  ->  read the stamps  ->  the factory  ->  stage  ->  store  ->  finish
//! ```
//!
//! `fills/` has the steps, for one key or many. `scope.rs` records what a factory uses, and
//! `runner.rs` calls it.

mod claim;
mod code;
pub(crate) mod dependencies;
pub(crate) mod fill;
mod fills;
pub(crate) mod generation_ttls;
mod inner_calls;
mod nested_hits;
mod runner;
mod scope;
mod tags;

pub(crate) use runner::run_sync;
pub(crate) use tags::TagStamp;

use pyo3::prelude::*;

/// Adds this folder's private classes and functions to the native module.
pub(crate) fn add_to(module: &Bound<'_, PyModule>) -> PyResult<()> {
    module.add_class::<claim::Claim>()?;
    module.add_class::<dependencies::DependencyOps>()?;
    module.add_class::<fill::Fill>()?;
    module.add_class::<fill::FillOps>()?;
    module.add_class::<fills::Fills>()?;
    module.add_class::<generation_ttls::GenerationTtls>()?;
    module.add_class::<runner::Raised>()?;
    module.add_class::<scope::PyScope>()?;
    module.add_class::<tags::TagStamp>()?;
    module.add_function(wrap_pyfunction!(code::contest_mark, module)?)?;
    module.add_function(wrap_pyfunction!(code::declare_code, module)?)?;
    module.add_function(wrap_pyfunction!(runner::is_awaitable, module)?)?;
    module.add_function(wrap_pyfunction!(runner::run_sync, module)?)
}
