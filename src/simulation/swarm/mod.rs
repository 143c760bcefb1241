//! Swarm testing (Groce et al., 2012): each seed picks its own sizes and only a few kinds of faults, so that rare
//! combinations occur and no kind masks the others.
//! ```text
//!   seed  ->  a trial: the number and size of nodes, their clocks, the network's behaviour, the faults and their times
//! ```

mod draw;
mod kinds;
mod trial;
mod words;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use super::full_cache;
use super::oracle::Violation;
use super::world::{Counts, Operation, World};
use dcc_core::model::ids::NodeId;
use dcc_embedded::runtime::simulated::Chance;

pub use draw::trial;
pub use trial::{Jump, Options, Trial, Ttls};
use trial::{SKEW_MAX, Times};
pub use words::KEYS_OF_ONE_HASH;
use words::{key_of, value_of};

/// One in this many seeds also runs a full cache, which takes as long as several trials.
const FULL_CACHE_EVERY: u64 = 50;

/// Runs one seed.
///
/// # Errors
/// The first violated invariant.
pub fn run(seed: u64, options: Options) -> Result<Counts, Violation> {
    run_until_over(seed, options, &Arc::default())
}

/// Like [`run`], but `is_over` cancels the run, and then its result is meaningless.
///
/// # Errors
/// The first violated invariant.
pub fn run_until_over(seed: u64, options: Options, is_over: &Arc<AtomicBool>) -> Result<Counts, Violation> {
    match trial(seed, options) {
        Ok(trial) => run_with(&Trial {
            is_over: Arc::clone(is_over),
            ..trial
        }),
        Err(error) => Err(Violation {
            invariant: "options",
            at_us: 0,
            what: error.to_string(),
        }),
    }
}

/// Runs a given trial: a seed's own, or a shrunk one.
///
/// # Errors
/// The first violated invariant.
pub fn run_with(trial: &Trial) -> Result<Counts, Violation> {
    Violation::or_panic(|| play(trial)).and_then(|result| result)
}

/// The keys of a trial.
struct Keys {
    /// The keys of a large trial; otherwise empty.
    names: Vec<Vec<u8>>,
    share_hashes: bool,
    bytes: usize,
}

impl Keys {
    fn of(trial: &Trial) -> Self {
        let count = if trial.filled == 0 { 0 } else { trial.keys };
        let names = (0..count).map(|number| format!("key {number}").into_bytes()).collect();
        Self {
            names,
            share_hashes: trial.keys_share_hashes,
            bytes: trial.key_bytes,
        }
    }

    fn key(&self, number: u64) -> &[u8] {
        match self.names.get(number as usize) {
            Some(name) => name,
            None if self.share_hashes => {
                let pairs = &KEYS_OF_ONE_HASH[..];
                &pairs[number as usize / 2 % pairs.len()][number as usize % 2][..]
            }
            None => key_of(number, self.bytes),
        }
    }
}

/// The world of a trial before its first call.
fn world_of<'w>(trial: &Trial, keys: &'w Keys) -> Result<World<'w>, Violation> {
    let mut world = World::new(trial.seed, trial.config.clone(), trial.weather, trial.gossip_us);
    world.chunk_bytes = trial.chunk_bytes;
    world.end_when(&trial.is_over);
    if trial.is_planned {
        world.expect_no_failure();
    }
    if let Some(ttls) = &trial.ttls {
        world.skew(ttls.skews_ms.clone());
        let most_ms = ttls.skews_ms.iter().copied().max().unwrap_or(0);
        for jump in &trial.jumps {
            world.set_clock(jump.at_us, jump.node, most_ms * jump.ahead_permille / 1000);
        }
    }
    if trial.filled > 0 {
        let value = |number: u64| value_of(number, 8 + number as usize % 52);
        world.fill((0..trial.filled).map(|number| (keys.key(number), value(number), number % 6)))?;
    }
    for (at_us, fault) in &trial.faults {
        world.plan(*at_us, fault.clone());
    }
    Ok(world)
}

fn play(trial: &Trial) -> Result<Counts, Violation> {
    let keys = Keys::of(trial);
    let mut world = world_of(trial, &keys)?;
    let mut jumps = trial.jumps.iter().peekable();
    let mut endings = Chance::new(trial.seed ^ 0x7713);
    let mut chance = Chance::new(trial.seed ^ 0xCA11);
    let nodes = u64::from(trial.config.nodes());
    let mut skew: Vec<u64> = (0..nodes).map(|_| chance.below(SKEW_MAX)).collect();
    let mut at_us = 0;
    let mut number = 0;
    loop {
        at_us += 1 + chance.below(trial.call_us_max);
        if at_us >= trial.ends_us {
            break;
        }
        while let Some(jump) = jumps.next_if(|jump| jump.at_us <= at_us) {
            skew[usize::from(jump.node)] = SKEW_MAX * jump.ahead_permille / 1000;
        }
        number += 1;
        let home = chance.below(nodes) as NodeId;
        let key = keys.key(chance.below(trial.keys));
        let timestamp = match trial.times {
            Times::Rising => number,
            Times::Few => chance.below(6),
            Times::Nearly => number / 3 + chance.below(12),
            Times::Skewed => number + skew[usize::from(home)],
        };
        let bytes = 8 + chance.below(trial.value_bytes_max as u64) as usize;
        let what = chance.below(1000);
        // TTLs have their own random stream, so that they do not change the rest of a seed's run.
        let is_touch = trial
            .ttls
            .as_ref()
            .is_some_and(|ttls| endings.permille(ttls.touches_permille));
        let ends = trial
            .ttls
            .as_ref()
            .is_some_and(|ttls| endings.permille(ttls.puts_permille));
        let ttl = trial.ttls.as_ref().and_then(|ttls| ttls.ttl(&mut endings));
        let is_same = trial
            .ttls
            .as_ref()
            .is_some_and(|ttls| endings.permille(ttls.same_permille));
        let value = if is_same {
            value_of(0, 8)
        } else {
            value_of(number, bytes)
        };
        let operation = if what < trial.reads_permille && is_touch {
            Operation::Touch { key, ttl }
        } else if what < trial.reads_permille {
            Operation::Get { key }
        } else if chance.permille(trial.removes_permille) {
            Operation::Remove { key, timestamp }
        } else {
            Operation::Put {
                key,
                value,
                timestamp,
                ttl: ttl.filter(|_| ends),
            }
        };
        world.call(at_us, home, operation);
    }
    world.run_until(trial.ends_us);
    world.settle(|node| trial.broken >> node & 1 == 1)?;
    let mut counts = world.stay_silent()?;

    if trial.seed.is_multiple_of(FULL_CACHE_EVERY) {
        let loss = full_cache::run(trial.seed)?;
        counts.recent_keys = loss.recent_keys;
        counts.recent_keys_lost = loss.lost_keys;
    }
    Ok(counts)
}

#[cfg(test)]
mod tests {
    use super::kinds::LARGE_EVERY;
    use super::*;

    #[test]
    fn clock_jumps_name_only_existing_nodes() {
        // Large seeds replace the nodes that were first drawn.
        let large = (LARGE_EVERY - 1..100 * LARGE_EVERY).step_by(LARGE_EVERY as usize);
        for seed in large.chain(0..2000).chain([12_039_999]) {
            let trial = trial(seed, Options::default()).expect("valid");
            assert!(
                trial.jumps.iter().all(|jump| jump.node < trial.config.nodes()),
                "seed {seed}"
            );
        }
    }
}
