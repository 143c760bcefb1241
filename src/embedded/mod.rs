//! ```text
//!   cluster/    whom to ask, how many, whom to repair
//!      |  requests and replies (protocol/)
//!   runtime/    carries them: by a plain call, or through a simulated network
//!      |
//!   node/       keeps an entry, or refuses it because something newer is known
//! ```
//! The engine of nodes in this process: N bounded memories as one cache.

// `cluster` and `runtime` stay in the docs because `Cache` dereferences to `Cluster<Embedded>`.
pub mod cluster;
#[doc(hidden)]
pub mod gossip;
#[doc(hidden)]
pub mod node;
#[doc(hidden)]
pub mod protocol;
pub mod runtime;
