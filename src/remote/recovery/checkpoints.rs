//! Checkpoints: show how much of its data a restarted server has kept. `history.rs` has one [`CheckpointLog`] a server.
//!
//! While the application writes, one client a second stores a new, higher number in the server's metadata key, in place
//! of the lowest of four. Every heartbeat reads them. A snapshot or an append-only file holds a prefix of the server's
//! writes, so a server that still has a checkpoint also has everything before it.
//!
//! A counter would not do, because other clients advance it after the restart, some before they know of it.
//!
//! Invariant: a checkpoint is sent once, and counts only for a client that saw it appear between two heartbeats to one
//! history. Any other proves nothing, and the client replays its whole journal.

use std::collections::VecDeque;

use crate::protocol::durability::Checkpoint;
use crate::recovery::observation::Observation;

/// How many checkpoints a client remembers: at least a quarter of an hour.
const KNOWN_MAX: usize = 1024;

/// The shortest time between two checkpoints: a little less than a heartbeat's.
const PAUSE_US: u64 = 900_000;

/// A random part below this keeps the checkpoints of concurrent clients apart.
const RANDOM_PART: u64 = 1 << 20;

#[derive(Clone, Copy)]
struct KnownCheckpoint {
    number: u64,
    /// It follows the writes that were acknowledged before this time of this process.
    covers_us: u64,
}

/// The checkpoints that a client has seen on one server.
#[derive(Default)]
pub(super) struct CheckpointLog {
    /// Oldest first.
    known: VecDeque<KnownCheckpoint>,
    /// The last one that this client sent. It may not have arrived.
    sent: Option<KnownCheckpoint>,
    /// No checkpoint is due before this time.
    pause_until_us: u64,
}

impl CheckpointLog {
    /// Records the checkpoint that has appeared between two heartbeats to the same history.
    pub(super) fn observe(&mut self, last: &Observation, current: &Observation) {
        let Some((before, now)) = current.epoch_reports_since(last) else {
            return;
        };
        let number = now.latest_checkpoint().number;
        if number <= before.latest_checkpoint().number {
            return;
        }

        if self.known.len() == KNOWN_MAX {
            self.known.pop_front();
        }
        self.known.push_back(KnownCheckpoint {
            number,
            covers_us: last.sent_us,
        });

        // One client's checkpoints serve all.
        if self.sent.is_none_or(|sent| sent.number != number) {
            self.pause_until_us = current.sent_us + PAUSE_US;
        }
    }

    /// The time before which the server has kept every write. `None` if it has no checkpoint that this client knows.
    pub(super) fn kept_until_us(&self, current: &Observation) -> Option<u64> {
        let stored = current.epoch?.checkpoints;
        let latest = self.known.iter().rfind(|known| stored.contains(&known.number))?;
        Some(latest.covers_us)
    }

    /// The checkpoint to send after the heartbeat `last`, if none covers the write at `written_us` yet.
    pub(super) fn take_due(
        &mut self,
        last: &Observation,
        written_us: u64,
        random: impl FnOnce() -> u64,
    ) -> Option<Checkpoint> {
        let mut latest = self.known.back().into_iter().chain(&self.sent);
        if last.sent_us < self.pause_until_us || latest.any(|latest| written_us < latest.covers_us) {
            return None;
        }

        // The time keeps the numbers growing when the metadata key is lost.
        let report = last.epoch?;
        let floor = report.latest_checkpoint().number.max(last.server_us.unwrap_or(0));
        let number = floor.checked_add(1 + random() % RANDOM_PART)?;

        self.pause_until_us = last.sent_us + PAUSE_US;
        self.sent = Some(KnownCheckpoint {
            number,
            covers_us: last.sent_us,
        });
        let [oldest, ..] = report.sorted_checkpoints();
        Some(Checkpoint { number, ..oldest })
    }
}
