//! Event-loop connections: the loop's thread never blocks, and every request gets a reply or an error.

use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use dcc_resp::codec::Reply;
use dcc_resp::wire::{ConnectionError, EventLoop, QueuedRequest, Server};

use crate::requests::{LONG, ask, ask_until_there, commands};
use crate::servers::with_each;

/// The timeout of a connection whose server is paused.
const TIMEOUT: Duration = Duration::from_secs(2);

fn server(url: &str) -> Arc<Server> {
    Arc::new(crate::requests::server(url))
}

/// Runs the loop until `task` completes.
pub(crate) fn run<T>(event_loop: &Arc<EventLoop>, task: impl Future<Output = T>) -> T {
    run_with(event_loop, task, || {
        event_loop.write();
        event_loop.read();
    })
}

fn run_with<T>(event_loop: &Arc<EventLoop>, task: impl Future<Output = T>, turn: impl Fn()) -> T {
    let mut task = pin!(task);
    let began = Instant::now();
    loop {
        let look = || task.as_mut().poll(&mut Context::from_waker(Waker::noop()));
        if let Poll::Ready(ended) = event_loop.enter(look) {
            return ended;
        }
        turn();
        assert!(began.elapsed() < 2 * LONG, "the task did not complete");
        std::thread::sleep(Duration::from_micros(100));
    }
}

pub(crate) fn echo(event_loop: &Arc<EventLoop>, server: &Arc<Server>, word: &[u8]) -> QueuedRequest {
    event_loop
        .send(server, &commands(&[&[b"ECHO", word]]), LONG)
        .expect("it is up")
}

pub(crate) fn answer(event_loop: &Arc<EventLoop>, sent: &QueuedRequest) -> Result<Vec<u8>, ConnectionError> {
    run(event_loop, sent.wait_for_replies())?;
    let mut word = Vec::new();
    sent.deliver_replies(&mut |_, reply| {
        if let Reply::Bytes(bytes) = reply {
            word = bytes.to_vec();
        }
    });
    Ok(word)
}

#[test]
fn replies_match_their_requests_when_other_requests_are_cancelled() {
    with_each(&[], |real| {
        let event_loop = EventLoop::new().expect("a loop");
        let server = server(&real.url());
        for round in 0..200_u32 {
            let words: Vec<_> = (0..10).map(|number| format!("{round} {number}")).collect();
            let sent: Vec<_> = words
                .iter()
                .map(|word| echo(&event_loop, &server, word.as_bytes()))
                .collect();
            for (number, (word, sent)) in words.iter().zip(sent).enumerate() {
                // Some requests are cancelled, a few of them before they are sent.
                if (number as u32 + round).is_multiple_of(3) {
                    continue;
                }
                assert_eq!(answer(&event_loop, &sent).as_deref(), Ok(word.as_bytes()));
            }
        }
    });
}

#[test]
fn unresponsive_server_times_out_all_requests_and_is_reconnected() {
    with_each(&[], |real| {
        let event_loop = EventLoop::new().expect("a loop");
        let server = server(&real.url());
        // A connection keeps the timeout of its first request.
        let first = event_loop.send(&server, &commands(&[&[b"PING"]]), TIMEOUT);
        answer(&event_loop, &first.expect("it is up")).expect("an answer");
        real.signal(libc::SIGSTOP);
        let one = echo(&event_loop, &server, b"one");
        let other = echo(&event_loop, &server, b"other");
        assert_eq!(answer(&event_loop, &one), Err(ConnectionError::Timeout));
        assert_eq!(answer(&event_loop, &other), Err(ConnectionError::Timeout));
        let later = event_loop.send(&server, &commands(&[&[b"PING"]]), TIMEOUT);
        assert!(
            server.is_down() && matches!(later, Err(ConnectionError::Down(_))),
            "later calls do not wait"
        );
        real.signal(libc::SIGCONT);
        ask_until_there(&server);
        assert_eq!(
            answer(&event_loop, &echo(&event_loop, &server, b"again")).as_deref(),
            Ok(&b"again"[..])
        );
    });
}

#[test]
fn request_is_known_to_be_unsent_if_the_server_closed_the_connection_first() {
    with_each(&[], |real| {
        let event_loop = EventLoop::new().expect("a loop");
        let other = server(&real.url());
        answer(&event_loop, &echo(&event_loop, &other, b"there")).expect("an answer");
        ask(
            &server(&real.url()),
            &[b"CLIENT", b"KILL", b"TYPE", b"normal", b"SKIPME", b"yes"],
            LONG,
        )
        .expect("done");
        let sent = echo(&event_loop, &other, b"late");
        // The loop sees the closed connection before it writes anything.
        let ended = run_with(&event_loop, sent.wait_for_replies(), || event_loop.read());
        assert!(matches!(ended, Err(ConnectionError::Lost(_))));
        assert!(!sent.may_have_been_sent());
    });
}
