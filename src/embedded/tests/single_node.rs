//! Helpers for tests that send messages to nodes by hand.

use std::borrow::Cow;

use dcc_model::key::Key;
use dcc_model::known::Known;
use dcc_model::value::Value;
use dcc_model::version::Timestamp;
use dcc_model::write::Write;
use dcc_node::protocol::anti_entropy::{Delta, PullStart};
use dcc_node::protocol::item::Item;
use dcc_node::protocol::version_vector::{Dot, Incarnation};
use dcc_node::protocol::{Peer, Reply, Request, WriteReply};
use dcc_node::storage::Node;

pub(crate) const CHUNK_BYTES: usize = 256 * 1024;
pub(crate) const SMALL: u64 = 16 * 1024;

pub(crate) fn peer_of(number: u64, node: u8) -> Peer {
    Peer {
        node,
        incarnation: Incarnation::new(number, node),
    }
}

pub(crate) fn dot_of(coordinator: Peer, counter: u64) -> Dot {
    let incarnation = coordinator.incarnation;
    Dot { incarnation, counter }
}

/// A synced node that holds its only partition together with `peers`.
pub(crate) fn node(peer: Peer, bytes: u64, peers: &[Peer]) -> Node {
    let mut node = Node::new(peer, bytes, 1);
    node.handle(&Request::Hold {
        partition: 0,
        peers,
        maybe_stale: false,
        serves: true,
    })
    .expect("held");
    node
}

pub(crate) fn key(name: &str) -> Key<'_> {
    Key::new(name.as_bytes()).expect("valid")
}

pub(crate) fn at(timestamp: u64) -> Timestamp {
    Timestamp::new(timestamp).expect("valid")
}

pub(crate) fn put<'a>(name: &'a str, value: &'a [u8], timestamp: u64) -> Write<'a> {
    Write::put(key(name), at(timestamp), Value::new(value).expect("valid"))
}

pub(crate) fn write(node: &mut Node, write: Write<'_>) -> Dot {
    match node.handle(&Request::Write { write, force: false }).expect("room") {
        Reply::Written(WriteReply::Accepted { dot, .. }) => dot,
        other => panic!("{other:?}"),
    }
}

pub(crate) fn update(node: &mut Node, from: Peer, item: Item<'_>) -> Reply {
    node.handle(&Request::Update {
        from,
        item,
        stable_upto: 0,
        last_use: None,
        view_number: 0,
    })
    .expect("answered")
}

pub(crate) fn known(node: &mut Node, name: &str) -> Known {
    node.get(key(name), false, &mut |_, _| {}).known
}

pub(crate) fn is_live_at(node: &mut Node, name: &str, timestamp: u64) -> bool {
    matches!(known(node, name), Known::Live(version) if version.timestamp == at(timestamp))
}

pub(crate) fn begin_pull(node: &mut Node) -> PullStart {
    match node.handle(&Request::BeginPull { partition: 0 }).expect("answered") {
        Reply::PullStart(Some(pull_start)) => pull_start,
        other => panic!("{other:?}"),
    }
}

pub(crate) fn request_delta(
    responder: &mut Node,
    requester: Peer,
    pull_start: &PullStart,
    after: Option<u64>,
) -> Box<Delta> {
    let pull_id = pull_start.pull_id;
    let vector = Cow::Borrowed(&pull_start.vector);
    let view_number = pull_start.view_number;
    let pull = Request::Pull {
        from: requester,
        partition: 0,
        pull_id,
        vector,
        view_number,
        after,
        chunk_bytes: CHUNK_BYTES,
    };

    match responder.handle(&pull).expect("answered") {
        Reply::Delta(delta) => delta,
        other => panic!("{other:?}"),
    }
}

pub(crate) fn apply(node: &mut Node, delta: &Delta) -> bool {
    let delta = Cow::Owned(Box::new(delta.clone()));
    let applied = node.handle(&Request::Apply { partition: 0, delta }).expect("answered");
    node.check();
    matches!(applied, Reply::Applied(true))
}

/// Runs a complete pull. Returns whether the reply was applied.
pub(crate) fn pull(requester: &mut Node, responder: &mut Node) -> bool {
    let pull_start = begin_pull(requester);
    let delta = request_delta(responder, requester.peer(), &pull_start, None);
    apply(requester, &delta)
}
