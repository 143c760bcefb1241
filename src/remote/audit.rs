//! Checks the server settings that cause trouble only later, for the advice in `servers()`. Runs when connecting, and then in
//! the background.

use super::backend::{Backend, ServerState};
use super::engine::{Audit, Servers};
use super::protocol::member::State;
use super::protocol::request::{Request, Response};
use super::protocol::transport::{ServerBatch, Transport};
use super::status::{NO_CLIENT_LIMIT, VOLATILE};
use dcc_core::model::ids::NodeId;

/// A cache's own keys have no TTL either: its metadata, its member list and its hints.
const OWN_KEYS_MAX: u64 = 10;

fn is_volatile(server: &ServerState) -> bool {
    server
        .memory
        .as_ref()
        .is_some_and(|memory| memory.bytes_max > 0 && memory.policy.starts_with("volatile"))
}

impl Servers {
    fn last_audit(&self, server: NodeId) -> Audit {
        self.audits
            .load()
            .iter()
            .find(|audit| audit.server == server)
            .copied()
            .unwrap_or(Audit {
                server,
                ..Audit::default()
            })
    }

    /// Asks each server with a memory limit for the settings that may need advice.
    pub(super) async fn audit(&self) {
        let roster = self.backend().roster();
        let batch = |server: &ServerState| {
            server
                .memory
                .as_ref()
                .filter(|memory| memory.bytes_max > 0 && server.state > State::Unheard)?;
            let limit =
                (self.last_audit(server.id()).lacks_client_limit != Some(false)).then_some(Request::ClientLimit);
            let requests: Vec<_> = limit
                .into_iter()
                .chain(is_volatile(server).then_some(Request::KeysWithoutTtl))
                .collect();
            (!requests.is_empty()).then(|| ServerBatch::new(server.id(), requests))
        };
        let mut audits: Vec<_> = roster
            .servers
            .iter()
            .map(|server| self.last_audit(server.id()))
            .collect();
        for batch in self
            .backend()
            .transport()
            .execute(roster.servers.iter().filter_map(batch).collect())
            .await
        {
            let (Some(audit), Ok(reply)) = (audits.iter_mut().find(|of| of.server == batch.server), batch.reply) else {
                continue;
            };
            for answered in batch.requests.iter().zip(reply.responses) {
                match answered {
                    (Request::ClientLimit, limit) => {
                        audit.lacks_client_limit = Some(matches!(limit, Response::Number(Some(0))))
                    }
                    (_, Response::Number(keys)) => audit.keys_without_ttl = keys.unwrap_or(0),
                    _ => {}
                }
            }
        }
        self.audits.store(audits.into());
        if self.may_evict() || self.backend().shared().settings.read_only {
            self.count_evictions().await;
        }
    }

    /// The advice from the last check of a server.
    pub(super) fn findings(&self, server: &ServerState) -> Vec<&'static str> {
        let audit = self.last_audit(server.id());
        let has_immortal_keys =
            audit.keys_without_ttl > OWN_KEYS_MAX || self.backend().shared().has_written_without_ttl();
        let findings = [
            (is_volatile(server) && has_immortal_keys, VOLATILE),
            (audit.lacks_client_limit == Some(true), NO_CLIENT_LIMIT),
        ];
        findings
            .into_iter()
            .filter_map(|(applies, advice)| applies.then_some(advice))
            .collect()
    }
}
