//! Preference lists, built by inserting one node at a time. Used by `placement.rs`.
//! ```text
//!   4 partitions, 1 replica    partition 0      1      2      3        replicas held
//!   node 0 is inserted                   0 |    0 |    0 |    0 |      4
//!   node 1 takes 2 from node 0           1|0    0|1    1|0    0|1      2 2
//!   node 2 takes 1 from a fullest        1|2 0  0|1 2  2|1 0  0|2 1    2 1 1
//! ```
//! A node has one virtual node on every partition: its position on that list. Hashing picks the positions, but the
//! number of owner and primary positions is counted: the node takes exactly its share, from the fullest nodes.
//!
//! Invariant: for any n, nodes 0 to n hold equally many replicas, to within one; and inserting a later node does not
//! change what the others would own without it.

use crate::model::hash::point;
use crate::model::ids::NodeId;
use crate::model::node_set::NodeSet;

pub(super) struct PreferenceLists {
    /// The lists, concatenated with a stride of `room`.
    nodes: Vec<NodeId>,
    room: usize,
    /// How many nodes are on each list.
    length: usize,
    /// How many of them, from the first on, own the partition.
    copies: usize,
    /// How many replicas each node holds, by node id.
    pub(super) held: Vec<u32>,
    /// In how many partitions each node is primary, by node id.
    pub(super) primaries: Vec<u32>,
}

impl PreferenceLists {
    /// The lists after inserting the nodes below `ids`, in order.
    pub(super) fn of_all(partitions: usize, replicas: usize, ids: usize) -> Self {
        let nodes = vec![0; partitions * ids];
        let mut lists = Self {
            nodes,
            room: ids,
            length: 0,
            copies: 0,
            held: vec![0; ids],
            primaries: vec![0; ids],
        };
        for node in 0..ids as NodeId {
            lists.enter(node, partitions, replicas);
        }
        lists
    }

    /// Wraps existing lists of `length` nodes each, of which the first `copies` are owners.
    pub(super) fn given(nodes: Vec<NodeId>, length: usize, copies: usize, ids: usize) -> Self {
        let mut lists = Self {
            nodes,
            room: length,
            length,
            copies,
            held: vec![0; ids],
            primaries: vec![0; ids],
        };
        for list in lists.nodes.chunks_exact(length) {
            lists.primaries[usize::from(list[0])] += 1;
            for &owner in &list[..copies] {
                lists.held[usize::from(owner)] += 1;
            }
        }
        lists
    }

    pub(super) fn into_nodes(self) -> Vec<NodeId> {
        self.nodes
    }

    pub(super) fn partitions(&self) -> usize {
        self.nodes.len() / self.room
    }

    pub(super) fn list(&self, partition: usize) -> &[NodeId] {
        &self.nodes[partition * self.room..][..self.length]
    }

    fn list_mut(&mut self, partition: usize) -> &mut [NodeId] {
        &mut self.nodes[partition * self.room..][..self.length]
    }

    fn enter(&mut self, node: NodeId, partitions: usize, replicas: usize) {
        self.length += 1;
        self.copies = self.length.min(replicas);
        let length = self.length;
        let copies = self.copies;
        let id = usize::from(node);
        let points = virtual_nodes(node, partitions);
        let order = shuffled(&points);
        for partition in 0..partitions {
            self.list_mut(partition)[length - 1] = node;
        }
        // The first `replicas` nodes own everything, and the very first is primary everywhere.
        self.held[id] = if length == copies { partitions as u32 } else { 0 };
        self.primaries[id] = if length == 1 { partitions as u32 } else { 0 };

        // First from those above the mean rounded up, then from those above it rounded down.
        let share = (partitions * copies / length) as u32;
        for keep in [(partitions * copies).div_ceil(length) as u32, share] {
            self.take(node, share.saturating_sub(self.held[id]), &order, |_| keep);
        }
        let share = (partitions / length) as u32;
        for keep in [partitions.div_ceil(length) as u32, share] {
            self.lead(node, share.saturating_sub(self.primaries[id]), &order, |_| keep);
        }
        // Where it is not an owner, place it randomly among the fallbacks, so that a failed node's load spreads widely.
        for (partition, &point) in points.iter().enumerate() {
            let fallbacks = &mut self.list_mut(partition)[copies..];
            if fallbacks.last() == Some(&node) {
                let place = below(fallbacks.len(), point >> 32);
                fallbacks[place..].rotate_right(1);
            }
        }
    }

    /// Makes the node an owner of up to `wanted` more partitions, the first suitable ones in `order`. In each it
    /// replaces the owner that is furthest above its `keeps` quota, which becomes the first fallback.
    pub(super) fn take(&mut self, node: NodeId, mut wanted: u32, order: &[u16], keeps: impl Fn(NodeId) -> u32) {
        for &partition in order {
            if wanted == 0 {
                return;
            }
            let list = &mut self.nodes[usize::from(partition) * self.room..][..self.length];
            let (owners, fallbacks) = list.split_at_mut(self.copies);
            let spare = |owner: NodeId| self.held[usize::from(owner)].saturating_sub(keeps(owner));
            // On a tie take the last, because the primary is read first and should stay.
            let Some((position, giver)) = owners
                .iter()
                .copied()
                .enumerate()
                .max_by_key(|&(_, owner)| spare(owner))
            else {
                return;
            };
            if spare(giver) == 0 || owners.contains(&node) {
                continue;
            }
            let Some(place) = fallbacks.iter().position(|&other| other == node) else {
                continue;
            };
            fallbacks[..=place].rotate_right(1);
            fallbacks[0] = giver;
            owners[position] = node;
            hand_over(&mut self.held, giver, node);
            if position == 0 {
                hand_over(&mut self.primaries, giver, node);
            }
            wanted -= 1;
        }
    }

    /// Makes the node primary of up to `wanted` more of the partitions that it owns, in place of primaries that are
    /// above their `keeps` quota.
    pub(super) fn lead(&mut self, node: NodeId, mut wanted: u32, order: &[u16], keeps: impl Fn(NodeId) -> u32) {
        for &partition in order {
            if wanted == 0 {
                return;
            }
            let owners = &mut self.nodes[usize::from(partition) * self.room..][..self.copies];
            let first = owners[0];
            if first == node || self.primaries[usize::from(first)] <= keeps(first) {
                continue;
            }
            let Some(position) = owners.iter().position(|&owner| owner == node) else {
                continue;
            };
            owners.swap(0, position);
            hand_over(&mut self.primaries, first, node);
            wanted -= 1;
        }
    }

    /// Makes a node primary of one partition less, if a chain leads to a node with room: it passes one partition to an
    /// heir, which may pass another to a further heir, and so on. The shortest chain is used.
    pub(super) fn leave_lead(&mut self, node: NodeId, has_room: impl Fn(&[u32], NodeId) -> bool) -> bool {
        // Breadth-first search. A step is its predecessor, the partition that is passed on, and the heir.
        let mut steps = vec![(0, 0, node)];
        let mut reached: NodeSet = [node].into_iter().collect();
        let mut here = 0;
        while here < steps.len() {
            let (_, _, first) = steps[here];
            for partition in (0..self.partitions()).filter(|&partition| self.list(partition)[0] == first) {
                for &heir in &self.list(partition)[1..self.copies] {
                    if reached.insert(heir) {
                        steps.push((here, partition, heir));
                        if has_room(&self.primaries, heir) {
                            self.inherit(&steps);
                            return true;
                        }
                    }
                }
            }
            here += 1;
        }
        false
    }

    /// Applies the chain that ends with the last step.
    fn inherit(&mut self, steps: &[(usize, usize, NodeId)]) {
        let mut step = steps.len() - 1;
        while step > 0 {
            let (before, partition, heir) = steps[step];
            let list = self.list_mut(partition);
            let position = list
                .iter()
                .position(|&owner| owner == heir)
                .expect("an heir is an owner");
            list.swap(0, position);
            hand_over(&mut self.primaries, steps[before].2, heir);
            step = before;
        }
    }

    /// Orders the owners after the primary by hash, so that a failed node's primary role spreads over many nodes.
    pub(super) fn mix_seconds(&mut self) {
        for partition in 0..self.partitions() {
            let copies = self.copies;
            let rank = |node: &NodeId| point(&[partition as u64, u64::from(*node)]);
            self.list_mut(partition)[1..copies].sort_by_cached_key(rank);
        }
    }
}

fn hand_over(counts: &mut [u32], from: NodeId, to: NodeId) {
    counts[usize::from(from)] -= 1;
    counts[usize::from(to)] += 1;
}

/// The order in which a node considers the partitions when it takes them from others.
pub(super) fn order_of(node: NodeId, partitions: usize) -> Vec<u16> {
    shuffled(&virtual_nodes(node, partitions))
}

/// A node's point on every partition.
fn virtual_nodes(node: NodeId, partitions: usize) -> Vec<u64> {
    (0..partitions as u64)
        .map(|partition| point(&[u64::from(node), partition]))
        .collect()
}

/// All partitions in an order drawn from the points (Fisher and Yates).
fn shuffled(points: &[u64]) -> Vec<u16> {
    let mut order: Vec<u16> = (0..points.len() as u16).collect();
    for last in (1..points.len()).rev() {
        order.swap(last, below(last + 1, points[last]));
    }
    order
}

/// A number below `bound`, drawn from the low half of a point (multiply and shift).
fn below(bound: usize, point: u64) -> usize {
    ((u64::from(point as u32) * bound as u64) >> 32) as usize
}
