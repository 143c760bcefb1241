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

use crate::system::lock::OnlyThread;
use crate::system::lock::{Mutex, RawLock, raw, renew_turn};
use arc_swap::ArcSwap;
use zstd::zstd_safe::{CDict, DDict};

use super::codec::{Contexts, LEVEL};
use crate::model::config::{Compression, Config};
use crate::model::dictionary::{DICTIONARY_BYTES_MAX, Dictionary, DictionaryId, Library};
use crate::telemetry::stats::DictionaryState;

/// A dictionary takes a 64th of a node, within these bounds. A smaller one captures too little, and a larger one gains
/// little (the ratio is 2.8 with 16 KiB, and 2.9 with 32 KiB).
const NODE_PART: u64 = 64;
const BYTES_MIN: u64 = 1024;
const BYTES_MAX: u64 = DICTIONARY_BYTES_MAX as u64;

/// The most dictionaries kept, both of those trained here and of those trained elsewhere. Four take a sixteenth of a
/// node.
const KNOWN_MAX: usize = 4;

/// The sizes of values that are sampled. Longer ones compress well without a dictionary.
const SAMPLE_BYTES: std::ops::RangeInclusive<usize> = 64..=8 * 1024;

/// The sample bytes for one training, as a multiple of the dictionary's size. Twice as many gain only 1 %.
const SAMPLES_TIMES: usize = 32;

/// One value in this many is sampled, so that the samples span some time. Each training without a gain makes sampling
/// rarer.
const EVERY_MIN: u64 = 4;
const EVERY_MAX: u64 = 4096;

/// One sample in this many is held out, to validate the dictionary.
const JUDGES: usize = 4;

/// A new dictionary must compress the held-out samples to less than this fraction of their previous size.
const BETTER: f64 = 0.95;

/// A dictionary is retrained when its compression ratio, measured over `WINDOW` values, drops to this fraction of the
/// initial one.
const DECAYED: f64 = 0.8;
const WINDOW: u64 = 2000;

/// The time between scans for values that need a dictionary. It is dropped when two consecutive scans find none: a
/// value that was in flight between two nodes has arrived by then.
const LOOK_INTERVAL: Duration = Duration::from_secs(30);
const LOOKS_APART: Duration = Duration::from_secs(1);

/// The bytes of Zstandard's own dictionary id. They are zeroed so that frames omit it: each value has our id.
const ZSTD_NUMBER: std::ops::Range<usize> = 4..8;

/// A dictionary, ready for use.
pub(super) struct Prepared {
    dictionary: Dictionary,
    encoder: CDict<'static>,
    decoder: DDict<'static>,
}

impl Prepared {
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
struct Shelf {
    /// Trained here, oldest first: the last is in use.
    own: Vec<Arc<Prepared>>,
    /// Trained by other caches, and seen in values. One that is missing here is looked up again.
    others: Vec<Arc<Prepared>>,
}

impl Shelf {
    fn without(&self, ids: &[DictionaryId]) -> Self {
        let is_another = |known: &&Arc<Prepared>| !ids.contains(&known.dictionary.id());
        let of = |known: &[Arc<Prepared>]| known.iter().filter(is_another).cloned().collect();
        Self {
            own: of(&self.own),
            others: of(&self.others),
        }
    }
}

/// Training statistics.
pub(super) struct Learned {
    pub(super) samples: u64,
    pub(super) dictionaries: u64,
    pub(super) trainings: u64,
    pub(super) state: DictionaryState,
}

/// The dictionaries of a cache.
pub(super) struct Dictionaries {
    bytes_max: usize,
    shelf: ArcSwap<Shelf>,
    /// Serializes training steps.
    turn: Mutex<()>,
    /// The state kept between two training steps.
    studies: Mutex<TrainingState>,
    collecting: AtomicBool,
    training: AtomicBool,
    samples: Mutex<Samples>,
    sample_bytes: AtomicU64,
    offered: AtomicU64,
    every: AtomicU64,
    samples_seen: AtomicU64,
    trainings: AtomicU64,
    /// The count, input bytes and output bytes of values since the current dictionary was last evaluated.
    window: [AtomicU64; 3],
}

#[derive(Default)]
struct TrainingState {
    /// The current dictionary's initial compression ratio; 0 if it is not known yet.
    ratio: f64,
    looked: Option<Instant>,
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

    fn each(&self) -> impl Iterator<Item = &[u8]> {
        let mut start = 0;
        self.sizes.iter().map(move |size| {
            start += size;
            &self.bytes[start - size..start]
        })
    }

    /// Splits the samples into a training set and a validation set.
    fn split(&self) -> (Self, Self) {
        let mut pupils = Self::default();
        let mut judges = Self::default();
        for (at, sample) in self.each().enumerate() {
            if at % JUDGES == 0 {
                judges.push(sample)
            } else {
                pupils.push(sample)
            }
        }
        (pupils, judges)
    }
}

impl Dictionaries {
    pub(super) fn new(config: &Config) -> Self {
        let share = config.bytes_of_a_node() / NODE_PART;
        let trains = config.compression_wanted() == Compression::ZstdDict && share >= BYTES_MIN;
        Self {
            bytes_max: if trains { share.min(BYTES_MAX) as usize } else { 0 },
            shelf: ArcSwap::default(),
            turn: Mutex::default(),
            studies: Mutex::default(),
            collecting: AtomicBool::new(trains),
            training: AtomicBool::new(false),
            samples: Mutex::default(),
            sample_bytes: AtomicU64::new(0),
            offered: AtomicU64::new(0),
            every: AtomicU64::new(EVERY_MIN),
            samples_seen: AtomicU64::new(0),
            trainings: AtomicU64::new(0),
            window: Default::default(),
        }
    }

    /// Visits its locks, except `turn`: a training holds that one for too long to wait for.
    pub(super) fn locks(&self, each: &mut dyn FnMut(&RawLock)) {
        each(raw(&self.studies));
        each(raw(&self.samples));
    }

    /// Resets the state in a forked child, where a training in progress no longer runs.
    pub(super) fn in_child(&self, alone: &OnlyThread) {
        renew_turn(&self.turn, alone);
        self.training.store(false, Ordering::Relaxed);
    }

    /// The size of a dictionary in bytes; 0 when training is off.
    pub(super) const fn bytes_max(&self) -> usize {
        self.bytes_max
    }

    /// The current dictionary. It is not dropped while the caller holds this reference.
    pub(super) fn current(&self) -> Option<Arc<Prepared>> {
        self.shelf.load().own.last().cloned()
    }

    /// The dictionary that a value needs, from the local list or from the library.
    pub(super) fn find(&self, id: DictionaryId, library: &dyn Library) -> Option<Arc<Prepared>> {
        let known = |shelf: &Shelf| {
            shelf
                .own
                .iter()
                .chain(&shelf.others)
                .find(|known| known.dictionary.id() == id)
                .cloned()
        };
        known(&self.shelf.load()).or_else(|| self.look_up(id, library))
    }

    /// Fetches a dictionary that another cache on the same nodes trained.
    #[cold]
    fn look_up(&self, id: DictionaryId, library: &dyn Library) -> Option<Arc<Prepared>> {
        let found = Arc::new(Prepared::new(library.find(id)?)?);
        self.shelf.rcu(|shelf| {
            let mut shelf = shelf.without(&[id]);
            shelf.others.insert(0, Arc::clone(&found));
            shelf.others.truncate(KNOWN_MAX);
            shelf
        });
        Some(found)
    }

    /// Offers a value that is being written for sampling. Never blocks.
    #[inline]
    pub(super) fn offer(&self, value: &[u8]) {
        if self.collecting.load(Ordering::Relaxed) && SAMPLE_BYTES.contains(&value.len()) {
            self.collect(value);
        }
    }

    fn collect(&self, value: &[u8]) {
        if !self
            .offered
            .fetch_add(1, Ordering::Relaxed)
            .is_multiple_of(self.every.load(Ordering::Relaxed))
        {
            return;
        }
        // Another thread is adding a sample, so skip this one.
        let Some(mut samples) = self.samples.try_lock() else {
            return;
        };
        if self.collecting.load(Ordering::Relaxed) {
            samples.push(value);
            self.samples_seen.fetch_add(1, Ordering::Relaxed);
            self.sample_bytes.store(samples.bytes.len() as u64, Ordering::Relaxed);
            self.collecting
                .store(samples.bytes.len() < self.samples_wanted(), Ordering::Relaxed);
        }
    }

    const fn samples_wanted(&self) -> usize {
        self.bytes_max * SAMPLES_TIMES
    }

    /// Records how well a dictionary compressed a value.
    pub(super) fn note(&self, prepared: &Prepared, bytes_in: usize, bytes_out: usize) {
        let is_current = self
            .shelf
            .load()
            .own
            .last()
            .is_some_and(|last| std::ptr::eq(&raw const **last, prepared));
        if is_current && SAMPLE_BYTES.contains(&bytes_in) {
            for (sum, more) in self.window.iter().zip([1, bytes_in as u64, bytes_out as u64]) {
                sum.fetch_add(more, Ordering::Relaxed);
            }
        }
    }

    /// One step: see [`ValueCodec::train_if_due`](super::ValueCodec::train_if_due).
    pub(super) fn train_if_due(&self, library: &dyn Library, now: Instant) {
        let _turn = self.turn.lock();
        let mut studies = std::mem::take(&mut *self.studies.lock());
        self.train_with(&mut studies, library, now);
        *self.studies.lock() = studies;
    }

    fn train_with(&self, studies: &mut TrainingState, library: &dyn Library, now: Instant) {
        self.claim(library);
        self.judge(studies);
        self.give_up(studies, library, now);
        if self.sample_bytes.load(Ordering::Relaxed) < self.samples_wanted() as u64 {
            return;
        }
        if self.shelf.load().own.len() >= KNOWN_MAX {
            return;
        }
        let samples = std::mem::take(&mut *self.samples.lock());
        self.sample_bytes.store(0, Ordering::Relaxed);
        self.training.store(true, Ordering::Relaxed);
        let is_better = self.train(studies, &samples, library);
        self.training.store(false, Ordering::Relaxed);
        self.trainings.fetch_add(1, Ordering::Relaxed);
        if is_better {
            self.every.store(EVERY_MIN, Ordering::Relaxed);
        } else {
            // The current dictionary is as good as it gets for now, so sample less often.
            let every = self.every.load(Ordering::Relaxed);
            self.every.store((every * 4).min(EVERY_MAX), Ordering::Relaxed);
            self.collecting.store(self.current().is_none(), Ordering::Relaxed);
        }
        self.window.iter().for_each(|sum| sum.store(0, Ordering::Relaxed));
    }

    /// Adopts a dictionary from a snapshot, if this cache has trained none.
    fn claim(&self, library: &dyn Library) {
        if !self.shelf.load().own.is_empty() || self.bytes_max == 0 {
            return;
        }
        let Some(prepared) = library.claim().and_then(Prepared::new) else {
            return;
        };
        self.take_into_use(&Arc::new(prepared));
        self.collecting.store(false, Ordering::Relaxed);
        *self.samples.lock() = Samples::default();
        self.sample_bytes.store(0, Ordering::Relaxed);
    }

    fn take_into_use(&self, prepared: &Arc<Prepared>) {
        self.shelf.rcu(|shelf| {
            let mut shelf = shelf.without(&[prepared.dictionary.id()]);
            shelf.own.push(Arc::clone(prepared));
            shelf
        });
    }

    /// Evaluates the current dictionary, and starts sampling if its compression ratio has dropped.
    fn judge(&self, studies: &mut TrainingState) {
        let [values, bytes_in, bytes_out] = [0, 1, 2].map(|at: usize| self.window[at].load(Ordering::Relaxed));
        if values < WINDOW {
            return;
        }
        self.window.iter().for_each(|sum| sum.store(0, Ordering::Relaxed));
        let ratio = bytes_in as f64 / bytes_out.max(1) as f64;
        if studies.ratio == 0.0 {
            studies.ratio = ratio;
        } else if ratio < DECAYED * studies.ratio {
            // Use the current ratio as the new baseline.
            studies.ratio = ratio;
            self.collecting.store(true, Ordering::Relaxed);
        }
    }

    /// Trains a dictionary. True if it is better, was registered with the nodes, and is now in use.
    fn train(&self, studies: &mut TrainingState, samples: &Samples, library: &dyn Library) -> bool {
        let (pupils, judges) = samples.split();
        let Ok(mut bytes) = zstd::dict::from_continuous(&pupils.bytes, &pupils.sizes, self.bytes_max) else {
            return false;
        };
        let Some(number) = bytes.get_mut(ZSTD_NUMBER) else {
            return false;
        };
        number.fill(0);
        let dictionary = Dictionary::new(&bytes);
        let Some(prepared) = Prepared::new(dictionary.clone()) else {
            return false;
        };
        let packed = packed_bytes(&judges, Some(&prepared));
        if packed as f64 > BETTER * packed_bytes(&judges, self.current().as_deref()) as f64
            || !library.register(&dictionary)
        {
            return false;
        }
        studies.ratio = judges.bytes.len() as f64 / packed.max(1) as f64;
        self.take_into_use(&Arc::new(prepared));
        true
    }

    /// Drops the retired dictionaries that no stored value and no put in progress needs.
    fn give_up(&self, studies: &mut TrainingState, library: &dyn Library, now: Instant) {
        let shelf = self.shelf.load();
        // No new put gets a reference to a retired dictionary, so a count of one, the shelf's, means it is unused.
        let own = shelf.own.split_last().map_or(&[][..], |(_, others)| others);
        let own = own
            .iter()
            .filter(|known| Arc::strong_count(known) == 1)
            .map(|known| known.dictionary.id());
        let mut candidates: Vec<_> = own.chain(library.unclaimed()).collect();
        let is_due = match &studies.unneeded {
            Some((_, since)) => now.duration_since(*since) >= LOOKS_APART,
            None => studies
                .looked
                .is_none_or(|looked| now.duration_since(looked) >= LOOK_INTERVAL),
        };
        if candidates.is_empty() || !is_due {
            return;
        }
        studies.looked = Some(now);
        if let Some((unneeded, _)) = studies.unneeded.take() {
            candidates.retain(|id| unneeded.contains(id));
            let forgotten = library.forget(&candidates);
            self.shelf.rcu(|shelf| shelf.without(&forgotten));
            return;
        }
        let needed = library.needed(&candidates);
        candidates.retain(|id| !needed.contains(id));
        if !candidates.is_empty() {
            studies.unneeded = Some((candidates, now));
        }
    }

    pub(super) fn stats(&self) -> Learned {
        let shelf = self.shelf.load();
        let percent = 100 * self.sample_bytes.load(Ordering::Relaxed) / (self.samples_wanted() as u64).max(1);
        Learned {
            samples: self.samples_seen.load(Ordering::Relaxed),
            dictionaries: shelf.own.len() as u64,
            trainings: self.trainings.load(Ordering::Relaxed),
            state: match (shelf.own.is_empty(), self.collecting.load(Ordering::Relaxed)) {
                (false, true) => DictionaryState::Renewing(percent.min(100) as u8),
                (false, false) => DictionaryState::InUse,
                (true, _) if self.training.load(Ordering::Relaxed) => DictionaryState::Training,
                (true, _) => DictionaryState::Collecting(percent.min(100) as u8),
            },
        }
    }
}

/// The total compressed size of the samples. An incompressible sample counts with its own length.
fn packed_bytes(samples: &Samples, prepared: Option<&Prepared>) -> usize {
    let mut contexts = Contexts::default();
    let encoder = prepared.map(Prepared::encoder);
    samples
        .each()
        .map(|sample| {
            contexts
                .zstd(encoder, sample, sample.len())
                .map_or(sample.len(), <[u8]>::len)
        })
        .sum()
}
