//! The monitoring endpoint: metrics for scrapers, JSON for programs, and the dashboard.
//!
//! ```text
//!   Observe: statistics, gauges, explain, ring          any engine
//!        |                 |
//!        v                 v
//!   metrics.rs: text    report.rs: JSON    page.html: the dashboard
//!        |                 |                   |
//!        +------------> routes.rs <------------+        hosts.rs: the Host check
//!                          |
//!                       serve.rs: HTTP on one thread    connection_limit.rs, relay.rs
//! ```
//!
//! Invariant: nothing here writes to a cache, or needs Python's GIL.

#![forbid(unsafe_code)]

mod connection_limit;
mod encode;
mod hosts;
mod in_memory;
pub mod metrics;
mod process;
#[doc(hidden)]
pub mod relay;
mod report;
mod routes;
pub mod serve;
mod server_metrics;

use std::sync::Arc;

use dcc_core::telemetry::stats::ValueStats;

/// Reads the value statistics from the codec, because nodes do not have them. It must not keep the cluster alive.
pub type Values = Arc<dyn Fn() -> ValueStats + Send + Sync>;

/// The labels of `dcc_cache_info`. Processes with the same labels share one cache, and report the same servers and keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CacheInfo {
    /// Names the servers.
    pub cache: String,
    /// The prefix of the cache's keys on them.
    pub prefix: String,
    /// `server`, `sentinel`, `cluster` or `fleet`.
    pub kind: &'static str,
}

/// Reads the current [`CacheInfo`], which in-process nodes do not have. It must not keep the cache alive.
pub type Info = Arc<dyn Fn() -> Option<CacheInfo> + Send + Sync>;
