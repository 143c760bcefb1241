//! Operating-system facilities for the cache: memory, locks, threads, signals and fork.
//! ```text
//!   memory     heap: a node's own allocator    shared: large values, read without the node's lock
//!              mapped: large allocations by mmap    out_of_memory: the reserve, and fallible allocation
//!              prefetch: loads that do not wait
//!   threads    lock: fork-safe locks    workers: the pool for bulk work    block_on: futures without a runtime
//!              signals: blocked in the cache's threads    stack: a spare stack for small threads    parker: one wait
//!              stripes: per-thread state    read_mostly: parallel reads of an LRU cache
//!              short_call: waits of a thread that holds the GIL    channel: fork-safe messages
//!   logging    warn_once: one record for each text    deferred_logs: no handlers under a lock
//!   exit       termination: postpones SIGTERM
//!   fork       fork: the handlers    close_on_fork: sockets that a child must not keep
//! ```

pub mod block_on;
pub mod channel;
pub mod close_on_fork;
pub mod deferred_logs;
pub mod fork;
pub mod heap;
pub mod lock;
mod mapped;
pub mod out_of_memory;
pub mod parker;
pub mod prefetch;
pub mod read_mostly;
pub mod shared;
pub mod short_call;
pub mod signals;
pub mod stack;
pub mod stripes;
#[cfg(unix)]
pub mod termination;
pub mod warn_once;
pub mod workers;
