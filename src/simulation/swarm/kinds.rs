//! The kinds of fault-injection run.
//! ```text
//!   usual faults   planned: nothing fails   haunted: one node crashes repeatedly   crowded: up to 100 nodes   large: many keys
//! ```

use super::trial::{Jump, Options, Times, Trial};
use crate::world::Fault;
use dcc_core::model::config::{Config, Quorum};
use dcc_core::model::error::Error;
use dcc_core::model::ids::NodeId;
use dcc_embedded::runtime::simulated::{Chance, Weather};

/// The streams that pick seeds with snapshots and with colliding keys. They too preserve the seeds that found bugs.
pub(super) const FILES: u64 = 0x1091;

pub(super) const SHARED: u64 = 0x10CB;

/// The stream that picks seeds with clears.
pub(super) const CLEARS: u64 = 0xC1EA;

/// One in this many seeds is large.
pub(super) const LARGE_EVERY: u64 = 20_000;

/// How many keys a large node holds.
pub(super) const LARGE_KEYS: u64 = 100_000;

/// Plans some saves, each followed by a restore.
pub(super) fn add_snapshots(trial: &mut Trial, chance: &mut Chance) {
    for _ in 0..1 + chance.below(3) {
        let at_us = chance.below(trial.ends_us);
        let events = chance.below(30) as u32;
        trial.faults.push((at_us, Fault::Save { events }));
        trial
            .faults
            .push((at_us + chance.below(3_000_000), Fault::Restore { events }));
    }
}

/// A short run with few nodes, very many keys, and room for all of them.
pub(super) fn make_large(trial: &mut Trial, options: Options) -> Result<(), Error> {
    let mut chance = Chance::new(trial.seed ^ 0x1A46E);
    let nodes = options
        .nodes
        .unwrap_or_else(|| 2 + chance.below(2) as u8)
        .max(options.replicas.unwrap_or(1));
    let replicas = options.replicas.unwrap_or_else(|| 1 + chance.below(2) as u8);
    let node_bytes = 32 << 20;
    trial.config = Config::new(usize::from(nodes), Some(usize::from(replicas)))?.node_bytes(node_bytes)?;
    trial.ends_us = 3_000_000;
    trial.filled = LARGE_KEYS * u64::from(nodes) / u64::from(replicas);
    trial.value_bytes_max = 60;
    trial.keys = trial.filled + 100;
    trial.keys_share_hashes = false;
    (trial.is_planned, trial.chunk_bytes) = (false, trial.chunk_bytes.map(|bytes| bytes + 1_000));
    trial.faults = faults(&mut chance, nodes, replicas, node_bytes, trial.ends_us);
    trial
        .faults
        .push((chance.below(trial.ends_us), Fault::Save { events: 20 }));
    Ok(())
}

/// The stream that picks crowded and haunted seeds.
pub(super) const CROWDS: u64 = 0x4A68;

/// Up to 100 small nodes with up to as many replicas, and few timestamps. Nodes crash and are partitioned.
pub(super) fn make_crowded(trial: &mut Trial, chance: &mut Chance) -> Result<(), Error> {
    let nodes = 10 + chance.below(91);
    let replicas = 1 + if chance.permille(300) {
        nodes - 1
    } else {
        chance.below(nodes)
    };
    make_small(trial, chance, nodes, replicas)?;
    trial.ends_us = 600_000 + chance.below(1_200_000);
    trial.gossip_us = 200_000 + chance.below(300_000);
    let pause_us = 20_000 + chance.below(200_000);
    let mut at = 0;
    loop {
        at += chance.below(2 * pause_us);
        if at >= trial.ends_us {
            return Ok(());
        }
        let node = chance.below(nodes) as NodeId;
        let back_us = chance.below(300_000);
        let fault = match chance.below(4) {
            0 => Fault::Suspect { node },
            1 => Fault::Cut {
                sides: u128::from(chance.bits()) << 64 | u128::from(chance.bits()),
            },
            _ => Fault::Crash {
                node,
                noticed_us: chance.below(50_000),
            },
        };
        let end = if matches!(fault, Fault::Cut { .. }) {
            Fault::Heal
        } else {
            Fault::Recover { node }
        };
        trial.faults.push((at, fault));
        trial.faults.push((at + back_us, end));
    }
}

/// A few small nodes: one is unreachable for a long time, detected or not, and another crashes and recovers repeatedly.
pub(super) fn make_haunted(trial: &mut Trial, chance: &mut Chance) -> Result<(), Error> {
    let nodes = 3 + chance.below(2);
    let replicas = if chance.permille(850) {
        nodes
    } else {
        2 + chance.below(nodes - 1)
    };
    make_small(trial, chance, nodes, replicas)?;
    // Each incarnation should issue a dot in each partition.
    trial.ends_us = 8_000_000 + chance.below(4_000_000);
    trial.gossip_us = 4_000 + chance.below(8_000);
    trial.call_us_max = 1_000 + chance.below(2_000);
    trial.reads_permille = 100;
    trial.weather.delay_us_max = 100 + chance.below(3_000);
    let away = chance.below(nodes) as NodeId;
    let (gone, back) = match chance.below(3) {
        0 => (Fault::Suspect { node: away }, Fault::Recover { node: away }),
        1 => (Fault::Cut { sides: 1 << away }, Fault::Heal),
        _ => (Fault::Split { sides: 1 << away }, Fault::Unblock),
    };
    trial.faults.push((chance.below(300_000), gone));
    trial
        .faults
        .push((trial.ends_us - chance.below(trial.ends_us / 2), back));
    let pause_us = 15_000 + chance.below(30_000);
    let haunted = (away + 1) % nodes as NodeId;
    let mut at = 300_000;
    while at < trial.ends_us {
        at += pause_us / 2 + chance.below(pause_us);
        let node = if chance.permille(995) {
            haunted
        } else {
            chance.below(nodes) as NodeId
        };
        trial.faults.push((
            at,
            Fault::Crash {
                node,
                noticed_us: chance.below(3_000),
            },
        ));
        trial
            .faults
            .push((at + 3_000 + chance.below(3_000), Fault::Recover { node }));
    }
    Ok(())
}

/// Nodes of 16 KiB, small values and few timestamps, on a network with little loss. The caller plans the faults.
pub(super) fn make_small(trial: &mut Trial, chance: &mut Chance, nodes: u64, replicas: u64) -> Result<(), Error> {
    let config = Config::new(nodes as usize, Some(replicas as usize))?.node_bytes(16 * 1024)?;
    trial.config = config.write_quorum(if chance.permille(500) { Quorum::One } else { Quorum::All })?;
    let lost_permille = if chance.permille(500) { 0 } else { chance.below(50) };
    trial.weather = Weather {
        delay_us_max: 100 + chance.below(20_000),
        lost_permille,
        ..Weather::FINE
    };
    trial.keys = 20 + chance.below(44);
    trial.key_bytes = 1;
    trial.value_bytes_max = 60;
    trial.times = if chance.permille(700) {
        Times::Few
    } else {
        Times::Nearly
    };
    trial.call_us_max = 2_000 + chance.below(10_000);
    trial.is_planned = false;
    trial.keys_share_hashes = false;
    trial.broken = 0;
    trial.ttls = None;
    trial.jumps = Vec::new();
    trial.faults = Vec::new();
    Ok(())
}

/// Clock jumps, about one a second, in time order.
pub(super) fn jumps(chance: &mut Chance, nodes: u8, ends_us: u64) -> Vec<Jump> {
    let mut at_us = 0;
    let next = || {
        at_us += 1 + chance.below(2_000_000);
        let node = chance.below(u64::from(nodes)) as NodeId;
        let ahead_permille = chance.below(1001);
        (at_us < ends_us).then_some(Jump {
            at_us,
            node,
            ahead_permille,
        })
    };
    std::iter::from_fn(next).collect()
}

/// The stream that picks planned seeds.
pub(super) const PLANS: u64 = 0x329C;

/// A run without failures: nodes join and leave, several at a time, with room for everything and mostly one replica.
pub(super) fn make_planned(trial: &mut Trial, chance: &mut Chance, options: Options) -> Result<(), Error> {
    let nodes = trial.config.nodes();
    let replicas = match options.replicas {
        None if chance.permille(600) => 1,
        _ => trial.config.replicas(),
    };
    let node_bytes = 64 * 1024;
    trial.config = Config::new(usize::from(nodes), Some(usize::from(replicas)))?.node_bytes(node_bytes)?;
    trial.weather = Weather {
        delay_us_max: 100 + chance.below(60_000),
        ..Weather::FINE
    };
    trial.keys = 2 + chance.below(14);
    trial.key_bytes = 1;
    trial.value_bytes_max = 60;
    trial.is_planned = true;
    trial.broken = 0;
    let pause_us = 20_000 + chance.below(400_000);
    let mut at = 0;
    let mut joined = nodes;
    trial.faults.clear();
    loop {
        at += chance.below(2 * pause_us);
        if at >= trial.ends_us {
            return Ok(());
        }
        let node = chance.below(u64::from(joined)) as NodeId;
        let back_us = chance.below(2_000_000);
        if chance.permille(500) {
            trial.faults.push((at, Fault::Join { bytes: node_bytes }));
            joined = (joined + 1).min(nodes + 3);
        } else if joined > replicas {
            trial.faults.push((at, Fault::Leave { node }));
            trial.faults.push((at + back_us, Fault::Dismiss { node }));
        }
    }
}

pub(super) fn faults(chance: &mut Chance, nodes: u8, replicas: u8, node_bytes: u64, ends_us: u64) -> Vec<(u64, Fault)> {
    let kinds = chance.bits() | chance.bits();
    let pause_us = 100_000 + chance.below(2_000_000);
    let mut at = 0;
    let mut all = Vec::new();
    let mut joined = nodes;
    loop {
        at += chance.below(2 * pause_us);
        if at >= ends_us {
            return all;
        }
        let kind = chance.below(10);
        let node = chance.below(u64::from(joined)) as NodeId;
        let other = chance.below(u64::from(joined)) as NodeId;
        let sides = u128::from(chance.bits());
        let noticed_us = chance.below(600_000);
        let back_us = chance.below(2_000_000);
        // As large as the others, or twice that: it may have to hold all their version vectors alone.
        let bytes = node_bytes << chance.below(2);
        if kinds >> kind & 1 == 0 {
            continue;
        }
        match kind {
            0 => all.push((at, Fault::Crash { node, noticed_us })),
            1 => {
                all.push((at, Fault::Crash { node, noticed_us }));
                all.push((at + back_us, Fault::Recover { node }));
            }
            2 => all.push((at, Fault::Recover { node })),
            3 => {
                all.push((at, Fault::Suspect { node }));
                all.push((at + back_us, Fault::Recover { node }));
            }
            4 => all.push((at, Fault::Block { from: node, to: other })),
            5 => all.push((at, Fault::Split { sides })),
            6 => all.push((at, Fault::Unblock)),
            7 => {
                all.push((at, Fault::Cut { sides }));
                all.push((at + back_us, Fault::Heal));
            }
            8 if joined < nodes + 3 => {
                all.push((at, Fault::Join { bytes }));
                joined += 1;
            }
            9 if joined > replicas => {
                all.push((at, Fault::Leave { node }));
                all.push((at + back_us, Fault::Dismiss { node }));
            }
            _ => {}
        }
    }
}
