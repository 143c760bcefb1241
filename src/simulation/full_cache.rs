//! Counts the recently used keys that a full cache loses when its nodes fail one at a time (invariant I22).
//!
//! The random faults of `swarm` may take all replicas of a key at once, so they allow any miss. Here each fault leaves a
//! replica, and the memory has turned over several times before it.

use std::collections::HashSet;

use super::oracle::Violation;
use dcc_embedded::cluster::Cluster;
use dcc_embedded::runtime::embedded::Embedded;
use dcc_embedded::runtime::simulated::Rng;
use dcc_embedded::runtime::{Runtime, Wait};
use dcc_model::config::Config;
use dcc_model::error::Error;
use dcc_model::ids::NodeId;
use dcc_model::key::Key;
use dcc_model::value::Value;
use dcc_model::version::Timestamp;
use dcc_model::write::Write;

const NODE_BYTES: u64 = 128 << 10;
const VALUE_BYTES_MAX: usize = 200;

/// About how many entries a node holds.
const NODE_ENTRIES: u64 = 650;

/// How often the memory turns over before the first fault.
const TURNOVERS: u64 = 3;

/// The share of the recently used keys that the faults of a run may lose.
const LOST_PERCENT_MAX: u64 = 1;

/// The result of a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Loss {
    /// The most recently used third of the keys before each fault, summed.
    pub recent_keys: u64,
    /// Those that missed after the fault.
    pub lost_keys: u64,
}

/// Runs one seed.
///
/// # Errors
/// More than 1 % of the recently used keys were lost, or a call failed.
pub fn run(seed: u64) -> Result<Loss, Violation> {
    let violation = |what| Violation {
        invariant: "I22",
        at_us: 0,
        what,
    };
    let result = Violation::or_panic(|| Run::new(seed)?.count_loss())?;
    let loss = result.map_err(|error| violation(error.to_string()))?;

    if loss.lost_keys * 100 > loss.recent_keys * LOST_PERCENT_MAX {
        return Err(violation(format!(
            "a full cache lost {} of {} recently used keys",
            loss.lost_keys, loss.recent_keys
        )));
    }
    Ok(loss)
}

struct Run {
    cluster: Cluster<Embedded>,
    rng: Rng,
    /// About how many keys fit.
    capacity: u64,
    /// The key of every request so far.
    history: Vec<u64>,
}

impl Run {
    fn new(seed: u64) -> Result<Self, Error> {
        let mut rng = Rng::new(seed);
        let nodes = 3 + rng.below(4);
        let replicas = 2 + rng.below(2);
        let config = Config::new(nodes as usize, Some(replicas as usize))?.node_bytes(NODE_BYTES)?;

        // The clock stands still, so the order of uses cannot rely on it.
        let cluster = Cluster::new(config, Embedded::in_virtual_time(1));
        Ok(Self {
            cluster,
            rng,
            capacity: NODE_ENTRIES * nodes / replicas,
            history: Vec::new(),
        })
    }

    fn count_loss(mut self) -> Result<Loss, Error> {
        let mut loss = Loss::default();
        self.serve(TURNOVERS * self.capacity)?;

        for node in 0..self.cluster.config().nodes() {
            let recent = self.recent_keys();
            self.restart(node)?;

            for key in recent {
                loss.recent_keys += 1;
                loss.lost_keys += u64::from(!self.read(key, false)?);
            }
            let misses = self.rng.below(2) * self.rng.below(self.capacity);
            self.serve(misses)?;
        }
        Ok(loss)
    }

    /// Reads hot, warm and new keys, and stores each one that misses, until this many have.
    fn serve(&mut self, mut misses: u64) -> Result<(), Error> {
        while misses > 0 {
            let keys = [self.capacity / 8, self.capacity, u64::MAX][self.rng.below(3) as usize];
            let key = self.rng.below(keys);
            self.history.push(key);

            if !self.read(key, true)? {
                let value = Value::new(&[0; VALUE_BYTES_MAX][..=key as usize % VALUE_BYTES_MAX])?;
                let name = key.to_be_bytes();
                let put = Write::put(Key::new(&name)?, Timestamp::default(), value);
                self.cluster.write(put, None, None)?;
                misses -= 1;
            }
        }
        Ok(())
    }

    fn read(&self, key: u64, promote: bool) -> Result<bool, Error> {
        let answer = self.cluster.read(
            Key::new(&key.to_be_bytes())?,
            promote,
            None,
            Wait::Blocking,
            &mut |_, _| {},
        );
        Ok(answer.found()?.is_some())
    }

    fn recent_keys(&self) -> Vec<u64> {
        let mut seen = HashSet::new();
        let distinct = self.history.iter().rev().copied().filter(|&key| seen.insert(key));
        distinct.take(self.capacity as usize / 3).collect()
    }

    /// Replaces a node, or lets it crash or be unreachable and then recover.
    fn restart(&mut self, node: NodeId) -> Result<(), Error> {
        if self.rng.permille(250) {
            self.cluster.remove_node(node.into())?;
            self.cluster.add_node(None)?;
        } else {
            self.cluster.fail_node(node.into(), self.rng.permille(700))?;
            for _ in 0..self.rng.below(3) {
                self.cluster.gossip();
            }
            self.cluster.recover_node(node.into())?;
        }

        for member in self.cluster.view().members() {
            // Every node is live.
            let _ = self
                .cluster
                .runtime()
                .visit(member.peer, Wait::Blocking, &mut |node| node.check());
        }
        Ok(())
    }
}
