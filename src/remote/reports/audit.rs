//! Checks the server settings that cause trouble only later, for the advice in `servers()`. Runs in the background. Fleets
//! and tools also run it when they connect.

use super::status::{CLIENT_LIMIT_ADVICE, RESTORE_ADVICE, SHARED_HOST_ADVICE, VOLATILE_POLICY_ADVICE};
use crate::backend::{Backend, ServerState};
use crate::engine::{Audit, Servers};
use crate::protocol::member::State;
use crate::protocol::request::{Request, Response};
use crate::protocol::transport::{ServerBatch, Transport};
use crate::transport::balancers::BALANCER_ADVICE;
use dcc_core::system::block_on::block_on;
use dcc_model::ids::NodeId;
use dcc_resp::wire::ErrorEffect;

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
        let audits = self.audits.load();
        let last = audits.iter().find(|audit| audit.server == server);
        last.copied().unwrap_or(Audit {
            server,
            ..Audit::default()
        })
    }

    /// Whether the settings have been checked, so that [`Servers::status`] has all advice.
    pub fn is_audited(&self) -> bool {
        !self.audits.load().is_empty()
    }

    /// Checks the settings, unless that has been done.
    pub fn ensure_audited(&self) {
        if !self.is_audited() {
            block_on(self.audit());
        }
    }

    /// A request that changes no key, and whose reply says whether repair may use `RESTORE`. `None` if that is known to
    /// be allowed, or would not help.
    fn restore_probe<'a>(&self, server: &ServerState) -> Option<Request<'a>> {
        if !self.is_fleet() || self.last_audit(server.id()).lacks_restore == Some(false) {
            return None;
        }

        let metric = server.memory.as_ref()?.usage_metric()?;
        let facts = self.backend().transport().health(server.id())?.facts?;

        // Without `CLIENT NO-TOUCH`, repair loses the eviction order whatever the ACL rule is.
        facts.has_no_touch.then(|| Request::SetUsage(metric, Vec::new()))
    }

    /// Asks each server with a memory limit for the settings that may need advice.
    pub(crate) async fn audit(&self) {
        let roster = self.backend().roster();
        let batch = |server: &ServerState| {
            let has_limit = server.memory.as_ref().is_some_and(|memory| memory.bytes_max > 0);
            if !has_limit || server.state <= State::Unheard {
                return None;
            }

            let mut requests = Vec::new();
            if self.last_audit(server.id()).lacks_client_limit != Some(false) {
                requests.push(Request::ClientLimit);
            }
            if is_volatile(server) {
                requests.push(Request::KeysWithoutTtl);
            }
            requests.extend(self.restore_probe(server));
            (!requests.is_empty()).then(|| ServerBatch::new(server.id(), requests))
        };

        let mut audits: Vec<_> = roster
            .servers
            .iter()
            .map(|server| self.last_audit(server.id()))
            .collect();
        let batches = roster.servers.iter().filter_map(batch).collect();

        for batch in self.backend().transport().execute(batches).await {
            let Ok(reply) = batch.reply else { continue };
            let Some(audit) = audits.iter_mut().find(|audit| audit.server == batch.server) else {
                continue;
            };

            for answered in batch.requests.iter().zip(reply.responses) {
                match answered {
                    (_, Response::Retry(_)) => {}
                    (_, Response::Failed(error)) if error.kind.effect() == ErrorEffect::Transient => {}
                    (Request::ClientLimit, limit) => {
                        audit.lacks_client_limit = Some(matches!(limit, Response::Number(Some(0))))
                    }
                    (Request::SetUsage(..), allowed) => {
                        audit.lacks_restore = Some(matches!(allowed, Response::Number(Some(0))))
                    }
                    (_, Response::Number(keys)) => audit.keys_without_ttl = keys.unwrap_or(0),
                    _ => {}
                }
            }
        }

        if self.may_evict() || self.backend().shared().settings.read_only {
            self.count_evictions().await;
        }
        self.audits.store(audits.into());
    }

    /// The advice from the last check of a server. `shares_host`: some of its keys have all their replicas on its host.
    pub(crate) fn findings(&self, server: &ServerState, shares_host: bool) -> Vec<&'static str> {
        let audit = self.last_audit(server.id());
        let has_keys_without_ttl =
            audit.keys_without_ttl > OWN_KEYS_MAX || self.backend().shared().has_written_without_ttl();

        let findings = [
            (self.backend().transport().is_balanced(server.id()), BALANCER_ADVICE),
            (is_volatile(server) && has_keys_without_ttl, VOLATILE_POLICY_ADVICE),
            (audit.lacks_client_limit == Some(true), CLIENT_LIMIT_ADVICE),
            (audit.lacks_restore == Some(true), RESTORE_ADVICE),
            (shares_host, SHARED_HOST_ADVICE),
        ];
        findings
            .into_iter()
            .filter_map(|(applies, advice)| applies.then_some(advice))
            .collect()
    }
}
