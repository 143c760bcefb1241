//! Memory accounting: a full node allocates at most 1.25 times the bytes that it counts, its own heaps included.

use std::alloc::{GlobalAlloc, Layout, System};
use std::cell::Cell;
use std::time::Duration;

use dcc_model::key::Key;
use dcc_model::lifetime::Lifetime;
use dcc_model::value::Value;
use dcc_model::version::Timestamp;
use dcc_model::write::Write;
use dcc_node::protocol::version_vector::Incarnation;
use dcc_node::protocol::{Peer, Request};
use dcc_node::storage::Node;

/// The system allocator, with a per-thread count of the bytes in live allocations.
struct Counting;

thread_local! {
    static TAKEN: Cell<i64> = const { Cell::new(0) };
}

/// The size of a glibc malloc chunk: the allocation plus one word, rounded up to 16, at least 32.
fn taken(layout: Layout) -> i64 {
    ((layout.size() + 8 + 15) & !15).max(32) as i64
}

fn count(bytes: i64) {
    // The thread-local is gone while a thread exits.
    let _ = TAKEN.try_with(|taken| taken.set(taken.get() + bytes));
}

// Safety: every call is forwarded unchanged to the system allocator.
unsafe impl GlobalAlloc for Counting {
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        count(taken(layout));
        // Safety: the arguments are forwarded unchanged.
        unsafe { System.alloc(layout) }
    }

    unsafe fn dealloc(&self, pointer: *mut u8, layout: Layout) {
        count(-taken(layout));
        // Safety: the arguments are forwarded unchanged.
        unsafe { System.dealloc(pointer, layout) }
    }
}

#[global_allocator]
static ALLOCATOR: Counting = Counting;

/// The pool size of these nodes' heaps. Pools are memory-mapped, so the allocator does not see them.
const POOL_BYTES: f64 = 64.0 * 1024.0;

/// `expires_at_ms` maps an entry's number to its expiry time.
fn check(name: &str, bytes_max: u64, sizes: &[usize], expires_at_ms: impl Fn(u64) -> Option<u64>) {
    const PARTITIONS: u16 = 16;
    let value = vec![7; sizes.iter().copied().max().unwrap_or(0)];
    let before = TAKEN.with(Cell::get);
    let mut node = Node::new(
        Peer {
            node: 0,
            incarnation: Incarnation::new(1, 0),
        },
        bytes_max,
        PARTITIONS,
    );
    for partition in 0..PARTITIONS {
        node.handle(&Request::Hold {
            partition,
            peers: &[],
            maybe_stale: false,
            serves: true,
        })
        .expect("held");
    }
    let mut written = 0;
    let mut number = 0_usize;
    while written < 3 * bytes_max {
        let size = sizes[number % sizes.len()];
        let key = format!("key {number}");
        let value = Value::new(&value[..size]).expect("valid");
        let lifetime = Lifetime::new(0, expires_at_ms(number as u64).map(Duration::from_millis));
        let key = Key::new(key.as_bytes()).expect("valid");
        let write = Write::put_expiring(key, Timestamp::default(), value, lifetime);
        node.handle(&Request::Write { write, force: false }).expect("room");
        written += 64 + size as u64;
        number += 1;
        if number.is_multiple_of(997) {
            let measured = TAKEN.with(Cell::get) - before + node.bytes_held() as i64;
            let accounted = node.stats().bytes_used as f64;
            // Each of the three heaps may have one spare pool.
            assert!(
                measured as f64 <= 1.25 * accounted + 3.0 * POOL_BYTES,
                "{name}: {measured} bytes allocated, {accounted} counted"
            );
        }
    }
    node.check();
    let measured = (TAKEN.with(Cell::get) - before + node.bytes_held() as i64) as f64;
    let accounted = node.stats().bytes_used as f64;
    assert!(
        measured <= 1.25 * accounted + POOL_BYTES,
        "{name}: {measured} bytes allocated, {accounted} counted"
    );
    assert!(
        accounted >= 0.90 * bytes_max as f64 || sizes.len() == 1,
        "{name}: a full node has {accounted} of {bytes_max}"
    );
}

#[test]
fn allocated_bytes_match_counted_bytes() {
    check("integers", 1 << 20, &[5], |_| None);
    check("100 bytes", 1 << 20, &[104], |_| None);
    check("awkward sizes", 1 << 20, &[0, 9, 25, 57, 121, 1000], |_| None);
    check(
        "many small, then few large",
        1 << 20,
        &[&[8; 3000][..], &[100_000; 20]].concat(),
        |_| None,
    );
    check("large", 8 << 20, &[16 * 1024, 40_000, 200_000], |_| None);
}

#[test]
fn allocated_bytes_match_counted_bytes_with_ttls() {
    check("expiry in insertion order", 1 << 20, &[5], |number| Some(number + 1));
    check("expiry in reverse order", 1 << 20, &[5, 104], |number| {
        Some(1_000_000 - number)
    });
    check("random expiry", 1 << 20, &[5, 104], |number| {
        Some(1 + (number.wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 32))
    });
    check("every third expires", 1 << 20, &[5, 104], |number| {
        number.is_multiple_of(3).then_some(number + 1)
    });
    check("large", 8 << 20, &[16 * 1024, 40_000], |number| Some(number + 1));
}
