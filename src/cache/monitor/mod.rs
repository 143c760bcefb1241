//! ```text
//!   Observe: statistics, gauges, explain, ring          any engine
//!        |                 |
//!        v                 v
//!   metrics.rs: text    report.rs: JSON    page.html: the dashboard
//!        |                 |                   |
//!        +-------> serve.rs: HTTP, one thread, read only <-------+  places.rs: connection limit; hosts.rs: Host check
//! ```
//! The monitoring endpoint: metrics for scrapers, JSON for programs, and the dashboard.
//!
//! Invariant: nothing here changes a cache, affects LRU order, or needs Python's GIL.

mod hosts;
mod in_memory;
mod inherited;
pub mod metrics;
mod places;
mod process;
pub mod report;
pub mod serve;
mod servers;

use std::sync::Arc;

use dcc_core::telemetry::stats::ValueStats;

/// Reads the value statistics from the codec, because nodes do not have them. It must not keep the cluster alive.
pub type Values = Arc<dyn Fn() -> ValueStats + Send + Sync>;
