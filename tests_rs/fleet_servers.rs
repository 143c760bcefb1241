//! One cache over real servers: what scripts do is what the modelled servers of the simulator do, and a server that is killed
//! costs nothing but its memory.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use distributed_consistent_cache::embedded::runtime::simulated::Chance;
use distributed_consistent_cache::fleet::ask::{Answer, Ask, Carrier, Errand, Exchange, Put, Subject, Unanswered};
use distributed_consistent_cache::fleet::document::{Document, Seat};
use distributed_consistent_cache::fleet::over_wire::OverWire;
use distributed_consistent_cache::fleet::read::Found;
use distributed_consistent_cache::fleet::record::{Header, Record};
use distributed_consistent_cache::fleet::servers::Options;
use distributed_consistent_cache::fleet::view::State;
use distributed_consistent_cache::fleet::write::How;
use distributed_consistent_cache::fleet::{Fleet, Settings, finish};
use distributed_consistent_cache::model::hash::KeyPrint;
use distributed_consistent_cache::model::key::Key;
use distributed_consistent_cache::model::lifetime::Lifetime;
use distributed_consistent_cache::model::value::{Form, Value};
use distributed_consistent_cache::model::version::{Timestamp, Version};
use distributed_consistent_cache::model::write::{Only, Write};
use distributed_consistent_cache::simulation::fleet::direct::Direct;
use distributed_consistent_cache::wire;
use distributed_consistent_cache::{Cache, Config};

use crate::servers::{RealServer, programs, with_each};

const TIMEOUT: Duration = Duration::from_millis(500);

fn carrier(urls: &[String]) -> OverWire {
    let named = urls.iter().map(|url| url.parse().expect("a URL")).collect();
    OverWire::new(named, "shop:", TIMEOUT, wire::Settings::default())
}

/// Versions that nearly tie, around the numbers at which a server's arithmetic would go wrong.
fn version(chance: &mut Chance) -> Version {
    let near = [0_u64, (1 << 32) - 2, (1 << 53) - 2, (1 << 62) - 1, (1 << 63) - 4][chance.below(5) as usize];
    let timestamp = Timestamp::new(near + chance.below(4)).expect("in range");
    if chance.permille(150) {
        return Version::remove(timestamp);
    }
    let mut ends = || Lifetime::new(1 << 42, chance.permille(700).then(|| Duration::from_millis(1 + chance.below(4))));
    let lifetime = ends().after(ends()).expect("shortened once at most");
    Version::put(timestamp, [0, 1, 1 << 31, 1 << 32, 1 << 47, u64::MAX][chance.below(6) as usize]).with_expiry(lifetime)
}

fn ask(chance: &mut Chance) -> Ask<'static> {
    let seat = Seat { id: 1 + chance.below(2) as u8, since: 1 };
    let names: [&[u8]; 5] = [b"a", b"b", b"", b"~c", b"\0\xFF"];
    let key = names[chance.below(5) as usize].to_vec();
    let header = Header::new(version(chance), chance.below(1 << 48), Form::of(chance.below(3) as u16));
    match chance.below(14) {
        0 => Ask::Read(key.into()),
        1 => Ask::Head(key.into()),
        2 => Ask::Forget(key.into(), header),
        3 => Ask::Beat(Arc::new([Seat { id: 1, since: 1 }, Seat { id: 2, since: 1 }])),
        4 => Ask::Brought(seat, vec![(key, header)]),
        5 => Ask::Begin(
            if chance.permille(500) { Subject::Own(1, seat) } else { Subject::Other(seat) },
            chance.below(2) + 1,
        ),
        6 => Ask::End(
            if chance.permille(500) { Subject::Own(1, seat) } else { Subject::Other(seat) },
            chance.below(2) + 1,
        ),
        12 if chance.permille(200) => Ask::Clear(Header::clear(header.version.timestamp, header.written_ms >> 1)),
        12 => Ask::Sweep(names.iter().map(|name| name.to_vec()).collect()),
        7 if chance.permille(500) => Ask::Hints(seat),
        7 => {
            let errand = if chance.permille(500) { Errand::Repair } else { Errand::Fill(KeyPrint::of(&key)) };
            Ask::Lease { errand, holder: 1 + chance.below(2), ms: chance.below(2) * 100_000 }
        }
        _ => {
            let value = if header.is_remove() { Vec::new() } else { chance.bits().to_be_bytes().to_vec() };
            let only = match chance.below(8) {
                0 => Only::IfAbsent,
                2 => Only::Copy,
                1 => Only::IfNothingSince(version(chance).timestamp),
                3 => Only::IfAbsent.again(),
                4 => Only::IfNothingSince(version(chance).timestamp).again(),
                _ => Only::Always,
            };
            let missed = if chance.permille(300) { vec![seat] } else { Vec::new() };
            let record = Record { header, value: value.into() };
            let cleared = chance.permille(200).then(|| Header::clear(version(chance).timestamp, chance.below(1 << 47)));
            Ask::Put(Put {
                key: key.into(),
                record,
                keep_ms: None,
                only,
                by_clock: chance.permille(200),
                cleared,
                missed,
            })
        }
    }
}

/// An answer as text, without what differs between a server and its model.
fn shown(answer: &Answer) -> String {
    match answer {
        // In any order, and some of them.
        Answer::Hints(hints) => format!("hints: {}", hints.is_empty()),
        Answer::Beat(beat) => format!("{:?} {:?} {:?} {:?}", beat.filled, beat.missed, beat.document, beat.cleared),
        other => format!("{other:?}"),
    }
}

#[test]
fn scripts_do_what_their_model_does_also_where_numbers_are_large() {
    with_each(&[], |server| {
        let (real, model) = (carrier(&[server.url()]), Direct::new(1));
        real.meet(&Document::first(&[server.url()], 1, 1).expect("valid").members);
        model.meet(&Document::first(&model.addresses(), 1, 1).expect("valid").members);
        let mut chance = Chance::new(7);
        for message in 0..3_000 {
            let mut asks: Vec<_> = (0..1 + chance.below(5)).map(|_| ask(&mut chance)).collect();
            if let Some(Ask::Put(put)) = asks.last() {
                let (key, held) = (put.key.clone(), put.record.header);
                asks.push(Ask::Renew { key, held, header: Header { written_ms: 1, ..held }, keep_ms: None });
            }
            let answers = |exchanges: Vec<Exchange<'_>>| {
                let heard = exchanges.into_iter().next().expect("one").heard;
                heard.map(|heard| heard.answers.iter().map(shown).collect::<Vec<_>>())
            };
            let said = answers(finish(real.exchange(vec![Exchange::new(0, asks.clone())])));
            let expected = answers(finish(model.exchange(vec![Exchange::new(0, asks.clone())])));
            assert_eq!(said, expected, "message {message}: {asks:#?}");
        }
    });
}

#[test]
fn what_somebody_else_has_under_our_prefix_is_an_error_and_stays() {
    with_each(&[], |server| {
        let (client, plain) = (
            connect(&[server.url()], 1),
            wire::Server::new(server.url().parse().expect("a URL"), wire::Settings::default()),
        );
        let mut commands = distributed_consistent_cache::resp::Commands::default();
        commands.command(b"SET", 2).argument(b"shop:text").argument(b"a text of somebody else, longer than a header");
        commands.command(b"RPUSH", 2).argument(b"shop:list").argument(b"x");
        commands.command(b"SCRIPT", 1).argument(b"FLUSH");
        let deadline = std::time::Instant::now() + TIMEOUT;
        let sent = plain.send(&commands, deadline).expect("it is up");
        plain.receive(sent, deadline, &mut |_, _| {}).expect("it is up");
        for name in ["text", "list"] {
            let error = finish(client.read(Key::new(name.as_bytes()).expect("short"))).expect_err("not ours");
            assert!(error.to_string().contains("choose another prefix"), "{error}");
            assert!(put(&client, name, "mine").is_err());
        }
        // It forgot the scripts meanwhile, which nobody notices.
        assert_eq!(put(&client, "user:1", "Ada").expect("taken"), 1);
    });
}

fn connect(urls: &[String], copies: u8) -> Fleet<OverWire> {
    let list = Document::first(urls, copies, 3_600_000).expect("valid");
    let client = finish(Fleet::connect(carrier(urls), Settings::default(), list));
    assert!(finish(client.sync()).expect("open").complete);
    client
}

/// How many servers have it.
fn put(client: &Fleet<OverWire>, name: &str, value: &str) -> Result<u8, distributed_consistent_cache::Error> {
    let value = Value::new(value.as_bytes()).expect("short");
    let write = Write::put(Key::new(name.as_bytes()).expect("short"), client.stamp(), value);
    finish(client.write(write.by_clock(true), &How::default())).map(|outcome| outcome.reached)
}

/// Beats until all servers are so: it is looked for now and then whether one is back.
fn until(client: &Fleet<OverWire>, are: impl Fn(State) -> bool) {
    let is_so = || client.view().standings().iter().all(|of| are(of.state));
    for _ in 0..200 {
        if is_so() {
            return;
        }
        finish(client.carrier().rest(50));
        finish(client.beat());
    }
    panic!("{:?}", client.view().standings());
}

#[test]
fn one_of_three_servers_is_killed_and_nothing_is_lost_and_it_comes_back_empty_and_is_filled() {
    let Some(program) = programs().into_iter().next() else {
        return println!("nothing was tested: there is no server");
    };
    let mut servers: Vec<_> = (0..3).map(|_| RealServer::start(&program, &[])).collect();
    let urls: Vec<_> = servers.iter().map(RealServer::url).collect();
    let (client, other) = (connect(&urls, 2), connect(&urls, 2));
    let names: Vec<_> = (0..500).map(|number| format!("user:{number}")).collect();
    let has_all = |client: &Fleet<OverWire>| {
        names
            .iter()
            .all(|name| matches!(finish(client.read(Key::new(name.as_bytes()).expect("short"))), Ok(Found::Value(_))))
    };
    assert!(names.iter().all(|name| put(&client, name, name) == Ok(2)));
    let mut servers_left = servers.split_off(1);
    servers[0].restart(|| {
        assert!(has_all(&client) && has_all(&other), "one owner of each key is left");
        assert!(names.iter().all(|name| put(&client, name, "newer").is_ok()));
    });
    assert!(has_all(&other), "it is empty, and known to be");
    until(&client, |state| state > State::Down);
    assert!(finish(client.sync()).expect("open").complete);
    until(&other, |state| state == State::Live);
    // Now another one goes: what it shared with the first is there.
    drop(servers_left.pop());
    assert!(has_all(&other));
    let nobody = finish(other.carrier().exchange(vec![Exchange::new(99, vec![Ask::Document])]));
    assert_eq!(nobody[0].heard.as_ref().err(), Some(&Unanswered::Down));
}

#[test]
fn a_connection_that_is_cut_costs_neither_a_read_nor_a_put() {
    let Some(program) = programs().into_iter().next() else { return };
    let real = RealServer::start(&program, &[]);
    let client = connect(&[real.url()], 1);
    put(&client, "user:1", "Ada").expect("taken");
    // No call is cut off twice, however slow this machine is.
    let calls = AtomicU64::new(0);
    std::thread::scope(|scope| {
        let cuts = scope.spawn(|| {
            let other = crate::wire::server(&real.url());
            for _ in 0..50 {
                crate::wire::ask(&other, &[b"CLIENT", b"KILL", b"TYPE", b"normal"], TIMEOUT).expect("done");
                let before = calls.load(Ordering::Relaxed);
                // Not for ever: a call that fails ends them all.
                (0..1_000).take_while(|_| calls.load(Ordering::Relaxed) < before + 2).for_each(|_| {
                    std::thread::sleep(Duration::from_millis(5));
                });
            }
        });
        while !cuts.is_finished() {
            calls.fetch_add(1, Ordering::Relaxed);
            let found = finish(client.read(Key::new(b"user:1").expect("short")));
            assert!(matches!(found, Ok(Found::Value(_))), "{found:?}");
            assert_eq!(put(&client, "user:1", "Ada"), Ok(1));
        }
    });
}

#[test]
fn a_rust_program_has_the_same_cache_on_a_server() {
    with_each(&[], |server| {
        let config = Config::new(1, None).expect("valid");
        let cache = Cache::connect(&[server.url()], Options::default(), &config).expect("connected");
        assert_eq!(cache.put("key", b"value", 2), Ok(true));
        assert_eq!(cache.put("key", b"older", 1), Ok(false));
        assert_eq!(cache.get("key"), Ok(Some((b"value".to_vec(), 2))));
        assert_eq!(cache.remove("key", 3), Ok(true));
        assert_eq!(cache.get("key"), Ok(None));
    });
}
