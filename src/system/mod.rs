//! ```text
//!   memory     heap: of one owner, in pools    shared: large values, read while their node goes on
//!              mapped: long pieces of their own     shortage: what happens when there is none
//!   threads    lock: what survives a fork      fork: what a child finds      workers: who does bulk work
//!              signals: for threads of the program only
//!              stripes: per-thread state    read_mostly: parallel reads of an LRU cache
//! ```
//! What the operating system gives, as a cache needs it.

pub mod block_on;
pub mod fork;
pub mod heap;
pub mod lock;
pub mod mapped;
pub mod read_mostly;
pub mod shared;
pub mod shortage;
pub mod signals;
pub mod stripes;
pub mod warn_once;
pub mod workers;
