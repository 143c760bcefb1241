//! A client for Valkey and Redis that knows nothing of caching: the RESP codec, connections, TLS and URLs.

pub mod codec;
pub mod wire;

// Only a test needs it, and a dependency of tests cannot be optional.
#[cfg(feature = "second-parser")]
use redis as _;
