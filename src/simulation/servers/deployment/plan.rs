//! What a seed chooses. Each seed enables only a few kinds of faults, so that no kind hides the effects of another (swarm
//! testing: Groce et al., 2012).

use std::ops::Range;
use std::time::Duration;

use super::fault::{Fault, Outage};
use super::nodes::{Kind, Nodes, SENTINELS};
use crate::servers::call::{Call, Workload, pick, random_index};
use crate::servers::decisions::{Decision, Subject, draw_decisions};
use crate::servers::network::{Event, SHORT_STALL_US_MAX};
use crate::servers::process::RECOVERY_US;
use crate::servers::world::{ClientPlan, near_pace};
use dcc_embedded::runtime::simulated::Rng;
use dcc_remote::near;
use dcc_remote::protocol::keyspace::Keyspace;
use dcc_remote::protocol::slot::{SLOTS, Slot};

/// The clients have connected by this time. Calls and faults begin after it.
pub(super) const START_US: u64 = 50_000;

/// Enough for the last quarantine to end, and for a write after it to become due.
const QUIET_US: u64 = 6_000_000;

/// The last conditional write begins this long before the other calls end, so that a lock's holder can finish.
const LAST_DECISION_US: u64 = 1_000_000;

/// Whether a seed is like a calm one, except that its servers stall briefly, and its slots stay.
pub(super) fn has_only_stalls(seed: u64, workload: Workload) -> bool {
    workload == Workload::Full && seed.is_multiple_of(10)
}

/// One run.
pub(super) struct Plan {
    pub(super) nodes: Nodes,
    pub(super) clients: Vec<ClientPlan>,
    pub(super) keys: Vec<Vec<u8>>,
    pub(super) events: Vec<(u64, Event<Fault>)>,
    /// Every fault has ended by this time.
    pub(super) faults_end_us: u64,
    /// The share of messages that are lost or very late, until then.
    pub(super) lost_permille: u64,
    pub(super) is_calm: bool,
    /// Multiplies the durations of the run and of its faults.
    pub(super) stretch: u64,
    /// How long the calls go on after the recovery from the last fault.
    pub(super) quiet_us: u64,
}

impl Plan {
    pub(super) fn new(seed: u64, workload: Workload) -> Self {
        let rng = &mut Rng::new(seed ^ 0xDE9107);
        let kind = pick(rng, &[Kind::Single, Kind::Sentinel, Kind::Cluster, Kind::Cluster]);

        // A near cache that adapts may keep one family of keys and drop the other.
        let family = |key_index: u64| near_pace(seed).map_or("", |_| ["a:", "b:"][key_index as usize % 2]);
        let count = 2 + rng.below(7);
        let keys: Vec<_> = (0..count)
            .map(|key_index| format!("{}k{}", family(key_index), rng.below(1000)).into_bytes())
            .collect();

        let near = |ms| near::Settings {
            bytes: 16 << 10,
            ttl: None,
            staleness: Duration::from_millis(ms),
        };
        let client = |_| ClientPlan {
            near: pick(rng, &[None, Some(800), Some(1_000), Some(2_000)]).map(near),
            near_pace: near_pace(seed),
            ahead_us: pick(rng, &[0, 0, 300_000, 3_600_000_000]),
            has_seed_list: rng.permille(500),
        };
        let clients = (0..2 + seed % 2).map(client).collect();

        let nodes = draw_nodes(rng, kind, &keys[0]);
        let is_calm = workload.is_calm(seed);
        let stretch = workload.stretch(seed);
        let faults_end_us = (2_000_000 + rng.below(4_000_000)) * stretch;
        let mut plan = Self {
            nodes,
            clients,
            keys,
            events: Vec::new(),
            faults_end_us,
            lost_permille: 0,
            is_calm,
            stretch,
            quiet_us: if workload == Workload::Full && !is_calm {
                QUIET_US
            } else {
                0
            },
        };

        let has_only_stalls = has_only_stalls(seed, workload);
        plan.set_clocks(rng, is_calm || has_only_stalls);
        plan.add_calls(rng, START_US..faults_end_us + RECOVERY_US);
        if plan.quiet_us > 0 {
            plan.add_calls(
                &mut Rng::new(seed ^ 0x901E7),
                faults_end_us + RECOVERY_US..plan.calls_end_us(),
            );
        }
        for node in &mut plan.nodes.all {
            node.server.full_bytes = workload.memory_bytes(seed).filter(|_| !has_only_stalls);
        }

        if has_only_stalls {
            plan.add_stalls(rng);
        } else {
            plan.draw_faults(rng);
        }
        plan.add_client_lifecycle(&mut Rng::new(seed ^ 0x11FE));
        plan.add_workload(seed, workload);
        plan
    }

    /// Adds the calls of a workload, and the decisions.
    fn add_workload(&mut self, seed: u64, workload: Workload) {
        let during_us = START_US..self.calls_end_us();
        for (at_us, client, call) in workload.calls(seed, self.clients.len(), &self.keys, during_us) {
            self.events.push((at_us, Event::Call(client, call)));
        }

        if self.is_calm || has_only_stalls(seed, workload) {
            self.add_decisions(seed);
        }

        // While a slot moves, a fresh request can be behind by `staleness`.
        let is_request = |(_, event): &(u64, Event<Fault>)| matches!(event, Event::Call(_, Call::Request { .. }));
        if self.is_calm && self.events.iter().any(is_request) {
            self.events
                .retain(|(_, event)| !matches!(event, Event::Fault(Fault::Migrate { .. })));
        }
    }

    fn draw_faults(&mut self, rng: &mut Rng) {
        match rng.below(20) {
            _ if self.is_calm => self.make_calm(rng),
            0 => {}
            1..6 if self.nodes.kind == Kind::Cluster => self.add_faults(rng, 0, 5),
            6..9 => {
                let kind = 10 + rng.below(3);
                self.add_faults(rng, kind, 3);
            }
            _ => {
                let kinds = rng.bits() & rng.bits() | 1 << rng.below(4);
                for kind in (0..13).filter(|kind| kinds >> kind & 1 == 1) {
                    self.add_faults(rng, kind, 3);
                }
                self.lost_permille = if rng.permille(150) { 1 + rng.below(60) } else { 0 };
            }
        }
    }

    pub(super) const fn calls_end_us(&self) -> u64 {
        self.faults_end_us + RECOVERY_US + self.quiet_us
    }

    /// A key has one primary, so no server fails in a calm run. Tombstones expire, and slots move.
    fn make_calm(&mut self, rng: &mut Rng) {
        self.nodes.tombstone_ms = pick(rng, &[1_000, self.nodes.tombstone_ms]);
        if self.nodes.kind == Kind::Cluster {
            self.add_faults(rng, 0, 5);
        }
    }

    /// Stalls of one shard at a time, without a failover.
    fn add_stalls(&mut self, rng: &mut Rng) {
        let mut at_us = START_US + rng.below(1_000_000);
        while at_us < self.faults_end_us {
            let stall = Outage {
                shard: random_index(rng, self.nodes.shards()),
                for_us: 1 + rng.below(SHORT_STALL_US_MAX),
                failover_us: None,
                stops_cluster: false,
            };
            self.events.push((at_us, Event::Fault(Fault::Freeze(stall))));
            self.add_set_in_stall(at_us..self.faults_end_us.min(at_us + stall.for_us));
            at_us += stall.for_us + 1 + rng.below(RECOVERY_US);
        }
    }

    /// A backend's set that waits in a stall, and another client's increments, which show if it is applied again.
    fn add_set_in_stall(&mut self, stall_us: Range<u64>) {
        let call = |client, decision| Event::Call(client, Call::Decide { decision, quorum: None });
        self.events
            .push((stall_us.start, call(0, Decision::BackendSet(Subject::Counter))));
        for at_us in (stall_us.end..stall_us.end + 400_000).step_by(25_000) {
            self.events
                .push((at_us, call(1, Decision::Increment(Subject::Counter))));
        }
    }

    fn add_decisions(&mut self, seed: u64) {
        let keeps_tombstones = self.nodes.tombstone_ms * 1000 > self.calls_end_us();
        let during_us = START_US..self.faults_end_us + RECOVERY_US - LAST_DECISION_US;
        for (at_us, client, call) in draw_decisions(seed, self.clients.len(), keeps_tombstones, during_us) {
            self.events.push((at_us, Event::Call(client, call)));
        }
    }

    /// All servers may be wrong by an hour, and differ from each other by less than the 5 seconds that clients tolerate.
    fn set_clocks(&mut self, rng: &mut Rng, must_agree: bool) {
        let common_us = pick(rng, &[0, 0, 3_600_000_000, -3_600_000_000]);
        let spread_us = pick(rng, &[1, 1, 100_000, 4_000_000]);
        let spread_us = if must_agree { 1 } else { spread_us };
        for node in &mut self.nodes.all {
            node.server.ahead_us = common_us + rng.below(spread_us).cast_signed();
        }
    }

    fn add_calls(&mut self, rng: &mut Rng, during_us: Range<u64>) {
        let clients = self.clients.len();
        let keys = self.keys.len();
        let pause_us = 30_000 + rng.below(150_000);
        let clears_permille = pick(rng, &[0, 0, 0, 30]);
        // A stale entry survives long enough to be noticed only if writes are rare.
        let writes_permille = pick(rng, &[80, 200, 500]);
        let fills_permille = pick(rng, &[0, 30, 150]);

        let mut at_us = during_us.start;
        while at_us < during_us.end {
            let key_index = random_index(rng, keys);
            let key = self.keys[key_index].clone();
            let call = match (rng.permille(clears_permille), rng.permille(writes_permille)) {
                (true, _) => Call::Clear,
                (_, true) if rng.permille(250) => Call::Remove { key, timestamp: None },
                (_, true) => Call::put(&key, None, false),
                _ if rng.permille(fills_permille) => {
                    let longest_us = pick(rng, &[10_000, 600_000, 4_000_000]);
                    Call::Fill {
                        key,
                        compute_us: rng.below(longest_us),
                    }
                }
                _ => Call::Get {
                    keys: self.keys[key_index..keys.min(key_index + pick(rng, &[1, 1, 4]))].to_vec(),
                },
            };
            self.events.push((at_us, Event::Call(random_index(rng, clients), call)));

            let slowdown = if at_us < self.faults_end_us { self.stretch } else { 3 };
            at_us += 1 + rng.below(slowdown * pause_us);
        }

        for client in 0..clients {
            let calls = [
                Call::Get {
                    keys: self.keys.clone(),
                },
                Call::put(&self.keys[random_index(rng, keys)], None, false),
            ];
            self.events
                .extend(calls.map(|call| (during_us.end, Event::Call(client, call))));
        }
    }

    /// In half of the runs, clients end normally or fill their journals.
    fn add_client_lifecycle(&mut self, rng: &mut Rng) {
        for _ in 0..pick(rng, &[0, 0, 2, 6]) {
            let at_us = START_US + rng.below(self.faults_end_us - START_US);
            let client = random_index(rng, self.clients.len());
            let fault = pick(rng, &[Fault::ExitClient(client), Fault::AgeClient(client)]);
            self.events.push((at_us, Event::Fault(fault)));
        }
    }

    /// Adds at least one and at most `count_max` faults of one kind.
    fn add_faults(&mut self, rng: &mut Rng, kind: u64, count_max: u64) {
        for _ in 0..=rng.below(count_max) {
            let nodes = &self.nodes;
            let at_us = START_US + rng.below(self.faults_end_us - START_US);
            let shard = random_index(rng, nodes.shards());
            let client = random_index(rng, self.clients.len());
            let longest_us = pick(rng, &[300_000, 4_000_000 * self.stretch]);
            let for_us = 1 + rng.below(longest_us);
            let failover_us = rng.permille(700).then(|| rng.below(for_us.min(1_500_000)));
            let outage = Outage {
                shard,
                for_us,
                failover_us,
                stops_cluster: rng.permille(300),
            };

            let fault = match (kind, nodes.kind) {
                (0 | 8, Kind::Cluster) => {
                    let slot = nodes.keyspace.slot(&self.keys[random_index(rng, self.keys.len())]);
                    let range = if rng.permille(700) {
                        nodes.range_of(slot)
                    } else {
                        random_index(rng, nodes.ranges())
                    };
                    Fault::Migrate {
                        range,
                        target: shard,
                        for_us,
                    }
                }
                (8 | 9, Kind::Sentinel) => Fault::PartitionSentinel {
                    sentinel: random_index(rng, SENTINELS),
                    for_us,
                },
                (0 | 1 | 8, _) => Fault::Failover(shard),
                (2, _) => Fault::Crash(outage),
                (3, _) => Fault::Freeze(outage),
                (4 | 9, _) => Fault::Partition { client, shard, for_us },
                (5, _) => Fault::Slow {
                    shard,
                    by_us: rng.below(200_000),
                    for_us,
                },
                (6, _) => Fault::FreezeClient { client, for_us },
                (10, _) => {
                    self.add_fault_before(rng, at_us, Fault::Lag(shard));
                    let failures = [Fault::Failover(shard), Fault::Crash(outage), Fault::Freeze(outage)];
                    pick(rng, &failures)
                }
                (11, _) => {
                    self.add_fault_before(rng, at_us, Fault::Save(shard));
                    Fault::Crash(Outage {
                        failover_us: None,
                        ..outage
                    })
                }
                (12, _) => {
                    let later = (at_us..self.faults_end_us.min(at_us + for_us)).step_by(150_000).skip(1);
                    self.events
                        .extend(later.map(|at_us| (at_us, Event::Fault(Fault::Evict))));
                    Fault::Evict
                }
                _ => Fault::RestartClient(client),
            };
            self.events.push((at_us, Event::Fault(fault)));
        }
    }

    /// Adds a fault up to 4 seconds before `at_us`.
    fn add_fault_before(&mut self, rng: &mut Rng, at_us: u64, fault: Fault) {
        let longest_us = pick(rng, &[500_000, 4_000_000]);
        let earlier_us = at_us.saturating_sub(rng.below(longest_us)).max(START_US);
        self.events.push((earlier_us, Event::Fault(fault)));
    }
}

/// The servers. In a cluster, the last shard starts without slots.
fn draw_nodes(rng: &mut Rng, kind: Kind, key: &[u8]) -> Nodes {
    let keyspace = Keyspace::new("sim:");
    if kind != Kind::Cluster {
        return Nodes::new(kind, keyspace, 1, &[(0, 0)]);
    }

    let owners = 2 + random_index(rng, 2);
    let mut starts: Vec<Slot> = (0..6).map(|range| range * (SLOTS / 6)).collect();
    if rng.permille(100) {
        // A shard that gets only this one slot owns no metadata key.
        starts.extend([keyspace.slot(key), (keyspace.slot(key) + 1) % SLOTS]);
        starts.sort_unstable();
        starts.dedup();
    }

    let ranges: Vec<_> = starts
        .into_iter()
        .map(|start| (start, usize::from(start / (SLOTS / 6)) % owners))
        .collect();
    Nodes::new(kind, keyspace, owners + 1, &ranges)
}
