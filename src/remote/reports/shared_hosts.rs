//! Finds the servers of a fleet that share a host with too many other replicas of some keys. Placement considers only
//! zones, not hosts.

use std::collections::BTreeMap;

use crate::backend::{Backend, Roster, ServerState};
use crate::protocol::member::RebalanceRole;
use crate::transport::endpoint;
use dcc_model::config::Quorum;
use dcc_model::node_set::NodeSet;

/// The servers that hold keys whose replicas are all on one host, or a write's majority although there are three
/// hosts. None if the whole fleet runs on one host, which is no accident.
pub(crate) fn servers_at_risk(backend: &impl Backend, roster: &Roster) -> NodeSet {
    let mut at_risk = NodeSet::new();
    if roster.replicas < 2 {
        return at_risk;
    }

    let mut hosts = BTreeMap::<String, NodeSet>::new();
    let stays = |server: &&ServerState| server.member.role != RebalanceRole::Leaves;
    for server in roster.servers.iter().filter(stays) {
        hosts
            .entry(host_of(&server.member.address))
            .or_default()
            .insert(server.id());
    }
    let replicas = usize::from(roster.replicas);
    let needs_majority = hosts.len() > 2 && backend.write_quorum() == Quorum::Majority;
    let too_many = if needs_majority { replicas / 2 + 1 } else { replicas };
    if hosts.len() < 2 || hosts.values().all(|servers| servers.len() < too_many) {
        return at_risk;
    }

    for partition in 0..roster.partitions {
        let owners: NodeSet = backend.owners_of(partition).into_iter().collect();
        let on_each_host = hosts
            .values()
            .map(|&servers| owners.difference(owners.difference(servers)));
        let is_too_many =
            |&together: &NodeSet| together == owners || needs_majority && 2 * together.len() > owners.len();
        for together in on_each_host.filter(is_too_many) {
            at_risk = at_risk.union(together);
        }
    }
    at_risk
}

/// The host of an address. Names are not resolved, except the usual ones of this machine.
pub(crate) fn host_of(address: &str) -> String {
    let host = endpoint(address)
        .ok()
        .and_then(|endpoint| endpoint.host().map(str::to_ascii_lowercase));
    match host.as_deref().map(|host| host.trim_end_matches('.')) {
        None | Some("127.0.0.1" | "::1") => "localhost".to_owned(),
        Some(host) => host.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spellings_of_a_host_are_one_host() {
        for address in [
            "unix:///run/valkey.sock",
            "valkey://127.0.0.1:1",
            "valkey://[::1]:2",
            "valkey://LOCALHOST:3",
        ] {
            assert_eq!(host_of(address), "localhost", "{address}");
        }
        assert_eq!(
            host_of("valkey://Cache.example.:1"),
            host_of("valkey://cache.example:2/3")
        );
    }
}
