//! The code that this process runs for each memoized function, and the rule for results of other code.
//!
//! On servers, a result has a *code stamp* for its own function and for each that it has used. That is a
//! [stamp](super::tags) without a generation key: its name identifies the definition, and its timestamp is the
//! fingerprint. It matches in a process that has declared this fingerprint, or none for that definition.
//!
//! Two releases that run at once would replace each other's results at every call. So a process that finds a young
//! result of other code takes its group of keys for *contested*, and computes under marked keys for a while.
//!
//! Invariant: a mark only saves work. The stamps of a marked result are checked like any others.

use std::collections::BTreeMap;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{SystemTime, UNIX_EPOCH};

use arc_swap::ArcSwap;

use dcc_model::generation_key::{self, CODE};
use dcc_model::version::Timestamp;

/// For so long a result is young, and a group stays contested.
const CONTEST_US: u64 = 60_000_000;

/// A definition with so many versions gets them from its data, and then accepts every version.
const VERSIONS_MAX: usize = 64;

/// A declaration copies one shard.
const SHARDS: usize = 32;

#[derive(Clone, Default)]
struct Definition {
    /// The latest is last. An odd one stands for a `version`, of which a process may use several.
    fingerprints: Vec<u64>,
    declared_us: u64,
}

impl Definition {
    fn accepts(&self, fingerprint: u64) -> bool {
        self.fingerprints.contains(&fingerprint) || (fingerprint % 2 == 1 && self.fingerprints.len() >= VERSIONS_MAX)
    }
}

type Definitions = ArcSwap<BTreeMap<u64, Definition>>;

#[derive(Clone, Copy)]
struct Contest {
    mark: u64,
    until_us: u64,
}

static DEFINITIONS: LazyLock<[Definitions; SHARDS]> = LazyLock::new(Default::default);
/// By group of keys.
static CONTESTS: LazyLock<ArcSwap<BTreeMap<Vec<u8>, Contest>>> = LazyLock::new(ArcSwap::default);
/// When the last contest ends, or 0.
static CONTESTED_UNTIL_US: AtomicU64 = AtomicU64::new(0);

fn now_us() -> u64 {
    let time = SystemTime::now().duration_since(UNIX_EPOCH);
    time.map_or(0, |time| time.as_micros() as u64)
}

/// The shard of a definition, and its key there. `name`: that of its stamp, after [`CODE`].
fn place_of(name: &[u8]) -> (&'static Definitions, u64) {
    let id = xxhash_rust::xxh3::xxh3_64(name);
    (&DEFINITIONS[id as usize % SHARDS], id)
}

/// Records a code stamp of this process. Returns whether it is new, so that earlier checks are void.
pub fn declare(stamp_name: &[u8], fingerprint: u64) -> bool {
    // A reader must not be the one that initializes this: a fork could catch it there.
    LazyLock::force(&CONTESTS);
    let (shard, id) = place_of(stamp_name.strip_prefix(CODE).unwrap_or(stamp_name));
    if shard.load().get(&id).is_some_and(|known| known.accepts(fingerprint)) {
        return false;
    }

    shard.rcu(|definitions| {
        let mut definitions = BTreeMap::clone(definitions);
        let definition = definitions.entry(id).or_default();
        // Reloaded code replaces the earlier code.
        definition.fingerprints.retain(|known| (known | fingerprint) % 2 == 1);
        definition.fingerprints.push(fingerprint);
        definition.declared_us = now_us();
        definitions
    });
    true
}

/// Whether a code stamp matches. `name`: what follows [`CODE`].
pub(super) fn matches(name: &[u8], fingerprint: Timestamp) -> bool {
    let (shard, id) = place_of(name);
    shard
        .load()
        .get(&id)
        .is_none_or(|known| known.accepts(fingerprint.get()))
}

/// Notes a result with a code stamp that does not match. If it is young and was computed after this process declared its
/// own code, the other code still runs. Returns whether the key is contested.
pub fn note_conflict(key: &[u8], computed: Timestamp, stamp_name: &[u8]) -> bool {
    let (shard, id) = place_of(stamp_name.strip_prefix(CODE).unwrap_or(stamp_name));
    let definitions = shard.load();
    let Some(own) = definitions.get(&id) else { return false };

    let now_us = now_us();
    let group = generation_key::group_of(key);
    let running = CONTESTS.load().get(group).copied();
    let running = running.filter(|contest| contest.until_us > now_us);
    let is_young = computed.get() > own.declared_us.max(now_us.saturating_sub(CONTEST_US));

    if is_young && running.is_none_or(|contest| contest.until_us < now_us + CONTEST_US / 2) {
        let own_mark = own.fingerprints.last().copied().unwrap_or_default();
        let contest = Contest {
            mark: running.map_or(own_mark, |contest| contest.mark),
            until_us: now_us + CONTEST_US,
        };
        CONTESTS.rcu(|contests| {
            let mut contests = BTreeMap::clone(contests);
            contests.retain(|_, contest| contest.until_us > now_us);
            contests.insert(group.to_vec(), contest);
            contests
        });
        CONTESTED_UNTIL_US.store(contest.until_us, Relaxed);
    }
    is_young || running.is_some()
}

/// The mark under which to compute a key, if its group is contested.
#[inline]
pub fn mark_of(key: &[u8]) -> Option<u64> {
    let last_us = CONTESTED_UNTIL_US.load(Relaxed);
    if last_us == 0 {
        return None;
    }

    let now_us = now_us();
    if now_us >= last_us {
        _ = CONTESTED_UNTIL_US.compare_exchange(last_us, 0, Relaxed, Relaxed);
    }
    let contest = *CONTESTS.load().get(generation_key::group_of(key))?;
    (now_us < contest.until_us).then_some(contest.mark)
}
