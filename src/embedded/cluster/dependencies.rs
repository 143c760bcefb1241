//! The dependencies of a computation in this process. Too many stamps are *widened*: those of one
//! [group](generation_key::group_of) are replaced by one stamp, which an invalidation of any key in the group changes.
//!
//! ```text
//!   a computation   reads the group's generation key  ->  checks each stamp that this replaces
//!   a writer        changes the key's generation key  ->  deletes that of its group
//! ```
//!
//! Invariant: in these orders, either the computation sees the write, or the write invalidates the widened stamp.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::SeqCst;

use super::Cluster;
use crate::runtime::Runtime;
use dcc_core::model::generation_key;
use dcc_core::model::key::Key;
use dcc_core::model::version::Timestamp;
use dcc_core::store::Store;
use dcc_core::store::dependencies::{Dependencies, STAMPS_MAX, Stamp, UsedResult};
use dcc_core::values::layout::tags_of;

/// Fewer stamps of one group stay exact: widening them would save little, and cost misses.
const GROUP_STAMPS_MIN: usize = 4;

/// The stamps of one recursion may take a node's capacity divided by this. More could evict results that it still
/// needs, which would make it exponential.
const RECURSION_SHARE_DIVISOR: u64 = 16;

/// Beyond that share, a result keeps one stamp for so many bytes of a node, but at least the minimum.
const CAPACITY_PER_STAMP: u64 = 16 << 10;
const KEPT_STAMPS_MIN: u64 = 16;

impl<R: Runtime> Cluster<R> {
    /// The stamp of a key. See [`Self::ensure_key_generation`].
    pub fn stamp_key(&self, key: &[u8], seen: Option<Timestamp>) -> Option<Stamp> {
        let key = Key::new(key).ok()?;
        Some((generation_key::of_key(key, 0), self.ensure_key_generation(key, seen)?))
    }

    /// The stamps for the user of these results. `None` if one may have been invalidated.
    pub fn stamp_results(&self, function: Option<&[u8]>, results: &[UsedResult]) -> Option<Vec<Stamp>> {
        let mut stamps = Vec::new();
        if let Some(prefix) = function {
            stamps.push(self.stamp_key(prefix, None)?);
        }

        for result in results {
            stamps.push(self.stamp_key(&result.key, result.seen)?);
            if result.seen.is_some() {
                let mut inner = None;
                let found = Store::read(self, Key::stored(&result.key), false, None, &mut |read, borrowed| {
                    let version = read.known.version();
                    inner = version.and_then(|version| result.read_stamps(version, tags_of(borrowed.value())));
                });
                stamps.extend(found.ok()?.and(inner)?);
            }
        }
        Some(stamps)
    }

    /// Widens the large groups if there are more stamps than `limit`, and the groups that have a widened stamp already.
    pub fn widen(&self, dependencies: &mut Dependencies, limit: usize) {
        let has_too_many = dependencies.stamps().len() > limit;
        if !has_too_many
            && !dependencies
                .stamps()
                .iter()
                .any(|(name, _)| generation_key::is_of_group(name))
        {
            return;
        }

        dependencies.is_widened = true;
        let stamps = dependencies.take_stamps();
        let mut groups: BTreeMap<_, Vec<&Stamp>> = BTreeMap::new();
        for stamp in &stamps {
            groups
                .entry(generation_key::group_of_stamp(&stamp.0))
                .or_default()
                .push(stamp);
        }

        for (group, members) in groups {
            let is_large = has_too_many && members.len() >= GROUP_STAMPS_MIN;
            let is_widened = members.iter().any(|(name, _)| generation_key::is_of_group(name));
            dependencies.add(match group {
                Some(group) if is_large || is_widened => self.stamp_group(group, &members).map(|stamp| vec![stamp]),
                _ => Some(members.into_iter().cloned().collect()),
            });
        }

        let is_recursion = dependencies.limit() < STAMPS_MAX;
        if is_recursion && dependencies.stamps().len() > STAMPS_MAX {
            self.widen_to_all(dependencies);
        }
        if dependencies.stamps().len() > STAMPS_MAX {
            dependencies.give_up(false);
        }
    }

    /// Widens a result's stamps early if those that its recursion has stored, `stamp_bytes`, exceed its share.
    pub fn widen_beyond_share(&self, dependencies: &mut Dependencies, stamp_bytes: usize) {
        let capacity = self.config.bytes_of_a_node();
        if stamp_bytes as u64 <= capacity / RECURSION_SHARE_DIVISOR || dependencies.stamps().len() <= GROUP_STAMPS_MIN {
            return;
        }

        self.widen(dependencies, GROUP_STAMPS_MIN);
        if dependencies.stamps().len() as u64 > KEPT_STAMPS_MIN.max(capacity / CAPACITY_PER_STAMP) {
            self.widen_to_all(dependencies);
        }
    }

    /// Replaces the stamps of all keys and tags by one, because their names have too little in common.
    fn widen_to_all(&self, dependencies: &mut Dependencies) {
        self.generation_keys.has_universal_group.store(true, SeqCst);
        let stamps = dependencies.take_stamps();
        let has_group = |(name, _): &&Stamp| generation_key::group_of_stamp(name).is_some();
        let (members, namespaces): (Vec<_>, Vec<_>) = stamps.iter().partition(has_group);

        let stamp = self.stamp_group(generation_key::UNIVERSAL_GROUP, &members);
        dependencies.add(stamp.map(|stamp| namespaces.into_iter().cloned().chain([stamp]).collect()));
    }

    /// The stamp that replaces these stamps of a group. `None` if one of them has changed.
    pub fn stamp_group(&self, group: &[u8], members: &[&Stamp]) -> Option<Stamp> {
        let (name, created) = self.stamp_key(&generation_key::wildcard(group), None)?;

        let is_unchanged = |(member, timestamp): &&Stamp| {
            // The group has had no invalidation since it was created, so a younger key can only have been evicted.
            let is_younger = generation_key::key_of(member).is_some() && *timestamp >= created;
            is_younger || self.marker_timestamp(member, false) == Some(*timestamp)
        };
        members.iter().all(is_unchanged).then_some((name, created))
    }
}
