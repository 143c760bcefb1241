//! Names a cache on servers, so that a monitoring system can tell which processes share it.
//!
//! Invariant: the clients of one cache get the same name, in whichever order their URLs list the servers. It has no
//! credentials.

use super::shared_hosts::host_of;
use crate::backend::Backend;
use crate::engine::Servers;
use dcc_resp::wire::Target;

/// What the clients of one cache have in common.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// `server`, `sentinel`, `cluster` or `fleet`.
    pub kind: &'static str,
    /// The address of its first server. Under Sentinel, that of the first Sentinel, with the service.
    pub address: String,
    /// The address is a Unix socket or on loopback, so it names another server on each host.
    pub is_on_this_host: bool,
    /// The prefix of its keys.
    pub prefix: String,
}

impl Servers {
    /// The cache's identity. Sends nothing.
    pub fn identity(&self) -> Identity {
        let roster = self.backend().roster();
        let mut addresses = roster.servers.into_iter().map(|server| server.member.address);

        let (kind, first, path) = match self.targets() {
            [
                Target::Sentinel {
                    sentinels,
                    service,
                    primary,
                },
            ] => {
                let first = sentinels.iter().map(ToString::to_string).min();
                ("sentinel", first, format!("/{service}/{}", primary.database()))
            }
            // The member with the lowest id, which all clients agree on.
            _ if self.is_fleet() => ("fleet", addresses.next(), String::new()),
            // Each client numbers a Cluster's primaries by itself.
            _ if self.may_be_cluster() => ("cluster", addresses.min(), String::new()),
            _ => ("server", addresses.next(), String::new()),
        };
        let first = first.unwrap_or_default();

        Identity {
            kind,
            is_on_this_host: host_of(&first) == "localhost",
            address: first + &path,
            prefix: String::from_utf8_lossy(self.backend().transport().keyspace().prefix()).into_owned(),
        }
    }
}
