//! Checks a value that only some replicas hold against the lost markers of the others (rule 11). Used by reads, scans
//! and snapshots.
//!
//! For example, a remove reaches two of three replicas, and both must drop its marker before gossip has run. A majority
//! read then finds the old value on the third, and no marker that hides it.

use super::Cluster;
use crate::runtime::{ReadError, Runtime, Wait};
use dcc_model::key::Key;
use dcc_model::node_set::NodeSet;
use dcc_model::version::Version;
use dcc_node::storage::Node;

/// Whether a lost marker may have replaced a value.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Trust {
    /// None has.
    Trusted,
    /// One may have.
    Suspect,
    /// No node holds the value any more.
    Gone,
}

impl<R: Runtime> Cluster<R> {
    /// Judges a version of a key that one of `nodes` has returned. `None` if a node is busy.
    #[cold]
    pub(super) fn trust_in(&self, key: Key<'_>, version: Version, nodes: NodeSet, wait: Wait) -> Option<Trust> {
        let view = self.view();
        let visit_all = |visit: &mut dyn FnMut(&mut Node)| {
            let is_busy = |node| self.runtime.visit(view.peer(node), wait, visit) == Err(ReadError::Busy);
            (!nodes.iter().any(is_busy)).then_some(())
        };

        // The losses come first: a node forgets one only after the others have dropped the values that it replaced.
        let mut losses = Vec::new();
        visit_all(&mut |node| losses.extend(node.loss_against(key, version)))?;

        let mut trust = Trust::Gone;
        visit_all(&mut |node| match node.outlives(key, version, &losses) {
            Some(true) => trust = Trust::Trusted,
            Some(false) if trust == Trust::Gone => trust = Trust::Suspect,
            _ => {}
        })?;
        Some(trust)
    }

    /// Whether a lost marker on a live holder may have replaced this version of a key.
    pub(super) fn is_suspect(&self, key: Key<'_>, version: Version) -> bool {
        let view = self.view();
        let holders = view.all_holders(key.hash().partition(view.partitions()));
        let live = holders.iter().filter(|&node| view.live().contains(node)).collect();
        self.trust_in(key, version, live, Wait::Blocking) == Some(Trust::Suspect)
    }
}
