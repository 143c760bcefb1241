//! Detects an address that leads to several servers at once, as a load balancer does. Used for the advice in
//! `servers()`.
//!
//! A check opens a few connections, one after another, and compares the `run_id`s of their handshakes. A restart or a
//! failover changes the answer once. Only a balancer goes back to an earlier server, or on to a third one.
//!
//! Invariant: a check runs on its own thread, so it delays no call and no heartbeat.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU8, AtomicU64};
use std::thread::JoinHandle;

use dcc_core::system::signals::spawn;
use dcc_core::system::warn_once::warn_once;
use dcc_model::escape::Escaped;
use dcc_resp::wire::{ConnectionError, Endpoint, Mode, Server, Settings};

pub(crate) const BALANCER_ADVICE: &str = "this address reaches several servers, as a load balancer does, so reads can \
                                          miss or return old values: give each server its own address, and list them \
                                          all in the URL";

/// A check ends after this many connections if all of them reach the expected server. A random choice between two
/// servers does that in one check of eight. Only another process, or a later mismatch, then detects the balancer.
const CONNECTIONS_MIN: usize = 3;

/// Otherwise it opens up to this many. A random choice between two servers then passes for a failover in 0.6 % of the
/// checks.
const CONNECTIONS_MAX: usize = 12;

const UNCHECKED: u8 = 0;
const ONE_SERVER: u8 = 1;
/// The address led to one server before, and to several in the last check. That may be the middle of a failover.
const SUSPECTED: u8 = 2;
const SEVERAL_SERVERS: u8 = 3;

/// What a new connection has reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Reached {
    /// A primary, by the hash of its `run_id`.
    Primary(u64),
    /// The handshake refuses a replica before it learns which one it is.
    Replica,
}

/// What is known about the servers behind one address.
#[derive(Default)]
pub(super) struct BalancerCheck {
    verdict: AtomicU8,
    /// The run that the main connection reached at the last check. 0 if a check is due.
    checked_run: AtomicU64,
}

impl BalancerCheck {
    /// Whether the address is known to lead to several servers.
    pub(super) fn is_balanced(&self) -> bool {
        self.verdict.load(Relaxed) == SEVERAL_SERVERS
    }

    /// Starts the routine check if it is due. A Unix socket is checked only once there has been a mismatch.
    pub(super) fn review(self: &Arc<Self>, main: &Server, settings: &Settings) -> Option<JoinHandle<()>> {
        if main.endpoint().is_local() && self.verdict.load(Relaxed) == UNCHECKED {
            return None;
        }
        self.start_if_due(main, settings)
    }

    /// Records that another connection has reached another server process than `main`.
    pub(super) fn note_mismatch(self: &Arc<Self>, main: &Server, settings: &Settings) {
        self.checked_run.store(0, Relaxed);

        // The process may not live until its first audit.
        if self.verdict.load(Relaxed) == UNCHECKED {
            self.start_if_due(main, settings);
        }
    }

    /// Starts a check, unless the last one has found only the server that `main` still reaches.
    fn start_if_due(self: &Arc<Self>, main: &Server, settings: &Settings) -> Option<JoinHandle<()>> {
        let info = main.facts()?;
        let run = info.run();
        if run == 0 || info.mode != Mode::Standalone || !main.is_connected() {
            return None;
        }

        let is_in_doubt = self.verdict.load(Relaxed) >= SUSPECTED;
        if self.checked_run.swap(run, Relaxed) == run && !is_in_doubt {
            return None;
        }

        let check = Arc::clone(self);
        let endpoint = main.endpoint().clone();
        let settings = Settings {
            name: format!("{}-check", settings.name),
            scripts: Vec::new(),
            is_quiet: true,
            ..settings.clone()
        };
        let expected = (!is_in_doubt).then_some(Reached::Primary(run));
        spawn("cache-address", move || check.run(&endpoint, &settings, expected)).ok()
    }

    fn run(&self, endpoint: &Endpoint, settings: &Settings, expected: Option<Reached>) {
        let Some(finds_several) = finds_several(endpoint, settings, expected) else {
            return;
        };

        let verdict = match (finds_several, self.verdict.load(Relaxed)) {
            (false, _) => ONE_SERVER,
            (true, ONE_SERVER) => SUSPECTED,
            (true, _) => SEVERAL_SERVERS,
        };
        if verdict == SEVERAL_SERVERS {
            warn_once(&format!("{}: {BALANCER_ADVICE}", Escaped(&endpoint.url())));
        }
        self.verdict.store(verdict, Relaxed);
    }
}

/// Whether new connections to an address reach several servers. `None` if one of them fails.
fn finds_several(endpoint: &Endpoint, settings: &Settings, expected: Option<Reached>) -> Option<bool> {
    // They stay open, because a balancer may choose the server with the fewest connections.
    let mut connections = Vec::new();
    let mut reached = Vec::new();

    while reached.len() < CONNECTIONS_MAX {
        let connection = Server::new(endpoint.clone(), settings.clone());
        reached.push(match connection.ensure_connected() {
            Ok(info) if info.run() != 0 => Reached::Primary(info.run()),
            Err(ConnectionError::Refused(error)) if error.is_replica() => Reached::Replica,
            _ => return None,
        });
        connections.push(connection);

        if shows_several(&reached) {
            return Some(true);
        }
        if reached.len() == CONNECTIONS_MIN && reached.iter().all(|&server| Some(server) == expected) {
            break;
        }
    }
    Some(false)
}

/// Whether no restart or failover explains what consecutive connections have reached.
fn shows_several(reached: &[Reached]) -> bool {
    let mut turns = reached.to_vec();
    turns.dedup();
    let servers = BTreeSet::from_iter(&turns);

    let primaries = servers.iter().filter(|server| matches!(server, Reached::Primary(_)));
    turns.len() > servers.len() || primaries.count() > 2
}
