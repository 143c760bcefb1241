//! The end of a simulation: after any faults, all nodes must converge.
//! ```text
//!   faults end  ->  all messages arrive  ->  nodes recover  ->  gossip rounds until all agree and are idle
//!                                                                        ->  the oracle checks everything
//! ```

use super::{Counts, EPOCH_MS, Fault, World};
use crate::oracle::Violation;
use dcc_core::model::config::Quorum;
use dcc_core::model::ids::NodeId;
use dcc_core::model::key::Key;
use dcc_core::model::known::Known;
use dcc_core::model::value::Value;
use dcc_core::model::version::Timestamp;
use dcc_core::model::write::Write;
use dcc_embedded::cluster::Cluster;
use dcc_embedded::cluster::view::State;
use dcc_embedded::protocol::Peer;
use dcc_embedded::runtime::Runtime;
use dcc_embedded::runtime::Wait;
use dcc_embedded::runtime::embedded::Embedded;
use dcc_embedded::runtime::simulated::Weather;

/// The limit on gossip rounds after the faults end: a base, and an amount per node. Within it, all nodes must converge
/// and then stay idle until each pair has met twice.
pub const ROUNDS_MAX: (u64, u64) = (40, 8);

/// After writes that all owners see at once, converged nodes are idle within this many rounds, or once each pair has
/// met.
const SILENT_WITHIN: u64 = 10;

/// The number of keys written for that check, with timestamps above all earlier ones.
const SILENCE_KEYS: usize = 32;
const SILENCE_TIME: u64 = 1 << 40;

impl World<'_> {
    /// Ends the faults, recovers all nodes except the `broken` ones, delivers every message, and gossips until all
    /// converge. Then the oracle checks the final state.
    ///
    /// # Errors
    /// The first invariant violated, now or earlier.
    pub fn settle(&mut self, broken: impl Fn(NodeId) -> bool) -> Result<Counts, Violation> {
        self.is_quiet = true;
        self.network.weather = Weather::FINE;
        self.network.unblock();
        self.drain()?;
        let healed = self.cluster.heal().is_ok();
        self.must(healed);
        let members: Vec<_> = self.cluster.view().members().collect();
        let any_broken = members.iter().any(|member| broken(member.peer.node));
        for member in members {
            let node = member.peer.node;
            if broken(node) {
                self.apply(&Fault::Suspect { node });
            } else {
                self.notice(member.peer);
                self.apply(&Fault::Recover { node });
            }
        }
        self.observe_all();
        self.drain()?;
        // Each pair has met twice in this many rounds.
        let silence = 2 + 2 * self.cluster.view().members().count() as u64;
        self.counts.rounds = self.agree(any_broken, silence)?;
        self.conclude(any_broken);
        // Later reads use the slowest clock.
        self.cluster
            .runtime()
            .set_now_ms(EPOCH_MS + self.network.now_us() / 1000);
        self.result()
    }

    /// Writes to a converged, fully live cluster with a quorum of all, and checks that gossip is idle within ten
    /// rounds, or once each pair has met. A smaller quorum gets as long as after faults: its write may have to be sent
    /// again, if one node had no room for it and another learned from that node that it was seen.
    ///
    /// # Errors
    /// The violated invariant.
    pub fn stay_silent(&mut self) -> Result<Counts, Violation> {
        let view = self.cluster.view();
        if view.members().any(|member| member.state != State::Live) {
            return self.result();
        }
        self.write_for_silence(0, Quorum::All);
        let nodes = view.live().len() as u64;
        let silent_within = SILENT_WITHIN.max(nodes);
        for round in 1..=silent_within + 4 {
            let (items, bytes) = self.gossip_once()?;
            if round > silent_within && (items > 0 || bytes > 64 * nodes) {
                self.oracle.fail("I11", || {
                    format!("{items} items and {bytes} bytes in round {round} after writes that all saw at once")
                });
            }
        }
        let quorum = self.cluster.config().writes();
        if quorum != Quorum::All {
            self.write_for_silence(1, quorum);
            self.agree(false, nodes)?;
        }
        self.result()
    }

    /// Writes some keys with timestamps above all earlier ones. They rise with `time`.
    fn write_for_silence(&mut self, time: u64, quorum: Quorum) {
        for number in 0..self.oracle.keys().len().min(SILENCE_KEYS) {
            let key = self.oracle.keys()[number].clone();
            let (Ok(key), Ok(value)) = (Key::new(&key), Value::new(b"silence")) else {
                continue;
            };
            // From key to key, the timestamps rise, fall or repeat.
            let timestamp = SILENCE_TIME + time * 5 + number as u64 * 7 % 5;
            let write = Write::put(key, Timestamp::new(timestamp).unwrap_or_default(), value);
            self.oracle.issue(number, write.version, None);
            // A node that is mostly filled with version vectors may have no room for it.
            let _ = self.cluster.write(write, Some(quorum), None);
        }
        self.observe_writes();
    }

    /// Gossips until all nodes agree and have been idle for `silence` rounds. Returns the rounds until they agreed.
    fn agree(&mut self, any_broken: bool, silence: u64) -> Result<u64, Violation> {
        let rounds_max = ROUNDS_MAX.0 + ROUNDS_MAX.1 * self.cluster.view().members().count() as u64;
        let mut agreed_after = 0;
        for round in 1..=rounds_max {
            let (items, bytes) = self.gossip_once()?;
            let live = self.cluster.view().live().len() as u64;
            // A broken node's data is unknown, so unsynced nodes keep asking and receive version vectors.
            let quiet = items == 0 && (bytes <= 64 * live || any_broken);
            if !quiet || !self.is_agreed(any_broken) {
                agreed_after = round;
            } else if round - agreed_after == silence {
                return Ok(agreed_after + 1);
            }
        }
        let what = self.disagreement();
        self.oracle.fail("I7", || {
            format!("no agreement, or no silence, after {rounds_max} rounds: {what}")
        });
        Ok(agreed_after + 1)
    }

    /// Lets nodes release the partitions that they no longer own, and checks that every owner has seen their writes.
    pub(super) fn release_handed_over(&mut self) {
        let vector = |cluster: &Cluster<Embedded>, peer: Peer, id| {
            let mut seen = None;
            // A node that is down is skipped.
            let _ = cluster.runtime().visit(peer, Wait::Blocking, &mut |node| {
                seen = node.vector(id).map(|(vector, _)| vector.clone())
            });
            seen
        };
        let view = self.cluster.view();
        let of = |id| {
            view.holders(id)
                .iter()
                .map(move |holder| (holder, id))
                .collect::<Vec<_>>()
        };
        let held: Vec<_> = (0..view.partitions()).flat_map(of).collect();
        let held: Vec<_> = held
            .into_iter()
            .map(|(holder, id)| (holder, id, vector(&self.cluster, view.peer(holder), id)))
            .collect();
        self.cluster.release_handed_over();
        let now = self.cluster.view();
        for (holder, id, had) in held
            .iter()
            .filter(|(holder, id, _)| !now.holders(*id).contains(*holder))
        {
            let had = had.clone().unwrap_or_default();
            for &owner in now.owners(*id) {
                if !vector(&self.cluster, now.peer(owner), *id).is_some_and(|seen| seen.covers(&had)) {
                    self.oracle.fail("I9", || {
                        format!("{holder} gave up {id} though {owner} has not seen {had:?}")
                    });
                }
            }
        }
    }

    /// Runs one complete gossip round on every node. Returns the items and bytes transferred.
    fn gossip_once(&mut self) -> Result<(u64, u64), Violation> {
        let before = self.moved;
        let live = self.cluster.view().live();
        for node in live.iter() {
            self.gossip(node);
        }
        self.drain()?;
        let epoch = self.cluster.view().epoch();
        self.release_handed_over();
        self.counts.outgrown += u64::from(self.cluster.mind_outgrown());
        if !self.is_large || self.cluster.view().epoch() != epoch {
            self.observe_all();
        }
        Ok((self.moved.0 - before.0, self.moved.1 - before.1))
    }

    /// Whether all live owners and holders have seen the same writes. Without a broken node, the cluster itself reports
    /// this. A broken node's data is unknown, so the others may be unsure about it, but must agree with each other.
    fn is_agreed(&self, broken: bool) -> bool {
        if !broken {
            return self.cluster.is_converged();
        }
        let view = self.cluster.view();
        let vector = |node: NodeId, id| {
            let mut seen = None;
            // A node that is down is skipped.
            let _ = self
                .cluster
                .runtime()
                .visit(view.peer(node), Wait::Blocking, &mut |node| {
                    node.note_held(id);
                    seen = node.vector(id).map(|(vector, _)| vector.clone());
                });
            seen.unwrap_or_default()
        };
        (0..view.partitions()).all(|id| {
            let owners = view.owners(id);
            let Some(first) = owners.first().map(|&owner| vector(owner, id)) else {
                return true;
            };
            owners
                .iter()
                .all(|&owner| vector(owner, id).fingerprint() == first.fingerprint())
                && view
                    .holders(id)
                    .iter()
                    .filter(|&holder| view.live().contains(holder))
                    .all(|holder| first.covers(&vector(holder, id)))
        })
    }

    fn disagreement(&self) -> String {
        let view = self.cluster.view();
        let mut all = String::new();
        for id in 0..view.partitions() {
            for node in view.all_holders(id).iter() {
                // A node that is down is skipped.
                let _ = self
                    .cluster
                    .runtime()
                    .visit(view.peer(node), Wait::Blocking, &mut |node| {
                        let owns = view.owners(id).contains(&node.peer().node);
                        let is_live = view.live().contains(node.peer().node);
                        all += &format!(
                            "\n  partition {id} {:?} live {is_live} owner {owns}: {:?}",
                            node.peer(),
                            node.vector(id)
                        );
                    });
            }
        }
        all
    }

    fn conclude(&mut self, any_broken: bool) {
        let view = self.cluster.view();
        if let Some(member) = view.members().find(|member| !any_broken && member.state != State::Live) {
            self.oracle
                .fail("I15", || format!("all is well, and {member:?} has not come back"));
        }
        let mut with_expiry = Vec::new();
        for member in view.members().filter(|member| member.state == State::Live) {
            with_expiry.push(member.peer.incarnation);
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
        self.oracle.conclude(&with_expiry, owners_of, any_broken);
        self.counts.late_keys = (0..self.oracle.keys().len())
            .filter(|&key| self.oracle.is_late(key))
            .count() as u64;
        self.counts.node_us = self.network.now_us() * with_expiry.len() as u64;
    }
}
