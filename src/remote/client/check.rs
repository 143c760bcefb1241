//! The consistency check behind `dccache fleet check`: do all replicas of each key hold the same version?
//!
//! Keys whose replicas differ are compared a second time, so that a write in flight is not reported.
//!
//! Invariant: changes nothing on any server.

use std::collections::HashSet;

use super::Client;
use crate::backend::scan::Scan;
use crate::backend::{Backend, Replica, ReplicaContent};
use crate::protocol::transport::Transport;
use dcc_model::error::Error;
use dcc_model::hash::KeyFingerprint;
use dcc_model::ids::NodeId;
use dcc_model::key::Key;

/// The report names at most this many keys that differ.
const NAMED_MAX: usize = 10;

/// On healthy servers, a write reaches all its replicas within this time.
const IN_FLIGHT_MS: u64 = 10;

/// Keys that expire within this time are skipped, because each server deletes them at a slightly different moment.
const EXPIRES_SOON_MS: u64 = 1_000;

/// How the replicas of a key compare. Ordered from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Copies {
    /// All have the same version, or all show that the key is deleted.
    Agree,
    /// A server did not answer.
    Unknown,
    /// A server has no record.
    Missing,
    /// A server has an older version.
    Older,
}

/// The result of a check.
#[derive(Clone, Debug, Default)]
pub struct Checked {
    /// The number of keys in each state of [`Copies`].
    counts: [u64; 4],
    /// A few keys whose replicas differ: the key, the difference, and the servers concerned.
    pub named: Vec<(Vec<u8>, Copies, Vec<NodeId>)>,
}

impl Checked {
    /// The number of keys in this state.
    pub const fn count(&self, copies: Copies) -> u64 {
        self.counts[copies as usize]
    }

    fn add(&mut self, key: &[u8], copies: Copies, servers: Vec<NodeId>) {
        self.counts[copies as usize] += 1;
        if copies != Copies::Agree && self.named.len() < NAMED_MAX {
            self.named.push((key.to_vec(), copies, servers));
        }
    }
}

/// The worst state among a key's replicas, and the servers in that state. `None` if the key is gone or about to expire.
fn compare(replicas: &[Replica], now_ms: u64, tombstone_ms: u64) -> Option<(Copies, Vec<NodeId>)> {
    let newest = Replica::newest(replicas)?;
    let remaining_ms = newest.server_ttl_ms(now_ms, tombstone_ms);
    if remaining_ms.is_some_and(|ms| ms < EXPIRES_SOON_MS) {
        return None;
    }

    let state = |replica: &Replica| match replica.content {
        ReplicaContent::NoAnswer | ReplicaContent::Foreign => Copies::Unknown,
        // A server may have had no room for a tombstone, and the scrub copies none that would replace nothing.
        ReplicaContent::Missing | ReplicaContent::Placeholder if newest.is_remove() => Copies::Agree,
        ReplicaContent::Missing | ReplicaContent::Placeholder => Copies::Missing,
        ReplicaContent::Record(held) if held.version < newest.version => Copies::Older,
        ReplicaContent::Record(_) => Copies::Agree,
    };
    let worst = replicas.iter().map(state).max()?;
    let affected = replicas.iter().filter(|replica| state(replica) == worst);
    Some((worst, affected.map(|replica| replica.server).collect()))
}

impl<B: Backend> Client<B> {
    /// Compares the replicas of all keys.
    ///
    /// # Errors
    /// [`Error::Closed`].
    pub async fn check(&self) -> Result<Checked, Error> {
        self.backend.ready().await?;
        let roster = self.backend.roster();
        let counts = &self.backend.shared().counts;
        let mut scan = Scan::new(&roster).without_nested_caches();
        let mut seen = HashSet::new();
        let mut checked = Checked::default();

        counts.set_progress(0.0);
        while let Some((_, mut names)) = scan.next_page(&self.backend).await {
            names.retain(|name| seen.insert(KeyFingerprint::of(name)));
            let mut keys: Vec<_> = names.iter().filter_map(|name| Key::new(name).ok()).collect();

            for is_final in [false, true] {
                let now_ms = self.backend.now_ms();
                let replicas_by_key = self.backend.inspect(&keys).await;
                for (key, replicas) in std::mem::take(&mut keys).into_iter().zip(replicas_by_key) {
                    match compare(&replicas, now_ms, roster.tombstone_ms) {
                        Some((copies, _)) if copies != Copies::Agree && !is_final => keys.push(key),
                        Some((copies, servers)) => checked.add(key.bytes(), copies, servers),
                        None => {}
                    }
                }

                if keys.is_empty() {
                    break;
                }
                self.backend.transport().sleep(IN_FLIGHT_MS).await;
            }
            counts.set_progress(scan.progress());
        }
        Ok(checked)
    }
}
