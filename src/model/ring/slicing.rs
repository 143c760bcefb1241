//! How finely a cache in this process divides the hash space. Used by `placement.rs`.
//! ```text
//!   up to 12 nodes   |       a       |       b       |      64 slices, each with its preference list
//!   13 to 16 nodes   |   a   |   a   |   b   |   b   |     128: each half starts with its parent's list
//!   partitions       | a | a | a | a | b | b | b | b |     those of a cache that was created with 9 to 16 nodes
//! ```
//! More nodes need more *slices* for even shares. Their number is a power of two, so they nest, and the lists for N + 1
//! nodes are built from those for N. Nodes replicate by *partition*, whose number is fixed when the cache is created.
//! A slice is one partition or several neighbours, so a cache can grow before it runs out of slices.
//!
//! Invariant: caches with the same replicas and node capacity give a key the same list for the same members, until one
//! of them has fewer partitions than its members need slices.

/// The slices of one cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Slicing {
    /// The number of partitions: a power of two, such as [`partition_count`].
    pub partitions: u16,
    /// The replication factor.
    pub replicas: u8,
    /// The configured capacity of a node, which limits its version vectors.
    pub node_bytes: u64,
}

impl Slicing {
    /// The number of slices for the nodes below the id `nodes`. It never decreases with `nodes`.
    pub(super) fn slices(self, nodes: usize) -> usize {
        let nodes = nodes as u64;
        let affordable = partitions_affordable(nodes, self.replicas.into(), self.node_bytes);
        slices_wanted(nodes).min(affordable).min(self.partitions.into()) as usize
    }
}

/// The number of partitions for `nodes` nodes of `node_bytes` bytes with `replicas` replicas: the slices of twice as
/// many nodes, if the nodes have room for that many version vectors.
pub fn partition_count(nodes: u8, replicas: u8, node_bytes: u64) -> u16 {
    assert!(
        nodes > 0 && replicas > 0,
        "a cache has at least one node and one replica"
    );
    let nodes = u64::from(nodes);
    slices_wanted(2 * nodes).min(partitions_affordable(nodes, replicas.into(), node_bytes)) as u16
}

/// The slices that give no node more than 9/8 of its share.
fn slices_wanted(nodes: u64) -> u64 {
    if nodes <= NODES_ON_FEWEST_SLICES {
        SLICES_MIN
    } else {
        (SLICES_PER_NODE * nodes).next_power_of_two().min(SLICES_MAX)
    }
}

/// The highest power of two whose version vectors fit in the nodes.
fn partitions_affordable(nodes: u64, replicas: u64, node_bytes: u64) -> u64 {
    let nodes = nodes.max(replicas);
    let vector_bytes = VECTOR_BYTES + REPLICA_BYTES * replicas.saturating_sub(3);
    let vectors_fitting = node_bytes / VECTOR_PART_MAX / vector_bytes;
    let vectors_max = (node_bytes / 100 * VECTOR_PERCENT_MAX / VECTOR_BYTES).min(vectors_fitting);
    let small_node_vectors = (SMALL_NODE_PARTITIONS * replicas).clamp(SMALL_NODE_VECTORS / 2, SMALL_NODE_VECTORS);
    let small_node_vectors = small_node_vectors.min(vectors_fitting);

    let partitions = vectors_max.max(small_node_vectors) * nodes / replicas;
    1 << partitions.max(1).ilog2()
}

/// With 8 slices for each node, one more is 9/8 of its share.
const SLICES_PER_NODE: u64 = 8;

/// So that a cache that starts with one to six nodes can grow to twelve.
const SLICES_MIN: u64 = 64;

/// Up to this many nodes happen to divide [`SLICES_MIN`] slices within 9/8 of their share.
const NODES_ON_FEWEST_SLICES: u64 = 12;

/// Enough for 100 nodes.
const SLICES_MAX: u64 = 1024;

/// A node's overhead for one partition with three replicas: version vectors and the head of a small table, about 150
/// bytes.
const VECTOR_BYTES: u64 = 150;

/// The overhead for each further holder: 16 bytes for its current incarnation and 8 for the ended ones, in both the
/// seen and the stable vector.
const REPLICA_BYTES: u64 = 48;

/// A node holds `partitions * replicas / nodes` version vectors; with three incarnations in each they take at most 3 %
/// of its bytes.
const VECTOR_PERCENT_MAX: u64 = 3;

/// With one incarnation per replica in each, the version vectors take at most an eighth of a node.
const VECTOR_PART_MAX: u64 = 8;

/// In a node below 60 KB, 3 % is less than 12 version vectors. It may keep 6 to 12 anyway, and so at least 3 after
/// rounding to a power of two: with fewer, one more would be over a third of its share.
const SMALL_NODE_VECTORS: u64 = 12;

/// Within that range, a small node adds this many partitions to the cache.
const SMALL_NODE_PARTITIONS: u64 = 4;
