//! Membership changes: nodes fail, recover, join and leave.
//! ```text
//!   fail     stop the node (or keep its memory)   ->  the next live nodes on the preference list take over
//!   recover  a new incarnation (or the old memory) -> it owns again, pulls what it missed, then is authoritative
//!   add      a new node                           ->  it owns its share and pulls it
//!   remove   it owns nothing any more             ->  the new owners pull from it, it releases its data and is removed
//!
//!   each: a new view (view.rs), sent to every node that holds a partition (Hold), then published
//! ```
//! One rebalancing mechanism serves all four: a new owner pulls the partition, and a former owner keeps serving it
//! until every owner has seen all of its writes.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::decisions::Paused;
use super::scan::rate_limited;
use super::view::{Member, State, View};
use super::{Cluster, ViewGuard};
use crate::runtime::Runtime;
use dcc_core::store::ShouldContinue;
use dcc_core::system::out_of_memory;
use dcc_core::telemetry::events::EventKind;
use dcc_core::telemetry::stats::SyncReport;
use dcc_model::config::check_node_bytes;
use dcc_model::error::{Error, Need};
use dcc_model::ids::{NODES_MAX, NodeId, PartitionId};
use dcc_model::node_set::NodeSet;
use dcc_node::protocol::recency::UseTime;
use dcc_node::protocol::{Peer, Request};
use dcc_node::storage::{Backfill, Role};

const LOG_TARGET: &str = "distributed_consistent_cache::embedded::cluster::membership";

/// The most pull attempts of a recovering node. Gossip does the rest.
const PULLS_MAX: u32 = 4;

/// The most rebalancing rounds for a leaving node.
const HANDOVER_ROUNDS_MAX: u32 = 16;

impl<R: Runtime> Cluster<R> {
    /// Takes a node down. With `lose_memory` it crashes; otherwise it becomes unreachable and keeps its data. Its
    /// fallbacks, the next live nodes on each preference list, take over its partitions. For a node that is already
    /// down, only `lose_memory` has an effect.
    ///
    /// # Errors
    /// [`Error::NoSuchNode`] and [`Error::Closed`]; nothing was done.
    pub fn fail_node(&self, node: usize, lose_memory: bool) -> Result<(), Error> {
        let membership_guard = self.lock_membership();
        let member = self.find_member(node)?;
        let state = if lose_memory || member.state == State::Failed {
            State::Failed
        } else {
            State::CutOff
        };
        if state == member.state && !member.is_outgrown {
            return Ok(());
        }

        let id = member.peer.node;
        // The others need this node's reads. It needs theirs too, because its recovery repeats only later ones.
        self.flush_touches(UseTime::MAX, &mut || true);
        let next = self.view_with(Member {
            state,
            is_outgrown: false,
            ..member
        });

        // The node stops within the pause, so that no conditional write loses a replica of its quorum.
        let paused = self.pause_decisions();
        let mut stopped = None;
        if state == State::Failed {
            self.share_fullness(&self.view());
            stopped = self.stop(id);
        }
        self.publish_during(paused, next);
        drop(stopped);
        drop(membership_guard);

        log::info!(target: LOG_TARGET,
            "node {id} {}",
            if state == State::Failed { "failed" } else { "is unreachable" }
        );
        self.events().emit(|| EventKind::NodeFailed {
            node: id,
            memory_lost: state == State::Failed,
        });
        Ok(())
    }

    /// Recovers a node: an unreachable one with its data, a crashed one as a new, empty incarnation. Returns the amount
    /// transferred, once the node has pulled the writes that it missed from every reachable peer. Does nothing to a
    /// live node.
    ///
    /// # Errors
    /// [`Error::NoSuchNode`] and [`Error::Closed`]; nothing was done.
    pub fn recover_node(&self, node: usize) -> Result<SyncReport, Error> {
        self.recover_node_while(node, &mut || true)
    }

    /// A cancellable [`Cluster::recover_node`]. If `should_continue` returns false, the node is still recovered, and
    /// later gossip rounds pull the rest.
    ///
    /// # Errors
    /// Those of [`Cluster::recover_node`].
    pub fn recover_node_while(&self, node: usize, should_continue: ShouldContinue<'_>) -> Result<SyncReport, Error> {
        let _pulling = PullGuard::begin(&self.pulling);
        let mut transferred = SyncReport::default();
        let missed_since = self.missed_touches_since(node);

        if self.readmit_node(node)? {
            transferred = self.pull_missing(missed_since, &mut rate_limited(should_continue));
            self.share_fullness(&self.view());
            log::info!(target: LOG_TARGET, "node {node} recovered and pulled {} items", transferred.items);
            self.events().emit(|| EventKind::NodeRecovered {
                node: node as NodeId,
                items: transferred.items,
            });
        }
        Ok(transferred)
    }

    /// The first half of [`Cluster::recover_node`]: marks the node live, without pulling. False if it was already live.
    ///
    /// # Errors
    /// Those of [`Cluster::recover_node`].
    pub fn readmit_node(&self, node: usize) -> Result<bool, Error> {
        let _membership_guard = self.lock_membership();
        let mut member = self.find_member(node)?;
        if member.state == State::Live {
            return Ok(false);
        }

        let id = member.peer.node;
        if member.state == State::Failed {
            let incarnation = self.start(id, member.bytes_max, self.view().partitions());
            member.peer = Peer { node: id, incarnation };
        }
        self.change_member(Member {
            state: State::Live,
            is_outgrown: false,
            ..member
        });
        Ok(true)
    }

    /// Adds a node with this capacity (the configured one if `None`) and returns its id, the lowest that is free. On
    /// return, the node has pulled its partitions.
    ///
    /// # Errors
    /// [`Error::Invalid`] when there are 100 nodes or the capacity is out of range, [`Error::OutOfMemory`] and
    /// [`Error::Closed`]; nothing was done.
    pub fn add_node(&self, bytes_max: Option<u64>) -> Result<NodeId, Error> {
        self.add_node_while(bytes_max, &mut || true)
    }

    /// A cancellable [`Cluster::add_node`]. If `should_continue` returns false, the node is still added, and later
    /// gossip rounds pull the rest.
    ///
    /// # Errors
    /// Those of [`Cluster::add_node`].
    pub fn add_node_while(&self, bytes_max: Option<u64>, should_continue: ShouldContinue<'_>) -> Result<NodeId, Error> {
        let _pulling = PullGuard::begin(&self.pulling);
        let id = self.admit_node(bytes_max)?;
        let transferred = self.pull_missing(UseTime::MAX, &mut rate_limited(should_continue));

        log::info!(target: LOG_TARGET, "node {id} joined and pulled {} items", transferred.items);
        self.events().emit(|| EventKind::NodeJoined {
            node: id,
            items: transferred.items,
        });
        Ok(id)
    }

    /// The first half of [`Cluster::add_node`]: adds the node, without pulling.
    ///
    /// # Errors
    /// Those of [`Cluster::add_node`].
    pub fn admit_node(&self, bytes_max: Option<u64>) -> Result<NodeId, Error> {
        let bytes_max = check_node_bytes("capacity", bytes_max.unwrap_or(self.config().bytes_of_a_node()))?;
        out_of_memory::check(Need::Node)?;

        let _membership_guard = self.lock_membership();
        self.check_open()?;
        let view = self.view();
        let Some(id) = (0..NODES_MAX).find(|&node| view.member(node).is_none()) else {
            let value = (NODES_MAX + 1).to_string();
            let expected = format!("at most {NODES_MAX}");
            return Err(Error::Invalid {
                argument: "the number of nodes",
                value,
                expected,
            });
        };

        let incarnation = self.start(id, bytes_max, view.partitions());
        let peer = Peer { node: id, incarnation };
        let member = Member {
            peer,
            state: State::Live,
            bytes_max,
            leaving: false,
            is_outgrown: false,
        };
        self.change_member(member);
        Ok(id)
    }

    /// Removes a node permanently. A live node first transfers the writes that the others lack. If the node is down,
    /// data that only it had is lost.
    ///
    /// # Errors
    /// [`Error::NoSuchNode`], [`Error::Closed`], and [`Error::Invalid`] for the last node; nothing was done.
    pub fn remove_node(&self, node: usize) -> Result<(), Error> {
        self.remove_node_while(node, &mut || true).map(drop)
    }

    /// A cancellable [`Cluster::remove_node`]. Returns false if it was cancelled: the node then owns nothing, but stays
    /// a member and keeps rebalancing. Another call resumes the removal.
    ///
    /// # Errors
    /// Those of [`Cluster::remove_node`].
    pub fn remove_node_while(&self, node: usize, should_continue: ShouldContinue<'_>) -> Result<bool, Error> {
        let _pulling = PullGuard::begin(&self.pulling);
        self.retire_node(node)?;

        let mut should_continue = rate_limited(should_continue);
        for _ in 0..HANDOVER_ROUNDS_MAX {
            self.pull_missing(UseTime::MAX, &mut should_continue);
            if self.has_handed_over(node) {
                break;
            }
            if !should_continue() {
                return Ok(false);
            }
        }

        self.dismiss_node(node).map(|()| true)
    }

    /// The first step of [`Cluster::remove_node`]: the node stops owning partitions and starts rebalancing them.
    ///
    /// # Errors
    /// Those of [`Cluster::remove_node`].
    pub fn retire_node(&self, node: usize) -> Result<(), Error> {
        let _membership_guard = self.lock_membership();
        let member = self.find_member(node)?;
        let id = member.peer.node;
        let is_counted = |other: &Member| !other.leaving || other.peer.node == id;
        if self.view().members().filter(is_counted).count() == 1 {
            let expected = "at least 1 after one is removed".to_owned();
            return Err(Error::Invalid {
                argument: "the number of nodes",
                value: "1".to_owned(),
                expected,
            });
        }

        self.change_member(Member {
            leaving: true,
            ..member
        });
        Ok(())
    }

    /// Whether a leaving node has nothing left to transfer, or is unreachable.
    pub fn has_handed_over(&self, node: usize) -> bool {
        let view = self.view();
        let Ok(member) = view.find(node) else { return true };
        let id = member.peer.node;
        member.state != State::Live || (0..view.partitions()).all(|partition| !view.holders(partition).contains(id))
    }

    /// The last step of [`Cluster::remove_node`]: drops the node, with any data that it still has.
    ///
    /// # Errors
    /// [`Error::NoSuchNode`] and [`Error::Closed`]; nothing was done.
    pub fn dismiss_node(&self, node: usize) -> Result<(), Error> {
        let membership_guard = self.lock_membership();
        let id = self.find_member(node)?.peer.node;
        self.publish(self.view().with_members(|members| members[usize::from(id)] = None));
        self.stop(id);
        drop(membership_guard);

        log::info!(target: LOG_TARGET, "node {id} left");
        self.events().emit(|| EventKind::NodeLeft { node: id });
        Ok(())
    }

    /// Starts a network partition between two sets of nodes. Callers can still reach both sides.
    ///
    /// # Errors
    /// [`Error::NoSuchNode`], [`Error::Invalid`] for a node on both sides, and [`Error::Closed`]; nothing was done.
    pub fn cut(&self, side_a: &[usize], side_b: &[usize]) -> Result<(), Error> {
        let _membership_guard = self.lock_membership();
        self.check_open()?;

        let side = |nodes: &[usize]| {
            nodes
                .iter()
                .map(|&node| Ok(self.view().find(node)?.peer.node))
                .collect::<Result<NodeSet, _>>()
        };
        let a = side(side_a)?;
        let b = side(side_b)?;

        if let Some(both) = a.iter().find(|&node| b.contains(node)) {
            let expected = "on one side only".to_owned();
            return Err(Error::Invalid {
                argument: "a node of a network partition",
                value: both.to_string(),
                expected,
            });
        }

        self.publish(self.view().with_cuts(|cuts| {
            for node in a.iter() {
                for other in b.iter() {
                    cuts[usize::from(node)].insert(other);
                    cuts[usize::from(other)].insert(node);
                }
            }
        }));
        Ok(())
    }

    /// Ends every network partition. The next gossip rounds exchange the writes that the sides missed.
    ///
    /// # Errors
    /// [`Error::Closed`]; nothing was done.
    pub fn heal(&self) -> Result<(), Error> {
        let _membership_guard = self.lock_membership();
        self.check_open()?;
        self.publish(self.view().with_cuts(|cuts| cuts.fill(NodeSet::new())));
        self.repeat_touches();
        Ok(())
    }

    fn find_member(&self, node: usize) -> Result<Member, Error> {
        self.check_open()?;
        self.view().find(node)
    }

    pub(super) fn change_member(&self, member: Member) {
        self.publish(self.view_with(member));
    }

    fn view_with(&self, member: Member) -> View {
        let index = usize::from(member.peer.node);
        self.view().with_members(|members| members[index] = Some(member))
    }

    /// Sends the next view to every node, then makes it current. A concurrent call is rejected by a node that no longer
    /// recognizes it, and restarts. Conditional writes wait instead.
    pub(super) fn publish(&self, next: View) {
        self.publish_during(self.pause_decisions(), next);
    }

    fn publish_during(&self, _paused: Paused<'_>, next: View) {
        let before: ViewGuard = self.view();
        self.doubt_before_change(&before, &next);
        self.share_fullness(&next);
        self.announce_view(Some(&before), &next);
        self.routes.publish(&next);
        self.view.store(Arc::new(next));
    }

    /// Sends each live node the current incarnations, the compression dictionaries, and the partitions that it holds
    /// with their peers.
    pub(super) fn announce_view(&self, before: Option<&View>, next: &View) {
        let membership = Request::SetMembership {
            incarnations: next.incarnations(),
            view_number: next.epoch(),
        };
        // New metadata may evict, so the nodes must first know which copies are spare.
        self.assign_roles(before, next);
        for node in next.live().iter() {
            // A node that has just failed receives this when it recovers.
            let _ = self.send(next.peer(node), &membership);
            self.send_dictionaries(next, node);
        }

        for id in 0..next.partitions() {
            if !before.is_some_and(|before| is_placement_unchanged(before, next, id)) {
                self.assign_partition(before, next, id);
            }
        }
        self.assign_roles(before, next);
    }

    /// Tells each live node its role in the partitions that it holds (rule 4).
    fn assign_roles(&self, before: Option<&View>, view: &View) {
        let has_same_state = |old: Member| view.member(old.peer.node).is_none_or(|new| new.state == old.state);
        let keepers_stay = before.is_some_and(|before| before.members().all(has_same_state));
        let down = view.members().count() - view.live().len();
        let keepers = usize::from(view.replicas()).saturating_sub(down).max(1);
        let homes: Vec<NodeSet> = (0..view.partitions()).map(|id| view.homes(id).collect()).collect();

        for node in view.live().iter() {
            let role_of = |id: PartitionId| {
                let is_first = view.owners(id).iter().take(keepers).any(|&owner| owner == node);
                match (homes[usize::from(id)].contains(node), is_first) {
                    (true, true) => Role::Keeper,
                    (true, false) => Role::SpareHome,
                    (false, false) if view.serving(id).contains(node) => Role::FormerHome,
                    (false, false) => Role::Fallback,
                    (false, true) => Role::LastResort,
                }
            };
            // A node that has just failed receives this when it recovers.
            let _ = self.with_node(view.peer(node), |node| node.set_roles(role_of, keepers_stay));
        }
    }

    /// Sends each live holder of a partition its peers, and whether it serves.
    fn assign_partition(&self, before: Option<&View>, next: &View, id: PartitionId) {
        let holders = next.all_holders(id);
        // A former owner that kept serving has missed no write, and may be the only node with the newest version.
        let was_read_target = |before: &View, node| {
            before
                .read_targets(id)
                .any(|asked| before.peer(asked) == next.peer(node))
        };

        for node in holders.iter().filter(|&node| next.live().contains(node)) {
            let peers: Vec<Peer> = holders
                .iter()
                .filter(|&peer| peer != node)
                .map(|peer| next.peer(peer))
                .collect();
            // In the first view, no node has missed a write.
            let maybe_stale = next.is_owner(id, node) && before.is_some_and(|before| !was_read_target(before, node));
            let serves = next.is_owner(id, node) || next.serving(id).contains(node);

            let hold = Request::Hold {
                partition: id,
                peers: &peers,
                maybe_stale,
                serves,
            };
            // A node that has just failed receives this when it recovers.
            let _ = self.send(next.peer(node), &hold);
        }
    }

    /// Runs anti-entropy with all partners for each node that has an unsynced partition, or shares one with a former
    /// owner. A change of one node can reassign the partitions of others too.
    /// Pulls evict by last use, so it first sends the reads that are unreported or later than `reads_since`.
    fn pull_missing(&self, reads_since: UseTime, should_continue: ShouldContinue<'_>) -> SyncReport {
        self.handle_metadata_overflow();
        self.flush_touches(reads_since, should_continue);

        let mut transferred = SyncReport::default();
        // A concurrent write can invalidate a pull. And a former owner that retires an incarnation in the last exchange
        // is ahead of the owners again. It should not keep its partition, which takes the space of its own entries.
        for _ in 0..PULLS_MAX {
            let view = self.view();
            let is_missing = |&node: &NodeId| self.needs_pull(&view, node);
            let missing: Vec<_> = view.live().iter().filter(is_missing).collect();
            for &node in &missing {
                transferred.add(&self.pull_all(&view, node, false, should_continue));
            }

            transferred.add(&self.finish_round(Backfill::Due, should_continue));
            if missing.is_empty() || !should_continue() {
                break;
            }
        }
        transferred
    }

    /// Whether a node owns a partition that it has not pulled yet, or that a live former owner still holds.
    fn needs_pull(&self, view: &View, node: NodeId) -> bool {
        let is_rebalancing = |id: PartitionId| view.has_live_former_owner(id) && view.is_owner(id, node);
        self.is_unsynced(view, node) || (0..view.partitions()).any(is_rebalancing)
    }

    fn is_unsynced(&self, view: &View, node: NodeId) -> bool {
        // A node that has just failed needs no pull.
        self.with_node(view.peer(node), |node| node.unsynced().next().is_some())
            .unwrap_or(false)
    }
}

/// A guard that pauses background gossip, which would repeat the same pulls.
struct PullGuard<'a>(&'a AtomicU64);

impl<'a> PullGuard<'a> {
    fn begin(pulling: &'a AtomicU64) -> Self {
        pulling.fetch_add(1, Ordering::Relaxed);
        Self(pulling)
    }
}

impl Drop for PullGuard<'_> {
    fn drop(&mut self) {
        // A forked child resets the count to 0.
        let _ = self
            .0
            .try_update(Ordering::Relaxed, Ordering::Relaxed, |pulling| pulling.checked_sub(1));
    }
}

/// Whether a partition has the same holders in the same roles in both views, and all live ones know that.
fn is_placement_unchanged(before: &View, next: &View, id: PartitionId) -> bool {
    let holders = next.all_holders(id);
    let is_up_to_date = |node| {
        // A node that was down did not receive the changes made meanwhile.
        let was_notified = before.live().contains(node) || !next.live().contains(node);
        was_notified && before.peer(node) == next.peer(node)
    };

    before.all_holders(id) == holders
        && before.owners(id) == next.owners(id)
        && before.serving(id) == next.serving(id)
        && holders.iter().all(is_up_to_date)
}
