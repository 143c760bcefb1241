//! `Servers`: a cache on Valkey or Redis servers, shared by all threads of a process.
//!
//! It holds the client, which has every operation on keys, and what a process adds to it: events, reports and
//! background threads.
//!
//! Invariant: a forked child continues with its own connections and threads, and closing waits only for pending
//! invalidations and touches.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;

use super::backend::fresh::Freshness;
use super::backend::{Backend, ServerState};
use super::client::Client;
use super::client::check::Checked;
use super::reports::events::ServerEvents;
use super::reports::publisher::{Publisher, Reporting};
use super::reports::shared_hosts::servers_at_risk;
pub use super::reports::status::ServerStatus;
use super::selection::SelectedBackend;
use super::tracking::Trackers;
use crate::near::Near;
use dcc_core::observe::gauge_cache::GaugeCache;
use dcc_core::observe::services::Services;
use dcc_core::store::{ShouldContinue, throttled};
use dcc_core::system::block_on::{block_on, block_on_while};
use dcc_core::system::lock::{Mutex, OnlyThread, RawLock, raw, reset_dataless};
use dcc_core::telemetry::events::Events;
use dcc_core::telemetry::profile::Profile;
use dcc_model::dictionary::Dictionary;
use dcc_model::error::Error;
use dcc_model::ids::NodeId;
pub use dcc_resp::wire::Health;
use dcc_resp::wire::Target;

/// A cache on Valkey or Redis servers. Any number of threads may share it.
pub struct Servers {
    /// Has every operation on keys.
    pub client: Client<SelectedBackend>,
    targets: Vec<Target>,
    pub(super) events: Arc<Events>,
    pub(super) recent: GaugeCache,
    pub(super) services: Services,
    pub(super) trackers: Trackers,
    pub(super) audits: ArcSwap<Vec<Audit>>,
    /// The evictions of each server, also of those that have left.
    pub(super) evictions: ArcSwap<BTreeMap<NodeId, Evictions>>,
    /// How many values each server held at the last count of keys.
    pub(super) entries: ArcSwap<Vec<(NodeId, u64)>>,
    pub(super) publisher: Publisher,
    pub(super) expectations: Expectations,
    /// The current warnings about settings that differ from the fleet's.
    pub(super) disagreements: ArcSwap<Vec<String>>,
    /// The compression dictionaries of a snapshot that is being restored.
    pub(super) snapshot_dictionaries: ArcSwap<Vec<Dictionary>>,
    /// The server states that were last reported as events. A forked child continues from them.
    pub(super) reported: Mutex<Option<ServerEvents>>,
    /// Held during a background tick, so that one run by a test does not overlap the thread's. A fork does not wait for it.
    pub(super) tick_turn: Mutex<()>,
}

impl Servers {
    pub(super) fn new(
        backend: SelectedBackend,
        targets: Vec<Target>,
        default_ttl: Option<Duration>,
        reporting: Option<Reporting>,
    ) -> Self {
        Self {
            client: Client {
                default_ttl,
                profile: Profile::new(reporting.is_some()),
                ..Client::new(backend)
            },
            targets,
            events: Arc::default(),
            recent: GaugeCache::default(),
            services: Services::default(),
            trackers: Trackers::default(),
            audits: ArcSwap::default(),
            evictions: ArcSwap::default(),
            entries: ArcSwap::default(),
            publisher: Publisher::new(reporting),
            expectations: Expectations::default(),
            disagreements: ArcSwap::default(),
            snapshot_dictionaries: ArcSwap::default(),
            reported: Mutex::new(None),
            tick_turn: Mutex::new(()),
        }
    }

    #[inline]
    pub(super) const fn backend(&self) -> &SelectedBackend {
        &self.client.backend
    }

    /// Whether the servers place keys by hash slot: a Cluster, or a proxy that enforces slots. False until one has
    /// answered.
    #[inline]
    pub fn has_slots(&self) -> bool {
        self.backend().transport().enforces_slots()
    }

    /// What the cache's URLs name.
    pub fn targets(&self) -> &[Target] {
        &self.targets
    }

    /// Whether the servers are a Cluster, or several were given and none has answered yet.
    pub fn may_be_cluster(&self) -> bool {
        self.backend().may_be_cluster()
    }

    /// The near cache, if it is enabled.
    #[inline]
    pub fn near(&self) -> Option<&Near> {
        self.client.near().map(|near| &**near)
    }

    /// The state of fresh requests.
    #[inline]
    pub fn freshness(&self) -> &Arc<Freshness> {
        &self.backend().shared().freshness
    }

    /// This process's monotonic time in microseconds.
    #[inline]
    pub fn now_us(&self) -> u64 {
        self.backend().now_us()
    }

    /// Converts a time from [`Servers::now_us`] to the milliseconds by which TTLs are measured.
    #[inline]
    pub fn lifetime_ms(&self, now_us: u64) -> u64 {
        self.backend().shared().clock.lifetime_ms(now_us)
    }

    /// Whether the clients replicate the entries, over independent servers.
    #[inline]
    pub fn is_fleet(&self) -> bool {
        self.backend().is_fleet()
    }

    /// The TTL of values that are put without one.
    pub const fn default_ttl(&self) -> Option<Duration> {
        self.client.default_ttl
    }

    /// Each server's state, as this process last saw it. Sends nothing.
    pub fn status(&self) -> Vec<ServerStatus> {
        let roster = self.backend().roster();
        let evictions = self.evictions.load();
        let evictions_of = |server| evictions.get(&server).map(|evictions| evictions.reported);
        let at_risk = servers_at_risk(self.backend(), &roster);

        let status = |server: &ServerState| ServerStatus {
            findings: self.findings(server, at_risk.contains(server.id())),
            evictions: evictions_of(server.id()),
            ..self.backend().status(&roster, server)
        };
        roster.servers.iter().map(status).collect()
    }

    /// [`Servers::status`] for the application. It counts as a call, so a caller that polls sees every routine check.
    pub fn watch_status(&self) -> Vec<ServerStatus> {
        self.backend().note_call();
        self.status()
    }

    /// Compares the replicas of all keys. Changes nothing.
    ///
    /// # Errors
    /// [`Error::Closed`], also if `should_continue` stopped it.
    pub fn check(&self, should_continue: ShouldContinue<'_>) -> Result<Checked, Error> {
        block_on_while(self.client.check(), throttled(should_continue)).unwrap_or(Err(Error::Closed))
    }

    /// The progress of the running check or repair, from 0 to 1.
    pub fn progress(&self) -> f64 {
        self.backend().shared().counts.progress()
    }

    /// Starts or ends a simulated outage of all servers, for users' tests. Returns whether there was one before.
    pub fn cut_off(&self, is_cut_off: bool) -> bool {
        let [deployment, fleet] = self.backend().transports();
        let was_cut_off = deployment.cut_off(is_cut_off) | fleet.cut_off(is_cut_off);
        block_on(self.backend().heartbeat());

        // Users' tests expect their entries back at once.
        block_on(self.client.recover());
        self.backend().shared().history.end_quarantines();
        self.backend().shared().flush_near();
        was_cut_off
    }

    /// Retries pending invalidations for a few seconds at most, before the process ends or the cache is closed. Those
    /// count from `began_us`, a time from [`Servers::now_us`].
    pub fn deliver_pending(&self, began_us: u64) {
        block_on(self.client.deliver_pending(began_us));
    }

    /// Calls `each` with every lock, so that `fork` can hold them all.
    pub fn locks(&self, each: &mut dyn FnMut(&RawLock)) {
        each(self.trackers.lock());
        each(self.backend().lock());
        if let Some(near) = self.near() {
            near.locks(each);
        }
        each(self.backend().shared().recency.lock());

        self.services.locks(each);
        self.recent.locks(each);
        self.client.counters.locks(each);
        self.events.locks(each);
        each(raw(&self.backend().shared().background));
        each(raw(&self.reported));
        each(self.client.profile.lock());

        let shared = self.backend().shared();
        each(shared.journal.lock());
        each(shared.history.lock());
        each(shared.epoch.lock());
        each(shared.leases.lock());
        each(shared.holds.lock());
        each(shared.recency.second_touches.lock());
    }

    /// Drops what refers to the parent's threads, in a forked child.
    pub fn in_child(&self, only_thread: &OnlyThread) {
        self.backend().in_child();
        self.trackers.in_child();
        self.backend().shared().leases.in_child();
        self.backend().shared().holds.in_child();

        // The parent waits for its own invalidations when it ends.
        self.backend().shared().journal.give_up();
        // The parent's request would keep this process from waking its own thread.
        self.backend().shared().take_heartbeat_request();

        if let Some(near) = self.near() {
            near.in_child();
        }
        // The parent sends these touches.
        self.backend().shared().recency.take(usize::MAX);

        self.client.profile.in_child(self.client.near_hits());
        self.publisher.in_child();
        self.services.in_child();
        self.recent.in_child(only_thread);
        self.events.in_child(only_thread);
        reset_dataless(&self.tick_turn, only_thread);
        *self.backend().shared().background.lock() = None;
    }
}

/// Which of a client's settings should match the fleet's.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Expectations {
    /// False for a command-line tool, which may be given the URL of any one member.
    pub(super) is_application: bool,
    /// The client has asked for a number of replicas other than the default.
    pub(super) has_replicas: bool,
}

/// How many keys a server has evicted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Evictions {
    /// Its last answer, which counts from its start.
    pub(super) reported: u64,
    /// The sum over its restarts.
    pub(super) total: u64,
}

/// What the last check found out about a server.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Audit {
    pub(super) server: NodeId,
    /// `maxmemory-clients` is 0. `Some(false)` also if it cannot be read, so that it is not asked for again.
    pub(super) lacks_client_limit: Option<bool>,
    /// Its ACL rule denies `RESTORE`. `Some(false)` also if the check is refused, so that it is not repeated.
    pub(super) lacks_restore: Option<bool>,
    pub(super) keys_without_ttl: u64,
}
