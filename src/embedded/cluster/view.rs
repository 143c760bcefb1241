//! The cluster view: an immutable snapshot of membership and partition ownership, replaced on every change.
//! ```text
//!   members   0 live, 1 failed, 2 live, 3 cut off ..      ring: each partition's preference list
//!                        |                                     |
//!                        +---------------+---------------------+
//!                                        v
//!   partition 17:  owners 2 0 4     the first R live nodes on its preference list
//!                  leaving 3        a former owner that is still rebalancing, or is unreachable
//!                  serving 3        a former owner that is queried until every owner has pulled
//! ```
//! Invariant: it is the only source of key placement for reads, writes, repair and rebalancing.

use std::sync::{Arc, OnceLock};

use dcc_model::config::Config;
use dcc_model::error::Error;
use dcc_model::ids::{NODES_MAX, NodeId, PartitionId};
use dcc_model::node_set::NodeSet;
use dcc_model::ring::{Ring, Slicing};
use dcc_node::protocol::Peer;
use dcc_node::protocol::version_vector::{Incarnation, VersionVector};
use dcc_node::storage::entry_bytes_max;

/// The state of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// It is reachable.
    Live,
    /// It is unreachable, and keeps its data.
    CutOff,
    /// It has crashed, and its data is lost.
    Failed,
}

impl State {
    /// Its name.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Live => "live",
            Self::CutOff => "cut off",
            Self::Failed => "failed",
        }
    }
}

/// A node that belongs to the cache, whatever its state.
#[derive(Clone, Copy, Debug)]
pub struct Member {
    /// Its current incarnation.
    pub peer: Peer,
    /// Its state.
    pub state: State,
    /// Its capacity, in bytes.
    pub bytes_max: u64,
    /// It is being removed: it owns nothing, and its data is being rebalanced.
    pub leaving: bool,
    /// It failed because its metadata exceeded its capacity, and restarts when that would fit.
    pub is_outgrown: bool,
}

/// A node's gossip partners, and the partitions that it shares with each.
type Partners = Vec<(NodeId, Vec<PartitionId>)>;

/// One view of the cluster.
#[derive(Clone)]
pub struct View {
    view_number: u64,
    replicas: u8,
    partitions: u16,
    ring: Arc<Ring>,
    slicing: Slicing,
    members: Vec<Option<Member>>,
    live: NodeSet,
    /// For each node ever seen: its current incarnation; if that has ended, the smallest number a later one may have.
    incarnations: Vec<Peer>,
    /// How many owners each partition has: the replicas, or all live nodes if they are fewer.
    owners_per_partition: usize,
    owners: Vec<NodeId>,
    /// Nodes that hold a partition and do not own it.
    holders: Vec<NodeSet>,
    /// The holders that still serve: former owners that have stayed live, while not every owner has pulled.
    serving: Vec<NodeSet>,
    /// The writes that the owners must pull from those holders, recorded on first use.
    handovers: Arc<[OnceLock<VersionVector>]>,
    /// The nodes that each node cannot reach because of a network partition.
    cuts: Vec<NodeSet>,
    entry_bytes_max: u64,
    /// The capacity of the largest node ever: a value that fitted only there may still be stored.
    node_bytes_max: u64,
    /// Each node's gossip partners, computed on first use.
    partners: OnceLock<Vec<Partners>>,
}

impl View {
    /// The first view: `config.nodes()` live nodes in these incarnations.
    pub fn new(config: &Config, partitions: u16, incarnations: &[Incarnation]) -> Self {
        let bytes_max = config.bytes_of_a_node();
        let member = |(node, &incarnation): (usize, &Incarnation)| {
            let peer = Peer {
                node: node as NodeId,
                incarnation,
            };
            Some(Member {
                peer,
                state: State::Live,
                bytes_max,
                leaving: false,
                is_outgrown: false,
            })
        };
        let mut members: Vec<_> = incarnations.iter().enumerate().map(member).collect();
        members.resize(usize::from(NODES_MAX), None);

        let slicing = Slicing {
            partitions,
            replicas: config.replicas(),
            node_bytes: bytes_max,
        };
        let mut view = Self {
            view_number: 0,
            slicing,
            replicas: config.replicas(),
            partitions,
            ring: Arc::new(Ring::nested(slicing, &weights(&members))),
            members,
            live: NodeSet::new(),
            incarnations: Vec::new(),
            owners_per_partition: 0,
            owners: Vec::new(),
            holders: vec![NodeSet::new(); usize::from(partitions)],
            serving: vec![NodeSet::new(); usize::from(partitions)],
            handovers: Arc::default(),
            cuts: vec![NodeSet::new(); usize::from(NODES_MAX)],
            entry_bytes_max: 0,
            node_bytes_max: 0,
            partners: OnceLock::new(),
        };

        view.assign_owners();
        view.incarnations = view.members().map(|member| member.peer).collect();
        view
    }

    /// The view after applying `change` to the members. A former owner still holds its partitions, unless it has
    /// crashed or was removed.
    pub fn with_members(&self, change: impl FnOnce(&mut Vec<Option<Member>>)) -> Self {
        let mut view = self.clone();
        view.view_number += 1;
        view.partners = OnceLock::new();
        view.handovers = (0..self.partitions).map(|_| OnceLock::new()).collect();

        change(&mut view.members);
        if weights(&view.members) != weights(&self.members) {
            view.ring = Arc::new(Ring::nested(self.slicing, &weights(&view.members)));
        }

        view.assign_owners();
        view.incarnations = (0..NODES_MAX)
            .filter_map(|node| self.incarnation_after(&view, node))
            .collect();

        for partition in 0..self.partitions {
            let mut holders = self.all_holders(partition);
            for node in holders.iter() {
                // A new incarnation has none of the old one's data.
                let is_same_incarnation = view
                    .member(node)
                    .is_some_and(|member| member.state != State::Failed && member.peer == self.peer(node));
                if !is_same_incarnation || view.owners(partition).contains(&node) {
                    holders.remove(node);
                }
            }
            view.holders[usize::from(partition)] = holders;

            // A node that was down has missed writes, so it must not serve.
            let was_read_target: NodeSet = self.read_targets(partition).collect();
            let serving = holders
                .iter()
                .filter(|&node| view.live.contains(node) && was_read_target.contains(node))
                .collect();
            view.serving[usize::from(partition)] = serving;
        }
        view
    }

    /// The view after the `released` holders dropped their partitions, and all owners synced the `pulled` ones.
    pub(crate) fn handed_over(&self, released: &[(NodeId, PartitionId)], pulled: &[PartitionId]) -> Self {
        let mut view = self.clone();
        view.view_number += 1;
        view.partners = OnceLock::new();

        for &(node, partition) in released {
            view.holders[usize::from(partition)].remove(node);
            view.serving[usize::from(partition)].remove(node);
        }
        for &partition in pulled {
            view.serving[usize::from(partition)] = NodeSet::new();
        }
        view
    }

    /// The view after applying `change` to the network partitions.
    pub fn with_cuts(&self, change: impl FnOnce(&mut [NodeSet])) -> Self {
        let mut view = self.clone();
        view.view_number += 1;
        change(&mut view.cuts);
        view
    }

    /// The incarnation to announce for a node once `next` is the view.
    fn incarnation_after(&self, next: &Self, node: NodeId) -> Option<Peer> {
        let successor_of = |member: Member| Peer {
            node,
            incarnation: member.peer.incarnation.successor(),
        };

        match next.member(node) {
            Some(member) if member.state != State::Failed => Some(member.peer),
            Some(member) => Some(successor_of(member)),
            None => {
                let last_announced = || self.incarnations.iter().find(|peer| peer.node == node).copied();
                self.member(node).map(successor_of).or_else(last_announced)
            }
        }
    }

    fn assign_owners(&mut self) {
        let members = self.members.iter().flatten();
        self.live = members
            .clone()
            .filter(|member| member.state == State::Live)
            .map(|member| member.peer.node)
            .collect();
        let staying: NodeSet = members
            .clone()
            .filter(|member| member.state == State::Live && !member.leaving)
            .map(|member| member.peer.node)
            .collect();

        self.owners_per_partition = usize::from(self.replicas).min(staying.len());
        self.owners = (0..self.partitions)
            .flat_map(|partition| self.ring.owners(partition, staying))
            .collect();

        self.node_bytes_max = members
            .clone()
            .map(|member| member.bytes_max)
            .fold(self.node_bytes_max, u64::max);
        self.entry_bytes_max = members
            .map(|member| entry_bytes_max(member.bytes_max))
            .min()
            .unwrap_or(0);
    }

    /// The view number, which each change increments.
    pub const fn epoch(&self) -> u64 {
        self.view_number
    }

    /// The replication factor.
    #[inline]
    pub const fn replicas(&self) -> u8 {
        self.replicas
    }

    /// The number of partitions of the hash space.
    #[inline]
    pub const fn partitions(&self) -> u16 {
        self.partitions
    }

    /// The live owners of a partition, in read order.
    #[inline]
    pub fn owners(&self, partition: PartitionId) -> &[NodeId] {
        let start = usize::from(partition) * self.owners_per_partition;
        &self.owners[start..start + self.owners_per_partition]
    }

    /// Whether a node is one of a partition's live owners.
    pub(super) fn is_owner(&self, partition: PartitionId, node: NodeId) -> bool {
        self.owners(partition).contains(&node)
    }

    /// The home nodes of a partition, in order: its owners when all nodes are live.
    pub fn homes(&self, partition: PartitionId) -> impl Iterator<Item = NodeId> + '_ {
        let staying: NodeSet = self
            .members()
            .filter(|member| !member.leaving)
            .map(|member| member.peer.node)
            .collect();
        self.ring.owners(partition, staying)
    }

    /// Whether all home nodes of a partition are crashed or unreachable.
    pub(crate) fn is_orphaned(&self, partition: PartitionId) -> bool {
        let all_live = || self.members().all(|member| member.state == State::Live);
        partition < self.partitions && !all_live() && !self.homes(partition).any(|home| self.live.contains(home))
    }

    /// Nodes that hold a partition without owning it.
    pub fn holders(&self, partition: PartitionId) -> NodeSet {
        self.holders[usize::from(partition)]
    }

    /// Whether a live node holds a partition without owning it.
    pub(super) fn has_live_former_owner(&self, partition: PartitionId) -> bool {
        self.holders(partition).iter().any(|holder| self.live.contains(holder))
    }

    /// The holders that still serve: former owners that have stayed live, while not every owner has pulled.
    pub fn serving(&self, partition: PartitionId) -> NodeSet {
        self.serving[usize::from(partition)]
    }

    /// The writes that a partition's owners must pull before its former owners stop serving.
    pub(super) fn handover(&self, partition: PartitionId) -> &OnceLock<VersionVector> {
        &self.handovers[usize::from(partition)]
    }

    /// The nodes to query for a partition: its owners, and the former owners that still serve. Together they have every
    /// acknowledged write at any stage of a planned membership change.
    pub fn read_targets(&self, partition: PartitionId) -> impl Iterator<Item = NodeId> + '_ {
        let owners = self.owners(partition).iter().copied();
        owners.chain(self.serving(partition).iter())
    }

    /// Owners and other holders.
    pub fn all_holders(&self, partition: PartitionId) -> NodeSet {
        let owners = self.owners(partition).iter().copied();
        owners.chain(self.holders(partition).iter()).collect()
    }

    /// The current incarnation of a node.
    #[inline]
    pub fn peer(&self, node: NodeId) -> Peer {
        let absent = Peer {
            node,
            incarnation: Incarnation(0),
        };
        self.members[usize::from(node)].map_or(absent, |member| member.peer)
    }

    /// A node, if it belongs to the cache.
    pub fn member(&self, node: NodeId) -> Option<Member> {
        self.members.get(usize::from(node)).copied().flatten()
    }

    /// All nodes that belong to the cache.
    pub fn members(&self) -> impl Iterator<Item = Member> + '_ {
        self.members.iter().flatten().copied()
    }

    /// Looks up a member by an id that the caller supplied.
    ///
    /// # Errors
    /// [`Error::NoSuchNode`] when there is none.
    pub fn find(&self, node: usize) -> Result<Member, Error> {
        let found = NodeId::try_from(node).ok().and_then(|node| self.member(node));
        found.ok_or_else(|| Error::NoSuchNode {
            node: node.to_string(),
            nodes: self.members().map(|member| member.peer.node).collect(),
        })
    }

    /// For each node ever seen: its current incarnation; if that has ended, the smallest number a later one may have.
    pub fn incarnations(&self) -> &[Peer] {
        &self.incarnations
    }

    /// The reachable nodes.
    pub const fn live(&self) -> NodeSet {
        self.live
    }

    /// Whether a network partition separates two nodes.
    #[inline]
    pub fn is_cut(&self, from: NodeId, to: NodeId) -> bool {
        self.cuts[usize::from(from)].contains(to)
    }

    /// The nodes that a node cannot reach because of a network partition.
    pub(crate) fn cut_from(&self, node: NodeId) -> NodeSet {
        self.cuts[usize::from(node)]
    }

    /// The size limit of one entry: the smallest node's, so that it fits in all.
    pub const fn entry_bytes_max(&self) -> u64 {
        self.entry_bytes_max
    }

    /// The capacity of the largest node, past or present.
    pub(crate) const fn node_bytes_max(&self) -> u64 {
        self.node_bytes_max
    }

    /// A live node's gossip partners, each with the partitions that the node owns and shares with it.
    pub fn partners(&self, node: NodeId) -> &[(NodeId, Vec<PartitionId>)] {
        let partners = self.partners.get().unwrap_or_else(|| {
            // Computed first, because on macOS the `OnceLock` would park other threads meanwhile.
            let partners = self.all_partners();
            self.partners.get_or_init(|| partners)
        });
        &partners[usize::from(node)]
    }

    /// Computes all partners: other owners first, then former owners. A fallback node that was full has ghosts in place
    /// of some values. A node that pulled such a ghost first would need a backfill to get the value.
    fn all_partners(&self) -> Vec<Partners> {
        let mut owners = vec![Partners::new(); usize::from(NODES_MAX)];
        let mut former_owners = owners.clone();

        for partition in 0..self.partitions {
            for &owner in self.owners(partition) {
                let is_live_peer = |&other: &NodeId| other != owner && self.live.contains(other);
                for other in self.all_holders(partition).iter().filter(is_live_peer) {
                    let group = if self.is_owner(partition, other) {
                        &mut owners
                    } else {
                        &mut former_owners
                    };
                    add_shared_partition(&mut group[usize::from(owner)], other, partition);
                }
            }
        }

        for (partners, former) in owners.iter_mut().zip(former_owners) {
            partners.extend(former);
        }
        owners
    }
}

fn add_shared_partition(partners: &mut Partners, other: NodeId, partition: PartitionId) {
    match partners.iter_mut().find(|(partner, _)| *partner == other) {
        Some((_, shared)) => shared.push(partition),
        None => partners.push((other, vec![partition])),
    }
}

/// The weights for the ring: the members that are not leaving, and their capacities.
fn weights(members: &[Option<Member>]) -> Vec<(NodeId, u64)> {
    let staying = members.iter().flatten().filter(|member| !member.leaving);
    staying.map(|member| (member.peer.node, member.bytes_max)).collect()
}
