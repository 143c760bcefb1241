//! A barrier for push messages: any thread or task sends a `PING` on a listener's connection, and waits until the
//! listener's thread has read the reply. Used by fresh requests, and by the first call of an idle client.
//!
//! A server with I/O threads can answer that `PING` first, but has queued the earlier pushes by the time it reads the
//! next command. So its reply is followed by a second `PING`, and only the reply to that one counts.
//!
//! Invariant: once a time has passed the barrier, every push that the server queued before that time has been applied.
//! A caller never reads the connection, so a wait that times out leaves it open.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};

use super::connection::Connection;
use super::event_loop::EventLoop;
use super::server::Server;
use super::settings::ServerInfo;
use crate::codec::Commands;
use dcc_core::system::fork::generation;
use dcc_core::system::lock::Mutex;
use dcc_core::system::parker::Parker;
use dcc_model::hybrid_clock::steady_now_us;

/// This many `PING`s fit into the send buffer of any socket, so sending does not block an event loop.
const UNANSWERED_MAX: u32 = 128;

/// The barrier of one connection. Its times are from [`steady_now_us`].
#[derive(Clone)]
pub struct PushBarrier {
    connection: Arc<Connection>,
    /// A forked child uses neither the connection nor the lock.
    generation: u32,
    pings: Arc<Pings>,
}

/// What the callers share with the thread that reads the replies.
struct Pings {
    /// Weak, because the connection owns the callbacks of its requests.
    connection: Weak<Connection>,
    ping: Commands,
    /// How long the server may be silent before callers stop waiting.
    timeout: Duration,
    progress: Mutex<Progress>,
    on_pass: Box<dyn Fn(u64) + Send + Sync>,
}

struct Progress {
    /// When the latest `PING` was sent.
    sent_us: u64,
    /// When the latest answered `PING` was sent.
    passed_us: u64,
    unanswered: u32,
    /// Since when a reply has been due.
    silent_since: Instant,
    is_closed: bool,
    /// Each caller that waits, and the time that it waits for.
    waiters: Vec<(u64, Waker)>,
}

impl PushBarrier {
    /// The barrier of the connection with this handshake. `None` if that connection has been replaced.
    ///
    /// `on_pass` gets each time that passes, before its waiters wake. It must not use the connection.
    pub fn new(
        server: &Server,
        handshake: &Arc<ServerInfo>,
        timeout: Duration,
        on_pass: impl Fn(u64) + Send + Sync + 'static,
    ) -> Option<Self> {
        let (connection, _) = server.link().connection().ok()?;
        let mut ping = Commands::default();
        ping.command(b"PING", 0);

        let progress = Progress {
            sent_us: 0,
            passed_us: 0,
            unanswered: 0,
            silent_since: Instant::now(),
            is_closed: false,
            waiters: Vec::new(),
        };
        let pings = Pings {
            connection: Arc::downgrade(&connection),
            ping,
            timeout,
            progress: Mutex::new(progress),
            on_pass: Box::new(on_pass),
        };
        Arc::ptr_eq(connection.info(), handshake).then(|| Self {
            connection,
            generation: generation(),
            pings: Arc::new(pings),
        })
    }

    /// Whether a time needs two round trips to pass.
    pub fn takes_two_round_trips(&self) -> bool {
        self.connection.info().may_delay_pushes()
    }

    /// Whether it belongs to this process. A forked child must call no other method.
    pub fn is_in_this_process(&self) -> bool {
        self.generation == generation()
    }

    /// Sends a `PING`, unless one was sent since `since_us`. Returns whether there is one now.
    ///
    /// A task's `PING` is sent in the next turn of its event loop, so all tasks of that turn share one.
    pub fn send(&self, since_us: u64) -> bool {
        let Some(event_loop) = EventLoop::current() else {
            return self.send_now(since_us);
        };

        let progress = self.pings.progress.lock();
        let is_sent = progress.sent_us >= since_us;
        let has_room = progress.unanswered < UNANSWERED_MAX;
        drop(progress);

        if !is_sent && has_room {
            let barrier = self.clone();
            event_loop.defer(move || {
                barrier.send_now(since_us);
            });
        }
        is_sent || has_room
    }

    fn send_now(&self, since_us: u64) -> bool {
        let mut progress = self.pings.progress.lock();
        if progress.sent_us >= since_us {
            return true;
        }
        if progress.unanswered >= UNANSWERED_MAX {
            return false;
        }

        let now = Instant::now();
        let sent_us = steady_now_us();
        if progress.unanswered == 0 {
            progress.silent_since = now;
        }
        progress.sent_us = sent_us;
        progress.unanswered += 1;
        drop(progress);

        self.pings.send(sent_us, self.takes_two_round_trips())
    }

    /// Whether every push from before `since_us` has been applied.
    pub fn has_passed(&self, since_us: u64) -> bool {
        self.pings.progress.lock().passed_us >= since_us
    }

    /// Waits until `since_us` has passed, the server has been silent for the timeout, or the barrier is closed.
    pub async fn wait(&self, since_us: u64) {
        let Some(event_loop) = EventLoop::current() else {
            let parker = Arc::new(Parker::default());
            if let Some(limit) = self.add_waiter(since_us, Arc::clone(&parker).into()) {
                parker.park_timeout(limit);
            }
            return;
        };

        // The caller's `PING` is not pending before it is sent.
        event_loop.run_deferred();

        let waker = poll_fn(|context| Poll::Ready(event_loop.waker_for_threads(context.waker()))).await;
        let Some(limit) = self.add_waiter(since_us, waker) else {
            return;
        };

        let mut timer = pin!(event_loop.sleep(limit));
        poll_fn(|context| {
            let is_pending = self.pings.progress.lock().is_pending(since_us);
            if is_pending {
                timer.as_mut().poll(context)
            } else {
                Poll::Ready(())
            }
        })
        .await;
    }

    /// Returns how long the caller may wait, or `None` if it must not.
    fn add_waiter(&self, since_us: u64, waker: Waker) -> Option<Duration> {
        let mut progress = self.pings.progress.lock();
        if !progress.is_pending(since_us) {
            return None;
        }

        let limit = self.pings.timeout.checked_sub(progress.silent_since.elapsed())?;
        progress.waiters.push((since_us, waker));
        Some(limit)
    }

    /// Ends all waits. The listener calls it when it stops reading the connection.
    pub fn close(&self) {
        self.pings.close();
    }
}

impl Pings {
    /// Sends a `PING` for the time `sent_us`, and with `needs_second` another after its reply. Returns false if the
    /// connection has ended.
    fn send(self: &Arc<Self>, sent_us: u64, needs_second: bool) -> bool {
        let connection = self.connection.upgrade();
        let Some(Ok(request)) = connection.map(|connection| connection.send(&self.ping, self.timeout)) else {
            self.close();
            return false;
        };

        // An error reply follows the earlier pushes too.
        let pings = Arc::clone(self);
        request.when_complete(Box::new(move || {
            if needs_second {
                pings.progress.lock().silent_since = Instant::now();
                pings.send(sent_us, false);
            } else {
                (pings.on_pass)(sent_us);
                note_reply(&pings.progress, sent_us);
            }
        }));
        true
    }

    fn close(&self) {
        let mut progress = self.progress.lock();
        progress.is_closed = true;
        let waiters = std::mem::take(&mut progress.waiters);
        drop(progress);

        for (_, waker) in waiters {
            waker.wake();
        }
    }
}

impl Progress {
    /// Whether a reply is on its way that lets this time pass.
    const fn is_pending(&self, since_us: u64) -> bool {
        !self.is_closed && self.passed_us < since_us && since_us <= self.sent_us
    }
}

fn note_reply(progress: &Mutex<Progress>, sent_us: u64) {
    let mut progress = progress.lock();
    progress.passed_us = progress.passed_us.max(sent_us);
    progress.unanswered -= 1;
    progress.silent_since = Instant::now();
    let passed: Vec<_> = progress
        .waiters
        .extract_if(.., |(since_us, _)| *since_us <= sent_us)
        .collect();
    drop(progress);

    for (_, waker) in passed {
        waker.wake();
    }
}
