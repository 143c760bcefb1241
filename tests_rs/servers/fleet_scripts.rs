//! Mandates and the overflow of hints: the Lua scripts behave like the simulator's modelled servers.

use std::sync::Arc;
use std::time::Duration;

use dcc_embedded::runtime::simulated::Rng;
use dcc_model::generation_key;
use dcc_model::lifetime::Lifetime;
use dcc_model::value::Form;
use dcc_model::version::Version;
use dcc_model::write::Condition;
use dcc_remote::protocol::edit::Change;
use dcc_remote::protocol::mandate::{Mandate, Seniority, StandInRequest};
use dcc_remote::protocol::member::MemberId;
use dcc_remote::protocol::record::{Header, Record};
use dcc_remote::protocol::request::{HINTS_MAX, HintState, PutRequest, PutResult, Request, Response, ResyncTarget};

use super::fleet::{at, key};
use super::fleet_servers::{Compared, ask, edit};
use super::real::with_each;

const MEMBERS: [MemberId; 3] = [
    MemberId { id: 1, since: 1 },
    MemberId { id: 2, since: 1 },
    MemberId { id: 3, since: 1 },
];

/// A mandate with times from `base_ms` on. That is later than the clock of any server.
fn mandate(chance: &mut Rng, base_ms: u64) -> Arc<Mandate> {
    let mut members = MEMBERS.map(|member_id| Seniority {
        member_id,
        since_ms: base_ms + chance.below(4),
    });
    members.rotate_left(chance.below(3) as usize);

    Arc::new(Mandate {
        ring: [0, 0, 19, 20, 20][chance.below(5) as usize],
        source: members[0],
        is_complete: chance.permille(300),
        juniors: members[1..=chance.below(3) as usize].to_vec(),
        deadline_us: [None, None, Some(1), Some(1 << 52), Some(1 << 52)][chance.below(5) as usize],
    })
}

#[test]
fn mandates_are_refused_and_stored_as_in_the_model() {
    with_each(&[], |server| {
        let both = Compared::new(server);
        let mut chance = Rng::new(7);
        let mut refused = 0;

        for step in 0..3_000 {
            let mandate = mandate(&mut chance, (1 << 45) + step / 10);
            let mut request = if step % 4 == 0 {
                edit(&mut chance)
            } else {
                ask(&mut chance)
            };
            match &mut request {
                Request::Put(put) if put.uses_metadata => {
                    put.mandate = Some(mandate);
                    if put.only == Condition::Copy && !put.is_hint_only && step % 3 == 0 {
                        let held = both.send(&[Request::Head(put.key.clone())]);
                        put.leftover = if let Response::Head(held) = held[0] { held } else { None };
                    } else if put.only == Condition::Copy && !put.is_hint_only {
                        put.seen = Some(Box::new(put.record.header));
                    }
                    put.needs_record |= put.only.seen().is_some() && chance.permille(500);
                    if put.record.header.is_remove() && put.only == Condition::Always {
                        put.removes_current = true;
                        put.needs_record = chance.permille(500);
                    }
                }
                Request::Edit(_, edit) if matches!(edit.change, Change::Increment { .. }) => {
                    edit.mandate = Some(mandate)
                }
                Request::DeleteUpTo(key, header) => request = Request::Discard(key.clone(), *header, mandate),
                _ => {}
            }

            let responses = both.send(&[request, Request::Lags(MEMBERS.into())]);
            refused += u32::from(matches!(responses[0], Response::Outdated));
        }
        assert!((300..1_200).contains(&refused), "{refused} requests were refused");
    });
}

#[test]
fn server_keeps_the_latest_timestamp_announced_for_a_decision_as_in_the_model() {
    with_each(&[], |server| {
        let both = Compared::new(server);
        let mut chance = Rng::new(7);
        let mut latest = [None; 3];

        for step in 0..100 {
            let group = chance.below(3) as u16;
            let timestamp = (1 << 50) + step + chance.below(20);
            let announce = Request::StandIn(StandInRequest::Announce(
                group,
                at(timestamp),
                mandate(&mut chance, (1 << 45) + step),
            ));
            let responses = both.send(&[announce, Request::StandIn(StandInRequest::Announced(group))]);

            let expected = &mut latest[usize::from(group)];
            if matches!(responses[0], Response::Done) {
                *expected = Some(timestamp).max(*expected);
            }
            assert!(matches!(responses[1], Response::Number(announced) if announced == *expected));
        }
        assert!(latest.iter().all(Option::is_some));
    });
}

fn value_at(timestamp: u64) -> Record<'static> {
    Record::without_value(Header::new(Version::put(at(timestamp), 1), 1, Form::Raw))
}

#[test]
fn swap_copy_and_discard_under_a_mandate_apply_only_to_the_exact_version() {
    with_each(&[], |server| {
        let both = Compared::new(server);
        let mandate = Arc::new(Mandate {
            deadline_us: None,
            ..Mandate::clone(&mandate(&mut Rng::new(7), 1 << 45))
        });
        let put = |timestamp| PutRequest::copy(b"key"[..].into(), value_at(timestamp), None, None);
        let swap = |seen| {
            Request::Put(PutRequest {
                only: Condition::IfNothingSince(at(seen)),
                needs_record: true,
                mandate: Some(Arc::clone(&mandate)),
                ..put(9)
            })
        };
        let discard = |timestamp| Request::Discard(b"key"[..].into(), value_at(timestamp).header, Arc::clone(&mandate));

        let copy_over = |leftover| {
            Request::Put(PutRequest {
                leftover: Some(value_at(leftover).header),
                mandate: Some(Arc::clone(&mandate)),
                ..put(5)
            })
        };
        let copy_seen = |seen| {
            Request::Put(PutRequest {
                seen: Some(Box::new(value_at(seen).header)),
                mandate: Some(Arc::clone(&mandate)),
                ..put(9)
            })
        };

        let steps = [
            (copy_seen(9), Some(9)),
            (discard(9), None),
            (Request::Put(put(7)), Some(7)),
            (copy_seen(9), Some(7)),
            (copy_seen(6), Some(7)),
            (copy_seen(7), Some(9)),
            (discard(9), None),
            (Request::Put(put(7)), Some(7)),
            (copy_over(8), Some(7)),
            (copy_over(6), Some(7)),
            (copy_over(7), Some(5)),
            (discard(5), None),
            (copy_over(7), Some(5)),
            (discard(5), None),
            (Request::Put(put(5)), Some(5)),
            (swap(6), Some(5)),
            (discard(6), Some(5)),
            (swap(5), Some(9)),
            (discard(9), None),
        ];
        for (request, expected) in steps {
            let responses = both.send(&[request, Request::Head(b"key"[..].into())]);
            assert!(matches!(responses[1], Response::Head(held) if held == expected.map(|at| value_at(at).header)));
        }
    });
}

#[test]
fn swap_of_a_clock_timestamp_keeps_the_write_time_as_in_the_model() {
    const CLOCK_US: u64 = 1_600_000_000_000_000;

    with_each(&[], |server| {
        let both = Compared::new(server);
        let mut chance = Rng::new(7);
        let mandate = Arc::new(Mandate {
            deadline_us: None,
            ..Mandate::clone(&mandate(&mut chance, 1 << 45))
        });
        let mut swapped = 0;

        for step in 0..300 {
            let held_us = CLOCK_US + 10 * step;
            let [first, mut swap] = [held_us, held_us + 5].map(|timestamp| {
                let mut record = value_at(timestamp);
                record.header.written_ms = CLOCK_US / 1000 + 3_000 * chance.below(4);
                if chance.permille(150) {
                    record.header.version = Version::remove(at(timestamp));
                } else if chance.permille(150) {
                    record.header.form = Form::Packed;
                    record.header.has_tags = true;
                }
                PutRequest::copy(b"key"[..].into(), record, None, None)
            });
            swap.only = Condition::IfNothingSince(at(held_us + u64::from(chance.permille(200))));
            swap.needs_record = true;
            swap.mandate = Some(Arc::clone(&mandate));

            let version = swap.record.header.version;
            both.send(&[Request::Put(first)]);
            let responses = both.send(&[Request::Put(swap), Request::Head(b"key"[..].into())]);
            swapped += u32::from(matches!(responses[1], Response::Head(Some(held)) if held.version == version));
        }
        assert!((100..250).contains(&swapped), "{swapped} swaps succeeded");
    });
}

#[test]
fn swap_keeps_the_add_mark_on_a_fleet_and_recognises_its_own_record_as_in_the_model() {
    let plain = Lifetime::new(1 << 42, Some(Duration::from_secs(60)));
    let by_cache = plain.marked_as_by_cache();
    let added = Lifetime::NONE.marked_as_added();
    // Whether it is a fleet, the lifetimes of the value and of its swap, and whether the swapped value has the mark.
    let cases = [
        (true, added, by_cache, true),
        (true, added, plain, false),
        (true, added, plain.marked_as_result(), false),
        (true, added.marked_as_by_caller(), by_cache, false),
        (true, by_cache, by_cache, false),
        (false, added, by_cache, false),
    ];

    with_each(&[], |server| {
        let both = Compared::new(server);
        let mandate = Arc::new(Mandate {
            deadline_us: None,
            ..Mandate::clone(&mandate(&mut Rng::new(7), 1 << 45))
        });
        let mut held_us = 1_600_000_000_000_000;

        // Only a swap that needs a record takes the script's fast path.
        for needs_record in [true, false] {
            for (is_fleet, first, second, is_marked) in cases {
                held_us += 10;
                let put = |timestamp, lifetime, only| {
                    let mut record = value_at(timestamp);
                    record.header.version.lifetime = lifetime;
                    Request::Put(PutRequest {
                        only,
                        needs_record: needs_record && only.is_conditional(),
                        uses_metadata: is_fleet,
                        mandate: is_fleet.then(|| Arc::clone(&mandate)),
                        ..PutRequest::copy(b"key"[..].into(), record, None, None)
                    })
                };
                let if_unchanged = Condition::IfNothingSince(at(held_us));
                both.send(&[put(held_us, first, Condition::Copy)]);
                both.send(&[put(held_us + 5, second, if_unchanged)]);

                let repeat = put(held_us + 5, second, if_unchanged.for_retry());
                let [Response::Put(PutResult::Before(Some(held)))] = both.send(&[repeat])[..] else {
                    panic!("the repeat of a swap was rejected");
                };
                let expected = if is_marked { second.marked_as_added() } else { second };
                assert_eq!(
                    (held.version.timestamp, held.version.lifetime),
                    (at(held_us + 5), expected)
                );
            }
        }
    });
}

#[test]
fn hint_has_the_timestamp_of_the_missed_write_and_not_of_a_newer_record_as_in_the_model() {
    with_each(&[], |server| {
        let both = Compared::new(server);
        let member_id = mandate(&mut Rng::new(7), 1 << 45).source.member_id;
        let copy = |timestamp| PutRequest::copy(b"key"[..].into(), value_at(timestamp), None, None);
        both.send(&[Request::Put(copy(6))]);
        both.send(&[Request::Put(PutRequest {
            missed: vec![member_id],
            is_hint_only: true,
            ..copy(5)
        })]);

        let responses = both.send(&[Request::Hints(member_id)]);
        assert!(matches!(&responses[0], Response::Hints(hints) if hints[0].1.version.timestamp == at(5)));
    });
}

#[test]
fn put_with_an_equal_clock_timestamp_is_not_stored_outside_a_fleet_as_in_the_model() {
    with_each(&[], |server| {
        let both = Compared::new(server);
        for digest in [1, 2] {
            let mut record = value_at(1_600_000_000_000_000);
            record.header.version.digest = digest;
            both.send(&[Request::Put(PutRequest {
                only: Condition::Always,
                by_clock: true,
                uses_metadata: false,
                ..PutRequest::copy(b"key"[..].into(), record, None, None)
            })]);
        }

        let responses = both.send(&[Request::Head(b"key"[..].into())]);
        assert!(matches!(responses[0], Response::Head(Some(held)) if held.version.digest == 1));
    });
}

#[test]
fn hints_of_generation_keys_overflow_without_the_others_as_in_the_model() {
    let member = MEMBERS[0];
    let hint = |name: Vec<u8>| {
        Request::Put(PutRequest {
            missed: vec![member],
            is_hint_only: true,
            ..PutRequest::copy(name.into(), value_at(5), None, None)
        })
    };
    let page = |number: u64| format!("page:{number}");
    let generation = |number| generation_key::of_key(key(&page(number)), 0);

    with_each(&[], |server| {
        let both = Compared::new(server).with_all_hints();
        // Whether a written session, an unwritten one and a generation key count as missed or lost.
        let states = || {
            let names = [b"written".to_vec(), b"unwritten".to_vec(), generation(0)];
            let responses = both.send(&names.map(|name| Request::Hint(member, name.into())));
            let state = |response: &Response| match response {
                Response::Hint(HintState::Missed(_)) => "missed",
                Response::Hint(HintState::Absent) => "absent",
                _ => "lost",
            };
            responses.iter().map(state).collect::<Vec<_>>()
        };

        both.send(&[hint(b"written".to_vec())]);
        both.send(&Vec::from_iter((0..HINTS_MAX + 5).map(generation).map(hint)));
        assert_eq!(states(), ["missed", "absent", "lost"]);

        both.send(&[Request::BeginResync(ResyncTarget::Other(member), 7, 1)]);
        assert_eq!(states(), ["missed", "absent", "lost"]);

        both.send(&[Request::EndResync(ResyncTarget::Other(member), 7)]);
        assert_eq!(states(), ["missed", "absent", "absent"]);

        both.send(&Vec::from_iter(
            (0..HINTS_MAX + 5).map(|number| hint(page(number).into_bytes())),
        ));
        assert_eq!(states(), ["lost", "lost", "lost"]);
    });
}
