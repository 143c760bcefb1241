//! A client for Valkey and Redis that knows nothing of caching: the RESP codec, connections, TLS and URLs.

pub mod codec;
pub mod wire;
