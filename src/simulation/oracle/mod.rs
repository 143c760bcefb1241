//! The oracle for in-process nodes: it knows the whole history, and checks the invariants of `src/embedded/rules.md`.
//! ```text
//!   every write that was ever accepted          everything that each incarnation of each node ever held
//!                  \                                   /
//!                   after every event: did a version go back?  was anything invented?
//!                   after the last fault: same version vectors, same values, the newest that any running node knew
//! ```

mod verdict;
mod watch;

use std::cmp::Ordering;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{self, AtomicBool};

use hashbrown::HashTable;

use dcc_core::model::hash::KeyHash;
use dcc_core::model::ids::PartitionId;
use dcc_core::model::known::{Known, Read};
use dcc_core::model::version::{Kind, Timestamp, Version};
use dcc_embedded::node::Node;
use dcc_embedded::protocol::Peer;
use dcc_embedded::protocol::version_vector::{Dot, Incarnation};

/// A violated invariant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation {
    /// Its name: `I1` to `I21` for in-process nodes, or one such as `F1` for a fleet.
    pub invariant: &'static str,
    /// When, in virtual microseconds.
    pub at_us: u64,
    /// What the oracle observed.
    pub what: String,
}

impl Violation {
    /// Runs `run`, and turns a panic, such as a failed assertion, into a violation.
    ///
    /// # Errors
    /// The panic.
    pub fn or_panic<T>(run: impl FnOnce() -> T) -> Result<T, Self> {
        catch_unwind(AssertUnwindSafe(run)).map_err(|panic| {
            let text = panic.downcast_ref::<String>().cloned();
            let what = text.or_else(|| panic.downcast_ref::<&str>().map(|text| (*text).to_owned()));
            Self {
                invariant: "a panic",
                at_us: 0,
                what: what.unwrap_or_default(),
            }
        })
    }
}

impl std::fmt::Display for Violation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(
            f,
            "{} broken at {:.6} s: {}",
            self.invariant,
            self.at_us as f64 / 1e6,
            self.what
        )
    }
}

/// A key's index in one simulation.
pub type KeyNumber = usize;

/// The versions of each key that one incarnation of a node has known.
#[derive(Clone, Debug, Default)]
struct Life {
    known: Vec<Option<Version>>,
    /// Every version that it ever held.
    ever: Vec<Vec<Version>>,
    live: Vec<Option<Version>>,
    marked: Vec<Option<Version>>,
    /// The values of `live` and `marked` at the previous observation.
    was_live: Vec<Option<Version>>,
    was_marked: Vec<Option<Version>>,
    /// The dot under which it last held each key.
    dots: Vec<Option<Dot>>,
    /// The highest lost watermark that each partition ever had.
    lost_watermarks: Vec<Option<Timestamp>>,
    evictions: u64,
    all_evictions: u64,
    repaired: u64,
    expired: u64,
    /// The count of entries that it evicted or refused, and of markers that it lost.
    fallen: u64,
    is_over: bool,
}

/// An acknowledged write, and the incarnations that held it then.
struct Acknowledged {
    key: KeyNumber,
    version: Version,
    witnesses: Vec<Incarnation>,
}

/// The kind of event that a node handled, which decides whether it may evict.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// A user's write, which may evict.
    Write,
    /// Many writes at once, whose intermediate states were not observed.
    Writes,
    /// An ownership change, which may make a node evict to make room for version vectors.
    Change,
    /// Anything else, which may evict only for an item that it delivers.
    Repair,
}

/// How much of a node to inspect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Where {
    /// All of it.
    All,
    /// Only these partitions can have changed. The whole node is still inspected after an eviction or an expiry.
    Condition(Vec<PartitionId>),
}

/// The tolerance for rounding: clocks count milliseconds, and a TTL is rounded up to one.
const CLOCK_US: u64 = 2_000;

/// The history of a run.
#[derive(Default)]
pub struct Oracle {
    /// Set to cancel the run.
    is_over: Arc<AtomicBool>,
    names: HashTable<(u64, KeyNumber)>,
    keys: Vec<Vec<u8>>,
    hashes: Vec<KeyHash>,
    /// The keys of each partition.
    keys_of: Vec<Vec<KeyNumber>>,
    /// Versions of each key that were ever written, with their dots.
    issued: Vec<Vec<(Version, Option<Dot>)>>,
    /// The expiry times of the versions that have one, in virtual microseconds.
    ends: Vec<Vec<(Version, u64)>>,
    /// The maximum clock skew.
    skew_us: u64,
    /// Keys with a write accepted below a version that all reachable nodes had evicted. Such a write counts as new.
    late: Vec<bool>,
    /// Keys with a value that was evicted on some node, or did not fit.
    evicted: Vec<bool>,
    lives: Vec<Life>,
    acknowledged: Vec<Acknowledged>,
    /// The newest acknowledged version of each key.
    promised: Vec<Option<Version>>,
    /// No failures: nodes join and leave only as planned, and each write waits for every owner.
    is_planned: bool,
    now_us: u64,
    /// Some incarnation of some node ran out of room.
    something_fell_out: bool,
    violation: Option<Violation>,
}

/// A hash of the last eight bytes: short keys of one length are equal if it is.
fn tail(key: &[u8]) -> u64 {
    let word = key.iter().fold(0, |word, &byte| word << 8 | u64::from(byte));
    word.wrapping_mul(0x9E37_79B9_7F4A_7C15).rotate_left(29)
}

impl Oracle {
    /// An oracle for a cluster with this many partitions.
    pub fn new(partitions: u16) -> Self {
        Self {
            keys_of: vec![Vec::new(); usize::from(partitions)],
            ..Self::default()
        }
    }

    /// Sets the cancellation flag. Once it is true, checking stops and the result is meaningless.
    pub fn end_when(&mut self, is_over: &Arc<AtomicBool>) {
        self.is_over = Arc::clone(is_over);
    }

    /// Whether the run was cancelled. If so, it records a violation, which stops the run.
    pub fn is_over(&mut self) -> bool {
        let is_over = self.is_over.load(atomic::Ordering::Relaxed);
        if is_over {
            self.fail("none", || "it was told to end".to_owned());
        }
        is_over
    }

    /// A key's index, assigned on first use.
    pub fn number(&mut self, key: &[u8]) -> KeyNumber {
        let tail = tail(key);
        let is_it = |known: &[u8]| known.len() == key.len() && (key.len() <= 8 || known == key);
        if let Some(&(_, number)) = self
            .names
            .find(tail, |&(of, number)| of == tail && is_it(&self.keys[number]))
        {
            return number;
        }
        let number = self.keys.len();
        self.keys.push(key.to_vec());
        let hash = KeyHash::of(key);
        self.hashes.push(hash);
        let partition = hash.partition(self.keys_of.len() as u16);
        self.keys_of[usize::from(partition)].push(number);
        self.issued.push(Vec::new());
        self.ends.push(Vec::new());
        self.late.push(false);
        self.promised.push(None);
        self.evicted.push(false);
        self.names.insert_unique(tail, (tail, number), |&(tail, _)| tail);
        number
    }

    /// Sets the current virtual time.
    pub const fn set_now(&mut self, now_us: u64) {
        self.now_us = now_us;
    }

    /// Sets the maximum clock skew.
    pub const fn set_skew_ms(&mut self, skew_ms: u64) {
        self.skew_us = skew_ms * 1000;
    }

    /// Declares that nothing fails: nodes join and leave only as planned, and each write waits for every owner.
    pub const fn expect_no_failure(&mut self) {
        self.is_planned = true;
    }

    /// The newest acknowledged version of a key. A call that begins now must not return an older one.
    pub fn promised(&self, key: KeyNumber) -> Option<Version> {
        self.promised[key]
    }

    /// Checks a finished call against `promised`, from when it began. `found` is the version read or acknowledged.
    pub fn keeps_promise(&mut self, key: KeyNumber, promised: Option<Version>, found: Option<Version>, is_read: bool) {
        let Some(promised) = promised.filter(|_| self.is_planned && !self.something_fell_out) else {
            return;
        };
        // An expired version may be dropped, and then an older version counts as a new write.
        let issued = || self.issued[key].iter().map(|(version, _)| *version);
        let may_be_gone = |version: Version| version.kind() == Kind::Remove || self.may_have_ended(key, version);
        if self.late[key] && is_read || self.evicted[key] || issued().any(|version| self.may_have_ended(key, version)) {
            return;
        }
        let is_missing = found.is_none() && !issued().any(|version| version >= promised && may_be_gone(version));
        if is_missing || found.is_some_and(|found| found < promised) {
            let what = if is_read { "read" } else { "write" };
            self.fail("I20", || {
                format!(
                    "a {what} of key {key} gave {found:?}, which had {promised:?} before it began, and nothing failed"
                )
            });
        }
    }

    /// A version's expiry time, in virtual microseconds. By a node's clock it may be a little earlier or later.
    fn ends_us(&self, key: KeyNumber, version: Version) -> Option<u64> {
        self.ends[key]
            .iter()
            .find(|(known, _)| *known == version)
            .map(|(_, ends_us)| *ends_us)
    }

    /// Whether a version may have expired by some node's clock.
    fn may_have_ended(&self, key: KeyNumber, version: Version) -> bool {
        self.ends_us(key, version)
            .is_some_and(|ends_us| ends_us <= self.now_us + self.skew_us + CLOCK_US)
    }

    /// The first violated invariant.
    pub const fn violation(&self) -> Option<&Violation> {
        self.violation.as_ref()
    }

    /// The keys seen so far.
    pub fn keys(&self) -> &[Vec<u8>] {
        &self.keys
    }

    /// Whether a write of this key was accepted below a version that all nodes had evicted.
    pub fn is_late(&self, key: KeyNumber) -> bool {
        self.late[key]
    }

    /// Records a violation, unless there is an earlier one.
    pub fn fail(&mut self, invariant: &'static str, what: impl FnOnce() -> String) {
        if self.violation.is_none() {
            self.violation = Some(Violation {
                invariant,
                at_us: self.now_us,
                what: what(),
            });
        }
    }

    /// Records the start of a write that expires at `ends_us`, in virtual time.
    pub fn issue(&mut self, key: KeyNumber, version: Version, ends_us: Option<u64>) {
        // An independent copy of the version order: with shared code, the nodes and the oracle would be wrong together.
        let rank = |version: Version| {
            let lifetime = version.lifetime;
            let decided = (lifetime.shortened(), lifetime.expires_at_ms());
            (
                version.timestamp.get(),
                version.kind() == Kind::Remove,
                decided,
                version.digest,
            )
        };
        if let Some((other, _)) = self.issued[key]
            .iter()
            .find(|(other, _)| rank(*other).cmp(&rank(version)) != other.cmp(&version))
        {
            let other = *other;
            self.fail("I2", || {
                format!("{other:?} and {version:?} of key {key} are in the wrong order")
            });
        }
        self.issued[key].push((version, None));
        self.ends[key].extend(ends_us.map(|ends_us| (version, ends_us)));
    }

    /// Whether a version was ever written.
    pub fn is_issued(&self, key: KeyNumber, version: Version) -> bool {
        self.issued[key].iter().any(|(issued, _)| *issued == version)
    }

    /// Records that a write restarted with the same expiry time, marked as set later.
    pub fn issue_again(&mut self, key: KeyNumber, before: Version, version: Version) {
        if !version.is_same_value(before) || version.lifetime.expires_at_ms() != before.lifetime.expires_at_ms() {
            self.fail("I3", || {
                format!("a write of {before:?} of key {key} became one of {version:?}")
            });
        }
        self.issue(key, version, self.ends_us(key, before));
    }

    /// Records that a coordinator accepted a write under a dot. The write is late if the coordinator has seen the dot
    /// of a newer one, which it must have evicted, or if it is not synced and so cannot know.
    pub fn accepted(&mut self, key: KeyNumber, version: Version, dot: Dot, by: &Node) {
        let newer = |&&(known, _): &&(Version, Option<Dot>)| known > version;
        let partition = self.hashes[key].partition(by.partitions_in_all());
        let (vector, synced) = by
            .vector(partition)
            .map_or((None, false), |(vector, synced)| (Some(vector), synced));
        let forgotten = |&(_, known): &(Version, Option<Dot>)| {
            known.is_some_and(|known| !synced || vector.is_some_and(|vector| vector.has(known)))
        };
        let life = self.life(by.peer().incarnation);
        let known = life.known.get(key).copied().flatten();
        // The state at the last observation, before this write.
        let held = [&life.live, &life.marked]
            .map(|held| held.get(key).copied().flatten())
            .into_iter()
            .max()
            .flatten();
        if held > Some(version) {
            let peer = by.peer();
            self.fail("I4", || {
                format!("{peer:?} accepted {version:?} of key {key} while it held {held:?}")
            });
        }
        if known > Some(version) || self.issued[key].iter().filter(newer).any(forgotten) {
            self.late[key] = true;
        }
        self.issued[key].push((version, Some(dot)));
    }

    /// Checks a write that a node rejected as superseded by `by`. At equal timestamps, a version that expires earlier
    /// is no valid reason: it may have expired already, and then neither would be readable.
    pub fn superseded(&mut self, key: KeyNumber, version: Version, by: Option<Version>) {
        let is_reason = by.is_some_and(|by| match by.timestamp.cmp(&version.timestamp) {
            Ordering::Less => false,
            Ordering::Equal => {
                by.kind() == Kind::Remove || by.lifetime.expires_at_ms() >= version.lifetime.expires_at_ms()
            }
            Ordering::Greater => true,
        });
        if !is_reason {
            self.fail("I19", || {
                format!("a write of {version:?} of key {key} was refused because of {by:?}")
            });
        }
    }

    /// The partition of a key.
    pub fn partition(&self, key: KeyNumber, partitions: u16) -> u16 {
        self.hashes[key].partition(partitions)
    }

    /// Whether a node has had this version or a newer one, or has seen its dot.
    pub fn has_seen(&self, key: KeyNumber, version: Version, node: &Node) -> bool {
        let vector = node
            .vector(self.partition(key, node.partitions_in_all()))
            .map(|(vector, _)| vector);
        let seen = |&(issued, dot): &(Version, Option<Dot>)| {
            issued >= version && dot.is_some_and(|dot| vector.is_some_and(|vector| vector.has(dot)))
        };
        let known = self.life(node.peer().incarnation).known.get(key).copied().flatten();
        vector.is_some() && (known >= Some(version) || self.issued[key].iter().any(seen))
    }

    /// Records that a write was acknowledged.
    pub fn acknowledge(&mut self, key: KeyNumber, version: Version, holders: impl Iterator<Item = Peer>) {
        let has = |peer: &Peer| self.life(peer.incarnation).known.get(key).copied().flatten() >= Some(version);
        let witnesses = holders.filter(has).map(|peer| peer.incarnation).collect();
        self.promised[key] = self.promised[key].max(Some(version));
        self.acknowledged.push(Acknowledged {
            key,
            version,
            witnesses,
        });
    }

    /// Checks a read's version against `heard`, the replies of the owners that it asked.
    pub fn read_heard(&mut self, key: KeyNumber, version: Version, heard: &[Read]) {
        let has_authority = heard.iter().any(|read| read.synced);
        let newer = heard.iter().find(|read| match read.known {
            Known::Marker(known) => known > version,
            Known::Live(known) => known > version && (read.synced || !has_authority),
            Known::Nothing => false,
        });
        if let Some(newer) = newer {
            self.fail("I5", || {
                format!("a read of key {key} gave {version:?} though an owner answered {newer:?}")
            });
        }
        if has_authority
            && !heard
                .iter()
                .any(|read| read.synced && read.known == Known::Live(version))
        {
            self.fail("I5", || {
                format!("a read of key {key} gave {version:?} of an owner that is not synced: {heard:?}")
            });
        }
    }

    /// Checks a read's version, which it received at `heard_us`.
    pub fn read(&mut self, key: KeyNumber, version: Version, value_is_right: bool, heard_us: u64) {
        let ends_us = self
            .ends_us(key, version)
            .map(|ends_us| ends_us + self.skew_us + CLOCK_US);
        if let Some(ends_us) = ends_us.filter(|&ends_us| ends_us <= heard_us) {
            self.fail("I18", || {
                format!("a read of key {key} gave {version:?} at {heard_us}, which ended at {ends_us}")
            });
        }
        if !value_is_right || !self.is_issued(key, version) {
            self.fail("I3", || {
                format!("a read of key {key} gave {version:?}, which was never put so")
            });
        }
    }

    fn life(&self, incarnation: Incarnation) -> &Life {
        static NEW: Life = Life {
            known: Vec::new(),
            ever: Vec::new(),
            live: Vec::new(),
            marked: Vec::new(),
            was_live: Vec::new(),
            was_marked: Vec::new(),
            dots: Vec::new(),
            lost_watermarks: Vec::new(),
            evictions: 0,
            all_evictions: 0,
            repaired: 0,
            expired: 0,
            fallen: 0,
            is_over: false,
        };
        self.lives.get(incarnation.number() as usize).unwrap_or(&NEW)
    }

    /// Checks a record of a snapshot whose save began at `began_us`. `digest` is its value's digest.
    pub fn saved(&mut self, key: KeyNumber, version: Version, digest: Option<u64>, began_us: u64) {
        let is_right = match digest {
            Some(digest) => version.is_same_value(Version::put(version.timestamp, digest)),
            None => version.kind() == Kind::Remove,
        };
        if !is_right || !self.is_issued(key, version) {
            self.fail("I3", || {
                format!("a snapshot has {version:?} of key {key}, which was never written so")
            });
        }
        if self
            .ends_us(key, version)
            .is_some_and(|ends_us| ends_us + self.skew_us + CLOCK_US <= began_us)
        {
            self.fail("I18", || {
                format!("a snapshot begun at {began_us} has {version:?} of key {key}, which had ended")
            });
        }
    }

    /// Whether a value on some node must survive, as it is or in a newer version, if no node fails.
    pub fn is_to_be_kept(&self, key: KeyNumber, version: Version) -> bool {
        let mut issued = self.issued[key].iter().map(|(version, _)| *version);
        !self.late[key]
            && !self.evicted[key]
            && !issued.any(|issued| issued >= version && self.may_have_ended(key, issued))
    }

    /// Allows a write of this version to be accepted below a newer one, which all nodes may have evicted.
    pub fn is_late_from_now_on(&mut self, key: KeyNumber, version: Version) {
        self.late[key] |= self.issued[key].iter().any(|(issued, _)| *issued > version);
    }

    /// Records the end of an incarnation.
    pub fn end(&mut self, life: Incarnation) {
        if let Some(life) = self.lives.get_mut(life.number() as usize) {
            life.is_over = true;
        }
    }
}
