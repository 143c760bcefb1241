//! Invalidations that simulated deployment seeds once lost, each replayed step by step on modelled servers.

use std::cell::{Cell, RefCell};
use std::future::{poll_fn, ready};
use std::pin::{Pin, pin};
use std::task::{Context, Poll, Waker};

use dcc_core::store::RejectReason;
use dcc_core::store::guarded_set::{Deletion, Verdict, put_after_misses};
use dcc_core::system::block_on::block_on;
use dcc_core::values::ValueCodec;
use dcc_model::ids::NodeId;
use dcc_model::value::Value;
use dcc_model::write::Write;
use dcc_remote::backend::{Backend, Lookup, Settings, WriteOptions, WriteOutcome};
use dcc_remote::client::Client;
use dcc_remote::deployment::{Config, Seeds};
use dcc_remote::protocol::keyspace::Keyspace;
use dcc_remote::protocol::member::Member;
use dcc_remote::protocol::request::{Hello, Request, Response, SlotReport};
use dcc_remote::protocol::slot::SLOTS;
use dcc_remote::protocol::transport::{BatchReply, ServerBatch, Transport};
use dcc_remote::selection::SelectedBackend;
use dcc_resp::wire::ServerError;
use dcc_simulation::servers::clients;
use dcc_simulation::servers::direct::Direct;
use distributed_consistent_cache::Error;

use super::fleet::{at, key};

/// One client's connections to the single server "0", or to a cluster of "0" and "1". A reply arrives at the second poll.
pub(crate) struct Connections {
    servers: Direct,
    members: RefCell<Vec<Member>>,
    is_cut: Cell<bool>,
    is_cluster_down: Cell<bool>,
}

pub(crate) type TestClient = Client<SelectedBackend<Connections>>;

impl Connections {
    fn answer(&self, id: NodeId, requests: &[Request<'_>]) -> Option<BatchReply> {
        let number: usize = self
            .members
            .borrow()
            .iter()
            .find(|of| of.member_id.id == id)?
            .address
            .parse()
            .ok()?;
        let mut servers = self.servers.servers.borrow_mut();
        let now_us = self.now_us();
        let is_cluster = servers.len() > 1;
        let server = Some(&mut servers[number]).filter(|server| server.is_up && !self.is_cut.get())?;
        let link = server.run;
        let answer = |request: &Request<'_>| match request {
            Request::Hello => Response::Hello(Hello {
                is_cluster,
                is_primary: true,
                run: server.run,
            }),
            Request::Time => Response::Time(server.clock_us(now_us)),
            Request::Memory => Response::Memory(None),
            Request::ClusterInfo | Request::NodeName => Response::Done,
            Request::Slots => {
                let ranges = vec![(0, SLOTS / 2, "0".into()), (SLOTS / 2 + 1, SLOTS - 1, "1".into())];
                Response::Slots(Box::new(SlotReport {
                    ranges,
                    replicas: vec![],
                }))
            }
            Request::ReadClearState(_) if self.is_cluster_down.get() => {
                Response::Retry(ServerError::of(b"CLUSTERDOWN").into())
            }
            _ => server.answer(request.clone().into_owned(), now_us),
        };
        Some(BatchReply {
            link,
            took_us: 0,
            responses: requests.iter().map(answer).collect(),
        })
    }
}

impl Transport for Connections {
    fn execute<'a>(&'a self, mut batches: Vec<ServerBatch<'a>>) -> impl Future<Output = Vec<ServerBatch<'a>>> {
        for batch in &mut batches {
            if let Some(reply) = self.answer(batch.server, &batch.requests) {
                batch.reply = Ok(reply);
            }
        }
        let mut polls = [Poll::Pending, Poll::Ready(batches)].into_iter();
        poll_fn(move |_| polls.next().expect("not polled after it is ready"))
    }

    fn send_no_reply(&self, _: Vec<ServerBatch<'_>>) {}

    fn set_members(&self, members: &[Member]) {
        self.members.replace(members.to_vec());
    }

    fn sleep(&self, ms: u64) -> impl Future<Output = ()> {
        block_on(self.servers.sleep(ms));
        ready(())
    }

    fn now_us(&self) -> u64 {
        self.servers.now_us()
    }

    fn ticket(&self) -> u64 {
        self.servers.ticket()
    }
}

pub(crate) fn connect(servers: &Direct) -> TestClient {
    let transport = || Connections {
        servers: servers.clone(),
        members: RefCell::default(),
        is_cut: Cell::default(),
        is_cluster_down: Cell::default(),
    };
    let seeds = Seeds::Server("0".into());
    let keyspace = Keyspace::new("shop:");
    let config = Config {
        seeds,
        keyspace,
        tombstone_ms: 60_000,
        timeout_ms: 250,
    };
    let client = clients::of_deployment(transport, Settings::default(), config);
    block_on(client.backend.heartbeat());
    client
}

/// Advances time by 100 ms, and runs the client's background work.
fn tick(client: &TestClient) {
    block_on(client.backend.transport().sleep(100));
    block_on(client.backend.heartbeat());
    block_on(client.recover());
    block_on(client.backend.repair_tick());
}

async fn put(client: &TestClient, name: &str) -> Result<WriteOutcome, Error> {
    let write = Write::put(key(name), client.backend.next_timestamp(), Value::new(b"value")?).by_clock(true);
    client.write(write, &WriteOptions::default()).await
}

fn has(client: &TestClient, name: &str) -> bool {
    matches!(block_on(client.read(key(name))), Ok(Lookup::Hit(_)))
}

fn has_after_a_quarantine(client: &TestClient, name: &str) -> bool {
    let began_us = client.backend.now_us();
    has(client, name) && client.backend.now_us() >= began_us + 1_500_000
}

/// Lets a call's first request reach the server.
fn begin(call: Pin<&mut impl Future>) {
    assert!(call.poll(&mut Context::from_waker(Waker::noop())).is_pending());
}

/// Runs a call that fails, because its client reaches no server.
fn fail<T>(client: &TestClient, call: impl Future<Output = Result<T, Error>>) {
    client.backend.transport().is_cut.set(true);
    assert!(block_on(call).is_err());
    client.backend.transport().is_cut.set(false);
}

#[test]
fn clear_raises_unless_every_primary_stores_it_and_is_delivered_later() {
    for down in 0..2 {
        let servers = Direct::new(2);
        let client = connect(&servers);
        servers.servers.borrow_mut()[down].is_up = false;
        assert_eq!(
            block_on(client.clear()),
            Err(Error::Quorum {
                required: 2,
                reached: 1
            })
        );
        assert!(
            !client.backend.shared().journal.needs_clear(),
            "the marker is copied, and later writes stay"
        );
        servers.servers.borrow_mut()[down].is_up = true;
        tick(&client);
        assert_eq!(servers.servers.borrow()[down].cleared, client.backend.last_clear());
        assert_eq!(block_on(client.clear()), Ok(()));
    }
}

#[test]
fn failed_clear_is_retried_while_one_primary_is_still_down() {
    let servers = Direct::new(2);
    let client = connect(&servers);
    fail(&client, client.clear());
    servers.servers.borrow_mut()[1].is_up = false;
    tick(&client);
    assert!(servers.servers.borrow()[0].cleared.is_some() && !client.backend.shared().journal.needs_clear());
}

#[test]
fn read_after_a_heartbeat_that_got_clusterdown_sees_the_latest_clear() {
    let servers = Direct::new(2);
    let client = connect(&servers);
    let reader = connect(&servers);
    block_on(put(&client, "key")).expect("stored");
    block_on(client.clear()).expect("stored");
    reader.backend.transport().is_cluster_down.set(true);
    block_on(reader.backend.heartbeat());
    assert!(!has(&reader, "key"));
}

#[test]
fn put_of_a_client_that_missed_a_clear_causes_no_miss_for_others() {
    let servers = Direct::new(1);
    let client = connect(&servers);
    let unaware = connect(&servers);
    block_on(client.clear()).expect("stored");
    block_on(put(&client, "key")).expect("stored");
    block_on(servers.sleep(10));
    let mut call = pin!(put(&unaware, "key"));
    begin(call.as_mut());
    assert!(has(&client, "key"));
}

#[test]
fn read_that_a_retry_overtakes_does_not_return_the_removed_value() {
    let client = connect(&Direct::new(1));
    block_on(put(&client, "key")).expect("stored");
    fail(&client, client.remove_by_clock(key("key"), None));
    block_on(client.backend.heartbeat());
    let mut read = pin!(client.read(key("key")));
    begin(read.as_mut());
    tick(&client);
    assert!(!client.backend.shared().journal.has_work());
    assert!(matches!(block_on(read), Ok(Lookup::Miss(_))));
}

/// A server with a value that was written while its clock was 3 seconds ahead, and a client that has seen both clocks.
fn with_value_dated_ahead() -> (Direct, TestClient) {
    let servers = Direct::new(1);
    servers.servers.borrow_mut()[0].ahead_us = 3_000_000;
    let client = connect(&servers);
    block_on(put(&connect(&servers), "key")).expect("stored");
    servers.servers.borrow_mut()[0].ahead_us = 0;
    tick(&client);
    // A read of its own would advance the client's clock past the value.
    assert!(has(&connect(&servers), "key"));
    (servers, client)
}

#[test]
fn stored_value_from_a_faster_clock_is_deleted_by_a_retried_remove_but_not_by_a_retried_put() {
    for is_put in [false, true] {
        let (servers, client) = with_value_dated_ahead();
        match is_put {
            true => fail(&client, put(&client, "key")),
            false => fail(&client, client.remove_by_clock(key("key"), None)),
        }
        tick(&client);
        assert_eq!(has(&connect(&servers), "key"), is_put);
    }
}

#[test]
fn rejected_put_is_blamed_on_a_faster_clock_if_the_winning_value_cannot_be_read() {
    let (_, client) = with_value_dated_ahead();
    let outcome = block_on(put(&client, "key")).expect("answered");
    assert!(!outcome.newest);
    client.backend.transport().is_cut.set(true);
    let reason = block_on(client.why_refused(key("key"), outcome.version.timestamp));
    assert_eq!(reason, RejectReason::ByClockAhead);
}

#[test]
fn read_after_a_restart_waits_out_the_quarantine_for_a_value_from_a_faster_clock() {
    let (servers, client) = with_value_dated_ahead();
    servers.restart(0, |_| {});
    assert!(has_after_a_quarantine(&client, "key"));
}

#[test]
fn read_after_a_restart_waits_out_the_quarantine_for_a_versioned_value_put_just_after_a_clear() {
    let servers = Direct::new(1);
    let client = connect(&servers);
    // Without the wait for its date, so that the write is dated ahead.
    block_on(client.backend.clear(0)).expect("stored");
    let write = Write::put(key("key"), at(7), Value::new(b"value").expect("valid"));
    block_on(connect(&servers).write(write, &WriteOptions::default())).expect("stored");
    assert!(has(&client, "key"));
    servers.restart(0, |_| {});
    assert!(has_after_a_quarantine(&client, "key"));
}

/// The verdict of a guarded set whose key was deleted since its miss. The delete fails, and is retried after a refill.
fn set_after_a_failed_delete_and_a_refill(is_refilled_by_deleter: bool) -> Verdict {
    let servers = Direct::new(1);
    let deleter = connect(&servers);
    let reader = connect(&servers);
    let missed = reader.backend.next_timestamp();
    block_on(servers.sleep(10));
    fail(&deleter, async {
        deleter.record_deletes(&[key("key")], &[Deletion::Invalidation]).await?;
        deleter.remove_by_clock(key("key"), None).await
    });
    block_on(servers.sleep(100));
    block_on(deleter.backend.heartbeat());
    block_on(put(if is_refilled_by_deleter { &deleter } else { &reader }, "key")).expect("stored");
    tick(&deleter);
    assert!(has(&reader, "key") && !deleter.backend.shared().journal.has_work());
    let set = Write::put(key("key"), missed, Value::new(b"old").expect("valid")).by_clock(true);
    let codec = ValueCodec::new(&distributed_consistent_cache::Config::new(1, None).expect("valid"));
    block_on(put_after_misses(&reader, &codec, &[set])).expect("answered")[0]
}

#[test]
fn guarded_set_loses_to_a_failed_delete_whose_key_another_client_refilled_before_the_retry() {
    assert_eq!(set_after_a_failed_delete_and_a_refill(false), Verdict::Lost);
}

#[test]
fn guarded_set_loses_to_a_failed_delete_whose_key_the_deleter_refilled_before_the_retry() {
    assert_eq!(set_after_a_failed_delete_and_a_refill(true), Verdict::Lost);
}

#[test]
fn read_still_finds_stored_values_if_a_second_quarantine_begins_while_it_waits() {
    // The second restart is of the same shard, or of the other one.
    for second in 0..2 {
        let servers = Direct::new(2);
        let names = ["a", "b", "c", "d"];
        let client = connect(&servers);
        assert!(names.iter().all(|name| block_on(put(&client, name)).is_ok()));
        servers.restart(0, |_| {});
        tick(&client);
        let keys = names.map(key);
        let began_us = servers.now_us();
        let mut read = pin!(client.read_many(&keys, None));
        while servers.now_us() == began_us {
            begin(read.as_mut());
        }
        servers.restart(second, |_| {});
        block_on(client.backend.heartbeat());
        let found = block_on(read).expect("open");
        assert!(
            found.iter().all(|lookup| matches!(lookup, Ok(Lookup::Hit(_)))),
            "{found:?}"
        );
        assert_eq!(servers.now_us() - began_us, 3_000_000);
    }
}

#[test]
fn slow_read_that_outlasts_a_quarantine_does_not_return_the_removed_value() {
    let servers = Direct::new(1);
    let writer = connect(&servers);
    let reader = connect(&servers);
    block_on(put(&writer, "key")).expect("stored");
    let saved = servers.servers.borrow()[0].memory.clone();
    block_on(writer.remove_by_clock(key("key"), None)).expect("removed");
    servers.restart(0, |server| server.memory = saved);
    tick(&reader);
    let mut read = pin!(reader.read(key("key")));
    begin(read.as_mut());
    for _ in 0..10 {
        tick(&writer);
        tick(&reader);
    }
    assert!(!has(&reader, "key"), "the remove was replayed");
    assert!(matches!(block_on(read), Ok(Lookup::Miss(_))));
}
