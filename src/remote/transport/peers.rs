//! Maps server numbers and addresses to connections, with the right credentials for each.
//!
//! Invariant: a server that the user named is reached exactly as its URL says. Any other gets the first URL's
//! credentials, and never less TLS than that URL has.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use arc_swap::{ArcSwap, ArcSwapOption, Guard};

use super::admission::Admission;
use super::balancers::BalancerCheck;
use super::denials::Denials;
use super::large_keys::LargeKeys;
use super::plan::PeerProfile;
use super::read_load::ProcessLoad;
use super::rechecks::Rechecks;
use super::run_of;
use super::silence::{Availability, STALL_MAX, Silence, may_be_stall};
use crate::protocol::keyspace::Keyspace;
use crate::protocol::member::Member;
use crate::protocol::request::Request;
use crate::protocol::transport::ServerBatch;
use dcc_core::system::deferred_logs::defer_logs;
use dcc_core::system::signals::spawn;
use dcc_core::system::warn_once::warn_once;
use dcc_model::hybrid_clock::steady_now_us;
use dcc_model::ids::NodeId;
use dcc_resp::wire::{
    Accepts, Admit, ConnectionError, Endpoint, OnPush, Server, ServerErrorKind, ServerInfo, Settings,
};

/// Why a server on a network is refused while pickles are unsigned.
pub(super) const NOT_LOCAL: &str = "it is reached over a network, and this cache reads unsigned pickles: pass signing_key=, \
                         decode=\"plain\" or a serializer=, or accept the risk with unsigned=True";

/// An address may lead to several servers in turn, or `INFO` may stay denied. The connections are then replaced at most
/// once in this time.
const RECONNECT_PAUSE_US: u64 = 1_000_000;

/// How a deployment reaches the servers that it discovers.
pub(super) struct Discovery {
    /// Has the credentials, the TLS settings and the database of the data nodes.
    pub(super) template: Endpoint,
    pub(super) sentinels: Vec<Endpoint>,
}

/// A separate connection for writes or large reads.
struct SideConnection {
    server: Arc<Server>,
    /// The era of the main connection that it belongs to.
    era: u64,
    /// The [`Peer::write_run`] that it was made for.
    run: u64,
}

/// The connections to one server.
pub(super) struct Peer {
    /// Carries reads and heartbeats, and in a fleet also writes.
    pub(super) main: Arc<Server>,
    pub(super) is_sentinel: bool,
    pub(super) denials: Denials,
    pub(super) profile: PeerProfile,
    pub(super) load: ProcessLoad,
    /// The era of `main` in which it was last asked whether it enforces hash slots.
    pub(super) slots_checked: AtomicU64,
    pub(super) silence: Arc<Silence>,
    pub(super) balancer: Arc<BalancerCheck>,
    /// Whether writes have a separate connection. With one, reads do not queue behind a paused or very long write.
    separates_writes: bool,
    write_settings: Settings,
    admit: Option<Admit>,
    rechecks: Rechecks,
    writes: ArcSwapOption<SideConnection>,
    waiting_writes: ArcSwapOption<SideConnection>,
    large_reads: ArcSwapOption<SideConnection>,
    /// The only server process that may get writes, or 0.
    pub(super) write_run: AtomicU64,
    /// [`Peer::take_reconnect`] is false before this time.
    reconnects_from_us: AtomicU64,
}

/// What a batch does, which decides its connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum BatchKind {
    Read,
    /// A read of a value that is known to be large. A fleet has none, because its reads must follow its writes.
    LargeRead,
    Write,
    /// A write that waits for its reply through a stall. On a shared connection, another call's timeout would end it.
    WaitingWrite,
}

impl BatchKind {
    pub(super) const fn is_write(self) -> bool {
        matches!(self, Self::Write | Self::WaitingWrite)
    }
}

impl Peer {
    /// Replaces all connections if a reply has come from another server process than the heartbeats reach. The address
    /// then leads to a new server, and the old one has kept the connections that were never idle.
    #[inline]
    pub(super) fn follow_address(&self, reached: &ServerInfo) {
        let is_other = |main: Arc<ServerInfo>| main.run_id.is_some() && main.run_id != reached.run_id;
        if self.is_sentinel || reached.run_id.is_none() || !self.main.facts().is_some_and(is_other) {
            return;
        }

        if self.take_reconnect() {
            self.balancer.note_mismatch(&self.main, &self.write_settings);
            self.main.reconnect();
        }
    }

    /// Repeats a handshake that was denied `INFO`. A fleet needs its `run_id`, and the user may have the permission by now.
    pub(super) fn ask_run_id_again(&self) {
        if self.take_reconnect() {
            self.main.reconnect();
        }
    }

    /// Whether the connections may be replaced now. That then counts as done.
    fn take_reconnect(&self) -> bool {
        let now_us = steady_now_us();
        let is_due = self.main.is_connected() && now_us >= self.reconnects_from_us.load(Ordering::Relaxed);
        if is_due {
            self.reconnects_from_us
                .store(now_us + RECONNECT_PAUSE_US, Ordering::Relaxed);
        }
        is_due
    }

    /// Dials a member's address on another thread if that is due, and moves to the server that is admitted there.
    pub(super) fn recheck_address(self: &Arc<Self>, admission: &Arc<Admission>) {
        let endpoint = self.main.endpoint();
        let address = endpoint.to_string();
        if let Some((_, why)) = self.main.health().down {
            if !matches!(why, ConnectionError::Refused(error) if error.kind == ServerErrorKind::OtherProcess) {
                admission.clear_strangers(&address);
            }
            return;
        }

        let Some(used) = self.main.facts() else { return };
        let is_due = self.rechecks.take_due(endpoint, &used, steady_now_us());
        if !is_due || !admission.is_member(&address) || self.balancer.is_balanced() {
            return;
        }

        let settings = Settings {
            name: format!("{}-check", self.write_settings.name),
            scripts: Vec::new(),
            ..self.write_settings.clone()
        };
        let check = Server::with_admission(endpoint.clone(), settings, self.admit.clone());
        let peer = Arc::downgrade(self);
        let admission = Arc::clone(admission);
        let _ = spawn("cache-address", move || {
            if let Ok(reached) = check.ensure_connected()
                && reached.run() != used.run()
                && let Some(peer) = peer.upgrade()
            {
                peer.follow_address(&reached);
                admission.note_bypassed(&address);
            }
        });
    }

    /// Whether it is worth waiting for this server.
    pub(super) fn availability(&self, now_us: u64) -> Availability {
        let health = self.main.health();
        match health.down {
            Some((since, _)) if since.elapsed() >= STALL_MAX => Availability::Outage,
            Some((_, why)) if !may_be_stall(&why, health.connections > 0) => Availability::Outage,
            Some(_) => match self.silence.availability(now_us) {
                Availability::Outage => Availability::Outage,
                _ => Availability::Stalled,
            },
            None => self.silence.availability(now_us),
        }
    }

    /// Whether a failure of this server may be a stall. Giving up too soon loses data, so this allows for twice the longest
    /// stall, after the `timeout` that has revealed it.
    pub(super) fn may_resume(&self, timeout: Duration, now_us: u64) -> bool {
        let health = self.main.health();
        let is_stall = health
            .down
            .is_none_or(|(_, why)| may_be_stall(&why, health.connections > 0));
        is_stall && self.unanswered_for(now_us) < Some(timeout.saturating_add(2 * STALL_MAX))
    }

    /// For how long this server has not answered, if it does not.
    pub(super) fn unanswered_for(&self, now_us: u64) -> Option<Duration> {
        let down_for = self.main.health().down.map(|(since, _)| since.elapsed());
        down_for.max(self.silence.duration(now_us))
    }

    /// The connection for a batch.
    pub(super) fn connection(&self, kind: BatchKind) -> Arc<Server> {
        let separate = match kind {
            BatchKind::Write if self.separates_writes && !self.main.is_down() => &self.writes,
            BatchKind::WaitingWrite if !self.main.is_down() => &self.waiting_writes,
            BatchKind::LargeRead if !self.main.is_down() => &self.large_reads,
            _ => return Arc::clone(&self.main),
        };

        let era = self.main.era();
        let run = self.write_run.load(Ordering::Acquire);
        let known = separate.load();
        if let Some(writes) = known.as_deref()
            && writes.era == era
            && writes.run == run
        {
            return Arc::clone(&writes.server);
        }

        // The main connection was replaced, perhaps after a failover, and writes must follow it.
        let mut settings = Settings {
            run,
            ..self.write_settings.clone()
        };
        if kind == BatchKind::WaitingWrite {
            // An event loop that gives up connecting would end the connection on which threads are waiting.
            settings.connect_timeout = settings.connect_timeout.max(STALL_MAX);
        }
        let server = Arc::new(Server::with_admission(
            self.main.endpoint().clone(),
            settings,
            self.admit.clone(),
        ));
        let writes = SideConnection {
            server: Arc::clone(&server),
            era,
            run,
        };

        let before = separate.compare_and_swap(&known, Some(Arc::new(writes)));
        if before.as_ref().map(Arc::as_ptr) != known.as_ref().map(Arc::as_ptr) {
            return self.connection(kind);
        }
        if let Some(replaced) = before.as_deref() {
            replaced.server.retire();
        }
        server
    }
}

impl Drop for Peer {
    fn drop(&mut self) {
        self.main.retire();
        for side in [&self.writes, &self.waiting_writes, &self.large_reads] {
            if let Some(side) = side.load().as_deref() {
                side.server.retire();
            }
        }
    }
}

/// All servers of a transport.
pub(super) struct Peers {
    pub(super) settings: Settings,
    /// The servers that the user named, each under the address that the backend knows it by.
    given: ArcSwap<Vec<(String, Endpoint)>>,
    pub(super) deployment: Option<Discovery>,
    pub(super) only_local: bool,
    pub(super) large_keys: LargeKeys,
    pub(super) admission: Arc<Admission>,
    peers: ArcSwap<BTreeMap<NodeId, Arc<Peer>>>,
}

impl Peers {
    pub(super) fn new(given: Vec<Endpoint>, keyspace: Keyspace, settings: Settings) -> Self {
        let given = given
            .into_iter()
            .map(|endpoint| (endpoint.to_string(), endpoint))
            .collect();
        let given = ArcSwap::from_pointee(given);
        let peers = ArcSwap::default();
        Self {
            settings,
            given,
            deployment: None,
            only_local: false,
            large_keys: LargeKeys::new(),
            admission: Admission::new(keyspace),
            peers,
        }
    }

    pub(super) fn get(&self, id: NodeId) -> Option<Arc<Peer>> {
        self.peers.load().get(&id).cloned()
    }

    /// The `BatchReply::link` of a batch whose replies came by the connection with this handshake.
    #[inline]
    pub(super) fn link_of(&self, batch: &ServerBatch<'_>, kind: BatchKind, info: Arc<ServerInfo>) -> u64 {
        // A server process has one identity, whichever connection carried the requests.
        let main = || {
            let main_info = self.get(batch.server)?.main.facts()?;
            (main_info.run_id == info.run_id).then_some(main_info)
        };
        let is_mixed = kind == BatchKind::Write && batch.requests.iter().any(Request::reads_value);
        let info = (is_mixed || matches!(kind, BatchKind::WaitingWrite | BatchKind::LargeRead))
            .then(main)
            .flatten()
            .unwrap_or(info);

        (run_of(&info) ^ (info.connection_id.cast_unsigned() << 1)) | 1
    }

    pub(super) fn all(&self) -> Guard<Arc<BTreeMap<NodeId, Arc<Peer>>>> {
        self.peers.load()
    }

    /// Counts the servers as down that `other` has failed to reach, so that no call waits for them a second time.
    pub(super) fn copy_failures(&self, other: &Self) {
        for failed in other.peers.load().values() {
            let Some((_, why @ (ConnectionError::Down(_) | ConnectionError::Stopped(_)))) = failed.main.health().down
            else {
                continue;
            };

            let address = failed.main.endpoint().to_string();
            let peers = self.peers.load();
            let same = peers
                .values()
                .filter(|peer| peer.main.endpoint().to_string() == address);
            for peer in same {
                peer.main.presume_down(&why);
            }
        }
    }

    /// Lets the certificate of a deployment's server match any host name that the user listed for it.
    pub(super) fn set_discovery(&mut self, template: Endpoint, sentinels: Vec<Endpoint>) {
        let given = self.given.load_full();
        let listed: Vec<_> = given
            .iter()
            .map(|(_, endpoint)| endpoint)
            .chain(&sentinels)
            .cloned()
            .collect();

        let given = given
            .iter()
            .map(|(address, endpoint)| (address.clone(), endpoint.clone().among(&listed)));
        self.given.store(Arc::new(given.collect()));

        let sentinels = sentinels.into_iter().map(|sentinel| sentinel.among(&listed)).collect();
        self.deployment = Some(Discovery {
            template: template.among(&listed),
            sentinels,
        });
    }

    pub(super) fn set_members(&self, members: &[Member]) {
        let before = self.peers.load();
        let mut peers = BTreeMap::<NodeId, Arc<Peer>>::new();

        for member in members {
            let Some((endpoint, is_sentinel)) = self.endpoint(&member.address) else {
                continue;
            };

            // Several connections to one address may reach different Sentinels.
            let may_share = |(id, _): &(&NodeId, _)| !is_sentinel || **id == member.member_id.id;
            let mut known = before.iter().chain(&peers).filter(may_share).map(|(_, peer)| peer);
            let known = known.find(|peer| *peer.main.endpoint() == endpoint).cloned();
            let peer = known.unwrap_or_else(|| Arc::new(self.peer(endpoint, is_sentinel)));
            peers.insert(member.member_id.id, peer);
        }

        let address_of = |peer: &Arc<Peer>| peer.main.endpoint().to_string();
        let kept: BTreeSet<_> = peers.values().map(address_of).collect();
        self.peers.store(Arc::new(peers));
        for address in before
            .values()
            .map(address_of)
            .filter(|address| !kept.contains(address))
        {
            self.admission.remove(&address);
        }
    }

    pub(super) fn expect(&self, members: &[Member]) {
        let as_dialled = |member: &Member| Some((self.endpoint(&member.address)?.0.to_string(), member.clone()));
        self.admission.expect(members.iter().filter_map(as_dialled).collect());
    }

    pub(super) fn set_alias(&self, stored: &str, given: &str) {
        let endpoints = self.given.load();
        if let Some((_, endpoint)) = endpoints.iter().find(|(address, _)| address == given) {
            self.set_endpoint(stored, endpoint);
        }
    }

    pub(super) fn uses_other_database(&self) -> bool {
        self.given.load().iter().any(|(_, endpoint)| endpoint.database() != 0)
    }

    /// Where an address leads, for messages. A server that the user did not name gets the scheme of the first URL.
    pub(super) fn url_of(&self, address: &str) -> String {
        let given = self.given.load();
        if let Some((_, named)) = given.iter().find(|(known, _)| known == address) {
            return named.url();
        }

        let template = self.deployment.as_ref().map(|discovery| &discovery.template);
        let model = given.first().map(|(_, endpoint)| endpoint).or(template);
        model.map_or_else(|| address.to_owned(), |endpoint| endpoint.respell(address))
    }

    fn set_endpoint(&self, address: &str, endpoint: &Endpoint) {
        self.given.rcu(|given| {
            let mut given = Vec::clone(given);
            match given.iter_mut().find(|(known, _)| known == address) {
                Some((_, known)) => known.clone_from(endpoint),
                None => given.push((address.to_owned(), endpoint.clone())),
            }
            given
        });
    }

    /// Connects to a new server, and returns its address. If its URL has credentials or TLS files, they are kept.
    pub(super) fn connect_new_server(&self, endpoint: Endpoint) -> Result<(String, Arc<ServerInfo>), ConnectionError> {
        let address = endpoint.to_string();
        let is_bare = address.parse().is_ok_and(|bare: Endpoint| bare == endpoint);
        let endpoint = match self.given.load().first() {
            _ if is_bare => self.endpoint(&address).map(|(endpoint, _)| endpoint),
            Some((_, first)) if !endpoint.has_login() => Some(endpoint.with_login_of(first)),
            _ => Some(endpoint),
        };
        let endpoint = endpoint.filter(|endpoint| !self.only_local || endpoint.is_local());
        let endpoint = endpoint.ok_or_else(|| ConnectionError::Down(NOT_LOCAL.into()))?;

        let settings = Settings {
            accepts: Accepts::Standalone,
            is_quiet: true,
            ..self.settings.clone()
        };
        let info = Server::new(endpoint.clone(), settings).ensure_connected()?;

        let address = endpoint.to_string();
        self.set_endpoint(&address, &endpoint);
        Ok((address, info))
    }

    pub(super) fn listener(&self, address: &str, on_push: OnPush) -> Option<Server> {
        let name = format!("{}-near", self.settings.name);
        let settings = Settings {
            name,
            scripts: Vec::new(),
            on_push: Some(on_push),
            is_quiet: true,
            ..self.settings.clone()
        };
        let (endpoint, _) = self.endpoint(address)?;
        Some(Server::new(endpoint, settings))
    }

    /// The address of a node that `from` has named. A node without a host is on the same host as `from`.
    pub(super) fn address_of(&self, host: &str, port: u16, from: &Endpoint) -> Arc<str> {
        let host = if matches!(host, "" | "?") {
            from.host().unwrap_or_default()
        } else {
            host
        };
        let template = self.deployment.as_ref().map_or(from, |discovery| &discovery.template);
        template.at(host, port).to_string().into()
    }

    fn peer(&self, endpoint: Endpoint, is_sentinel: bool) -> Peer {
        let silence = Arc::default();
        let mut settings = self.settings.clone();
        if is_sentinel {
            settings.accepts = Accepts::Sentinel;
            settings.scripts = Vec::new();
        }
        let admit = (!is_sentinel).then(|| self.admission.check_for(&endpoint.to_string(), &silence));

        // The main connection logs what happens to the server.
        let write_settings = Settings {
            is_quiet: true,
            ..settings.clone()
        };

        let main = Arc::new(Server::with_admission(endpoint, settings, admit.clone()));
        // Its first request is a heartbeat, which no write overtakes.
        main.defer_size_limit();

        Peer {
            main,
            is_sentinel,
            denials: Denials::default(),
            profile: PeerProfile::new(),
            load: ProcessLoad::new(),
            slots_checked: AtomicU64::new(u64::MAX),
            silence,
            balancer: Arc::default(),
            separates_writes: self.deployment.is_some(),
            write_settings,
            admit,
            rechecks: Rechecks::default(),
            writes: ArcSwapOption::empty(),
            waiting_writes: ArcSwapOption::empty(),
            large_reads: ArcSwapOption::empty(),
            write_run: AtomicU64::new(0),
            reconnects_from_us: AtomicU64::new(0),
        }
    }

    /// How to reach an address, and whether it is a Sentinel.
    pub(super) fn endpoint(&self, address: &str) -> Option<(Endpoint, bool)> {
        let given = self.given.load();
        if let Some((_, endpoint)) = given.iter().find(|(known, _)| known == address) {
            return Some((endpoint.clone(), false));
        }

        let mut sentinels = self.deployment.iter().flat_map(|discovery| &discovery.sentinels);
        if let Some(sentinel) = sentinels.find(|sentinel| sentinel.to_string() == address) {
            return Some((sentinel.clone(), true));
        }

        let named: Endpoint = address.parse().ok()?;
        // Another database of a given server has that server's login.
        let is_same_server = |(_, other): &&(String, Endpoint)| {
            (other.host(), other.port(), other.path()) == (named.host(), named.port(), named.path())
        };
        let endpoint = match &self.deployment {
            Some(discovery) => discovery.template.at(named.host()?, named.port()?),
            None => named.with_credentials_of(&given.iter().find(is_same_server).or(given.first())?.1),
        };
        if self.only_local && !endpoint.is_local() {
            // The caller may hold the lock of the layout.
            let _deferred = defer_logs();
            warn_once(&format!("{}: {NOT_LOCAL}", endpoint.url()));
            return None;
        }
        Some((endpoint, false))
    }
}
