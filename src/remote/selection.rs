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
    Backend, Fetch, NativeDelete, PendingDependents, Reads, RepairReport, Replica, Roster, ServerState, Shared,
    WriteOptions, Writes,
};
use super::deployment::Deployment;
use super::fleet::{Fleet, SETTLED_MS};
use super::protocol::edit::Edited;
use super::protocol::mandate::Mandate;
use super::protocol::member::{MemberId, State};
use super::protocol::record::{Header, Record};
use super::protocol::request::{Request, Response};
use super::protocol::transport::{ServerBatch, Transport};
use super::recovery::journal::RepeatReason;
use super::reports::status::ServerStatus;
use super::transport::RespTransport;
use dcc_core::system::lock::RawLock;
use dcc_model::config::Quorum;
use dcc_model::error::Error;
use dcc_model::ids::{NodeId, PartitionId};
use dcc_model::key::Key;
use dcc_model::lifetime::Lifetime;
use dcc_model::node_set::NodeSet;
use dcc_model::write::Write;
use dcc_resp::wire::ConnectionError;

/// The backend of every cache on servers, real or simulated.
pub struct SelectedBackend<T = RespTransport> {
    deployment: Deployment<T>,
    /// The fleet, whether or not it is chosen.
    pub fleet: Fleet<T>,
    is_fleet: AtomicBool,
    /// Several URLs were given, and none has answered yet.
    is_undecided: AtomicBool,
}

/// Implements each method as a call of the chosen backend.
macro_rules! forward {
    ($(fn $name:ident(&self $(, $argument:ident: $type:ty)*) $(-> $result:ty)?;)*) => {$(
        #[inline]
        fn $name(&self $(, $argument: $type)*) $(-> $result)? {
            chosen!(self, $name($($argument),*))
        }
    )*};
    ($(async fn $name:ident$(<$life:lifetime>)?(&self $(, $argument:ident: $type:ty)*) $(-> $result:ty)?;)*) => {$(
        async fn $name$(<$life>)?(&self $(, $argument: $type)*) $(-> $result)? {
            chosen!(self, $name($($argument),*).await)
        }
    )*};
}

/// Calls a method of the chosen backend.
macro_rules! chosen {
    ($self:ident, $($call:tt)*) => {
        if $self.is_fleet() { $self.fleet.$($call)* } else { $self.deployment.$($call)* }
    };
}

impl<T: Transport> SelectedBackend<T> {
    /// Joins two backends that have the same [`Shared`], and have not been contacted yet.
    pub fn new(deployment: Deployment<T>, fleet: Fleet<T>) -> Self {
        let has_several_urls = fleet.view().members().len() > 1;
        Self {
            deployment,
            fleet,
            is_fleet: AtomicBool::new(has_several_urls),
            is_undecided: AtomicBool::new(has_several_urls),
        }
    }

    /// Chooses the fleet now, even for one URL.
    pub fn choose_fleet(&mut self) {
        *self.is_fleet.get_mut() = true;
    }

    /// Whether the fleet is chosen.
    #[inline]
    pub fn is_fleet(&self) -> bool {
        self.is_fleet.load(Ordering::Acquire)
    }

    pub(super) fn may_be_cluster(&self) -> bool {
        self.is_undecided.load(Ordering::Acquire) || !self.is_fleet() && self.deployment.is_cluster()
    }

    /// The fleet, for changing its members. `None` under Sentinel and in a cluster, where the servers manage
    /// themselves.
    pub(super) fn fleet(&self) -> Option<&Fleet<T>> {
        (self.is_fleet() || self.deployment.is_single_server()).then_some(&self.fleet)
    }

    /// The state of a server of `roster`, without what only the audit knows.
    pub(super) fn status(&self, roster: &Roster, server: &ServerState) -> ServerStatus {
        let mut earlier = roster.servers.iter().take_while(|other| other.id() < server.id());
        let same = earlier.find(|other| server.run != 0 && other.run == server.run);
        let is_quarantined = self.shared().history.is_suspect(server.id(), None, None, self.now_us());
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
    pub async fn convert_to_fleet(&self) {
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
        self.shared().flush_near();
        self.deployment.transport().set_members(&[]);

        // The rebalance has not waited for a write that was held up for this long, or that is still on its way.
        let unawaited_us = self.deployment.alone_us() + SETTLED_MS * 1000;
        self.shared().journal.replay(unawaited_us, RepeatReason::Lost);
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
            self.fleet.transport().set_members(&[]);
        } else {
            self.fleet.keep_single_server_alone().await;
            self.fleet.heartbeat().await;
        }
        self.is_undecided.store(false, Ordering::Relaxed);
    }

    /// The transports of both backends, for a setting that must outlast a switch.
    pub(super) fn transports(&self) -> [&T; 2] {
        [self.deployment.transport(), self.fleet.transport()]
    }

    /// The lock that `fork` must hold.
    pub(super) fn lock(&self) -> &RawLock {
        self.deployment.lock()
    }
}

impl<T: Transport> Backend for SelectedBackend<T> {
    type Transport = T;

    forward! {
        fn transport(&self) -> &T;
        fn roster(&self) -> Roster;
        fn replicas(&self) -> u8;
        fn write_quorum(&self) -> Quorum;
        fn may_have_two_primaries(&self) -> bool;
        fn decides_on_server(&self) -> bool;
        fn partition_of(&self, key: Key<'_>) -> PartitionId;
        fn slot_of(&self, key: Key<'_>) -> PartitionId;
        fn owners_of(&self, partition: PartitionId) -> Vec<NodeId>;
        fn read_owners(&self, key: Key<'_>) -> NodeSet;
        fn first_owner(&self, key: Key<'_>) -> NodeId;
        fn first_asked(&self, key: Key<'_>) -> NodeId;
        fn fenced_revisions(&self) -> RangeInclusive<u32>;
        fn last_clear(&self) -> Option<Header>;
        fn is_spreading_clear(&self) -> bool;
        fn other_generation_key(&self, key: Key<'_>) -> Option<Vec<u8>>;
        fn trust_near(&self, tracked_us: impl Fn(MemberId) -> Option<u64>);
    }

    forward! {
        async fn read_many(&self, keys: &[Key<'_>], fetch: Fetch, quorum: Option<Quorum>) -> Reads;
        async fn newest_records(&self, keys: &[Key<'_>]) -> Vec<Option<Record<'static>>>;
        async fn inspect(&self, keys: &[Key<'_>]) -> Vec<Vec<Replica>>;
        async fn inspect_with_stand_ins(&self, keys: &[Key<'_>]) -> Vec<Vec<Replica>>;
        async fn write_many(&self, writes: &[Write<'_>], options: &WriteOptions) -> Writes;
        async fn write_and_find_dependents(
            &self,
            writes: &[Write<'_>],
            options: &WriteOptions,
            dependents: &mut PendingDependents
        ) -> Writes;
        async fn renew(&self, renewals: &[Renewal<'_>]) -> Vec<bool>;
        async fn read_and_claim(&self, keys: &[Key<'_>], lease: LeaseRequest<'_>) -> Option<(Reads, LeaseOutcome)>;
        async fn touch_by_script(&self, key: Key<'_>, lifetime: Lifetime) -> Option<bool>;
        async fn mandate_for_rewrite(&self, key: Key<'_>) -> Option<Arc<Mandate>>;
        async fn touch_on_coordinator(&self, key: Key<'_>, lifetime: Lifetime) -> Result<bool, Error>;
        async fn read_and_write<'a>(
            &self,
            keys: &[Key<'a>],
            writes: &[Write<'a>],
            options: &'a WriteOptions
        ) -> Option<(Reads, Writes)>;
        async fn delete_by_arrival(&self, delete: NativeDelete<'_>) -> Option<Writes>;
        async fn increment(
            &self,
            counter: &Write<'_>,
            creates: bool,
            verified: Option<(Header, i64)>,
            quorum: Option<Quorum>,
            dependents: &mut PendingDependents
        ) -> Result<Option<Edited>, Error>;
        async fn lease(&self, requests: &[LeaseRequest<'_>]) -> Vec<LeaseOutcome>;
        async fn scan(&self, server: NodeId, cursor: u64, pattern: Option<&[u8]>) -> Option<(Vec<Vec<u8>>, u64)>;
        async fn clear(&self, late_us: u64) -> Result<(), Error>;
        async fn repair_tick(&self);
        async fn refresh_replicas(&self);
        async fn sync(&self) -> RepairReport;
    }

    #[inline]
    fn shared(&self) -> &Arc<Shared> {
        self.fleet.shared()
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
        let causes = match (&causes[..], &roster.servers[..]) {
            ([], [only]) => format!("{}: the server did not answer", self.status(&roster, only).url),
            ([], _) => "the key's server did not answer".to_owned(),
            _ => causes.join("; "),
        };
        Error::Unreachable {
            why: format!("{causes}; {NOT_WRITTEN}"),
        }
    }

    async fn ready(&self) -> Result<(), Error> {
        chosen!(self, ready().await)?;
        if !self.is_fleet() && self.deployment.is_fleet_member() {
            Box::pin(self.switch_to_fleet()).await;
        }
        Ok(())
    }

    async fn heartbeat(&self) {
        if self.is_undecided.load(Ordering::Relaxed) {
            self.decide().await;
        }

        chosen!(self, heartbeat().await);
        if !self.is_fleet() && self.deployment.is_fleet_member() {
            self.switch_to_fleet().await;
        } else if !self.is_fleet() && self.deployment.is_single_server() && self.deployment.alone_us() > 0 {
            self.transport().expect_members(&self.fleet.view().topology.members);
        }
    }

    fn in_child(&self) {
        self.deployment.in_child();
        self.fleet.in_child();
    }
}
