//! Checkpoints: show how much of its data a restarted server has kept. A client has one [`CheckpointLog`] per server.
//!
//! While the application writes, some client stores a new, higher number in the server's metadata key about once a
//! second. The key holds four of them, and the new one replaces the lowest. Every heartbeat reads them. A snapshot or
//! an append-only file holds a prefix of the server's writes, so a server that still has a checkpoint also has
//! everything before it.
//!
//! A plain counter would not work. Suppose that it is 50, and the server restarts from a snapshot that has 48. Other
//! clients, which may not have noticed the restart, raise it to 50 again. Then nothing shows the loss.
//!
//! Invariant: a checkpoint is sent only once. A client trusts it only if it saw it appear between two heartbeats, with
//! no restart or failover in between. If a restarted server has no such checkpoint, the client replays its whole
//! journal.

use std::collections::VecDeque;

use crate::protocol::durability::Checkpoint;
use crate::recovery::observation::Observation;

/// How many checkpoints a client remembers: at least a quarter of an hour.
const KNOWN_MAX: usize = 1024;

/// The shortest time between two checkpoints: a little less than the heartbeat interval.
const PAUSE_US: u64 = 900_000;

/// Each new checkpoint adds a random number below this, so that concurrent clients do not choose the same one.
const RANDOM_PART: u64 = 1 << 20;

#[derive(Clone, Copy)]
struct KnownCheckpoint {
    number: u64,
    /// A server with this checkpoint has every write that was acknowledged before this time, by this process's clock.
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

        // Another client has stored this checkpoint. It serves this client too, so delay the next one.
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

        // Start no lower than the server's time, so that the numbers keep growing even if the metadata key is lost.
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
