//! Generates a fleet's fault-injection run from a seed. Each seed picks only a few kinds of faults (swarm testing), so
//! that rare combinations occur and no kind masks the others.
//! ```text
//!   seed  ->  the number of servers and clients, the keys and timestamps, the kinds of faults and their times
//! ```

use super::fault::{Comeback, Fault};
use super::scenario::Scenario;
use crate::servers::call::{Call, Workload};
use crate::{Counts, Violation};
use dcc_embedded::runtime::simulated::Chance;

/// The number of fault kinds. A seed enables some of them, one bit each.
const KINDS: u64 = 12;

/// Runs one seed.
///
/// # Errors
/// The first violated invariant.
pub fn run(seed: u64, workload: Workload) -> Result<Counts, Violation> {
    Violation::or_panic(|| live(&mut begin(seed, workload)?)).and_then(|result| result)
}

/// Like [`run`], and also returns the event log.
pub fn run_with_log(seed: u64, workload: Workload) -> (Result<Counts, Violation>, Vec<String>) {
    match begin(seed, workload) {
        Ok(mut world) => {
            let network = std::rc::Rc::clone(&world.0.0.network);
            network.borrow_mut().log = Some(Vec::new());
            (live(&mut world), network.borrow_mut().log.take().unwrap_or_default())
        }
        Err(violation) => (Err(violation), Vec::new()),
    }
}

fn live((world, ends_us): &mut (Scenario, u64)) -> Result<Counts, Violation> {
    world.run_until(*ends_us);
    world.settle()
}

/// The seed's world with all its events planned, and the time at which its faults end.
fn begin(seed: u64, workload: Workload) -> Result<(Scenario, u64), Violation> {
    let mut chance = Chance::new(seed ^ 0xF1EE7);
    let servers = 2 + chance.below(4) as usize;
    let copies = 1 + chance.below(3) as u8;
    let clients = 2 + chance.below(3) as usize;
    let kinds = if chance.permille(100) {
        0
    } else {
        chance.bits() & chance.bits()
    };
    let has = |kind: u64| kinds >> (kind % KINDS) & 1 == 1;
    let skews: Vec<i64> = (0..clients)
        .map(|_| if has(8) { skew(&mut chance) } else { 0 })
        .collect();
    let hints_max = 1 + chance.below(12);
    let made = Scenario::new(seed, servers, copies, &skews, hints_max);
    let world = made.map_err(|error| Violation {
        invariant: "F0",
        at_us: 0,
        what: error.to_string(),
    })?;

    let lost_permille = if chance.permille(100) { 1 + chance.below(30) } else { 0 };
    world.lose_messages(lost_permille, chance.below(3) * 300);
    let ends_us = 5_000_000 + chance.below(20_000_000);
    // With many, rarely written keys, the next write does not hide a missed one.
    let (keys, quiet) = if chance.permille(400) {
        (20 + chance.below(40), 5)
    } else {
        (1 + chance.below(12), 1)
    };
    let by_clock = chance.below(3) * 500;
    let ends = chance.permille(300);
    let pause_us = (5_000 + chance.below(100_000)) * quiet;
    let mut at_us = 100_000;
    while at_us < ends_us {
        at_us += 1 + chance.below(pause_us);
        let client = chance.below(clients as u64) as usize;
        let key = key_of(chance.below(keys));
        let timestamp = (!chance.permille(by_clock)).then(|| {
            1 + if chance.permille(300) {
                chance.below(50)
            } else {
                at_us / 1000
            }
        });
        let ttl_ms = (ends && chance.permille(500)).then(|| 1 + chance.below(8_000));
        let call = match chance.below(20) {
            0..8 => Call::Get {
                keys: (0..1 + chance.below(4)).map(|_| key_of(chance.below(keys))).collect(),
            },
            8..16 => Call::Put {
                key,
                value: None,
                timestamp,
                ttl_ms,
                if_absent: chance.permille(100),
            },
            16 => Call::Touch { key, ttl_ms },
            _ => Call::Remove { key, timestamp },
        };
        world.call(at_us, client, call);
    }
    // Clears have their own random stream, so that they do not change the rest of a seed's run.
    let mut clears = Chance::new(seed ^ 0xC1EA5);
    for _ in 0..if clears.permille(200) { 1 + clears.below(4) } else { 0 } {
        let client = clears.below(clients as u64) as usize;
        world.call(clears.below(ends_us), client, Call::Clear);
    }
    plan_fills(&world, &mut Chance::new(seed ^ 0xF111), (clients, keys), ends_us);
    set_clocks(&world, &mut Chance::new(seed ^ 0xC10C));
    for kind in (0..KINDS).filter(|&kind| has(kind)) {
        for _ in 0..1 + chance.below(4) {
            let from_us = chance.below(ends_us);
            plan(&world, &mut chance, kind, (from_us, ends_us), (servers, clients));
        }
    }
    let names: Vec<_> = (0..keys).map(key_of).collect();
    for (at_us, client, call) in workload.calls(seed, clients, &names, 100_000..ends_us) {
        world.call(at_us, client, call);
    }
    Ok((world, ends_us))
}

/// Guarded fills. Many race with a remove, and some with the eviction of its tombstone too.
fn plan_fills(world: &Scenario, chance: &mut Chance, (clients, keys): (usize, u64), ends_us: u64) {
    let evicting = if chance.permille(500) {
        world.0.network.borrow().nodes.all.len()
    } else {
        0
    };
    for _ in 0..chance.below(2) * chance.below(16) {
        let key = key_of(chance.below(keys));
        let at_us = chance.below(ends_us);
        let longest_ms = [10, 600, 3_000][chance.below(3) as usize];
        let compute_ms = 1 + chance.below(longest_ms);
        let [filler, remover] = [(); 2].map(|()| chance.below(clients as u64) as usize);
        world.call(
            at_us,
            filler,
            Call::Fill {
                key: key.clone(),
                compute_us: compute_ms * 1000,
            },
        );
        let removed_us = at_us + chance.below(2 * compute_ms * 1000);
        if removed_us < (at_us + compute_ms * 1000).min(ends_us) {
            world.call(removed_us, remover, Call::Remove { key, timestamp: None });
            for server in 0..evicting {
                world.fault(removed_us + 10_000, Fault::Evict(server, 3));
            }
        }
    }
}

/// All servers may be wrong by an hour, and differ from each other by less than the 5 seconds that clients tolerate.
fn set_clocks(world: &Scenario, chance: &mut Chance) {
    let common_us = [0, 0, 3_600_000_000, -3_600_000_000][chance.below(4) as usize];
    let spread_us = [1, 1, 100_000, 4_000_000][chance.below(4) as usize];
    for server in &mut world.0.network.borrow_mut().nodes.all {
        server.ahead_us = common_us + chance.below(spread_us).cast_signed();
    }
}

/// The name of a key.
fn key_of(number: u64) -> Vec<u8> {
    format!("key {number}").into_bytes()
}

fn skew(chance: &mut Chance) -> i64 {
    let second = 1_000_000;
    let most = [second / 10, 3 * second, 3_600 * second][chance.below(3) as usize];
    chance.below(2 * most as u64).cast_signed() - most
}

/// Plans a fault of this kind, and its end.
fn plan(
    world: &Scenario,
    chance: &mut Chance,
    kind: u64,
    (from_us, ends_us): (u64, u64),
    (servers, clients): (usize, usize),
) {
    let server = chance.below(servers as u64) as usize;
    let client = chance.below(clients as u64) as usize;
    // Some faults end before any client's next heartbeat.
    let longest_us = if chance.permille(300) { 300_000 } else { 5_000_000 };
    let until_us = from_us + chance.below(longest_us);
    let comeback = [Comeback::Whole, Comeback::Old, Comeback::Empty][chance.below(3) as usize];
    let fault = |at_us: u64, fault| world.fault(at_us.min(ends_us), fault);
    match kind {
        0 | 1 => {
            fault(from_us.saturating_sub(chance.below(3_000_000)), Fault::Save(server));
            fault(from_us, Fault::Stop(server));
            fault(until_us, Fault::Start(server, comeback));
        }
        2 => fault(from_us, Fault::Evict(server, 1 + chance.below(4) as u8)),
        3 => fault(from_us, Fault::Flush(server)),
        4 if from_us.is_multiple_of(3) => {
            fault(from_us, Fault::Evicting(server, true));
            fault(until_us, Fault::Evicting(server, false));
        }
        4 => {
            fault(from_us, Fault::Full(server, true));
            fault(until_us, Fault::Full(server, false));
        }
        5 => {
            fault(from_us, Fault::Slow(server, chance.below(600_000)));
            fault(until_us, Fault::Slow(server, 0));
        }
        6 | 7 => {
            fault(from_us, Fault::Partition(client, server, true));
            fault(until_us, Fault::Partition(client, server, false));
        }
        // Clock skew is set at the start.
        8 => {}
        9 => fault(
            from_us,
            [Fault::Die, Fault::Exit, Fault::Age][(from_us % 3) as usize](client),
        ),
        10 => fault(from_us, Fault::Freeze(client, until_us.min(ends_us) - from_us)),
        _ => {
            let change = if chance.permille(500) {
                Fault::Join(client)
            } else {
                Fault::Leave(client, server)
            };
            fault(from_us, change);
        }
    }
}
