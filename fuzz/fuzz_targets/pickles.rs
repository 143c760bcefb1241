//! Fuzzes the Rust API's reader of plain pickles. For any input, its memory and its number of allocations are
//! proportional to the input's length. The fuzzer's one-second timeout catches loops that do not allocate.
//! ```text
//!   bytes  ->  put  ->  get_value as any value, as an ignored value, as a concrete type  ->  a value, or an error
//! ```

#![no_main]

use std::collections::BTreeMap;
use std::sync::OnceLock;

use distributed_consistent_cache::{Cache, Config};
use libfuzzer_sys::fuzz_target;
use measured::{Counting, Taken, measure};
use serde::de::{DeserializeOwned, IgnoredAny};

mod measured;

#[global_allocator]
static ALLOCATOR: Counting = Counting;

/// Fixed overhead: the copy that `get` returns, error messages, and 4 KiB for each open container.
const FREE_TIMES: usize = 64;
const FREE_BYTES: usize = (128 + 8) * 4096;

/// Containers that are opened and closed in sequence each allocate as much again.
const BYTES_PASSED_A_BYTE: usize = 8 * 1024;

/// One pickle byte may be a value, stored once on the stack and once in a list, each with spare capacity.
const BYTES_A_BYTE: usize = 400;

/// A memoized string is copied on each use: in total at most this many times the pickle's size, plus `COPIED_FREE`.
const COPIES_MAX: usize = 64;
const COPIED_FREE: usize = 1 << 20;

fuzz_target!(|bytes: &[u8]| {
    static CACHE: OnceLock<Cache> = OnceLock::new();
    static TIMESTAMP: std::sync::atomic::AtomicU64 = std::sync::atomic::AtomicU64::new(0);
    let cache = CACHE.get_or_init(|| {
        let config = Config::new(1, None).and_then(|config| config.gossip_interval(None));
        Cache::new(config.expect("valid"))
    });
    let timestamp = TIMESTAMP.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
    if !cache.put("key", bytes, timestamp).is_ok_and(|is_newest| is_newest) {
        return;
    }
    read::<serde_pickle::Value>(cache, bytes.len());
    read::<IgnoredAny>(cache, bytes.len());
    read::<BTreeMap<String, Vec<Option<f64>>>>(cache, bytes.len());
    read::<(String, i64, Option<bool>)>(cache, bytes.len());
});

fn read<T: DeserializeOwned>(cache: &Cache, length: usize) {
    // Most inputs are not of this type, which is fine: the call only has to terminate.
    let (read, taken) = measure(|| cache.get_value::<T>("key"));
    let Taken { times, bytes, peak, .. } = taken;
    let is_little = times <= FREE_TIMES + 16 * length
        && peak <= FREE_BYTES + COPIED_FREE + (BYTES_A_BYTE + COPIES_MAX) * length
        && bytes <= FREE_BYTES + 2 * COPIED_FREE + BYTES_PASSED_A_BYTE * length;
    assert!(is_little, "{length} bytes took {taken:?}");
    drop(read);
}
