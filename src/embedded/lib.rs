//! The in-process engine: N nodes of bounded memory that act as one replicated cache.
//! ```text
//!   cluster/    replica selection, quorums, repair
//!      |  requests and replies (protocol/)
//!   runtime/    delivers them: by a plain call, or through a simulated network
//!      |
//!   node/       stores an entry, or rejects it because a newer version is known
//! ```

// `cluster` and `runtime` stay in the docs because `Cache` dereferences to `Cluster<Embedded>`.
pub mod cluster;
mod gossip;
#[doc(hidden)]
pub mod node;
#[doc(hidden)]
pub mod protocol;
pub mod runtime;
