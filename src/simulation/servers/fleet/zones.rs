//! The steps of an operator whose fleet has zones: zones and `replicas` change, servers join and leave, and whole zones
//! fail.
//!
//! In a calm run, the failures keep to what the manual promises, before and after the step's change. That promise does not
//! look at the ring, so a wrong placement loses keys.

use std::collections::{BTreeMap, BTreeSet};

use super::fault::{Fault, RestartData, Zones};
use super::nodes::server_at;
use super::scenario::Scenario;
use super::stepwise::{Failure, Operator, SERVERS_MAX, SHORT_FAILURES};
use crate::servers::call::{pick, pick_weighted, random_index};
use dcc_embedded::runtime::simulated::Rng;
use dcc_remote::fleet::membership::topology::Topology;

/// Zones are numbered from 1.
const ZONES_MAX: u64 = 4;

/// Which failures an operator causes at once.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Severity {
    /// Each key loses one replica at most, so conditional writes are exact.
    OneReplica,
    /// Each key keeps a replica.
    AllButOne,
    /// Any.
    Unlimited,
}

/// What the operator of a fleet with zones may do.
#[derive(Clone, Copy)]
pub(super) struct Zoning {
    pub(super) severity: Severity,
    pub(super) replicas_min: u8,
}

#[derive(Clone, Copy)]
enum Change {
    Nothing,
    Zones,
    OneZone,
    Replicas,
    ZonesAndReplicas,
    Join,
    Leave,
    /// A zone dies, and its servers are removed.
    LostZone,
}

const CHANGES: &[(u64, Change)] = &[
    (3, Change::Nothing),
    (3, Change::Zones),
    (1, Change::OneZone),
    (4, Change::Replicas),
    (2, Change::ZonesAndReplicas),
    (2, Change::Join),
    (1, Change::Leave),
    (1, Change::LostZone),
];

/// Random zones for all servers: equal ones, unequal ones, or rarely none.
pub(super) fn draw_zones(rng: &mut Rng) -> Zones {
    let count = pick(rng, &[2, 2, 2, 3, 3, ZONES_MAX]);
    let neighbors = 1 + rng.below(2);
    match rng.below(10) {
        0 => Zones::default(),
        1..3 => Zones::from_fn(|_| 1 + rng.below(count) as u8),
        _ => Zones::from_fn(|server| 1 + (server as u64 / neighbors % count) as u8),
    }
}

/// The servers of one ring.
#[derive(Clone)]
struct Layout {
    /// The zone of each server, or 0.
    zones: BTreeMap<usize, u8>,
    replicas: u8,
}

impl Layout {
    fn of(topology: &Topology) -> Self {
        let zones = topology.members.iter().filter_map(|member| {
            let server = server_at(&member.address)?;
            Some((server, Zones::number_of(member.zone.as_deref())))
        });
        Self {
            zones: zones.collect(),
            replicas: topology.replicas,
        }
    }

    fn packed(&self) -> Zones {
        let mut zones = Zones::default();
        for (&server, &zone) in &self.zones {
            zones.set(server, zone);
        }
        zones
    }

    fn has_zones(&self) -> bool {
        self.zones.values().any(|&zone| zone > 0)
    }

    /// How many replicas a key has.
    fn copies(&self) -> usize {
        self.zones.len().min(self.replicas.into())
    }

    /// A server, and the others that fail with it.
    fn with_zone_of(&self, server: usize) -> BTreeSet<usize> {
        let zone = self.zones.get(&server).filter(|&&zone| zone > 0);
        let others = self.zones.iter().filter(|&(_, other)| Some(other) == zone);
        others.map(|(&other, _)| other).chain([server]).collect()
    }

    /// Whether the manual promises that these failures do no more harm than `severity` allows.
    fn tolerates(&self, failed: &BTreeSet<usize>, severity: Severity) -> bool {
        let count_zones = |servers: &[usize]| {
            let zones = servers.iter().map(|&server| self.with_zone_of(server));
            zones.collect::<BTreeSet<_>>().len()
        };
        let all: Vec<_> = self.zones.keys().copied().collect();
        let failed: Vec<_> = all.iter().copied().filter(|server| failed.contains(server)).collect();
        let spread = count_zones(&all).min(self.copies());

        match severity {
            Severity::OneReplica => failed.len() <= 1 || count_zones(&failed) == 1 && spread == self.copies(),
            Severity::AllButOne => failed.len() < self.copies() || count_zones(&failed) < spread,
            Severity::Unlimited => true,
        }
    }
}

impl Operator {
    /// Plans a step on a fleet with this record, and returns when its last fault ends.
    pub(super) fn plan_zoned_step(
        &mut self,
        scenario: &Scenario,
        now_us: u64,
        topology: &Topology,
        zoning: Zoning,
    ) -> u64 {
        let present = Layout::of(topology);
        let servers: Vec<_> = present.zones.keys().copied().collect();
        let change = match servers.len() {
            1 => Change::Join,
            _ => pick_weighted(&mut self.rng, CHANGES),
        };

        let lost = present.with_zone_of(pick(&mut self.rng, &servers));
        let is_dispensable = present.copies() > 1 && servers.len() >= lost.len() + 2;
        let may_lose_zone = is_dispensable && present.tolerates(&lost, zoning.severity) && self.may_crash();
        if matches!(change, Change::LostZone) && may_lose_zone {
            scenario.set_has_sole_replicas(false);
            return self.plan_lost_zone(scenario, now_us, &lost);
        }

        let next = self.plan_change(scenario, now_us, change, &present, zoning);
        self.plan_freeze(scenario, now_us);
        let has_sole_replicas = present.copies().min(next.copies()) == 1;
        scenario.set_has_sole_replicas(has_sole_replicas);

        if has_sole_replicas && zoning.severity != Severity::Unlimited {
            let failures = if self.may_crash() {
                SHORT_FAILURES
            } else {
                self.failures
            };
            let server = pick(&mut self.rng, &servers);
            return self.plan_failure(scenario, now_us, server, failures);
        }
        let failed = self.choose_failures(&present, &next, zoning.severity);

        // Mostly, they fail in the same way at the same moment.
        let rng = &mut self.rng;
        let common = rng.permille(700).then(|| rng.bits());
        let seeds: Vec<_> = failed.iter().map(|_| common.unwrap_or_else(|| rng.bits())).collect();
        let ends_us = failed.iter().zip(seeds).map(|(&server, seed)| {
            self.rng = Rng::new(seed);
            self.plan_failure(scenario, now_us, server, self.failures)
        });
        ends_us.max().unwrap_or(now_us)
    }

    /// False if a patient client allows only stalls.
    fn may_crash(&self) -> bool {
        self.failures
            .iter()
            .any(|(_, failure)| matches!(failure, Failure::Crash))
    }

    /// Plans a change, and returns the layout after it.
    fn plan_change(
        &mut self,
        scenario: &Scenario,
        now_us: u64,
        change: Change,
        present: &Layout,
        zoning: Zoning,
    ) -> Layout {
        let rng = &mut self.rng;
        let client = random_index(rng, self.callers);
        let servers: Vec<_> = present.zones.keys().copied().collect();
        let server = pick(rng, &servers);
        let zone = if present.has_zones() {
            1 + rng.below(ZONES_MAX) as u8
        } else {
            0
        };
        let mut next = present.clone();

        if matches!(change, Change::Zones | Change::ZonesAndReplicas) {
            let zones = draw_zones(rng);
            next.zones = servers.iter().map(|&server| (server, zones.of(server))).collect();
        }
        if matches!(change, Change::Replicas | Change::ZonesAndReplicas) {
            let counts = (zoning.replicas_min..=3).filter(|&count| count != present.replicas);
            let counts: Vec<_> = counts.filter(|&count| usize::from(count) <= servers.len()).collect();
            next.replicas = if counts.is_empty() {
                present.replicas
            } else {
                pick(rng, &counts)
            };
        }

        match change {
            Change::Nothing | Change::LostZone => {}
            Change::Join if servers.len() < SERVERS_MAX => {
                scenario.0.network.borrow_mut().nodes.reuses_servers = rng.permille(700);
                next.zones.insert(scenario.0.next_joiner(), zone);
                scenario.0.network.borrow_mut().nodes.zones = next.packed();
                scenario.fault(now_us, Fault::Join(client));
            }
            Change::Leave if servers.len() > 2 => {
                next.zones.remove(&server);
                scenario.fault(now_us, Fault::Dismiss(client, server));
            }
            Change::Join | Change::Leave => {}
            Change::OneZone => {
                next.zones.insert(server, zone);
                scenario.fault(now_us, Fault::Place(client, next.packed(), next.replicas));
            }
            Change::Zones | Change::Replicas | Change::ZonesAndReplicas => {
                scenario.fault(now_us, Fault::Place(client, next.packed(), next.replicas));
            }
        }
        next
    }

    /// Whole zones of either layout, or as much of them as both layouts tolerate.
    fn choose_failures(&mut self, present: &Layout, next: &Layout, severity: Severity) -> BTreeSet<usize> {
        let rng = &mut self.rng;
        let layout = pick(rng, &[present, next]);
        let servers: Vec<_> = layout.zones.keys().copied().collect();
        let is_tolerated =
            |failed: &BTreeSet<usize>| present.tolerates(failed, severity) && next.tolerates(failed, severity);

        let mut failed = BTreeSet::new();
        for _ in 0..pick(rng, &[0, 1, 1, 1, 1, 2, 2]) {
            for server in layout.with_zone_of(pick(rng, &servers)) {
                if failed.insert(server) && !is_tolerated(&failed) {
                    failed.remove(&server);
                }
            }
        }
        failed
    }

    /// These servers stop, and the operator removes them. They start again much later.
    fn plan_lost_zone(&mut self, scenario: &Scenario, now_us: u64, zone: &BTreeSet<usize>) -> u64 {
        let client = random_index(&mut self.rng, self.callers);
        let until_us = now_us + 3_000_000 + self.rng.below(5_000_000);
        let data = pick(&mut self.rng, &[RestartData::Whole, RestartData::Empty]);

        for (turn, &server) in (1..).zip(zone) {
            scenario.fault(now_us, Fault::Stop(server));
            scenario.fault(now_us + turn * 500_000, Fault::Dismiss(client, server));
            scenario.fault(until_us, Fault::Start(server, data));
        }
        until_us
    }
}
