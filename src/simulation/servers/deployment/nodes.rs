//! The modelled servers of a deployment: their roles, their slots, and how they answer a request.
//!
//! Shard `s` consists of the nodes `2s` and `2s + 1`. Sentinels come after the shards. Each node acts on its own, possibly
//! stale, view of the configuration. A replica keeps the data that it had when it was demoted, so reading it is stale.
//!
//! Invariant: only the true primary of a shard accepts writes.

use std::sync::Arc;

use super::identities::Identities;
use crate::servers::model::Server;
use crate::servers::model::recovery::Backup;
use dcc_embedded::runtime::simulated::Rng;
use dcc_remote::protocol::durability::Replication;
use dcc_remote::protocol::keyspace::Keyspace;
use dcc_remote::protocol::request::{ClusterInfo, ClusterNode, Hello, Request, Response, SlotReport};
use dcc_remote::protocol::slot::{SLOTS, Slot};
use dcc_remote::protocol::transport::TransportError;
use dcc_resp::wire::ServerError;

/// How many Sentinels monitor a service.
pub(super) const SENTINELS: usize = 3;

/// The address of a single server. It moves to the new primary after a failover.
pub(super) const ENDPOINT: &str = "endpoint";

/// The share of calls for a migrating slot that get `TRYAGAIN`. Real servers send it only for commands with several keys.
const TRY_AGAIN_PERMILLE: u64 = 30;

/// The topology of a deployment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Single,
    Sentinel,
    Cluster,
}

/// Which node serves what.
#[derive(Clone, Debug)]
pub(super) struct View {
    /// The shard that owns each slot range.
    pub(super) owners: Vec<usize>,
    /// The primary of each shard.
    pub(super) primaries: Vec<usize>,
    /// Grows with each failover.
    pub(super) epoch: u64,
    /// A cluster's epoch. A migration raises it only if its target is not `latest_shard`, which raised it last.
    pub(super) cluster_epoch: u64,
    pub(super) latest_shard: usize,
}

impl View {
    /// Whether another node is the primary of this node's shard.
    fn is_replica(&self, node: usize) -> bool {
        self.primaries.get(node / 2).is_some_and(|&primary| primary != node)
    }

    pub(super) const fn raise_cluster_epoch(&mut self, shard: usize) {
        self.cluster_epoch += 1;
        self.latest_shard = shard;
    }
}

/// A server or a Sentinel.
pub(super) struct Node {
    pub(super) server: Server,
    pub(super) address: Arc<str>,
    pub(super) view: View,
    pub(super) frozen_until_us: u64,
    /// What its replica has if that lags, and since when.
    pub(super) lagging: Option<(Backup, u64)>,
    /// What it would restart from, and when that was saved. Without one, a restart loses nothing.
    pub(super) snapshot: Option<(Backup, u64)>,
}

impl Node {
    pub(super) const fn new(server: Server, address: Arc<str>, view: View) -> Self {
        Self {
            server,
            address,
            view,
            frozen_until_us: 0,
            lagging: None,
            snapshot: None,
        }
    }
}

/// One moment on both time scales.
#[derive(Clone, Copy)]
pub(super) struct Moment {
    /// Since the start of the run.
    pub(super) virtual_us: u64,
    /// What a correct clock shows.
    pub(super) clock_us: u64,
}

/// All nodes, and the true configuration.
pub(super) struct Nodes {
    pub(super) kind: Kind,
    pub(super) keyspace: Keyspace,
    pub(super) all: Vec<Node>,
    pub(super) true_view: View,
    /// The first slot of each range. The slots of a range migrate together.
    pub(super) starts: Vec<Slot>,
    /// The shard that each range is migrating to.
    pub(super) importers: Vec<Option<usize>>,
    /// The node that [`ENDPOINT`] leads to.
    pub(super) endpoint: usize,
    /// Every node answers `CLUSTERDOWN` until then.
    pub(super) cluster_down_until_us: u64,
    /// The clients' `remember_removes`.
    pub(super) tombstone_ms: u64,
    pub(super) identities: Identities,
}

impl Nodes {
    /// `ranges` holds the first slot and the shard of each range.
    pub(super) fn new(kind: Kind, keyspace: Keyspace, shards: usize, ranges: &[(Slot, usize)]) -> Self {
        let (starts, owners) = ranges.iter().copied().unzip();
        let true_view = View {
            owners,
            primaries: (0..shards).map(|shard| 2 * shard).collect(),
            epoch: 0,
            cluster_epoch: 0,
            latest_shard: 0,
        };

        let node = |number: usize| {
            let mut server = Server::default();
            server.start(number as u64 + 1);
            Node::new(server, format!("node:{number}").into(), true_view.clone())
        };
        let sentinels = if kind == Kind::Sentinel { SENTINELS } else { 0 };
        let all = (0..2 * shards + sentinels).map(node).collect();
        let importers = vec![None; ranges.len()];

        Self {
            kind,
            keyspace,
            all,
            true_view,
            starts,
            importers,
            endpoint: 0,
            cluster_down_until_us: 0,
            tombstone_ms: 3_600_000,
            identities: Identities::default(),
        }
    }

    pub(super) const fn shards(&self) -> usize {
        self.true_view.primaries.len()
    }

    pub(super) const fn ranges(&self) -> usize {
        self.starts.len()
    }

    pub(super) fn range_of(&self, slot: Slot) -> usize {
        self.starts.partition_point(|&start| start <= slot) - 1
    }

    /// Whether a node is up and not frozen.
    pub(super) fn is_running(&self, node: usize, now_us: u64) -> bool {
        self.all[node].server.is_up && self.all[node].frozen_until_us <= now_us
    }

    /// Whether a node considers itself a replica.
    pub(super) fn is_replica(&self, node: usize) -> bool {
        self.all[node].view.is_replica(node)
    }

    /// Whether a node still considers itself the primary after its replica was promoted.
    pub(super) fn is_superseded(&self, node: usize) -> bool {
        !self.is_replica(node) && self.true_view.is_replica(node)
    }

    /// Brings a node's view up to date.
    pub(super) fn update_view(&mut self, node: usize) {
        self.all[node].view.clone_from(&self.true_view);
    }

    /// Deletes the keys of slots that a node's shard neither owns nor imports, as a cluster node does that has older data.
    pub(super) fn drop_foreign_keys(&mut self, node: usize) {
        let shard = node / 2;
        let mut server = std::mem::take(&mut self.all[node].server);
        let is_foreign = |slot| {
            let range = self.range_of(slot);
            self.true_view.owners[range] != shard && self.importers[range] != Some(shard)
        };
        while server.migrate_key(&mut Server::default(), &self.keyspace, is_foreign) {}
        self.all[node].server = server;
    }

    /// Answers one request.
    ///
    /// # Errors
    /// `READONLY`, which fails the whole batch.
    pub(super) fn answer(
        &mut self,
        node: usize,
        request: Request<'static>,
        is_asking: bool,
        now: Moment,
        rng: &mut Rng,
    ) -> Result<Response, TransportError> {
        let is_cluster = self.kind == Kind::Cluster;
        let Node { view, server, .. } = &self.all[node];
        let is_down = now.virtual_us < self.cluster_down_until_us || self.is_superseded(node);

        if is_cluster && let Some(slot) = self.keyspace.slot_of_request(&request) {
            if is_down {
                return Ok(Response::Retry(error("CLUSTERDOWN The cluster is down")));
            }
            let is_call = !matches!(request, Request::ReadClearState(_) | Request::ReadClearRecord(_));
            if is_call && self.importers[self.range_of(slot)].is_some() && rng.permille(TRY_AGAIN_PERMILLE) {
                return Ok(Response::Retry(error(
                    "TRYAGAIN Multiple keys request during rehashing of slot",
                )));
            }
            if let Some(redirect) = self.redirect(node, slot, &request, is_asking) {
                return Ok(redirect);
            }
        }

        Ok(match request {
            Request::Hello => Response::Hello(Hello {
                is_cluster,
                is_primary: !self.is_replica(node),
                run: server.run,
            }),
            Request::Replication => Response::Replication(server.replication.map(|replication| Replication {
                replicas: 1,
                ..replication
            })),
            Request::Wait { .. } => Response::Number(Some(self.all[node].lagging.is_none().into())),
            Request::Slots => Response::Slots(Box::new(self.slot_report(node))),
            Request::NodeName => Response::NodeName(node as u64),
            Request::ClusterInfo => Response::ClusterInfo(Box::new(ClusterInfo {
                is_ok: !is_down,
                config_epoch: view.cluster_epoch,
                shards: (0..self.shards()).filter(|shard| view.owners.contains(shard)).count() as u64,
                nodes: 2 * self.shards() as u64,
                slots: SLOTS.into(),
            })),
            Request::ConfigEpoch(_) => {
                let (address, config_epoch) = self.reported_primary(node);
                let is_down = self
                    .all
                    .iter()
                    .all(|other| other.address != address || !other.server.is_up);
                Response::ConfigEpoch { config_epoch, is_down }
            }
            Request::PrimaryAddress(_) => Response::PrimaryAddress(Some(self.reported_primary(node).0)),
            _ if request.is_write() && self.is_replica(node) => return Err(read_only()),
            // As with `min-replicas-to-write 1`. Otherwise this write would be acknowledged and lost.
            _ if request.is_write() && self.is_superseded(node) => {
                Response::Failed(error("NOREPLICAS Not enough good replicas to write."))
            }
            _ => {
                let server = &mut self.all[node].server;
                if request.is_write() {
                    server.replicate();
                }
                server.answer(request, now.clock_us)
            }
        })
    }

    /// `MOVED` or `ASK`, unless the node serves this request.
    fn redirect(&self, node: usize, slot: Slot, request: &Request<'_>, is_asking: bool) -> Option<Response> {
        let range = self.range_of(slot);
        let Node { view, server, .. } = &self.all[node];
        let owner = view.owners[range];
        let importer = self.importers[range];

        if view.primaries[owner] != node {
            let is_importing = importer.is_some_and(|shard| view.primaries[shard] == node);
            return (!is_asking || !is_importing).then(|| Response::Moved(slot, self.address_of(view, owner)));
        }

        // The target takes a slot over before the source gives it up.
        let target = Some(self.true_view.owners[range])
            .filter(|&shard| shard != owner)
            .or(importer)?;
        (!server.has_key_of(request)).then(|| Response::Ask(self.address_of(view, target)))
    }

    pub(super) fn address_of(&self, view: &View, shard: usize) -> Arc<str> {
        Arc::clone(&self.all[view.primaries[shard]].address)
    }

    /// `CLUSTER SLOTS`, which does not list shards without slots.
    fn slot_report(&self, asked: usize) -> SlotReport {
        let view = &self.all[asked].view;
        let node = |node: usize| ClusterNode {
            name: node as u64,
            address: self.announced_address(node, asked),
        };
        let range = |(range, &shard): (usize, &usize)| {
            let last_slot = self.starts.get(range + 1).unwrap_or(&SLOTS) - 1;
            (self.starts[range], last_slot, node(view.primaries[shard]))
        };

        let primaries = (0..self.shards())
            .filter(|shard| view.owners.contains(shard))
            .map(|shard| view.primaries[shard]);
        SlotReport {
            ranges: view.owners.iter().enumerate().map(range).collect(),
            replicas: primaries.map(|primary| (primary as u64, node(primary ^ 1))).collect(),
        }
    }
}

fn error(text: &str) -> Arc<ServerError> {
    Arc::new(ServerError::of(text.as_bytes()))
}

/// How a replica outside a cluster refuses a write or a new connection.
pub(super) fn read_only() -> TransportError {
    TransportError::Refused(error("READONLY You can't write against a read only replica."))
}
