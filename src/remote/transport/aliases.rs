//! Finds the spellings of one server's address, such as `localhost` and `127.0.0.1`. Used when a fleet's membership
//! record does not list a given address. A probe asks the server at such an address which member it is.
//!
//! Invariant: a listed address is contacted only if it leads to the same machine and port as a given one. It is an alias
//! only if the same server process answers there, because a proxy can serve many names at one port.

use std::net::{IpAddr, Ipv4Addr, ToSocketAddrs};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;

use super::RespTransport;
use crate::protocol::member::{Alias, Member, MemberId};
use crate::protocol::request::{Request, Response};
use crate::protocol::transport::{Transport, send_request};
use dcc_core::system::block_on::block_on;
use dcc_core::system::channel::{RecvTimeoutError, Sender, channel};
use dcc_core::system::signals::spawn;
use dcc_resp::wire::{Endpoint, Server, Settings};

/// The pause between two probes of an address.
const PROBE_PAUSE_US: u64 = 2_000_000;

/// The state of [`Transport::probe`].
#[derive(Default)]
pub(super) struct Probes {
    due_us: AtomicU64,
    responses: ArcSwap<Vec<(String, Response)>>,
}

/// Where an address leads.
#[derive(PartialEq, Eq)]
enum Socket {
    Tcp(IpAddr, u16),
    Unix(PathBuf),
}

/// An address, and where it leads.
struct Resolved {
    address: String,
    endpoint: Endpoint,
    sockets: Vec<Socket>,
}

impl Resolved {
    /// Can block without limit, in the system's resolver.
    fn new(address: String, endpoint: Endpoint) -> Self {
        let path = endpoint.path().and_then(|path| path.canonicalize().ok());
        let mut sockets = Vec::from_iter(path.map(Socket::Unix));

        let name = endpoint.host().zip(endpoint.port());
        for found in name.and_then(|name| name.to_socket_addrs().ok()).unwrap_or_default() {
            let ip = found.ip().to_canonical();
            let is_this_machine = ip.is_loopback() || ip.is_unspecified();
            let ip = if is_this_machine {
                Ipv4Addr::LOCALHOST.into()
            } else {
                ip
            };
            sockets.push(Socket::Tcp(ip, found.port()));
        }

        Self {
            address,
            endpoint,
            sockets,
        }
    }

    fn is_same_server(&self, other: &Self, settings: &Settings) -> bool {
        let run = |endpoint: &Endpoint| {
            let info = Server::new(endpoint.clone(), settings.clone()).ensure_connected();
            info.ok().map(|info| info.run()).filter(|&run| run != 0)
        };

        self.endpoint.database() == other.endpoint.database()
            && self.sockets.iter().any(|socket| other.sockets.contains(socket))
            && run(&self.endpoint)
                .is_some_and(|own| run(&other.endpoint.with_credentials_of(&self.endpoint)) == Some(own))
    }
}

/// Addresses, and how each is reached.
type Endpoints = Vec<(String, Endpoint)>;

fn search(given: Endpoints, stored: Endpoints, settings: &Settings, found: &Sender<Alias>) {
    let resolve = |(address, endpoint)| Resolved::new(address, endpoint);
    let stored: Vec<_> = stored.into_iter().map(resolve).collect();

    for given in given.into_iter().map(resolve) {
        if let Some(same) = stored.iter().find(|stored| given.is_same_server(stored, settings)) {
            found.send(Alias {
                stored: same.address.clone(),
                given: given.address,
            });
        }
    }
}

impl RespTransport {
    /// Each probe has its own thread and transport, so that a silent address delays no heartbeat and counts as no outage.
    pub(super) fn probe_in_background(&self, given: &[&str], request: &Request<'static>) -> Vec<(String, Response)> {
        let now_us = self.now_us();
        if now_us >= self.probes.due_us.load(Relaxed) {
            self.probes.due_us.store(now_us + PROBE_PAUSE_US, Relaxed);
            for (endpoint, _) in given.iter().filter_map(|address| self.peers.endpoint(address)) {
                self.start_probe(endpoint, request.clone());
            }
        }
        Arc::unwrap_or_clone(self.probes.responses.swap(Arc::default()))
    }

    fn start_probe(&self, endpoint: Endpoint, request: Request<'static>) {
        let address = endpoint.to_string();
        let settings = Settings {
            is_quiet: true,
            ..self.peers.settings.clone()
        };
        let prefix = String::from_utf8_lossy(self.keyspace.prefix());
        let transport = Self::new(vec![endpoint], &prefix, self.timeout, settings);
        let probes = Arc::clone(&self.probes);

        // If no thread starts, the next probe tries again.
        let _ = spawn("cache-probe", move || {
            let member_id = MemberId::default();
            transport.set_members(&[Member::new(member_id, address.clone())]);
            if let Some(response) = block_on(send_request(&transport, member_id.id, request)) {
                let found = [(address, response)];
                probes.responses.rcu(|earlier| [&earlier[..], &found].concat());
            }
        });
    }

    /// Searches on another thread, and waits as long as for one connection.
    pub(super) async fn search_aliases(&self, given: &[&str], stored: &[&str]) -> Vec<Alias> {
        let with_endpoint = |&address: &&str| Some((address.to_owned(), self.peers.endpoint(address)?.0));
        let given = given.iter().filter_map(with_endpoint).collect();
        let stored = stored.iter().filter_map(with_endpoint).collect();
        let settings = Settings {
            scripts: Vec::new(),
            is_quiet: true,
            ..self.peers.settings.clone()
        };

        let deadline = Instant::now() + settings.connect_timeout;
        let (sender, found) = channel();
        // If no thread starts, the channel is closed.
        let _ = spawn("cache-resolve", move || search(given, stored, &settings, &sender));

        let mut aliases = Vec::new();
        loop {
            match found.recv_timeout(Duration::ZERO) {
                Ok(alias) => aliases.push(alias),
                Err(RecvTimeoutError::Timeout) if Instant::now() < deadline => self.sleep(1).await,
                Err(_) => return aliases,
            }
        }
    }
}
