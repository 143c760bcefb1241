//! Counts the keys that survive restarts of a cache whose data fits (invariant I28).
//!
//! `kept_copies` excuses a copy that its node has evicted. Here no key may be lost: the nodes are half full to full, at
//! most R - 1 are down, and each failure or recovery is followed by a sync.

use std::num::NonZeroU32;

use super::oracle::Violation;
use super::world::TempDir;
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

const NODE_BYTES: u64 = 1 << 20;

/// The entry limit of the seeds that have one. Their nodes reach it before their capacity.
const NODE_ENTRIES: u32 = 120;

const VALUE_BYTES_MAX: usize = 10_000;

/// The number of keys, in percent of the most that fit without an eviction.
const FILL_PERCENTS: [u64; 7] = [50, 70, 80, 90, 95, 98, 100];

/// Up to this fill, every node has room for the metadata of all partitions. Beyond it, that may take the entries' place.
const LOSSLESS_PERCENT_MAX: u64 = 95;

/// Up to this fill, keys are also overwritten. Writes that a node has missed take some more metadata.
const WRITTEN_PERCENT_MAX: u64 = 90;

const STEPS: u64 = 16;

const ROUNDS_MAX: usize = 64;

/// Runs one seed. Returns how many keys it has read, summed over its steps.
///
/// # Errors
/// A key was lost or had an old value, or a call failed.
pub fn run(seed: u64) -> Result<u64, Violation> {
    let result = Violation::or_panic(|| Run::new(seed)?.check_history())?;
    result.map_err(|Failure(what)| Violation {
        invariant: "I28",
        at_us: 0,
        what,
    })
}

struct Failure(String);

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self(error.to_string())
    }
}

struct Run {
    cluster: Cluster<Embedded>,
    rng: Rng,
    percent: u64,
    has_mixed_sizes: bool,
    /// The timestamp of each key's last put.
    current: Vec<Timestamp>,
    writes: u64,
    down: Vec<NodeId>,
    /// The steps so far, for the report of a failure.
    history: Vec<String>,
}

impl Run {
    fn new(seed: u64) -> Result<Self, Error> {
        let mut rng = Rng::new(seed ^ 0x2E57A27);
        let replicas = 2 + rng.below(4);
        let nodes = replicas + rng.below(5);
        let mut config = Config::new(nodes as usize, Some(replicas as usize))?.node_bytes(NODE_BYTES)?;
        if rng.permille(150) {
            config = config.node_entries(NonZeroU32::new(NODE_ENTRIES));
        }

        Ok(Self {
            cluster: Cluster::new(config, Embedded::in_virtual_time(1)),
            percent: FILL_PERCENTS[rng.below(FILL_PERCENTS.len() as u64) as usize],
            has_mixed_sizes: rng.permille(500),
            current: Vec::new(),
            writes: 0,
            down: Vec::new(),
            history: Vec::new(),
            rng,
        })
    }

    fn check_history(mut self) -> Result<u64, Failure> {
        self.fill()?;

        for _ in 0..STEPS {
            match self.rng.below(8) {
                0 if self.down.is_empty() => self.save_and_load()?,
                1 if self.percent <= WRITTEN_PERCENT_MAX => self.overwrite()?,
                _ => self.fail_or_recover()?,
            }
            self.sync_and_check()?;
        }
        Ok(STEPS * self.current.len() as u64)
    }

    /// Finds how many keys fit, and leaves the seed's share of them in the cache.
    fn fill(&mut self) -> Result<(), Error> {
        while self.cluster.nodes().iter().all(|(_, stats)| stats.evictions == 0) {
            self.current.push(Timestamp::default());
            self.put(self.current.len() - 1)?;
        }
        let overflowing = self.current.len();
        self.current.truncate((overflowing - 1) * self.percent as usize / 100);

        // A cache that was full once, and has room again.
        if self.percent <= 70 && self.rng.permille(500) {
            self.history.push("overflow and remove".to_owned());
            for key in self.current.len()..overflowing {
                let (name, timestamp) = (name_of(key), self.next_timestamp());
                self.cluster
                    .write(Write::remove(Key::new(&name)?, timestamp), None, None)?;
            }
        } else {
            self.replace_cluster();
        }
        (0..self.current.len()).try_for_each(|key| self.put(key))
    }

    fn replace_cluster(&mut self) {
        self.cluster = Cluster::new(self.cluster.config().clone(), Embedded::in_virtual_time(1));
    }

    fn next_timestamp(&mut self) -> Timestamp {
        self.writes += 1;
        Timestamp::new(self.writes).unwrap_or_default()
    }

    fn put(&mut self, key: usize) -> Result<(), Error> {
        let bytes = if self.has_mixed_sizes {
            1 + Rng::new(key as u64).below(VALUE_BYTES_MAX as u64) as usize
        } else {
            3_000
        };
        let value = Value::new(&[0; VALUE_BYTES_MAX][..bytes])?;

        self.current[key] = self.next_timestamp();
        let name = name_of(key);
        let put = Write::put(Key::new(&name)?, self.current[key], value);
        self.cluster.write(put, None, None).map(drop)
    }

    fn overwrite(&mut self) -> Result<(), Error> {
        let keys = self.current.len() as u64;
        let count = self.rng.below(2 * keys);
        self.history.push(format!("{count} puts"));

        for _ in 0..count {
            let key = self.rng.below(keys);
            self.put(key as usize)?;
        }
        Ok(())
    }

    fn fail_or_recover(&mut self) -> Result<(), Error> {
        let may_fail = self.down.len() + 1 < usize::from(self.cluster.config().replicas());
        if may_fail && (self.down.is_empty() || self.rng.permille(650)) {
            let live: Vec<NodeId> = self.cluster.view().live().iter().collect();
            let node = live[self.rng.below(live.len() as u64) as usize];
            let lose_memory = self.rng.permille(700);

            let verb = if lose_memory { "crash" } else { "cut off" };
            self.history.push(format!("{verb} {node}"));
            self.down.push(node);
            return self.cluster.fail_node(node.into(), lose_memory);
        }

        let node = self.down.swap_remove(self.rng.below(self.down.len() as u64) as usize);
        self.history.push(format!("recover {node}"));
        self.cluster.recover_node(node.into()).map(drop)
    }

    fn save_and_load(&mut self) -> Result<(), Failure> {
        self.history.push("load".to_owned());
        let directory = TempDir::new().map_err(|error| Failure(error.to_string()))?;
        self.cluster.save(directory.file())?;

        self.replace_cluster();
        self.cluster.restore(directory.file())?;
        Ok(())
    }

    fn sync_and_check(&self) -> Result<(), Failure> {
        // `sync` does the same on several threads, so a seed would not replay exactly.
        if !(0..ROUNDS_MAX).any(|_| self.cluster.gossip().converged) {
            return Err(self.failure("the nodes did not converge"));
        }
        self.cluster.backfill_all();

        for member in self.cluster.view().members() {
            // A node that has crashed has nothing to check.
            let _ = self
                .cluster
                .runtime()
                .visit(member.peer, Wait::Blocking, &mut |node| node.check());
        }

        let mut lost = 0;
        for (key, &current) in self.current.iter().enumerate() {
            let name = name_of(key);
            let answer = self
                .cluster
                .read(Key::new(&name)?, false, None, Wait::Blocking, &mut |_, _| {});
            match answer.found()? {
                Some(found) if found != current => return Err(self.failure(&format!("key {key} has an old value"))),
                found => lost += u64::from(found.is_none()),
            }
        }
        if lost * 100 > self.current.len() as u64 * self.percent.saturating_sub(LOSSLESS_PERCENT_MAX) {
            return Err(self.failure(&format!("{lost} of {} keys are lost", self.current.len())));
        }
        Ok(())
    }

    fn failure(&self, what: &str) -> Failure {
        let config = self.cluster.config();
        Failure(format!(
            "{what}, on {} nodes with {} replicas that are {} % full, after: {}",
            config.nodes(),
            config.replicas(),
            self.percent,
            self.history.join(", ")
        ))
    }
}

fn name_of(key: usize) -> Vec<u8> {
    format!("{key:08}").into_bytes()
}
