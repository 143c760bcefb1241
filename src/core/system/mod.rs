//! Operating-system facilities for the cache: memory, locks, threads, signals and fork.
//! ```text
//!   memory     heap: a node's own allocator    shared: large values, read without the node's lock
//!              mapped: large allocations by mmap    shortage: out-of-memory handling
//!   threads    lock: fork-safe locks    fork: the fork handlers    workers: the pool for bulk work
//!              signals: blocked in the cache's threads    stack: a spare stack for small threads    parker: one wait
//!              stripes: per-thread state    read_mostly: parallel reads of an LRU cache
//! ```

pub mod block_on;
pub mod close_on_fork;
pub mod fork;
pub mod heap;
pub mod lock;
pub mod mapped;
pub mod parker;
pub mod read_mostly;
pub mod shared;
pub mod shortage;
pub mod signals;
pub mod stack;
pub mod stripes;
pub mod warn_once;
pub mod workers;
