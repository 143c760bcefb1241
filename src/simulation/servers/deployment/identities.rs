//! The state of the faults in `identity_faults.rs`.

use std::collections::BTreeSet;
use std::sync::Arc;

/// Begins a host name that follows its node to every new address.
pub(super) const HOST_NAME: &str = "host:";

/// What they have changed so far.
#[derive(Default)]
pub(super) struct Identities {
    /// The only node of another cluster.
    pub(super) foreign: Option<usize>,
    /// The addresses that it has taken, each after the node that had it.
    pub(super) reused: Vec<(usize, Arc<str>)>,
    /// The true epoch at which the Sentinels were last reset.
    pub(super) reset_epoch: u64,
    /// A Sentinel's node, and the address and epoch that it names from now on.
    pub(super) outdated: Option<(usize, Arc<str>, u64)>,
    /// The clients whose last answers from the Sentinels had no majority for a running true primary.
    pub(super) without_majority: BTreeSet<usize>,
}

impl Identities {
    pub(super) fn is_foreign(&self, node: usize) -> bool {
        self.foreign == Some(node)
    }

    /// The node behind a host name or a reused address.
    pub(super) fn resolve(&self, address: &str) -> Option<usize> {
        let is_reused = self.reused.iter().any(|(_, reused)| **reused == *address);
        let foreign = self.foreign.filter(|_| is_reused);
        foreign.or_else(|| address.strip_prefix(HOST_NAME)?.parse().ok())
    }

    /// Whether a client may follow an outdated Sentinel, because too few others contradict it.
    pub(super) fn may_mislead(&self, client: usize) -> bool {
        self.outdated.is_some() && self.without_majority.contains(&client)
    }
}
