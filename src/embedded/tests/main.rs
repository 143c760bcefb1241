//! Integration tests of this crate, one file per subject.

#![allow(clippy::disallowed_methods, reason = "only the product must survive a fork")]

mod agreement;
mod audits;
mod convergence;
mod deferred_compression;
mod lock_waits;
mod metadata_overflow;
mod node_operations;
mod operations;
mod recency;
mod repair_evictions;
mod replication;
mod replication_faults;
mod resize_quorums;
mod single_node;
mod spare_copies;
mod unique_dots;
mod write_times;
