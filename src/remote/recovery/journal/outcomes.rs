//! What the journal tells a backend about a failed call. `client/deliveries.rs` asks for it.

use std::collections::BTreeMap;

use super::{ENTRY_BYTES, Journal, RepeatReason};
use crate::protocol::record::Header;
use crate::recovery::delivery::{Delivery, FailedCall, OwnWrites};
use crate::recovery::failed_puts::Finding;
use crate::recovery::invalidation::Invalidation;
use dcc_model::key::Key;
use dcc_model::version::{Timestamp, Version};

impl Journal {
    /// Records a put that a backend may ask about. Call it before [`Journal::note_failed`].
    pub(crate) fn note_failed_put(&self, key: &[u8], timestamp: Timestamp, may_have_arrived: bool, now_us: u64) {
        let entries = &mut *self.entries.lock();
        entries.bytes -= entries.failed_puts.key_count() * ENTRY_BYTES;
        entries
            .failed_puts
            .note_failure(key, timestamp, may_have_arrived, now_us);
        entries.bytes += entries.failed_puts.key_count() * ENTRY_BYTES;
    }

    /// Records what a retry has found, and the tombstone that it is about to write.
    pub(crate) fn note_retry(&self, key: &[u8], finding: Finding, tombstone: Option<Timestamp>, now_us: u64) {
        self.entries
            .lock()
            .failed_puts
            .note_retry(key, finding, tombstone, now_us);
    }

    /// What has become of the writes to these keys from `since_us` on. `None` while one is pending.
    pub(crate) fn deliveries(&self, keys: &[Key<'_>], since_us: u64) -> Option<Vec<Delivery>> {
        let entries = &mut *self.entries.lock();
        let mut pending = keys.iter().filter_map(|key| entries.pending.get(key.bytes())).flatten();
        if pending.any(|pending| pending.reason != RepeatReason::OnStandIn) {
            return None;
        }

        let mut found = BTreeMap::new();
        for key in keys {
            let is_on_stand_in = entries.pending.contains_key(key.bytes());
            found.insert(key.bytes(), is_on_stand_in.then_some(Delivery::Invalidated));
        }
        for write in entries.recent.iter_mut().filter(|write| write.at_us >= since_us) {
            let Some(delivery) = found.get_mut(&*write.key) else {
                continue;
            };

            // A later put of the key has failed, and its retry may have removed this value. So do not report it as
            // stored.
            let is_outdated = || Some(write.invalidation.timestamp()) < entries.failed_puts.last(&write.key, since_us);
            let reported = match write.delivery {
                Delivery::Stored if is_outdated() => Delivery::Invalidated,
                _ => write.delivery.take(),
            };
            *delivery = (*delivery).max(Some(reported));
        }

        let delivery_of = |key: &Key<'_>| found[key.bytes()].unwrap_or(Delivery::Dropped);
        Some(keys.iter().map(delivery_of).collect())
    }

    /// Whether this client's put of this version was acknowledged from `since_us` on.
    pub(crate) fn has_stored(&self, key: &[u8], version: Version, since_us: u64) -> bool {
        let entries = self.entries.lock();
        let mut writes = entries.recent.iter().rev().take_while(|write| write.at_us >= since_us);
        writes.any(|write| write.invalidation == Invalidation::Put(version) && *write.key == *key)
    }

    /// The keys and timestamps of the puts and removes that were acknowledged from `since_us` on. Retries and replays
    /// are left out, and so are the writes from before the clear record `cleared`.
    pub(crate) fn acknowledged_since(&self, since_us: u64, cleared: Option<Header>) -> Vec<(Box<[u8]>, Timestamp)> {
        let entries = self.entries.lock();
        let writes = entries.recent.iter().rev().take_while(|write| write.at_us >= since_us);
        writes
            .filter(|write| !write.is_repeat && cleared.is_none_or(|cleared| cleared.written_ms < write.written_ms))
            .map(|write| (write.key.clone(), write.invalidation.timestamp()))
            .collect()
    }

    /// This client's writes to the keys of a call.
    pub(crate) fn own_writes(&self, keys: &[Key<'_>], call: FailedCall) -> Vec<OwnWrites> {
        let entries = self.entries.lock();
        let own_writes = |key: &Key<'_>| entries.failed_puts.own_writes(key.bytes(), call);
        let mut found: BTreeMap<_, _> = keys.iter().map(|key| (key.bytes(), own_writes(key))).collect();

        for write in entries.recent.iter().filter(|write| write.at_us < call.since_us) {
            if let Some(own) = found.get_mut(&*write.key)
                && !write.invalidation.is_undated()
            {
                own.preceding = own.preceding.max(Some(write.invalidation.timestamp()));
            }
        }
        keys.iter().map(|key| found[key.bytes()]).collect()
    }
}
