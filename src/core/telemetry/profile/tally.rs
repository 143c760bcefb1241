//! What a process has counted in one period, by group and by key, and the summary that is made of it.
//!
//! Invariant: both are bounded, whatever the keys are.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::group::{Group, Label};
use super::missed;
use super::trace::{self, Trace, TraceSummary};
use crate::telemetry::number_map::NumberMap;
use dcc_model::hash::digest;
use dcc_model::{call_keys, tokens};

/// The most groups that are counted, and how many of them may be mere key prefixes. The rest are counted as one.
const GROUPS_MAX: usize = 512;
const PREFIX_GROUPS_MAX: usize = 128;

/// A summary has this many groups, and this many traced keys in all.
const PUBLISHED_GROUPS_MAX: usize = 100;
const PUBLISHED_TRACED_KEYS: usize = 96;

/// The candidates for the hottest keys. When there are more, the colder half is dropped.
const HOT_CANDIDATES_MAX: usize = 256;

/// A summary has this many of the hottest keys, and of the largest.
const TOP_KEYS: usize = 10;

/// A group counts its invalidations for this many dependencies.
const DEPENDENCIES_MAX: usize = 8;

/// Longer keys and names are cut.
const TEXT_BYTES_MAX: usize = 120;

/// The counts of one group, by name. A count that is 0 is left out.
type Counts = BTreeMap<&'static str, u64>;

#[derive(Default)]
pub(super) struct GroupTally {
    namespace: Box<[u8]>,
    function: Box<[u8]>,
    prefix: Box<[u8]>,
    counts: Vec<(&'static str, u64)>,
    /// The dependencies that have invalidated its values, and how often.
    invalidated_by: Vec<(Label, u64)>,
    /// The latest key that was missed.
    missed: Vec<u8>,
    pub(super) trace: Trace,
}

impl GroupTally {
    pub(super) fn add(&mut self, name: &'static str, amount: u64) {
        match self.counts.iter_mut().find(|(known, _)| *known == name) {
            Some((_, count)) => *count = count.saturating_add(amount),
            None => self.counts.push((name, amount)),
        }
    }

    pub(super) fn add_invalidated(&mut self, cause: Option<Label>) {
        self.add("invalidated", 1);
        let Some(cause) = cause.map(|(kind, name)| (kind, truncate(&name).to_vec())) else {
            return;
        };

        match self.invalidated_by.iter().position(|(known, _)| *known == cause) {
            Some(index) => self.invalidated_by[index].1 += 1,
            None if self.invalidated_by.len() < DEPENDENCIES_MAX => self.invalidated_by.push((cause, 1)),
            None => {}
        }
    }

    pub(super) fn set_missed(&mut self, key: &[u8]) {
        self.missed.clear();
        self.missed.extend_from_slice(truncate(key));
    }

    pub(super) fn sum(&self, is_chosen: impl Fn(&str) -> bool) -> u64 {
        self.counts
            .iter()
            .filter(|(name, _)| is_chosen(name))
            .map(|(_, count)| count)
            .sum()
    }
}

/// A key, and its reads or its bytes.
struct TopKey {
    hash: u64,
    text: Box<[u8]>,
    amount: u64,
}

impl TopKey {
    fn new(key: &[u8], hash: u64, amount: u64) -> Self {
        Self {
            hash,
            text: truncate(key).into(),
            amount,
        }
    }
}

#[derive(Default)]
pub(super) struct Tally {
    groups: NumberMap<u64, GroupTally>,
    hot: NumberMap<u64, TopKey>,
    largest: Vec<TopKey>,
}

/// One group of a summary. All three names are empty for the keys of no group.
#[derive(Default)]
#[cfg_attr(feature = "monitor", derive(serde::Serialize))]
#[cfg_attr(not(feature = "monitor"), allow(dead_code, reason = "only serde reads the fields"))]
struct GroupSummary {
    namespace: String,
    function: String,
    prefix: String,
    counts: Counts,
    invalidated_by: Vec<(&'static str, String, u64)>,
    missed: String,
    trace: Option<TraceSummary>,
}

/// The part of a summary that is about keys.
#[cfg_attr(feature = "monitor", derive(serde::Serialize))]
#[cfg_attr(not(feature = "monitor"), allow(dead_code, reason = "only serde reads the fields"))]
pub struct KeysSummary {
    groups: Vec<GroupSummary>,
    pub(super) hottest: Vec<(String, u64)>,
    largest: Vec<(String, u64)>,
}

impl Tally {
    pub(super) fn group(&mut self, group: &Group<'_>) -> &mut GroupTally {
        let id = group.id();
        let limit = if group.prefix.is_empty() {
            GROUPS_MAX
        } else {
            PREFIX_GROUPS_MAX
        };
        if self.groups.len() >= limit && !self.groups.contains_key(&id) {
            return self.groups.entry(Group::default().id()).or_default();
        }

        self.groups.entry(id).or_insert_with(|| GroupTally {
            namespace: truncate(&group.namespace).into(),
            function: truncate(group.function).into(),
            prefix: truncate(&group.prefix).into(),
            ..GroupTally::default()
        })
    }

    /// The group with this id, or else the one for all other keys.
    pub(super) fn group_by_id(&mut self, id: u64) -> &mut GroupTally {
        let id = if self.groups.contains_key(&id) {
            id
        } else {
            Group::default().id()
        };
        self.groups.entry(id).or_default()
    }

    /// Counts a sample that stands for this many reads. A key's first counts as one: it may have been its only read.
    pub(super) fn record_reads(&mut self, key: &[u8], hash: u64, reads: u64) {
        self.hot
            .entry(hash)
            .and_modify(|candidate| candidate.amount += reads)
            .or_insert_with(|| TopKey::new(key, hash, 1));

        if self.hot.len() > HOT_CANDIDATES_MAX {
            let mut amounts: Vec<_> = self.hot.values().map(|key| (key.amount, key.hash)).collect();
            let median = *amounts.select_nth_unstable(HOT_CANDIDATES_MAX / 2).1;
            self.hot.retain(|_, key| (key.amount, key.hash) > median);
        }
    }

    pub(super) fn record_size(&mut self, key: &[u8], hash: u64, bytes: u64) {
        let threshold = self.largest.get(TOP_KEYS - 1).map_or(0, |smallest| smallest.amount);
        if bytes <= threshold {
            return;
        }

        self.largest.retain(|known| known.hash != hash);
        let index = self.largest.partition_point(|known| known.amount >= bytes);
        self.largest.insert(index, TopKey::new(key, hash, bytes));
        self.largest.truncate(TOP_KEYS);
    }

    /// Starts a new period. Only the traces are kept.
    pub(super) fn roll_over(&mut self, now_ms: u64) {
        let is_crowded = self.groups.len() >= PREFIX_GROUPS_MAX;
        self.groups.retain(|_, group| {
            let is_minor = group.function.is_empty() && group.sum(|_| true) < trace::KEYS_MAX as u64;
            group.invalidated_by.clear();
            let was_used = !std::mem::take(&mut group.counts).is_empty();
            (group.trace.roll_over(now_ms) || was_used) && !(is_crowded && is_minor)
        });

        self.hot.clear();
        self.largest.clear();
    }

    /// Keys are masked. Without `shows_keys`, all text but the names of functions is replaced by a hash.
    pub(super) fn summary(&self, shows_keys: bool, now_ms: u64) -> KeysSummary {
        let text = |text: &[u8], hash: u64| match shows_keys || text.is_empty() {
            true => call_keys::mask(&String::from_utf8_lossy(text)).into_owned(),
            false => format!("#{:08x}", hash as u32),
        };

        let mut used: Vec<_> = self.groups.values().filter(|group| !group.counts.is_empty()).collect();
        let is_call = |name: &str| !matches!(name, "bytes" | "compute_us");
        used.sort_by_cached_key(|group| {
            let has_mismatches = group.sum(|name| name == "mismatches") > 0;
            Reverse((has_mismatches, group.sum(is_call)))
        });
        let rest = used.split_off(used.len().min(PUBLISHED_GROUPS_MAX));

        // The groups with the most misses and writes get the most traced keys.
        let changes = |group: &GroupTally| group.sum(|name| matches!(name, "never_seen" | "expired" | "writes"));
        let all_changes = used.iter().map(|group| changes(group)).sum::<u64>().max(1);
        let summary = |group: &&GroupTally| {
            let keys = (PUBLISHED_TRACED_KEYS as u64 * changes(group) / all_changes) as usize;
            let dependency = |((kind, name), count): &(Label, u64)| match *kind {
                "function" => (*kind, String::from_utf8_lossy(name).into_owned(), *count),
                _ => (*kind, text(name, digest(name)), *count),
            };
            GroupSummary {
                invalidated_by: group.invalidated_by.iter().map(dependency).collect(),
                namespace: text(&group.namespace, digest(&group.namespace)),
                function: String::from_utf8_lossy(&group.function).into_owned(),
                prefix: text(&group.prefix, digest(&group.prefix)),
                counts: group.counts.iter().copied().collect(),
                missed: if shows_keys {
                    missed::example(&group.missed, now_ms)
                } else {
                    String::new()
                },
                trace: (keys > 0).then(|| group.trace.summary(keys.max(4), now_ms)),
            }
        };

        let mut groups: Vec<_> = used.iter().map(summary).collect();
        if !rest.is_empty() {
            let mut other = GroupSummary::default();
            for (name, count) in rest.iter().flat_map(|group| &group.counts) {
                *other.counts.entry(name).or_default() += count;
            }
            groups.push(other);
        }

        let mut hot: Vec<_> = self.hot.values().collect();
        hot.sort_by_key(|key| Reverse(key.amount));
        let top = |key: &TopKey| (text(&key.text, key.hash), key.amount);
        let hottest = hot.into_iter().take(TOP_KEYS).map(top).collect();
        KeysSummary {
            groups,
            hottest,
            largest: self.largest.iter().map(top).collect(),
        }
    }
}

fn truncate(text: &[u8]) -> &[u8] {
    tokens::truncate(text, TEXT_BYTES_MAX)
}
