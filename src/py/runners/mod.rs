//! Runs server calls without blocking the thread: on an asyncio event loop, or in a greenlet.

pub(crate) mod asyncio;
pub(crate) mod green;
