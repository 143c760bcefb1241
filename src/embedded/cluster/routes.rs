//! The lock-free routing table: a copy of the view's owners, serving nodes, network partitions and entry size limit. A
//! call loads only the atomic words that it needs, at one or two nanoseconds each, without reference counting.
//! ```text
//!   partition 17:  [ node 2, incarnation 5 ] [ node 0, incarnation 1 ] ..        one atomic word each
//!   sequence number: odd while the words are being written
//! ```
//! Invariant: as with a seqlock, a call that starts and ends at one number saw one view. Any other call restarts, or has
//! a result that is valid by itself, because a node replies only for the addressed incarnation.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use super::view::View;
use dcc_model::ids::{NODES_MAX, NodeId, PartitionId};
use dcc_model::node_set::NodeSet;
use dcc_node::protocol::Peer;
use dcc_node::protocol::version_vector::Incarnation;

/// No owner.
const NO_OWNER: u64 = 0;

/// A node id and its incarnation share one word. Incarnations are numbered from 1.
const NODE_BITS: u32 = 8;

/// The view in atomic words.
pub struct Routes {
    sequence: AtomicU64,
    replicas: u8,
    partitions: u16,
    owners: Box<[AtomicU64]>,
    entry_bytes_max: AtomicU64,
    any_cut: AtomicBool,
    any_serving: AtomicBool,
    is_mirrored: AtomicBool,
    /// The former owners that still serve each partition: a bit set of two words per partition.
    serving: Box<[AtomicU64]>,
    /// The current incarnation of each node.
    incarnations: Box<[AtomicU64]>,
    /// A bit for each partition, set if all its home nodes are down.
    orphaned: Box<[AtomicU64]>,
    /// The nodes that each node cannot reach: a bit set of two words per node.
    cuts: Box<[AtomicU64]>,
}

impl Routes {
    /// Builds the table for the first view.
    pub fn new(view: &View) -> Self {
        let words = |count: usize, value: u64| (0..count).map(|_| AtomicU64::new(value)).collect();
        let partitions = usize::from(view.partitions());
        let nodes = usize::from(NODES_MAX);

        let routes = Self {
            sequence: AtomicU64::new(0),
            replicas: view.replicas(),
            partitions: view.partitions(),
            owners: words(partitions * usize::from(view.replicas()), NO_OWNER),
            entry_bytes_max: AtomicU64::new(0),
            any_cut: AtomicBool::new(false),
            any_serving: AtomicBool::new(false),
            is_mirrored: AtomicBool::new(false),
            serving: words(2 * partitions, 0),
            incarnations: words(nodes, NO_OWNER),
            orphaned: words(partitions.div_ceil(64), 0),
            cuts: words(2 * nodes, 0),
        };

        routes.publish(view);
        routes
    }

    /// Overwrites the table with another view. The caller must serialize these calls.
    pub fn publish(&self, view: &View) {
        self.sequence.fetch_add(1, Ordering::SeqCst);

        for id in 0..self.partitions {
            let owners = view.owners(id);
            for index in 0..usize::from(self.replicas) {
                let word = owners.get(index).map_or(NO_OWNER, |&node| encode_peer(view.peer(node)));
                self.owners[usize::from(id) * usize::from(self.replicas) + index].store(word, Ordering::SeqCst);
            }
        }
        self.entry_bytes_max.store(view.entry_bytes_max(), Ordering::SeqCst);

        let is_mirrored = (2..=usize::from(self.replicas)).contains(&view.live().len());
        self.is_mirrored.store(is_mirrored, Ordering::SeqCst);

        let mut any_cut = false;
        for node in 0..NODES_MAX {
            let cut = view.cut_from(node);
            any_cut |= cut != NodeSet::new();
            for (half, word) in cut.words().into_iter().enumerate() {
                self.cuts[2 * usize::from(node) + half].store(word, Ordering::SeqCst);
            }
        }
        self.any_cut.store(any_cut, Ordering::SeqCst);

        for (node, word) in (0..NODES_MAX).zip(&self.incarnations) {
            word.store(encode_peer(view.peer(node)), Ordering::SeqCst);
        }

        let mut any_serving = false;
        for id in 0..self.partitions {
            let serving = view.serving(id);
            any_serving |= serving != NodeSet::new();
            for (half, word) in serving.words().into_iter().enumerate() {
                self.serving[2 * usize::from(id) + half].store(word, Ordering::SeqCst);
            }
        }
        self.any_serving.store(any_serving, Ordering::SeqCst);

        for (index, word) in self.orphaned.iter().enumerate() {
            let bit = |bit: u16| u64::from(view.is_orphaned(64 * index as u16 + bit)) << bit;
            word.store((0..64).map(bit).sum(), Ordering::SeqCst);
        }

        self.sequence.fetch_add(1, Ordering::SeqCst);
    }

    /// The table's sequence number. Odd during an update: a call that started then must restart.
    #[inline]
    pub fn epoch(&self) -> u64 {
        self.sequence.load(Ordering::Acquire)
    }

    /// Whether a call that started at this sequence number saw a single view, which is still current.
    #[inline]
    pub fn is_current(&self, sequence: u64) -> bool {
        sequence.is_multiple_of(2) && self.epoch() == sequence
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

    /// The live owner of a partition at this index in read order.
    #[inline(always)]
    pub fn owner(&self, partition: PartitionId, index: usize) -> Option<Peer> {
        if index >= usize::from(self.replicas) {
            return None;
        }
        let word = self.owners[usize::from(partition) * usize::from(self.replicas) + index].load(Ordering::Acquire);
        (word != NO_OWNER).then_some(decode_peer(word))
    }

    /// All live owners of a partition, in read order.
    #[inline]
    pub fn owners(&self, partition: PartitionId) -> impl Iterator<Item = Peer> + '_ {
        (0..usize::from(self.replicas)).map_while(move |index| self.owner(partition, index))
    }

    /// The former owner at this index among those that serve the partition until all owners have pulled. They are
    /// queried after the owners.
    #[inline]
    pub fn serving(&self, partition: PartitionId, index: usize) -> Option<Peer> {
        if !self.any_serving.load(Ordering::Acquire) {
            None
        } else {
            self.find_serving(partition, index)
        }
    }

    #[cold]
    fn find_serving(&self, partition: PartitionId, index: usize) -> Option<Peer> {
        let words = [0, 1].map(|half| self.serving[2 * usize::from(partition) + half].load(Ordering::Acquire));
        let node = (0..NODES_MAX)
            .filter(|node| words[usize::from(node / 64)] >> (node % 64) & 1 == 1)
            .nth(index)?;
        Some(decode_peer(
            self.incarnations[usize::from(node)].load(Ordering::Acquire),
        ))
    }

    /// Whether several nodes are live, and each of them owns every key.
    #[inline]
    pub(super) fn is_mirrored(&self) -> bool {
        self.is_mirrored.load(Ordering::Relaxed)
    }

    /// Whether a network partition separates two nodes.
    #[inline]
    pub fn is_cut(&self, from: NodeId, to: NodeId) -> bool {
        if !self.any_cut.load(Ordering::Relaxed) {
            return false;
        }
        let word = self.cuts[2 * usize::from(from) + usize::from(to) / 64].load(Ordering::Relaxed);
        word >> (to % 64) & 1 == 1
    }

    /// Whether all home nodes of a partition are down.
    #[inline]
    pub(crate) fn is_orphaned(&self, partition: PartitionId) -> bool {
        let word = self.orphaned[usize::from(partition) / 64].load(Ordering::Relaxed);
        word >> (partition % 64) & 1 == 1
    }

    /// The size limit of one entry, in bytes.
    #[inline]
    pub fn entry_bytes_max(&self) -> u64 {
        self.entry_bytes_max.load(Ordering::Relaxed)
    }
}

#[inline]
const fn decode_peer(word: u64) -> Peer {
    Peer {
        node: (word & ((1 << NODE_BITS) - 1)) as NodeId,
        incarnation: Incarnation(word >> NODE_BITS),
    }
}

fn encode_peer(peer: Peer) -> u64 {
    peer.incarnation.0 << NODE_BITS | u64::from(peer.node)
}
