use super::*;
use dcc_model::value::Form;
use dcc_model::version::{Timestamp, Version};

const CLOCK_MS: u64 = 1_800_000_000_000;

fn value(at: u64) -> Header {
    Header::new(Version::put(Timestamp::new(at).expect("small"), 1), at, Form::Raw)
}

fn tombstone(at: u64) -> Header {
    Header::clear(Timestamp::new(at).expect("small"), at)
}

#[test]
#[rustfmt::skip]
fn repair_judges_each_record_as_current_in_flight_unconfirmed_superseded_or_leftover() {
    use Standing::{Current, InFlight, Leftover, Superseded, Unconfirmed};

    // The record that is judged: a value with timestamp 5, on a server in each state.
    let live = Holding {
        header: value(5),
        origin: Origin::Unknown,
        age: Age::Settled,
        outlasts_tombstones: false,
        place: Place::Owner,
        state: State::Live,
        is_stale: false,
        may_have_missed: false,
        may_be_forgotten: false,
    };
    let intact = Holding { state: State::Behind, ..live };
    let lagging = Holding { may_have_missed: true, ..intact };
    let cold = Holding { state: State::Cold, is_stale: true, ..lagging };
    let outsider = Holding { place: Place::Outsider, may_have_missed: true, ..live };
    let sum = Holding { origin: Origin::Refused { is_update: true, replaced: None }, ..intact };
    let add = Holding { origin: Origin::Refused { is_update: false, replaced: None }, ..intact };
    let swap = Holding { origin: Origin::Refused { is_update: true, replaced: Some(value(4)) }, ..cold };
    let aged = |holding, age| Holding { age, ..holding };

    // The witness: the key's other owner, which is its decider.
    let empty = Witness {
        state: State::Live,
        held: None,
        holds_recent: false,
        is_decider: true,
        is_hinted: false,
        is_stale: false,
        is_evicting: false,
    };
    let with = |held| Witness { held: Some(held), ..empty };
    let hinted = |witness| Witness { is_hinted: true, ..witness };
    let older = with(value(4));
    let silent = Witness { state: State::Down, ..empty };
    let evicting = Witness { state: State::Behind, is_evicting: true, ..empty };

    // Two clients try to take a lock. The decider has the granted token, which has the lower timestamp but was written
    // later. A lagging owner has the refused one.
    let token = |us, written_ms| Header { written_ms, ..value(CLOCK_MS * 1000 + us) };
    let refused = Holding { header: token(2, CLOCK_MS), ..lagging };
    let granting = with(token(1, CLOCK_MS + 1));
    let full = Witness { is_evicting: true, ..granting };

    let table = [
        ("both have it", lagging, with(value(5)), Current),
        ("the other has evicted it", live, empty, Current),
        ("the other is silent", cold, silent, Current),
        ("the other has missed it", lagging, hinted(empty), Current),
        ("a dead client has left a put on one owner", live, older, Current),
        ("a put is on its way to the decider", aged(live, Age::Recent), older, InFlight),
        ("the decider has just granted a rival's call", live, Witness { holds_recent: true, ..older }, InFlight),
        ("the decider has missed a recent write", aged(live, Age::Recent), hinted(older), Current),
        ("a recent value that the other lacks", aged(cold, Age::Recent), empty, Current),
        ("a value from a snapshot", cold, empty, Leftover),
        ("a value from a snapshot, against a replayed delete", cold, with(tombstone(4)), Leftover),
        ("a tombstone from a snapshot", Holding { header: tombstone(5), ..cold }, empty, Current),
        ("a later write may have passed it by", lagging, empty, Leftover),
        ("its server has missed only other keys", intact, empty, Unconfirmed),
        ("a former owner's value", outsider, silent, Leftover),
        ("a former owner's recent value", aged(outsider, Age::Recent), empty, InFlight),
        ("a stand-in's value", outsider, hinted(empty), Current),
        ("a stand-in's value whose hint is lost", outsider, older, Current),
        ("a decision after a stall", lagging, older, InFlight),
        ("the same, which its client has not taken back", aged(lagging, Age::Watched), older, Leftover),
        ("the same, but a hint names it", aged(Holding { origin: Origin::Known(value(5)), ..lagging }, Age::Watched), older, Current),
        ("the other has evicted it, and taken an older version", aged(lagging, Age::Watched), with(Header { written_ms: 6, ..value(4) }), Current),
        ("a refused token", aged(refused, Age::Recent), granting, InFlight),
        ("a refused token, and a full decider", aged(refused, Age::Recent), full, InFlight),
        ("a refused token that its client has not taken back", aged(refused, Age::Watched), granting, Leftover),
        ("the same, but the decider may have evicted it", aged(refused, Age::Watched), full, Current),
        ("its tombstone may have been evicted", cold, evicting, Superseded),
        ("only generation keys were missed", Holding { is_stale: true, ..intact }, evicting, Current),
        ("a stand-in may have dropped a later write", Holding { may_be_forgotten: true, ..lagging }, silent, Superseded),
        ("a refused sum", sum, older, Leftover),
        ("a refused sum on the only counter", sum, empty, Unconfirmed),
        ("a refused sum on a deleted counter", Holding { may_have_missed: true, ..sum }, empty, Leftover),
        ("a refused sum whose counter the decider has missed", sum, hinted(older), Unconfirmed),
        ("a refused sum, and a decider that has restarted", sum, Witness { state: State::Cold, ..older }, Unconfirmed),
        ("a refused add", add, empty, Leftover),
        ("a refused add, and a decider that has restarted", add, Witness { state: State::Cold, ..empty }, Leftover),
        ("a refused swap of the value that a restarted decider has", swap, Witness { state: State::Cold, ..older }, Leftover),
        ("a refused swap of a value that it has lost", swap, Witness { state: State::Cold, ..with(value(3)) }, Unconfirmed),
    ];
    for (case, holding, witness, expected) in table {
        assert_eq!(standing(&holding, &[witness]), expected, "{case}");
    }

    for holding in [live, intact, lagging, cold, sum, add] {
        assert!(matches!(standing(&holding, &[]), Current | Unconfirmed), "an only replica stays: {holding:?}");
    }
}
