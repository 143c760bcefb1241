//! Servers as nodes: the calls that let a program for in-process nodes run on servers.

use std::borrow::Cow;
use std::time::Instant;

use super::backend::{Backend, RepairReport, ServerState};
use super::engine::Servers;
use super::protocol::member::{RebalanceRole, State};
use super::protocol::request::{Request, Response};
use super::protocol::transport::{ServerBatch, Transport};
use dcc_core::store::{Found, ShouldContinue, Visit, throttled};
use dcc_core::system::block_on::{block_on, block_on_while};
use dcc_core::telemetry::events::EventKind;
use dcc_core::telemetry::stats::SyncReport;
use dcc_core::values::borrowed::BorrowedValue;
use dcc_model::error::Error;
use dcc_model::ids::NodeId;
use dcc_model::key::Key;
use dcc_model::known::{Known, Read};
use dcc_model::value::Value;

impl Servers {
    /// The reachable servers that own a key, in read order.
    ///
    /// # Errors
    /// [`Error::Closed`].
    pub fn owners(&self, key: Key<'_>) -> Result<Vec<NodeId>, Error> {
        let backend = self.backend();
        block_on(backend.ready())?;

        let roster = backend.roster();
        let ids = backend.owners_of(backend.partition_of(key));
        let mut owners: Vec<_> = ids
            .iter()
            .filter_map(|&id| roster.up().find(|server| server.id() == id))
            .collect();

        // A read prefers the servers that are in sync.
        owners.sort_by_key(|server| server.state != State::Live);
        Ok(owners.into_iter().map(ServerState::id).collect())
    }

    /// The number of slices of the hash space.
    pub fn partitions(&self) -> u16 {
        self.backend().roster().partitions
    }

    /// The servers that are joining a fleet, and those that are leaving it. [`Servers::is_rebalancing`] also covers zones
    /// and replicas.
    pub fn rebalancing(&self) -> (Vec<NodeId>, Vec<NodeId>) {
        let roster = self.backend().roster();
        let with_role = |role| {
            let servers = roster.servers.iter().filter(|server| server.member.role == role);
            servers.map(ServerState::id).collect()
        };
        (with_role(RebalanceRole::Joins), with_role(RebalanceRole::Leaves))
    }

    /// Reads a key from one server, and lends its value to `visit`. Bypasses the near cache, and repairs nothing.
    ///
    /// # Errors
    /// [`Error::NodeDown`] and [`Error::Closed`].
    pub fn read_at(&self, node: NodeId, key: Key<'_>, visit: Visit<'_>) -> Found {
        let backend = self.backend();
        let is_owner = self.owners(key)?.contains(&node);
        if backend.roster().up().all(|server| server.id() != node) {
            return Err(Error::NodeDown { node });
        }
        if !is_owner {
            // A cluster node would answer with a redirect.
            return Ok(None);
        }

        let requests = vec![Request::Read(Cow::Borrowed(key.bytes()))];
        let batch = ServerBatch {
            is_background: true,
            ..ServerBatch::new(node, requests)
        };
        let reply = block_on(backend.transport().execute(vec![batch]))
            .pop()
            .and_then(|batch| batch.reply.ok());
        let response = reply.ok_or(Error::NodeDown { node })?.responses.pop();
        let Some(Response::Record(Some(record))) = response else {
            return Ok(None);
        };

        let header = record.header;
        if header.is_cleared_by(backend.last_clear()) || header.is_miss_at(backend.now_ms()) {
            return Ok(None);
        }

        let value = Value::stored(&record.value, header.form);
        let read = Read {
            known: Known::Live(header.version),
            synced: true,
        };
        visit(read, BorrowedValue::Locked(value));
        Ok(Some(header.version.timestamp))
    }

    /// Updates the servers' states now, and flushes the near cache. For a caller that has just stopped or started a
    /// server.
    pub fn refresh(&self) {
        block_on(self.backend().heartbeat());
        block_on(self.client.recover());
        self.backend().shared().flush_near();
    }

    /// Reconciles all replicas. As with in-process nodes, the report is converged if the reachable ones agree.
    ///
    /// # Errors
    /// [`Error::Closed`].
    pub fn sync_reachable(&self, should_continue: ShouldContinue<'_>) -> Result<SyncReport, Error> {
        self.sync_and_report(should_continue, |repaired| {
            let roster = self.backend().roster();
            let unrepaired = repaired.lacking.union(repaired.refusing);
            let is_repaired = |id| repaired.scanned.contains(id) && !unrepaired.contains(id);
            let are_all_repaired = !repaired.scanned.is_empty() && roster.up().map(ServerState::id).all(is_repaired);

            repaired.complete || are_all_repaired && !roster.is_rebalancing()
        })
    }

    /// Reconciles all replicas once. `is_converged` judges the result.
    pub(super) fn sync_and_report(
        &self,
        should_continue: ShouldContinue<'_>,
        is_converged: impl FnOnce(&RepairReport) -> bool,
    ) -> Result<SyncReport, Error> {
        let began = Instant::now();
        let shared = self.backend().shared();
        let mut is_wanted = throttled(should_continue);
        // The caller ignores the result of a cancelled sync.
        let repaired = block_on_while(self.client.sync(), || !shared.is_closed() && is_wanted())
            .transpose()?
            .unwrap_or_default();
        shared.check_open()?;

        let converged = is_converged(&repaired);
        self.events.emit(|| EventKind::SyncFinished {
            items: repaired.hints,
            converged,
        });
        Ok(SyncReport {
            rounds: 1,
            items: repaired.hints,
            bytes: 0,
            converged,
            seconds: began.elapsed().as_secs_f64(),
        })
    }
}
