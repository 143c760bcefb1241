//! Faults after which an address or an epoch no longer says which server is the right one: another cluster reuses an address, a
//! node gets a new one, Sentinels are reset, or one of them is outdated.

use std::sync::Arc;

use super::fault::{Fault, Outage};
use super::identities::HOST_NAME;
use super::nodes::{Kind, Node, Nodes, SENTINELS};
use super::plan::{Plan, START_US};
use crate::servers::call::{pick, random_index};
use crate::servers::model::Server;
use crate::servers::network::{Event, Network};
use dcc_embedded::runtime::simulated::Rng;
use dcc_remote::protocol::request::{ClusterInfo, ClusterNode, Hello, Request, Response, SlotReport};
use dcc_remote::protocol::slot::SLOTS;
use dcc_remote::protocol::transport::BatchReply;

/// The share of the seeds that have these faults.
const SEEDS_PERMILLE: u64 = 300;

impl Nodes {
    /// How a URL names a node. A new client whose URL led to the other cluster would rightly join that one.
    pub(super) fn seed_address(&self, node: usize) -> Arc<str> {
        match self.identities.foreign {
            Some(_) => format!("{HOST_NAME}{node}").into(),
            None => Arc::clone(&self.all[node].address),
        }
    }

    /// A node's address in the slot map of `asked`. A node that has moved still names its old one.
    pub(super) fn announced_address(&self, node: usize, asked: usize) -> Arc<str> {
        let mut reused = self.identities.reused.iter();
        let old = reused.rfind(|&&(moved, _)| moved == node && node == asked);
        Arc::clone(old.map_or(&self.all[node].address, |(_, address)| address))
    }

    /// The primary and the epoch that a Sentinel names.
    pub(super) fn reported_primary(&self, sentinel: usize) -> (Arc<str>, u64) {
        let view = &self.all[sentinel].view;
        match &self.identities.outdated {
            Some((outdated, address, epoch)) if *outdated == sentinel => (Arc::clone(address), *epoch),
            _ => (self.address_of(view, 0), view.epoch - self.identities.reset_epoch),
        }
    }
}

impl Plan {
    /// Adds these faults to some plans. They have a random stream of their own, so the rest of a plan does not depend on them.
    pub(super) fn add_identity_faults(&mut self, seed: u64) {
        let rng = &mut Rng::new(seed ^ 0x1DE7717);
        if self.is_calm || self.nodes.kind == Kind::Single || !rng.permille(SEEDS_PERMILLE) {
            return;
        }

        if self.nodes.kind == Kind::Cluster {
            let mut server = Server::default();
            server.start(u64::MAX);
            server.ahead_us = self.nodes.all[0].server.ahead_us;
            let address = "foreign".into();
            let view = self.nodes.true_view.clone();
            self.nodes.identities.foreign = Some(self.nodes.all.len());
            self.nodes.all.push(Node::new(server, address, view));
        }

        let sentinel = random_index(rng, SENTINELS);
        for _ in 0..=rng.below(2) {
            let at_us = rng.below(self.faults_end_us - START_US);
            let longest_us = pick(rng, &[300_000, 4_000_000]);
            let for_us = 1 + rng.below(longest_us);

            let fault = if self.nodes.kind == Kind::Cluster {
                let failover_us = rng.permille(500).then(|| rng.below(for_us.min(1_500_000)));
                let shard = random_index(rng, self.nodes.shards());
                Fault::ReuseAddress(Outage {
                    shard,
                    for_us,
                    failover_us,
                    stops_cluster: rng.permille(300),
                })
            } else if rng.permille(500) {
                Fault::ResetSentinels {
                    promotes: rng.permille(800),
                }
            } else {
                Fault::OutdateSentinel {
                    sentinel,
                    names_dead: rng.permille(500),
                    epoch: pick(rng, &[0, 9]),
                }
            };
            self.events.push((START_US + at_us, Event::Fault(fault)));
        }
    }
}

impl Network<Nodes> {
    pub(super) fn reuse_address(&mut self, outage: Outage) {
        let node = self.nodes.true_view.primaries[outage.shard];
        let address = format!("node:{node}:{}", self.next_number()).into();
        let old = std::mem::replace(&mut self.nodes.all[node].address, address);
        self.nodes.identities.reused.push((node, old));
        self.apply(Fault::Crash(outage));
    }

    pub(super) fn reset_sentinels(&mut self, promotes: bool) {
        if promotes {
            self.apply(Fault::Failover(0));
        }
        for sentinel in 2..2 + SENTINELS {
            self.nodes.update_view(sentinel);
        }
        self.nodes.identities.reset_epoch = self.nodes.true_view.epoch;
    }

    pub(super) fn outdate_sentinel(&mut self, sentinel: usize, names_dead: bool, epoch: u64) {
        let address = if names_dead {
            "nowhere".into()
        } else {
            Arc::clone(&self.nodes.all[0].address)
        };
        self.nodes.identities.outdated = Some((2 + sentinel, address, epoch));
    }

    /// The answers of the other cluster, which owns every slot and accepts everything.
    pub(super) fn answer_as_foreign_node(&mut self, node: usize, requests: Vec<Request<'static>>) -> Vec<Response> {
        if let Some(write) = requests.iter().find(|request| request.is_write()) {
            self.oracle
                .violate("D8", self.events.now_us(), format!("another cluster got {write:?}"));
        }

        let clock_us = self.clock_us();
        let Node { server, address, .. } = &mut self.nodes.all[node];
        let answer = |request| match request {
            Request::Hello => Response::Hello(Hello {
                is_cluster: true,
                is_primary: true,
                run: server.run,
            }),
            Request::Time => Response::Time(server.clock_us(clock_us)),
            Request::Memory => Response::Memory(None),
            Request::NodeName => Response::NodeName(node as u64),
            Request::ClusterInfo => Response::ClusterInfo(
                ClusterInfo {
                    is_ok: true,
                    config_epoch: 99,
                    shards: 1,
                    nodes: 1,
                    slots: SLOTS.into(),
                }
                .into(),
            ),
            Request::Slots => {
                let owner = ClusterNode {
                    name: node as u64,
                    address: Arc::clone(address),
                };
                let ranges = vec![(0, SLOTS - 1, owner)];
                Response::Slots(Box::new(SlotReport {
                    ranges,
                    replicas: Vec::new(),
                }))
            }
            other => server.answer(other, clock_us),
        };

        requests.into_iter().map(answer).collect()
    }

    /// Tells the oracle when most Sentinels have named the true primary to a client.
    pub(super) fn observe_sentinels(&mut self, client: usize, replies: &[&BatchReply]) {
        let primary = self.nodes.address_of(&self.nodes.true_view, 0);
        let named = replies.iter().filter_map(|reply| match reply.responses.get(1) {
            Some(Response::PrimaryAddress(address)) => address.as_ref(),
            _ => None,
        });
        let votes = named.clone().filter(|&address| *address == primary).count();

        // While the majority's primary is down, an outdated Sentinel looks like the leader of the next failover.
        let is_down = |reply: &&BatchReply| match &reply.responses[..] {
            [
                Response::ConfigEpoch { is_down, .. },
                Response::PrimaryAddress(Some(address)),
                ..,
            ] => *is_down && *address == primary,
            _ => false,
        };
        let is_contested = named.clone().count() > votes && replies.iter().any(is_down);

        if 2 * votes > SENTINELS {
            // After a failover there and back, answers from before the first name the true primary too.
            let epoch = self.nodes.true_view.epoch - self.nodes.identities.reset_epoch;
            let is_current = |response: &Response| match *response {
                Response::ConfigEpoch {
                    config_epoch: reported, ..
                } => reported == epoch,
                _ => false,
            };
            let mut first_responses = replies.iter().filter_map(|reply| reply.responses.first());
            if first_responses.any(is_current) {
                self.oracle.learn_epoch(client, self.nodes.true_view.epoch);
            }
        }

        let identities = &mut self.nodes.identities;
        if 2 * votes > SENTINELS && !is_contested {
            identities.without_majority.remove(&client);
        } else if named.count() > 0 {
            identities.without_majority.insert(client);
            // It cannot tell the current primary from one that it has seen replaced.
            if self.nodes.true_view.epoch > 0 && (identities.outdated.is_some() || identities.reset_epoch > 0) {
                self.oracle.losses.delay_replay(Some(client), self.events.now_us());
            }
        }
    }
}
