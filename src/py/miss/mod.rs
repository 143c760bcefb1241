//! The usual miss of `get_or_compute` and memoized functions: one caller computes one key, and nothing interferes.
//!
//! ```text
//!   claim the key  ->  begin its fill  ->  enter  ->  the factory  ->  stage  ->  end the fill  ->  finish
//!        |                                   |                           |                            |
//!        +-----------------------------------+---- anything else --------+----------------------------+
//!                                          `Computation` in _compute/computation.py continues from there
//! ```
//!
//! It shares the single-flight queues, the scopes and the fills with that class. A nested call takes the same steps: it stamps its
//! key in the outer scope before its factory runs, and passes its stamps on once its value is stored.
//!
//! Invariant: a value is staged here only with all that its factory and its serialization have used. A cache that tracks
//! transactions has another class, and never gets here.
//!
//! Invariant: no user code runs twice. `Computation` is given the outcomes of the factory and of the serialization.

mod blocking;
pub(crate) mod dependencies;
pub(crate) mod fill;
mod inner_calls;
mod lead;
mod placeholder;
mod recipe;
mod scope;
mod tags;

pub(crate) use blocking::{BlockingMiss, CallTags, MissOutcome};
pub(crate) use recipe::Recipe;
pub(crate) use tags::{TagStamp, plain_tags};

use pyo3::prelude::*;

/// Adds this folder's private classes to the native module.
pub(crate) fn add_to(module: &Bound<'_, PyModule>) -> PyResult<()> {
    module.add_class::<dependencies::DependencyOps>()?;
    module.add_class::<dependencies::GenerationKeyHold>()?;
    module.add_class::<scope::PyScope>()?;
    module.add_class::<fill::Fill>()?;
    module.add_class::<fill::FillOps>()?;
    module.add_class::<lead::MissLeader>()?;
    module.add_class::<tags::TagStamp>()?;
    module.add_class::<placeholder::Placeholder>()?;
    module.add_class::<recipe::MissRuntime>()?;
    module.add_class::<Recipe>()?;
    Ok(())
}
