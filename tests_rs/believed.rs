//! What a node believes of what others tell it, and what it does not: each line that decides it is held by a test of its
//! own.

use std::borrow::Cow;
use std::time::Duration;

use distributed_consistent_cache::embedded::cluster::anti_entropy::AntiEntropy;
use distributed_consistent_cache::embedded::node::Node;
use distributed_consistent_cache::embedded::protocol::anti_entropy::{Begun, Brief, Compared, Delta};
use distributed_consistent_cache::embedded::protocol::item::{Held, Item};
use distributed_consistent_cache::embedded::protocol::recency::RecencyHint;
use distributed_consistent_cache::embedded::protocol::version_vector::{Dot, VersionVector};
use distributed_consistent_cache::embedded::protocol::{Peer, Reply, Request, Written};
use distributed_consistent_cache::model::ids::PartitionId;
use distributed_consistent_cache::model::known::Known;
use distributed_consistent_cache::model::lifetime::Lifetime;
use distributed_consistent_cache::model::value::Value;
use distributed_consistent_cache::model::version::Version;
use distributed_consistent_cache::model::write::Write;

use crate::mistakes::{at, key, peer_of, put};

const SMALL: u64 = 16 * 1024;

fn dot(of: Peer, counter: u64) -> Dot {
    Dot { incarnation: of.incarnation, counter }
}

fn hold(node: &mut Node, peers: &[Peer], maybe_stale: bool) {
    node.answer(&Request::Hold { partition: 0, peers, maybe_stale, serves: true }).expect("held");
}

/// A node that holds its one partition with these peers, and has missed nothing.
fn node(peer: Peer, peers: &[Peer]) -> Node {
    let mut node = Node::new(peer, SMALL, 1);
    hold(&mut node, peers, false);
    node
}

/// A write that is accepted: up to which of its writes the node says that all have seen them.
fn write(node: &mut Node, write: Write<'_>) -> u64 {
    match node.answer(&Request::Write { write, force: true }).expect("room") {
        Reply::Written(Written::Accepted { stable_upto, .. }) => stable_upto,
        other => panic!("{other:?}"),
    }
}

fn update(node: &mut Node, from: Peer, item: Item<'_>, epoch: u64) -> Reply {
    node.answer(&Request::Update { from, item, stable_upto: 0, recency: RecencyHint::NONE, epoch }).expect("answered")
}

fn known(node: &mut Node, name: &str) -> Known {
    node.get(key(name), false, &mut |_, _| {}).known
}

fn is_synced(node: &Node) -> bool {
    node.vector(0).expect("held").1
}

fn begin(node: &mut Node) -> Begun {
    match node.answer(&Request::Begin { partition: 0 }).expect("answered") {
        Reply::Begun(Some(begun)) => begun,
        other => panic!("{other:?}"),
    }
}

/// What a node answers to a pull by one that has seen this.
fn ask(answerer: &mut Node, from: Peer, begun: &Begun) -> Box<Delta> {
    let (ticket, vector, epoch) = (begun.ticket, Cow::Borrowed(&begun.vector), begun.epoch);
    let pull = Request::Pull { from, partition: 0, ticket, vector, epoch, after: None, chunk_bytes: 1 << 20 };
    match answerer.answer(&pull).expect("answered") {
        Reply::Delta(delta) => delta,
        other => panic!("{other:?}"),
    }
}

fn apply(node: &mut Node, delta: &Delta) -> bool {
    let delta = Cow::Owned(Box::new(delta.clone()));
    matches!(node.answer(&Request::Apply { partition: 0, delta }), Ok(Reply::Applied(true)))
}

/// A whole pull: true when its answer counted.
fn pull(asker: &mut Node, answerer: &mut Node) -> bool {
    let begun = begin(asker);
    let delta = ask(answerer, asker.peer(), &begun);
    apply(asker, &delta)
}

fn meet(node: &mut Node, incarnations: &[Peer], epoch: u64) {
    node.answer(&Request::Meet { incarnations, epoch }).expect("met");
}

#[test]
fn a_write_from_before_it_came_to_hold_the_partition_is_not_taken() {
    let (first, second) = (peer_of(1, 0), peer_of(2, 1));
    let mut node = Node::new(first, SMALL, 1);
    meet(&mut node, &[first, second], 5);
    hold(&mut node, &[second], true);
    let item = put("key", b"value", 1).item(dot(second, 1));
    assert!(matches!(update(&mut node, second, item, 4), Reply::Unknown));
    assert_eq!(known(&mut node, "key"), Known::Nothing);
    assert!(matches!(update(&mut node, second, item, 5), Reply::Seen { .. }));
}

#[test]
fn what_peers_said_before_it_owned_the_partition_again_does_not_make_it_synced() {
    let all @ [first, second, third] = [peer_of(1, 0), peer_of(2, 1), peer_of(3, 2)];
    let (mut asker, mut synced) = (node(first, &[second, third]), node(second, &[first, third]));
    let [mut second_unsynced, mut third_unsynced] = [second, third].map(|peer| {
        let mut node = node(peer, &[first]);
        hold(&mut node, &[first], true);
        node
    });
    hold(&mut asker, &[second, third], true);
    assert!(pull(&mut asker, &mut second_unsynced));
    let late = ask(&mut synced, first, &begin(&mut asker));
    // It was no owner for a while, and was told of no write.
    meet(&mut asker, &all, 2);
    hold(&mut asker, &[second, third], true);
    assert!(!apply(&mut asker, &late), "an answer from before");
    assert!(pull(&mut asker, &mut third_unsynced) && !is_synced(&asker), "the second may know more by now");
    for (epoch, is_believed) in [(1, false), (2, true)] {
        let (partitions, prints) = (Cow::Owned(vec![0]), asker.fingerprints(&[0]));
        asker.answer(&Request::InSync { with: second, partitions, prints, epoch }).expect("answered");
        assert_eq!(is_synced(&asker), is_believed, "compared in epoch {epoch}");
    }
}

#[test]
fn who_holds_the_partition_no_longer_is_not_believed() {
    let (first, second, third) = (peer_of(1, 0), peer_of(2, 1), peer_of(3, 2));
    let mut node = node(first, &[second]);
    meet(&mut node, &[first, second, third], 0);
    let item = put("key", b"value", 1).item(dot(third, 1));
    assert!(matches!(update(&mut node, third, item, 0), Reply::Unknown));
    assert_eq!(known(&mut node, "key"), Known::Nothing);
}

#[test]
fn the_answer_to_an_earlier_question_is_not_taken_for_that_to_a_later_one() {
    let (first, second) = (peer_of(1, 0), peer_of(2, 1));
    let (mut asker, mut answerer) = (node(first, &[second]), node(second, &[first]));
    write(&mut answerer, put("key", b"value", 1));
    let begun = begin(&mut asker);
    let late = ask(&mut answerer, first, &begun);
    begin(&mut asker);
    assert!(!apply(&mut asker, &late));
    assert!(pull(&mut asker, &mut answerer));
}

#[test]
fn an_audit_waits_until_both_have_seen_the_same() {
    let (first, second) = (peer_of(1, 0), peer_of(2, 1));
    let mut node = node(first, &[second]);
    write(&mut node, put("key", b"value", 1));
    let mut compared = |seen| {
        let briefs = Cow::Owned(vec![Brief { partition: 0, due: 1, seen, held: 0 }]);
        match node.answer(&Request::CompareBriefs { from: second.node, briefs }) {
            Ok(Reply::BriefsCompared(answers)) => answers[0],
            other => panic!("{other:?}"),
        }
    };
    let mut same = VersionVector::new();
    same.see(dot(first, 1));
    assert!(matches!(compared(same.fingerprint()), Compared::Differ));
    assert!(matches!(compared(VersionVector::new().fingerprint()), Compared::NotNow));
}

/// Three owners. The first has removed "key" at 500, and has lost the marker. The remove is on its way to the others.
fn owners_of_a_lost_remove() -> ([Node; 3], Item<'static>) {
    let all @ [first, second, third] = [peer_of(1, 0), peer_of(2, 1), peer_of(3, 2)];
    let mut owners = [node(first, &[second, third]), Node::new(second, 64 * SMALL, 1), node(third, &[first, second])];
    hold(&mut owners[1], &[first, third], false);
    owners.iter_mut().for_each(|owner| meet(owner, &all, 0));
    let remove = Write::remove(key("key"), at(500));
    write(&mut owners[0], remove);
    // There is no room for this many markers. They come to the others at once.
    for counter in 2..200 {
        let name = format!("other {counter}");
        let other = Write::remove(key(&name), at(1000 + counter));
        write(&mut owners[0], other);
        for owner in &mut owners[1..] {
            update(owner, first, other.item(dot(first, counter)), 0);
        }
    }
    assert_eq!(known(&mut owners[0], "key"), Known::Nothing);
    assert!(owners[0].lost_watermark(0) > Some(at(500)));
    (owners, remove.item(dot(first, 1)))
}

/// Two exchanges with an audit: in the first the two find out, in the second it is told.
fn gossip(one: &mut Node, other: &mut Node) {
    for _ in 0..2 {
        let mut exchange = AntiEntropy::new(one.peer(), other.peer(), &[0]).with_audit();
        while let Some((to, request)) = exchange.next() {
            let reply = if to == one.peer() { one.answer(&request) } else { other.answer(&request) };
            exchange.reply(Ok(reply.expect("answered")));
        }
    }
}

#[test]
fn a_write_below_a_lost_remove_goes_though_a_third_owner_stays_away() {
    let ([mut first, mut second, _], remove) = owners_of_a_lost_remove();
    let old = put("key", b"value", 450);
    write(&mut first, old);
    // In this order the second has no reason to think that the first lacks the remove.
    update(&mut second, first.peer(), old.item(dot(first.peer(), 200)), 0);
    assert_audit_removes(&mut first, &mut second, remove);
}

#[test]
fn a_write_below_a_lost_remove_goes_though_the_other_was_known_to_have_the_remove() {
    let ([mut first, mut second, _], remove) = owners_of_a_lost_remove();
    update(&mut second, first.peer(), remove, 0);
    gossip(&mut first, &mut second);
    let old = put("key", b"value", 450);
    write(&mut first, old);
    // The second hears of it from a third, which lacks the remove, and then stays away.
    let mut third = node(peer_of(3, 2), &[first.peer(), second.peer()]);
    update(&mut third, first.peer(), old.item(dot(first.peer(), 200)), 0);
    assert!(pull(&mut second, &mut third));
    assert_audit_removes(&mut first, &mut second, remove);
}

#[test]
fn a_write_below_a_lost_remove_goes_though_its_coordinator_stays_away() {
    let ([mut first, mut second, mut third], remove) = owners_of_a_lost_remove();
    gossip(&mut third, &mut first);
    let old = put("key", b"value", 450);
    write(&mut third, old);
    for owner in [&mut first, &mut second] {
        update(owner, third.peer(), old.item(dot(third.peer(), 1)), 0);
    }
    assert_audit_removes(&mut first, &mut second, remove);
}

/// The remove comes to the second. Then both have seen the same, and only an audit can take the first's value away.
fn assert_audit_removes(first: &mut Node, second: &mut Node, remove: Item<'_>) {
    update(second, first.peer(), remove, 0);
    assert!(matches!(known(first, "key"), Known::Live(_)));
    assert_eq!(first.fingerprint(&[0]), second.fingerprint(&[0]), "no pull brings anything");
    gossip(first, second);
    gossip(second, first);
    assert_eq!(known(first, "key"), Known::Marker(remove.version));
}

#[test]
fn a_write_above_all_that_was_lost_is_no_reason_to_audit() {
    let ([mut first, second, _], _) = owners_of_a_lost_remove();
    write(&mut first, put("key", b"value", 2000));
    update(&mut first, second.peer(), put("another", b"value", 2000).item(dot(second.peer(), 1)), 0);
    assert!(!first.has_audit_due(second.peer().node, 0));
}

#[test]
fn two_that_count_each_others_write_as_seen_and_never_got_it_agree_on_the_newer_one() {
    let (first, second, third) = (peer_of(1, 0), peer_of(2, 1), peer_of(3, 2));
    let holder = |this: Peer, other: Peer, timestamp| {
        let mut holder = node(this, &[other, third]);
        write(&mut holder, put("key", b"value", timestamp));
        // The third has seen the other's write, and has nothing of it any more.
        let begun = begin(&mut holder);
        let mut delta = ask(&mut node(third, &[first, second]), this, &begun);
        (delta.ticket, delta.vector) = (begun.ticket, seen(other, &[1]).vector);
        assert!(apply(&mut holder, &delta));
        holder
    };
    let (mut older, mut newer) = (holder(first, second, 1), holder(second, first, 2));
    assert_eq!(older.fingerprint(&[0]), newer.fingerprint(&[0]), "no pull brings anything");
    gossip(&mut older, &mut newer);
    for node in [&mut older, &mut newer] {
        assert!(matches!(known(node, "key"), Known::Live(version) if version.timestamp == at(2)));
    }
}

#[test]
fn an_audit_tells_values_apart_that_end_at_different_times() {
    let (first, second, third) = (peer_of(1, 0), peer_of(2, 1), peer_of(3, 2));
    // Both have seen one write of the third, and have it with these seconds to live.
    let compared = |one: u64, other: u64| {
        let of = |this: Peer, peer: Peer, seconds| {
            let mut of = node(this, &[third]);
            let lifetime = Lifetime::new(1, Some(Duration::from_secs(seconds)));
            let value = Value::new(b"value").expect("short");
            let write = Write::put_expiring(key("key"), at(1), value, lifetime);
            update(&mut of, third, write.item(dot(third, 1)), 0);
            // That another comes to hold it is a reason to audit.
            hold(&mut of, &[peer, third], false);
            of
        };
        let (mut asker, mut answerer) = (of(first, second, one), of(second, first, other));
        let partitions = Cow::Borrowed(&[0 as PartitionId][..]);
        let briefs = match asker.answer(&Request::Brief { with: second.node, partitions }) {
            Ok(Reply::Briefs(Some((briefs, _)))) => briefs,
            other => panic!("{other:?}"),
        };
        match answerer.answer(&Request::CompareBriefs { from: first.node, briefs: Cow::Owned(briefs) }) {
            Ok(Reply::BriefsCompared(answers)) => answers[0],
            other => panic!("{other:?}"),
        }
    };
    assert!(matches!(compared(5, 5), Compared::Same));
    assert!(matches!(compared(5, 6), Compared::Differ));
}

#[test]
fn what_a_peer_has_seen_counts_only_if_it_knows_of_the_same_change_of_the_membership() {
    let (first, second) = (peer_of(1, 0), peer_of(2, 1));
    for (epoch, counts) in [(4, false), (5, true), (6, false)] {
        let mut node = node(first, &[second]);
        meet(&mut node, &[first, second], 5);
        write(&mut node, put("key", b"value", 1));
        let fingerprint = node.fingerprint(&[0]);
        let partitions = Cow::Borrowed(&[0 as PartitionId][..]);
        node.answer(&Request::Compare { from: second, partitions, fingerprint, epoch }).expect("answered");
        let stable_upto = write(&mut node, put("other", b"value", 1));
        assert_eq!(stable_upto, u64::from(counts), "a peer of change {epoch}");
    }
}

#[test]
fn an_owner_that_was_away_has_to_pull_before_it_is_synced_again() {
    let (first, second) = (peer_of(1, 0), peer_of(2, 1));
    let mut node = node(first, &[second]);
    assert!(is_synced(&node));
    hold(&mut node, &[second], true);
    assert!(!is_synced(&node));
}

#[test]
fn who_is_not_synced_makes_nobody_synced_but_all_of_them_together_and_in_their_present_lives() {
    let (first, second, third, reborn) = (peer_of(1, 0), peer_of(2, 1), peer_of(3, 2), peer_of(4, 1));
    let peer = |peer: Peer, others: &[Peer]| {
        let mut peer = Node::new(peer, SMALL, 1);
        hold(&mut peer, others, true);
        peer
    };
    let mut asker = peer(first, &[second, third]);
    assert!(pull(&mut asker, &mut peer(second, &[first, third])));
    assert!(!is_synced(&asker), "one of two is not all");
    // The one that was heard begins a new incarnation: what it said in the one before does not count for this one.
    hold(&mut asker, &[reborn, third], false);
    assert!(pull(&mut asker, &mut peer(third, &[first, reborn])));
    assert!(!is_synced(&asker), "the new incarnation was not heard");
    assert!(pull(&mut asker, &mut peer(reborn, &[first, third])));
    assert!(is_synced(&asker), "what they have together is all there is");
}

#[test]
fn a_partition_is_not_given_up_with_what_others_have_not_seen() {
    let (first, second) = (peer_of(1, 0), peer_of(2, 1));
    let mut node = node(first, &[second]);
    write(&mut node, put("key", b"value", 1));
    let covered = node.vector(0).expect("held").0.clone();
    write(&mut node, put("other", b"value", 1));
    let mut release = |vector: &VersionVector| {
        let released = node.answer(&Request::Release { partition: 0, vector: Cow::Borrowed(vector) });
        matches!(released, Ok(Reply::Released(true)))
    };
    assert!(!release(&covered));
    let mut all = covered.clone();
    all.see(dot(first, 2));
    assert!(release(&all));
}

#[test]
fn a_second_name_of_a_write_is_passed_on_to_who_knows_the_first() {
    let (first, second, third) = (peer_of(1, 0), peer_of(2, 1), peer_of(3, 2));
    let mut node = node(first, &[second, third]);
    for from in [second, third] {
        update(&mut node, from, put("key", b"value", 1).item(dot(from, 1)), 0);
    }
    let mut vector = VersionVector::new();
    vector.see(dot(second, 1));
    let delta = ask(&mut node, second, &Begun { ticket: 1, vector, epoch: 0 });
    assert_eq!(delta.items.len(), 1);
}

#[test]
fn repair_does_not_bring_back_a_value_that_was_evicted() {
    let (first, second, third) = (peer_of(1, 0), peer_of(2, 1), peer_of(3, 2));
    let (mut small, mut other) = (node(first, &[second, third]), node(second, &[first, third]));
    write(&mut small, put("key", &[1; 3_000], 5));
    for number in 0..4 {
        write(&mut small, put(&format!("own {number}"), &[2; 3_000], 5));
    }
    assert!(matches!(known(&mut small, "key"), Known::Marker(_)), "it was evicted");
    for number in 0..4 {
        write(&mut small, Write::remove(key(&format!("own {number}")), at(6)));
    }
    // The same write under another name: there is room for it now.
    write(&mut other, put("key", &[1; 3_000], 5));
    assert!(pull(&mut small, &mut other));
    assert!(matches!(known(&mut small, "key"), Known::Marker(_)));
}

/// A remove that an incarnation accepted as its `counter`-th write.
fn removed(by: Peer, counter: u64) -> Item<'static> {
    Item { key: key("key"), version: Version::remove(at(counter)), dot: dot(by, counter), held: Held::Removed }
}

/// A pull by one that has seen these writes of an incarnation.
fn seen(of: Peer, counters: &[u64]) -> Begun {
    let mut vector = VersionVector::new();
    counters.iter().for_each(|&counter| vector.see(dot(of, counter)));
    Begun { ticket: 1, vector, epoch: 0 }
}

#[test]
fn what_one_has_not_seen_is_not_stable_though_all_have_seen_what_is_above_it() {
    let (first, second, third) = (peer_of(1, 0), peer_of(2, 1), peer_of(3, 2));
    let mut node = node(first, &[second, third]);
    update(&mut node, third, removed(third, 1), 0);
    update(&mut node, third, removed(third, 3), 0);
    // The second has seen as much; then comes what lies between, which it has not seen.
    ask(&mut node, second, &seen(third, &[1, 3]));
    update(&mut node, third, removed(third, 2), 0);
    let delta = ask(&mut node, third, &seen(third, &[1, 2, 3]));
    assert!(delta.stable.has(dot(third, 3)) && !delta.stable.has(dot(third, 2)));
}

#[test]
fn a_life_that_is_over_is_not_closed_before_all_have_seen_all_of_it() {
    let (first, second, third, later) = (peer_of(1, 0), peer_of(2, 1), peer_of(3, 2), peer_of(9, 2));
    let mut node = node(first, &[second, third]);
    update(&mut node, third, removed(third, 1), 0);
    meet(&mut node, &[first, second, later], 0);
    ask(&mut node, second, &seen(third, &[1]));
    // The next incarnation of that node has pulled one more of it from somebody.
    let begun = begin(&mut node);
    let mut reborn = Node::new(later, SMALL, 1);
    hold(&mut reborn, &[first, second], true);
    let mut delta = ask(&mut reborn, first, &begun);
    delta.items.push(removed(third, 2));
    delta.vector = seen(third, &[1, 2]).vector;
    assert!(apply(&mut node, &delta));
    let delta = ask(&mut node, second, &seen(third, &[1]));
    assert!(delta.stable.has(dot(third, 1)) && !delta.stable.has(dot(third, 2)), "the second has not seen it");
}

#[test]
fn an_update_that_comes_twice_revives_no_marker_that_all_have_seen() {
    let (first, second) = (peer_of(1, 0), peer_of(2, 1));
    let mut node = node(first, &[second]);
    write(&mut node, put("own", &[1; 3_000], 5));
    let item = put("key", &[2; 3_000], 5).item(dot(second, 1));
    update(&mut node, second, item, 0);
    for number in 0..5 {
        write(&mut node, put(&format!("own {number}"), &[3; 3_000], 5));
    }
    // All have seen it, and its marker is still there: one that is older is in its way.
    let next = put("next", b"value", 5).item(dot(second, 2));
    let update_of = |item| Request::Update { from: second, item, stable_upto: 1, recency: RecencyHint::NONE, epoch: 0 };
    node.answer(&update_of(next)).expect("answered");
    assert!(matches!(known(&mut node, "own"), Known::Marker(_)) && matches!(known(&mut node, "key"), Known::Marker(_)));
    node.answer(&update_of(item)).expect("answered");
    assert!(matches!(known(&mut node, "key"), Known::Marker(_)));
}

#[test]
fn an_update_that_comes_twice_revives_no_marker_where_others_were_lost() {
    let (first, second) = (peer_of(1, 0), peer_of(2, 1));
    let mut node = node(first, &[second]);
    for number in 0..400 {
        write(&mut node, put(&format!("own {number}"), &[0; 100], 10));
    }
    assert_eq!(node.lost_watermark(0), Some(at(10)), "markers were lost");
    let item = put("key", &[2; 3_000], 50).item(dot(second, 1));
    update(&mut node, second, item, 0);
    for number in 0..4 {
        write(&mut node, put(&format!("large {number}"), &[3; 3_000], 50));
    }
    assert!(matches!(known(&mut node, "key"), Known::Marker(_)));
    update(&mut node, second, item, 0);
    assert!(matches!(known(&mut node, "key"), Known::Marker(_)));
}

#[test]
fn a_write_between_two_chunks_of_an_answer_does_not_count_as_seen_before_it_came() {
    let (first, second) = (peer_of(1, 0), peer_of(2, 1));
    let [mut asker, mut answerer] = [(first, second), (second, first)].map(|(this, other)| {
        let mut node = Node::new(this, 16 << 20, 1);
        hold(&mut node, &[other], false);
        node
    });
    let names: Vec<String> = (0..30).map(|number| format!("key {number}")).collect();
    let large = vec![0; 100_000];
    names.iter().for_each(|name| _ = write(&mut answerer, put(name, &large, 1)));
    let (mut exchange, mut is_overwritten) = (AntiEntropy::new(first, second, &[0]), false);
    while let Some((to, request)) = exchange.next() {
        if matches!(request, Request::Pull { after: Some(_), .. }) && !std::mem::replace(&mut is_overwritten, true) {
            names.iter().for_each(|name| _ = write(&mut answerer, put(name, b"newer", 2)));
        }
        let reply = if to == first { asker.answer(&request) } else { answerer.answer(&request) };
        exchange.reply(Ok(reply.expect("answered")));
    }
    assert!(is_overwritten && pull(&mut asker, &mut answerer));
    for name in &names {
        assert_eq!(known(&mut asker, name), known(&mut answerer, name), "{name}");
    }
}

#[test]
fn a_remove_for_whose_marker_there_is_no_room_is_remembered_as_lost() {
    let (first, second) = (peer_of(1, 0), peer_of(2, 1));
    let (mut node, name) = (node(first, &[second]), "k".repeat(SMALL as usize));
    update(&mut node, second, Write::remove(key(&name), at(7)).item(dot(second, 1)), 0);
    assert_eq!((known(&mut node, &name), node.lost_watermark(0)), (Known::Nothing, Some(at(7))));
}

#[test]
fn a_ghost_does_not_vouch_for_a_value_that_is_older_than_a_lost_remove() {
    let ([mut first, mut second, _], _) = owners_of_a_lost_remove();
    // This makes room for one more marker.
    write(&mut first, put("other 199", b"value", 2000));
    let old = put("key", b"value", 450);
    write(&mut second, old);
    update(&mut first, second.peer(), old.item(dot(second.peer(), 1)), 0);
    assert_eq!(known(&mut first, "key"), Known::Marker(old.version));
    assert!(pull(&mut second, &mut first));
    assert_eq!(known(&mut second, "key"), Known::Nothing);
}
