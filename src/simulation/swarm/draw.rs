//! Draws a trial from a seed. Features that were added later have their own random streams, with constants chosen so
//! that every seed that once found a bug keeps its run.
//! ```text
//!   seed  ->  nodes, replicas, bytes  ->  network faults  ->  clients  ->  node faults
//! ```

use super::kinds::{
    CLEARS, CROWDS, FILES, LARGE_EVERY, PLANS, SHARED, add_snapshots, faults, jumps, make_crowded, make_haunted,
    make_large, make_planned,
};
use super::trial::{Options, Times, Trial, Ttls};
use super::words::LENGTHS;
use crate::world::Fault;
use dcc_core::model::config::{Config, Quorum};
use dcc_core::model::error::Error;
use dcc_embedded::runtime::simulated::{Chance, Weather};
use std::sync::Arc;

/// The trial of a seed, within the caller's options.
///
/// # Errors
/// [`Error::Invalid`] when nodes or replicas are out of range.
pub fn trial(seed: u64, options: Options) -> Result<Trial, Error> {
    let mut trial = usual(seed, options)?;
    make_special(&mut trial, options)?;
    // A special trial may have fewer nodes than were first drawn.
    let nodes = trial.config.nodes();
    trial.jumps.retain(|jump| jump.node < nodes);
    Ok(trial)
}

/// The sizes, network behaviour and faults of an ordinary seed.
fn usual(seed: u64, options: Options) -> Result<Trial, Error> {
    let mut chance = Chance::new(seed ^ 0x5EED);
    let nodes = options
        .nodes
        .unwrap_or_else(|| 2 + chance.below(5) as u8)
        .max(options.replicas.unwrap_or(1));
    let replicas = options
        .replicas
        .unwrap_or_else(|| 1 + chance.below(3.min(u64::from(nodes))) as u8);
    let roomy = chance.permille(350);
    let node_bytes = if roomy { 64 * 1024 } else { 16 * 1024 };
    let quorum = |chance: &mut Chance| match chance.below(6) {
        0 => Quorum::One,
        1 => Quorum::Majority,
        _ => Quorum::All,
    };
    let reads = if chance.permille(700) {
        Quorum::One
    } else {
        Quorum::Majority
    };
    let config = Config::new(usize::from(nodes), Some(usize::from(replicas)))?
        .node_bytes(node_bytes)?
        .write_quorum(quorum(&mut chance))?
        .read_quorum(reads)?;
    let calm = chance.permille(150);
    let weather = Weather {
        delay_us_max: 100 + chance.below(300_000),
        lost_permille: if calm { 0 } else { chance.below(250) },
        twice_permille: if calm { 0 } else { chance.below(150) },
        late_permille: if calm { 0 } else { chance.below(30) },
    };
    let ends_us = 4_000_000 + chance.below(8_000_000);
    let times = [Times::Rising, Times::Few, Times::Nearly, Times::Skewed][chance.below(4) as usize];
    let keys = 2 + chance.below(if roomy { 14 } else { 24 });
    let mut chunks = Chance::new(seed ^ 0xC5A4);
    let mut endings = Chance::new(seed ^ 0xE4D5);
    let mut trial = Trial {
        seed,
        config,
        weather,
        gossip_us: 100_000 + chance.below(400_000),
        call_us_max: 10_000 + chance.below(90_000),
        ends_us,
        keys,
        key_bytes: if roomy { 1 } else { LENGTHS[chance.below(3) as usize] },
        value_bytes_max: if roomy { 60 } else { 100 + chance.below(5_000) as usize },
        reads_permille: 200 + chance.below(500),
        removes_permille: chance.below(400),
        times,
        chunk_bytes: chunks.permille(500).then(|| chunks.below(4_000) as usize),
        ttls: endings.permille(500).then(|| Ttls::new(&mut endings)),
        jumps: Vec::new(),
        faults: Vec::new(),
        broken: 0,
        is_planned: false,
        filled: 0,
        keys_share_hashes: false,
        is_over: Arc::default(),
    };
    trial.faults = faults(&mut chance, nodes, replicas, node_bytes, ends_us);
    if chance.permille(200) {
        trial.broken = u128::from(chance.bits()) & !1;
    }
    Ok(trial)
}

/// Adds the features that only some seeds have.
fn make_special(trial: &mut Trial, options: Options) -> Result<(), Error> {
    // Without membership changes, gossip alone must repair network faults. (The constant is chosen so that every seed
    // that once found a bug keeps its run.)
    if Chance::new(trial.seed ^ 0x256F).permille(125) {
        trial.faults.retain(|(_, fault)| fault.is_of_network());
        trial.broken = 0;
    }
    // (This constant is chosen in the same way.)
    let mut clocks = Chance::new(trial.seed ^ 0x259A);
    if clocks.permille(125) {
        trial.jumps = jumps(&mut clocks, trial.config.nodes(), trial.ends_us);
    }
    // Likewise a separate stream, with a constant that preserves those seeds.
    let mut plan = Chance::new(trial.seed ^ PLANS);
    if plan.permille(125) {
        make_planned(trial, &mut plan, options)?;
    }
    let mut files = Chance::new(trial.seed ^ FILES);
    if files.permille(60) {
        add_snapshots(trial, &mut files);
    }
    trial.keys_share_hashes = Chance::new(trial.seed ^ SHARED).permille(60);
    // A restore may rightly bring back cleared entries, so a seed has either restores or clears.
    let mut clears = Chance::new(trial.seed ^ CLEARS);
    if clears.permille(80)
        && !trial
            .faults
            .iter()
            .any(|(_, fault)| matches!(fault, Fault::Restore { .. }))
    {
        for _ in 0..1 + clears.below(4) {
            trial.faults.push((clears.below(trial.ends_us), Fault::Clear));
        }
    }
    // In these seeds, the metadata outgrows a node, or nearly does.
    let mut crowd = Chance::new(trial.seed ^ CROWDS);
    if trial.seed % LARGE_EVERY == LARGE_EVERY - 1 {
        make_large(trial, options)?;
    } else if crowd.permille(3) && options == Options::default() {
        if crowd.permille(250) {
            make_crowded(trial, &mut crowd)?;
        } else {
            make_haunted(trial, &mut crowd)?;
        }
    }
    Ok(())
}
