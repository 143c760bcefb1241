//! The hit path: from a key, or the arguments of a memoized call, to the cached object.

pub(crate) mod generations;
pub(crate) mod hot;
pub(crate) mod key_text;
pub(crate) mod lookup;
pub(crate) mod memo;
pub(crate) mod namespace;
pub(crate) mod read_through;
mod transactions;
