//! The background thread of a cache on servers: heartbeats, recovery, lease renewal, repair, advice and events. One per
//! cache and process.
//!
//! Invariant: a repair delays heartbeats, retries and renewals by one of its round trips at most.

use std::cell::{Cell, RefCell};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use super::backend::{Backend, activity};
use super::engine::Servers;
use super::near::cpu_us;
use super::protocol::member::State;
use super::protocol::monitoring::Monitoring;
use super::protocol::transport::Transport;
use super::reports::events::ServerEvents;
use super::reports::status::log_advice;
use dcc_core::system::block_on::{block_on, block_on_while};
use dcc_core::system::channel::{Receiver, RecvTimeoutError, channel};
use dcc_core::system::signals::spawn;
use dcc_model::ids::NodeId;

const LOG_TARGET: &str = "distributed_consistent_cache::remote::background";

/// The shortest time between two heartbeats when failing calls ask for early ones.
pub const EARLY_HEARTBEAT: Duration = Duration::from_millis(200);

/// How often a fleet's touches are sent. A server's LRU clock counts seconds, and each message costs it as much as a
/// read.
const TOUCH_EVERY: Duration = Duration::from_millis(250);

const AUDIT_EVERY: Duration = Duration::from_secs(3);

/// After `close`, calls in flight have this long to finish before the connections are dropped.
const CLOSE_GRACE: Duration = Duration::from_millis(100);

impl Servers {
    /// Starts the background thread unless it is running. If no thread can be started, a warning is logged and calls
    /// send heartbeats themselves.
    pub fn start(self: &Arc<Self>) {
        let initial: Vec<_> = self.status().iter().map(|server| (server.id, server.state)).collect();
        let mut background = self.backend().shared().background.lock();
        if background.is_some() || self.backend().shared().settings.read_only {
            return;
        }

        let (wake, woken) = channel();
        let servers = Arc::downgrade(self);
        match spawn("cache-fleet", move || run(&servers, &initial, &woken)) {
            Ok(_) => *background = Some(wake),
            Err(error) => {
                drop(background);
                log::warn!(target: LOG_TARGET, "cannot start the heartbeat thread, so calls send heartbeats themselves: {error}")
            }
        }
    }

    /// Runs one round of background work on the calling thread, with repair and audit even if they are not due. For tests.
    #[doc(hidden)]
    pub fn run_background_tick(self: &Arc<Self>) {
        if self.backend().shared().settings.read_only {
            return;
        }

        let _turn = self.tick_turn.lock();
        self.backend().note_call();
        self.backend().shared().activity.request_checks();
        let states: Vec<_> = self.status().iter().map(|server| (server.id, server.state)).collect();
        self.tick(&states, &mut None, &mut Instant::now());
        block_on(self.audit());
    }

    /// One round of background work. `initial` holds the servers' states when the thread was started.
    fn tick(self: &Arc<Self>, initial: &[(NodeId, State)], last_repair_us: &mut Option<u64>, last_audit: &mut Instant) {
        let backend = self.backend();
        let reported = RefCell::new(self.reported.lock().take());
        let last_upkeep = Cell::new(None);
        let listen = || {
            backend.transport().recheck_addresses();
            self.track_invalidations();
            // Also flushes the near cache periodically where no invalidations arrive.
            self.trust_near();
        };
        let report = || {
            self.ensure_audited();
            let status = self.status();
            log_advice(&status);
            if let Some(reported) = &mut *reported.borrow_mut() {
                reported.report(&backend.roster(), status, &self.events);
            }
            last_upkeep.set(Some(Instant::now()));
        };

        // A repair can take minutes. After `close`, another client takes it over when the lease has expired.
        let is_open = || !backend.shared().is_closed();
        let between_round_trips = || {
            if is_open() && last_upkeep.get().is_some_and(|ended| self.is_upkeep_due(ended)) {
                block_on_while(self.client.upkeep(listen), is_open);
                block_on_while(self.publish_if_due(), is_open);
                report();
            }
            is_open()
        };
        if block_on_while(self.client.tick(last_repair_us, listen, report), between_round_trips).is_none() {
            return;
        }

        self.review_given_servers();
        self.measure_server_load();
        if last_audit.elapsed() >= AUDIT_EVERY && !backend.shared().activity.skips_checks() {
            block_on(self.audit());
            backend.transport().check_addresses();
            *last_audit = Instant::now();
        }
        block_on(self.publish_if_due());

        let roster = backend.roster();
        let status = self.status();
        let mut reported = reported
            .take()
            .unwrap_or_else(|| ServerEvents::new(&roster, initial, &status));
        reported.report(&roster, status, &self.events);
        *self.reported.lock() = Some(reported);
    }

    /// Whether a tick would begin now if the last one had `ended` without a repair.
    fn is_upkeep_due(&self, ended: Instant) -> bool {
        let backend = self.backend();
        let is_requested = || backend.shared().take_heartbeat_request();
        ended.elapsed() >= heartbeat_period(backend) || ended.elapsed() >= EARLY_HEARTBEAT && is_requested()
    }

    /// Tells the near cache how busy the servers are, while it receives many pushes.
    fn measure_server_load(&self) {
        let Some(near) = self.near().filter(|near| near.needs_server_cpu()) else {
            return;
        };
        let roster = self.backend().roster();
        let requests = roster.up().map(|server| (server.id(), Monitoring::Info("cpu")));
        let replies = block_on(self.monitor(requests.collect(), true));

        let readings = roster.up().zip(replies).filter_map(|(server, words)| {
            let info = words?.concat();
            Some((server.id(), cpu_us(&String::from_utf8_lossy(&info))?))
        });
        near.note_server_cpu(readings.collect(), self.backend().now_us());
    }

    /// Starts a listener for each server that has none for the near cache's scope.
    fn track_invalidations(self: &Arc<Self>) {
        let servers = Arc::downgrade(self);
        let on_progress = move || {
            let Some(servers) = open(&servers) else { return false };
            servers.trust_near();
            true
        };
        self.trackers.follow(self.backend(), &(Arc::new(on_progress) as _));
    }

    fn trust_near(&self) {
        self.trackers.trust_near(self.backend());
    }
}

/// The cache, unless it was closed or dropped.
fn open(servers: &Weak<Servers>) -> Option<Arc<Servers>> {
    servers
        .upgrade()
        .filter(|servers| !servers.backend().shared().is_closed())
}

/// The longest pause between two heartbeats.
fn heartbeat_period(backend: &impl Backend) -> Duration {
    activity::heartbeat_period(backend.shared().settings.near.map(|near| near.staleness))
}

/// The pause from now until the next heartbeat.
pub fn heartbeat_pause(backend: &impl Backend) -> Duration {
    let shared = backend.shared();
    let period = heartbeat_period(backend);
    let period_us = u64::try_from(period.as_micros()).unwrap_or(u64::MAX);
    let pause_us = shared.activity.until_group_heartbeat_us(backend.time_us(), period_us);
    Duration::from_micros(pause_us).max(EARLY_HEARTBEAT).min(period)
}

/// Waits for a wake-up until the next heartbeat is due. Meanwhile it sends the touches of a fleet that may evict.
fn wait_and_touch(weak: &Weak<Servers>, woken: &Receiver<()>, until: Instant) -> Result<(), RecvTimeoutError> {
    let left = || until.saturating_duration_since(Instant::now());
    let has_touches = || open(weak).is_some_and(|servers| servers.backend().shared().recency.covers_replicas());

    while left() > TOUCH_EVERY && has_touches() {
        match woken.recv_timeout(TOUCH_EVERY) {
            Err(RecvTimeoutError::Timeout) => {}
            other => return other,
        }
        if let Some(servers) = open(weak) {
            block_on(servers.client.send_touches());
        }
    }
    woken.recv_timeout(left())
}

fn run(weak: &Weak<Servers>, initial: &[(NodeId, State)], woken: &Receiver<()>) {
    let mut last_repair_us = None;
    let mut last_audit = Instant::now();
    while let Some(servers) = open(weak) {
        // One tick serves all the wake-ups from the time of a repair.
        while woken.recv_timeout(Duration::ZERO).is_ok() {}
        let turn = servers.tick_turn.lock();
        servers.tick(initial, &mut last_repair_us, &mut last_audit);
        drop(turn);

        let ticked = Instant::now();
        let pause = heartbeat_pause(servers.backend());
        drop(servers);
        match wait_and_touch(weak, woken, ticked + pause) {
            Ok(()) => std::thread::sleep(EARLY_HEARTBEAT.min(pause).saturating_sub(ticked.elapsed())),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => break,
        }
    }

    std::thread::sleep(CLOSE_GRACE);
    if let Some(servers) = weak.upgrade() {
        servers.backend().transport().set_members(&[]);
    }
}
