//! The Python methods of `Cache`, one file per topic. The class itself is defined in `handle.rs`.
//!
//! Each method converts its arguments, calls the engine and converts the result. Its doc comment is its Python docstring.

mod callbacks;
mod computed;
mod constructors;
mod lifecycle;
mod many;
mod monitoring;
mod reads;
mod snapshots;
mod topology;
mod writes;

use pyo3::prelude::*;

/// Adds this folder's private classes to the native module.
pub(crate) fn add_to(module: &Bound<'_, PyModule>) -> PyResult<()> {
    module.add_class::<computed::ComputeOps>()?;
    module.add_function(wrap_pyfunction!(callbacks::set_callbacks, module)?)?;
    reads::remember_native_get(module.py())
}
