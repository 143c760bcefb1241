//! The native side of `AsyncCache`: calls to servers that run on an event loop and never block it.

pub(crate) mod answer;
pub(crate) mod executor;
