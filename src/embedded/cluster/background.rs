//! Background threads: one runs gossip rounds, and one trains compression dictionaries.
//! ```text
//!   thread:  wait for the interval, or for shutdown  ->  one round of gossip, or one step of other work  ->  wait ..
//! ```
//! Each holds a strong reference to the cluster only during a round, so that an unused cache is dropped. Each exits
//! when the cache is closed or dropped.

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::thread::JoinHandle;
use std::time::Duration;

use super::Cluster;
use crate::runtime::Runtime;
use dcc_core::system::channel::{RecvTimeoutError, Sender, channel};
use dcc_core::system::out_of_memory;
use dcc_core::system::signals::{join, spawn};
use dcc_model::ids::NodeId;

const LOG_TARGET: &str = "distributed_consistent_cache::embedded::cluster::background";

/// The pause between two steps of training.
const TRAINING_INTERVAL: Duration = Duration::from_millis(100);

/// The callback given to [`Cluster::start_training`], kept when there is no background thread to run it.
pub(super) type Training<R> = Box<dyn Fn(&Cluster<R>) + Send + Sync>;

/// A background thread and its shutdown signal.
pub(super) struct BackgroundThread {
    /// Dropping it ends the thread's wait.
    shutdown: Sender<()>,
    thread: JoinHandle<()>,
}

impl<R: Runtime + 'static> Cluster<R> {
    /// Starts background gossip, if the configuration has an interval for it. If the thread cannot be started, a
    /// warning is logged and gossip runs only in [`Cluster::gossip`] and [`Cluster::sync`].
    pub fn start_gossip(self: &Arc<Self>) {
        let Some(interval) = self.config().interval() else {
            return;
        };
        self.spawn_periodic("gossip", interval, |cluster| {
            if cluster.pulling.load(Ordering::Relaxed) == 0 {
                cluster.round();
            }
        });
    }

    /// Schedules periodic dictionary training, one step at a time. With a gossip interval it gets its own thread, so
    /// that it delays no round. Without one, each call of [`Cluster::gossip`] and [`Cluster::sync`] runs a step. Call
    /// it once.
    pub fn start_training(self: &Arc<Self>, train_if_due: impl Fn(&Self) + Send + Sync + 'static) {
        match self.config().interval() {
            Some(_) => self.spawn_periodic("studies", TRAINING_INTERVAL, train_if_due),
            // If a callback is already set, it serves as well as this one.
            None => drop(self.train_if_due.set(Box::new(train_if_due))),
        }
    }

    /// Runs `work` repeatedly on a new thread, with `pause` between runs, until the cache is closed or dropped. Closing
    /// waits for the current run. If the thread cannot be started, a warning is logged and `work` never runs.
    fn spawn_periodic(self: &Arc<Self>, name: &str, pause: Duration, work: impl Fn(&Self) + Send + 'static) {
        let (shutdown, shutdown_signal) = channel();
        let cluster = Arc::downgrade(self);
        let run = move || {
            while shutdown_signal.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) {
                if !tick(&cluster, &work) {
                    break;
                }
            }
        };

        match spawn(format!("cache-{name}"), run) {
            Ok(thread) => {
                self.background.lock().push(BackgroundThread { shutdown, thread });
                // A thread that ticks this often keeps the time current for all nodes.
                if pause <= TRAINING_INTERVAL {
                    self.has_no_ticker.store(false, Ordering::Relaxed);
                }
            }
            Err(error) => log::warn!(target: LOG_TARGET, "cannot start the background thread for {name}: {error}"),
        }
    }
}

impl<R: Runtime> Cluster<R> {
    /// Runs one tick of the gossip thread on the calling thread. For tests.
    #[doc(hidden)]
    pub fn run_background_tick(&self) {
        self.update_time();
        self.round();
    }

    /// Runs one training step, if no background thread does the training.
    pub(super) fn train_if_due(&self) {
        if let Some(train_if_due) = self.train_if_due.get() {
            train_if_due(self);
        }
    }

    /// Closes the cache, and waits for its services and for background work in progress. Gossip stops, and every later
    /// call fails with [`Error::Closed`](dcc_model::error::Error::Closed).
    pub fn close(&self) {
        for thread in self.signal_shutdown() {
            join(thread);
        }
        self.services.stop();

        // Free the memory now, even if references to the cache remain.
        let nodes: Vec<NodeId> = self.view().members().map(|member| member.peer.node).collect();
        for node in nodes {
            self.stop(node);
        }
        out_of_memory::release_freed_memory();
    }

    /// Like [`Cluster::close`], but does not wait for the background threads.
    pub fn close_soon(&self) {
        drop(self.signal_shutdown());
        self.services.stop();
    }

    /// Signals all threads to stop, before any is joined.
    fn signal_shutdown(&self) -> Vec<JoinHandle<()>> {
        self.closed.store(true, Ordering::SeqCst);
        self.events.close();

        let background = std::mem::take(&mut *self.background.lock());
        let mut threads = Vec::new();
        for BackgroundThread { shutdown, thread } in background {
            drop(shutdown);
            threads.push(thread);
        }
        threads
    }
}

/// Runs `work` once; false when the cluster is dropped or closed.
fn tick<R: Runtime>(cluster: &Weak<Cluster<R>>, work: &impl Fn(&Cluster<R>)) -> bool {
    let Some(cluster) = cluster.upgrade() else { return false };
    cluster.update_time();
    work(&cluster);
    !cluster.is_closed()
}

impl<R: Runtime> Drop for Cluster<R> {
    fn drop(&mut self) {
        self.close();
    }
}
