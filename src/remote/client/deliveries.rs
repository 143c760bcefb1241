//! Tells the caller of a failed write what the journal has done with it: see `recovery/delivery.rs`.

use super::Client;
use crate::backend::{Backend, WriteKind, WriteOptions, WriteOutcome};
use crate::protocol::member::State;
use crate::protocol::record::Header;
use crate::recovery::delivery::Delivery;
use crate::recovery::invalidation::Invalidation;
use crate::recovery::journal::{PendingInvalidation, RepeatReason};
use dcc_core::model::error::Error;
use dcc_core::model::key::Key;
use dcc_core::model::node_set::NodeSet;
use dcc_core::model::write::{Condition, Write};

impl<B: Backend> Client<B> {
    /// What has become of the writes to these keys since a time from [`Backend::now_us`]. `None` while one is still on
    /// its way. Sends nothing.
    pub fn deliveries(&self, keys: &[Key<'_>], since_us: u64) -> Option<Vec<Delivery>> {
        if !self.has_write_quorum(keys) {
            return None;
        }
        self.backend.shared().journal.deliveries(keys, since_us)
    }

    /// Whether enough replicas of each key are in sync. The journal delivers a write to one, and hints do the rest.
    fn has_write_quorum(&self, keys: &[Key<'_>]) -> bool {
        let backend = &self.backend;
        let quorum = backend.shared().settings.write_quorum;
        let Some(required @ 2..) = quorum.required(backend.replicas()) else {
            return true;
        };

        let roster = backend.roster();
        let live = roster.servers.iter().filter(|server| server.state == State::Live);
        let live: NodeSet = live.map(|server| server.id()).collect();
        keys.iter().all(|&key| {
            let owners = backend.owners_of(backend.partition_of(key));
            owners.iter().filter(|&&owner| live.contains(owner)).count() >= usize::from(required)
        })
    }

    /// Whether a failed clear is still on its way to a server.
    pub fn has_pending_clear(&self) -> bool {
        let backend = &self.backend;
        // Only a heartbeat shows that a shard has it.
        backend.note_call();
        backend.shared().request_heartbeat();
        backend.shared().journal.needs_clear() || backend.is_spreading_clear()
    }
}

/// Whether a write stores a value that does not depend on the key's earlier one.
#[inline]
pub(super) fn is_plain_put(write: &Write<'_>, options: &WriteOptions) -> bool {
    write.value.is_some() && write.only == Condition::Always && options.kind == WriteKind::default()
}

/// The delivery of an invalidation that needs no write, because its key holds `held`.
pub(super) fn without_write(pending: &PendingInvalidation, held: Option<Header>) -> Delivery {
    let is_failed = pending.reason == RepeatReason::Failed;
    match (pending.invalidation, held) {
        // Only the reply was lost, or a later delete has come, which the put must not undo.
        (Invalidation::PutCurrent { timestamp, digest, .. }, Some(held))
            if is_failed
                && (held.is_remove() || (held.version.timestamp, held.version.digest) == (timestamp, digest)) =>
        {
            Delivery::Stored
        }
        _ => Delivery::Invalidated,
    }
}

/// The delivery of an invalidation that this write has repeated.
pub(super) fn after_write(
    pending: &PendingInvalidation,
    write: &Write<'_>,
    result: &Result<WriteOutcome, Error>,
) -> Delivery {
    if pending.reason != RepeatReason::Failed {
        return Delivery::Invalidated;
    }
    if write.value.is_some() {
        return Delivery::Stored;
    }

    match (result, pending.invalidation.deleted_at()) {
        (Ok(outcome), Some(_)) if outcome.was_live && outcome.newest => Delivery::Deleted,
        // A counter from before the call was incremented after it, and again since the inspection.
        (Ok(outcome), Some(called_at)) if outcome.was_live && write.version.timestamp > called_at => Delivery::Dropped,
        _ => Delivery::Invalidated,
    }
}
