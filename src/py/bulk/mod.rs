//! Bulk calls: `get_many`, `put_many` and `remove_many`. They work in batches and report where they stopped after an error.

pub(super) mod batches;
pub(super) mod get_many;
pub(super) mod put_many;
pub(super) mod remove_many;
pub(super) mod stopped;
mod unreached;
