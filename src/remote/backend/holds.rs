//! The generation keys that running computations have read. A generation key without a value expires within a minute,
//! so the background tick extends these until their computations end.

use std::collections::BTreeMap;

use dcc_core::system::lock::{Mutex, RawLock, raw};

/// Most computations end sooner than this, and cost no renewal.
const FIRST_RENEWAL_US: u64 = 1_000_000;

/// How often a held key's TTL is checked after that.
const RENEW_EVERY_US: u64 = 15_000_000;

/// The most keys that one tick renews, so that a huge batch does not hold up heartbeats.
const RENEWALS_MAX: usize = 5_000;

struct HeldKey {
    name: Vec<u8>,
    due_us: u64,
}

/// The held keys of this process, by holder.
#[derive(Default)]
pub(crate) struct Holds(Mutex<BTreeMap<u64, Vec<HeldKey>>>);

impl Holds {
    /// Starts renewing keys.
    pub(crate) fn insert(&self, holder: u64, names: Vec<Vec<u8>>, now_us: u64) {
        let due_us = now_us + FIRST_RENEWAL_US;
        let keys = names.into_iter().map(|name| HeldKey { name, due_us }).collect();
        self.0.lock().insert(holder, keys);
    }

    /// Stops renewing a holder's keys.
    pub(crate) fn remove(&self, holder: u64) {
        self.0.lock().remove(&holder);
    }

    /// The keys to renew now. If there are too many, those that have waited longest.
    pub(crate) fn take_due(&self, now_us: u64) -> Vec<Vec<u8>> {
        let mut holds = self.0.lock();
        let mut due: Vec<_> = holds
            .values_mut()
            .flatten()
            .filter(|key| key.due_us <= now_us)
            .collect();
        due.sort_by_key(|key| key.due_us);

        let take = |key: &mut HeldKey| {
            key.due_us = now_us + RENEW_EVERY_US;
            key.name.clone()
        };
        due.into_iter().take(RENEWALS_MAX).map(take).collect()
    }

    /// Forgets the parent's computations, in a forked child.
    pub(crate) fn in_child(&self) {
        self.0.lock().clear();
    }

    /// The lock that `fork` must hold.
    pub(crate) fn lock(&self) -> &RawLock {
        raw(&self.0)
    }
}
