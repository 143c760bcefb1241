//! Client-side caching: receives each server's invalidations with `CLIENT TRACKING` and applies them to the near cache.
//!
//! ```text
//!   one connection and thread per server     CLIENT TRACKING ON BCAST PREFIX shop:
//!      <- invalidate [shop:user:1]           removed from the near cache
//!      -> PING   <- PONG                     every invalidation from before the PING has arrived
//! ```
//!
//! It uses broadcast mode, because the default mode leaks the server's tracking table when processes come and go. The
//! connection is separate, so reads do not queue behind invalidations. An invalidation may therefore overtake the reply
//! to a read, which [`Near::begin_fill`] makes safe.
//!
//! A listener tracks the prefixes of one [`Scope`], and is replaced when that changes. An empty scope has no listeners.
//! The old listener runs until it has every invalidation from before the new one began, so no entry is flushed. One
//! connection cannot change its prefixes safely: the server drops the invalidations that it has not sent yet.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use arc_swap::ArcSwapOption;

use super::backend::activity::Activity;
use super::backend::{Backend, Roster, ServerState};
use super::protocol::keyspace::Keyspace;
use super::protocol::member::{Member, MemberId};
use super::protocol::transport::Transport;
use super::transport::barriers::{Barriers, Registration};
use super::transport::{RespTransport, run_of};
use crate::near::{Near, Scope};
use dcc_core::system::deferred_logs::defer_logs;
use dcc_core::system::lock::{Mutex, RawLock, raw};
use dcc_core::system::signals::spawn;
use dcc_core::system::warn_once::warn_once;
use dcc_model::hybrid_clock::steady_now_us;
use dcc_model::key::Key;
use dcc_resp::codec::{Commands, List, Reply};
use dcc_resp::wire::{ConnectionError, ErrorEffect, Server, ServerError, ServerInfo};

const LOG_TARGET: &str = "distributed_consistent_cache::remote::invalidation";

/// The wait before reconnecting a listener.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

/// How often a new listener checks whether its predecessor has caught up.
const HANDOVER_PAUSE: Duration = Duration::from_millis(10);

/// The first and the longest wait after a server refused tracking. That rarely changes, and each try may be logged on
/// the server.
const REFUSED_PAUSE: Duration = Duration::from_secs(10);
const REFUSED_PAUSE_MAX: Duration = Duration::from_secs(300);

/// The longest silence on a server that closes idle connections. Its `timeout` can be much shorter than the silence that
/// it has ended, because each invalidation starts it again. An active client's `PING`s come a little more often.
const SILENCE_AFTER_TIMEOUT_US: u64 = 1_250_000;

/// Called whenever a listener advances or fails. Returns false once the cache is closed.
type OnProgress = Arc<dyn Fn() -> bool + Send + Sync>;

/// The state that a listener thread shares with the cache.
struct Tracker {
    /// The server's address and run when the listener was started.
    address: String,
    run: u64,
    scope: Arc<Scope>,
    /// Every invalidation up to this time has arrived. 0 while some may be missing.
    tracked_us: AtomicU64,
    is_stopped: AtomicBool,
    /// The listener for the previous scope, until this one has taken over.
    predecessor: ArcSwapOption<Self>,
}

impl Tracker {
    fn stop(&self) {
        self.is_stopped.store(true, Ordering::SeqCst);
        self.stop_predecessor();
    }

    fn stop_predecessor(&self) {
        if let Some(predecessor) = self.predecessor.load_full() {
            predecessor.stop();
            self.predecessor.store(None);
        }
    }

    fn is_taking_over(&self) -> bool {
        self.predecessor.load().is_some()
    }

    /// The `tracked_us` of its predecessor, or 0.
    fn predecessor_us(&self) -> u64 {
        let predecessor = self.predecessor.load();
        predecessor
            .as_ref()
            .map_or(0, |tracker| tracker.tracked_us.load(Ordering::Acquire))
    }

    /// The time up to which it or its predecessor has received all invalidations.
    fn covered_us(&self) -> Option<u64> {
        // In this order, because the predecessor is stopped after this listener has advanced.
        let inherited_us = self.predecessor_us();
        let covered_us = inherited_us.max(self.tracked_us.load(Ordering::Acquire));
        (covered_us > 0).then_some(covered_us)
    }
}

/// The listeners of one cache.
#[derive(Default)]
pub(super) struct Trackers(Mutex<BTreeMap<MemberId, Arc<Tracker>>>);

impl Trackers {
    /// Starts a listener for each server of the backend that has none for the near cache's scope, and stops those of
    /// servers that left.
    pub(super) fn follow(&self, backend: &impl Backend<Transport = RespTransport>, on_progress: &OnProgress) {
        let Some(near) = &backend.shared().near else { return };
        let roster = backend.roster();
        let transport = backend.transport();
        let scope = near.scope_to_track();

        let _deferred = defer_logs();
        let mut trackers = self.0.lock();
        stop_unneeded(&mut trackers, &roster, &scope, transport);

        for state in roster.up() {
            let Member { member_id, address, .. } = &state.member;
            let current = trackers.get(member_id);
            if scope.is_empty() || current.is_some_and(|tracker| tracker.scope == scope || tracker.is_taking_over()) {
                continue;
            }

            let keyspace = transport.keyspace().clone();
            let target = Arc::clone(near);
            let on_push = move |push: List<'_>| apply_push(&target, &keyspace, push);
            let Some(server) = transport.listener(address, Arc::new(on_push)) else {
                continue;
            };

            let tracker = Arc::new(Tracker {
                address: transport.url_of(address),
                run: state.run,
                scope: Arc::clone(&scope),
                tracked_us: AtomicU64::new(0),
                is_stopped: AtomicBool::new(false),
                predecessor: ArcSwapOption::new(current.cloned()),
            });
            let listener = Listener {
                near: Arc::clone(near),
                tracker: Arc::clone(&tracker),
                keyspace: transport.keyspace().clone(),
                server,
                member_id: *member_id,
                barriers: Arc::clone(&transport.barriers),
                on_progress: Arc::clone(on_progress),
                activity: Arc::clone(&backend.shared().activity),
                silence_max_us: Cell::new(u64::MAX),
            };

            match spawn(format!("cache-near-{}", member_id.id), move || listener.run()) {
                Ok(_) => _ = trackers.insert(*member_id, tracker),
                Err(error) => {
                    log::warn!(target: LOG_TARGET, "cannot start the invalidation listener, so near-cache entries expire early: {error}")
                }
            }
        }

        let have_followed = trackers
            .values()
            .all(|tracker| tracker.scope == scope && !tracker.is_taking_over());
        drop(trackers);
        if have_followed {
            near.confirm_tracking();
        }
    }

    /// Tells the backend up to which time each server's invalidations have arrived.
    pub(super) fn trust_near(&self, backend: &impl Backend) {
        // Held throughout, so that of two listeners that advance at once, the less informed one is not the last.
        let trackers = self.0.lock();
        backend.trust_near(|member_id| trackers.get(&member_id)?.covered_us());
    }

    /// The lock that `fork` must hold.
    pub(super) fn lock(&self) -> &RawLock {
        raw(&self.0)
    }

    /// Forgets the parent's listener threads, in a forked child.
    pub(super) fn in_child(&self) {
        self.0.lock().clear();
    }
}

/// Stops the listeners of servers that left, and those of another scope that have nothing to hand over.
fn stop_unneeded(
    trackers: &mut BTreeMap<MemberId, Arc<Tracker>>,
    roster: &Roster,
    scope: &Scope,
    transport: &RespTransport,
) {
    trackers.retain(|member_id, tracker| {
        // A new run behind the same address is a restart or a failover. After a failover, the old listener is still
        // connected to the old primary.
        let is_same = |server: &ServerState| {
            server.member.member_id == *member_id
                && server.run == tracker.run
                && transport.url_of(&server.member.address) == tracker.address
        };
        let can_hand_over = !scope.is_empty() && tracker.covered_us().is_some() && roster.up().any(is_same);
        let stays = can_hand_over || *tracker.scope == *scope && roster.servers.iter().any(is_same);

        if !stays {
            tracker.stop();
        } else if tracker.predecessor_us() == 0 {
            tracker.stop_predecessor();
        }
        stays
    });
}

/// One listener thread.
struct Listener {
    near: Arc<Near>,
    tracker: Arc<Tracker>,
    keyspace: Keyspace,
    server: Server,
    member_id: MemberId,
    barriers: Arc<Barriers>,
    on_progress: OnProgress,
    activity: Arc<Activity>,
    /// How long it may go without a `PING`. Unlimited until the server has closed an idle connection.
    silence_max_us: Cell<u64>,
}

impl Listener {
    fn run(&self) {
        let mut refused_pause = REFUSED_PAUSE;
        while !self.tracker.is_stopped.load(Ordering::Relaxed) {
            let ended = self.enable_tracking().and_then(|connection| self.listen(&connection));
            self.tracker.tracked_us.store(0, Ordering::Release);
            if !(self.on_progress)() {
                return;
            }

            let Err(ConnectionError::Refused(error)) = ended else {
                std::thread::sleep(RETRY_PAUSE);
                continue;
            };
            // Tracking may be on already, and a server refuses to turn it on twice on one connection.
            self.server.reconnect();

            // The main connection reports a server that is loading, has become a replica or rejects the password.
            if error.kind.effect() == ErrorEffect::Transient || error.kind.is_authentication() {
                std::thread::sleep(RETRY_PAUSE);
                continue;
            }

            let server = self.server.endpoint().url();
            let expiry = self.near.settings().staleness / 2;
            warn_once(&format!(
                "{server}: CLIENT TRACKING is unavailable, so near-cache entries expire after {} s: {error}",
                expiry.as_secs_f64()
            ));

            // In steps, so that the thread ends soon after its cache.
            for _ in 0..refused_pause.as_secs() / REFUSED_PAUSE.as_secs() {
                std::thread::sleep(REFUSED_PAUSE);
                if self.tracker.is_stopped.load(Ordering::Relaxed) || !(self.on_progress)() {
                    return;
                }
            }
            refused_pause = REFUSED_PAUSE_MAX.min(2 * refused_pause);
        }
    }

    /// Turns tracking on, and returns the handshake that identifies the connection.
    fn enable_tracking(&self) -> Result<Arc<ServerInfo>, ConnectionError> {
        let mut commands = Commands::default();
        let count = 3 + 2 * self.tracker.scope.prefixes().count();
        commands
            .command(b"CLIENT", count)
            .argument(b"TRACKING")
            .argument(b"ON")
            .argument(b"BCAST");
        for prefix in self.tracker.scope.prefixes() {
            commands
                .argument(b"PREFIX")
                .argument(&self.keyspace.name_parts(prefix).concat());
        }

        let connection = self.request(&commands)?;
        if self.tracker.run != 0 && run_of(&connection) != self.tracker.run {
            // The address led to another server than the one that the client reads from.
            self.server.reconnect();
            return Err(ConnectionError::Down("the listener reached another server".into()));
        }

        // Entries read until now may have changed without an invalidation.
        if !self.wait_for_predecessor()? {
            self.near.invalidate_all();
        }
        Ok(connection)
    }

    /// Waits until the listener for the previous scope has every invalidation up to now. Returns whether it has.
    fn wait_for_predecessor(&self) -> Result<bool, ConnectionError> {
        let began_us = steady_now_us();
        let deadline = Instant::now() + self.near.settings().staleness;

        while (1..=began_us).contains(&self.tracker.predecessor_us()) && Instant::now() < deadline {
            self.server.listen(Instant::now() + HANDOVER_PAUSE)?;
        }
        Ok(self.tracker.predecessor_us() > began_us)
    }

    /// Receives invalidations until the connection is replaced, the server leaves or the cache is closed.
    fn listen(&self, connection: &Arc<ServerInfo>) -> Result<(), ConnectionError> {
        let mut ping = Commands::default();
        ping.command(b"PING", 0);
        let pause = self.near.settings().staleness / 4;
        let pause = pause.clamp(Duration::from_millis(10), Duration::from_millis(500));
        let _registration = self.offer_barrier(connection, pause);

        loop {
            let sent_us = steady_now_us();
            if !Arc::ptr_eq(&self.request(&ping)?, connection) {
                return Ok(());
            }

            self.tracker.tracked_us.store(sent_us, Ordering::Release);
            self.tracker.stop_predecessor();
            if !self.report_progress() {
                return Ok(());
            }
            self.server.listen(Instant::now() + pause)?;
            self.listen_until_overdue(connection, pause)?;
        }
    }

    /// Receives invalidations for as long as the `PING`s of heartbeats and calls are answered, or the client is idle.
    fn listen_until_overdue(&self, connection: &Arc<ServerInfo>, step: Duration) -> Result<(), ConnectionError> {
        let staleness = self.near.settings().staleness;
        let silent_us = || steady_now_us().saturating_sub(self.tracker.tracked_us.load(Ordering::Acquire));
        let skips_ping = || self.activity.skips_ping(silent_us(), staleness) && silent_us() < self.silence_max_us.get();
        let is_same_connection = || self.server.facts().is_some_and(|facts| Arc::ptr_eq(&facts, connection));

        while skips_ping() && is_same_connection() && self.report_progress() {
            if let Err(error) = self.server.listen(Instant::now() + step) {
                // A server's `timeout` counts whole seconds.
                if self.activity.is_idle() && silent_us() > 1_000_000 {
                    self.silence_max_us.set(SILENCE_AFTER_TIMEOUT_US.min(silent_us() / 2));
                }
                return Err(error);
            }
        }
        Ok(())
    }

    /// Lets the cache review its trust in the near cache. Returns whether this listener is still needed.
    fn report_progress(&self) -> bool {
        (self.on_progress)() && !self.tracker.is_stopped.load(Ordering::Relaxed)
    }

    /// Lets heartbeats and calls send their own `PING` on this connection, while it tracks the near cache's scope.
    fn offer_barrier(&self, connection: &Arc<ServerInfo>, pause: Duration) -> Option<Registration<'_>> {
        let tracker = Arc::clone(&self.tracker);
        let is_current = move || !tracker.is_stopped.load(Ordering::Relaxed);

        // A call's `PING` stands in for one that the listener has left out.
        let tracker = Arc::clone(&self.tracker);
        let on_progress = Arc::clone(&self.on_progress);
        let on_pass = move |sent_us: u64| {
            let is_overdue = |tracked_us| Duration::from_micros(sent_us.saturating_sub(tracked_us)) > pause / 2;
            let advance = |tracked_us| (tracked_us > 0 && is_overdue(tracked_us)).then_some(sent_us);
            let advanced = tracker
                .tracked_us
                .try_update(Ordering::AcqRel, Ordering::Acquire, advance);
            if advanced.is_ok() {
                on_progress();
            }
        };

        self.barriers
            .register(self.member_id, &self.server, connection, is_current, on_pass)
    }

    /// Sends a command, waits for its reply, and returns the handshake of the connection that carried it.
    fn request(&self, commands: &Commands) -> Result<Arc<ServerInfo>, ConnectionError> {
        let timeout = self.near.settings().staleness / 2;
        let sent = self.server.send_with_timeout(commands, timeout)?;
        let connection = Arc::clone(sent.facts());

        let mut refused = None;
        self.server.wait(sent, &mut |_, reply| {
            if let Reply::Error(error) = reply {
                // A server that cannot write answers PING with that error, but still sends invalidations.
                refused = Some(ServerError::of(error)).filter(|error| error.kind.effect() != ErrorEffect::Writes);
            }
        })?;
        refused.map_or(Ok(connection), |error| Err(ConnectionError::Refused(Arc::new(error))))
    }
}

/// Applies an `invalidate` push: a list of changed keys, or null after a flush.
fn apply_push(near: &Near, keyspace: &Keyspace, mut push: List<'_>) {
    if push.next().and_then(|kind| kind.bytes()) != Some(b"invalidate") {
        return;
    }

    match push.next() {
        Some(Reply::List(changed)) => {
            let names = changed.filter_map(|name| name.bytes());
            let keys = names.clone().filter_map(|name| Key::new(keyspace.key(name)?).ok());
            for key in keys {
                near.invalidate(key);
            }

            // The library's own keys, such as leases, cost as much. They belong to no family.
            near.note_push(names.map(|name| keyspace.key(name).unwrap_or_default()));
        }
        _ => near.invalidate_all(),
    }
}
