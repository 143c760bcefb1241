//! Finds the servers that answer much more slowly than the other replicas of a key, so that reads can leave them out
//! (rule 26). Heartbeats and small calls supply the samples, so a server that has recovered gets its reads back.
//!
//! Invariant: the quickest in-sync owner of a key is never left out.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering::Relaxed};

use crate::protocol::transport::ServerBatch;
use dcc_model::ids::{NODES_MAX, NodeId};
use dcc_model::node_set::NodeSet;

/// The latency is the second lowest of this many samples, so that a few pauses of the client move no reads.
const SAMPLES: usize = 5;

/// A sample is in milliseconds, up to 4 seconds.
const SAMPLE_BITS: usize = 12;
const SAMPLE_MS_MAX: u64 = (1 << SAMPLE_BITS) - 1;

/// A server is slow if it takes twice as long as the quickest, plus this margin, which allows for a neighbouring zone.
const SLOW_MARGIN_MS: u64 = 10;

/// The time of a longer batch says more about its size than about the server.
const SAMPLED_REQUESTS_MAX: usize = 8;

/// For how many rounds of `TOUCH` (rule 23) the client remembers that a read has skipped a slow server. One is too few:
/// the read queues its key only when the reply arrives, and a round may have passed by then.
const REMEMBERED_ROUNDS: u32 = 2;

pub(super) struct Latencies {
    /// The latest reply times of each server, packed into one word.
    samples: [AtomicU64; NODES_MAX as usize],
    /// For how many more rounds of `TOUCH` [`Latencies::was_any_slow`] holds.
    slow_rounds: AtomicU32,
}

impl Default for Latencies {
    fn default() -> Self {
        Self {
            samples: std::array::from_fn(|_| AtomicU64::new(0)),
            slow_rounds: AtomicU32::new(0),
        }
    }
}

impl Latencies {
    /// Records the batches of one round trip.
    pub(super) fn note(&self, batches: &[ServerBatch<'_>]) {
        // Replies are awaited in turn, so a batch's time includes the wait for those before it.
        let mut waited_ms = 0;
        for batch in batches {
            let Ok(reply) = &batch.reply else { return };
            let took_ms = reply.took_us / 1000;
            let is_own_time = waited_ms == 0 || took_ms > waited_ms + SLOW_MARGIN_MS;

            if batch.requests.len() <= SAMPLED_REQUESTS_MAX && (is_own_time || took_ms < self.of(batch.server)) {
                self.add(batch.server, took_ms);
            }
            waited_ms = waited_ms.max(took_ms);
        }
    }

    fn add(&self, server: NodeId, took_ms: u64) {
        let samples = &self.samples[usize::from(server)];
        let before = samples.load(Relaxed);
        let after = (before << SAMPLE_BITS | took_ms.min(SAMPLE_MS_MAX)) & ((1 << (SAMPLES * SAMPLE_BITS)) - 1);

        // Skip the store if nothing changes, as for a server that always answers within a millisecond. If two threads
        // race here, one sample is lost, which is harmless.
        if after != before {
            samples.store(after, Relaxed);
        }
    }

    /// A server's latency, in milliseconds.
    fn of(&self, server: NodeId) -> u64 {
        let packed = self.samples[usize::from(server)].load(Relaxed);
        if packed == 0 {
            return 0;
        }

        let mut samples: [u64; SAMPLES] = std::array::from_fn(|index| packed >> (index * SAMPLE_BITS) & SAMPLE_MS_MAX);
        samples.sort_unstable();
        samples[1]
    }

    /// Those of `owners` that are much slower than the quickest of `in_sync`.
    pub(super) fn slow_among(&self, owners: NodeSet, in_sync: NodeSet) -> NodeSet {
        let Some(quickest_ms) = in_sync.iter().map(|id| self.of(id)).min() else {
            return NodeSet::new();
        };
        let is_slow = |&id: &NodeId| self.of(id) > 2 * quickest_ms + SLOW_MARGIN_MS;
        let slow: NodeSet = owners.iter().filter(is_slow).collect();
        if !slow.is_empty() {
            self.slow_rounds.store(REMEMBERED_ROUNDS, Relaxed);
        }
        slow
    }

    /// Whether a recent read may have skipped a slow server. Call it once for each round of `TOUCH`.
    pub(super) fn was_any_slow(&self) -> bool {
        let count_down = |rounds: u32| rounds.checked_sub(1);
        self.slow_rounds.try_update(Relaxed, Relaxed, count_down).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::transport::BatchReply;

    fn note(latencies: &Latencies, times: usize, took_ms: &[(NodeId, u64)]) {
        let batch = |&(server, ms): &(NodeId, u64)| ServerBatch {
            reply: Ok(BatchReply {
                link: 1,
                took_us: ms * 1000,
                responses: Vec::new(),
            }),
            ..ServerBatch::new(server, Vec::new())
        };
        let batches: Vec<_> = took_ms.iter().map(batch).collect();
        (0..times).for_each(|_| latencies.note(&batches));
    }

    fn slow(latencies: &Latencies) -> Vec<NodeId> {
        let all = (0..3).collect();
        latencies.slow_among(all, all).iter().collect()
    }

    #[test]
    fn server_is_slow_after_four_slow_replies_and_until_two_quick_ones() {
        let latencies = Latencies::default();
        note(&latencies, 3, &[(1, 200)]);
        assert!(slow(&latencies).is_empty());
        note(&latencies, 1, &[(1, 200)]);
        assert_eq!(slow(&latencies), [1]);
        note(&latencies, 2, &[(0, 0), (1, 0), (2, 0)]);
        assert!(slow(&latencies).is_empty());
    }

    #[test]
    fn slow_server_is_remembered_for_two_rounds_of_touches() {
        let latencies = Latencies::default();
        note(&latencies, 5, &[(1, 200)]);
        assert!(!latencies.was_any_slow(), "no read has left it yet");
        assert_eq!(slow(&latencies), [1]);
        assert_eq!([(); 3].map(|()| latencies.was_any_slow()), [true, true, false]);
    }

    #[test]
    fn server_is_not_slow_if_its_reply_only_waited_behind_a_slow_one() {
        let latencies = Latencies::default();
        note(&latencies, 5, &[(0, 0), (1, 200), (2, 201)]);
        assert_eq!(slow(&latencies), [1]);
    }

    #[test]
    fn servers_that_are_equally_far_away_are_not_slow() {
        let latencies = Latencies::default();
        for (server, ms) in [(0, 40), (1, 55), (2, 70)] {
            note(&latencies, 5, &[(server, ms)]);
        }
        assert!(slow(&latencies).is_empty());
    }
}
