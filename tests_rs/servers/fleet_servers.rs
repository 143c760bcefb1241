//! A fleet on real servers: the Lua scripts behave like the simulator's modelled servers, and killing a server loses
//! only that server's replicas.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, UNIX_EPOCH};

use dcc_core::system::block_on::block_on;
use dcc_core::values::ValueCodec;
use dcc_embedded::runtime::simulated::Rng;
use dcc_model::hash::{KeyFingerprint, digest};
use dcc_model::key::Key;
use dcc_model::lifetime::{CACHE_MARK, CALLER_MARK, Lifetime};
use dcc_model::value::{Form, Value};
use dcc_model::version::{Timestamp, Version};
use dcc_model::write::{Condition, Write};
use dcc_remote::backend::{Backend, Lookup, Settings, WriteOptions};
use dcc_remote::client::Client;
use dcc_remote::connect::Options;
use dcc_remote::fleet::membership::topology::Topology;
use dcc_remote::protocol::budget::{Reservation, Term};
use dcc_remote::protocol::durability::{Checkpoint, EpochReport, StoredEpoch};
use dcc_remote::protocol::edit::{Change, Claim, Edit, IfMissing};
use dcc_remote::protocol::member::{MemberId, State};
use dcc_remote::protocol::progress::ScanProgress;
use dcc_remote::protocol::put::Overwrite;
use dcc_remote::protocol::record::{Header, Record};
use dcc_remote::protocol::request::{
    HINTS_MAX, HintState, LeaseKind, PutRequest, PutResult, Request, Response, ResyncTarget, Sweep,
};
use dcc_remote::protocol::transport::{ServerBatch, Transport, TransportError};
use dcc_remote::selection::SelectedBackend;
use dcc_remote::transport::RespTransport;
use dcc_simulation::servers::direct::Direct;
use distributed_consistent_cache::{Cache, Config};

use super::fleet::client_of;
use super::real::{RealServer, programs, with_each};

const TIMEOUT: Duration = super::requests::LONG;

fn transport(urls: &[String]) -> RespTransport {
    let named = urls.iter().map(|url| url.parse().expect("a URL")).collect();
    RespTransport::new(named, "shop:", TIMEOUT, super::requests::settings())
}

/// Half of the time, this lifetime with one of the marks, or with a count at the end of its range.
fn with_any_mark(lifetime: Lifetime, chance: &mut Rng) -> Lifetime {
    let marked = [
        Some(lifetime.marked_as_by_cache()),
        Some(lifetime.marked_as_by_caller()),
        Some(lifetime.marked_as_result()),
        lifetime.counted(CACHE_MARK - 1),
        lifetime.marked_as_by_caller().counted(CALLER_MARK - 1),
    ];
    let drawn = marked.get(chance.below(10) as usize);
    drawn.copied().flatten().unwrap_or(lifetime)
}

/// Versions that nearly tie, near the numbers at which Lua's arithmetic would lose precision.
fn version(chance: &mut Rng) -> Version {
    let near = [
        0_u64,
        (1 << 32) - 2,
        1 << 50,
        (1 << 53) - 2,
        (1 << 62) - 1,
        (1 << 63) - 4,
    ][chance.below(6) as usize];
    let timestamp = Timestamp::new(near + chance.below(4)).expect("in range");
    if chance.permille(150) {
        return Version::remove(timestamp);
    }
    let mut ends = || {
        Lifetime::new(
            1 << 42,
            chance.permille(700).then(|| Duration::from_millis(1 + chance.below(4))),
        )
    };
    let lifetime = ends().after(ends()).expect("shortened once at most");
    let lifetime = with_any_mark(lifetime, chance);

    let digest = [0, 1, 1 << 31, 1 << 32, 1 << 47, u64::MAX][chance.below(6) as usize];
    let put = Version::put(timestamp, digest).with_expiry(lifetime);
    if chance.permille(100) { put.dropped() } else { put }
}

pub(crate) fn ask(chance: &mut Rng) -> Request<'static> {
    let member_id = MemberId {
        id: 1 + chance.below(2) as u8,
        since: 1,
    };
    let names: [&[u8]; 5] = [b"a", b"b", b"", b"~c", b"\0\xFF"];
    let key = names[chance.below(5) as usize].to_vec();
    let header = Header::new(
        version(chance),
        chance.below(1 << 48),
        Form::from_bits(chance.below(3) as u16),
    );
    let number = chance.below(3) as u16;
    let clear = Header::clear(header.version.timestamp, header.written_ms >> 1);
    match chance.below(18) {
        14 if chance.permille(500) => Request::ReadClearState(number),
        14 => Request::ReadClearRecord(number),
        15 if chance.permille(500) => Request::Purge(key.into(), clear),
        15 if chance.permille(500) => Request::ProbeWrite(number),
        15 => Request::SetSweep(
            number,
            Sweep {
                cleared_ms: clear.written_ms,
                cursor: chance.bits(),
                run: 7,
            },
        ),
        16 if chance.permille(300) => Request::SetHistory(number, chance.bits()),
        16 if chance.permille(300) => Request::ReadHistory(number),
        16 if chance.permille(300) => Request::SetEpoch(
            number,
            StoredEpoch {
                history_id: chance.bits(),
                began_us: chance.bits(),
            },
            chance.bits(),
        ),
        16 if chance.permille(300) => Request::AdvanceWatermark(number),
        16 if chance.permille(300) => {
            let checkpoint = Checkpoint {
                number: chance.bits(),
                field: chance.below(4) as usize,
            };
            Request::SetCheckpoint(number, checkpoint)
        }
        16 if chance.permille(300) => Request::ReadEpoch(number),
        0 => Request::Read(key.into()),
        1 if number == 0 => Request::Touch(names.iter().map(|name| name.to_vec()).collect()),
        1 => Request::Head(key.into()),
        2 => Request::DeleteUpTo(key.into(), header),
        3 => Request::Heartbeat(Arc::new([MemberId { id: 1, since: 1 }, MemberId { id: 2, since: 1 }])),
        4 => Request::DeleteHints(member_id, vec![(key, header)]),
        5 if chance.permille(200) => Request::CheckResync(ResyncTarget::Own(1, member_id), chance.below(2) + 1),
        5 if chance.permille(200) => Request::CheckResync(ResyncTarget::Other(member_id), chance.below(2) + 1),
        6 if chance.permille(200) => Request::ReadProgress,
        6 if chance.permille(200) => Request::StoreProgress(Box::new(ScanProgress {
            ticket: chance.bits(),
            ..ScanProgress::default()
        })),
        5 => Request::BeginResync(
            if chance.permille(500) {
                ResyncTarget::Own(1, member_id)
            } else {
                ResyncTarget::Other(member_id)
            },
            chance.below(2) + 1,
            header.written_ms,
        ),
        6 => Request::EndResync(
            if chance.permille(500) {
                ResyncTarget::Own(1, member_id)
            } else {
                ResyncTarget::Other(member_id)
            },
            chance.below(2) + 1,
        ),
        12 if chance.permille(400) => Request::Clear(number, clear),
        12 => Request::Sweep(names.iter().map(|name| name.to_vec()).collect()),
        13 if chance.permille(300) => {
            let mut topology = Topology::first(&[format!("server:{}", chance.below(3))], 1, 1).expect("valid");
            topology.number += chance.below(20) as u32;
            Request::StoreTopology(topology.to_text())
        }
        7 if chance.permille(250) => Request::Hints(member_id),
        7 if chance.permille(400) => Request::Hint(member_id, key.into()),
        7 => {
            let kind = if chance.permille(500) {
                LeaseKind::Repair
            } else {
                LeaseKind::Fill(KeyFingerprint::of(&key))
            };
            Request::Lease {
                kind,
                holder: 1 + chance.below(2),
                ms: chance.below(2) * 100_000,
            }
        }
        _ => {
            let value = if header.is_remove() {
                Vec::new()
            } else {
                chance.bits().to_be_bytes().to_vec()
            };
            let only = match chance.below(9) {
                0 => Condition::IfAbsent,
                2 => Condition::Copy,
                1 => Condition::IfNothingSince(version(chance).timestamp),
                3 => Condition::IfAbsent.for_retry(),
                4 => Condition::IfNothingSince(version(chance).timestamp).for_retry(),
                5 => Condition::IfHolder(version(chance).digest),
                _ => Condition::Always,
            };
            let uses_metadata = chance.permille(700);
            let missed = if uses_metadata && chance.permille(300) {
                vec![member_id]
            } else {
                Vec::new()
            };
            let record = Record {
                header,
                value: value.into(),
            };
            let cleared = chance
                .permille(200)
                .then(|| Header::clear(version(chance).timestamp, chance.below(1 << 47)));
            let put = PutRequest {
                key: key.into(),
                record,
                server_ttl_ms: None,
                only,
                needs_record: only.seen().is_some() && header.written_ms.is_multiple_of(2),
                fence: None,
                leftover: None,
                seen: None,
                deadline_us: None,
                removes_current: header.is_remove()
                    && only == Condition::Always
                    && !uses_metadata
                    && chance.permille(700),
                by_clock: chance.permille(200),
                by_caller: false,
                now_ms: (1 << 42) + chance.below(6),
                cleared,
                uses_metadata,
                is_hint_only: only == Condition::Copy && !missed.is_empty() && chance.permille(500),
                missed,
                generation_key_slot: None,
                mandate: None,
            };
            let by_caller = !put.by_clock && header.written_ms.is_multiple_of(3);
            Request::Put(PutRequest { by_caller, ..put })
        }
    }
}

fn claim(key: Vec<u8>, placeholder: Header, cleared: Option<Header>, chance: &mut Rng) -> Request<'static> {
    let claim = Claim {
        print: KeyFingerprint::of(&key),
        slot: chance.permille(900).then_some(7),
        holder: 1 + chance.below(2),
        ms: chance.below(2) * 100_000,
        placeholder: chance.permille(700).then_some(placeholder),
        is_only_for_miss: chance.permille(300),
    };
    Request::Edit(
        key.into(),
        Box::new(Edit {
            change: Change::Claim(claim),
            cleared,
            now_ms: 1 << 40,
            mandate: None,
        }),
    )
}

/// The time of touches and increments. Values expire an hour before or after it, so that no server's TTL ends during a test.
const NOW_MS: u64 = 1 << 41;

/// A touch, an increment, or a put of what they may meet: a counter, another value, one with tags, or a tombstone.
pub(crate) fn edit(chance: &mut Rng) -> Request<'static> {
    let ends = |chance: &mut Rng| {
        let ttl = [None, Some(1), Some(7_200), Some(7_201)][chance.below(4) as usize];
        Lifetime::new(NOW_MS - 3_600_000, ttl.map(Duration::from_secs))
    };
    let near = [1, 1 << 31, 1 << 51, (1 << 51) + 5_000_000, (1 << 63) - 4][chance.below(5) as usize];
    let timestamp = Timestamp::new(near - 1 + chance.below(3)).expect("in range");
    let number = [1, -1, 1 << 31, (1 << 32) - 1, i64::MAX, i64::MIN][chance.below(6) as usize];
    let codec = ValueCodec::new(&Config::new(1, None).expect("valid"));
    let (value, form) = codec.counter(Key::new(b"key").expect("valid"), number);
    let header = Header::new(
        Version::put(timestamp, 1).with_expiry(ends(chance)),
        NOW_MS + chance.below(3),
        form,
    );
    let mut record = Record {
        header,
        value: value.into(),
    };
    let key = b"key"[..].into();
    let change = match chance.below(10) {
        0 => return Request::Purge(key, Header::clear(timestamp, 2 * NOW_MS)),
        1..4 => {
            match chance.below(6) {
                0 => record = Record::without_value(Header::new(Version::remove(timestamp), NOW_MS, Form::Raw)),
                1 => {
                    record.header = Header {
                        form: Form::Packed,
                        has_tags: true,
                        ..header
                    }
                }
                2 | 3 => record.value = vec![b'.'; [3, 13, 96, 97][chance.below(4) as usize]].into(),
                _ if chance.permille(200) => {
                    record = Record::without_value(Header::new(header.version.dropped(), NOW_MS, Form::Raw));
                }
                _ => record.header.version.lifetime = with_any_mark(header.version.lifetime, chance),
            }
            return Request::Put(PutRequest::copy(key, record, None, None));
        }
        4..6 => {
            let lifetime = ends(chance);
            let before_ms = [ends(chance).expires_at_ms(), u64::MAX][chance.below(2) as usize];
            // A server would delete a value at once that a touch has made expire.
            let lifetime = if lifetime.is_expired(NOW_MS) {
                Lifetime::NONE
            } else {
                lifetime
            };
            Change::Touch {
                lifetime,
                tombstone_ms: 5_000,
                before_ms,
            }
        }
        _ => {
            let create = |server_ttl_ms| IfMissing::Create { server_ttl_ms };
            let if_missing = [IfMissing::Skip, create(None), create(Some(7_200_000))][chance.below(3) as usize];
            Change::Increment {
                counter: record,
                if_missing,
                verified: None,
            }
        }
    };
    let cleared = chance.permille(100).then(|| Header::clear(timestamp, NOW_MS));
    Request::Edit(
        key,
        Box::new(Edit {
            change,
            cleared,
            now_ms: NOW_MS,
            mandate: None,
        }),
    )
}

/// A real server and its model.
pub(crate) struct Compared(RespTransport, Direct);

impl Compared {
    pub(crate) fn new(server: &RealServer) -> Self {
        let real = transport(&[server.url()]);
        let model = Direct::new(1);
        real.set_members(&Topology::first(&[server.url()], 1, 1).expect("valid").members);
        model.set_members(&Topology::first(&model.addresses(), 1, 1).expect("valid").members);
        Self(real, model)
    }

    /// Gives the model the real limit on hints.
    pub(crate) fn with_all_hints(self) -> Self {
        self.1.servers.borrow_mut()[0].hints_max = HINTS_MAX;
        self
    }

    /// Sends requests that the model need not see.
    pub(crate) fn send_to_real(&self, requests: Vec<Request<'static>>) {
        block_on(self.0.execute(vec![ServerBatch::new(0, requests)]))
            .remove(0)
            .reply
            .expect("it is up");
    }

    /// Sends requests to both, and returns the responses, which must be the same.
    pub(crate) fn send(&self, requests: &[Request<'static>]) -> Vec<Response> {
        let batches = || vec![ServerBatch::new(0, requests.to_vec())];
        let responses = |mut batches: Vec<ServerBatch<'_>>| batches.remove(0).reply.expect("it is up").responses;
        let said = responses(block_on(self.0.execute(batches())));
        let expected = responses(block_on(self.1.execute(batches())));
        let text = |responses: &[Response]| responses.iter().map(shown).collect::<Vec<_>>();
        assert_eq!(text(&said), text(&expected), "{requests:#?}");
        said
    }
}

#[test]
fn touch_and_increment_scripts_match_their_model() {
    with_each(&[], |server| {
        let both = Compared::new(server);
        let mut chance = Rng::new(7);
        let mut held = None;
        let mut done = 0;
        for _ in 0..3_000 {
            let mut request = edit(&mut chance);
            if let Request::Edit(_, edit) = &mut request
                && let Change::Increment { verified, .. } = &mut edit.change
            {
                *verified = held.filter(|_| chance.permille(300)).map(|header| (header, -7));
            }
            let responses = both.send(&[request, Request::Read(b"key"[..].into())]);
            done += u32::from(matches!(&responses[0], Response::Edited(edited) if edited.is_done));
            if let Response::Record(Some(record)) = &responses[1] {
                held = Some(record.header);
            }
        }
        assert!(done > 300, "only {done} edits changed a record");
    });
}

#[test]
fn add_checks_expiry_by_the_clients_clock_and_not_the_servers() {
    // By the server's clock, this lock has expired long ago.
    let lifetime = Lifetime::new(0, Some(Duration::from_secs(30)));
    let add = |timestamp, now_ms| {
        let version = Version::put(Timestamp::new(timestamp).expect("small"), 1).with_expiry(lifetime);
        let record = Record::without_value(Header::new(version, now_ms, Form::Raw));
        Request::Put(PutRequest {
            only: Condition::IfAbsent,
            now_ms,
            ..PutRequest::copy(b"lock"[..].into(), record, None, None)
        })
    };

    with_each(&[], |server| {
        let responses = Compared::new(server).send(&[add(1, 0), add(2, 29_999), add(3, 30_000)]);
        let is_added = |response| matches!(response, &Response::Put(PutResult::Before(_)));
        assert_eq!(responses.iter().map(is_added).collect::<Vec<_>>(), [true, false, true]);
    });
}

#[test]
fn tombstone_budget_reservations_and_tombstone_overwrites_behave_as_in_the_model() {
    with_each(&[], |server| {
        let both = Compared::new(server);
        let mut chance = Rng::new(7);
        let mut now_us = 1 << 50;
        let mut granted = 0;
        for _ in 0..500 {
            let term = [Term::Short, Term::Long][chance.below(2) as usize];
            now_us += chance.below(Term::Short.period_us());
            now_us -= u64::from(chance.permille(10)) * 3 * Term::Long.period_us();
            let cost_us = chance.below(term.period_us());

            let overwrite = Overwrite {
                header: Header::clear(version(&mut chance).timestamp, 1),
                server_ttl_ms: 3_600_000,
                only_replaces: chance.permille(500),
            };
            let responses = both.send(&[
                Request::Reserve(0, Reservation { term, now_us, cost_us }),
                Request::Overwrite(vec![chance.bits() as u8].into(), overwrite),
            ]);
            granted += u32::from(matches!(responses[0], Response::Number(Some(1))));
        }
        assert!((100..400).contains(&granted), "{granted} of 500 were granted");
    });
}

#[test]
fn tombstone_without_a_ttl_only_replaces_a_record_as_in_the_model() {
    let put = |key: &'static [u8], version, server_ttl_ms| {
        let record = Record::without_value(Header {
            version,
            ..Header::placeholder(0, 1)
        });
        Request::Put(PutRequest {
            uses_metadata: false,
            ..PutRequest::copy(key.into(), record, server_ttl_ms, None)
        })
    };
    let timestamp = Timestamp::new(7).expect("small");
    let keys: [&[u8]; 4] = [b"missing", b"older", b"newer", b"also missing"];

    with_each(&[], |server| {
        let mut requests = vec![
            put(b"older", Version::put(timestamp, 1), None),
            put(b"newer", Version::put(Timestamp::MAX, 1), None),
        ];
        requests.extend(keys.map(|key| put(key, Version::remove(timestamp), Some(0))));
        requests.extend(keys.map(|key| Request::Head(key.into())));

        let responses = Compared::new(server).send(&requests);
        let are_tombstones = responses.iter().filter_map(|response| match response {
            Response::Head(header) => Some(header.map(|header| header.is_remove())),
            _ => None,
        });
        assert_eq!(
            are_tombstones.collect::<Vec<_>>(),
            [None, Some(true), Some(false), None]
        );
    });
}

/// Whether a time is from a server's clock, and not one of the test's random numbers.
fn is_server_time(time_ms: u64) -> bool {
    let now = UNIX_EPOCH.elapsed().expect("after 1970");
    let model_ms = Direct::default().now_us() / 1000;
    time_ms == model_ms || now.abs_diff(Duration::from_millis(time_ms)) < Duration::from_secs(3_600)
}

/// A response as text, without the parts that differ between a real server and its model.
fn shown(answer: &Response) -> String {
    match answer {
        // A server returns a random subset, in any order.
        Response::Hints(hints) => format!("hints: {}", hints.is_empty()),
        Response::Hint(HintState::Lost { since_ms }) if is_server_time(*since_ms) => "lost since now".to_owned(),
        Response::Heartbeat(heartbeat) => {
            format!(
                "{:?} {:?} {:?} {:?}",
                heartbeat.synced_as, heartbeat.missed, heartbeat.topology, heartbeat.cleared
            )
        }
        Response::Lags(lags) => {
            let time = |ms| Some(ms).filter(|&ms| !is_server_time(ms));
            let lags: Vec<_> = lags
                .iter()
                .map(|lag| (lag.has_missed, time(lag.caught_up_ms)))
                .collect();
            format!("{lags:?}")
        }
        Response::Epoch(report) => format!(
            "{:?}",
            EpochReport {
                connection_id: 0,
                ..*report
            }
        ),
        Response::Record(Some(record)) if record.value.len() > 1_000 => {
            format!("{:?} {}", record.header, digest(&record.value))
        }
        other => format!("{other:?}"),
    }
}

#[test]
fn scripts_match_their_model_even_with_large_numbers() {
    with_each(&[], |server| {
        let both = Compared::new(server);
        let mut chance = Rng::new(7);
        for _ in 0..3_000 {
            let mut requests: Vec<_> = (0..1 + chance.below(5)).map(|_| ask(&mut chance)).collect();
            if let Some(Request::Put(put)) = requests.last() {
                let key = put.key.clone();
                let held = put.record.header;
                let mut fill = PutRequest {
                    fence: Some(held),
                    only: Condition::Always,
                    ..put.clone()
                };
                fill.removes_current = false;
                fill.is_hint_only = false;
                fill.record.header.version = Version::put(Timestamp::MAX, 1);
                let placeholder = Header::placeholder(chance.bits(), chance.below(1 << 48));
                requests.push(match chance.below(6) {
                    4 | 5 => claim(key.into_owned(), placeholder, fill.cleared, &mut chance),
                    0 => Request::Fence(key, placeholder, fill.cleared),
                    1 if chance.permille(100) => Request::Put(fill),
                    _ => Request::Renew {
                        key,
                        held,
                        header: Header { written_ms: 1, ..held },
                        server_ttl_ms: None,
                    },
                });
            }
            both.send(&requests);
        }
    });
}

#[test]
fn foreign_key_under_the_prefix_is_an_error_and_is_not_overwritten() {
    with_each(&[], |server| {
        let client = connect(&[server.url()], 1);
        let plain = super::requests::server(&server.url());
        let mut commands = dcc_resp::codec::Commands::default();
        commands
            .command(b"SET", 2)
            .argument(b"shop:text")
            .argument(b"a text of other programs, longer than a header");
        commands.command(b"RPUSH", 2).argument(b"shop:list").argument(b"x");
        commands.command(b"SCRIPT", 1).argument(b"FLUSH");
        let deadline = std::time::Instant::now() + TIMEOUT;
        let sent = plain.send(&commands, deadline).expect("it is up");
        plain.receive(sent, deadline, &mut |_, _| {}).expect("it is up");
        for name in ["text", "list"] {
            let error = block_on(client.read(Key::new(name.as_bytes()).expect("valid"))).expect_err("a foreign key");
            assert!(error.to_string().contains("choose another prefix"), "{error}");
            assert!(put(&client, name, "mine").is_err());
        }
        // The flushed scripts are reloaded without an error.
        assert_eq!(put(&client, "user:1", "Ada").expect("written"), 1);
    });
}

fn connect(urls: &[String], copies: u8) -> Client<SelectedBackend<RespTransport>> {
    let list = Topology::first(urls, copies, 3_600_000).expect("valid");
    let client = client_of(|| transport(urls), Settings::default(), list);
    assert!(block_on(client.sync()).expect("open").complete);
    client
}

/// Returns the number of servers that stored the value.
fn put(
    client: &Client<SelectedBackend<RespTransport>>,
    name: &str,
    value: &str,
) -> Result<u8, distributed_consistent_cache::Error> {
    let value = Value::new(value.as_bytes()).expect("valid");
    let write = Write::put(
        Key::new(name.as_bytes()).expect("valid"),
        client.backend.next_timestamp(),
        value,
    );
    block_on(client.write(write.by_clock(true), &WriteOptions::default())).map(|outcome| outcome.reached)
}

/// Sends heartbeats until every server's state satisfies `are`. A server that is down is probed only periodically.
fn until(client: &Client<SelectedBackend<RespTransport>>, are: impl Fn(State) -> bool) {
    let is_so = || client.backend.fleet.view().members().iter().all(|of| are(of.state));
    for _ in 0..200 {
        if is_so() {
            return;
        }
        block_on(client.backend.transport().sleep(50));
        block_on(client.backend.heartbeat());
    }
    panic!("{:?}", client.backend.fleet.view().members());
}

#[test]
fn killing_one_of_three_servers_loses_nothing_and_it_is_resynced_after_restart() {
    let Some(program) = programs().into_iter().next() else {
        return println!("nothing was tested: there is no server");
    };
    let mut servers: Vec<_> = (0..3).map(|_| RealServer::start(&program, &[])).collect();
    let urls: Vec<_> = servers.iter().map(RealServer::url).collect();
    let client = connect(&urls, 2);
    let other = connect(&urls, 2);
    let names: Vec<_> = (0..500).map(|number| format!("user:{number}")).collect();
    let has_all = |client: &Client<SelectedBackend<RespTransport>>| {
        names.iter().all(|name| {
            matches!(
                block_on(client.read(Key::new(name.as_bytes()).expect("valid"))),
                Ok(Lookup::Hit(_))
            )
        })
    };
    assert!(names.iter().all(|name| put(&client, name, name) == Ok(2)));
    let mut servers_left = servers.split_off(1);
    servers[0].restart(|| {
        assert!(has_all(&client) && has_all(&other), "one owner of each key is left");
        assert!(names.iter().all(|name| put(&client, name, "newer").is_ok()));
    });
    assert!(has_all(&other), "the restarted server is known to be empty");
    until(&client, |state| state > State::Down);
    assert!(block_on(client.sync()).expect("open").complete);
    until(&other, |state| state == State::Live);
    // Kill another server: the keys that it shared with the first must survive.
    drop(servers_left.pop());
    assert!(has_all(&other));
    let unknown = block_on(
        other
            .backend
            .transport()
            .execute(vec![ServerBatch::new(99, vec![Request::Topology])]),
    );
    assert_eq!(unknown[0].reply.as_ref().err(), Some(&TransportError::Down));
}

#[test]
fn killed_connection_fails_neither_a_read_nor_a_put() {
    let Some(program) = programs().into_iter().next() else {
        return;
    };
    let real = RealServer::start(&program, &[]);
    let client = connect(&[real.url()], 1);
    put(&client, "user:1", "Ada").expect("written");
    // Counting calls ensures that none is interrupted twice, however slow the machine is.
    let calls = AtomicU64::new(0);
    std::thread::scope(|scope| {
        let cuts = scope.spawn(|| {
            let other = super::requests::server(&real.url());
            for _ in 0..50 {
                super::requests::ask(&other, &[b"CLIENT", b"KILL", b"TYPE", b"normal"], TIMEOUT).expect("done");
                let before = calls.load(Ordering::Relaxed);
                // The wait is bounded, because a failed call stops the calling loop.
                (0..1_000)
                    .take_while(|_| calls.load(Ordering::Relaxed) < before + 2)
                    .for_each(|_| {
                        std::thread::sleep(Duration::from_millis(5));
                    });
            }
        });
        while !cuts.is_finished() {
            calls.fetch_add(1, Ordering::Relaxed);
            let found = block_on(client.read(Key::new(b"user:1").expect("valid")));
            assert!(matches!(found, Ok(Lookup::Hit(_))), "{found:?}");
            assert_eq!(put(&client, "user:1", "Ada"), Ok(1));
        }
    });
}

#[test]
fn rust_api_works_on_a_server() {
    with_each(&[], |server| {
        let config = Config::new(1, None).expect("valid");
        let options = Options {
            timeout: Some(TIMEOUT),
            ..Options::default()
        };
        let cache = Cache::connect(&[server.url()], options, &config).expect("connected");
        assert_eq!(cache.put("key", b"value", 2), Ok(true));
        assert_eq!(cache.put("key", b"older", 1), Ok(false));
        assert_eq!(cache.get("key"), Ok(Some((b"value".to_vec(), 2))));
        assert_eq!(cache.remove("key", 3), Ok(true));
        assert_eq!(cache.get("key"), Ok(None));
    });
}
