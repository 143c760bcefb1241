//! Bulk calls: `get_many`, `put_many` and `remove_many`. They work in batches and report where they stopped after an error.

pub(crate) mod batches;
pub(crate) mod get_many;
pub(crate) mod key_iterator;
pub(crate) mod keys;
pub(crate) mod put_many;
pub(crate) mod remove_many;
pub(crate) mod stopped;
mod unreached;
