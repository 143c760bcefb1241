//! The ids of nodes and partitions.
//! ```text
//!   node 0 .. 99      partition 0 .. 65,535
//! ```

/// The maximum number of nodes. Ids start at 0, so every id is below this.
pub const NODES_MAX: u8 = 100;

/// The id of a node.
pub type NodeId = u8;

/// The id of a partition.
pub type PartitionId = u16;
