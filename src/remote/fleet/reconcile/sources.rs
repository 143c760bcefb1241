//! Decides which values a reconciliation may copy (rule 13).
//!
//! Tombstones and expired values vanish, so the highest version that is left need not be the key's last write. A former
//! owner, a server that rejoins and one that has loaded a snapshot can all hold a *leftover*: a value that later writes
//! have passed by.
//!
//! ```text
//!   a value is in doubt  ->  read its server's hints  ->  read all headers again  ->  heartbeat  ->  keep or delete it
//! ```
//!
//! In that order, a concurrent handoff shows as a hint or as a record, and the end of a rebalance as a new ring.
//!
//! Invariant: a value that no live owner has is copied only if the owners can have missed it.

use std::borrow::Cow;

use super::Reconciliation;
use crate::backend::Backend;
use crate::fleet::Fleet;
use crate::fleet::batch::FanOut;
use crate::fleet::stand_ins::has_missed;
use crate::fleet::view::View;
use crate::protocol::member::State;
use crate::protocol::record::{EXPIRED_GRACE_MIN_MS, Header};
use crate::protocol::request::{Request, Response};
use crate::protocol::transport::Transport;
use dcc_core::model::hybrid_clock::is_past_clock_timestamp;
use dcc_core::model::ids::NodeId;
use dcc_core::model::node_set::NodeSet;

/// A value that may be a leftover.
struct Doubt {
    /// The index of its key's reconciliation.
    index: usize,
    server: NodeId,
    header: Header,
    /// It may still be on its way to the other owners.
    is_recent: bool,
    /// The owners for which its server has a hint.
    hinted: NodeSet,
}

/// When a record was last changed. The write time of a sum or a result is dated back.
fn changed_ms(header: Header) -> u64 {
    let timestamp = Some(header.version.timestamp).filter(|&timestamp| is_past_clock_timestamp(timestamp));
    header
        .written_ms
        .max(timestamp.map_or(0, |timestamp| timestamp.get() / 1000))
}

/// Whether what a live owner holds speaks against another server's record. An older tombstone does: repair and replays store
/// those where a key has no record.
fn contradicts(held: Option<Header>, record: Header) -> bool {
    !record.is_remove() && held.is_none_or(|held| held.is_remove())
}

impl Reconciliation {
    /// What the owners on the present ring have answered.
    pub(super) fn present_headers(&self) -> impl Iterator<Item = (NodeId, Option<Header>)> + '_ {
        self.headers
            .iter()
            .copied()
            .filter(|&(id, _)| self.present.contains(id))
    }

    /// Whether a server's record may be a leftover.
    fn is_in_doubt(&self, server: NodeId, header: Header) -> bool {
        let has_it = |(_, held): (NodeId, Option<Header>)| held.is_some_and(|held| held.version >= header.version);
        let live = || self.present_headers().filter(|&(id, _)| self.live.contains(id));
        let is_unknown_to_live = live().any(|(_, held)| contradicts(held, header)) && !live().any(has_it);

        let is_unknown_to_all = !self.present.contains(server) && !self.present_headers().any(has_it);
        is_unknown_to_live || is_unknown_to_all
    }

    fn is_leftover(&self, doubt: &Doubt, view: &View) -> bool {
        let Doubt {
            server, header, hinted, ..
        } = *doubt;
        if !self.headers.contains(&(server, Some(header))) || !self.is_in_doubt(server, header) {
            return false;
        }

        // Such an owner has had the value. It has evicted it, or a later write has come and gone.
        let has_dropped_it = |(id, held): (NodeId, Option<Header>)| {
            contradicts(held, header) && self.live.contains(id) && view.state(id) == State::Live && !hinted.contains(id)
        };
        // An earlier record proves a missed write, even if the hint was evicted.
        let is_earlier = |held: Header| held.version <= header.version && changed_ms(held) <= changed_ms(header);
        let is_confirmed = !hinted.is_empty() || self.present_headers().any(|(_, held)| held.is_some_and(is_earlier));

        self.present_headers().any(has_dropped_it) || !is_confirmed
    }

    /// Continues as if a server had no record.
    fn disregard(&mut self, server: NodeId) {
        for (_, held) in self.headers.iter_mut().filter(|(id, _)| *id == server) {
            *held = None;
        }
        self.find_newest();
    }
}

impl<T: Transport> Fleet<T> {
    /// Takes the leftovers out of these reconciliations, and deletes those on owners.
    pub(super) async fn discard_leftovers(&self, items: &mut [Reconciliation], view: &View) {
        let mut doubts = self.find_doubts(items, view);
        if doubts.is_empty() {
            return;
        }

        self.read_evidence(&mut doubts, items, view).await;
        let is_undecided = |doubt: &Doubt| doubt.is_recent && items[doubt.index].is_leftover(doubt, view);
        if doubts.iter().any(is_undecided) {
            self.transport.sleep(EXPIRED_GRACE_MIN_MS).await;
            self.read_evidence(&mut doubts, items, view).await;
        }
        let confirmed = self.confirm_ring(view).await;

        let current = self.view();
        let left_out = self.dispensable_leavers(&current);
        doubts.retain(|doubt| items[doubt.index].is_leftover(doubt, &current));

        let mut deletes = FanOut::new(true);
        for Doubt {
            index, server, header, ..
        } in doubts
        {
            let item = &mut items[index];
            item.disregard(server);

            // Another client may have copied the value from an owner that has not answered this one.
            let is_heard = |id| confirmed.contains(id) && !item.result.lacking.contains(id);
            let is_certain = is_heard(server)
                && (item.present.difference(left_out).iter().all(is_heard) || item.present.contains(server));
            if !is_certain {
                item.abandon();
            } else if item.owners.contains(server) {
                deletes.add(server, index, Request::DeleteUpTo(Cow::Owned(item.key.clone()), header));
            }
        }

        for reply in self.execute(deletes).await {
            if !matches!(reply.response, Some(Response::Done)) {
                items[reply.index].abandon();
            }
        }
    }

    /// Reads the hints for these values, and then the headers of their keys.
    async fn read_evidence(&self, doubts: &mut [Doubt], items: &mut [Reconciliation], view: &View) {
        self.read_hints(doubts, items, view).await;
        let mut indexes: Vec<_> = doubts.iter().map(|doubt| doubt.index).collect();
        indexes.dedup();
        self.read_headers(items, indexes, view).await;
    }

    fn find_doubts(&self, items: &[Reconciliation], view: &View) -> Vec<Doubt> {
        let now_ms = self.now_ms();
        let mut doubts = Vec::new();
        for (index, item) in items.iter().enumerate() {
            for &(server, held) in &item.headers {
                let Some(header) = held.filter(|&header| item.is_in_doubt(server, header)) else {
                    continue;
                };

                // No write after a recent one has expired yet. But one may have passed this server by, and been evicted.
                let is_recent = changed_ms(header).abs_diff(now_ms) < EXPIRED_GRACE_MIN_MS;
                let is_lasting_owner = item.present.contains(server) && view.topology.keeps(server);
                if !is_recent || !is_lasting_owner && item.found_on.is_some() {
                    doubts.push(Doubt {
                        index,
                        server,
                        header,
                        is_recent,
                        hinted: NodeSet::new(),
                    });
                }
            }
        }
        doubts
    }

    /// Finds out which owners have missed each value, according to its server.
    async fn read_hints(&self, doubts: &mut [Doubt], items: &mut [Reconciliation], view: &View) {
        let mut fan_out = FanOut::new(true);
        let mut asked = Vec::new();
        for (position, doubt) in doubts.iter().enumerate() {
            let item = &items[doubt.index];
            let others = item.present.iter().filter(|&id| id != doubt.server);
            for owner in others.filter_map(|id| view.topology.member_id(id)) {
                fan_out.add(
                    doubt.server,
                    asked.len(),
                    Request::Hint(owner, Cow::Owned(item.key.clone())),
                );
                asked.push((position, owner.id));
            }
        }

        for reply in self.execute(fan_out).await {
            let (position, owner) = asked[reply.index];
            let doubt = &mut doubts[position];
            match reply.response {
                Some(Response::Hint(state)) if has_missed(state, doubt.header) => _ = doubt.hinted.insert(owner),
                Some(Response::Hint(_)) => {}
                _ => _ = items[doubt.index].result.lacking.insert(doubt.server),
            }
        }
    }

    /// Deletes keys from `found_on` if it does not own them and all their owners are up to date.
    pub(super) async fn delete_strays(&self, items: &mut [Reconciliation], found_on: NodeId, view: &View) {
        // Clients that have not learned of the ring yet still read from former owners.
        let is_ring_known = self.ms_until_known(view) == 0;

        let mut deletes = FanOut::new(true);
        let mut indexes = Vec::new();
        for (index, item) in items.iter().enumerate() {
            let is_repaired = item.result.lacking.union(item.result.refusing).is_empty();
            if let Some(stray) = item.stray.filter(|_| is_repaired && is_ring_known) {
                deletes.add(
                    found_on,
                    index,
                    Request::DeleteUpTo(Cow::Owned(item.key.clone()), stray),
                );
                indexes.push(index);
            }
        }
        if deletes.is_empty() {
            return;
        }

        // The ring may just have changed and made this server an owner.
        let is_deleted = self.confirm_ring(view).await.contains(found_on)
            && self
                .execute(deletes)
                .await
                .iter()
                .all(|reply| matches!(reply.response, Some(Response::Done)));
        for index in indexes.into_iter().filter(|_| !is_deleted) {
            items[index].result.lacking.insert(found_on);
        }
    }
}
