//! Connections to real servers: every reply reaches its caller, every wait has a deadline, and an unreachable server
//! delays one call, not all.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use dcc_resp::codec::Reply;
use dcc_resp::wire::{ConnectionError, Server, ServerError, ServerErrorKind, Settings};

use crate::requests::{LONG, SHORT, ask, ask_until_there, commands, server, settings};
use crate::servers::{RealServer, free_port, programs, with_each};

#[test]
fn many_threads_share_one_connection_and_each_gets_its_own_replies() {
    with_each(&[], |real| {
        let server = server(&real.url());
        std::thread::scope(|scope| {
            for thread in 0..64 {
                let server = &server;
                scope.spawn(move || {
                    for round in 0..200 {
                        let key = format!("key:{thread}");
                        let value = format!("{thread}:{round}");
                        let pair = commands(&[
                            &[b"SET", key.as_bytes(), value.as_bytes()],
                            &[b"GET", key.as_bytes()],
                            &[b"ECHO", value.as_bytes()],
                        ]);
                        let deadline = Instant::now() + LONG;
                        let sent = server.send(&pair, deadline).expect("sent");
                        if round % 10 == 0 {
                            // These replies are never collected.
                            continue;
                        }
                        let mut answers = Vec::new();
                        let mut each =
                            |index, reply: Reply<'_>| answers.push((index, reply.bytes().map(<[u8]>::to_vec)));
                        server.receive(sent, deadline, &mut each).expect("answers");
                        let value = Some(value.into_bytes());
                        assert_eq!(answers, [(0, Some(b"OK".to_vec())), (1, value.clone()), (2, value)]);
                    }
                });
            }
        });
        assert_eq!(server.health().connections, 1);
    });
}

#[test]
fn large_values_arrive_intact_during_other_calls() {
    with_each(&[], |real| {
        let server = server(&real.url());
        let large: Vec<u8> = (0..20_000_000_u32).map(|number| (number % 251) as u8).collect();
        assert_eq!(
            ask(&server, &[b"SET", b"large", &large], LONG).as_deref(),
            Ok(&b"OK"[..])
        );
        std::thread::scope(|scope| {
            for thread in 0..4_usize {
                let server = &server;
                let large = &large;
                scope.spawn(move || {
                    for _ in 0..5 {
                        let key: &[u8] = if thread == 0 { b"large" } else { b"none" };
                        let answer = ask(server, &[b"GET", key], LONG).expect("an answer");
                        assert!(if thread == 0 {
                            answer == *large
                        } else {
                            answer == b"Null"
                        });
                        let part = &large[thread..large.len() / 4];
                        let key = format!("part:{thread}");
                        assert_eq!(
                            ask(server, &[b"SET", key.as_bytes(), part], LONG).as_deref(),
                            Ok(&b"OK"[..])
                        );
                        assert!(ask(server, &[b"GET", key.as_bytes()], LONG).as_deref() == Ok(part));
                    }
                });
            }
        });
        assert_eq!(server.health().connections, 1);
    });
}

#[test]
#[ignore = "needs an idle machine"]
fn timing_hung_server_delays_one_call_and_is_reconnected() {
    with_each(&[], |real| {
        let server = server(&real.url());
        ask(&server, &[b"SET", b"key", b"before"], LONG).expect("an answer");
        real.signal(libc::SIGSTOP);
        let began = Instant::now();
        assert_eq!(ask(&server, &[b"GET", b"key"], SHORT), Err(ConnectionError::Timeout));
        assert!(
            began.elapsed() >= SHORT && began.elapsed() < LONG,
            "{:?}",
            began.elapsed()
        );
        let began = Instant::now();
        for _ in 0..100 {
            assert!(matches!(
                ask(&server, &[b"GET", b"key"], LONG),
                Err(ConnectionError::Down(_))
            ));
        }
        assert!(began.elapsed() < SHORT, "{:?}", began.elapsed());
        assert!(server.health().down.is_some());
        real.signal(libc::SIGCONT);
        ask_until_there(&server);
        assert_eq!(ask(&server, &[b"ECHO", b"mine"], LONG).as_deref(), Ok(&b"mine"[..]));
        assert!(server.health().down.is_none());
    });
}

#[test]
fn killed_server_is_down_at_once_and_its_restart_is_detected() {
    for program in programs() {
        let mut real = RealServer::start(&program, &[]);
        let server = server(&real.url());
        let before = server.connect(Instant::now() + LONG).expect("it is up");
        real.restart(|| {
            let began = Instant::now();
            assert!(ask(&server, &[b"PING"], LONG).is_err());
            assert!(matches!(
                ask(&server, &[b"PING"], LONG),
                Err(ConnectionError::Down(_) | ConnectionError::Stopped(_))
            ));
            assert!(began.elapsed() < LONG / 2, "{:?}", began.elapsed());
        });
        ask_until_there(&server);
        let after = server.connect(Instant::now() + LONG).expect("it is up");
        assert!(before.run_id.is_some() && before.run_id != after.run_id);
        // A connection that was closed while idle fails no call.
        real.restart(|| {});
        std::thread::sleep(Duration::from_millis(20));
        assert_eq!(ask(&server, &[b"ECHO", b"mine"], LONG).as_deref(), Ok(&b"mine"[..]));
    }
}

#[test]
fn end_of_an_idle_connection_is_found_behind_a_reply_that_nobody_has_read() {
    // On a Unix socket, the next write would fail, and be repeated.
    let port = free_port().to_string();
    with_each(&["--port", &port, "--bind", "127.0.0.1"], |real| {
        let (server, other) = (server(&format!("redis://127.0.0.1:{port}")), server(&real.url()));
        let unread = server.send(&commands(&[&[b"SET", b"key", b"unread"]]), Instant::now() + LONG);
        drop(unread.expect("sent"));
        while ask(&other, &[b"GET", b"key"], LONG).as_deref() != Ok(b"unread") {}

        ask(&other, &[b"CLIENT", b"KILL", b"TYPE", b"normal"], LONG).expect("an answer");
        std::thread::sleep(Duration::from_millis(20));

        assert_eq!(ask(&server, &[b"ECHO", b"mine"], LONG).as_deref(), Ok(&b"mine"[..]));
    });
}

#[test]
fn killed_connection_gives_errors_and_never_another_callers_reply() {
    with_each(&[], |real| {
        let (server, other) = (server(&real.url()), server(&real.url()));
        let is_over = AtomicBool::new(false);
        let answered = AtomicUsize::new(0);
        let lost = AtomicUsize::new(0);
        std::thread::scope(|scope| {
            for thread in 0..16 {
                let server = &server;
                let is_over = &is_over;
                let answered = &answered;
                let lost = &lost;
                scope.spawn(move || {
                    let mut number = 0;
                    while !is_over.load(Ordering::Relaxed) {
                        number += 1;
                        let word = format!("{thread}:{number}");
                        match ask(server, &[b"ECHO", word.as_bytes()], LONG) {
                            Ok(answer) => {
                                assert_eq!(answer, word.as_bytes());
                                answered.fetch_add(1, Ordering::Relaxed);
                            }
                            Err(ConnectionError::Lost(_) | ConnectionError::Down(_) | ConnectionError::Stopped(_)) => {
                                lost.fetch_add(1, Ordering::Relaxed);
                            }
                            Err(why) => panic!("{why}"),
                        }
                    }
                });
            }
            for _ in 0..20 {
                let so_far = answered.load(Ordering::Relaxed);
                while answered.load(Ordering::Relaxed) < so_far + 100 {
                    std::thread::sleep(Duration::from_millis(1));
                }
                ask(
                    &other,
                    &[b"CLIENT", b"KILL", b"TYPE", b"normal", b"SKIPME", b"yes"],
                    LONG,
                )
                .expect("an answer");
            }
            is_over.store(true, Ordering::Relaxed);
        });
        assert!(server.health().connections > 10, "{lost:?} were lost");
    });
}

/// The error kind and message for a server that is unusable or down.
pub(crate) fn refused(url: &str) -> (Option<ServerErrorKind>, String) {
    match ask(&server(url), &[b"PING"], LONG) {
        Err(ConnectionError::Refused(why)) => (Some(why.kind), why.to_string()),
        Err(ConnectionError::Down(why) | ConnectionError::Stopped(why)) => (None, why.to_string()),
        other => panic!("{url}: {other:?}"),
    }
}

#[test]
fn misconfigured_servers_are_rejected_with_advice() {
    with_each(&["--requirepass", "sesame"], |real| {
        assert_eq!(refused(&real.url()).0, Some(ServerErrorKind::NoPassword));
        assert_eq!(
            refused(&real.url().replace("//", "//:open@")).0,
            Some(ServerErrorKind::WrongPassword)
        );
        let server = server(&real.url().replace("//", "//:sesame@"));
        assert_eq!(ask(&server, &[b"ECHO", b"in"], LONG).as_deref(), Ok(&b"in"[..]));
        ask(
            &server,
            &[b"ACL", b"SETUSER", b"app", b"on", b">s/me", b"~*", b"+get"],
            LONG,
        )
        .expect("an answer");
        let app = self::server(&real.url().replace("//", "//app:s%2Fme@"));
        assert!(app.connect(Instant::now() + LONG).expect("logged in").run_id.is_none());
    });
    with_each(&["--cluster-enabled", "yes"], |real| {
        assert_eq!(refused(&real.url()).0, Some(ServerErrorKind::Cluster))
    });
    with_each(&["--replicaof", "127.0.0.1", &free_port().to_string()], |real| {
        assert_eq!(refused(&real.url()).0, Some(ServerErrorKind::Replica))
    });
}

#[test]
fn server_that_became_a_replica_is_down_until_it_accepts_writes_again() {
    with_each(&[], |real| {
        let (server, operator) = (server(&real.url()), server(&real.url()));
        ask(&server, &[b"SET", b"a", b"1"], LONG).expect("an answer");
        ask(&operator, &[b"REPLICAOF", b"127.0.0.1", b"1"], LONG).expect("an answer");
        let error = ask(&server, &[b"SET", b"a", b"2"], LONG).expect("an answer");
        assert!(error.starts_with(b"Error"));
        server.refuse(Arc::new(ServerError::of(
            b"READONLY You can't write against a read only replica.",
        )));
        for _ in 0..3 {
            assert!(
                matches!(ask(&server, &[b"GET", b"a"], LONG), Err(ConnectionError::Refused(why)) if why.kind == ServerErrorKind::Replica)
            );
        }
        ask(&operator, &[b"REPLICAOF", b"NO", b"ONE"], LONG).expect("an answer");
        ask_until_there(&server);
        assert_eq!(ask(&server, &[b"SET", b"a", b"3"], LONG).as_deref(), Ok(&b"OK"[..]));
    });
}

#[test]
fn scripts_are_loaded_on_each_connection() {
    with_each(&[], |real| {
        let settings = Settings {
            scripts: vec!["return ARGV[1]".to_owned()],
            ..settings()
        };
        let server = Server::new(real.url().parse().expect("a URL"), settings);
        let facts = server.connect(Instant::now() + LONG).expect("it is up");
        let name = facts.scripts[0].as_bytes();
        let run = || ask(&server, &[b"EVALSHA", name, b"0", b"done"], LONG);
        assert_eq!(run().as_deref(), Ok(&b"done"[..]));
        ask(&server, &[b"SCRIPT", b"FLUSH"], LONG).expect("an answer");
        assert!(run().is_ok_and(|answer| answer.starts_with(b"Error")));
        ask(
            &server,
            &[b"CLIENT", b"KILL", b"TYPE", b"normal", b"SKIPME", b"no"],
            LONG,
        )
        .expect("an answer");
        ask_until_there(&server);
        assert_eq!(run().as_deref(), Ok(&b"done"[..]));
    });
}

#[test]
fn push_messages_reach_the_callback() {
    with_each(&[], |real| {
        let told = Arc::new(Mutex::new(Vec::new()));
        let tell = Arc::clone(&told);
        let on_push: dcc_resp::wire::OnPush =
            Arc::new(move |said| tell.lock().expect("a lock").push(format!("{:?}", said.last())));
        let settings = Settings {
            on_push: Some(on_push),
            ..settings()
        };
        let (server, other) = (
            Server::new(real.url().parse().expect("a URL"), settings),
            server(&real.url()),
        );
        ask(
            &server,
            &[b"CLIENT", b"TRACKING", b"ON", b"BCAST", b"PREFIX", b"shop:"],
            LONG,
        )
        .expect("an answer");
        for key in [&b"shop:1"[..], b"other:1", b"shop:2"] {
            ask(&other, &[b"SET", key, b"1"], LONG).expect("an answer");
        }
        assert_eq!(ask(&server, &[b"ECHO", b"mine"], LONG).as_deref(), Ok(&b"mine"[..]));
        assert_eq!(told.lock().expect("a lock").len(), 2);
    });
}

/// Runs `work` in a forked child, which must finish within a minute.
fn in_child(work: impl FnOnce()) {
    // Safety: the child runs only `work`, and exits without running this process's cleanup code.
    #[expect(unsafe_code, reason = "a fork")]
    unsafe {
        let child = libc::fork();
        if child == 0 {
            libc::alarm(60);
            let is_done = catch_unwind(AssertUnwindSafe(work)).is_ok();
            libc::_exit(i32::from(!is_done));
        }
        let mut status = 0;
        assert_eq!(libc::waitpid(child, &raw mut status, 0), child);
        assert_eq!(status, 0, "the child's exit status");
    }
}

#[test]
fn forked_child_opens_its_own_connection_and_the_parent_keeps_its_own() {
    with_each(&[], |real| {
        let server = server(&real.url());
        let is_over = AtomicBool::new(false);
        std::thread::scope(|scope| {
            for thread in 0..8 {
                let server = &server;
                let is_over = &is_over;
                scope.spawn(move || {
                    let word = format!("{thread}");
                    while !is_over.load(Ordering::Relaxed) {
                        assert_eq!(
                            ask(server, &[b"ECHO", word.as_bytes()], LONG).as_deref(),
                            Ok(word.as_bytes())
                        );
                    }
                });
            }
            for _ in 0..20 {
                let deadline = Instant::now() + LONG;
                let sent = server
                    .send(&commands(&[&[b"ECHO", b"parent"]]), deadline)
                    .expect("sent");
                in_child(|| {
                    assert_eq!(ask(&server, &[b"ECHO", b"child"], LONG).as_deref(), Ok(&b"child"[..]));
                    assert_eq!(server.health().connections, 1);
                });
                let is_mine = &mut |_, reply: Reply<'_>| assert_eq!(reply.bytes(), Some(&b"parent"[..]));
                server.receive(sent, deadline, is_mine).expect("an answer");
            }
            is_over.store(true, Ordering::Relaxed);
        });
        assert_eq!(server.health().connections, 1, "the parent had to reconnect");
    });
}

/// Creates a CA certificate, and a certificate and key for `localhost`. Returns `None` without `openssl`.
fn certificates(folder: &Path) -> Option<[String; 3]> {
    let make = "
        openssl req -x509 -newkey rsa:2048 -nodes -keyout ca.key -out ca.pem -subj /CN=authority -days 2 &&
        openssl req -newkey rsa:2048 -nodes -keyout own.key -out own.csr -subj /CN=localhost &&
        printf subjectAltName=DNS:localhost > names &&
        openssl x509 -req -in own.csr -CA ca.pem -CAkey ca.key -CAcreateserial -out own.pem -days 2 -extfile names";
    let made = Command::new("sh")
        .args(["-c", make])
        .current_dir(folder)
        .output()
        .expect("a shell");
    let file = |name| folder.join(name).display().to_string();
    made.status
        .success()
        .then(|| [file("ca.pem"), file("own.pem"), file("own.key")])
}

#[test]
fn tls_verifies_both_server_and_client_certificates() {
    let folder = std::env::temp_dir().join(format!("dcc-tls-{}", std::process::id()));
    std::fs::create_dir_all(&folder).expect("a folder");
    let files = certificates(&folder);
    if files.is_none() {
        println!("nothing was tested: openssl makes no certificates here");
    }
    for program in files.iter().flat_map(|_| programs()) {
        let [authority, own, key] = files.as_ref().expect("there are some");
        let port = free_port().to_string();
        let options = [
            "--tls-port",
            &port,
            "--tls-ca-cert-file",
            authority,
            "--tls-cert-file",
            own,
            "--tls-key-file",
            key,
        ];
        let Some(_real) = RealServer::try_start(&program, &options) else {
            println!("{} has no TLS", program.display());
            continue;
        };
        let url = format!("valkeys://localhost:{port}?cacert={authority}");
        assert_eq!(
            refused(&url).0,
            Some(ServerErrorKind::Certificate),
            "a client certificate is required"
        );
        let url = format!("{url}&cert={own}&key={key}");
        assert_eq!(
            refused(&url.replace("localhost", "127.0.0.1")).0,
            Some(ServerErrorKind::Certificate),
            "wrong host name"
        );
        assert_eq!(
            refused(&format!("valkeys://localhost:{port}")).0,
            Some(ServerErrorKind::Certificate),
            "not trusted"
        );
        let (_, without) = refused(&format!("valkey://localhost:{port}"));
        assert!(without.contains("speaks TLS"), "{without}");
        let server = server(&url);
        std::thread::scope(|scope| {
            for thread in 0..8_u8 {
                let server = &server;
                scope.spawn(move || {
                    for len in [10, 300_000, 20_000, 2_000_000] {
                        let value = vec![thread; len];
                        assert!(ask(server, &[b"ECHO", &value], LONG).expect("an answer") == value);
                    }
                });
            }
        });
        in_child(|| assert_eq!(ask(&server, &[b"ECHO", b"child"], LONG).as_deref(), Ok(&b"child"[..])));
        assert_eq!(ask(&server, &[b"ECHO", b"parent"], LONG).as_deref(), Ok(&b"parent"[..]));
        assert_eq!(server.health().connections, 1);
    }
    std::fs::remove_dir_all(&folder).expect("removed");
}
