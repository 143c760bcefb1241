//! Good and bad histories of one key. Times are in microseconds.

use super::History;
use super::order::Effect::{self, Add, AddRefused, Delete, Increment, Read, Set, Swap, SwapRefused};
use super::order::SPACING;

const A: i64 = SPACING;
const B: i64 = 2 * SPACING;
const C: i64 = 3 * SPACING;

/// The end of a call that raised.
const RAISED: u64 = u64::MAX;

const KEY: &[u8] = b"key 0";

const fn sum(number: i64) -> Effect {
    Increment(Some(number))
}

const fn swap(from: i64, to: i64) -> Effect {
    Swap { from, to: Some(to) }
}

/// Each call has its beginning, its end and its effect.
fn history_of(calls: &[(u64, u64, Effect)]) -> History {
    let mut history = History::default();
    for &(began_us, ended_us, effect) in calls {
        let call = history.begin(KEY, 0, "call", effect, began_us);
        match ended_us {
            RAISED => history.end(call, None, began_us + 1),
            _ => history.end(call, Some(effect), ended_us),
        }
    }
    history
}

fn verdict(calls: &[(u64, u64, Effect)]) -> Option<&'static str> {
    history_of(calls).violation().map(|violation| violation.invariant)
}

/// The verdict on calls that do not overlap.
fn verdict_in_turns(effects: &[Effect]) -> Option<&'static str> {
    let calls = (0..)
        .zip(effects)
        .map(|(turn, &effect)| (2 * turn, 2 * turn + 1, effect));
    verdict(&calls.collect::<Vec<_>>())
}

#[test]
fn calls_in_turns_pass_if_each_result_is_right() {
    let counting = [sum(1), sum(2), AddRefused, Set(A), sum(A + 1), Delete, sum(1)];
    let swapping = [Add(A), swap(A, B), SwapRefused(A), Read(Some(B)), Delete, Add(C)];

    assert_eq!(verdict_in_turns(&counting), None);
    assert_eq!(verdict_in_turns(&swapping), None);
}

#[test]
fn wrong_writes_violate_s8() {
    let histories: [(&str, &[Effect]); 7] = [
        ("a lost increment", &[sum(1), sum(2), sum(2)]),
        ("an increment that counts twice", &[sum(1), sum(3)]),
        ("a deleted counter", &[Set(A), sum(A + 1), sum(1)]),
        ("two winners of an add", &[Add(A), Add(B)]),
        ("two winners of a swap", &[Set(A), swap(A, B), swap(A, C)]),
        ("a revived key", &[Set(A), Delete, swap(A, B)]),
        ("a refused swap that counts", &[Set(A), SwapRefused(A), sum(B + 1)]),
    ];
    for (name, effects) in histories {
        assert_eq!(verdict_in_turns(effects), Some("S8"), "{name}");
    }
}

#[test]
fn wrong_refusals_violate_s9() {
    assert_eq!(verdict_in_turns(&[Add(A), Delete, AddRefused]), Some("S9"));
    assert_eq!(verdict_in_turns(&[Set(A), SwapRefused(A)]), Some("S9"));
}

#[test]
fn holder_that_reads_an_old_value_or_none_violates_s10() {
    assert_eq!(verdict_in_turns(&[Set(A), Set(B), Read(Some(A))]), Some("S10"));
    assert_eq!(verdict_in_turns(&[Set(A), Read(None)]), Some("S10"));
}

#[test]
fn holder_may_read_a_write_that_raised_and_then_the_value_before_it() {
    let calls = [
        (0, 1, Set(A)),
        (2, RAISED, Set(B)),
        (4, 5, Read(Some(B))),
        (6, 7, Read(Some(A))),
    ];
    assert_eq!(verdict(&calls), None);
}

#[test]
fn only_overlapping_calls_may_count_in_another_order() {
    assert_eq!(verdict(&[(0, 3, sum(2)), (2, 5, sum(1))]), None);
    assert_eq!(verdict(&[(0, 1, sum(2)), (2, 5, sum(1))]), Some("S8"));
    assert_eq!(verdict(&[(0, 9, Set(A)), (1, 2, Set(B)), (10, 11, sum(B + 1))]), None);
}

#[test]
fn call_that_raised_counts_at_most_once_and_not_before_it_began() {
    let raised = (0, RAISED, Increment(None));

    assert_eq!(verdict(&[raised, (2, 3, sum(1))]), None);
    assert_eq!(verdict(&[raised, (2, 3, sum(1)), (4, 5, sum(3))]), None);
    assert_eq!(verdict(&[raised, (2, 3, sum(2)), (4, 5, sum(4))]), Some("S8"));
    assert_eq!(verdict(&[(0, 1, sum(2)), (2, RAISED, Increment(None))]), Some("S8"));
}

#[test]
fn add_that_raised_explains_a_refusal_and_must_then_stay() {
    assert_eq!(verdict(&[(0, RAISED, Add(A)), (2, 3, AddRefused)]), None);
    assert_eq!(
        verdict(&[(0, RAISED, Add(A)), (2, 3, AddRefused), (4, 5, Add(B))]),
        Some("S9")
    );
}

#[test]
fn set_that_is_sent_twice_violates_s8() {
    let calls = [(0, 9, Set(A)), (1, 2, sum(A + 1)), (10, 11, sum(A + 1))];
    assert_eq!(verdict(&calls), Some("S8"));
}

#[test]
fn calls_that_overlap_a_clear_are_not_judged() {
    let mut history = history_of(&[(0, 1, Add(A))]);
    let call = history.begin(KEY, 0, "add", Add(B), 2);
    history.begin_clear();
    history.end(call, Some(Add(B)), 3);

    assert_eq!(history.violation(), None);
    assert_eq!(history.key("key"), None);
    history.acknowledge_clear();
    assert_eq!(history.key("key"), Some(b"key 1".to_vec()));
}

#[test]
fn search_ends_although_many_calls_have_raised() {
    let mut calls = Vec::new();
    for turn in 0..10 {
        let number = (10 + 2 * turn) * SPACING;
        calls.extend([Add(number), Set(number + SPACING), Increment(None), Delete].map(|effect| (0, RAISED, effect)));
    }
    calls.extend((1..20).map(|turn| (2 * turn, 2 * turn + 1, AddRefused)));
    calls.push((50, 51, sum(A + 1)));

    assert_eq!(verdict(&calls), Some("S8"));
}

#[test]
fn violation_lists_the_calls_and_marks_the_one_without_an_explanation() {
    let history = history_of(&[(0, 1, sum(1)), (2, RAISED, Add(A)), (4, 5, sum(1)), (6, 7, sum(2))]);
    let violation = history.violation().expect("a lost increment");

    assert_eq!(violation.at_us, 5);
    assert_eq!(
        violation.what.lines().collect::<Vec<_>>(),
        [
            "no order of the calls of key 0 explains Increment(Some(1)): the key held one of {Some(1)}. The last calls:",
            "  0.000000 s to 0.000001 s, client 0, call: Increment(Some(1))",
            "  0.000002 s to 0.000003 s, client 0, call: Add(10000), or not: no result",
            "> 0.000004 s to 0.000005 s, client 0, call: Increment(Some(1))",
        ]
    );
}

#[test]
fn set_may_take_effect_twice_only_in_a_fault_and_before_it_returns() {
    let is_explained = |set_ended_us, fault_us| {
        let mut history = history_of(&[(0, set_ended_us, Set(A)), (2, 3, sum(A + 1)), (6, 7, sum(A + 1))]);
        history.allow_repeats(fault_us);
        history.violation().is_none()
    };

    assert!(is_explained(5, 1));
    assert!(!is_explained(5, 6));
    assert!(!is_explained(1, 0));
}

#[test]
fn false_refusal_needs_a_fault_and_an_attempt_that_can_be_undone() {
    let is_explained = |calls: &[_], fault_us| {
        let mut history = history_of(calls);
        history.allow_false_refusals(fault_us);
        history.violation().is_none()
    };
    let undone = [(0, RAISED, Add(A)), (2, 3, AddRefused), (4, 5, Add(B))];

    assert!(is_explained(&undone, 0));
    assert!(!is_explained(&undone, 4));
    assert!(!is_explained(&[(0, 1, Add(A)), (2, 3, Delete), (4, 5, AddRefused)], 0));
    assert!(!is_explained(&[(0, 3, Add(A)), (2, 4, Add(B))], 0));
}

#[test]
fn many_overlapping_writes_are_ordered_without_trying_every_subset() {
    let mut calls = Vec::new();
    for number in 1..=40 {
        // Half of the sets are read, in the opposite order of their ends.
        calls.push((0, 100 + number as u64, Set(number * SPACING)));
        if number % 2 == 0 {
            calls.push((0, 300 - number as u64, sum(number * SPACING + 1)));
        }
    }
    assert_eq!(history_of(&calls).violation(), None);
}

#[test]
fn increments_that_raised_are_not_tried_in_place_of_those_with_a_result() {
    // The set ends first, but the increment to 1 must come before it.
    let mut calls = vec![(0, 10, Set(A)), (0, 20, sum(1))];
    for number in 1..=40 {
        calls.push((0, 30 + number as u64, sum(A + number)));
        calls.push((0, RAISED, Increment(None)));
    }
    assert_eq!(history_of(&calls).violation(), None);
}
