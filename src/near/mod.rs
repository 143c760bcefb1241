//! ```text
//!   a get       ->  is it here, and do the servers' changes reach us?   ->  the answer
//!                          |
//!                          +-> Begun: as it was before anybody was asked  -> servers ->  kept, unless it was changed since
//!   a change    ->  forgotten here, and what is on its way counts as read before it
//!   no word from a server for `staleness`  ->  nothing here is an answer
//! ```
//! The near cache: what a process has read from servers, and that there is nothing, in a node of ours with its exact order of
//! use.
//!
//! Promise: no answer is older than `staleness`, whatever the process, its threads and its connections do: what proves that
//! entries are right is looked at by each read, not by a thread that may sleep as well.
//!
//! It asks nobody and has no clock: `fleet/` tells it the time, what was changed, and up to when it has heard of changes.

mod meter;

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use crate::embedded::node::Node;
use crate::embedded::protocol::version_vector::Incarnation;
use crate::embedded::protocol::{Peer, Request};
use crate::model::hash::KeyHash;
use crate::model::key::Key;
use crate::model::known::Known;
use crate::model::lifetime::Lifetime;
use crate::model::value::Value;
use crate::model::version::{Kind, Timestamp, Version};
use crate::model::write::Write;
use crate::ring::partition_count;
use crate::store::Visit;
use crate::system::lock::{Mutex, RawLock, raw};
use crate::telemetry::counters::Miss;
use crate::telemetry::near::NearReport;
use meter::Meter;

pub use meter::Sample;

/// Changes of keys are counted in so many places: two keys in one place cost a fetch now and then.
const PLACES: usize = 4096;

/// One hit in so many is compared with what servers have.
const COMPARED_EVERY: u64 = 256;

/// How a near cache is made.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Settings {
    /// Bytes it may take.
    pub bytes: u64,
    /// So long an entry is kept at most, if that is said.
    pub ttl: Option<Duration>,
    /// No answer is older.
    pub staleness: Duration,
}

impl Default for Settings {
    fn default() -> Self {
        Self { bytes: 64 << 20, ttl: None, staleness: Duration::from_secs(2) }
    }
}

/// Entries of servers in this process.
pub struct Near {
    settings: Settings,
    node: Mutex<Node>,
    /// How often keys were changed, by their hash.
    changes: Box<[AtomicU32]>,
    /// How often all was forgotten.
    emptied: AtomicU32,
    /// Until then, by the clock that is given with each read, what is here is an answer.
    trusted_until_us: AtomicU64,
    /// The servers that are up, as a number, if all their changes are heard of. Else what is here is young.
    heard: Mutex<Option<u64>>,
    hits: AtomicU64,
    misses: AtomicU64,
    invalidated: AtomicU64,
    meter: Meter,
}

/// What is known here of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Here {
    /// Its value, which was lent.
    Value(Timestamp),
    /// That there is none, and why.
    Nothing(Miss),
    /// The servers are to be asked.
    Unknown,
    /// Another thread is at it, and there was to be no waiting.
    Busy,
}

/// When it was that servers began to be asked for a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FillToken {
    emptied: u32,
    changed: u32,
}

impl Near {
    /// One that has nothing, and trusts nothing yet.
    pub fn new(settings: Settings) -> Self {
        Self {
            settings,
            node: Mutex::new(empty_node(settings.bytes)),
            changes: (0..PLACES).map(|_| AtomicU32::new(0)).collect(),
            emptied: AtomicU32::new(0),
            trusted_until_us: AtomicU64::new(0),
            heard: Mutex::new(None),
            hits: AtomicU64::new(0),
            misses: AtomicU64::new(0),
            invalidated: AtomicU64::new(0),
            meter: Meter::default(),
        }
    }

    /// What it was made with.
    pub const fn settings(&self) -> &Settings {
        &self.settings
    }

    /// Whether what is here is an answer at this time.
    #[inline]
    pub fn is_trusted(&self, now_us: u64) -> bool {
        now_us < self.trusted_until_us.load(Ordering::Acquire)
    }

    /// No answer is older at this time: since then all changes were heard of.
    pub fn age_max(&self, now_us: u64) -> Duration {
        let left_us = self.trusted_until_us.load(Ordering::Acquire).saturating_sub(now_us);
        self.settings.staleness.saturating_sub(Duration::from_micros(left_us))
    }

    /// What is known of a key at this time. `now_ms` is asked for the time by which values end; with `waits`, another thread
    /// that is at it is waited for. `promote` counts it as a use.
    #[inline]
    pub fn read(
        &self,
        key: Key<'_>,
        (promote, waits): (bool, bool),
        now_us: u64,
        now_ms: impl FnOnce() -> u64,
        visit: Visit<'_>,
    ) -> Here {
        if !self.is_trusted(now_us) {
            return Here::Unknown;
        }
        let node = if waits { Some(self.node.lock()) } else { self.node.try_lock() };
        let Some(mut node) = node else { return Here::Busy };
        let read = node.get(key, promote, visit);
        drop(node);
        match read.known {
            Known::Live(version) if !version.lifetime.expires() || !version.lifetime.is_expired(now_ms()) => {
                if promote && self.hits.fetch_add(1, Ordering::Relaxed).is_multiple_of(COMPARED_EVERY) {
                    self.meter.sample(key, version, now_us);
                }
                Here::Value(version.timestamp)
            }
            Known::Marker(version) => match why(version) {
                Some(why) => {
                    if promote {
                        self.misses.fetch_add(1, Ordering::Relaxed);
                    }
                    Here::Nothing(why)
                }
                None => Here::Unknown,
            },
            _ => Here::Unknown,
        }
    }

    /// To be called before servers are asked for a key.
    pub fn begin(&self, key: Key<'_>) -> FillToken {
        FillToken {
            emptied: self.emptied.load(Ordering::SeqCst),
            changed: self.place(key.hash()).load(Ordering::SeqCst),
        }
    }

    /// Keeps the value that servers gave, unless the key was changed since they began to be asked.
    pub fn insert(&self, token: FillToken, key: Key<'_>, version: Version, value: Value<'_>, now_ms: u64) {
        let mut version = version;
        if let Some(ttl) = self.settings.ttl {
            let own = Lifetime::new(now_ms, Some(ttl));
            let ends_later = !version.lifetime.expires() || version.lifetime.expires_at_ms() > own.expires_at_ms();
            version = if ends_later { version.with_expiry(own) } else { version };
        }
        self.write(token, Write::new(key, version, Some(value)), now_ms);
    }

    /// Keeps that there is no value, and why.
    pub fn insert_miss(&self, token: FillToken, key: Key<'_>, why: Miss, now_ms: u64) {
        // What is known for a while cannot be said of a tombstone.
        if self.settings.ttl.is_none() {
            self.write(token, Write::new(key, nothing(why), None), now_ms);
        }
    }

    fn write(&self, token: FillToken, write: Write<'_>, now_ms: u64) {
        let mut node = self.node.lock();
        // Under the lock: whoever changes it from now on finds it here.
        if self.begin(write.key) != token {
            return;
        }
        node.tell_time(now_ms);
        // What is too large is not kept.
        let _ = node.answer(&Request::Write { write, force: true });
    }

    /// A key was changed, or may have been.
    pub fn invalidate(&self, key: Key<'_>) {
        self.place(key.hash()).fetch_add(1, Ordering::SeqCst);
        let was_here = self.node.lock().let_go(key);
        if was_here {
            self.invalidated.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Anything may have been changed.
    pub fn invalidate_all(&self) {
        self.emptied.fetch_add(1, Ordering::SeqCst);
        let fresh = empty_node(self.settings.bytes);
        // Its memory is given back after the lock: it may be large.
        let old = std::mem::replace(&mut *self.node.lock(), fresh);
        drop(old);
    }

    /// Says of which servers, as a number, all changes were heard, and up to when, by the clock that is given with each read;
    /// nothing if some are not heard of. Then what is here is younger than half of `staleness`: all is forgotten again and
    /// again. When it is other servers than before all is forgotten, too: one that went may have missed something just before,
    /// and nobody could tell.
    pub fn trust(&self, heard: Option<(u64, u64)>, now_us: u64) {
        let staleness_us = u64::try_from(self.settings.staleness.as_micros()).unwrap_or(u64::MAX / 2);
        let mut known = self.heard.lock();
        let servers = heard.map(|(servers, _)| servers);
        let is_news = std::mem::replace(&mut *known, servers) != servers;
        match heard {
            Some((_, heard_us)) => {
                // What came before may have been changed without a word.
                if is_news {
                    self.invalidate_all();
                }
                self.trusted_until_us.store(heard_us.saturating_add(staleness_us), Ordering::Release);
            }
            None if is_news || !self.is_trusted(now_us) => {
                self.trusted_until_us.store(0, Ordering::Release);
                self.invalidate_all();
                self.trusted_until_us.store(now_us.saturating_add(staleness_us / 2), Ordering::Release);
            }
            None => {}
        }
    }

    /// What it holds and has done.
    pub fn report(&self, now_us: u64) -> NearReport {
        let held = self.node.lock().stats();
        let get = |count: &AtomicU64| count.load(Ordering::Relaxed);
        NearReport {
            hits: get(&self.hits),
            misses: get(&self.misses),
            invalidated: get(&self.invalidated),
            emptied: self.emptied.load(Ordering::Relaxed).into(),
            keys: held.entries,
            bytes_used: held.bytes_used,
            bytes_max: self.settings.bytes,
            trusted: self.is_trusted(now_us),
            hears_all: self.heard.lock().is_some(),
            staleness: self.meter.report(),
        }
    }

    /// How stale its answers are.
    pub const fn meter(&self) -> &Meter {
        &self.meter
    }

    /// Its locks, in the order in which [`Near::trust`] takes two of them.
    pub fn locks(&self, each: &mut dyn FnMut(&RawLock)) {
        each(raw(&self.heard));
        each(raw(&self.node));
        each(self.meter.lock());
    }

    /// In a forked child, which hears of no change yet.
    pub fn in_child(&self) {
        self.trusted_until_us.store(0, Ordering::SeqCst);
        *self.heard.lock() = None;
    }

    fn place(&self, hash: KeyHash) -> &AtomicU32 {
        &self.changes[usize::from(hash.partition(PLACES as u16))]
    }
}

/// A node that holds everything alone.
fn empty_node(bytes: u64) -> Node {
    let peer = Peer { node: 0, incarnation: Incarnation::new(1, 0) };
    let partitions = partition_count(1, 1, bytes);
    let mut node = Node::new(peer, bytes, partitions);
    for partition in 0..partitions {
        // It has no one to ask, and cannot fail.
        let _ = node.answer(&Request::Hold { partition, peers: &[], maybe_stale: false, serves: true });
    }
    node
}

/// A tombstone that says why there is nothing.
fn nothing(why: Miss) -> Version {
    Version::remove(Timestamp::new(why as u64).unwrap_or_default())
}

fn why(version: Version) -> Option<Miss> {
    let number = usize::try_from(version.timestamp.get()).ok().filter(|_| version.kind() == Kind::Remove)?;
    Miss::ALL.get(number).copied()
}
