//! The faults of a simulated cluster.
//! ```text
//!   crash, suspect, recover   block, split   cut, heal   join, leave   ->  the cluster, or only the network
//!   save, restore                                                     ->  the cluster, step by step (snapshots.rs)
//! ```

use std::fmt;

use super::{Event, World};
use dcc_embedded::cluster::view::State;
use dcc_embedded::runtime::{Runtime, Wait};
use dcc_model::ids::{NODES_MAX, NodeId};
use dcc_node::protocol::Peer;

/// An event that affects nodes or the network between them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fault {
    /// A node loses its memory at once, and the cluster detects it after `noticed_us`.
    Crash {
        /// The node.
        node: NodeId,
        /// The time until detection.
        noticed_us: u64,
    },
    /// A node that is down or suspected returns, with its memory if it kept it.
    Recover {
        /// The node.
        node: NodeId,
    },
    /// A running node is wrongly suspected to be down. It keeps its memory, and messages in flight reach it.
    Suspect {
        /// The node.
        node: NodeId,
    },
    /// Messages from one node to another are lost, undetected.
    Block {
        /// The sender.
        from: NodeId,
        /// The receiver.
        to: NodeId,
    },
    /// An undetected network partition between two sides. Each node's bit gives its side.
    Split {
        /// One bit for each node.
        sides: u128,
    },
    /// All links work again.
    Unblock,
    /// A network partition between two sides that the cluster knows of.
    Cut {
        /// One bit for each node.
        sides: u128,
    },
    /// The known network partitions end.
    Heal,
    /// A new node of this many bytes joins.
    Join {
        /// Its memory.
        bytes: u64,
    },
    /// A node begins to leave, and its data is rebalanced.
    Leave {
        /// The node.
        node: NodeId,
    },
    /// A leaving node is removed if its data has been rebalanced; otherwise it stays for now.
    Dismiss {
        /// The node.
        node: NodeId,
    },
    /// The cache is cleared.
    Clear,
    /// A snapshot is saved, one step at a time.
    Save {
        /// How many events happen between two steps.
        events: u32,
    },
    /// The last snapshot, if any, is restored, one step at a time.
    Restore {
        /// How many events happen between two steps.
        events: u32,
    },
}

impl Fault {
    /// Whether it is an undetected fault of the links between nodes.
    pub const fn is_network_fault(&self) -> bool {
        matches!(self, Self::Block { .. } | Self::Split { .. } | Self::Unblock)
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{self:?}")
    }
}

impl World<'_> {
    /// The cluster detects that an incarnation has ended.
    pub(super) fn detect_crash(&mut self, peer: Peer) {
        self.failures += 1;
        let view = self.cluster.view();
        let known = view
            .member(peer.node)
            .filter(|member| member.peer == peer && member.state == State::Live);
        if known.is_some() && self.cluster.runtime().incarnation(peer.node) != Some(peer.incarnation) {
            let detected = self.cluster.fail_node(peer.node.into(), true).is_ok();
            self.check_membership_change(detected);
        }
    }

    pub(super) fn apply(&mut self, fault: &Fault) {
        if matches!(
            fault,
            Fault::Crash { .. } | Fault::Recover { .. } | Fault::Suspect { .. }
        ) {
            self.failures += 1;
        }

        let view = self.cluster.view();
        let member = |node: NodeId| view.member(node);
        let is_last = |node: NodeId| view.members().filter(|member| member.peer.node != node).count() == 0;

        match *fault {
            Fault::Clear => self.clear(),
            Fault::Save { events } => self.save(events),
            Fault::Restore { events } => self.restore(events),
            Fault::Crash { node, noticed_us } => {
                if let Some(member) = member(node) {
                    self.end_incarnation(node);
                    self.cluster.runtime().stop(node);
                    self.network.after(noticed_us, Event::DetectCrash { peer: member.peer });
                }
            }
            Fault::Recover { node } => {
                if let Some(member) = member(node) {
                    self.recover(member.peer);
                }
            }
            Fault::Suspect { node } => {
                if member(node).is_some_and(|member| member.state == State::Live) {
                    self.suspect(node);
                }
            }
            Fault::Block { from, to } => self.network.block(from, to),
            Fault::Split { sides } => {
                for (from, to) in pairs_across(sides) {
                    self.network.block(from, to);
                    self.network.block(to, from);
                }
            }
            Fault::Unblock => self.network.unblock(),
            Fault::Cut { sides } => self.partition_network(sides),
            Fault::Heal => {
                let healed = self.cluster.heal().is_ok();
                self.check_membership_change(healed);
            }
            Fault::Join { bytes } => {
                if let Ok(node) = self.cluster.admit_node(Some(bytes)) {
                    self.rounds[usize::from(node)] = 0;
                    self.network.after(1, Event::Gossip { node });
                }
            }
            Fault::Leave { node } => {
                if member(node).is_some() && !is_last(node) {
                    // This fails for the last remaining node, which may not leave.
                    let _ = self.cluster.retire_node(node.into());
                }
            }
            Fault::Dismiss { node } => {
                if member(node).is_some_and(|member| member.leaving) && self.cluster.has_handed_over(node.into()) {
                    self.end_incarnation(node);
                    let dismissed = self.cluster.dismiss_node(node.into()).is_ok();
                    self.check_membership_change(dismissed);
                }
            }
        }
    }

    /// Tells the cluster of a network partition. Each node's bit gives its side.
    fn partition_network(&mut self, sides: u128) {
        let view = self.cluster.view();
        let nodes_on = |side: u128| -> Vec<usize> {
            let nodes = view.members().map(|member| member.peer.node);
            nodes
                .filter(|node| sides >> node & 1 == side)
                .map(usize::from)
                .collect()
        };

        let partitioned = self.cluster.cut(&nodes_on(0), &nodes_on(1)).is_ok();
        self.check_membership_change(partitioned);
    }

    /// Makes the cluster treat a live node as unreachable.
    fn suspect(&mut self, node: NodeId) {
        let suspected = self.cluster.fail_node(node.into(), false).is_ok();
        self.check_membership_change(suspected);
        // Its last touches may have replicated entries again.
        self.observe_writes();
    }

    /// Clears the cache. From now on no node may hold an earlier write, except those still in progress.
    fn clear(&mut self) {
        let nodes: Vec<NodeId> = self.cluster.view().members().map(|member| member.peer.node).collect();
        for node in nodes {
            self.end_incarnation(node);
        }

        let cleared = self.cluster.clear().is_ok();
        self.check_membership_change(cleared);
        self.oracle.clear();
        self.resume_calls_after_clear();
    }

    /// Recovers a node that the cluster knows under this incarnation.
    fn recover(&mut self, known: Peer) {
        // A node that the cluster only suspected may have crashed since.
        if self.cluster.runtime().incarnation(known.node) != Some(known.incarnation) {
            let detected = self.cluster.fail_node(known.node.into(), true).is_ok();
            self.check_membership_change(detected);
        }
        let readmitted = self.cluster.readmit_node(known.node.into()).is_ok();
        self.check_membership_change(readmitted);
    }

    /// Adds an incarnation's counters to the totals before it ends.
    fn end_incarnation(&mut self, node: NodeId) {
        let Some(incarnation) = self.cluster.runtime().incarnation(node) else {
            return;
        };
        self.oracle.end_incarnation(incarnation);

        let counts = &mut self.counts;
        // The visit succeeds: no other thread can stop the node.
        let _ = self
            .cluster
            .runtime()
            .visit(Peer { node, incarnation }, Wait::Blocking, &mut |node| {
                let stats = node.stats();
                counts.evictions += stats.evictions;
                counts.expired += stats.expired;
                counts.markers_lost += stats.markers_lost;
            });
    }
}

/// Every pair of nodes on different sides.
fn pairs_across(sides: u128) -> impl Iterator<Item = (NodeId, NodeId)> {
    let side = move |node: NodeId| sides >> node & 1;
    (0..NODES_MAX)
        .flat_map(move |from| (from..NODES_MAX).map(move |to| (from, to)))
        .filter(move |&(a, b)| side(a) != side(b))
}
