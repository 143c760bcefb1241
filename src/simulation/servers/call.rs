//! The calls of a simulated application, and what the oracles are told about them.

use std::ops::Range;

use super::decisions::Decision;
use dcc_core::store::guarded_set::Deletion;
use dcc_embedded::runtime::simulated::Rng;
use dcc_model::config::Quorum;
use dcc_model::version::Version;

/// The generation key of the tag that all tagged values have. A put of it invalidates the tag.
pub(super) const GENERATION_KEY: &[u8] = b"dcc:tag:tag";

/// Longer than any clock is wrong.
pub(super) const GENERATION_TTL_MS: u64 = 36_000_000;

/// How the keys start that fresh requests read.
pub(super) const REQUEST_KEY_PREFIX: &str = "page ";

/// How the keys of rows with the caller's timestamps start.
pub(super) const DATED_KEY_PREFIX: &str = "dated ";

/// Years before and after the simulated time.
const PAST_US: u64 = 1_700_000_000_000_000;
const FUTURE_US: u64 = 1_900_000_000_000_000;

/// A key's first timestamp: a version, a past time in three units, a future time, or an id.
const FIRST_TIMESTAMPS: &[u64] = &[
    1,
    PAST_US / 1000,
    PAST_US,
    PAST_US * 1000,
    FUTURE_US,
    i64::MAX as u64 - 1_000_000,
];

/// How the keys of guarded sets start.
pub(super) const GUARDED_KEY_PREFIX: &str = "role ";

/// A call of the application. A timestamp of `None` stands for the clock's.
#[derive(Clone, Debug)]
#[expect(missing_docs, reason = "the fields are the arguments of the methods of `Cache`")]
pub enum Call {
    /// A bulk read.
    Get { keys: Vec<Vec<u8>> },
    /// A put, or with `if_absent` an `add`. Without a value, it stores a unique one.
    Put {
        key: Vec<u8>,
        value: Option<Vec<u8>>,
        timestamp: Option<u64>,
        ttl_ms: Option<u64>,
        if_absent: bool,
    },
    /// A remove.
    Remove { key: Vec<u8>, timestamp: Option<u64> },
    /// Sets a new TTL.
    Touch { key: Vec<u8>, ttl_ms: Option<u64> },
    /// Adds a unique amount to a counter, which it creates if there is none.
    Increment { key: Vec<u8> },
    /// `get_or_compute`: reads the key, and fills it after a miss unless another client has the lease.
    Compute {
        key: Vec<u8>,
        compute_us: u64,
        ttl_ms: Option<u64>,
        is_tagged: bool,
    },
    /// `get_or_compute` of a result that uses others.
    Nested(Nested),
    /// A guarded fill that computes even if the key has a value or another client has the lease, as a refresh may.
    Fill { key: Vec<u8>, compute_us: u64 },
    /// Reads the key, and after a miss and a computation makes a guarded set or add.
    GetThenSet {
        key: Vec<u8>,
        compute_us: u64,
        is_add: bool,
    },
    /// A framework's delete: a remove with a delete record and a short tombstone.
    Delete { key: Vec<u8>, deletion: Deletion },
    /// A fresh request that reads these keys one after another.
    Request { keys: Vec<Vec<u8>> },
    /// A put or a remove of a key that requests read.
    Publish { key: Vec<u8>, is_remove: bool },
    /// A put of a row's next version, whose timestamps count up from `first_timestamp`.
    PutDated { key: Vec<u8>, first_timestamp: u64 },
    /// The calls of a row that mixes its versions with other writes.
    MixRow { seed: u64 },
    /// Clears the cache.
    Clear,
    /// A framework's set, which waits for its retry after a failure.
    BackendSet { key: Vec<u8> },
    /// A framework's clear, which does the same.
    BackendClear,
    /// A call on a counter, a swapped value or a lock, with its write quorum.
    Decide { decision: Decision, quorum: Option<Quorum> },
}

/// A call of the computation at some level above a row.
#[derive(Clone, Debug)]
pub struct Nested {
    /// The key of the row.
    pub row: Vec<u8>,
    /// 0 for the row itself.
    pub level: u8,
    /// How long each level computes after its inner call.
    pub compute_us: u64,
    /// The row's TTL. The other levels have none.
    pub ttl_ms: Option<u64>,
}

/// The version and the value of the row that a result contains.
pub(super) type Row = (Version, Vec<u8>);

impl Call {
    /// A put of a unique value with the clock's timestamp.
    pub(super) fn put(key: &[u8], ttl_ms: Option<u64>, if_absent: bool) -> Self {
        Self::Put {
            key: key.to_vec(),
            value: None,
            timestamp: None,
            ttl_ms,
            if_absent,
        }
    }
}

/// Which calls a seed makes. Its servers, clients and faults are the same for both, unless it is calm.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Workload {
    /// Only those of the simulator's own plan. A seed that failed with them is kept as a test with them.
    Basic,
    /// Also `get_or_compute`, tags, TTLs, `add`, `touch`, `incr`, guarded sets, nested computations, fresh requests
    /// and rows with the caller's timestamps.
    Full,
}

/// A kind of call that a seed can enable. Its value is its bit in the seed's choice.
#[derive(Clone, Copy)]
enum Kind {
    /// It also enables TTLs.
    Put = 0,
    Add = 1,
    Touch = 2,
    Increment = 3,
    /// Clears the tag, or computes. It also enables the tags of all computations.
    Tag = 4,
    Compute = 5,
    ComputeMore = 6,
}

const KINDS: &[(u64, Kind)] = &[
    (1, Kind::Put),
    (1, Kind::Add),
    (1, Kind::Touch),
    (1, Kind::Increment),
    (1, Kind::Tag),
    (1, Kind::Compute),
    (1, Kind::ComputeMore),
];

// A seed has such a group of calls if its choice has all of these bits.
const NESTED_CALLS: u64 = 0b11 << 7;
const DATED_ROWS: u64 = 1 << 10 | 1 << 27 | 1 << 33;
const MIXED_ROWS: u64 = 0b11 << 20;
const FRAMEWORK_DELETES: u64 = 0b1 << 40;
const FRAMEWORK_WRITES: u64 = 0b11 << 41;
const FRESH_REQUESTS: u64 = 0b11 << 50;
const GUARDED_SETS: u64 = 0b11 << 60;

impl Workload {
    /// Whether a seed is calm: servers have room, clocks agree, and no fault loses the last replica of a write. The oracles
    /// then excuse only what follows from the stall of a key's only replica. Two of any five consecutive seeds are calm.
    /// A fleet has further calm seeds, with zones.
    pub(super) const fn is_calm(self, seed: u64) -> bool {
        matches!((self, seed % 5), (Self::Full, 1 | 2))
    }

    /// How many times longer than usual a seed's run lasts. The longest outlast placeholders and delete records.
    pub(super) const fn stretch(self, seed: u64) -> u64 {
        match (self, seed % 47) {
            (Self::Full, 20..25) => 4,
            (Self::Full, 25) => 24,
            _ => 1,
        }
    }

    /// The memory of a seed's servers, if they are full and evict. Each budget then has room for about four tombstones.
    pub(super) fn memory_bytes(self, seed: u64) -> Option<u64> {
        (self == Self::Full && !self.is_calm(seed) && seed % 7 < 2).then_some(64 << 10)
    }

    /// The calls that come on top of a plan: the time, the client and the call. They have their own random stream, so that they
    /// do not change the plan. A seed enables only some kinds.
    pub(super) fn calls(
        self,
        seed: u64,
        clients: usize,
        keys: &[Vec<u8>],
        during_us: Range<u64>,
    ) -> Vec<(u64, usize, Call)> {
        let rng = &mut Rng::new(seed ^ 0xCA115);
        let kinds = if self == Self::Full { rng.bits() } else { 0 };
        let has_all = |bits: u64| kinds & bits == bits;
        let is_enabled = |kind: Kind| has_all(1 << kind as u64);

        let mut calls = Vec::new();
        let pause_us = pick(rng, &[100_000, 400_000]);
        let mut at_us = during_us.start;
        while at_us < during_us.end {
            let key = keys[random_index(rng, keys.len())].clone();
            let longest_ms = pick(rng, &[300, 3_000]);
            let longest_us = pick(rng, &[10_000, 600_000]);
            let ttl_ms = (is_enabled(Kind::Put) && rng.permille(700)).then(|| 1 + rng.below(longest_ms));

            let kind = pick_weighted(rng, KINDS);
            let call = match kind {
                Kind::Put => Call::put(&key, ttl_ms, false),
                Kind::Add => Call::put(&key, ttl_ms, true),
                Kind::Touch => Call::Touch { key, ttl_ms },
                Kind::Increment => Call::Increment {
                    key: format!("counter {}", rng.below(2)).into_bytes(),
                },
                Kind::Tag if rng.permille(400) => Call::put(GENERATION_KEY, Some(GENERATION_TTL_MS), false),
                Kind::Tag | Kind::Compute | Kind::ComputeMore => Call::Compute {
                    key,
                    compute_us: rng.below(longest_us),
                    ttl_ms,
                    is_tagged: is_enabled(Kind::Tag),
                },
            };

            if is_enabled(kind) {
                calls.push((at_us, random_index(rng, clients), call));
            }
            at_us += 1 + rng.below(pause_us);
        }

        if has_all(NESTED_CALLS) {
            calls.extend(nested_calls(rng, clients, during_us.clone()));
        }
        if has_all(GUARDED_SETS) {
            calls.extend(guarded_sets(rng, clients, during_us.clone()));
        }
        if has_all(FRESH_REQUESTS) {
            calls.extend(fresh_requests(rng, clients, during_us.clone()));
        }
        if has_all(FRAMEWORK_DELETES) {
            calls.extend(framework_deletes(rng, clients, keys, during_us.clone()));
        }
        if self.stretch(seed) > 1 {
            calls.extend(long_computations(rng, clients, during_us.clone()));
        }
        if has_all(FRAMEWORK_WRITES) {
            calls.extend(framework_writes(rng, clients, keys, during_us.clone()));
        }
        if has_all(DATED_ROWS) {
            calls.extend(dated_rows(rng, clients, during_us.clone()));
        }
        if has_all(MIXED_ROWS) {
            let mix = |at_us| (at_us, random_index(rng, clients), Call::MixRow { seed: rng.bits() });
            calls.extend(during_us.step_by(700_000).map(mix));
        }
        calls
    }
}

/// Puts and reads of four rows with the caller's timestamps, and a few clears.
fn dated_rows(rng: &mut Rng, clients: usize, during_us: Range<u64>) -> Vec<(u64, usize, Call)> {
    let firsts = [(); 4].map(|()| pick(rng, FIRST_TIMESTAMPS));
    let mut calls = Vec::new();
    let mut at_us = during_us.start;

    while at_us < during_us.end {
        let index = random_index(rng, firsts.len());
        let key = format!("{DATED_KEY_PREFIX}{index}").into_bytes();
        let get = Call::Get {
            keys: vec![key.clone()],
        };
        let put = Call::PutDated {
            key,
            first_timestamp: firsts[index],
        };

        let call = pick_weighted(rng, &[(1, Call::Clear), (16, put), (32, get)]);
        calls.push((at_us, random_index(rng, clients), call));
        at_us += 1 + rng.below(200_000);
    }
    calls
}

/// Deletes by a framework's backend. Another client soon adds the key, as the next holder of a lock does.
fn framework_deletes(
    rng: &mut Rng,
    clients: usize,
    keys: &[Vec<u8>],
    during_us: Range<u64>,
) -> Vec<(u64, usize, Call)> {
    let mut calls = Vec::new();
    let mut at_us = during_us.start + rng.below(800_000);

    while at_us + 500_000 < during_us.end {
        let key = keys[random_index(rng, keys.len())].clone();
        let deletion = pick(rng, &[Deletion::Invalidation, Deletion::Release]);
        if deletion == Deletion::Release {
            calls.push((
                at_us + rng.below(500_000),
                random_index(rng, clients),
                Call::put(&key, None, true),
            ));
        }
        calls.push((at_us, random_index(rng, clients), Call::Delete { key, deletion }));
        at_us += 1 + rng.below(800_000);
    }
    calls
}

/// Sets and a few clears by a framework's backend.
fn framework_writes(rng: &mut Rng, clients: usize, keys: &[Vec<u8>], during_us: Range<u64>) -> Vec<(u64, usize, Call)> {
    let clears_permille = pick(rng, &[0, 100]);
    let mut calls = Vec::new();
    let mut at_us = during_us.start + rng.below(800_000);

    // The retries must fit before the end of the run.
    while at_us + 2_000_000 < during_us.end {
        let call = if rng.permille(clears_permille) {
            Call::BackendClear
        } else {
            Call::BackendSet {
                key: keys[random_index(rng, keys.len())].clone(),
            }
        };
        calls.push((at_us, random_index(rng, clients), call));
        at_us += 1 + rng.below(800_000);
    }
    calls
}

/// Computations that take up to most of a run. Each has its own key, which is deleted at most once, and read afterwards.
fn long_computations(rng: &mut Rng, clients: usize, during_us: Range<u64>) -> Vec<(u64, usize, Call)> {
    let eighth_us = (during_us.end - during_us.start) / 8;
    let mut calls = Vec::new();

    for number in 0..6 {
        let key = format!("report {number}").into_bytes();
        let began_us = during_us.start + rng.below(eighth_us);
        let compute_us = eighth_us * (number + 1);
        let mut add = |rng: &mut Rng, at_us, call| calls.push((at_us, random_index(rng, clients), call));

        add(
            rng,
            began_us,
            Call::Fill {
                key: key.clone(),
                compute_us,
            },
        );
        let changed_us = began_us + rng.below(compute_us);
        let delete = Call::Delete {
            key: key.clone(),
            deletion: Deletion::Invalidation,
        };
        if let Some(change) = pick_weighted(rng, &[(1, Some(Call::Clear)), (4, Some(delete)), (7, None)]) {
            add(rng, changed_us, change);
        }
        for at_us in (began_us + compute_us..during_us.end).step_by(eighth_us as usize / 2) {
            add(
                rng,
                at_us,
                Call::Get {
                    keys: vec![key.clone()],
                },
            );
        }
    }
    calls
}

/// Computations at three levels above two rows, and puts and removes of those rows. One row has a TTL.
fn nested_calls(rng: &mut Rng, clients: usize, during_us: Range<u64>) -> Vec<(u64, usize, Call)> {
    let pause_us = pick(rng, &[40_000, 200_000]);
    let writes_permille = pick(rng, &[30, 150]);
    let mut at_us = during_us.start;
    let mut calls = Vec::new();

    while at_us < during_us.end {
        let (row, ttl_ms) = pick(rng, &[(b"row 0", None), (b"row 1", Some(700))]);
        let row = row.to_vec();
        let longest_us = pick(rng, &[1_000, 200_000]);
        let call = match rng.permille(writes_permille) {
            true if rng.permille(500) => Call::Remove {
                key: row,
                timestamp: None,
            },
            true => Call::put(&row, ttl_ms, false),
            false => {
                let level = rng.below(3) as u8;
                let compute_us = rng.below(longest_us);
                Call::Nested(Nested {
                    row,
                    level,
                    compute_us,
                    ttl_ms,
                })
            }
        };

        calls.push((at_us, random_index(rng, clients), call));
        at_us += 1 + rng.below(pause_us);
    }
    calls
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum GuardedStep {
    Delete(Deletion),
    Add,
    Set,
}

const GUARDED_STEPS: &[(u64, GuardedStep)] = &[
    (2, GuardedStep::Delete(Deletion::Invalidation)),
    (1, GuardedStep::Delete(Deletion::Release)),
    (1, GuardedStep::Add),
    (4, GuardedStep::Set),
];

/// Readers and deleters of two keys. Quick readers overtake slow ones, and some of those take more than a second.
fn guarded_sets(rng: &mut Rng, clients: usize, during_us: Range<u64>) -> Vec<(u64, usize, Call)> {
    let mut calls = Vec::new();
    let mut at_us = during_us.start;

    // A read, a computation and a set must all fit before the end of the run.
    while at_us + 2_000_000 < during_us.end {
        let key = format!("{GUARDED_KEY_PREFIX}{}", rng.below(2)).into_bytes();
        let longest_us = pick(rng, &[5_000, 1_300_000]);
        let call = match pick_weighted(rng, GUARDED_STEPS) {
            GuardedStep::Delete(deletion) => Call::Delete { key, deletion },
            step => Call::GetThenSet {
                key,
                compute_us: rng.below(longest_us),
                is_add: step == GuardedStep::Add,
            },
        };

        calls.push((at_us, random_index(rng, clients), call));
        at_us += 1 + rng.below(200_000);
    }
    calls
}

/// Rounds of a request that fills a near cache, a change, and a request that begins before the invalidation arrives.
fn fresh_requests(rng: &mut Rng, clients: usize, during_us: Range<u64>) -> Vec<(u64, usize, Call)> {
    let random_key = |rng: &mut Rng| format!("{REQUEST_KEY_PREFIX}{}", rng.below(3)).into_bytes();
    let mut calls = Vec::new();
    let mut at_us = during_us.start;

    // In an outage, each read of a request may wait for a quarantine.
    while at_us + 3_000_000 < during_us.end {
        let key = random_key(rng);
        let reader = random_index(rng, clients);
        let request = Call::Request {
            keys: vec![random_key(rng), key.clone(), key.clone()],
        };
        let publish = |is_remove| Call::Publish {
            key: key.clone(),
            is_remove,
        };
        let change = pick_weighted(rng, &[(1, Call::Clear), (9, publish(true)), (30, publish(false))]);

        calls.push((at_us, reader, request.clone()));
        calls.push((at_us + rng.below(20_000), random_index(rng, clients), change));
        calls.push((at_us + 20_000 + rng.below(5_000), reader, request));

        at_us += 1 + rng.below(400_000);
    }
    calls
}

/// Who made a call, and when.
#[derive(Clone, Copy, Debug)]
pub(super) struct Span {
    pub(super) client: usize,
    pub(super) began_us: u64,
    pub(super) ended_us: u64,
}

/// What a call does to its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Change {
    Put,
    Add,
    Touch,
    Increment,
    Remove,
    Clear,
    /// It begins with its computation, which reads the database.
    Fill,
}

/// A change that has begun.
#[derive(Clone, Debug)]
pub(super) struct PendingChange {
    /// The changes of a run are numbered from 0.
    pub(super) number: u64,
    pub(super) change: Change,
    /// `None` for a clear.
    pub(super) key: Option<Vec<u8>>,
    /// What it stores, if anything: by default its number.
    pub(super) value: Vec<u8>,
    pub(super) ttl_ms: Option<u64>,
    /// For a tagged value, the version and the value that its client has read from the tag's generation key.
    pub(super) generation: Option<(Version, Vec<u8>)>,
    pub(super) began_us: u64,
    /// The same moment by the clock that its client measures TTLs against.
    pub(super) client_ms: u64,
}

pub(super) fn random_index(rng: &mut Rng, len: usize) -> usize {
    rng.below(len as u64) as usize
}

pub(super) fn pick<T: Copy>(rng: &mut Rng, choices: &[T]) -> T {
    choices[random_index(rng, choices.len())]
}

/// Picks from a table in which each choice follows its weight.
pub(super) fn pick_weighted<T: Clone>(rng: &mut Rng, table: &[(u64, T)]) -> T {
    let mut left = rng.below(table.iter().map(|(weight, _)| weight).sum());
    for (weight, choice) in table {
        if left < *weight {
            return choice.clone();
        }
        left -= weight;
    }
    unreachable!("the draw is below the sum of the weights")
}
