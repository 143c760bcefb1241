//! A timeout proves that the server was silent: time in which the client did not run is not blamed on the server.

use std::sync::Arc;
use std::sync::mpsc::channel;
use std::thread::sleep;
use std::time::{Duration, Instant};

use dcc_resp::codec::Reply;
use dcc_resp::wire::{ConnectionError, EventLoop, QueuedRequest, Sent, Server};

use crate::event_loop::answer;
use crate::fake_servers::{GREETING, fake, receive, send};
use crate::requests::{LONG, SHORT, ask, commands, server};
use crate::servers::with_each;

/// The text of a request's last reply.
fn wait(server: &Server, sent: Sent) -> Result<Vec<u8>, ConnectionError> {
    let mut text = Vec::new();
    server.wait(sent, &mut |_, reply| text = reply.bytes().unwrap_or_default().to_vec())?;
    Ok(text)
}

/// Waits until another connection has set `key`, and the server has sent that reply.
fn wait_until_set(url: &str, key: &[u8]) {
    let witness = server(url);
    let began = Instant::now();
    while ask(&witness, &[b"GET", key], LONG).as_deref() != Ok(b"1") {
        assert!(began.elapsed() < LONG, "the key was not set");
    }
    ask(&witness, &[b"PING"], LONG).expect("an answer");
}

/// An event loop whose connection is open, and has the timeout [`SHORT`].
fn connected_loop(url: &str) -> (Arc<EventLoop>, Arc<Server>) {
    let event_loop = EventLoop::new().expect("a loop");
    let server = Arc::new(server(url));
    let first = queue(&event_loop, &server, &[b"SET", b"connected", b"1"]);

    let began = Instant::now();
    while !first.may_have_been_sent() {
        assert!(began.elapsed() < LONG, "it did not connect");
        sleep(Duration::from_millis(1));
        event_loop.write();
    }
    wait_until_set(url, b"connected");
    event_loop.read();
    answer(&event_loop, &first).expect("an answer");
    (event_loop, server)
}

fn queue(event_loop: &EventLoop, server: &Arc<Server>, words: &[&[u8]]) -> QueuedRequest {
    event_loop.send(server, &commands(&[words]), SHORT).expect("it is up")
}

/// A server that answers the requests after its handshake with `part`, `count` times, each after a pause.
fn slow_server(part: Vec<u8>, count: usize, pause: Duration) -> String {
    fake(move |_, mut stream| {
        receive(&mut stream);
        send(&mut stream, GREETING.as_bytes());
        receive(&mut stream);
        for _ in 0..count {
            sleep(pause);
            send(&mut stream, &part);
        }
        sleep(LONG);
    })
}

#[test]
fn waiting_caller_gets_its_reply_while_the_reader_is_delayed() {
    with_each(&[], |real| {
        let server = server(&real.url());
        let (is_reading, reading) = channel();
        let (resume, resumed) = channel();

        std::thread::scope(|scope| {
            let server = &server;
            scope.spawn(move || {
                let sent = server.send_with_timeout(&commands(&[&[b"PING"]]), LONG).expect("sent");
                let mut stay_reader = |_, _: Reply<'_>| {
                    is_reading.send(()).expect("the test waits");
                    resumed.recv().expect("the test resumes it");
                };
                server.wait(sent, &mut stay_reader).expect("an answer");
            });
            reading.recv().expect("it reads");

            let set = commands(&[&[b"SET", b"late", b"1"]]);
            let sent = server.send_with_timeout(&set, SHORT).expect("sent");
            wait_until_set(&real.url(), b"late");
            let waiter = scope.spawn(|| wait(server, sent));
            sleep(3 * SHORT);
            resume.send(()).expect("the reader waits");

            assert_eq!(waiter.join().expect("no panic").as_deref(), Ok(&b"OK"[..]));
        });
        assert_eq!(server.health().connections, 1);
    });
}

#[test]
fn short_timeout_ends_a_wait_behind_a_reader_with_a_long_one() {
    let server = server(&slow_server(Vec::new(), 0, Duration::ZERO));
    let ping = commands(&[&[b"PING"]]);
    let patient = server.send_with_timeout(&ping, 100 * LONG).expect("sent");
    let began = Instant::now();

    std::thread::scope(|scope| {
        let reader = scope.spawn(|| wait(&server, patient));
        sleep(SHORT);
        assert_eq!(ask(&server, &[b"PING"], SHORT), Err(ConnectionError::Timeout));
        assert_eq!(reader.join().expect("no panic"), Err(ConnectionError::Timeout));
    });
    assert!(began.elapsed() < LONG, "{:?}", began.elapsed());
}

#[test]
#[ignore = "needs an idle machine"]
fn timing_caller_that_comes_late_to_a_silent_server_does_not_wait_again() {
    let server = server(&slow_server(Vec::new(), 0, Duration::ZERO));
    let sent = server.send_with_timeout(&commands(&[&[b"PING"]]), SHORT).expect("sent");
    sleep(2 * SHORT);

    let began = Instant::now();
    assert_eq!(wait(&server, sent), Err(ConnectionError::Timeout));
    assert!(began.elapsed() < SHORT / 2, "{:?}", began.elapsed());
}

#[test]
fn blocked_loop_reads_before_it_times_out() {
    with_each(&[], |real| {
        let (event_loop, server) = connected_loop(&real.url());
        let set = queue(&event_loop, &server, &[b"SET", b"late", b"1"]);
        event_loop.write();

        wait_until_set(&real.url(), b"late");
        sleep(2 * SHORT);
        event_loop.write();

        assert_eq!(answer(&event_loop, &set).map(drop), Ok(()));
        assert!(!server.is_down());
    });
}

#[test]
#[ignore = "needs an idle machine"]
fn timing_loop_times_a_queued_request_from_its_write() {
    with_each(&[], |real| {
        let (event_loop, server) = connected_loop(&real.url());

        // The reply to one request is read while the next is still queued.
        let _written = queue(&event_loop, &server, &[b"SET", b"first", b"1"]);
        event_loop.write();
        let queued = queue(&event_loop, &server, &[b"BLPOP", b"none", b"0.01"]);
        wait_until_set(&real.url(), b"first");
        event_loop.read();
        sleep(2 * SHORT);

        assert_eq!(answer(&event_loop, &queued).map(drop), Ok(()));
    });
}

#[test]
#[ignore = "needs an idle machine"]
fn timing_server_that_works_through_a_queue_is_not_silent() {
    const CALLS: usize = 12;
    let server = server(&slow_server(b"+PONG\r\n".to_vec(), CALLS, SHORT / 4));
    let ping = commands(&[&[b"PING"]]);
    let sent: Vec<_> = (0..CALLS)
        .map(|_| server.send_with_timeout(&ping, SHORT).expect("sent"))
        .collect();

    std::thread::scope(|scope| {
        let callers: Vec<_> = sent
            .into_iter()
            .map(|sent| scope.spawn(|| wait(&server, sent)))
            .collect();
        for caller in callers {
            assert_eq!(caller.join().expect("no panic").as_deref(), Ok(&b"PONG"[..]));
        }
    });
}

#[test]
#[ignore = "needs an idle machine"]
fn timing_call_ends_although_the_server_keeps_answering() {
    const REPLIES: usize = 400;
    let server = server(&slow_server(b"+PONG\r\n".to_vec(), REPLIES, SHORT / 4));
    let pings = commands(&[&[&b"PING"[..]][..]; REPLIES]);
    let began = Instant::now();

    let sent = server.send_with_timeout(&pings, SHORT).expect("sent");
    assert_eq!(wait(&server, sent), Err(ConnectionError::Timeout));
    assert_eq!(began.elapsed().as_secs(), 5);
}

#[test]
#[ignore = "needs an idle machine"]
fn timing_server_that_trickles_bytes_is_silent() {
    let server = server(&slow_server(b"+".to_vec(), 400, SHORT / 4));
    server.connect(Instant::now() + LONG).expect("it is up");
    let began = Instant::now();

    assert_eq!(ask(&server, &[b"PING"], SHORT), Err(ConnectionError::Timeout));
    assert!(began.elapsed() < 2 * SHORT, "{:?}", began.elapsed());
}

#[test]
#[ignore = "needs an idle machine"]
fn timing_loop_receives_a_long_reply_in_small_parts() {
    const PARTS: usize = 12;
    const PART_BYTES: usize = 32 * 1024;
    let url = fake(|_, mut stream| {
        receive(&mut stream);
        send(&mut stream, GREETING.as_bytes());
        receive(&mut stream);
        send(&mut stream, format!("${}\r\n", PARTS * PART_BYTES).as_bytes());
        for _ in 0..PARTS {
            sleep(SHORT / 4);
            send(&mut stream, &[b'x'; PART_BYTES]);
        }
        send(&mut stream, b"\r\n");
        sleep(LONG);
    });
    let event_loop = EventLoop::new().expect("a loop");
    let get = queue(&event_loop, &Arc::new(server(&url)), &[b"GET", b"long"]);

    assert_eq!(
        answer(&event_loop, &get).map(|value| value.len()),
        Ok(PARTS * PART_BYTES)
    );
}
