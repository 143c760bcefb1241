//! Dotted version vectors (Preguiça, Baquero et al., 2010), which anti-entropy compares to find missing writes.
//! ```text
//!   accepted writes of one partition          its version vector
//!   a1 a2 a3 .. a5 a6   b1 b2                  upto: a=3 b=2   above_gaps: a5-a6   closed: ended and fully seen
//! ```
//! A *dot* identifies one accepted write. A *version vector* is the set of dots that a node has seen in a partition,
//! including writes that it has since evicted, removed or overwritten. Nodes compare what they have *seen*, not what
//! they hold, so an eviction is not a difference.
//!
//! Invariant: joining is commutative, associative and idempotent, and a vector never loses a dot. An ended incarnation
//! costs nothing once every replica has seen all its dots: only the last such incarnation of each node is stored.

use dcc_model::hash::point;
use dcc_model::ids::{NodeId, PartitionId};

/// One run of a node, from an empty start to a crash or stop. Later incarnations of a node have higher numbers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Incarnation(pub u64);

impl Incarnation {
    /// The `number`-th incarnation started in the cache, which belongs to `node`.
    pub const fn new(number: u64, node: NodeId) -> Self {
        Self(number << 8 | node as u64)
    }

    /// The lowest value that a later incarnation of the same node can have.
    pub const fn successor(self) -> Self {
        Self::new(self.number() + 1, self.node())
    }

    /// Its sequence number among all incarnations in the cache.
    #[inline]
    pub const fn number(self) -> u64 {
        self.0 >> 8
    }

    /// The node that it belongs to.
    #[inline]
    pub const fn node(self) -> NodeId {
        self.0 as NodeId
    }
}

/// The unique id of an accepted write: the `counter`-th that this incarnation accepted in the partition, from 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Dot {
    /// The incarnation of the coordinator that accepted it.
    pub incarnation: Incarnation,
    /// Its number in that incarnation and partition.
    pub counter: u64,
}

/// An inclusive range of one incarnation's dots.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Run {
    incarnation: Incarnation,
    from: u64,
    to: u64,
}

impl From<Dot> for Run {
    fn from(dot: Dot) -> Self {
        Self {
            incarnation: dot.incarnation,
            from: dot.counter,
            to: dot.counter,
        }
    }
}

/// Combines the version vector fingerprints of these partitions into 128 bits. The order does not matter.
pub(crate) fn sum_of_fingerprints(partitions: &[PartitionId], fingerprints: &[u64]) -> u128 {
    partitions
        .iter()
        .zip(fingerprints)
        .fold(0, |sum: u128, (&id, &fingerprint)| {
            let half = |number| u128::from(point(&[number, u64::from(id), fingerprint]));
            sum.wrapping_add(half(2) << 64 | half(3))
        })
}

/// The set of dots seen in one partition.
#[derive(Clone, Debug, Default)]
pub struct VersionVector {
    /// For each open incarnation, the last dot below which there is no gap.
    upto: Vec<Dot>,
    /// Rarely needed state, boxed so that it takes one word when absent.
    extras: Option<Box<Extras>>,
}

#[derive(Clone, Debug, Default)]
struct Extras {
    /// Ranges of dots seen above a gap: sorted, never adjacent. Empty unless a message is missing.
    above_gaps: Vec<Run>,
    /// Each node's latest closed incarnation. All dots of that one and of earlier ones count as seen.
    closed: Vec<Incarnation>,
}

impl VersionVector {
    /// The extra bytes that a vector takes once it has gaps or closed incarnations.
    pub(crate) const EXTRAS_BYTES: usize = size_of::<Extras>();

    /// A vector that has seen nothing.
    pub const fn new() -> Self {
        Self {
            upto: Vec::new(),
            extras: None,
        }
    }

    /// True when nothing was seen yet.
    pub fn is_empty(&self) -> bool {
        self.extras.is_none() && self.upto.is_empty()
    }

    /// True when the dot was seen.
    #[inline]
    pub fn contains(&self, dot: Dot) -> bool {
        dot.counter <= self.upto_of(dot.incarnation)
            || (self.extras.is_some() && self.contains_run(dot.incarnation, dot.counter, dot.counter))
    }

    /// The highest counter below which there is no gap; 0 when none of this incarnation was seen, or it is closed.
    #[inline]
    pub fn upto_of(&self, incarnation: Incarnation) -> u64 {
        let last = self.upto.iter().find(|last| last.incarnation == incarnation);
        last.map_or(0, |last| last.counter)
    }

    /// The highest counter seen of this incarnation, gaps or not.
    #[inline]
    pub fn last_of(&self, incarnation: Incarnation) -> u64 {
        let above_gaps = self
            .above_gaps()
            .iter()
            .rev()
            .find(|run| run.incarnation == incarnation);
        above_gaps.map_or(self.upto_of(incarnation), |run| run.to)
    }

    /// How many dots of an open incarnation were seen.
    pub fn count_of(&self, incarnation: Incarnation) -> u64 {
        let runs = self.above_gaps().iter().filter(|run| run.incarnation == incarnation);
        self.upto_of(incarnation) + runs.map(|run| run.to - run.from + 1).sum::<u64>()
    }

    /// Whether this incarnation has ended and all its dots were seen.
    #[inline]
    pub fn is_closed(&self, incarnation: Incarnation) -> bool {
        self.closed()
            .iter()
            .any(|&closed| closed.node() == incarnation.node() && incarnation <= closed)
    }

    /// The incarnations that are not closed.
    pub fn open(&self) -> impl Iterator<Item = Incarnation> + '_ {
        self.upto.iter().map(|last| last.incarnation)
    }

    /// Marks a dot as seen.
    #[inline]
    pub fn see(&mut self, dot: Dot) {
        let Some(index) = self.position(dot.incarnation) else {
            return;
        };

        let upto = &mut self.upto[index].counter;
        if dot.counter == *upto + 1 {
            *upto += 1;
            if self.extras.is_some() {
                self.merge_into_prefix(index);
            }
        } else if dot.counter > *upto {
            self.see_run(dot.into());
        }
    }

    /// Marks every dot of this incarnation up to `counter` as seen.
    #[inline]
    pub fn see_upto(&mut self, incarnation: Incarnation, counter: u64) {
        if counter == 0 {
            return;
        }

        let Some(index) = self.position(incarnation) else {
            return;
        };
        if counter > self.upto[index].counter {
            self.upto[index].counter = counter;
            if self.extras.is_some() {
                self.merge_into_prefix(index);
            }
        }
    }

    /// Marks every dot of this incarnation, and of all earlier incarnations of its node, as seen.
    pub fn close(&mut self, incarnation: Incarnation) {
        let extras = self.extras.get_or_insert_default();
        let is_same_node = |other: Incarnation| other.node() == incarnation.node();
        match extras.closed.iter_mut().find(|closed| is_same_node(**closed)) {
            Some(closed) if *closed >= incarnation => return,
            Some(closed) => *closed = incarnation,
            None => {
                extras.closed.reserve_exact(1);
                extras.closed.push(incarnation);
            }
        }

        let stays_open = |other: Incarnation| !is_same_node(other) || other > incarnation;
        extras.above_gaps.retain(|run| stays_open(run.incarnation));
        extras.above_gaps.shrink_to_fit();
        self.upto.retain(|last| stays_open(last.incarnation));
        self.upto.shrink_to_fit();
    }

    /// Adds all that `other` has seen.
    pub fn join(&mut self, other: &Self) {
        for &incarnation in other.closed() {
            self.close(incarnation);
        }
        for last in &other.upto {
            self.see_upto(last.incarnation, last.counter);
        }
        if !other.above_gaps().is_empty() {
            self.see_runs(other.above_gaps().iter().copied());
        }
    }

    /// Marks many dots as seen, at the cost of sorting them.
    pub(crate) fn see_all(&mut self, dots: impl Iterator<Item = Dot>) {
        self.see_runs(dots.map(Run::from));
    }

    /// True when every dot of `other` was seen.
    pub fn covers(&self, other: &Self) -> bool {
        self.covers_open(other) && other.closed().iter().all(|&incarnation| self.is_closed(incarnation))
    }

    /// Whether this vector has every dot of the incarnations that `other` has not closed.
    pub(crate) fn covers_open(&self, other: &Self) -> bool {
        let covers_prefix = |last: &Dot| self.contains_run(last.incarnation, 1, last.counter);
        let covers_run = |run: &Run| self.contains_run(run.incarnation, run.from, run.to);
        other.upto.iter().all(covers_prefix) && other.above_gaps().iter().all(covers_run)
    }

    /// A 64-bit fingerprint that does not depend on the order in which the incarnations were added.
    pub fn fingerprint(&self) -> u64 {
        let hash_prefix = |last: &Dot| point(&[0, last.incarnation.0, last.counter]);
        let hash_run = |run: &Run| point(&[1, run.incarnation.0, run.from, run.to]);

        let prefixes = self.upto.iter().map(hash_prefix);
        let runs = self.above_gaps().iter().map(hash_run);
        let closed = self.closed().iter().map(|incarnation| point(&[4, incarnation.0]));
        prefixes.chain(runs).chain(closed).fold(0, u64::wrapping_add)
    }

    /// The dots below and including `dot` of its incarnation that this vector has seen.
    pub(crate) fn seen_through(&self, dot: Dot) -> Self {
        let mut below = Self::new();
        below.see_upto(dot.incarnation, self.upto_of(dot.incarnation).min(dot.counter));

        let starts_below = |run: &&Run| run.incarnation == dot.incarnation && run.from <= dot.counter;
        for run in self.above_gaps().iter().filter(starts_below) {
            below.see_run(Run {
                to: run.to.min(dot.counter),
                ..*run
            });
        }

        below.see(dot);
        below
    }

    /// True when every dot seen here is of this incarnation or is in `other`.
    #[inline]
    pub fn is_covered_except(&self, incarnation: Incarnation, other: &Self) -> bool {
        let known = |last: &Dot| {
            last.incarnation == incarnation
                || other.upto_of(last.incarnation) >= last.counter
                || other.is_closed(last.incarnation)
        };
        let known_run =
            |run: &Run| run.incarnation == incarnation || other.contains_run(run.incarnation, run.from, run.to);
        self.upto.iter().all(known) && self.above_gaps().iter().all(known_run)
    }

    /// True when both have seen the same of an open incarnation.
    pub(crate) fn agrees_on(&self, incarnation: Incarnation, other: &Self) -> bool {
        let above_gaps = |vector: &Self| {
            vector
                .above_gaps()
                .iter()
                .filter(|run| run.incarnation == incarnation)
                .copied()
                .collect::<Vec<_>>()
        };
        self.upto_of(incarnation) == other.upto_of(incarnation) && above_gaps(self) == above_gaps(other)
    }

    /// Drops the dots above gaps for the selected incarnations. Only for a vector that may safely under-report.
    pub(crate) fn drop_gaps(&mut self, is_selected: impl Fn(Incarnation) -> bool) {
        if let Some(extras) = &mut self.extras {
            extras.above_gaps.retain(|run| !is_selected(run.incarnation));
            extras.above_gaps.shrink_to_fit();

            if extras.above_gaps.is_empty() && extras.closed.is_empty() {
                self.extras = None;
            }
        }
    }

    /// The number of gaps.
    #[inline]
    pub fn gaps(&self) -> usize {
        self.above_gaps().len()
    }

    /// The heap bytes of this vector, excluding the struct itself.
    #[inline]
    pub fn heap_bytes(&self) -> usize {
        let extras = self.extras.as_ref().map_or(0, |extras| {
            size_of::<Extras>()
                + extras.above_gaps.capacity() * size_of::<Run>()
                + extras.closed.capacity() * size_of::<Incarnation>()
        });
        self.upto.capacity() * size_of::<Dot>() + extras
    }

    /// Bytes of this vector in a message: 16 for each open incarnation, 24 for each run above a gap, 8 for each closed
    /// incarnation, 6 for counts.
    pub fn message_bytes(&self) -> usize {
        6 + 16 * self.upto.len() + 24 * self.above_gaps().len() + 8 * self.closed().len()
    }

    #[inline]
    fn above_gaps(&self) -> &[Run] {
        self.extras.as_ref().map_or(&[], |extras| &extras.above_gaps)
    }

    #[inline]
    fn closed(&self) -> &[Incarnation] {
        self.extras.as_ref().map_or(&[], |extras| &extras.closed)
    }

    /// The index of an open incarnation, which is added if it is new; `None` for a closed one.
    #[inline]
    fn position(&mut self, incarnation: Incarnation) -> Option<usize> {
        if let Some(index) = self.upto.iter().position(|last| last.incarnation == incarnation) {
            return Some(index);
        }
        if self.is_closed(incarnation) {
            return None;
        }

        self.upto.reserve_exact(1);
        self.upto.push(Dot {
            incarnation,
            counter: 0,
        });
        Some(self.upto.len() - 1)
    }

    /// Whether every dot of a run was seen.
    fn contains_run(&self, incarnation: Incarnation, from: u64, to: u64) -> bool {
        let from = from.max(self.upto_of(incarnation) + 1);
        let covers = |run: &Run| run.incarnation == incarnation && run.from <= from && to <= run.to;
        from > to || self.above_gaps().iter().any(covers) || self.is_closed(incarnation)
    }

    /// Marks a run of an open incarnation as seen, merging it with the runs that it touches.
    fn see_run(&mut self, mut run: Run) {
        let extras = self.extras.get_or_insert_default();
        extras.above_gaps.retain(|known| {
            let touches = known.incarnation == run.incarnation && known.from <= run.to + 1 && run.from <= known.to + 1;
            if touches {
                run.from = run.from.min(known.from);
                run.to = run.to.max(known.to);
            }
            !touches
        });

        let insert_at = extras
            .above_gaps
            .partition_point(|known| (known.incarnation, known.from) < (run.incarnation, run.from));
        if extras.above_gaps.len() == extras.above_gaps.capacity() {
            // Grow by less than double: the capacity counts against the node's memory.
            extras.above_gaps.reserve_exact(4 + extras.above_gaps.len() / 4);
        }
        extras.above_gaps.insert(insert_at, run);

        if let Some(index) = self.position(run.incarnation) {
            self.merge_into_prefix(index);
        }
    }

    /// Marks many runs as seen: sorts them with the known runs and merges those that touch.
    fn see_runs(&mut self, runs: impl Iterator<Item = Run>) {
        let runs: Vec<Run> = runs.filter(|run| self.position(run.incarnation).is_some()).collect();
        if runs.is_empty() {
            return;
        }

        let extras = self.extras.get_or_insert_default();
        extras.above_gaps.extend(runs);
        extras
            .above_gaps
            .sort_unstable_by_key(|run| (run.incarnation, run.from));
        extras.above_gaps.dedup_by(|run, before| {
            let touches = run.incarnation == before.incarnation && run.from <= before.to + 1;
            if touches {
                before.to = before.to.max(run.to);
            }
            touches
        });

        for index in 0..self.upto.len() {
            self.merge_into_prefix(index);
        }
        if let Some(extras) = &mut self.extras {
            extras.above_gaps.shrink_to_fit();
        }
    }

    /// Merges into `upto` the runs that a gap no longer separates from it.
    fn merge_into_prefix(&mut self, index: usize) {
        let incarnation = self.upto[index].incarnation;
        let mut upto = self.upto[index].counter;
        let Some(extras) = &mut self.extras else { return };

        extras.above_gaps.retain(|run| {
            let follows = run.incarnation == incarnation && run.from <= upto + 1;
            if follows {
                upto = upto.max(run.to);
            }
            !follows
        });

        if extras.above_gaps.is_empty() && extras.closed.is_empty() {
            self.extras = None;
        }
        self.upto[index].counter = upto;
    }
}

impl PartialEq for VersionVector {
    fn eq(&self, other: &Self) -> bool {
        self.covers(other) && other.covers(self)
    }
}

impl Eq for VersionVector {}

#[cfg(test)]
mod tests {
    use super::*;

    /// A dot on one of three nodes: the node is the incarnation number modulo three.
    fn dot(incarnation: u64, counter: u64) -> Dot {
        Dot {
            incarnation: Incarnation::new(incarnation, (incarnation % 3) as NodeId),
            counter,
        }
    }

    #[test]
    fn a_gap_is_remembered_and_closes_when_the_missing_dot_arrives() {
        let mut vector = VersionVector::new();
        for counter in [1, 3, 4, 6] {
            vector.see(dot(7, counter));
        }
        let incarnation = dot(7, 1).incarnation;
        assert!(vector.contains(dot(7, 4)) && !vector.contains(dot(7, 2)) && !vector.contains(dot(7, 5)));
        assert_eq!(
            (vector.upto_of(incarnation), vector.last_of(incarnation), vector.gaps()),
            (1, 6, 2)
        );

        vector.see(dot(7, 2));
        assert_eq!(vector.upto_of(incarnation), 4);
        vector.see(dot(7, 5));
        assert_eq!((vector.upto_of(incarnation), vector.gaps()), (6, 0));
    }

    #[test]
    fn equality_and_fingerprint_do_not_depend_on_the_order_of_seeing() {
        let mut a = VersionVector::new();
        let mut b = VersionVector::new();
        let dots = [dot(1, 1), dot(2, 1), dot(2, 2), dot(1, 3), dot(3, 2)];
        dots.iter().for_each(|&dot| a.see(dot));
        dots.iter().rev().for_each(|&dot| b.see(dot));
        assert_eq!(a, b);
        assert_eq!(a.fingerprint(), b.fingerprint());
        b.see(dot(1, 2));
        assert!(b.covers(&a) && !a.covers(&b) && a.fingerprint() != b.fingerprint());
    }

    #[test]
    fn closing_an_incarnation_covers_earlier_ones_and_costs_one_word_per_node() {
        let mut vector = VersionVector::new();
        for incarnation in [1, 4, 7, 10, 2] {
            vector.see(dot(incarnation, 2));
        }

        vector.close(dot(7, 1).incarnation);
        assert!(vector.contains(dot(1, 9)) && vector.contains(dot(4, 1)) && vector.contains(dot(7, 3)));
        assert!(vector.contains(dot(10, 2)) && !vector.contains(dot(10, 1)) && !vector.contains(dot(2, 1)));
        vector.close(dot(4, 1).incarnation);
        vector.see(dot(4, 5));
        assert_eq!((vector.closed().len(), vector.upto.len(), vector.gaps()), (1, 2, 2));

        let mut other = VersionVector::new();
        other.see(dot(7, 1));
        assert!(vector.covers(&other) && !other.covers(&vector));
        other.join(&vector);
        assert_eq!((other.fingerprint(), other.upto.len()), (vector.fingerprint(), 2));
    }
}
