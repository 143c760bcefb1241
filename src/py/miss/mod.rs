//! The usual miss of `get_or_compute` and memoized functions: one caller computes one key, and nothing interferes.
//!
//! ```text
//!   claim the key  ->  begin its fill  ->  enter  ->  the factory  ->  stage  ->  end the fill  ->  finish
//!        |                                   |                           |                            |
//!        +-----------------------------------+---- anything else --------+----------------------------+
//!                                          `Computation` in _compute/computation.py continues from there
//! ```
//!
//! It shares the single-flight queues, the context variables and the fills with that class, but does not make its Python objects. A
//! follower or a nested call makes them when it meets the `_MissPlaceholder` that stands in for them, much as a JIT compiler deoptimizes.
//!
//! Invariant: a value is staged here only if no such object was made before its serialization ended. So it depends on nothing but its
//! own tags. A cache that tracks transactions has another class, and never gets here.
//!
//! Invariant: no user code runs twice. `Computation` is given the outcomes of the factory and of the serialization.

mod blocking;
pub(crate) mod dependencies;
pub(crate) mod fill;
mod lead;
mod placeholder;
mod recipe;

pub(crate) use blocking::{BlockingMiss, MissOutcome};
pub(crate) use recipe::Recipe;

use pyo3::prelude::*;

/// Adds this folder's private classes to the native module.
pub(crate) fn add_to(module: &Bound<'_, PyModule>) -> PyResult<()> {
    module.add_class::<dependencies::DependencyOps>()?;
    module.add_class::<dependencies::GenerationKeyHold>()?;
    module.add_class::<dependencies::ValueInfo>()?;
    module.add_class::<fill::Fill>()?;
    module.add_class::<fill::FillOps>()?;
    module.add_class::<lead::MissLeader>()?;
    module.add_class::<lead::TagStamp>()?;
    module.add_class::<placeholder::Placeholder>()?;
    module.add_class::<recipe::ContextMethods>()?;
    module.add_class::<recipe::Extension>()?;
    module.add_class::<recipe::MissRuntime>()?;
    module.add_class::<Recipe>()?;
    Ok(())
}
