//! The writes that follow a read whose replicas differ.

use std::borrow::Cow;

use super::PendingRead;
use crate::backend::Backend;
use crate::fleet::Fleet;
use crate::fleet::batch::FanOut;
use crate::fleet::decisions::mandates::copy_limit;
use crate::fleet::repair::reconcile::Admission;
use crate::fleet::repair::standing::is_recent;
use crate::fleet::view::View;
use crate::fleet::write::order::may_be_update;
use crate::protocol::record::{Header, OFFSET_JITTER_US};
use crate::protocol::request::{PutRequest, Request};
use crate::protocol::transport::Transport;
use dcc_model::internal_key::is_lock;

impl<T: Transport> Fleet<T> {
    /// Prepares an `add` for a tombstone or an expired value that is dated ahead.
    pub(super) async fn settle_future_tombstones(&self, reads: &[PendingRead<'_>]) {
        let is_ahead = |header: &Header| header.version.timestamp.get() > self.time_us() + OFFSET_JITTER_US;
        let is_dead = |header: &Header| is_ahead(header) && header.is_miss_at(self.now_ms());
        let mut deletes = FanOut::default();
        let mut evicted = Vec::new();

        for read in reads {
            let Some(dead) = read.newest.as_ref().map(|newest| newest.header).filter(is_dead) else {
                continue;
            };
            if is_lock(read.key.bytes()) && dead.is_before_clock_step(self.time_us()) {
                // Only the clock dates a lock, so it could not be taken until the clock has caught up.
                for server in read.asked.iter() {
                    deletes.add(server, 0, Request::DeleteUpTo(read.key.bytes().into(), dead));
                }
            } else if !read.live.difference(read.holders).is_empty() {
                // The decider may have evicted it, and would grant an `add` that loses on the others.
                evicted.push((read.key.bytes().to_vec(), None));
            }
        }

        if !deletes.is_empty() {
            self.execute(deletes).await;
        }
        if !evicted.is_empty() {
            self.reconcile(evicted, None, Admission::Condition).await;
        }
    }

    /// Sends the newest record to in-sync owners that responded with an older one or with none.
    pub(super) fn read_repair(&self, reads: &[PendingRead<'_>], read_us: u64, view: &View) {
        let now_ms = self.now_ms();
        let mut fan_out = FanOut::default();

        for read in reads.iter().filter(|read| !read.live_with_record.is_empty()) {
            let Some(newest) = &read.newest else { continue };
            let server_ttl_ms = newest.header.server_ttl_ms(now_ms, view.topology.tombstone_ms);
            // A record that only lagging or cold owners have may be an increment of an outdated counter. It is left to
            // reconciliation (rule 13).
            if server_ttl_ms == Some(0) || read.holders.difference(read.others).is_empty() {
                continue;
            }

            // A value that the decider lacks may be a refused decision. It must not replace the one that has won.
            let is_on_decider = view
                .decider(read.key.hash())
                .is_some_and(|id| read.holders.contains(id));
            let may_be_refused = !is_on_decider && !newest.header.is_remove();
            let may_be_decision = newest.header.may_be_added() || may_be_update(newest.header);

            for server in read.live.difference(read.holders).iter() {
                // If the decider holds an older record, this recent one may be a conditional write that is about to be
                // undone. So it is not copied to the decider.
                let decider = view
                    .decider(read.key.hash())
                    .filter(|_| is_recent(newest.header, now_ms));
                let has_record = read.live_with_record.contains(server);
                if has_record && (decider == Some(server) || may_be_refused && may_be_decision) {
                    continue;
                }

                let key = Cow::Borrowed(read.key.bytes());
                let limit = copy_limit(read_us).for_bytes(newest.value.len());
                // A recent record is copied under the decider's mandate. Suppose that A decided it, C has a copy, and B
                // has since taken over as the decider. B must refuse A's late decision. It refuses A's mandate, but
                // would accept C's.
                let mut sources = decider.filter(|&id| id != server).into_iter().chain(read.holders);
                let mandate = sources.find_map(|source| view.mandate_of(source));
                let copy = PutRequest {
                    mandate: mandate.map(|mandate| view.limited(mandate, server, Some(limit))),
                    seen: (may_be_refused && !has_record).then(|| Box::new(newest.header)),
                    ..PutRequest::copy(key, newest.clone(), server_ttl_ms, view.cleared)
                };
                fan_out.add(server, 0, Request::Put(copy));
            }
        }

        self.send_no_reply(fan_out);
    }
}
