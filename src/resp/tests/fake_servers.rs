//! Calls to fake and misbehaving servers: a reply is never matched with the wrong request, and each error says what is
//! wrong with the setup.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::{Duration, Instant};

use dcc_resp::wire::{ConnectionError, STEP_BYTES, Server, ServerErrorKind, Settings};

use crate::requests::{LONG, SHORT, ask, ask_until_there, commands, server};
use crate::servers::free_port;
use crate::wire::refused;

/// The replies to the handshake of a server that allows neither CLIENT, INFO nor CONFIG GET.
pub(crate) const GREETING: &str = "%2\r\n+server\r\n+valkey\r\n+version\r\n+9.1.2\r\n-ERR no\r\n-NOPERM no\r\n-ERR no\r\n-ERR no\r\n-ERR no\r\n-NOPERM no\r\n+PONG\r\n";

/// Starts a fake server and returns its URL. `talk` gets each connection and its number, on its own thread.
pub(crate) fn fake(talk: impl Fn(usize, TcpStream) + Send + Sync + 'static) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let url = format!("valkey://{}", listener.local_addr().expect("an address"));
    let talk = Arc::new(talk);
    std::thread::spawn(move || {
        for (number, stream) in listener.incoming().enumerate() {
            let talk = Arc::clone(&talk);
            let stream = stream.expect("a connection");
            std::thread::spawn(move || talk(number, stream));
        }
    });
    url
}

/// Blocks until bytes arrive, and returns them.
pub(crate) fn receive(stream: &mut TcpStream) -> Vec<u8> {
    let mut received = vec![0; 65_536];
    let len = stream.read(&mut received).unwrap_or(0);
    received.truncate(len);
    received
}

pub(crate) fn send(stream: &mut TcpStream, words: &[u8]) {
    // The client may have closed the connection.
    let _ = stream.write_all(words);
}

#[test]
fn password_echoed_by_a_server_is_not_in_the_error() {
    for begins in ["400 ", "?", "-ERR ", "HTTP/1.1 400 "] {
        let url = fake(move |_, mut stream| {
            let received = receive(&mut stream);
            send(&mut stream, &[begins.as_bytes(), &received[..], b"\r\n"].concat());
        });
        let (_, said) = refused(&url.replace("://", "://app:sesame@"));
        assert!(!said.contains("ses"), "{said}");
    }
}

#[test]
#[ignore = "needs an idle machine"]
fn timing_late_reply_is_not_given_to_a_later_request() {
    let url = fake(|number, mut stream| {
        receive(&mut stream);
        send(&mut stream, GREETING.as_bytes());
        while !receive(&mut stream).is_empty() {
            if number == 0 {
                std::thread::sleep(2 * SHORT);
            }
            send(&mut stream, format!(":{number}\r\n").as_bytes());
        }
    });
    let server = server(&url);
    assert_eq!(ask(&server, &[b"GET", b"a"], SHORT), Err(ConnectionError::Timeout));
    ask_until_there(&server);
    let began = Instant::now();
    while began.elapsed() < 3 * SHORT {
        assert!(ask(&server, &[b"GET", b"b"], LONG).is_ok_and(|answer| answer != b"Number(0)"));
    }
}

#[test]
fn fragmented_replies_are_reassembled_and_malformed_ones_close_the_connection() {
    for (said, found) in [
        ("$3\r\nAda\r\n", Ok(b"Ada".to_vec())),
        ("$3\r\nAd", Err("the server closed it")),
        ("", Err("the server closed it")),
        ("what?\r\n", Err("no reply begins with")),
        ("$99999999999\r\n", Err("which is the limit")),
        ("+one\r\n+two\r\n", Ok(b"one".to_vec())),
    ] {
        let url = fake(move |_, mut stream| {
            receive(&mut stream);
            for byte in GREETING.as_bytes().chunks(1) {
                send(&mut stream, byte);
            }
            receive(&mut stream);
            for byte in said.as_bytes().chunks(1) {
                send(&mut stream, byte);
                std::thread::sleep(Duration::from_millis(1));
            }
        });
        let server = server(&url);
        match (ask(&server, &[b"GET", b"a"], LONG), found) {
            (Err(ConnectionError::Lost(why)), Err(expected)) => assert!(why.contains(expected), "{said:?}: {why}"),
            (answer, found) => {
                assert_eq!(
                    answer.map_err(|why| why.to_string()),
                    found.map_err(str::to_owned),
                    "{said:?}"
                )
            }
        }
    }
}

/// On Linux, a write to a Unix socket fails at once if its peer has stopped reading.
#[test]
#[cfg(target_os = "linux")]
fn unsent_commands_survive_three_connections_that_close_after_their_handshake() {
    use std::os::unix::net::UnixListener;

    let increment = |closed: usize| {
        let path = std::env::temp_dir().join(format!("dcc-closing-{}-{closed}", std::process::id()));
        let listener = UnixListener::bind(&path).expect("a socket");
        std::thread::spawn(move || {
            for (number, stream) in listener.incoming().enumerate() {
                let mut stream = stream.expect("a connection");
                let mut received = vec![0; 65_536];
                let len = stream.read(&mut received).expect("a handshake");
                if number < closed {
                    stream.shutdown(std::net::Shutdown::Read).expect("a shutdown");
                }

                // Only HELLO and PING succeed. A later handshake leaves out some of the other commands.
                let count = String::from_utf8_lossy(&received[..len]).matches('*').count();
                let errors = "-ERR no\r\n".repeat(count - 2);
                let greeting = format!("%2\r\n+server\r\n+valkey\r\n+version\r\n+9.1.2\r\n{errors}+PONG\r\n");
                stream.write_all(greeting.as_bytes()).expect("the greeting");
                while stream.read(&mut received).is_ok_and(|len| len > 0) {
                    stream.write_all(b":1\r\n").expect("a reply");
                }
            }
        });

        let answer = ask(
            &server(&format!("unix://{}", path.display())),
            &[b"INCR", b"counter"],
            LONG,
        );
        std::fs::remove_file(path).expect("the socket's file");
        answer
    };

    for closed in 1..=3 {
        assert_eq!(increment(closed), Ok(b"Number(1)".to_vec()), "{closed}");
    }
    assert!(matches!(increment(4), Err(ConnectionError::Down(_))));
}

#[test]
fn unusable_server_gives_a_specific_error_with_advice() {
    for (said, kind, advice) in [
        (
            "HTTP/1.1 400 Bad Request\r\n\r\n",
            Some(ServerErrorKind::Foreign),
            "HTTP/1.1 400",
        ),
        ("ERROR\r\n", Some(ServerErrorKind::Foreign), "neither Valkey nor Redis"),
        ("\u{15}\u{3}\u{1}", Some(ServerErrorKind::Foreign), "speaks TLS"),
        ("+OK\r\n", Some(ServerErrorKind::Foreign), "reply to HELLO"),
        (
            "-DENIED Redis is running in protected mode\r\n",
            Some(ServerErrorKind::Protected),
            "set a password",
        ),
        (
            "-ERR max number of clients reached\r\n",
            Some(ServerErrorKind::TooManyClients),
            "maxclients",
        ),
        (
            "-ERR unknown command `HELLO`, with args beginning with: `3`, `AUTH`, `app`, `sesame`, \r\n",
            Some(ServerErrorKind::TooOld),
            "lacks RESP3",
        ),
        (
            "%2\r\n+server\r\n+redis\r\n+version\r\n+6.0.16\r\n",
            Some(ServerErrorKind::TooOld),
            "6.2 for a fleet",
        ),
        (
            "%2\r\n+server\r\n+redis\r\n+mode\r\n+sentinel\r\n",
            Some(ServerErrorKind::Sentinel),
            "Sentinel",
        ),
        (
            "%1\r\n+version\r\n+7.2.0\r\n+OK\r\n-NOPERM no\r\n:0\r\n+OK\r\n-NOPERM no\r\n-LOADING it loads\r\n",
            Some(ServerErrorKind::Loading),
            "soon",
        ),
    ] {
        let url = fake(move |_, mut stream| {
            receive(&mut stream);
            send(&mut stream, said.as_bytes());
            std::thread::sleep(2 * LONG);
        });
        let (found, words) = refused(&url.replace("//", "//app:sesame@"));
        assert!(
            found == kind && words.contains(advice) && !words.contains("sesame"),
            "{said:?}: {found:?}: {words}"
        );
    }

    // Only this case waits for the connect timeout, so it has the short default.
    let url = fake(|_, _stream| std::thread::sleep(2 * LONG)).replace("//", "//app:sesame@");
    let silent = Server::new(url.parse().expect("a URL"), Settings::default());
    let why = match ask(&silent, &[b"PING"], LONG) {
        Err(ConnectionError::Down(why)) => why.to_string(),
        other => panic!("{other:?}"),
    };
    assert!(why.contains("does not reply") && !why.contains("sesame"), "{why}");

    let (kind, why) = refused(&format!("valkey://127.0.0.1:{}", free_port()));
    assert_eq!(
        (kind, why.as_str()),
        (None, "connection refused, nothing listens there")
    );
}

#[test]
#[ignore = "needs an idle machine"]
fn timing_long_reply_does_not_time_out_while_it_makes_progress() {
    const PARTS: usize = 6;
    // The server sends `parts` parts of a reply, each after half the call's timeout.
    let says = |parts: usize| {
        fake(move |_, mut stream| {
            receive(&mut stream);
            send(&mut stream, GREETING.as_bytes());
            receive(&mut stream);
            send(&mut stream, format!("${}\r\n", PARTS * STEP_BYTES).as_bytes());
            for _ in 0..parts {
                std::thread::sleep(SHORT / 2);
                send(&mut stream, &vec![b'x'; STEP_BYTES]);
            }
            send(&mut stream, if parts == PARTS { b"\r\n+PONG\r\n" } else { b"" });
            std::thread::sleep(LONG);
        })
    };
    let slow = server(&says(PARTS));
    std::thread::scope(|scope| {
        let long = scope.spawn(|| ask(&slow, &[b"GET", b"long"], SHORT).map(|answer| answer.len()));
        std::thread::sleep(SHORT / 4);
        assert_eq!(
            ask(&slow, &[b"PING"], SHORT).as_deref(),
            Ok(&b"PONG"[..]),
            "the call behind it keeps waiting"
        );
        assert_eq!(long.join().expect("no panic"), Ok(PARTS * STEP_BYTES));
    });
    let began = Instant::now();
    assert_eq!(
        ask(&server(&says(PARTS - 2)), &[b"GET", b"long"], SHORT),
        Err(ConnectionError::Timeout)
    );
    assert!(began.elapsed() < LONG / 2, "a stalled reply times out");
}

#[test]
fn listen_returns_at_its_deadline_during_continuous_pushes() {
    let url = fake(|_, mut stream| {
        receive(&mut stream);
        send(&mut stream, GREETING.as_bytes());
        let began = Instant::now();
        let pushes = b">1\r\n+news\r\n".repeat(10_000);
        while began.elapsed() < LONG && stream.write_all(&pushes).is_ok() {}
    });
    let server = server(&url);
    server.connect(Instant::now() + LONG).expect("it is up");
    let began = Instant::now();
    for _ in 0..5 {
        assert_eq!(server.listen(Instant::now() + SHORT), Ok(()));
    }
    assert!(began.elapsed() < LONG / 4, "{:?}", began.elapsed());
}

#[test]
fn send_times_out_if_the_server_does_not_read() {
    let url = fake(|_, mut stream| {
        receive(&mut stream);
        send(&mut stream, GREETING.as_bytes());
        std::thread::sleep(2 * LONG);
    });
    let server = server(&url);
    server.connect(Instant::now() + LONG).expect("it is up");
    let began = Instant::now();
    std::thread::scope(|scope| {
        // A request larger than any socket buffer, and a second one that is queued behind it or cannot be sent.
        let large = scope.spawn(|| ask(&server, &[b"SET", b"a", &vec![0; 100_000_000]], SHORT));
        let small = scope.spawn(|| ask(&server, &[b"GET", b"a"], 2 * SHORT));
        assert!(large.join().expect("it returns").is_err() && small.join().expect("it returns").is_err());
    });
    assert!(began.elapsed() < LONG / 2, "{:?}", began.elapsed());
}

#[test]
fn panicking_caller_does_not_lose_the_replies_of_other_callers() {
    let url = fake(|_, mut stream| {
        receive(&mut stream);
        send(&mut stream, GREETING.as_bytes());
        // A reply that arrives before its request is sent would close the connection.
        let mut requests = vec![0; 3 * b"*2\r\n$3\r\nGET\r\n$1\r\na\r\n".len()];
        stream.read_exact(&mut requests).expect("three requests");
        send(&mut stream, b":1\r\n:2\r\n:3\r\n");
        std::thread::sleep(2 * LONG);
    });
    let server = server(&url);
    let deadline = Instant::now() + LONG;
    let sent = server
        .send(&commands(&[&[b"GET", b"a"], &[b"GET", b"b"]]), deadline)
        .expect("sent");
    let other = server.send(&commands(&[&[b"GET", b"c"]]), deadline).expect("sent");
    let call = || server.receive(sent, deadline, &mut |_, _| panic!("expected"));
    assert!(catch_unwind(AssertUnwindSafe(call)).is_err());
    let mut answer = None;
    server
        .receive(other, deadline, &mut |_, reply| answer = Some(format!("{reply:?}")))
        .expect("an answer");
    assert_eq!(answer.as_deref(), Some("Number(3)"));
}

#[test]
fn call_that_waited_for_a_failed_attempt_finds_the_breaker_open() {
    let silent = TcpListener::bind("127.0.0.1:0").expect("a port");
    let url = format!("valkey://{}", silent.local_addr().expect("an address"));
    let settings = Settings {
        connect_timeout: Duration::from_secs(1),
        ..Settings::default()
    };
    let start = || {
        let server = Server::new(url.parse().expect("a URL"), settings.clone());
        server.start_connecting();
        let why = ask(&server, &[b"PING"], LONG).expect_err("it is silent");
        assert!(server.is_down() && why.to_string().contains("does not reply"), "{why}");
    };
    std::thread::scope(|scope| (0..20).for_each(|_| drop(scope.spawn(start))));
}
