//! ```text
//!   a call  ->  Servers (Store)  ->  Fleet: whom to ask, whose word counts  ->  sockets, on the calling thread
//!                   ^
//!   every second    +-- one thread a process: how are the servers, and is there something to repair?
//! ```
//! A fleet of real servers: how it begins, what goes on in its background, and what it tells of itself. What it does as an
//! engine is in `store.rs`.
//!
//! Promise: a forked child goes on with connections and a thread of its own; closing waits for no server.

use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;

use super::beat::BEAT_MS;
use super::check::Checked;
use super::document::Document;
use super::news::News;
use super::over_wire::{OverWire, endpoint};
use super::read;
pub use super::status::ServerStatus;
use super::status::{same_as, tell_advice};
use super::view::State;
use super::watching::Watches;
use super::{Fleet, Settings, finish, finish_while};
use crate::model::config::Quorum;
use crate::model::dictionary::Dictionary;
use crate::model::error::Error;
use crate::model::hybrid_clock::ManualClock;
use crate::model::ids::NodeId;
use crate::model::key::Key;
use crate::model::known::{Known, Read};
use crate::model::shown::Quoted;
use crate::model::value::Value;
use crate::model::write::Write;
use crate::near::{self, Here};
use crate::observe::recent::Recent;
use crate::observe::services::Services;
use crate::store::{Found, GoOn, Outcome, Store, Told, Visit, seldom};
use crate::system::lock::{Mutex, OnlyThread, RawLock, raw};
use crate::system::signals::begin;
use crate::telemetry::counters::Counters;
use crate::telemetry::events::Events;
use crate::values::lent::BorrowedValue;
use crate::wire::{Endpoint, Unreached};

/// Between two beats, and between two looks for what is to be repaired.
const BEAT: Duration = Duration::from_millis(BEAT_MS);

/// How a cache over servers is made. `Options::default()` is what is taken if nothing is said.
#[derive(Clone, Debug)]
pub struct Options {
    /// Copies of each entry, 1 to as many as there are servers; `None` for two, or one if there is one server. A fleet that is
    /// there already has its own.
    pub replicas: Option<u8>,
    /// All keys on the servers begin with it. Two caches with one prefix are one cache.
    pub prefix: String,
    /// A call waits so long for a server, and then does without.
    pub timeout: Duration,
    /// So long it is tried to reach a server at the beginning. `None` begins without one.
    pub connect_timeout: Option<Duration>,
    /// How many owners must have a write before it is acknowledged.
    pub write_quorum: Quorum,
    /// How many must answer a read.
    pub read_quorum: Quorum,
    /// So long a remove refuses older puts. A fleet that is there already has its own.
    pub remember_removes: Duration,
    /// How long values live that are put without a time to live.
    pub default_ttl: Option<Duration>,
    /// It only looks: it begins no cache where there is none, and repairs nothing in the background.
    pub only_looks: bool,
    /// Values are trusted because nobody but this machine's users can write them: servers that are asked over a network are
    /// refused, whoever names them.
    pub only_local: bool,
    /// What lifetimes are measured by instead of the servers' clocks: for tests of what ends.
    pub clock: Option<ManualClock>,
    /// What is kept in this process of what was read, if anything is.
    pub near: Option<near::Settings>,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            replicas: None,
            prefix: "dcc:".to_owned(),
            timeout: Duration::from_millis(250),
            connect_timeout: Some(Duration::from_secs(5)),
            write_quorum: Quorum::One,
            read_quorum: Quorum::One,
            remember_removes: Duration::from_secs(3600),
            default_ttl: None,
            only_looks: false,
            only_local: false,
            clock: None,
            near: Some(near::Settings::default()),
        }
    }
}

/// One cache on many servers, for all threads of a process.
pub struct Servers {
    pub(super) fleet: Fleet<OverWire>,
    pub(super) default_ttl: Option<Duration>,
    pub(super) counters: Counters,
    pub(super) events: Arc<Events>,
    pub(super) told: Told,
    pub(super) recent: Recent,
    pub(super) services: Services,
    /// Who is heard of changes, for the near cache.
    pub(super) watches: Watches,
    /// Dictionaries of a snapshot that is being restored.
    pub(super) of_snapshots: ArcSwap<Vec<Dictionary>>,
    /// Ends the thread that asks how the servers are, when it is dropped.
    pub(super) beat: Mutex<Option<Sender<()>>>,
    /// What was told of them last, between two beats: a forked child goes on from there.
    news: Mutex<Option<News>>,
}

fn invalid(argument: &'static str, value: impl ToString, expected: impl Into<String>) -> Error {
    Error::Invalid { argument, value: value.to_string(), expected: expected.into() }
}

impl Servers {
    /// Connects to the servers of a list and takes over the ring document that they have. If none has one, the list is the
    /// fleet.
    ///
    /// # Errors
    /// [`Error::Invalid`] for a URL or an option that makes no sense, and [`Error::Unreachable`] when no server answers within
    /// `connect_timeout`, or the first that does is of no use: it says why.
    pub fn connect(urls: &[String], options: Options) -> Result<Arc<Self>, Error> {
        Self::connect_while(urls, options, &mut || true)
    }

    /// The same as long as it is to go on.
    ///
    /// # Errors
    /// Those of [`Servers::connect`], and [`Error::Closed`] when it was ended.
    pub fn connect_while(urls: &[String], options: Options, go_on: GoOn<'_>) -> Result<Arc<Self>, Error> {
        let named = urls.iter().map(endpoint).collect::<Result<Vec<_>, _>>()?;
        let count = u8::try_from(named.len()).unwrap_or(u8::MAX);
        let copies = options.replicas.unwrap_or(count.clamp(1, 2));
        if !(1..=count).contains(&copies) {
            return Err(invalid("replicas", copies, format!("from 1 to {count}")));
        }
        if options.timeout < Duration::from_millis(1) {
            return Err(invalid("timeout", format!("{} s", options.timeout.as_secs_f64()), "at least a millisecond"));
        }
        let addresses: Vec<String> = named.iter().map(Endpoint::to_string).collect();
        let remember_ms = u64::try_from(options.remember_removes.as_millis()).unwrap_or(u64::MAX);
        let document = Document::first(&addresses, copies, remember_ms)?;
        let wire = crate::wire::Settings {
            connect_timeout: options.connect_timeout.unwrap_or(options.timeout).min(options.timeout * 4),
            ..crate::wire::Settings::default()
        };
        let carrier = OverWire::new(named, &options.prefix, options.timeout, wire).only_local(options.only_local);
        let Options { write_quorum, read_quorum, only_looks, clock, near, .. } = options;
        let near = near.filter(|_| !only_looks);
        let settings = Settings { write_quorum, read_quorum, only_looks, clock, near };
        let servers = Arc::new(Self {
            fleet: finish(Fleet::connect(carrier, settings, document)),
            default_ttl: options.default_ttl,
            counters: Counters::new(0),
            events: Arc::default(),
            told: Told::default(),
            recent: Recent::default(),
            services: Services::default(),
            watches: Watches::default(),
            of_snapshots: ArcSwap::default(),
            beat: Mutex::new(None),
            news: Mutex::new(None),
        });
        if let Some(patience) = options.connect_timeout {
            servers.await_one(patience, go_on)?;
        }
        // Until changes are heard of, what is near is young.
        servers.fleet.trust_near(|_| None);
        if !only_looks {
            super::status::tell_smaller(&servers.fleet.view().document, count, copies);
            servers.start();
            servers.await_authority(go_on)?;
        } else if servers.fleet.view().document.number == 0 {
            let why = format!("none has a cache with the prefix {}", Quoted(&options.prefix));
            return Err(Error::Unreachable { why });
        }
        Ok(servers)
    }

    /// Waits until a server answers.
    fn await_one(&self, patience: Duration, go_on: GoOn<'_>) -> Result<(), Error> {
        let began = Instant::now();
        loop {
            let all = self.status();
            if all.iter().any(|server| server.state > State::Unheard) {
                return Ok(());
            }
            let is_refused = all.iter().all(|server| server.is_of_no_use());
            if is_refused || began.elapsed() >= patience {
                let why = all.iter().map(|server| format!("{}: {}", server.address, server.trouble()));
                return Err(Error::Unreachable { why: why.collect::<Vec<_>>().join("; ") });
            }
            if !go_on() {
                return Err(Error::Closed);
            }
            std::thread::sleep(Duration::from_millis(50));
            finish(self.fleet.beat());
        }
    }

    /// A fleet that begins is empty, and its servers are whole as soon as somebody has looked: that takes a moment, for which a
    /// second is waited at most.
    fn await_authority(&self, go_on: GoOn<'_>) -> Result<(), Error> {
        let (began, mut go_on) = (Instant::now(), seldom(go_on));
        let is_cold = || self.fleet.view().standings().iter().all(|standing| standing.state < State::Behind);
        while is_cold() && began.elapsed() < Duration::from_millis(BEAT_MS) {
            std::thread::sleep(Duration::from_millis(1));
            if !go_on() {
                return Err(Error::Closed);
            }
        }
        Ok(())
    }

    /// Starts what goes on in the background, unless it goes on: a beat every second, and the repair of what one server missed
    /// or lost. When no thread can be had, calls ask for themselves how the servers are, and a warning is logged.
    pub fn start(self: &Arc<Self>) {
        let mut beat = self.beat.lock();
        if beat.is_some() || self.fleet.only_looks() {
            return;
        }
        let (end, ended) = channel::<()>();
        let servers: Weak<Self> = Arc::downgrade(self);
        let begun: Vec<_> = self.status().iter().map(|server| (server.id, server.state)).collect();
        let run = move || {
            let mut tended = None;
            loop {
                let Some(servers) = servers.upgrade().filter(|servers| !servers.is_closed()) else { break };
                let mut news = servers.news.lock().take();
                finish(servers.fleet.beat());
                servers.watch();
                // Where changes cannot be heard of, what is near is young again and again.
                servers.fleet.trust_near(|seat| servers.watches.heard_us(seat));
                let status = servers.status();
                tell_advice(&status);
                if let Some(news) = &mut news {
                    news.tell(&servers.fleet.view().document, status, &servers.events);
                }
                let had_all = servers.fleet.view().standings().iter().all(|standing| standing.state == State::Live);
                if tended.is_none_or(|tended: Instant| tended.elapsed() >= BEAT) {
                    finish(servers.fleet.tend());
                    finish(servers.fleet.measure_near());
                    tended = Some(Instant::now());
                }
                if !had_all {
                    // Who was filled is asked first from now on.
                    finish(servers.fleet.beat());
                }
                let (document, status) = (&servers.fleet.view().document, servers.status());
                let mut news = news.unwrap_or_else(|| News::of_beginning(document, &begun, &status));
                news.tell(document, status, &servers.events);
                *servers.news.lock() = Some(news);
                // What a server missed is to be known before what is near is too old.
                let pause = servers.fleet.near().map_or(BEAT, |near| BEAT.min(near.settings().staleness / 2));
                drop(servers);
                if !matches!(ended.recv_timeout(pause), Err(RecvTimeoutError::Timeout)) {
                    break;
                }
            }
            // Calls that were under way when it was closed come to their end first.
            std::thread::sleep(BEAT / 10);
            servers.upgrade().inspect(|servers| servers.fleet.carrier().hang_up());
        };
        match begin("cache-fleet", run) {
            Ok(_) => *beat = Some(end),
            Err(error) => log::warn!("no beat in the background: {error}"),
        }
    }

    /// Has all servers watched for changes of what is near.
    fn watch(self: &Arc<Self>) {
        let servers: Weak<Self> = Arc::downgrade(self);
        let look = move || {
            let servers = servers.upgrade().filter(|servers| !servers.is_closed());
            servers.is_some_and(|servers| {
                servers.fleet.trust_near(|seat| servers.watches.heard_us(seat));
                true
            })
        };
        self.watches.follow(&self.fleet, &(Arc::new(look) as _));
    }

    /// What is known near of a key, if that is an answer: counted, and lent. With `waits`, a thread that is at it is waited for.
    #[inline]
    pub fn read_near(&self, key: Key<'_>, promote: bool, waits: bool, visit: Visit<'_>) -> Option<Found> {
        let near = self.fleet.near()?;
        if self.is_closed() || !self.fleet.reads_one() {
            return None;
        }
        match near.read(key, (promote, waits), self.fleet.now_us(), || self.fleet.now_ms(), visit) {
            Here::Value(timestamp) => Some(Ok(Some(timestamp))),
            Here::Nothing(why) => {
                if promote {
                    self.counters.miss(self.first(key), why);
                }
                Some(Ok(None))
            }
            Here::Unknown | Here::Busy => None,
        }
    }

    /// The fleet itself.
    pub const fn fleet(&self) -> &Fleet<OverWire> {
        &self.fleet
    }

    /// Each server as it is now, as far as this process knows. Asks nobody.
    pub fn status(&self) -> Vec<ServerStatus> {
        let view = self.fleet.view();
        let status = |standing: &super::view::Standing| {
            let id = standing.seat.id;
            let missed = view.missed(id).map(|(_, keys)| keys).try_fold(0, |sum: u64, keys| Some(sum.max(keys?)));
            let (run, before) = (standing.beat.run, view.standings().iter().take_while(|other| other.seat.id != id));
            let same = before.into_iter().find(|other| run != 0 && other.beat.run == run && other.state > State::Down);
            ServerStatus {
                id,
                address: view.document.address(id).unwrap_or_default().to_owned(),
                same_as: same.and_then(|same| view.document.address(same.seat.id)).map(str::to_owned),
                state: standing.state,
                health: self.fleet.carrier().health(id),
                memory: standing.beat.memory.clone(),
                missed,
                ahead_us: standing.skew_us,
            }
        };
        view.standings().iter().map(status).collect()
    }

    /// Has a server join, and says its number.
    ///
    /// # Errors
    /// [`Error::Url`], [`Error::Unreachable`] when it does not answer or is of no use, and those of [`Fleet::add_server`].
    pub fn add(&self, url: &str) -> Result<NodeId, Error> {
        let endpoint = endpoint(url)?;
        let address = endpoint.to_string();
        let unreached = |why: Unreached| Error::Unreachable { why: format!("{address}: {why}") };
        let run = self.fleet.carrier().reach(&address).map_err(unreached)?;
        let view = self.fleet.view();
        let same = view.standings().iter().find(|standing| run != 0 && standing.beat.run == run);
        if let Some(same) = same.and_then(|same| view.document.address(same.seat.id)).filter(|same| *same != address) {
            return Err(Error::Unreachable { why: format!("{address}: {}", same_as(same)) });
        }
        finish(self.fleet.add_server(&address, 1))?;
        let joined = self.status().into_iter().find(|server| server.address == address).map(|server| server.id);
        joined.ok_or_else(|| Error::Unreachable { why: format!("{address}: another process has removed it again") })
    }

    /// Has a server leave.
    ///
    /// # Errors
    /// Those of [`Fleet::remove_server`].
    pub fn remove(&self, server: NodeId) -> Result<(), Error> {
        finish(self.fleet.remove_server(server))
    }

    /// Compares what all owners of all keys hold, as long as it is to go on. Changes nothing.
    ///
    /// # Errors
    /// [`Error::Closed`], also when it was ended.
    pub fn check(&self, go_on: GoOn<'_>) -> Result<Checked, Error> {
        finish_while(self.fleet.check(), seldom(go_on)).unwrap_or(Err(Error::Closed))
    }

    /// Its locks.
    pub fn locks(&self, each: &mut dyn FnMut(&RawLock)) {
        each(self.watches.lock());
        self.fleet.near().inspect(|near| near.locks(each));
        self.services.locks(each);
        self.recent.locks(each);
        self.counters.locks(each);
        self.events.locks(each);
        each(raw(&self.beat));
        each(raw(&self.news));
    }

    /// In a forked child: the threads are the parent's.
    pub fn in_child(&self, alone: &OnlyThread) {
        self.fleet.in_child();
        self.watches.in_child();
        self.fleet.near().inspect(|near| near.in_child());
        self.services.in_child();
        self.recent.in_child(alone);
        self.events.in_child(alone);
        *self.beat.lock() = None;
    }

    /// Who is asked first for a key.
    pub(super) fn first(&self, key: Key<'_>) -> NodeId {
        self.fleet.view().owners(key.hash()).next().unwrap_or_default()
    }

    /// Counts a read, and lends what it found.
    pub(super) fn lend(
        &self,
        key: Key<'_>,
        promote: bool,
        found: Result<read::Found, Error>,
        visit: Visit<'_>,
    ) -> Found {
        let first = self.first(key);
        match found {
            Ok(read::Found::Value(record)) => {
                if promote {
                    self.counters.hit(first);
                }
                let (version, value) = (record.header.version, Value::stored(&record.value, record.header.form));
                visit(Read { known: Known::Live(version), synced: true }, BorrowedValue::Now(value));
                Ok(Some(version.timestamp))
            }
            Ok(read::Found::Nothing(why)) => {
                if promote {
                    self.counters.miss(first, why);
                }
                Ok(None)
            }
            Err(error) => {
                self.counters.unanswered(first);
                Err(error)
            }
        }
    }

    pub(super) fn wrote(
        &self,
        write: &Write<'_>,
        ended: Result<super::write::Outcome, Error>,
    ) -> Result<Outcome, Error> {
        let first = self.first(write.key);
        match ended {
            Ok(super::write::Outcome { newest, was_live, reached, .. }) => {
                self.counters.wrote(first, write.value.is_some(), newest);
                Ok(Outcome { newest, was_live, reached })
            }
            Err(error) => {
                self.counters.unanswered(first);
                Err(error)
            }
        }
    }
}
