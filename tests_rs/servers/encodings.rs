//! Whichever commands the transport chooses for a put (`SET NX`, `SET IFEQ`, a staging key, or only the script), each supported
//! server answers and ends up as the model of the script does.

use std::time::Duration;

use dcc_embedded::runtime::simulated::Rng;
use dcc_model::generation_key;
use dcc_model::hash::KeyFingerprint;
use dcc_model::key::Key;
use dcc_model::lifetime::Lifetime;
use dcc_model::value::Form;
use dcc_model::version::{Timestamp, Version};
use dcc_model::write::Condition;
use dcc_remote::protocol::edit::{Change, Claim, Edit};
use dcc_remote::protocol::record::{Header, Record};
use dcc_remote::protocol::request::{PutRequest, PutResult, Request, Response};
use dcc_resp::wire::Server;

use super::fleet_servers::Compared;
use super::real::{RealServer, with_each_release};
use super::requests::{LONG, ask, server};

const KEY: &[u8] = b"key";
const SLOT: u16 = 7;

/// A clock's timestamp in the past, and one too far ahead, for the real and the modelled clock alike.
const PAST_US: u64 = 1_500_000_000_000_000;
const AHEAD_US: u64 = 1 << 60;

/// Timestamps and write times drift upwards, so that a write is usually newer than the stored one, but not always.
struct Steps {
    chance: Rng,
    step: u64,
    cleared: Option<Header>,
}

impl Steps {
    fn near_now(&mut self) -> u64 {
        self.step + self.chance.below(4)
    }

    fn advance(&mut self) {
        self.step += 1;
        let at = PAST_US + self.near_now() - 2;
        let written_ms = self.near_now() - 2;
        let clear = Header::clear(Timestamp::new(at).expect("in range"), written_ms);
        self.cleared = self.chance.permille(200).then_some(clear);
    }

    fn put(&mut self, only: Condition) -> PutRequest<'static> {
        let is_ahead = self.chance.permille(30);
        let timestamp = Timestamp::new(if is_ahead { AHEAD_US } else { PAST_US + self.near_now() }).expect("in range");
        let written_ms = self.near_now();
        let chance = &mut self.chance;
        let ends = [None, Some(1 << 30), Some(1 << 42)][chance.below(3) as usize].map(Duration::from_millis);
        let version = Version::put(timestamp, chance.below(2)).with_expiry(Lifetime::new(0, ends));
        let value = vec![chance.bits() as u8; if chance.permille(120) { 64 << 10 } else { 3 }];
        let record = Record {
            header: Header::new(version, written_ms, Form::Raw),
            value: value.into(),
        };
        let keep_ms = chance.permille(500).then_some(3_600_000);
        let by_clock = is_ahead || chance.permille(500);
        let has_deadline = only == Condition::IfAbsent && chance.permille(300);
        PutRequest {
            only,
            by_clock,
            deadline_us: has_deadline.then(|| if chance.permille(500) { 1 } else { 1 << 52 }),
            now_ms: 1 << 40,
            uses_metadata: false,
            ..PutRequest::copy(KEY.into(), record, keep_ms, self.cleared)
        }
    }

    fn remove(&mut self) -> PutRequest<'static> {
        let put = self.put(Condition::Always);
        let header = Header {
            version: Version::remove(put.record.header.version.timestamp),
            ..put.record.header
        };
        PutRequest {
            record: Record::without_value(header),
            removes_current: self.chance.permille(500),
            ..put
        }
    }

    /// A put, a remove or an eviction.
    fn change(&mut self) -> Request<'static> {
        let marker = self.chance.permille(500).then_some(SLOT);
        match self.chance.below(4) {
            0 => Request::Put(PutRequest {
                generation_key_slot: marker,
                ..self.put(Condition::Always)
            }),
            1 => Request::Put(PutRequest {
                generation_key_slot: marker,
                ..self.remove()
            }),
            _ => Request::Delete(KEY.into()),
        }
    }

    /// Writes with the same options. Usually they are in order and for different keys, as the script's batches are.
    fn batch(&mut self, keys: &[Vec<u8>]) -> Vec<Request<'static>> {
        let conditions = [
            Condition::Always,
            Condition::Always,
            Condition::Copy,
            Condition::IfAbsent,
        ];
        let only = conditions[self.chance.below(4) as usize];
        let are_removes = self.chance.permille(200);
        let next = |steps: &mut Self| if are_removes { steps.remove() } else { steps.put(only) };
        let first = next(self);

        let count = 6 + self.chance.below(6) as usize;
        let mut records: Vec<_> = (0..count).map(|_| next(self).record).collect();
        if self.chance.permille(850) {
            records.sort_by_key(|record| record.header.version.timestamp);
            for record in &mut records {
                record.header.written_ms = first.record.header.written_ms;
            }
        }

        let value_bytes_max = [3, 300, 1_000][self.chance.below(3) as usize];
        let distinct = count - usize::from(self.chance.permille(200));
        let request = |(mut record, key): (Record<'static>, &Vec<u8>)| {
            record.value.to_mut().truncate(value_bytes_max);
            Request::Put(PutRequest {
                key: key.clone().into(),
                record,
                ..first.clone()
            })
        };
        records
            .into_iter()
            .zip(keys[..distinct].iter().cycle())
            .map(request)
            .collect()
    }

    fn claim(&mut self, holder: u64, ms: u64) -> Request<'static> {
        let placeholder = (ms > 0).then(|| Header::placeholder(self.chance.bits(), self.step + 4));
        let claim = Claim {
            print: KeyFingerprint::of(KEY),
            slot: Some(SLOT),
            holder,
            ms,
            placeholder,
            is_only_for_miss: false,
        };
        Request::Edit(
            KEY.into(),
            Box::new(Edit {
                change: Change::Claim(claim),
                cleared: self.cleared,
                now_ms: 1 << 40,
                mandate: None,
            }),
        )
    }
}

/// A real server, its model, and a plain connection to the real one.
struct Bench {
    both: Compared,
    plain: Server,
    steps: Steps,
}

impl Bench {
    fn new(real: &RealServer) -> Self {
        let both = Compared::new(real);
        both.send_to_real(vec![Request::Time]);
        Self {
            both,
            plain: server(&real.url()),
            steps: Steps {
                chance: Rng::new(7),
                step: 10,
                cleared: None,
            },
        }
    }

    fn text(&self, words: &[&[u8]]) -> String {
        String::from_utf8_lossy(&ask(&self.plain, words, LONG).expect("it is up")).into_owned()
    }

    /// Sends requests, followed by a read of the key. Returns the result of their put, and the number of script calls.
    fn send(&self, mut requests: Vec<Request<'static>>) -> (Option<PutResult>, u32) {
        self.text(&[b"CONFIG", b"RESETSTAT"]);
        requests.push(Request::Read(KEY.into()));
        let responses = self.both.send(&requests);
        let stats = self.text(&[b"INFO", b"commandstats"]);
        let calls = stats
            .split_once("cmdstat_evalsha:calls=")
            .and_then(|(_, rest)| rest.split(',').next()?.parse().ok());
        let result = responses.iter().find_map(|of| {
            if let Response::Put(result) = of {
                Some(*result)
            } else {
                None
            }
        });
        // The TTL is not part of any response.
        let put = requests
            .iter()
            .find_map(|of| if let Request::Put(put) = of { Some(put) } else { None });
        if let Some(put) = put.filter(|_| result == Some(PutResult::Before(None))) {
            let left = self.text(&[b"PTTL", b"shop:key"]);
            let left_ms: i64 = left
                .trim_matches(|of: char| !of.is_ascii_digit() && of != '-')
                .parse()
                .expect("a number");
            assert!(
                if put.server_ttl_ms.is_some() {
                    left_ms > 3_000_000
                } else {
                    left_ms == -1
                },
                "{left}"
            );
        }
        (result, calls.unwrap_or(0))
    }

    fn assert_nothing_is_staged(&self) {
        assert_eq!(
            self.text(&[b"EVAL", b"return table.concat(redis.call('KEYS', '*staged*'))", b"0"]),
            ""
        );
    }
}

#[test]
fn adds_match_the_model_in_every_encoding() {
    with_each_release(|real| {
        let mut bench = Bench::new(real);
        let mut native = [0, 0];
        let record = Record::without_value(Header::new(Version::put(Timestamp::MAX, 1), 1, Form::Raw));
        let other = PutRequest::copy(b"other"[..].into(), record, None, None);
        let other = Request::Put(PutRequest {
            only: Condition::IfAbsent,
            uses_metadata: false,
            ..other
        });
        let mut has_met_dead = true;
        for _ in 0..250 {
            if has_met_dead {
                // After so many adds that have met no dead record, the transport tries `SET NX`.
                bench.both.send_to_real(vec![other.clone(); 256]);
            }
            bench.steps.advance();
            if bench.steps.chance.permille(600) {
                let change = bench.steps.change();
                bench.both.send(&[change]);
                bench.steps.advance();
            }
            let read = bench.steps.chance.permille(500).then(|| Request::Read(KEY.into()));
            let add = Request::Put(bench.steps.put(Condition::IfAbsent));
            let (result, scripts) = bench.send(read.into_iter().chain([add]).collect());
            has_met_dead = scripts > 0;
            native[usize::from(result == Some(PutResult::Before(None)))] += u32::from(scripts == 0);
        }
        assert!(
            native.iter().all(|&count| count > 20),
            "{native:?} adds failed and succeeded without a script"
        );
        bench.assert_nothing_is_staged();
    });
}

#[test]
fn fills_match_the_model_in_every_encoding() {
    with_each_release(|real| {
        let mut bench = Bench::new(real);
        let mut stored_with = [0; 5];
        for _ in 0..400 {
            let steps = &mut bench.steps;
            let both = &bench.both;
            steps.advance();
            let mut begin = vec![steps.change()];
            // Another process may have the lease, and this one computes anyway.
            begin.extend(steps.chance.permille(150).then(|| steps.claim(2, 100_000)));
            begin.push(steps.claim(1, 100_000));
            let Some(Response::Edited(claimed)) = both.send(&begin).pop() else {
                panic!("a claim is an edit")
            };
            let fence = claimed.record.map(|record| record.header);
            if steps.chance.permille(250) {
                // The renewal may take a separate lease.
                both.send(&[steps.change(), steps.claim(1, 100_000)]);
            }
            steps.advance();
            let end = vec![
                Request::Put(PutRequest {
                    fence,
                    ..steps.put(Condition::Always)
                }),
                steps.claim(1, 0),
            ];
            // The last two show whether a lease was left behind.
            let after = [steps.claim(2, 0), steps.claim(3, 100_000), steps.claim(3, 0)];
            let (result, scripts) = bench.send(end);
            bench.both.send(&after);
            let is_new_key = fence.is_some_and(|fence| fence.is_placeholder());
            stored_with[scripts as usize] += u32::from(is_new_key && result == Some(PutResult::Before(fence)));
        }
        let usual = usize::from(!bench.plain.facts().expect("it is connected").has_set_if_equal());
        assert!(
            stored_with[usual] > 60,
            "fills of new keys by their number of script calls: {stored_with:?}"
        );
        bench.assert_nothing_is_staged();
    });
}

#[test]
fn batches_match_the_model() {
    with_each_release(|real| {
        let Bench { both, mut steps, .. } = Bench::new(real);
        let keys: Vec<_> = (0..12).map(|key| vec![b'a' + key]).collect();
        for _ in 0..300 {
            (0..=steps.chance.below(6)).for_each(|_| steps.advance());
            let mut requests = steps.batch(&keys);
            requests.extend(keys.iter().map(|key| Request::Read(key.clone().into())));
            requests.extend(
                keys.iter()
                    .filter(|_| steps.chance.permille(300))
                    .map(|key| Request::Delete(key.clone().into())),
            );
            both.send(&requests);
        }
    });
}

#[test]
fn staged_puts_and_markers_match_the_model() {
    with_each_release(|real| {
        let mut bench = Bench::new(real);
        let name = generation_key::of_key(Key::new(KEY).expect("valid"), SLOT);
        for _ in 0..300 {
            let steps = &mut bench.steps;
            steps.advance();
            let record = steps.remove().record;
            bench.both.send(&[
                Request::Put(PutRequest::copy(name.clone().into(), record, None, None)),
                steps.change(),
            ]);
            let seen = Timestamp::new(PAST_US + steps.near_now()).expect("in range");
            let only = [
                Condition::Always,
                Condition::Always,
                Condition::Copy,
                Condition::IfNothingSince(seen),
            ];
            let only = only[steps.chance.below(4) as usize];
            let mut put = PutRequest {
                generation_key_slot: steps.chance.permille(500).then_some(SLOT),
                ..steps.put(only)
            };
            if steps.chance.permille(300) {
                put.record.value = vec![steps.chance.bits() as u8; 64 << 10].into();
            }
            if steps.chance.permille(50) {
                bench.text(&[b"SCRIPT", b"FLUSH"]);
            }
            bench.send(vec![Request::Put(put), Request::Head(name.clone().into())]);
        }
        bench.assert_nothing_is_staged();
    });
}
