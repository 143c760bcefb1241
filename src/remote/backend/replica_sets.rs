//! The sets of servers that hold a key together. They answer which failures a fleet survives.
//!
//! Invariant: [`ReplicaSets::covers_every_key`] is the only rule for whether failures have left a key without a replica.

use dcc_model::config::Quorum;
use dcc_model::node_set::NodeSet;
use dcc_model::ring::Ring;

/// The distinct sets of owners on a fleet's rings.
#[derive(Debug)]
pub struct ReplicaSets {
    pub(crate) present: Vec<NodeSet>,
    /// Empty unless a rebalance is in progress.
    next: Vec<NodeSet>,
    /// With fewer failed servers than this, every key has a replica, so the sets need not be searched.
    replicas_min: usize,
}

/// How many more failures a fleet survives, whichever they are. Every key then still has a replica that is in sync.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FailureMargins {
    /// The number of servers.
    pub servers: u8,
    /// The number of whole zones, if the fleet has zones.
    pub zones: Option<u8>,
}

fn sets_of(ring: &Ring) -> Vec<NodeSet> {
    let owners = |partition| ring.owners(partition, ring.members()).collect();
    let mut sets: Vec<NodeSet> = (0..ring.partitions()).map(owners).collect();
    sets.sort_unstable_by_key(|set| set.words());
    sets.dedup();
    sets
}

impl ReplicaSets {
    pub(crate) fn new(present: &Ring, next: Option<&Ring>) -> Self {
        let replicas = present.replicas().min(next.map_or(u8::MAX, Ring::replicas));
        Self {
            present: sets_of(present),
            next: next.map(sets_of).unwrap_or_default(),
            replicas_min: present.members().len().min(replicas.into()),
        }
    }

    pub(crate) fn on_both_rings(&self) -> impl Iterator<Item = &NodeSet> {
        self.present.iter().chain(&self.next)
    }

    /// Whether every key has a replica outside `failed`. Both rings count, because other clients may already write only
    /// to the next one.
    pub(crate) fn covers_every_key(&self, failed: NodeSet) -> bool {
        failed.len() < self.replicas_min || self.on_both_rings().all(|set| !set.difference(failed).is_empty())
    }

    /// The margins of the present ring that are left after the servers in `failed`.
    pub(crate) fn margins(&self, failed: NodeSet, zones: &[NodeSet]) -> FailureMargins {
        let margin = |count: &dyn Fn(NodeSet) -> usize| {
            let counts = self.present.iter().map(|set| count(set.difference(failed)));
            counts.min().unwrap_or(0).saturating_sub(1) as u8
        };
        let count_zones = |set: NodeSet| zones.iter().filter(|&&zone| set.difference(zone) != set).count();

        FailureMargins {
            servers: margin(&NodeSet::len),
            zones: (!zones.is_empty()).then(|| margin(&count_zones)),
        }
    }
}

/// How many replicas a quorum needs, or `None` for all that can be reached. A number that is above the replicas means all
/// of them, so a client keeps working after an operator has lowered their number.
#[inline]
pub(crate) fn replies_required(quorum: Quorum, replicas: u8) -> Option<u8> {
    match quorum {
        Quorum::Count(count) => Some(count.min(replicas)),
        _ => quorum.required(replicas),
    }
}
