//! Detects that a server may hold stale records: after a restart, a failover, or an outage during which invalidations
//! failed. Backends feed it from their heartbeats, before they use a server.
//!
//! Every client then repeats its own invalidations (`journal.rs`). It cannot know when the other clients have done so.
//! It therefore *quarantines* the server for as long as they need: older computed results are misses, and reads of
//! older stored values wait. Those reads do not wait if the server was only unreachable, and has kept its data.
//!
//! | file | job |
//! |---|---|
//! | `server.rs` | what is remembered of each server |
//! | `failover.rs` | what a promoted server has inherited |
//! | `loss.rs` | whether a server has lost writes, and since when |
//! | `suspects.rs` | which records may not be read yet |

mod failover;
mod loss;
mod server;
mod suspects;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use self::loss::DataLoss;
use self::server::{ServerHistory, store_observation};
pub(crate) use self::suspects::UnverifiedServer;
use super::observation::Observation;
use super::quarantine::{ClockReading, Quarantine};
use crate::protocol::durability::Checkpoint;
use crate::protocol::request::MetadataKey;
use dcc_core::system::lock::{Mutex, RawLock, raw};
use dcc_model::ids::NodeId;

/// An invalidation that is delayed by less than this still arrives within the staleness bound of two seconds.
const TOLERATED_US: u64 = 1_500_000;

/// When a slot migration gives a server another metadata key, clients have this long to store the epoch in it. Until
/// then, the missing epoch is no sign of an eviction.
const METADATA_MOVE_US: u64 = 4_000_000;

#[derive(Default)]
struct HistoryState {
    known: BTreeMap<Arc<str>, ServerHistory>,
    first_us: Option<u64>,
    quarantined: Vec<Quarantine>,
    unverified: BTreeMap<NodeId, UnverifiedServer>,
}

impl HistoryState {
    fn last_of(&self, server: NodeId) -> Option<&ServerHistory> {
        self.known
            .values()
            .filter(|known| known.last.server == server)
            .max_by_key(|known| known.last.sent_us)
    }
}

/// What one client knows of its servers' histories.
#[derive(Default)]
pub struct History {
    servers: Mutex<HistoryState>,
    /// No record is suspect from this time on. Lets reads skip the lock.
    suspect_until_us: AtomicU64,
}

impl History {
    fn change<R>(&self, change: impl FnOnce(&mut HistoryState) -> R) -> R {
        let mut servers = self.servers.lock();
        let result = change(&mut servers);

        let until_us = if servers.unverified.is_empty() {
            let ends = servers.quarantined.iter().map(|quarantine| quarantine.period.until_us);
            ends.max().unwrap_or(0)
        } else {
            u64::MAX
        };
        self.suspect_until_us.store(until_us, Ordering::Release);
        result
    }

    /// Records that a heartbeat to this server failed.
    pub fn note_failure(&self, name: &str) {
        self.note_failure_after(name, 0);
    }

    /// Like [`History::note_failure`], but the server still answered a call at `answered_us`. So its outage began no
    /// earlier than that.
    pub(crate) fn note_failure_after(&self, name: &str, answered_us: u64) {
        if let Some(known) = self.servers.lock().known.get_mut(name) {
            known.outage_since_us.get_or_insert(known.last.sent_us.max(answered_us));
        }
    }

    /// Records a heartbeat, and quarantines the server if necessary.
    /// With `verifies`, a server that is new or has changed is not read until [`History::verified`] is called.
    pub fn observe(&self, current: &Observation, time: ClockReading, verifies: bool) -> Option<DataLoss> {
        let now_us = time.monotonic_us;

        self.change(|servers| {
            let known = servers.known.get(&current.name);
            if known.is_some_and(|known| known.last.sent_us > current.sent_us) {
                return None;
            }

            let is_new = known.is_none();
            let has_changed = servers.has_changed(current);
            let is_empty = current.is_empty();
            let is_harmless = current.is_covered || is_empty && (has_changed || is_new);

            let loss = servers.loss(current, has_changed, is_harmless);
            let quarantine = servers.new_quarantine(current, time, has_changed, is_harmless);

            servers.update_quarantines(current, now_us, quarantine);
            if verifies && (is_new || has_changed) {
                servers.require_verification(current, has_changed, is_harmless);
            }
            store_observation(servers, current, time.server_us.wrapping_sub(now_us), has_changed);
            loss
        })
    }

    /// How many replicas a server had at its last heartbeat.
    pub(crate) fn replicas_of(&self, server: NodeId) -> u64 {
        let servers = self.servers.lock();
        let replication = servers.last_of(server).and_then(|known| known.last.replication);
        replication.map_or(0, |replication| replication.replicas)
    }

    /// Since when a server that has replicated before is known to have no replica.
    pub(crate) fn alone_since_us(&self, server: NodeId) -> Option<u64> {
        self.servers.lock().last_of(server)?.alone_since_us
    }

    /// Whether this client should advance a server's watermark. True once after each heartbeat that found it unchanged.
    ///
    /// This is only for a server that refuses `INFO`. If it goes back to an older snapshot, clients notice because its
    /// watermark falls, say from 50 to 48. A watermark that stood still would be the same in the snapshot.
    pub(crate) fn take_idle_watermark(&self, server: NodeId) -> bool {
        let mut servers = self.servers.lock();
        let mut without_info = servers
            .known
            .values_mut()
            .filter(|known| known.last.server == server && known.last.lacks_history_info());
        without_info.any(|known| std::mem::take(&mut known.is_watermark_idle))
    }

    /// The checkpoint to send to a server now, if this client's write at `written_us` needs one.
    pub(crate) fn take_due_checkpoint(
        &self,
        server: NodeId,
        written_us: u64,
        random: impl FnOnce() -> u64,
    ) -> Option<(MetadataKey, Checkpoint)> {
        let mut servers = self.servers.lock();
        let name = Arc::clone(&servers.last_of(server)?.last.name);
        let known = servers.known.get_mut(&name)?;
        let checkpoint = known.checkpoints.take_due(&known.last, written_us, random)?;
        Some((known.last.metadata?, checkpoint))
    }

    /// Whether a migration has just given a server another metadata key, which has no epoch yet. Call it before
    /// [`History::observe`].
    pub(crate) fn has_new_metadata_key(&self, current: &Observation) -> bool {
        let servers = self.servers.lock();
        let location = servers.known.get(&current.name).and_then(|known| known.epoch_location);
        let has_moved = |(key, seen_us)| Some(key) != current.metadata && current.sent_us < seen_us + METADATA_MOVE_US;
        location.is_some_and(has_moved) && !servers.has_changed(current)
    }

    /// Whether a heartbeat has read any server's epoch.
    pub(crate) fn has_read_epoch(&self) -> bool {
        self.servers.lock().known.values().any(|known| known.has_shown_epoch)
    }

    /// The lock that `fork` must hold.
    pub fn lock(&self) -> &RawLock {
        raw(&self.servers)
    }
}
