//! Measures the staleness of near-cache hits in production, so that operators can check the guarantee. One hit in 256
//! is sampled and later compared, in the background, with what the key's owners hold.

use std::sync::atomic::{AtomicU64, Ordering};

use dcc_core::system::lock::{Mutex, RawLock, raw};
use dcc_core::telemetry::near::{STALE_BOUNDS_MS, Staleness};
use dcc_model::key::Key;
use dcc_model::version::Version;

/// The most samples that wait for comparison. Further ones are dropped.
const PENDING_MAX: usize = 32;

/// A sampled hit.
#[derive(Clone, Debug)]
pub struct Sample {
    /// The key that was read.
    pub key: Box<[u8]>,
    /// The version that was returned.
    pub version: Version,
    /// The time of the read, by the caller's clock.
    pub at_us: u64,
}

/// Pending samples and a histogram of the measured staleness.
#[derive(Default)]
pub struct Meter {
    pending: Mutex<Vec<Sample>>,
    compared: AtomicU64,
    buckets: [AtomicU64; STALE_BOUNDS_MS.len()],
    sum_ms: AtomicU64,
    max_ms: AtomicU64,
}

impl Meter {
    /// Queues a sample, unless the queue is full or locked.
    #[cold]
    pub(super) fn sample(&self, key: Key<'_>, version: Version, at_us: u64) {
        if let Some(mut pending) = self.pending.try_lock()
            && pending.len() < PENDING_MAX
        {
            pending.push(Sample {
                key: key.bytes().into(),
                version,
                at_us,
            });
        }
    }

    /// Takes the pending samples.
    pub fn take(&self) -> Vec<Sample> {
        std::mem::take(&mut *self.pending.lock())
    }

    /// Records how stale a hit was: 0 if no newer write existed.
    pub fn note(&self, stale_ms: u64) {
        self.compared.fetch_add(1, Ordering::Relaxed);
        self.sum_ms.fetch_add(stale_ms, Ordering::Relaxed);
        self.max_ms.fetch_max(stale_ms, Ordering::Relaxed);

        if let Some(bound) = STALE_BOUNDS_MS.iter().position(|&bound| stale_ms <= bound) {
            self.buckets[bound].fetch_add(1, Ordering::Relaxed);
        }
    }

    pub(super) fn report(&self) -> Staleness {
        let load = |count: &AtomicU64| count.load(Ordering::Relaxed);
        let compared = load(&self.compared);

        let mut sum = 0;
        let bound = self.buckets.iter().position(|count| {
            sum += load(count);
            sum * 1000 >= compared * 995
        });

        Staleness {
            p995: bound.map_or(f64::INFINITY, |bound| STALE_BOUNDS_MS[bound] as f64 / 1e3),
            compared,
            stale: compared.saturating_sub(load(&self.buckets[0])),
            max: load(&self.max_ms) as f64 / 1e3,
            sum: load(&self.sum_ms) as f64 / 1e3,
            counts: std::array::from_fn(|bound| load(&self.buckets[bound])),
        }
    }

    pub(super) fn lock(&self) -> &RawLock {
        raw(&self.pending)
    }
}
