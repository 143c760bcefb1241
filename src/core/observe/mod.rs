//! The read-only view of an engine: statistics, the ring, gauges and `explain`. Both engines implement it, and `py/`
//! and `monitor/` use it. `services.rs` stops the monitoring servers when the cache closes.
//!
//! Invariant: nothing here changes a cache, except that a server counts `explain` as a use of the key.

pub mod explained;
pub mod gauge_cache;
pub mod labels;
pub mod services;

use std::sync::Arc;
use std::time::Duration;

#[cfg(feature = "monitor")]
use serde::Serialize;

use crate::store::{ShouldContinue, Store};
use crate::telemetry::stats::{Gauges, Statistics};
use dcc_model::error::Error;
use dcc_model::ids::NodeId;
use dcc_model::key::Key;
use explained::Explanation;
use gauge_cache::GaugeCache;
use services::{Service, Services};

/// An engine that can be monitored.
pub trait Observe: Store {
    /// Whether any node or server answers.
    fn is_up(&self) -> bool;

    /// The counters and contents of each node, and their totals.
    fn statistics(&self) -> Statistics;

    /// The members, and each one's share of the hash space.
    fn ring(&self) -> RingReport;

    /// The members that a simulated network partition separates from this one. Servers have none.
    fn cut_from(&self, _node: NodeId) -> Vec<NodeId> {
        Vec::new()
    }

    /// The entry limit of each node, if there is one. Servers have none.
    fn entries_max(&self) -> Option<u32> {
        None
    }

    /// A key's state on each owner, what a read would return, and why. Affects LRU order only on servers.
    ///
    /// # Errors
    /// [`Error::Closed`].
    fn explain(&self, key: Key<'_>) -> Result<Explanation, Error>;

    /// The current state of replication. It may scan every key. `None` if the caller cancelled it.
    ///
    /// # Errors
    /// [`Error::Closed`].
    fn gauges(&self, should_continue: ShouldContinue<'_>) -> Result<Option<Gauges>, Error>;

    /// The gauges at a cost that does not grow with the number of keys. `None` if the caller cancelled it.
    ///
    /// # Errors
    /// [`Error::Closed`].
    fn quick_gauges(&self, should_continue: ShouldContinue<'_>) -> Result<Option<Count>, Error> {
        Ok(self.gauges(should_continue)?.map(Count::Exact))
    }

    /// The last computed gauges.
    fn recent(&self) -> &GaugeCache;

    /// The gauges for frequent callers, and their age.
    ///
    /// # Errors
    /// [`Error::Closed`].
    fn recent_gauges(&self, should_continue: ShouldContinue<'_>) -> Result<Option<(Gauges, Duration)>, Error> {
        self.check_open()?;
        let compute = || Ok(self.quick_gauges(should_continue)?.map(Count::gauges));
        self.recent().get_or_compute(compute)
    }

    /// The services that stop with the engine.
    fn services(&self) -> &Services;

    /// Stops a service when the cache is closed or dropped, or at once if it is already closed.
    fn attach(&self, service: Arc<dyn Service>) {
        self.services().add(service);
        // It was closed meanwhile, and the closing thread may have missed this service.
        if self.is_closed() {
            self.services().stop();
        }
    }
}

/// Gauges, and how they were counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Count {
    /// They cover every key.
    Exact(Gauges),
    /// They are extrapolated from a sample.
    Estimate(Gauges),
}

impl Count {
    /// The gauges, exact or not.
    pub const fn gauges(self) -> Gauges {
        let (Self::Exact(gauges) | Self::Estimate(gauges)) = self;
        gauges
    }
}

/// A node or a server on the ring.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "monitor", derive(Serialize))]
pub struct RingMember {
    /// Its id.
    pub id: NodeId,
    /// Its state.
    pub state: &'static str,
    /// It is leaving.
    pub leaving: bool,
    /// Its capacity in bytes.
    pub bytes_max: u64,
    /// Partitions that belong here when all are live.
    pub homes: u32,
    /// Partitions that it owns now.
    pub owned: u32,
    /// Owned partitions for which it is read first.
    pub first: u32,
}

/// The members, and each one's share of the hash space.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "monitor", derive(Serialize))]
pub struct RingReport {
    /// Changes when the membership changes.
    pub epoch: u64,
    /// Slices of the hash space.
    pub partitions: u16,
    /// The configured number of replicas.
    pub replicas: u8,
    /// All members.
    pub nodes: Vec<RingMember>,
}

impl RingReport {
    /// Counts a partition for its home nodes, and for its current owners in their order.
    pub fn count(&mut self, homes: impl IntoIterator<Item = NodeId>, owners: &[NodeId]) {
        let mut add = |id: NodeId, counter: fn(&mut RingMember) -> &mut u32| {
            if let Some(node) = self.nodes.iter_mut().find(|node| node.id == id) {
                *counter(node) += 1;
            }
        };

        for id in homes {
            add(id, |node| &mut node.homes);
        }
        for &id in owners {
            add(id, |node| &mut node.owned);
        }
        if let Some(&primary) = owners.first() {
            add(primary, |node| &mut node.first);
        }
    }
}
