//! Fill leases: the requests and answers of [`Backend::lease`](super::Backend::lease), and the list of the leases that
//! this process holds, which its background thread renews.

use std::collections::BTreeMap;

use smallvec::SmallVec;

use crate::protocol::record::Header;
use crate::protocol::request::{FILL_LEASE_MS, Request};
use dcc_core::system::lock::{Mutex, RawLock, raw};
use dcc_model::ids::NodeId;
use dcc_model::key::Key;
use dcc_model::lifetime::Lifetime;

/// A lease is renewed this often, so that two renewals may fail.
const RENEW_EVERY_US: u64 = FILL_LEASE_MS * 1000 / 4;

/// A computation that hangs keeps other processes waiting for at most this long. Its fence is still renewed.
pub(crate) const EXCLUSIVE_US_MAX: u64 = 600_000_000;

/// The most leases that one tick renews, so that a huge batch does not hold up heartbeats. The fences of half a million
/// fills are still renewed before they expire.
const RENEWALS_MAX: usize = 10_000;

/// The header that a key had on each of its servers when a fill began. The fill is stored only if they are unchanged. A
/// put, a remove and an eviction all change them.
pub type Fence = SmallVec<(NodeId, Header), 2>;

/// A longer TTL for a generation key.
#[derive(Clone, Debug)]
pub struct TtlExtension {
    /// The generation key.
    pub key: Vec<u8>,
    /// It is extended only if it expires before this time.
    pub before_ms: u64,
    /// Its new expiry time.
    pub lifetime: Lifetime,
    /// The key is known to expire too soon.
    pub is_due: bool,
}

/// A new expiry time for a value, if it still has the header that was read.
#[derive(Clone, Copy, Debug)]
pub struct Renewal<'a> {
    /// The key.
    pub key: Key<'a>,
    /// The header that was read.
    pub held: Header,
    /// The header to replace it with.
    pub renewed: Header,
}

impl<'a> Renewal<'a> {
    /// `None` if a server would have to delete the record at once.
    pub(crate) fn request(&self, now_ms: u64, tombstone_ms: u64) -> Option<Request<'a>> {
        let server_ttl_ms = self.renewed.server_ttl_ms(now_ms, tombstone_ms);
        (server_ttl_ms != Some(0)).then(|| Request::Renew {
            key: self.key.bytes().into(),
            held: self.held,
            header: self.renewed,
            server_ttl_ms,
        })
    }
}

/// Takes, renews or releases the stampede-protection lease of a key.
#[derive(Clone, Copy, Debug)]
pub struct LeaseRequest<'a> {
    /// The key.
    pub key: Key<'a>,
    /// Identifies the computation.
    pub holder: u64,
    /// The lease's duration. 0 releases it.
    pub ms: u64,
    /// Also takes a [`Fence`].
    pub fences: bool,
}

impl<'a> LeaseRequest<'a> {
    /// Takes the lease and the fence of a fill.
    pub(crate) const fn for_fill(key: Key<'a>, holder: u64) -> Self {
        Self {
            key,
            holder,
            ms: FILL_LEASE_MS,
            fences: true,
        }
    }

    /// Releases a lease.
    pub(crate) const fn release(key: Key<'a>, holder: u64) -> Self {
        Self {
            key,
            holder,
            ms: 0,
            fences: false,
        }
    }
}

/// A lease that must be renewed or released now: a [`LeaseRequest`] that owns its key.
pub(crate) struct DueLease {
    key: Box<[u8]>,
    holder: u64,
    ms: u64,
    fences: bool,
}

impl DueLease {
    pub(crate) fn request(&self) -> Option<LeaseRequest<'_>> {
        Some(LeaseRequest {
            key: Key::new(&self.key).ok()?,
            holder: self.holder,
            ms: self.ms,
            fences: self.fences,
        })
    }
}

/// The answer to a [`LeaseRequest`].
#[derive(Clone, Debug, Default)]
pub struct LeaseOutcome {
    /// Another holder has the lease. False if no server answered.
    pub is_taken: bool,
    /// The key's newest header, read after the lease.
    pub held: Option<Header>,
    /// Empty if it was not asked for, or if no server answered.
    pub fence: Fence,
}

struct HeldLease {
    key: Box<[u8]>,
    exclusive_until_us: u64,
    renewed_us: u64,
    is_abandoned: bool,
}

/// The leases of this process's running computations, by holder.
#[derive(Default)]
pub(crate) struct Leases(Mutex<BTreeMap<u64, HeldLease>>);

impl Leases {
    /// Starts renewing a lease. After `exclusive_us`, only its fence is renewed.
    pub(crate) fn insert(&self, holder: u64, key: &[u8], now_us: u64, exclusive_us: u64) {
        let lease = HeldLease {
            key: key.into(),
            exclusive_until_us: now_us.saturating_add(exclusive_us),
            renewed_us: now_us,
            is_abandoned: false,
        };
        self.0.lock().insert(holder, lease);
    }

    /// Stops renewing a lease.
    pub(crate) fn remove(&self, holder: u64) {
        self.0.lock().remove(&holder);
    }

    /// Whether a lease is being renewed.
    pub(crate) fn contains(&self, holder: u64) -> bool {
        self.0.lock().contains_key(&holder)
    }

    /// Leaves the release of a lease to the background thread. Returns whether it was held.
    pub(crate) fn abandon(&self, holder: u64) -> bool {
        let mut leases = self.0.lock();
        let Some(lease) = leases.get_mut(&holder) else {
            return false;
        };
        lease.is_abandoned = true;
        true
    }

    /// The leases to renew or release now. If there are too many, those that have waited longest.
    pub(crate) fn take_due(&self, now_us: u64) -> Vec<DueLease> {
        let mut leases = self.0.lock();
        let is_due = |lease: &HeldLease| lease.is_abandoned || now_us >= lease.renewed_us + RENEW_EVERY_US;
        let mut due: Vec<_> = leases
            .iter()
            .filter(|(_, lease)| is_due(lease))
            .map(|(&holder, lease)| (lease.renewed_us, holder))
            .collect();
        if due.len() > RENEWALS_MAX {
            due.select_nth_unstable(RENEWALS_MAX);
            due.truncate(RENEWALS_MAX);
        }

        let take = |(_, holder)| {
            let lease = leases.get_mut(&holder)?;
            if lease.is_abandoned {
                return Some(DueLease {
                    key: leases.remove(&holder)?.key,
                    holder,
                    ms: 0,
                    fences: false,
                });
            }

            lease.renewed_us = now_us;
            let is_exclusive = now_us < lease.exclusive_until_us;
            Some(DueLease {
                key: lease.key.clone(),
                holder,
                ms: if is_exclusive { FILL_LEASE_MS } else { 0 },
                fences: true,
            })
        };
        due.into_iter().filter_map(take).collect()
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
