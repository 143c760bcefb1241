//! Telemetry: what a running cache records about itself. It makes no decisions.
//!
//! ```text
//!   counters  -->  stats      operation counts and latencies, counted where they happen
//!   events                    notifications for subscribers
//!   miss_ratio                the estimated hit rate at other sizes, from a sample of the keys
//!   profile                   calls by function and key, for `dccache report`
//! ```

pub mod counters;
pub mod events;
pub mod gauges;
pub mod miss_ratio;
pub mod near;
mod number_map;
pub mod profile;
pub mod servers;
pub mod stats;
