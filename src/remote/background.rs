//! The background thread of a cache on servers: heartbeats, recovery, lease renewal, repair, advice and events. One per cache and process.

use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use super::backend::{Backend, HEARTBEAT_MS, Settings};
use super::engine::Servers;
use super::events::ServerEvents;
use super::protocol::member::State;
use super::status::log_advice;
use crate::model::ids::NodeId;
use crate::system::block_on::block_on;
use crate::system::signals::begin;

const HEARTBEAT: Duration = Duration::from_millis(HEARTBEAT_MS);

/// The shortest time between two heartbeats when failing calls ask for early ones.
pub(crate) const EARLY_HEARTBEAT: Duration = Duration::from_millis(200);

const AUDIT_EVERY: Duration = Duration::from_secs(3);

/// After `close`, calls in flight have this long to finish before the connections are dropped.
const CLOSE_GRACE: Duration = Duration::from_millis(100);

impl Servers {
    /// Starts the background thread unless it is running. If no thread can be started, a warning is logged and calls send
    /// heartbeats themselves.
    pub fn start(self: &Arc<Self>) {
        let initial: Vec<_> = self.status().iter().map(|server| (server.id, server.state)).collect();
        let mut background = self.backend().shared().background.lock();
        if background.is_some() || self.backend().shared().settings.read_only {
            return;
        }
        let (wake, woken) = channel();
        let servers = Arc::downgrade(self);
        match begin("cache-fleet", move || run(&servers, &initial, &woken)) {
            Ok(_) => *background = Some(wake),
            Err(error) => log::warn!("cannot start the heartbeat thread, so calls send heartbeats themselves: {error}"),
        }
    }

    /// One round of background work. `initial` holds the servers' states when the thread was started.
    fn tick(self: &Arc<Self>, initial: &[(NodeId, State)], (last_repair, last_audit): &mut (Option<Instant>, Instant)) {
        let backend = self.backend();
        let mut reported = self.reported.lock().take();
        block_on(backend.heartbeat());
        block_on(self.client.recover());
        self.track_invalidations();
        // Also flushes the near cache periodically where no invalidations arrive.
        self.trust_near();
        block_on(self.client.renew_fills());
        block_on(self.client.send_touches());
        let status = self.status();
        log_advice(&status);
        let were_all_in_sync = status.iter().all(|server| server.state == State::Live);
        let is_recovering = backend.shared().history.has_suspects(backend.now_us());
        if let Some(reported) = &mut reported {
            reported.report(&backend.roster(), status, &self.events);
        }
        // A server that has just come back may lack the latest clear.
        if last_repair.is_none_or(|at| at.elapsed() >= HEARTBEAT) || is_recovering && !backend.is_fleet() {
            block_on(backend.repair_tick());
            block_on(self.client.measure_near());
            *last_repair = Some(Instant::now());
        }
        if last_audit.elapsed() >= AUDIT_EVERY {
            block_on(self.audit());
            *last_audit = Instant::now();
        }
        block_on(self.publish_if_due());
        if !were_all_in_sync && backend.is_fleet() {
            // Start using a repaired server now, not a second later.
            block_on(backend.heartbeat());
        }
        let (roster, status) = (backend.roster(), self.status());
        let mut reported = reported.unwrap_or_else(|| ServerEvents::new(&roster, initial, &status));
        reported.report(&roster, status, &self.events);
        *self.reported.lock() = Some(reported);
    }

    /// Starts a listener for each server that has none.
    fn track_invalidations(self: &Arc<Self>) {
        let servers = Arc::downgrade(self);
        let on_progress = move || open(&servers).inspect(|servers| servers.trust_near()).is_some();
        self.trackers.follow(self.backend(), &(Arc::new(on_progress) as _));
    }

    fn trust_near(&self) {
        self.backend().trust_near(|member_id| self.trackers.tracked_us(member_id));
    }
}

/// The cache, unless it was closed or dropped.
fn open(servers: &Weak<Servers>) -> Option<Arc<Servers>> {
    servers.upgrade().filter(|servers| !servers.backend().shared().is_closed())
}

/// The pause between two heartbeats. A lagging server must be noticed before near-cache entries exceed their staleness bound.
pub(crate) fn heartbeat_pause(settings: &Settings) -> Duration {
    settings.near.map_or(HEARTBEAT, |near| HEARTBEAT.min(near.staleness / 2))
}

fn run(weak: &Weak<Servers>, initial: &[(NodeId, State)], woken: &Receiver<()>) {
    let mut last_runs = (None, Instant::now());
    while let Some(servers) = open(weak) {
        servers.backend().shared().take_heartbeat_request();
        servers.tick(initial, &mut last_runs);
        let ticked = Instant::now();
        let (roster, shared) = (servers.backend().roster(), servers.backend().shared());
        if roster.servers.len() - roster.up().count() >= usize::from(roster.replicas) {
            // Other clients wait only briefly for this one to replay its invalidations.
            shared.request_heartbeat();
        }
        let pause = heartbeat_pause(&shared.settings);
        drop(servers);
        match woken.recv_timeout(pause) {
            Ok(()) => std::thread::sleep(EARLY_HEARTBEAT.min(pause).saturating_sub(ticked.elapsed())),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => break,
        }
    }
    std::thread::sleep(CLOSE_GRACE);
    weak.upgrade().inspect(|servers| servers.backend().transport().disconnect());
}
