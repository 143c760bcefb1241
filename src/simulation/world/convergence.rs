//! The end of a simulation: after any faults, all nodes must converge.
//! ```text
//!   faults end  ->  all messages arrive  ->  nodes recover  ->  gossip rounds until all agree and are idle
//!                                                                        ->  the oracle checks everything
//! ```

use super::{Counts, Fault, Transferred, World};
use crate::oracle::Violation;
use dcc_embedded::cluster::Cluster;
use dcc_embedded::cluster::view::State;
use dcc_embedded::runtime::Runtime;
use dcc_embedded::runtime::Wait;
use dcc_embedded::runtime::embedded::Embedded;
use dcc_embedded::runtime::simulated::NetworkFaults;
use dcc_model::config::Quorum;
use dcc_model::ids::NodeId;
use dcc_model::key::Key;
use dcc_model::known::Known;
use dcc_model::value::Value;
use dcc_model::version::Timestamp;
use dcc_model::write::Write;
use dcc_node::protocol::Peer;

/// The limit on gossip rounds after the faults end: a base, and an amount per node. Within it, all nodes must converge
/// and then stay idle until each pair has met twice.
const ROUNDS_BASE: u64 = 40;
const ROUNDS_PER_NODE: u64 = 8;

/// After writes that all owners see at once, converged nodes are idle within this many rounds, or once each pair has
/// met.
const IDLE_WITHIN_ROUNDS: u64 = 10;

/// The number of keys written for that check, with timestamps above all earlier ones.
const IDLE_CHECK_KEYS: usize = 32;
const IDLE_CHECK_TIMESTAMP: u64 = 1 << 40;

impl World<'_> {
    /// Ends the faults, recovers all nodes except the `broken` ones, delivers every message, and gossips until all
    /// converge. Then the oracle checks the final state.
    ///
    /// # Errors
    /// The first invariant violated, now or earlier.
    pub fn settle(&mut self, broken: impl Fn(NodeId) -> bool) -> Result<Counts, Violation> {
        self.is_settling = true;
        self.network.faults = NetworkFaults::NONE;
        self.network.unblock();
        self.drain()?;
        let healed = self.cluster.heal().is_ok();
        self.check_membership_change(healed);

        let members: Vec<_> = self.cluster.view().members().collect();
        let any_broken = members.iter().any(|member| broken(member.peer.node));
        for member in members {
            let node = member.peer.node;
            if broken(node) {
                self.apply(&Fault::Suspect { node });
            } else {
                self.detect_crash(member.peer);
                self.apply(&Fault::Recover { node });
            }
        }
        self.observe_all();
        self.drain()?;

        // Each pair has met twice in this many rounds.
        let idle_rounds = 2 + 2 * self.cluster.view().members().count() as u64;
        self.counts.rounds = self.gossip_until_converged(any_broken, idle_rounds)?;
        self.check_final_state(any_broken);

        // Later reads use the slowest clock.
        self.use_slowest_clock();
        self.result()
    }

    /// Writes to a converged, fully live cluster with a quorum of all, and checks that gossip is idle within ten
    /// rounds, or once each pair has met. A smaller quorum gets as long as after faults: its write may have to be sent
    /// again, if one node had no room for it and another learned from that node that it was seen.
    ///
    /// # Errors
    /// The violated invariant.
    pub fn check_gossip_goes_idle(&mut self) -> Result<Counts, Violation> {
        let view = self.cluster.view();
        if view.members().any(|member| member.state != State::Live) {
            return self.result();
        }

        self.write_for_idle_check(0, Quorum::All);
        let nodes = view.live().len() as u64;
        let idle_within = IDLE_WITHIN_ROUNDS.max(nodes);
        for round in 1..=idle_within + 4 {
            let Transferred { items, bytes } = self.gossip_once()?;
            if round > idle_within && (items > 0 || bytes > 64 * nodes) {
                self.oracle.fail("I11", || {
                    format!("{items} items and {bytes} bytes in round {round} after writes that all saw at once")
                });
            }
        }

        // Only unstable markers may exceed the budget, and none is left.
        for (member, stats) in self.cluster.nodes() {
            if stats.marker_bytes > stats.bytes_max / 8 {
                self.oracle.fail("I12", || {
                    format!("{member:?} has {} bytes of markers", stats.marker_bytes)
                });
            }
        }

        let quorum = self.cluster.config().writes();
        if quorum != Quorum::All {
            self.write_for_idle_check(1, quorum);
            self.gossip_until_converged(false, nodes)?;
        }
        self.result()
    }

    /// Writes some keys with timestamps above all earlier ones. They rise with `batch`.
    fn write_for_idle_check(&mut self, batch: u64, quorum: Quorum) {
        for number in 0..self.oracle.keys().len().min(IDLE_CHECK_KEYS) {
            let key = self.oracle.keys()[number].clone();
            let (Ok(key), Ok(value)) = (Key::new(&key), Value::new(b"silence")) else {
                continue;
            };

            // From key to key, the timestamps rise, fall or repeat.
            let timestamp = IDLE_CHECK_TIMESTAMP + batch * 5 + number as u64 * 7 % 5;
            let write = Write::put(key, Timestamp::new(timestamp).unwrap_or_default(), value);
            self.oracle.issue(number, write.version, None);
            // A node that is mostly filled with version vectors may have no room for it.
            let _ = self.cluster.write(write, Some(quorum), None);
        }
        self.observe_writes();
    }

    /// Gossips until all nodes agree and have been idle for `idle_rounds` rounds. Returns the rounds until they agreed.
    fn gossip_until_converged(&mut self, any_broken: bool, idle_rounds: u64) -> Result<u64, Violation> {
        let rounds_max = ROUNDS_BASE + ROUNDS_PER_NODE * self.cluster.view().members().count() as u64;
        let mut converged_after = 0;
        for round in 1..=rounds_max {
            let Transferred { items, bytes } = self.gossip_once()?;
            let live = self.cluster.view().live().len() as u64;
            // A broken node's data is unknown, so unsynced nodes keep asking and receive version vectors.
            let is_idle = items == 0 && (bytes <= 64 * live || any_broken);
            if !is_idle || !self.has_converged(any_broken) {
                converged_after = round;
            } else if round - converged_after == idle_rounds {
                return Ok(converged_after + 1);
            }
        }

        let what = self.describe_divergence();
        self.oracle.fail("I7", || {
            format!("no agreement, or no silence, after {rounds_max} rounds: {what}")
        });
        Ok(converged_after + 1)
    }

    /// Lets nodes release the partitions that they no longer own, and checks that every owner has seen their writes.
    pub(super) fn release_handed_over(&mut self) {
        let vector = |cluster: &Cluster<Embedded>, peer: Peer, partition| {
            let mut seen = None;
            // A node that is down is skipped.
            let _ = cluster.runtime().visit(peer, Wait::Blocking, &mut |node| {
                seen = node.vector(partition).map(|(vector, _)| vector.clone())
            });
            seen
        };

        let view = self.cluster.view();
        let mut held = Vec::new();
        for partition in 0..view.partitions() {
            for holder in view.holders(partition).iter() {
                held.push((holder, partition, vector(&self.cluster, view.peer(holder), partition)));
            }
        }

        if self.cluster.backfill_all() > 0 {
            self.observe_all();
        }
        self.cluster.release_handed_over();

        let new_view = self.cluster.view();
        let released = held
            .iter()
            .filter(|(holder, partition, _)| !new_view.holders(*partition).contains(*holder));
        for (holder, partition, released_vector) in released {
            let released_vector = released_vector.clone().unwrap_or_default();
            for &owner in new_view.owners(*partition) {
                if !vector(&self.cluster, new_view.peer(owner), *partition)
                    .is_some_and(|seen| seen.covers(&released_vector))
                {
                    self.oracle.fail("I9", || {
                        format!("{holder} gave up {partition} though {owner} has not seen {released_vector:?}")
                    });
                }
            }
        }
    }

    /// Runs one complete gossip round on every node. Returns the items and bytes transferred.
    fn gossip_once(&mut self) -> Result<Transferred, Violation> {
        let before = self.transferred;
        let live = self.cluster.view().live();
        for node in live.iter() {
            self.gossip(node);
        }
        self.drain()?;

        let view_number = self.cluster.view().epoch();
        self.release_handed_over();
        self.counts.outgrown += u64::from(self.cluster.handle_metadata_overflow());
        if !self.is_large || self.cluster.view().epoch() != view_number {
            self.observe_all();
        }

        Ok(Transferred {
            items: self.transferred.items - before.items,
            bytes: self.transferred.bytes - before.bytes,
        })
    }

    /// Whether all live owners and holders have seen the same writes. Without a broken node, the cluster itself reports
    /// this. A broken node's data is unknown, so the others may be unsure about it, but must agree with each other.
    fn has_converged(&self, broken: bool) -> bool {
        if !broken {
            return self.cluster.is_converged();
        }

        let view = self.cluster.view();
        let vector = |node: NodeId, partition| {
            let mut seen = None;
            // A node that is down is skipped.
            let _ = self
                .cluster
                .runtime()
                .visit(view.peer(node), Wait::Blocking, &mut |node| {
                    node.record_stored_dots(partition);
                    seen = node.vector(partition).map(|(vector, _)| vector.clone());
                });
            seen.unwrap_or_default()
        };

        (0..view.partitions()).all(|partition| {
            let owners = view.owners(partition);
            let Some(first) = owners.first().map(|&owner| vector(owner, partition)) else {
                return true;
            };

            let owners_agree = owners
                .iter()
                .all(|&owner| vector(owner, partition).fingerprint() == first.fingerprint());
            let holders = view.holders(partition);
            let mut live_holders = holders.iter().filter(|&holder| view.live().contains(holder));
            owners_agree && live_holders.all(|holder| first.covers(&vector(holder, partition)))
        })
    }

    fn describe_divergence(&self) -> String {
        let view = self.cluster.view();
        let mut description = String::new();
        for partition in 0..view.partitions() {
            for node in view.all_holders(partition).iter() {
                // A node that is down is skipped.
                let _ = self
                    .cluster
                    .runtime()
                    .visit(view.peer(node), Wait::Blocking, &mut |node| {
                        let owns = view.owners(partition).contains(&node.peer().node);
                        let is_live = view.live().contains(node.peer().node);
                        description += &format!(
                            "\n  partition {partition} {:?} live {is_live} owner {owns}: {:?}",
                            node.peer(),
                            node.vector(partition)
                        );
                    });
            }
        }
        description
    }

    fn check_final_state(&mut self, any_broken: bool) {
        let view = self.cluster.view();
        if let Some(member) = view.members().find(|member| !any_broken && member.state != State::Live) {
            self.oracle
                .fail("I15", || format!("all is well, and {member:?} has not come back"));
        }

        let mut running = Vec::new();
        for member in view.members().filter(|member| member.state == State::Live) {
            running.push(member.peer.incarnation);
            let oracle = &mut self.oracle;
            let counts = &mut self.counts;
            // The node is live, so the visit succeeds.
            let _ = self.cluster.runtime().visit(member.peer, Wait::Blocking, &mut |node| {
                node.check();
                let stats = node.stats();
                counts.evictions += stats.evictions;
                counts.expired += stats.expired;
                counts.markers_lost += stats.markers_lost;

                for partition in node.partitions() {
                    let Some((vector, synced)) = node.vector(partition) else {
                        continue;
                    };
                    if !any_broken && (vector.gaps() > 0 || !synced) {
                        let peer = node.peer();
                        let peers = view.all_holders(partition);
                        oracle.fail("I12", || {
                            format!("{peer:?}, synced {synced}, has gaps in {partition} of {peers:?}: {vector:?}")
                        });
                    }
                }
            });
        }

        let cluster = &self.cluster;
        let owners_of = |key: &[u8]| {
            let Ok(key) = Key::new(key) else { return Vec::new() };
            let owners = view.owners(key.hash().partition(view.partitions()));
            let known = |&node: &NodeId| {
                let peer = view.peer(node);
                let read = cluster.runtime().read(peer, key, false, Wait::Blocking, &mut |_, _| {});
                (peer, read.map_or(Known::Nothing, |read| read.known))
            };
            owners.iter().map(known).collect()
        };
        self.oracle.check_final_state(&running, owners_of, any_broken);

        self.counts.late_keys = (0..self.oracle.keys().len())
            .filter(|&key| self.oracle.is_late(key))
            .count() as u64;
        self.counts.node_us = self.network.now_us() * running.len() as u64;
    }
}
