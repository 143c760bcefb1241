//! Histories of one row that mix its versions with ties, `set`, `delete` and fills. Every simulator runs them.
//!
//! The calls come one at a time, and a read follows each. A fill can span other calls.
//!
//! | | |
//! |---|---|
//! | V1 | A read returns the row's current value or a miss: never a value that a later write has lost to. After a `delete`, it misses. |
//! | V2 | A `set`, an undisturbed fill, and a put on a key that has only versions are stored. So the later tie wins. |

use std::sync::Arc;

use super::oracle::Violation;
use dcc_core::store::Store;
use dcc_core::store::fill::Computed;
use dcc_core::store::operations::Operations;
use dcc_core::system::block_on::block_on;
use dcc_core::values::ValueCodec;
use dcc_embedded::cluster::Cluster;
use dcc_embedded::runtime::embedded::Embedded;
use dcc_embedded::runtime::simulated::Rng;
use dcc_model::config::Config;
use dcc_model::error::Error;
use dcc_model::hybrid_clock;
use dcc_model::key::Key;
use dcc_model::lifetime::Lifetime;
use dcc_model::value::{Form, Value};
use dcc_model::version::Timestamp;
use dcc_model::write::{GivenTimestamp, Write};

/// The calls of one history.
pub(crate) const STEPS: usize = 12;

const ROWS_ON_NODES: usize = 20;

const GOSSIP_ROUNDS_MAX: usize = 64;

/// A call. Each value is the number of a change of the row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    Put(u8, Timestamp),
    Remove(Timestamp),
    Set(u8),
    Delete,
    BeginFill,
    EndFill(u8),
}

/// What the key holds, as far as the calls tell.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Held {
    /// Nothing, or the tombstone of a version.
    NoValue,
    Version,
    /// A value of a `set` or a fill that has replaced a version.
    ValueOverVersion,
    /// Something that may reject the next version.
    Unknown,
}

/// A row in its database, and what its key must hold.
pub(crate) struct Row {
    rng: Rng,
    timestamp: u64,
    value: u8,
    is_removed: bool,
    held: Held,
    /// The value that a running fill has read.
    loaded: Option<u8>,
    must_hit: bool,
    history: Vec<Step>,
}

impl Row {
    /// A row whose timestamps are versions, or times in any unit around `now_us`.
    pub(crate) fn new(seed: u64, now_us: u64) -> Self {
        let mut rng = Rng::new(seed ^ 0x0DD_2075);
        let day_us = 86_400_000_000;
        let firsts = [
            1,
            now_us / 1000,
            now_us - day_us,
            now_us - 100,
            now_us + day_us,
            now_us * 1000,
        ];

        Self {
            timestamp: firsts[rng.below(firsts.len() as u64) as usize],
            rng,
            value: 0,
            is_removed: false,
            held: Held::NoValue,
            loaded: None,
            must_hit: false,
            history: Vec::new(),
        }
    }

    /// Draws the next call, and changes the row if that call announces a change.
    pub(crate) fn next_step(&mut self) -> Step {
        let held = self.held;
        let has_value = matches!(held, Held::Version | Held::ValueOverVersion);
        let by_cache = if has_value {
            Held::ValueOverVersion
        } else {
            Held::Unknown
        };
        let unless_mixed = |pure| {
            if matches!(held, Held::NoValue | Held::Version) {
                pure
            } else {
                Held::Unknown
            }
        };

        let step = match (self.rng.below(12), self.loaded) {
            // Only a record rejects a late version, and a tombstone may have ended.
            (0 | 1, _) if has_value => {
                (self.held, self.must_hit) = (unless_mixed(held), held == Held::Version);
                Step::Put(u8::MAX, at(self.timestamp - 1))
            }
            (2, _) => {
                self.change(1);
                (self.held, self.must_hit, self.is_removed) = (unless_mixed(Held::NoValue), false, true);
                Step::Remove(at(self.timestamp))
            }
            (3, _) => {
                (self.held, self.must_hit) = (by_cache, true);
                Step::Set(self.value)
            }
            (4, _) => {
                self.held = if held == Held::Version {
                    Held::NoValue
                } else {
                    Held::Unknown
                };
                self.must_hit = false;
                Step::Delete
            }
            (5, None) => {
                self.loaded = Some(self.value);
                Step::BeginFill
            }
            (5..=7, Some(loaded)) => {
                self.must_hit = self.history.last() == Some(&Step::BeginFill);
                self.held = if self.must_hit { by_cache } else { Held::Unknown };
                self.loaded = None;
                Step::EndFill(loaded)
            }
            _ => {
                let is_tie = !self.is_removed && self.rng.permille(600);
                self.change(u64::from(!is_tie));
                (self.held, self.is_removed) = (unless_mixed(Held::Version), false);
                self.must_hit = self.held == Held::Version;
                Step::Put(self.value, at(self.timestamp))
            }
        };
        self.history.push(step);
        step
    }

    const fn change(&mut self, versions: u64) {
        self.timestamp += versions;
        self.value += 1;
    }

    /// Judges the read after a call.
    pub(crate) fn check(&self, read: Option<&[u8]>, at_us: u64) -> Result<(), Violation> {
        let invariant = match read {
            Some(value) if value != [self.value] => "V1",
            Some(_) if self.history.last() == Some(&Step::Delete) => "V1",
            None if self.must_hit => "V2",
            _ => return Ok(()),
        };
        let what = format!(
            "the row has {}, and a read found {read:?}, after {:?}",
            self.value, self.history
        );
        Err(Violation { invariant, at_us, what })
    }
}

fn at(timestamp: u64) -> Timestamp {
    Timestamp::new(timestamp).unwrap_or_default()
}

/// Runs one seed on nodes, of which one at a time fails. Returns the number of hits.
///
/// # Errors
/// A read was wrong, or a call failed.
pub fn run(seed: u64) -> Result<u64, Violation> {
    Violation::or_panic(|| run_on_nodes(seed))?.unwrap_or_else(|error| {
        let what = error.to_string();
        Err(Violation {
            invariant: "V2",
            at_us: 0,
            what,
        })
    })
}

fn run_on_nodes(seed: u64) -> Result<Result<u64, Violation>, Error> {
    let mut rng = Rng::new(seed);
    let nodes = 2 + rng.below(4);
    let config = Config::new(nodes as usize, Some(2 + rng.below(nodes - 1) as usize))?;
    let codec = ValueCodec::new(&config);
    let cluster = Arc::new(Cluster::new(config, Embedded::in_virtual_time(1)));
    let mut down = None;
    let mut hits = 0;

    for number in 0..ROWS_ON_NODES {
        let name = format!("row {number}");
        let key = Key::new(name.as_bytes())?;
        let mut row = Row::new(rng.bits(), hybrid_clock::reading_us());
        let mut fill = None;

        for _ in 0..STEPS {
            if rng.permille(100) {
                match down.take() {
                    Some(node) => _ = cluster.recover_node(node)?,
                    None => cluster.fail_node(*down.insert(rng.below(nodes) as _), rng.permille(500))?,
                }
                _ = (0..GOSSIP_ROUNDS_MAX).any(|_| cluster.gossip().converged);
            }

            match row.next_step() {
                Step::Put(value, timestamp) => {
                    let put = Write::put(key, timestamp, Value::new(std::slice::from_ref(&value))?);
                    cluster.write_version(put.by_caller(true), None, None)?;
                }
                Step::Remove(timestamp) => {
                    _ = cluster.write_version(GivenTimestamp::new(timestamp).remove(key), None, None)?
                }
                Step::Set(value) => {
                    let put = Write::put(key, cluster.now(), Value::new(std::slice::from_ref(&value))?);
                    block_on(Operations::put(&*cluster, &codec, put.by_clock(true), &[], None))?;
                }
                Step::Delete => _ = cluster.remove_by_clock(key, cluster.now(), None, None)?,
                Step::BeginFill => fill = Some(cluster.begin_fill(key)?),
                Step::EndFill(value) => {
                    if let Some((fill, start)) = fill.take() {
                        fill.store(computed(value, start.timestamp), &codec)?;
                    }
                }
            }

            let mut read = None;
            let found = Store::read(&*cluster, key, true, None, &mut |_, value| read = Some(value.keep()))?;
            let read = found.and(read.as_ref()).map(|stored| stored.value().bytes());
            hits += u64::from(read.is_some());
            if let Err(violation) = row.check(read, 0) {
                return Ok(Err(violation));
            }
        }
    }
    Ok(Ok(hits))
}

/// The result of a fill.
pub(crate) fn computed(value: u8, timestamp: Timestamp) -> Computed {
    Computed {
        value: (vec![value], Form::Raw),
        timestamp,
        lifetime: Lifetime::NONE,
        tags: Vec::new(),
    }
}
