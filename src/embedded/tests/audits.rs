//! When a node audits a partition with a peer, and what the audit tells apart.

use std::borrow::Cow;

use dcc_node::protocol::{Peer, Reply, Request};
use dcc_node::storage::Node;

use crate::single_node::{SMALL, apply, begin_pull, key, node, peer_of, put, request_delta, write};

/// The partitions for which `node` has an audit due with a partner.
fn audits_due(node: &mut Node, with: Peer) -> Vec<u16> {
    let summary = Request::Summarize {
        with: with.node,
        partitions: Cow::Borrowed(&[0, 1]),
    };

    match node.handle(&summary).expect("answered") {
        Reply::Summaries(summaries) => summaries
            .into_iter()
            .flat_map(|(summaries, _)| summaries)
            .map(|summary| summary.partition)
            .collect(),
        other => panic!("unexpected reply: {other:?}"),
    }
}

#[test]
fn new_holder_triggers_an_audit_of_that_partition_with_that_holder() {
    let first = peer_of(1, 0);
    let second = peer_of(2, 1);
    let third = peer_of(3, 2);
    let mut auditor = Node::new(first, SMALL, 2);

    for partition in 0..2 {
        auditor
            .handle(&Request::Hold {
                partition,
                peers: &[second],
                maybe_stale: false,
                serves: true,
            })
            .expect("held");
    }

    for number in 0..50 {
        write(&mut auditor, put(&format!("key {number}"), b"value", 50 - number));
    }

    assert!(audits_due(&mut auditor, second).is_empty(), "writes trigger no audit");
    auditor
        .handle(&Request::Hold {
            partition: 1,
            peers: &[second, third],
            maybe_stale: false,
            serves: true,
        })
        .expect("held");
    assert_eq!(
        (audits_due(&mut auditor, second), audits_due(&mut auditor, third)),
        (vec![], vec![1])
    );

    // An audit for an older trigger does not settle the newer one.
    let audited = |trigger| Request::Audited {
        with: third.node,
        done: Cow::Owned(vec![(1, trigger)]),
    };

    auditor.handle(&audited(0)).expect("answered");
    assert_eq!(audits_due(&mut auditor, third), [1]);
    auditor.handle(&audited(1)).expect("answered");
    assert!(audits_due(&mut auditor, third).is_empty());
}

#[test]
fn pull_that_reports_more_dots_than_items_triggers_an_audit() {
    let requester = peer_of(1, 0);
    let responder = peer_of(2, 1);
    for (writes_of_one_key, is_due) in [(1, false), (2, true)] {
        let mut small = node(requester, 64 * SMALL, &[responder]);
        let mut large = node(responder, 64 * SMALL, &[requester]);
        for timestamp in 1..=writes_of_one_key {
            write(&mut large, put("key", b"value", timestamp));
        }
        let pull_start = begin_pull(&mut small);
        let delta = request_delta(&mut large, requester, &pull_start, None);
        assert!(apply(&mut small, &delta));
        assert_eq!(
            !audits_due(&mut small, responder).is_empty(),
            is_due,
            "{writes_of_one_key} writes"
        );
    }
}

#[test]
fn audit_distinguishes_two_keys_with_the_same_hash() {
    let first = peer_of(1, 0);
    let second = peer_of(2, 1);
    let mut one = node(first, 64 * SMALL, &[second]);
    let mut other = node(second, 64 * SMALL, &[first]);

    // Found by brute force: both have the hash 808f34b408032c94.
    let a = "jidahpcdfemohfdf";
    let b = "blodlpchnanindel";
    assert_eq!(key(a).hash(), key(b).hash());

    write(&mut one, put(a, b"value", 1));
    write(&mut other, put(b, b"value", 2));
    let Reply::Listed(Some(listing)) = one.handle(&Request::List { partition: 0, page: 0 }).expect("answered") else {
        panic!("no listing");
    };

    assert_eq!(listing.versions.len(), 1);
    let Reply::OutdatedKeys(older) = other
        .handle(&Request::Audit {
            listing: Cow::Borrowed(&listing),
        })
        .expect("answered")
    else {
        panic!("no answer");
    };

    assert!(
        older.keys.is_empty() && !older.must_repeat,
        "another key is neither older nor newer: {older:?}"
    );
}
