//! Chooses between the two backends, and forwards every call to the chosen one.
//!
//! | given | backend |
//! |---|---|
//! | one URL | deployment; fleet from the moment that the server's membership record lists others |
//! | several URLs | fleet; deployment if the first server to answer is a cluster node |
//! | the nodes of a local cache that was resized | fleet |
//! | a Sentinel URL | deployment |
//!
//! The choice can only be made once a server answers, which may be long after `connect`. So both backends exist from
//! the start. Neither connects until it is used, and they share the clock and the near cache.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use super::backend::leases::{LeaseOutcome, LeaseRequest, Renewal};
use super::backend::{
    Backend, Fetch, NativeDelete, PendingDependents, ReadOutcome, Reads, RepairReport, Replica, Roster, ServerState,
    Shared, WriteOptions, WriteOutcome,
};
use super::deployment::Deployment;
use super::fleet::Fleet;
use super::protocol::edit::Edited;
use super::protocol::member::{MemberId, State};
use super::protocol::record::{Header, Record};
use super::protocol::request::{Request, Response};
use super::protocol::transport::{ServerBatch, Transport};
use super::reports::status::ServerStatus;
use super::transport::RespTransport;
use dcc_core::model::config::Quorum;
use dcc_core::model::error::Error;
use dcc_core::model::ids::{NodeId, PartitionId};
use dcc_core::model::key::Key;
use dcc_core::model::lifetime::Lifetime;
use dcc_core::model::node_set::NodeSet;
use dcc_core::model::write::Write;
use dcc_core::system::lock::RawLock;
use dcc_resp::wire::ConnectionError;

/// The backend of a cache on real servers.
pub struct SelectedBackend {
    shared: Arc<Shared>,
    deployment: Deployment<RespTransport>,
    fleet: Fleet<RespTransport>,
    is_fleet: AtomicBool,
    /// Several URLs were given, and none has answered yet.
    is_undecided: AtomicBool,
}

/// Evaluates `$call` with `$backend` bound to the chosen backend.
macro_rules! chosen {
    ($self:ident, $backend:ident => $call:expr) => {
        if $self.is_fleet() {
            let $backend = &$self.fleet;
            $call
        } else {
            let $backend = &$self.deployment;
            $call
        }
    };
}

impl SelectedBackend {
    pub(super) fn new(
        shared: Arc<Shared>,
        deployment: Deployment<RespTransport>,
        fleet: Fleet<RespTransport>,
        has_several_urls: bool,
    ) -> Self {
        Self {
            shared,
            deployment,
            fleet,
            is_fleet: AtomicBool::new(has_several_urls),
            is_undecided: AtomicBool::new(has_several_urls),
        }
    }

    /// Chooses the fleet now, even for one URL.
    pub(super) fn choose_fleet(&mut self) {
        *self.is_fleet.get_mut() = true;
    }

    #[inline]
    pub(super) fn is_fleet(&self) -> bool {
        self.is_fleet.load(Ordering::Acquire)
    }

    pub(super) fn may_be_cluster(&self) -> bool {
        self.is_undecided.load(Ordering::Acquire) || !self.is_fleet() && self.deployment.is_cluster()
    }

    /// The fleet, for changing its members. `None` under Sentinel and in a cluster, where the servers manage
    /// themselves.
    pub(super) fn fleet(&self) -> Option<&Fleet<RespTransport>> {
        (self.is_fleet() || self.deployment.is_single_server()).then_some(&self.fleet)
    }

    /// The state of a server of `roster`, without what only the audit knows.
    pub(super) fn status(&self, roster: &Roster, server: &ServerState) -> ServerStatus {
        let mut earlier = roster.up().take_while(|other| other.id() < server.id());
        let same = earlier.find(|other| server.run != 0 && other.run == server.run);
        let is_quarantined = self.shared.history.is_suspect(server.id(), None, None, self.now_us());
        let health = self.transport().health(server.id());
        let is_refusing = health
            .as_ref()
            .is_some_and(|health| matches!(health.down, Some((_, ConnectionError::Refused(_)))));

        ServerStatus {
            is_quarantined,
            id: server.id(),
            address: server.member.address.clone(),
            url: self.transport().url_of(&server.member.address),
            zone: server.member.zone.clone(),
            next_zone: server.member.next_zone.clone(),
            same_as: same.map(|same| self.transport().url_of(&same.member.address)),
            state: if is_quarantined {
                server.state.min(State::Unheard)
            } else {
                server.state
            },
            findings: Vec::new(),
            // A server that refuses the client was reached.
            problem: server
                .problem
                .clone()
                .filter(|problem| !(is_refusing && problem.is_announced_address())),
            health,
            memory: server.memory.clone(),
            evictions: None,
            missed: server.missed,
            ahead_us: server.skew_us,
        }
    }

    /// Whether the servers hold a cache with this prefix.
    pub(super) fn exists(&self) -> bool {
        if self.is_fleet() {
            self.fleet.roster().revision > 0
        } else {
            self.deployment.has_metadata()
        }
    }

    /// Turns a single server into a fleet of one, so that another server can join it.
    pub(super) async fn convert_to_fleet(&self) {
        if !self.is_fleet() {
            self.fleet.prepare_single_server().await;
            self.switch_to_fleet().await;
        }
    }

    async fn switch_to_fleet(&self) {
        // The server may have lost the clear record.
        if let Some(cleared) = self.deployment.last_clear() {
            self.fleet.note_clear(cleared);
        }
        self.fleet.join().await;

        self.is_fleet.store(true, Ordering::Release);
        self.shared.flush_near();
        self.deployment.transport().disconnect();
    }

    /// Asks the given servers whether they are cluster nodes.
    async fn decide(&self) {
        let roster = self.fleet.roster();
        let batches = roster
            .servers
            .iter()
            .map(|server| ServerBatch::new(server.id(), vec![Request::Hello]))
            .collect();
        let batches = self.fleet.transport().execute(batches).await;
        let replies = batches.into_iter().filter_map(|batch| batch.reply.ok());
        let hellos: Vec<_> = replies.flat_map(|reply| reply.responses).collect();
        if hellos.is_empty() {
            return;
        }

        let is_cluster_node = |response: &Response| matches!(response, Response::Hello(hello) if hello.is_cluster);
        if hellos.iter().all(is_cluster_node) {
            self.deployment.transport().copy_failures(self.fleet.transport());
            self.deployment.heartbeat().await;
            self.is_fleet.store(false, Ordering::Release);
            self.fleet.transport().disconnect();
        } else {
            self.fleet.keep_single_server_alone().await;
            self.fleet.heartbeat().await;
        }
        self.is_undecided.store(false, Ordering::Relaxed);
    }

    /// Starts or ends a simulated outage. Returns whether there was one before.
    pub(super) fn cut_off(&self, is_cut_off: bool) -> bool {
        self.deployment.transport().cut_off(is_cut_off) | self.fleet.transport().cut_off(is_cut_off)
    }

    /// The transports of both backends, for a setting that must outlast a switch.
    pub(super) fn transports(&self) -> [&RespTransport; 2] {
        [self.deployment.transport(), self.fleet.transport()]
    }

    /// The lock that `fork` must hold.
    pub(super) fn lock(&self) -> &RawLock {
        self.deployment.lock()
    }
}

impl Backend for SelectedBackend {
    type Transport = RespTransport;

    #[inline]
    fn transport(&self) -> &RespTransport {
        chosen!(self, backend => backend.transport())
    }

    #[inline]
    fn shared(&self) -> &Arc<Shared> {
        &self.shared
    }

    #[inline]
    fn now_us(&self) -> u64 {
        self.fleet.now_us()
    }

    fn roster(&self) -> Roster {
        chosen!(self, backend => backend.roster())
    }

    fn replicas(&self) -> u8 {
        chosen!(self, backend => backend.replicas())
    }

    fn may_have_two_primaries(&self) -> bool {
        !self.is_fleet() && self.deployment.may_have_two_primaries()
    }

    fn is_spreading_clear(&self) -> bool {
        !self.is_fleet() && self.deployment.is_spreading_clear()
    }

    #[inline]
    fn decides_on_server(&self) -> bool {
        !self.is_fleet()
    }

    fn partition_of(&self, key: Key<'_>) -> PartitionId {
        chosen!(self, backend => backend.partition_of(key))
    }

    fn owners_of(&self, partition: PartitionId) -> Vec<NodeId> {
        chosen!(self, backend => backend.owners_of(partition))
    }

    fn read_owners(&self, key: Key<'_>) -> NodeSet {
        chosen!(self, backend => backend.read_owners(key))
    }

    fn first_owner(&self, key: Key<'_>) -> NodeId {
        chosen!(self, backend => backend.first_owner(key))
    }

    fn first_asked(&self, key: Key<'_>) -> NodeId {
        chosen!(self, backend => backend.first_asked(key))
    }

    fn fenced_revisions(&self) -> RangeInclusive<u32> {
        chosen!(self, backend => backend.fenced_revisions())
    }

    fn last_clear(&self) -> Option<Header> {
        chosen!(self, backend => backend.last_clear())
    }

    fn request_bytes_max(&self, server: NodeId) -> Option<u64> {
        self.transport().value_bytes_max(server)
    }

    #[cold]
    fn with_cause(&self, error: Error) -> Error {
        const NOT_WRITTEN: &str =
            "nothing was written yet, but a delete or an overwrite may be retried in the background";
        if error != Error::NoLiveNode {
            return error;
        }

        let roster = self.roster();
        let causes: Vec<_> = roster
            .servers
            .iter()
            .filter_map(|server| self.status(&roster, server).cause())
            .collect();
        let causes = if causes.is_empty() {
            "the key's server did not answer".to_owned()
        } else {
            causes.join("; ")
        };
        Error::Unreachable {
            why: format!("{causes}; {NOT_WRITTEN}"),
        }
    }

    async fn ready(&self) -> Result<(), Error> {
        chosen!(self, backend => backend.ready().await)?;
        if !self.is_fleet() && self.deployment.is_fleet_member() {
            Box::pin(self.switch_to_fleet()).await;
        }
        Ok(())
    }

    async fn read_many(
        &self,
        keys: &[Key<'_>],
        fetch: Fetch,
        quorum: Option<Quorum>,
    ) -> Vec<Result<ReadOutcome, Error>> {
        chosen!(self, backend => backend.read_many(keys, fetch, quorum).await)
    }

    async fn newest_records(&self, keys: &[Key<'_>]) -> Vec<Option<Record<'static>>> {
        chosen!(self, backend => backend.newest_records(keys).await)
    }

    async fn inspect(&self, keys: &[Key<'_>]) -> Vec<Vec<Replica>> {
        chosen!(self, backend => backend.inspect(keys).await)
    }

    async fn inspect_with_stand_ins(&self, keys: &[Key<'_>]) -> Vec<Vec<Replica>> {
        chosen!(self, backend => backend.inspect_with_stand_ins(keys).await)
    }

    async fn write_many(&self, writes: &[Write<'_>], options: &WriteOptions) -> Vec<Result<WriteOutcome, Error>> {
        chosen!(self, backend => backend.write_many(writes, options).await)
    }

    async fn write_and_find_dependents(
        &self,
        writes: &[Write<'_>],
        options: &WriteOptions,
        dependents: &mut PendingDependents,
    ) -> Vec<Result<WriteOutcome, Error>> {
        chosen!(self, backend => backend.write_and_find_dependents(writes, options, dependents).await)
    }

    async fn renew(&self, renewals: &[Renewal<'_>]) -> Vec<bool> {
        chosen!(self, backend => backend.renew(renewals).await)
    }

    async fn read_and_claim(&self, keys: &[Key<'_>], lease: LeaseRequest<'_>) -> Option<(Reads, LeaseOutcome)> {
        self.deployment.read_and_claim(keys, lease).await
    }

    async fn read_and_touch(&self, keys: &[Key<'_>], key: Key<'_>, lifetime: Lifetime) -> (Reads, Option<bool>) {
        self.deployment.read_and_touch(keys, key, lifetime).await
    }

    fn read_and_write<'a>(
        &self,
        keys: &[Key<'a>],
        writes: &[Write<'a>],
        options: &'a WriteOptions,
    ) -> impl Future<Output = (Reads, Vec<Result<WriteOutcome, Error>>)> {
        self.deployment.read_and_write(keys, writes, options)
    }

    fn delete_by_arrival(
        &self,
        delete: NativeDelete<'_>,
    ) -> impl Future<Output = Option<(Reads, Vec<Result<WriteOutcome, Error>>)>> {
        self.deployment.delete_by_arrival(delete)
    }

    async fn touch_on_coordinator(&self, key: Key<'_>, lifetime: Lifetime) -> Result<bool, Error> {
        chosen!(self, backend => backend.touch_on_coordinator(key, lifetime).await)
    }

    async fn increment(
        &self,
        counter: &Write<'_>,
        creates: bool,
        verified: Option<(Header, i64)>,
        quorum: Option<Quorum>,
        dependents: &mut PendingDependents,
    ) -> Result<Option<Edited>, Error> {
        chosen!(self, backend => backend.increment(counter, creates, verified, quorum, dependents).await)
    }

    async fn lease(&self, requests: &[LeaseRequest<'_>]) -> Vec<LeaseOutcome> {
        chosen!(self, backend => backend.lease(requests).await)
    }

    async fn scan(&self, server: NodeId, cursor: u64, pattern: Option<&[u8]>) -> Option<(Vec<Vec<u8>>, u64)> {
        chosen!(self, backend => backend.scan(server, cursor, pattern).await)
    }

    async fn clear(&self, late_us: u64) -> Result<(), Error> {
        chosen!(self, backend => backend.clear(late_us).await)
    }

    async fn heartbeat(&self) {
        if self.is_undecided.load(Ordering::Relaxed) {
            self.decide().await;
        }

        chosen!(self, backend => backend.heartbeat().await);
        if !self.is_fleet() && self.deployment.is_fleet_member() {
            self.switch_to_fleet().await;
        }
    }

    async fn repair_tick(&self) {
        chosen!(self, backend => backend.repair_tick().await);
    }

    async fn refresh_replicas(&self) {
        chosen!(self, backend => backend.refresh_replicas().await);
    }

    async fn sync(&self) -> RepairReport {
        chosen!(self, backend => backend.sync().await)
    }

    fn trust_near(&self, tracked_us: impl Fn(MemberId) -> Option<u64>) {
        chosen!(self, backend => backend.trust_near(tracked_us));
    }

    fn in_child(&self) {
        self.deployment.in_child();
        self.fleet.in_child();
    }
}
