//! Tombstones beyond the memory budget (rule 3).
//!
//! Such a tombstone gets a shorter TTL, or is not stored. That is safe while a live replica stores the delete's hints.
//! If another replica returns with the deleted value, repair sees that the live one lacks that value, and deletes it.
//!
//! Invariant: a tombstone lasts longer than the budget allows only if it replaces a record, or no replica of its key is
//! live.

use super::{PendingWrite, Round, Stage};
use crate::backend::{Allowance, Backend, HEARTBEAT_AGE_MAX_MS, WriteOptions, writes};
use crate::fleet::Fleet;
use crate::fleet::batch::FanOut;
use crate::fleet::view::View;
use crate::protocol::member::State;
use crate::protocol::request::Request;
use crate::protocol::transport::Transport;
use dcc_model::ids::NodeId;

impl PendingWrite<'_> {
    /// How long a server keeps the write. If no replica gets a value, the server that takes it keeps the record for at
    /// least a tombstone's TTL, even if the value expires sooner.
    ///
    /// X overwrites a key on a stand-in, with a TTL of one second. If the stand-in dropped the expired record and lost
    /// its hint, repair could not tell that the replicas' older value was replaced.
    pub(super) fn server_ttl_ms(&self, view: &View, options: &WriteOptions) -> Option<u64> {
        let ttl_ms = writes::server_ttl_ms(self.header(), self.now_ms, self.tombstone_ms(view, options))?;
        Some(if self.is_value_without_replica(view) {
            ttl_ms.max(view.topology.tombstone_ms)
        } else {
            ttl_ms
        })
    }

    /// Whether it stores a value that no replica on the present ring gets.
    fn is_value_without_replica(&self, view: &View) -> bool {
        let misses_it = |id| view.state(id) == State::Down || self.missed.contains(id);
        self.write.value.is_some() && view.present_owners(self.write.key.hash()).all(misses_it)
    }

    /// The TTL of the write's tombstone. `None` if it may only replace a record.
    fn tombstone_ms(&self, view: &View, options: &WriteOptions) -> Option<u64> {
        let is_witness = |id| view.state(id) == State::Live && !self.missed.contains(id);
        let is_limited =
            options.allowance != Allowance::Full && view.present_owners(self.write.key.hash()).any(is_witness);

        let allowance = if is_limited { options.allowance } else { Allowance::Full };
        self.tombstone_ttl.ms(allowance, view.topology.tombstone_ms)
    }
}

impl<T: Transport> Fleet<T> {
    /// Extends the server-side TTL of values that only the receivers of a rebalance have accepted: see `server_ttl_ms`.
    /// The client sent them with their usual TTL, because it did not know yet that no replica would answer.
    pub(super) fn keep_on_receivers(&self, batch: &[PendingWrite<'_>], view: &View, options: &WriteOptions) {
        let needs_longer_ttl = |pending: &&PendingWrite<'_>| {
            pending.stage == Stage::Hint
                && pending.write.version.lifetime.expires()
                && pending.is_value_without_replica(view)
        };

        let mut fan_out = FanOut::default();
        for pending in batch.iter().filter(needs_longer_ttl) {
            for server in pending.accepted {
                let renewal = Request::Renew {
                    key: pending.write.key.bytes().into(),
                    held: pending.header(),
                    header: pending.header(),
                    server_ttl_ms: pending.server_ttl_ms(view, options),
                };
                fan_out.add(server, 0, renewal);
            }
        }
        self.send_no_reply(fan_out);
    }

    /// Gives the full TTL to the tombstones of those deletes beyond the budget whose value could return.
    pub(super) async fn keep_needed_tombstones(&self, batch: &mut [PendingWrite<'_>], options: &WriteOptions) {
        let view = self.view();
        let unlimited = WriteOptions {
            allowance: Allowance::Full,
            ..options.clone()
        };

        let mut fan_out = FanOut::default();
        for (index, pending) in batch.iter_mut().enumerate() {
            let is_limited = pending.tombstone_ms(&view, options) != pending.tombstone_ms(&view, &unlimited);
            if is_limited && pending.is_acknowledged() && self.may_return(pending, &view) {
                let holders: Vec<_> = pending.accepted.iter().collect();
                pending.written_ms = pending.written_ms.max(self.repeated_tombstone_ms());
                // It is acknowledged, so no server may refuse it any more.
                pending.mandate = None;
                pending.queue_puts(
                    &holders,
                    pending.accepted,
                    index,
                    Round::new(&view, &unlimited),
                    &mut fan_out,
                );
            }
        }

        if !fan_out.is_empty() {
            self.execute(fan_out).await;
        }
    }

    /// Whether a deleted value may be on its way to a replica that lacked it, or still on one that is down.
    fn may_return(&self, delete: &PendingWrite<'_>, view: &View) -> bool {
        let Some(before) = delete.seen.before.filter(|before| !before.is_placeholder()) else {
            return false;
        };
        if before.is_remove() {
            // The key was already deleted. That tombstone may have got the full TTL because a replica that is down
            // still has the value, so this one needs it too.
            return !delete.missed.is_empty();
        }

        let may_hold = |id| before.written_ms <= self.down_since_ms(id, view);
        !delete.seen.empty.is_empty() || delete.missed.iter().any(may_hold)
    }

    /// A time after which a server that is down has taken no write, as far as this client knows.
    fn down_since_ms(&self, server: NodeId, view: &View) -> u64 {
        let heard_us = view.member(server).map_or(0, |member| member.heartbeat_sent_us);
        let silent_us = view.since_us.max(heard_us + HEARTBEAT_AGE_MAX_MS * 1000);
        self.now_ms()
            .saturating_sub(self.now_us().saturating_sub(silent_us) / 1000)
    }
}
