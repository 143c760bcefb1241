//! The edges of one graph of `used_by.rs`: a sorted array, and a small tree of recent additions.
//!
//! A tree alone would scatter its nodes over the heap, which then could not return what the edges have borrowed.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use dcc_model::hash::KeyHash;

/// A member and its bundle.
pub(super) type Edge = (KeyHash, KeyHash);

/// Replaces the bundle of an edge that was removed from the array.
const REMOVED: KeyHash = KeyHash(0);

/// Fewer additions are not worth a merge.
const MERGED_MIN: usize = 1024;

/// All pairs that begin with this hash.
pub(super) const fn pairs_of(first: KeyHash) -> RangeInclusive<Edge> {
    (first, KeyHash(0))..=(first, KeyHash(u64::MAX))
}

/// Until the next merge, an edge may be in both parts.
#[derive(Default)]
pub(super) struct Edges {
    sorted: Vec<Edge>,
    recent: BTreeSet<Edge>,
}

impl Edges {
    pub(super) fn len(&self) -> usize {
        self.sorted.len() + self.recent.len()
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Edge> {
        self.sorted.iter().chain(&self.recent).filter(|edge| edge.1 != REMOVED)
    }

    pub(super) fn add(&mut self, members: &[KeyHash], bundle: KeyHash) {
        self.recent.extend(members.iter().map(|&member| (member, bundle)));
        if self.recent.len() > MERGED_MIN.max(self.sorted.len() / 8) {
            self.retain(|_| true);
        }
    }

    /// Merges the two parts, and keeps the edges of these bundles.
    pub(super) fn retain(&mut self, is_kept: impl Fn(&KeyHash) -> bool) {
        self.sorted.extend(std::mem::take(&mut self.recent));
        self.sorted.retain(|(_, bundle)| *bundle != REMOVED && is_kept(bundle));
        // This sort merges two sorted runs in linear time.
        self.sorted.sort();
        self.sorted.dedup();
        self.sorted.shrink_to_fit();
    }

    /// Removes a member's edges, and appends their bundles to `bundles`.
    pub(super) fn take(&mut self, member: KeyHash, bundles: &mut Vec<KeyHash>) {
        let start = self.sorted.partition_point(|edge| edge.0 < member);
        let edges = self.sorted[start..].iter_mut().take_while(|edge| edge.0 == member);
        let taken = edges.map(|edge| std::mem::replace(&mut edge.1, REMOVED));
        bundles.extend(taken.filter(|&bundle| bundle != REMOVED));

        while let Some(&edge) = self.recent.range(pairs_of(member)).next() {
            self.recent.remove(&edge);
            bundles.push(edge.1);
        }
    }
}
