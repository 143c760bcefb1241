//! ```text
//!   py/   monitor/                  what was done, who is there, how well are promises kept, why is this key a miss?
//!            |
//!         Observe: statistics, ring, gauges, explain              what serves it to others ends with it: services.rs
//!            |
//!   embedded/   fleet/
//! ```
//! What every engine tells of itself to those who look at it from outside.
//!
//! Promise: nothing here changes a cache, or counts as a use of an entry.

pub mod explained;
pub mod recent;
pub mod services;

use std::sync::Arc;
use std::time::Duration;

#[cfg(feature = "monitor")]
use serde::Serialize;

use crate::model::error::Error;
use crate::model::ids::NodeId;
use crate::model::key::Key;
use crate::store::{ShouldContinue, Store};
use crate::telemetry::stats::{Gauges, Statistics};
use explained::Explanation;
use recent::Recent;
use services::{Service, Services};

/// An engine that can be looked at.
pub trait Observe: Store {
    /// Whether any node or server answers.
    fn is_up(&self) -> bool;

    /// What each node, and all together, have done and hold.
    fn statistics(&self) -> Statistics;

    /// Who is there, and how much of the hash space is whose.
    fn ring(&self) -> RingReport;

    /// What each owner knows of a key, what a read would answer, and why. Not a use.
    ///
    /// # Errors
    /// [`Error::Closed`].
    fn explain(&self, key: Key<'_>) -> Result<Explanation, Error>;

    /// How well promises are kept just now. It may look at every key; `None` when it was told not to go on.
    ///
    /// # Errors
    /// [`Error::Closed`].
    fn gauges(&self, go_on: ShouldContinue<'_>) -> Result<Option<Gauges>, Error>;

    /// The gauges as they were counted last.
    fn recent(&self) -> &Recent;

    /// The gauges for those who ask often, and how long ago they were counted.
    ///
    /// # Errors
    /// [`Error::Closed`].
    fn recent_gauges(&self, go_on: ShouldContinue<'_>) -> Result<Option<(Gauges, Duration)>, Error> {
        self.check_open()?;
        self.recent().or_count(|| self.gauges(go_on))
    }

    /// What ends with it.
    fn services(&self) -> &Services;

    /// Has a service end when the cache is closed or nobody uses it any more: at once, if it is closed.
    fn attach(&self, service: Arc<dyn Service>) {
        self.services().add(service);
        // Closed meanwhile: who closed it may have looked before.
        if self.is_closed() {
            self.services().end();
        }
    }
}

/// A node or a server on the ring.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "monitor", derive(Serialize))]
pub struct OnRing {
    /// Which.
    pub id: NodeId,
    /// How it is.
    pub state: &'static str,
    /// It is on its way out.
    pub leaving: bool,
    /// Bytes there are.
    pub bytes_max: u64,
    /// Partitions that belong here when all are live.
    pub homes: u32,
    /// Partitions that it owns now.
    pub owned: u32,
    /// Those of them in which it is asked first.
    pub first: u32,
}

/// Who is there, and how much of the hash space is whose.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "monitor", derive(Serialize))]
pub struct RingReport {
    /// Changes with the nodes.
    pub epoch: u64,
    /// Slices of the hash space.
    pub partitions: u16,
    /// Copies of each entry that are wanted.
    pub replicas: u8,
    /// All that belong to it.
    pub nodes: Vec<OnRing>,
}

impl RingReport {
    /// Counts a partition for those on whom it belongs, and for those that own it now, in their order.
    pub fn count(&mut self, homes: impl IntoIterator<Item = NodeId>, owners: &[NodeId]) {
        let mut add = |id: NodeId, counter: fn(&mut OnRing) -> &mut u32| {
            if let Some(node) = self.nodes.iter_mut().find(|node| node.id == id) {
                *counter(node) += 1;
            }
        };
        homes.into_iter().for_each(|id| add(id, |node| &mut node.homes));
        owners.iter().for_each(|&id| add(id, |node| &mut node.owned));
        owners.iter().take(1).for_each(|&id| add(id, |node| &mut node.first));
    }
}
