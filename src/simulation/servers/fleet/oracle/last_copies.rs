//! F10: in a calm run, no repair or undo deletes the last copy of a stored value.
//!
//! This judges each deletion that `standing.rs` has allowed as it reaches its server, so no later write can hide it.

use super::custody::latest_ms;
use super::{Network, Oracle, name, record};
use crate::servers::fleet::nodes::members;
use crate::servers::network::Message;
use dcc_model::generation_key::is_generation_key;
use dcc_model::version::{Kind, Version};
use dcc_remote::protocol::request::Request;

/// A value that a message may delete from its server.
pub(crate) struct Deletion {
    key: Vec<u8>,
    version: Version,
}

impl Oracle {
    /// The values that a message may delete. Call it before the server executes the message.
    pub(crate) fn deletions_in(network: &Network, message: &Message) -> Vec<Deletion> {
        let deletion = |request: &Request<'_>| {
            let (Request::DeleteUpTo(key, _) | Request::Discard(key, ..)) = request else {
                return None;
            };
            let version = record(network, message.connection.node, key)?.header.version;
            let key = key.to_vec();
            (version.kind() == Kind::Put).then_some(Deletion { key, version })
        };
        message.requests.iter().filter_map(deletion).collect()
    }

    /// Checks a deletion after its whole message, because an undo stores another record in the same one.
    pub(crate) fn check_deletion(&mut self, network: &Network, server: usize, deletion: Deletion) {
        let Deletion { key, version } = deletion;
        if version.lifetime.is_expired(latest_ms(network)) {
            self.deleted_after_expiry.insert((key, version.timestamp));
            return;
        }

        let is_stored_value = !version.lifetime.is_result() && !is_generation_key(&key);
        if network.is_calm && is_stored_value && self.lacks_current_value(network, &key) {
            let what = format!(
                "server {server} has deleted the last copy of {}: {version:?}",
                name(&key)
            );
            self.fail("F10", network.events.now_us(), what);
        }
    }

    /// Whether no member has the value that a key must have by the application's calls.
    fn lacks_current_value(&self, network: &Network, key: &[u8]) -> bool {
        let servers = self.membership.iter().flat_map(|(topology, _)| members(topology));
        let held = servers.filter_map(|(_, server)| record(network, server, key));
        let newest = held.map(|record| record.header.version).max();

        let Some(last) = self.writes_of(key).max_by_key(|write| write.version) else {
            return newest.is_none() && network.common_oracle.decisions.must_have_value(key);
        };
        last.version.kind() == Kind::Put
            && newest < Some(last.version)
            && !self.may_be_removed(network, key, last, true)
    }
}
