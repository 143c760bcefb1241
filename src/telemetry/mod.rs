//! ```text
//!   counters  -->  stats      what was done and how long it took, counted where it happens
//!   events                    what happened, for whoever listens
//!   miss_ratio                what another size would bring, from a sample of the keys
//!   profile                   calls by function and key, for `dccache report`
//! ```
//! What is noted of a cache while it works. It decides nothing.

pub mod counters;
pub mod events;
pub mod miss_ratio;
pub mod near;
pub mod profile;
pub mod servers;
pub mod stats;
