//! Builds the client that ships, on a simulated transport. Used by both simulators and by the step-by-step tests.
//!
//! `transport` is called twice, because each backend has its own connections. The client has sent nothing yet.

use std::sync::Arc;

use super::network::TIMEOUT_US;
use dcc_remote::backend::{Settings, Shared};
use dcc_remote::client::Client;
use dcc_remote::deployment::{Config, Deployment, Seeds};
use dcc_remote::fleet::Fleet;
use dcc_remote::fleet::membership::topology::Topology;
use dcc_remote::protocol::keyspace::Keyspace;
use dcc_remote::protocol::transport::Transport;
use dcc_remote::selection::SelectedBackend;

/// A client whose URLs are the seeds of a deployment.
pub fn of_deployment<T: Transport>(
    transport: impl Fn() -> T,
    settings: Settings,
    config: Config,
) -> Client<SelectedBackend<T>> {
    let addresses = match &config.seeds {
        Seeds::Server(name) | Seeds::Sentinel { service: name, .. } => vec![name.to_string()],
        Seeds::Cluster(nodes) => nodes.iter().map(ToString::to_string).collect(),
    };
    let replicas = if addresses.len() > 1 { 2 } else { 1 };
    let list = Topology::first(&addresses, replicas, config.tombstone_ms).expect("valid addresses");
    new_client(transport, settings, config, list)
}

/// A client whose URLs are the members of `list`. One URL stands for a single server, until that joins a fleet.
pub fn of_servers<T: Transport>(
    transport: impl Fn() -> T,
    settings: Settings,
    list: Topology,
) -> Client<SelectedBackend<T>> {
    let seeds = match &list.members[..] {
        [only] => Seeds::Server(only.address.as_str().into()),
        members => Seeds::Cluster(members.iter().map(|member| member.address.as_str().into()).collect()),
    };
    let config = Config {
        seeds,
        keyspace: Keyspace::new("shop:"),
        tombstone_ms: list.tombstone_ms,
        timeout_ms: TIMEOUT_US / 1000,
    };
    new_client(transport, settings, config, list)
}

/// A client that takes even one server for a fleet, as that of a resized local cache does.
pub fn of_fleet<T: Transport>(
    transport: impl Fn() -> T,
    settings: Settings,
    list: Topology,
) -> Client<SelectedBackend<T>> {
    let mut client = of_servers(transport, settings, list);
    client.backend.choose_fleet();
    client
}

fn new_client<T: Transport>(
    transport: impl Fn() -> T,
    settings: Settings,
    config: Config,
    list: Topology,
) -> Client<SelectedBackend<T>> {
    let shared = Shared::new(settings);
    let fleet = Fleet::new(transport(), Arc::clone(&shared), config.keyspace.clone(), list);
    let deployment = Deployment::new(transport(), shared, config);
    Client::new(SelectedBackend::new(deployment, fleet))
}
