//! One binding per operation, for threads, greenlets and event loops. A binding converts its arguments, has a `Caller` run the
//! operation of the engine, and converts the result. The public methods in `cache/` pass no executor; `AsyncCache` passes its loop's.

mod batches;
pub(crate) mod caller;
mod edits;
mod get;
mod guarded_set;
pub(crate) mod nodes;
mod put;
mod remove;
