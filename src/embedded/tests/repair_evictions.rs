//! What a repair or a backfill may evict from a full node.

use dcc_node::protocol::Request;
use dcc_node::protocol::item::Item;
use dcc_node::protocol::recency::UseTime;
use dcc_node::protocol::version_vector::Dot;

use crate::single_node::{SMALL, is_live_at, key, known, node, peer_of, pull, put, write};

#[test]
fn repair_evicts_only_entries_that_were_used_before_it() {
    let sender = peer_of(2, 1);
    let mut full = node(peer_of(1, 0), SMALL, &[sender]);
    for number in 0..40 {
        write(&mut full, put(&format!("key {number}"), &[7; 2000], number));
    }
    assert!(full.stats().evictions > 0);

    for (counter, name, last_use, is_kept) in [(1, "idle", UseTime(1), false), (2, "recent", full.use_clock(), true)] {
        let evictions = full.stats().evictions;
        let dot = Dot {
            incarnation: sender.incarnation,
            counter,
        };
        let item = Item::of_write(&put(name, &[7; 4000], 100 + counter), dot);

        let request = Request::Update {
            from: sender,
            item,
            stable_upto: counter,
            last_use: Some(last_use),
            view_number: 0,
        };
        full.handle(&request).expect("answered");

        assert_eq!(known(&mut full, name).is_live(), is_kept, "{name}");
        assert_eq!(full.stats().evictions > evictions, is_kept, "{name}");
    }
}

#[test]
fn backfill_that_evicts_past_the_last_spare_copy_still_stores_its_entry() {
    let [first, second] = [0, 1].map(|node| peer_of(1, node));
    let mut small = node(first, SMALL, &[second]);
    let mut large = node(second, 64 * SMALL, &[first]);
    write(&mut large, put("wanted", &[7; 3_000], 1));
    assert!(pull(&mut small, &mut large) && small.discard(key("wanted")));

    for number in 0..40 {
        write(&mut small, put(&format!("key {number}"), &[7; 500], 1));
    }
    assert!(pull(&mut large, &mut small));
    large.advance_use_clock(small.use_clock());
    large.get(key("wanted"), true, &mut |_, _| {});

    // Only the oldest entry was used before the last spare copy, and the offered entry needs the room of several.
    let oldest_use = small.use_clock().0 + 1 - small.stats().entries;
    small.spare_evicted_upto = UseTime(oldest_use + 1);
    let request = small.backfill_request(0).expect("it may evict");
    small.backfill(0, &large.offer(0, &request).expect("it has seen all"));
    assert!(is_live_at(&mut small, "wanted", 1));
}
