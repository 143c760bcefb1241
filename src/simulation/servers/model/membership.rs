//! The membership record of a modelled server, and its copy in the metadata key.

use std::sync::Arc;

use super::Server;
use dcc_remote::fleet::membership::topology::Topology;
use dcc_remote::protocol::member::Rank;
use dcc_remote::protocol::request::Response;

impl Server {
    /// Evicts its membership record.
    pub fn evict_topology(&mut self) {
        self.evictions += 1;
        self.memory.topology = None;
    }

    pub(super) fn rank(&self) -> Option<Rank> {
        self.memory.topology.as_ref().map(|(rank, _)| *rank)
    }

    pub(super) fn topology(&self) -> Response {
        Response::Topology(self.memory.topology.clone().map(|(_, text)| text))
    }

    pub(super) fn topology_copy(&self) -> Response {
        let copy = self
            .memory
            .metadata(0)
            .and_then(|metadata| metadata.topology_copy.clone());
        Response::Topology(copy.map(|(_, text)| text))
    }

    /// The model of `store_topology.lua`.
    pub(super) fn store_topology(&mut self, text: Arc<str>) -> Response {
        let rank = Topology::parse(&text).map(|topology| topology.rank());
        if self.rank() < rank {
            self.memory.topology = rank.zip(Some(text));
        }

        let kept = self.memory.topology.clone();
        self.memory.metadata_mut(0).topology_copy = kept;
        self.topology()
    }
}
