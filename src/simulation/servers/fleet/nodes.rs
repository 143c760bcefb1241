//! The modelled servers of a fleet. Server `n` has the address `sim:n`.

use crate::servers::model::Server;
use dcc_core::model::ids::NodeId;
use dcc_embedded::runtime::simulated::Rng;
use dcc_remote::fleet::topology::Topology;

pub(super) struct Nodes {
    /// Every server of the run, including former members.
    pub(super) all: Vec<Server>,
    /// The servers that a new client is given.
    pub(super) seed_list: Topology,
}

impl Nodes {
    /// Starts a server, and returns its address.
    pub(super) fn start(&mut self, mut server: Server, rng: &mut Rng) -> String {
        server.start(rng.bits() | 1);
        self.all.push(server);
        address(self.all.len() - 1)
    }
}

pub(super) fn address(server: usize) -> String {
    format!("sim:{server}")
}

pub(super) fn server_at(address: &str) -> Option<usize> {
    address.strip_prefix("sim:")?.parse().ok()
}

/// The members in a membership record, each with the number of its server.
pub(super) fn members(topology: &Topology) -> Vec<(NodeId, usize)> {
    topology
        .members
        .iter()
        .filter_map(|member| Some((member.member_id.id, server_at(&member.address)?)))
        .collect()
}
