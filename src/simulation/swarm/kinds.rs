//! The kinds of fault-injection run.
//! ```text
//!   usual faults   planned: nothing fails   flapping: one node crashes repeatedly   crowded: up to 100 nodes   large: many keys
//! ```

use super::trial::{ClockJump, Options, TimestampPattern, Trial};
use crate::world::Fault;
use dcc_embedded::runtime::simulated::{NetworkFaults, Rng};
use dcc_model::config::{Config, Quorum};
use dcc_model::error::Error;
use dcc_model::ids::NodeId;

/// The streams that pick seeds with snapshots and with colliding keys. They too preserve the seeds that found bugs.
pub(super) const SNAPSHOT_STREAM: u64 = 0x1091;

pub(super) const COLLISION_STREAM: u64 = 0x10CB;

/// The stream that picks seeds with clears.
pub(super) const CLEAR_STREAM: u64 = 0xC1EA;

/// One in this many seeds is large.
pub(super) const LARGE_EVERY: u64 = 20_000;

/// How many keys a large node holds.
pub(super) const LARGE_KEYS: u64 = 100_000;

/// Plans some saves, each followed by a restore.
pub(super) fn add_snapshots(trial: &mut Trial, rng: &mut Rng) {
    for _ in 0..1 + rng.below(3) {
        let at_us = rng.below(trial.ends_us);
        let events = rng.below(30) as u32;
        trial.faults.push((at_us, Fault::Save { events }));
        let restore_us = at_us + rng.below(3_000_000);
        trial.faults.push((restore_us, Fault::Restore { events }));
    }
}

/// A short run with few nodes, very many keys, and room for all of them.
pub(super) fn make_large(trial: &mut Trial, options: Options) -> Result<(), Error> {
    let mut rng = Rng::new(trial.seed ^ 0x1A46E);
    let nodes = options
        .nodes
        .unwrap_or_else(|| 2 + rng.below(2) as u8)
        .max(options.replicas.unwrap_or(1));
    let replicas = options.replicas.unwrap_or_else(|| 1 + rng.below(2) as u8);
    let node_bytes = 32 << 20;
    trial.config = Config::new(usize::from(nodes), Some(usize::from(replicas)))?.node_bytes(node_bytes)?;

    trial.ends_us = 3_000_000;
    trial.preloaded_keys = LARGE_KEYS * u64::from(nodes) / u64::from(replicas);
    trial.value_bytes_max = 60;
    trial.keys = trial.preloaded_keys + 100;
    trial.keys_share_hashes = false;
    trial.is_planned = false;
    trial.chunk_bytes = trial.chunk_bytes.map(|bytes| bytes + 1_000);

    trial.faults = draw_faults(&mut rng, nodes, replicas, node_bytes, trial.ends_us);
    let save_us = rng.below(trial.ends_us);
    trial.faults.push((save_us, Fault::Save { events: 20 }));
    Ok(())
}

/// The stream that picks crowded and flapping seeds.
pub(super) const OVERFLOW_STREAM: u64 = 0x4A68;

/// Up to 100 small nodes with up to as many replicas, and few timestamps. Nodes crash and are partitioned.
pub(super) fn make_crowded(trial: &mut Trial, rng: &mut Rng) -> Result<(), Error> {
    let nodes = 10 + rng.below(91);
    let replicas = 1 + if rng.permille(300) { nodes - 1 } else { rng.below(nodes) };
    make_small(trial, rng, nodes, replicas)?;
    trial.ends_us = 600_000 + rng.below(1_200_000);
    trial.gossip_us = 200_000 + rng.below(300_000);

    let pause_us = 20_000 + rng.below(200_000);
    let mut at_us = 0;
    loop {
        at_us += rng.below(2 * pause_us);
        if at_us >= trial.ends_us {
            return Ok(());
        }

        let node = rng.below(nodes) as NodeId;
        let duration_us = rng.below(300_000);
        let fault = match rng.below(4) {
            0 => Fault::Suspect { node },
            1 => Fault::Cut {
                sides: u128::from(rng.bits()) << 64 | u128::from(rng.bits()),
            },
            _ => Fault::Crash {
                node,
                noticed_us: rng.below(50_000),
            },
        };
        let end = if matches!(fault, Fault::Cut { .. }) {
            Fault::Heal
        } else {
            Fault::Recover { node }
        };
        trial.faults.push((at_us, fault));
        trial.faults.push((at_us + duration_us, end));
    }
}

/// A few small nodes: one is unreachable for a long time, detected or not, and another crashes and recovers repeatedly.
pub(super) fn add_flapping_node(trial: &mut Trial, rng: &mut Rng) -> Result<(), Error> {
    let nodes = 3 + rng.below(2);
    let replicas = if rng.permille(850) {
        nodes
    } else {
        2 + rng.below(nodes - 1)
    };
    make_small(trial, rng, nodes, replicas)?;

    // Each incarnation should issue a dot in each partition.
    trial.ends_us = 8_000_000 + rng.below(4_000_000);
    trial.gossip_us = 4_000 + rng.below(8_000);
    trial.call_us_max = 1_000 + rng.below(2_000);
    trial.reads_permille = 100;
    trial.network_faults.delay_us_max = 100 + rng.below(3_000);

    let unreachable = rng.below(nodes) as NodeId;
    let (outage, recovery) = match rng.below(3) {
        0 => (
            Fault::Suspect { node: unreachable },
            Fault::Recover { node: unreachable },
        ),
        1 => (
            Fault::Cut {
                sides: 1 << unreachable,
            },
            Fault::Heal,
        ),
        _ => (
            Fault::Split {
                sides: 1 << unreachable,
            },
            Fault::Unblock,
        ),
    };
    trial.faults.push((rng.below(300_000), outage));
    let recovery_us = trial.ends_us - rng.below(trial.ends_us / 2);
    trial.faults.push((recovery_us, recovery));

    let pause_us = 15_000 + rng.below(30_000);
    let flapping = (unreachable + 1) % nodes as NodeId;
    let mut at_us = 300_000;
    while at_us < trial.ends_us {
        at_us += pause_us / 2 + rng.below(pause_us);
        let node = if rng.permille(995) {
            flapping
        } else {
            rng.below(nodes) as NodeId
        };

        let noticed_us = rng.below(3_000);
        let recovery_us = at_us + 3_000 + rng.below(3_000);
        trial.faults.push((at_us, Fault::Crash { node, noticed_us }));
        trial.faults.push((recovery_us, Fault::Recover { node }));
    }
    Ok(())
}

/// Nodes of 16 KiB, small values and few timestamps, on a network with little loss. The caller plans the faults.
pub(super) fn make_small(trial: &mut Trial, rng: &mut Rng, nodes: u64, replicas: u64) -> Result<(), Error> {
    let config = Config::new(nodes as usize, Some(replicas as usize))?.node_bytes(16 * 1024)?;
    trial.config = config.write_quorum(if rng.permille(500) { Quorum::One } else { Quorum::All })?;

    let lost_permille = if rng.permille(500) { 0 } else { rng.below(50) };
    trial.network_faults = NetworkFaults {
        delay_us_max: 100 + rng.below(20_000),
        lost_permille,
        ..NetworkFaults::NONE
    };

    trial.keys = 20 + rng.below(44);
    trial.key_bytes = 1;
    trial.value_bytes_max = 60;
    trial.timestamps = if rng.permille(700) {
        TimestampPattern::Few
    } else {
        TimestampPattern::Jittered
    };
    trial.call_us_max = 2_000 + rng.below(10_000);

    trial.is_planned = false;
    trial.keys_share_hashes = false;
    trial.broken = 0;
    trial.ttls = None;
    trial.jumps = Vec::new();
    trial.faults = Vec::new();
    Ok(())
}

/// Clock jumps, about one a second, in time order.
pub(super) fn draw_clock_jumps(rng: &mut Rng, nodes: u8, ends_us: u64) -> Vec<ClockJump> {
    let mut at_us = 0;
    let next = || {
        at_us += 1 + rng.below(2_000_000);
        let node = rng.below(u64::from(nodes)) as NodeId;
        let ahead_permille = rng.below(1001);
        (at_us < ends_us).then_some(ClockJump {
            at_us,
            node,
            ahead_permille,
        })
    };
    std::iter::from_fn(next).collect()
}

/// The stream that picks planned seeds.
pub(super) const PLANNED_STREAM: u64 = 0x329C;

/// A run without failures: nodes join and leave, several at a time, with room for everything and mostly one replica.
pub(super) fn make_planned(trial: &mut Trial, rng: &mut Rng, options: Options) -> Result<(), Error> {
    let nodes = trial.config.nodes();
    let replicas = match options.replicas {
        None if rng.permille(600) => 1,
        _ => trial.config.replicas(),
    };
    let node_bytes = 64 * 1024;
    trial.config = Config::new(usize::from(nodes), Some(usize::from(replicas)))?.node_bytes(node_bytes)?;

    trial.network_faults = NetworkFaults {
        delay_us_max: 100 + rng.below(60_000),
        ..NetworkFaults::NONE
    };
    trial.keys = 2 + rng.below(14);
    trial.key_bytes = 1;
    trial.value_bytes_max = 60;
    trial.is_planned = true;
    trial.broken = 0;

    let pause_us = 20_000 + rng.below(400_000);
    let mut at_us = 0;
    let mut joined = nodes;
    trial.faults.clear();
    loop {
        at_us += rng.below(2 * pause_us);
        if at_us >= trial.ends_us {
            return Ok(());
        }

        let node = rng.below(u64::from(joined)) as NodeId;
        let duration_us = rng.below(2_000_000);
        if rng.permille(500) {
            trial.faults.push((at_us, Fault::Join { bytes: node_bytes }));
            joined = (joined + 1).min(nodes + 3);
        } else if joined > replicas {
            trial.faults.push((at_us, Fault::Leave { node }));
            trial.faults.push((at_us + duration_us, Fault::Dismiss { node }));
        }
    }
}

pub(super) fn draw_faults(rng: &mut Rng, nodes: u8, replicas: u8, node_bytes: u64, ends_us: u64) -> Vec<(u64, Fault)> {
    let kinds = rng.bits() | rng.bits();
    let pause_us = 100_000 + rng.below(2_000_000);
    let mut at_us = 0;
    let mut faults = Vec::new();
    let mut joined = nodes;

    loop {
        at_us += rng.below(2 * pause_us);
        if at_us >= ends_us {
            return faults;
        }

        let kind = rng.below(10);
        let node = rng.below(u64::from(joined)) as NodeId;
        let other = rng.below(u64::from(joined)) as NodeId;
        let sides = u128::from(rng.bits());
        let noticed_us = rng.below(600_000);
        let duration_us = rng.below(2_000_000);
        // As large as the others, or twice that: it may have to hold all their version vectors alone.
        let bytes = node_bytes << rng.below(2);
        if kinds >> kind & 1 == 0 {
            continue;
        }

        match kind {
            0 => faults.push((at_us, Fault::Crash { node, noticed_us })),
            1 => {
                faults.push((at_us, Fault::Crash { node, noticed_us }));
                faults.push((at_us + duration_us, Fault::Recover { node }));
            }
            2 => faults.push((at_us, Fault::Recover { node })),
            3 => {
                faults.push((at_us, Fault::Suspect { node }));
                faults.push((at_us + duration_us, Fault::Recover { node }));
            }
            4 => faults.push((at_us, Fault::Block { from: node, to: other })),
            5 => faults.push((at_us, Fault::Split { sides })),
            6 => faults.push((at_us, Fault::Unblock)),
            7 => {
                faults.push((at_us, Fault::Cut { sides }));
                faults.push((at_us + duration_us, Fault::Heal));
            }
            8 if joined < nodes + 3 => {
                faults.push((at_us, Fault::Join { bytes }));
                joined += 1;
            }
            9 if joined > replicas => {
                faults.push((at_us, Fault::Leave { node }));
                faults.push((at_us + duration_us, Fault::Dismiss { node }));
            }
            _ => {}
        }
    }
}
