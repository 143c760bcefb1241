//! Dictionary training: samples values, trains a Zstandard dictionary, and retrains when the compression ratio drops.
//! ```text
//!   puts --one in k--> samples --full--> train --better?--> every node has it --> in use --gain decays--> samples ..
//!                                                                                  |
//!                                            a newer one is in use  ->  unused in two scans  ->  dropped
//! ```
//! Invariant: a dictionary reaches the nodes before any value needs it, and stays while a stored value or a put in
//! progress needs it. Training never runs in a cache call, only in [`Dictionaries::train_if_due`].

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use zstd::zstd_safe::{CDict, DDict};

use super::codec::{Contexts, LEVEL};
use crate::system::lock::{Mutex, OnlyThread, RawLock, raw, reset_dataless};
use crate::telemetry::stats::DictionaryState;
use dcc_model::config::{Compression, Config};
use dcc_model::dictionary::{DICTIONARY_BYTES_MAX, Dictionary, DictionaryId, DictionaryRegistry};

/// A dictionary takes a 64th of a node, within these bounds. A smaller one captures too little, and a larger one gains
/// little (the ratio is 2.8 with 16 KiB, and 2.9 with 32 KiB).
const NODE_DIVISOR: u64 = 64;
const BYTES_MIN: u64 = 1024;
const BYTES_MAX: u64 = DICTIONARY_BYTES_MAX as u64;

/// The most dictionaries kept, both of those trained here and of those trained elsewhere. Four take a sixteenth of a
/// node.
const KNOWN_MAX: usize = 4;

/// The sizes of values that are sampled. Longer ones compress well without a dictionary.
const SAMPLE_BYTES: std::ops::RangeInclusive<usize> = 64..=8 * 1024;

/// The sample bytes for one training, as a multiple of the dictionary's size. Twice as many gain only 1 %.
const SAMPLE_BYTES_FACTOR: usize = 32;

/// One value in this many is sampled, so that the samples span some time. Each training without a gain makes sampling
/// rarer.
const SAMPLE_INTERVAL_MIN: u64 = 4;
const SAMPLE_INTERVAL_MAX: u64 = 4096;

/// One sample in this many is held out, to validate the dictionary.
const VALIDATION_INTERVAL: usize = 4;

/// A new dictionary must compress the held-out samples to less than this fraction of their previous size.
const IMPROVEMENT_THRESHOLD: f64 = 0.95;

/// A dictionary is retrained when its compression ratio, measured over `WINDOW_VALUES` values, drops to this fraction
/// of the initial one.
const RETRAIN_THRESHOLD: f64 = 0.8;
const WINDOW_VALUES: u64 = 2000;

/// The time between scans for values that need a dictionary. It is dropped when two consecutive scans find none: a
/// value that was in flight between two nodes has arrived by then.
const SCAN_INTERVAL: Duration = Duration::from_secs(30);
const RESCAN_DELAY: Duration = Duration::from_secs(1);

/// The bytes of Zstandard's own dictionary id. They are zeroed so that frames omit it: each value has our id.
const ZSTD_ID_BYTES: std::ops::Range<usize> = 4..8;

/// A dictionary, ready for use.
pub(super) struct PreparedDictionary {
    dictionary: Dictionary,
    encoder: CDict<'static>,
    decoder: DDict<'static>,
}

impl PreparedDictionary {
    /// `None` when Zstandard finds it malformed.
    fn new(dictionary: Dictionary) -> Option<Self> {
        let encoder = CDict::try_create(dictionary.bytes(), LEVEL)?;
        let decoder = DDict::try_create(dictionary.bytes())?;
        Some(Self {
            dictionary,
            encoder,
            decoder,
        })
    }

    pub(super) const fn dictionary(&self) -> &Dictionary {
        &self.dictionary
    }

    pub(super) const fn encoder(&self) -> &CDict<'static> {
        &self.encoder
    }

    pub(super) const fn decoder(&self) -> &DDict<'static> {
        &self.decoder
    }
}

/// The known dictionaries.
#[derive(Clone, Default)]
struct KnownDictionaries {
    /// Trained here, oldest first: the last is in use.
    own: Vec<Arc<PreparedDictionary>>,
    /// Trained by other caches, and seen in values. One that is missing here is looked up again.
    others: Vec<Arc<PreparedDictionary>>,
}

impl KnownDictionaries {
    fn without(&self, ids: &[DictionaryId]) -> Self {
        let is_kept = |prepared: &&Arc<PreparedDictionary>| !ids.contains(&prepared.dictionary.id());
        let retain = |list: &[Arc<PreparedDictionary>]| list.iter().filter(is_kept).cloned().collect();
        Self {
            own: retain(&self.own),
            others: retain(&self.others),
        }
    }

    fn find(&self, id: DictionaryId) -> Option<Arc<PreparedDictionary>> {
        let mut all = self.own.iter().chain(&self.others);
        all.find(|prepared| prepared.dictionary.id() == id).cloned()
    }

    fn is_current(&self, prepared: &PreparedDictionary) -> bool {
        self.own
            .last()
            .is_some_and(|last| std::ptr::eq(Arc::as_ptr(last), prepared))
    }
}

/// Training statistics.
pub(super) struct TrainingStats {
    pub(super) samples: u64,
    pub(super) dictionaries: u64,
    pub(super) trainings: u64,
    pub(super) state: DictionaryState,
}

/// The dictionaries of a cache.
pub(super) struct Dictionaries {
    bytes_max: usize,
    known: ArcSwap<KnownDictionaries>,
    /// Serializes training steps.
    training_lock: Mutex<()>,
    /// The state kept between two training steps.
    training_state: Mutex<TrainingState>,
    is_collecting: AtomicBool,
    is_training: AtomicBool,
    samples: Mutex<Samples>,
    sample_bytes: AtomicU64,
    offered: AtomicU64,
    sample_interval: AtomicU64,
    samples_seen: AtomicU64,
    trainings: AtomicU64,
    window: RatioWindow,
}

/// What the current dictionary has compressed since it was last evaluated.
#[derive(Default)]
struct RatioWindow {
    values: AtomicU64,
    bytes_in: AtomicU64,
    bytes_out: AtomicU64,
}

impl RatioWindow {
    fn add(&self, bytes_in: usize, bytes_out: usize) {
        self.values.fetch_add(1, Ordering::Relaxed);
        self.bytes_in.fetch_add(bytes_in as u64, Ordering::Relaxed);
        self.bytes_out.fetch_add(bytes_out as u64, Ordering::Relaxed);
    }

    /// The compression ratio, once there are enough values.
    fn ratio(&self) -> Option<f64> {
        let values = self.values.load(Ordering::Relaxed);
        let bytes_in = self.bytes_in.load(Ordering::Relaxed);
        let bytes_out = self.bytes_out.load(Ordering::Relaxed);
        (values >= WINDOW_VALUES).then(|| bytes_in as f64 / bytes_out.max(1) as f64)
    }

    fn reset(&self) {
        for sum in [&self.values, &self.bytes_in, &self.bytes_out] {
            sum.store(0, Ordering::Relaxed);
        }
    }
}

#[derive(Default)]
struct TrainingState {
    /// The current dictionary's initial compression ratio; 0 if it is not known yet.
    ratio: f64,
    last_scan: Option<Instant>,
    /// Dictionaries that no value needed at the last scan, and the time of that scan.
    unneeded: Option<(Vec<DictionaryId>, Instant)>,
}

#[derive(Default)]
struct Samples {
    bytes: Vec<u8>,
    sizes: Vec<usize>,
}

impl Samples {
    fn push(&mut self, sample: &[u8]) {
        self.bytes.extend_from_slice(sample);
        self.sizes.push(sample.len());
    }

    fn iter(&self) -> impl Iterator<Item = &[u8]> {
        let mut start = 0;
        self.sizes.iter().map(move |size| {
            start += size;
            &self.bytes[start - size..start]
        })
    }

    /// Splits the samples into a training set and a validation set.
    fn split(&self) -> (Self, Self) {
        let mut training_samples = Self::default();
        let mut validation_samples = Self::default();
        for (index, sample) in self.iter().enumerate() {
            if index % VALIDATION_INTERVAL == 0 {
                validation_samples.push(sample)
            } else {
                training_samples.push(sample)
            }
        }
        (training_samples, validation_samples)
    }
}

impl Dictionaries {
    pub(super) fn new(config: &Config) -> Self {
        let share = config.bytes_of_a_node() / NODE_DIVISOR;
        let trains = config.compression_wanted() == Compression::ZstdDict && share >= BYTES_MIN;

        Self {
            bytes_max: if trains { share.min(BYTES_MAX) as usize } else { 0 },
            known: ArcSwap::default(),
            training_lock: Mutex::default(),
            training_state: Mutex::default(),
            is_collecting: AtomicBool::new(trains),
            is_training: AtomicBool::new(false),
            samples: Mutex::default(),
            sample_bytes: AtomicU64::new(0),
            offered: AtomicU64::new(0),
            sample_interval: AtomicU64::new(SAMPLE_INTERVAL_MIN),
            samples_seen: AtomicU64::new(0),
            trainings: AtomicU64::new(0),
            window: RatioWindow::default(),
        }
    }

    /// Visits its locks, except `training_lock`: a training holds that one for too long to wait for.
    pub(super) fn locks(&self, visit: &mut dyn FnMut(&RawLock)) {
        visit(raw(&self.training_state));
        visit(raw(&self.samples));
    }

    /// Resets the state in a forked child, where a training in progress no longer runs.
    pub(super) fn in_child(&self, only_thread: &OnlyThread) {
        reset_dataless(&self.training_lock, only_thread);
        self.is_training.store(false, Ordering::Relaxed);
    }

    /// The size of a dictionary in bytes; 0 when training is off.
    pub(super) const fn bytes_max(&self) -> usize {
        self.bytes_max
    }

    /// The current dictionary. It is not dropped while the caller holds this reference.
    pub(super) fn current(&self) -> Option<Arc<PreparedDictionary>> {
        self.known.load().own.last().cloned()
    }

    /// The dictionary that a value needs, from the local list or from the registry.
    pub(super) fn find(&self, id: DictionaryId, registry: &dyn DictionaryRegistry) -> Option<Arc<PreparedDictionary>> {
        self.known.load().find(id).or_else(|| self.look_up(id, registry))
    }

    /// Fetches a dictionary that another cache on the same nodes trained.
    #[cold]
    fn look_up(&self, id: DictionaryId, registry: &dyn DictionaryRegistry) -> Option<Arc<PreparedDictionary>> {
        let found = Arc::new(PreparedDictionary::new(registry.find(id)?)?);
        self.known.rcu(|known| {
            let mut known = known.without(&[id]);
            known.others.insert(0, Arc::clone(&found));
            known.others.truncate(KNOWN_MAX);
            known
        });
        Some(found)
    }

    /// Offers a value that is being written for sampling. Never blocks.
    #[inline]
    pub(super) fn offer(&self, value: &[u8]) {
        if self.is_collecting.load(Ordering::Relaxed) && SAMPLE_BYTES.contains(&value.len()) {
            self.collect(value);
        }
    }

    fn collect(&self, value: &[u8]) {
        let offered = self.offered.fetch_add(1, Ordering::Relaxed);
        if !offered.is_multiple_of(self.sample_interval.load(Ordering::Relaxed)) {
            return;
        }

        // Another thread is adding a sample, so skip this one.
        let Some(mut samples) = self.samples.try_lock() else {
            return;
        };

        if self.is_collecting.load(Ordering::Relaxed) {
            samples.push(value);
            self.samples_seen.fetch_add(1, Ordering::Relaxed);
            self.sample_bytes.store(samples.bytes.len() as u64, Ordering::Relaxed);

            let needs_more = samples.bytes.len() < self.samples_wanted();
            self.is_collecting.store(needs_more, Ordering::Relaxed);
        }
    }

    const fn samples_wanted(&self) -> usize {
        self.bytes_max * SAMPLE_BYTES_FACTOR
    }

    /// Records how well a dictionary compressed a value.
    pub(super) fn record_compression(&self, prepared: &PreparedDictionary, bytes_in: usize, bytes_out: usize) {
        let is_current = self.known.load().is_current(prepared);
        if is_current && SAMPLE_BYTES.contains(&bytes_in) {
            self.window.add(bytes_in, bytes_out);
        }
    }

    /// One step: see [`ValueCodec::train_if_due`](super::ValueCodec::train_if_due).
    pub(super) fn train_if_due(&self, registry: &dyn DictionaryRegistry, now: Instant) {
        let _guard = self.training_lock.lock();
        let mut training_state = std::mem::take(&mut *self.training_state.lock());
        self.train_with(&mut training_state, registry, now);
        *self.training_state.lock() = training_state;
    }

    fn train_with(&self, state: &mut TrainingState, registry: &dyn DictionaryRegistry, now: Instant) {
        self.claim(registry);
        self.check_ratio(state);
        self.drop_unused(state, registry, now);

        if self.sample_bytes.load(Ordering::Relaxed) < self.samples_wanted() as u64 {
            return;
        }
        if self.known.load().own.len() >= KNOWN_MAX {
            return;
        }

        let samples = std::mem::take(&mut *self.samples.lock());
        self.sample_bytes.store(0, Ordering::Relaxed);
        self.is_training.store(true, Ordering::Relaxed);
        let is_better = self.train(state, &samples, registry);
        self.is_training.store(false, Ordering::Relaxed);
        self.trainings.fetch_add(1, Ordering::Relaxed);

        if is_better {
            self.sample_interval.store(SAMPLE_INTERVAL_MIN, Ordering::Relaxed);
        } else {
            // The current dictionary is as good as it gets for now, so sample less often.
            let sample_interval = self.sample_interval.load(Ordering::Relaxed);
            self.sample_interval
                .store((sample_interval * 4).min(SAMPLE_INTERVAL_MAX), Ordering::Relaxed);
            self.is_collecting.store(self.current().is_none(), Ordering::Relaxed);
        }
        self.window.reset();
    }

    /// Adopts a dictionary from a snapshot, if this cache has trained none.
    fn claim(&self, registry: &dyn DictionaryRegistry) {
        if !self.known.load().own.is_empty() || self.bytes_max == 0 {
            return;
        }
        let Some(prepared) = registry.claim().and_then(PreparedDictionary::new) else {
            return;
        };

        self.activate(&Arc::new(prepared));
        self.is_collecting.store(false, Ordering::Relaxed);
        *self.samples.lock() = Samples::default();
        self.sample_bytes.store(0, Ordering::Relaxed);
    }

    fn activate(&self, prepared: &Arc<PreparedDictionary>) {
        self.known.rcu(|known| {
            let mut known = known.without(&[prepared.dictionary.id()]);
            known.own.push(Arc::clone(prepared));
            known
        });
    }

    /// Evaluates the current dictionary, and starts sampling if its compression ratio has dropped.
    fn check_ratio(&self, state: &mut TrainingState) {
        let Some(ratio) = self.window.ratio() else { return };
        self.window.reset();

        if state.ratio == 0.0 {
            state.ratio = ratio;
        } else if ratio < RETRAIN_THRESHOLD * state.ratio {
            // Use the current ratio as the new baseline.
            state.ratio = ratio;
            self.is_collecting.store(true, Ordering::Relaxed);
        }
    }

    /// Trains a dictionary. True if it is better, was registered with the nodes, and is now in use.
    fn train(&self, state: &mut TrainingState, samples: &Samples, registry: &dyn DictionaryRegistry) -> bool {
        let (training_samples, validation_samples) = samples.split();
        let Ok(mut bytes) =
            zstd::dict::from_continuous(&training_samples.bytes, &training_samples.sizes, self.bytes_max)
        else {
            return false;
        };
        let Some(zstd_id) = bytes.get_mut(ZSTD_ID_BYTES) else {
            return false;
        };
        zstd_id.fill(0);

        let dictionary = Dictionary::new(&bytes);
        let Some(prepared) = PreparedDictionary::new(dictionary.clone()) else {
            return false;
        };

        let packed = packed_bytes(&validation_samples, Some(&prepared));
        let packed_now = packed_bytes(&validation_samples, self.current().as_deref());
        let is_better = packed as f64 <= IMPROVEMENT_THRESHOLD * packed_now as f64;
        if !is_better || !registry.register(&dictionary) {
            return false;
        }

        state.ratio = validation_samples.bytes.len() as f64 / packed.max(1) as f64;
        self.activate(&Arc::new(prepared));
        true
    }

    /// Drops the retired dictionaries that no stored value and no put in progress needs.
    fn drop_unused(&self, state: &mut TrainingState, registry: &dyn DictionaryRegistry, now: Instant) {
        let known = self.known.load();
        // No new put gets a reference to a retired dictionary, so a count of one, the list's, means it is unused.
        let retired = known.own.split_last().map_or(&[][..], |(_, others)| others);
        let unused = retired
            .iter()
            .filter(|prepared| Arc::strong_count(prepared) == 1)
            .map(|prepared| prepared.dictionary.id());
        let mut candidates: Vec<_> = unused.chain(registry.unclaimed()).collect();

        let is_due = match &state.unneeded {
            Some((_, since)) => now.duration_since(*since) >= RESCAN_DELAY,
            None => state
                .last_scan
                .is_none_or(|last_scan| now.duration_since(last_scan) >= SCAN_INTERVAL),
        };
        if candidates.is_empty() || !is_due {
            return;
        }
        state.last_scan = Some(now);

        if let Some((unneeded, _)) = state.unneeded.take() {
            candidates.retain(|id| unneeded.contains(id));
            let dropped = registry.forget(&candidates);
            self.known.rcu(|known| known.without(&dropped));
            return;
        }

        let needed = registry.needed(&candidates);
        candidates.retain(|id| !needed.contains(id));
        if !candidates.is_empty() {
            state.unneeded = Some((candidates, now));
        }
    }

    pub(super) fn stats(&self) -> TrainingStats {
        let known = self.known.load();
        let percent = 100 * self.sample_bytes.load(Ordering::Relaxed) / (self.samples_wanted() as u64).max(1);

        TrainingStats {
            samples: self.samples_seen.load(Ordering::Relaxed),
            dictionaries: known.own.len() as u64,
            trainings: self.trainings.load(Ordering::Relaxed),
            state: match (known.own.is_empty(), self.is_collecting.load(Ordering::Relaxed)) {
                (false, true) => DictionaryState::Renewing(percent.min(100) as u8),
                (false, false) => DictionaryState::InUse,
                (true, _) if self.is_training.load(Ordering::Relaxed) => DictionaryState::Training,
                (true, _) => DictionaryState::Collecting(percent.min(100) as u8),
            },
        }
    }
}

/// The total compressed size of the samples. An incompressible sample counts with its own length.
fn packed_bytes(samples: &Samples, prepared: Option<&PreparedDictionary>) -> usize {
    let mut contexts = Contexts::default();
    let encoder = prepared.map(PreparedDictionary::encoder);

    let sizes = samples.iter().map(|sample| {
        let packed = contexts.compress_zstd(encoder, sample, sample.len());
        packed.map_or(sample.len(), <[u8]>::len)
    });
    sizes.sum()
}
