//! The Python methods of `Cache`, one file per topic. The class itself is defined in `handle.rs`.
//!
//! Each method converts its arguments, calls the engine and converts the result. Its doc comment is its Python docstring.

mod computed;
mod constructors;
mod lifecycle;
mod many;
mod monitoring;
mod reads;
mod snapshots;
mod topology;
mod writes;
