//! Dotted version vectors (Preguiça, Baquero et al., 2010), which anti-entropy compares to find missing writes.
//! ```text
//!   accepted writes of one partition          its version vector
//!   a1 a2 a3 .. a5 a6   b1 b2                  upto: a=3 b=2   beyond: a5-a6   closed: ended and fully seen
//! ```
//! A *dot* identifies one accepted write. A *version vector* is the set of dots that a node has seen in a partition,
//! including writes that it has since evicted, removed or overwritten. Nodes compare what they have *seen*, not what
//! they hold, so an eviction is not a difference.
//!
//! Invariant: joining is commutative, associative and idempotent, and a vector never loses a dot. An ended incarnation
//! costs nothing once every replica has seen all its dots: only the last such incarnation of each node is stored.

use dcc_core::model::hash::point;
use dcc_core::model::ids::{NodeId, PartitionId};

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

/// Combines the version vector fingerprints of these partitions into 128 bits. The order does not matter.
pub fn sum_of_fingerprints(partitions: &[PartitionId], prints: &[u64]) -> u128 {
    partitions.iter().zip(prints).fold(0, |sum: u128, (&id, &print)| {
        let half = |number| u128::from(point(&[number, u64::from(id), print]));
        sum.wrapping_add(half(2) << 64 | half(3))
    })
}

/// The set of dots seen in one partition.
#[derive(Clone, Debug, Default)]
pub struct VersionVector {
    upto: Vec<(Incarnation, u64)>,
    /// Rarely needed state, boxed so that it takes one word when absent.
    rest: Option<Box<Rest>>,
}

#[derive(Clone, Debug, Default)]
struct Rest {
    /// Ranges of dots seen above a gap: sorted, never adjacent. Empty unless a message is missing.
    beyond: Vec<Run>,
    /// Each node's latest closed incarnation. All dots of that one and of earlier ones count as seen.
    closed: Vec<Incarnation>,
}

impl VersionVector {
    /// The extra bytes that a vector takes once it has gaps or closed incarnations.
    pub const REST_BYTES: usize = size_of::<Rest>();

    /// A vector that has seen nothing.
    pub const fn new() -> Self {
        Self {
            upto: Vec::new(),
            rest: None,
        }
    }

    /// True when nothing was seen yet.
    pub fn is_empty(&self) -> bool {
        self.rest.is_none() && self.upto.is_empty()
    }

    /// True when the dot was seen.
    #[inline]
    pub fn has(&self, dot: Dot) -> bool {
        dot.counter <= self.upto_of(dot.incarnation)
            || (self.rest.is_some() && self.has_run(dot.incarnation, dot.counter, dot.counter))
    }

    /// The highest counter below which there is no gap; 0 when none of this incarnation was seen, or it is closed.
    #[inline]
    pub fn upto_of(&self, incarnation: Incarnation) -> u64 {
        self.upto
            .iter()
            .find(|&&(known, _)| known == incarnation)
            .map_or(0, |&(_, counter)| counter)
    }

    /// The highest counter seen of this incarnation, gaps or not.
    pub fn last_of(&self, incarnation: Incarnation) -> u64 {
        let beyond = self.beyond().iter().rev().find(|run| run.incarnation == incarnation);
        beyond.map_or(self.upto_of(incarnation), |run| run.to)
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
        self.upto.iter().map(|&(incarnation, _)| incarnation)
    }

    /// Marks a dot as seen.
    #[inline]
    pub fn see(&mut self, dot: Dot) {
        let Some(at) = self.position(dot.incarnation) else {
            return;
        };
        let upto = &mut self.upto[at].1;
        if dot.counter == *upto + 1 {
            *upto += 1;
            if self.rest.is_some() {
                self.drain(at);
            }
        } else if dot.counter > *upto {
            self.see_run(Run {
                incarnation: dot.incarnation,
                from: dot.counter,
                to: dot.counter,
            });
        }
    }

    /// Marks every dot of this incarnation up to `counter` as seen.
    #[inline]
    pub fn see_upto(&mut self, incarnation: Incarnation, counter: u64) {
        if counter == 0 {
            return;
        }
        let Some(at) = self.position(incarnation) else { return };
        if counter > self.upto[at].1 {
            self.upto[at].1 = counter;
            if self.rest.is_some() {
                self.drain(at);
            }
        }
    }

    /// Marks every dot of this incarnation, and of all earlier incarnations of its node, as seen.
    pub fn close(&mut self, incarnation: Incarnation) {
        let rest = self.rest.get_or_insert_default();
        match rest
            .closed
            .iter_mut()
            .find(|closed| closed.node() == incarnation.node())
        {
            Some(closed) if *closed >= incarnation => return,
            Some(closed) => *closed = incarnation,
            None => {
                rest.closed.reserve_exact(1);
                rest.closed.push(incarnation);
            }
        }
        let stays = |other: Incarnation| other.node() != incarnation.node() || other > incarnation;
        rest.beyond.retain(|run| stays(run.incarnation));
        rest.beyond.shrink_to_fit();
        self.upto.retain(|&(other, _)| stays(other));
        self.upto.shrink_to_fit();
    }

    /// Adds all that `other` has seen.
    pub fn join(&mut self, other: &Self) {
        for &incarnation in other.closed() {
            self.close(incarnation);
        }
        for &(incarnation, counter) in &other.upto {
            self.see_upto(incarnation, counter);
        }
        if !other.beyond().is_empty() {
            self.see_runs(other.beyond().iter().copied());
        }
    }

    /// Marks many dots as seen, at the cost of sorting them.
    pub fn see_all(&mut self, dots: impl Iterator<Item = Dot>) {
        self.see_runs(dots.map(|dot| Run {
            incarnation: dot.incarnation,
            from: dot.counter,
            to: dot.counter,
        }));
    }

    /// True when every dot of `other` was seen.
    pub fn covers(&self, other: &Self) -> bool {
        self.covers_open(other) && other.closed().iter().all(|&incarnation| self.is_closed(incarnation))
    }

    /// Whether this vector has every dot of the incarnations that `other` has not closed.
    pub fn covers_open(&self, other: &Self) -> bool {
        other
            .upto
            .iter()
            .all(|&(incarnation, counter)| self.has_run(incarnation, 1, counter))
            && other
                .beyond()
                .iter()
                .all(|run| self.has_run(run.incarnation, run.from, run.to))
    }

    /// A 64-bit fingerprint that does not depend on the order in which the incarnations were added.
    pub fn fingerprint(&self) -> u64 {
        let runs = self
            .upto
            .iter()
            .map(|&(incarnation, counter)| point(&[0, incarnation.0, counter]));
        let dots = self
            .beyond()
            .iter()
            .map(|run| point(&[1, run.incarnation.0, run.from, run.to]));
        let closed = self.closed().iter().map(|incarnation| point(&[4, incarnation.0]));
        runs.chain(dots)
            .chain(closed)
            .fold(0, |sum, part| sum.wrapping_add(part))
    }

    /// The dots below and including `dot` of its incarnation that this vector has seen.
    pub fn down_from(&self, dot: Dot) -> Self {
        let mut below = Self::new();
        below.see_upto(dot.incarnation, self.upto_of(dot.incarnation).min(dot.counter));
        for run in self
            .beyond()
            .iter()
            .filter(|run| run.incarnation == dot.incarnation && run.from <= dot.counter)
        {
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
    pub fn is_of(&self, incarnation: Incarnation, other: &Self) -> bool {
        let known = |&(of, counter): &(Incarnation, u64)| {
            of == incarnation || other.upto_of(of) >= counter || other.is_closed(of)
        };
        let known_run = |run: &Run| run.incarnation == incarnation || other.has_run(run.incarnation, run.from, run.to);
        self.upto.iter().all(known) && self.beyond().iter().all(known_run)
    }

    /// True when both have seen the same of an open incarnation.
    pub fn is_same_of(&self, incarnation: Incarnation, other: &Self) -> bool {
        let beyond = |vector: &Self| {
            vector
                .beyond()
                .iter()
                .filter(|run| run.incarnation == incarnation)
                .copied()
                .collect::<Vec<_>>()
        };
        self.upto_of(incarnation) == other.upto_of(incarnation) && beyond(self) == beyond(other)
    }

    /// Drops the dots above gaps for the selected incarnations. Only for a vector that may safely under-report.
    pub fn forget_gaps(&mut self, of: impl Fn(Incarnation) -> bool) {
        if let Some(rest) = &mut self.rest {
            rest.beyond.retain(|run| !of(run.incarnation));
            rest.beyond.shrink_to_fit();
            if rest.beyond.is_empty() && rest.closed.is_empty() {
                self.rest = None;
            }
        }
    }

    /// The number of gaps.
    #[inline]
    pub fn gaps(&self) -> usize {
        self.beyond().len()
    }

    /// The heap bytes of this vector, excluding the struct itself.
    #[inline]
    pub fn heap_bytes(&self) -> usize {
        let rest = self.rest.as_ref().map_or(0, |rest| {
            size_of::<Rest>()
                + rest.beyond.capacity() * size_of::<Run>()
                + rest.closed.capacity() * size_of::<Incarnation>()
        });
        self.upto.capacity() * size_of::<(Incarnation, u64)>() + rest
    }

    /// Bytes of this vector in a message: 16 for each open incarnation, 24 for each run above a gap, 8 for each closed
    /// incarnation, 6 for counts.
    pub fn message_bytes(&self) -> usize {
        6 + 16 * self.upto.len() + 24 * self.beyond().len() + 8 * self.closed().len()
    }

    #[inline]
    fn beyond(&self) -> &[Run] {
        self.rest.as_ref().map_or(&[], |rest| &rest.beyond)
    }

    #[inline]
    fn closed(&self) -> &[Incarnation] {
        self.rest.as_ref().map_or(&[], |rest| &rest.closed)
    }

    /// The index of an open incarnation, which is added if it is new; `None` for a closed one.
    #[inline]
    fn position(&mut self, incarnation: Incarnation) -> Option<usize> {
        if let Some(at) = self.upto.iter().position(|&(known, _)| known == incarnation) {
            return Some(at);
        }
        if self.is_closed(incarnation) {
            return None;
        }
        self.upto.reserve_exact(1);
        self.upto.reserve_exact(1);
        self.upto.push((incarnation, 0));
        Some(self.upto.len() - 1)
    }

    /// Whether every dot of a run was seen.
    fn has_run(&self, incarnation: Incarnation, from: u64, to: u64) -> bool {
        let from = from.max(self.upto_of(incarnation) + 1);
        let covers = |run: &Run| run.incarnation == incarnation && run.from <= from && to <= run.to;
        from > to || self.beyond().iter().any(covers) || self.is_closed(incarnation)
    }

    /// Marks a run of an open incarnation as seen, merging it with the runs that it touches.
    fn see_run(&mut self, mut run: Run) {
        let rest = self.rest.get_or_insert_default();
        rest.beyond.retain(|known| {
            let touches = known.incarnation == run.incarnation && known.from <= run.to + 1 && run.from <= known.to + 1;
            if touches {
                (run.from, run.to) = (run.from.min(known.from), run.to.max(known.to));
            }
            !touches
        });
        let place = rest
            .beyond
            .partition_point(|known| (known.incarnation, known.from) < (run.incarnation, run.from));
        if rest.beyond.len() == rest.beyond.capacity() {
            // Grow by less than double: the capacity counts against the node's memory.
            rest.beyond.reserve_exact(4 + rest.beyond.len() / 4);
        }
        rest.beyond.insert(place, run);
        if let Some(at) = self.position(run.incarnation) {
            self.drain(at);
        }
    }

    /// Marks many runs as seen: sorts them with the known runs and merges those that touch.
    fn see_runs(&mut self, runs: impl Iterator<Item = Run>) {
        let runs: Vec<Run> = runs.filter(|run| self.position(run.incarnation).is_some()).collect();
        if runs.is_empty() {
            return;
        }
        let rest = self.rest.get_or_insert_default();
        rest.beyond.extend(runs);
        rest.beyond.sort_unstable_by_key(|run| (run.incarnation, run.from));
        rest.beyond.dedup_by(|run, before| {
            let touches = run.incarnation == before.incarnation && run.from <= before.to + 1;
            if touches {
                before.to = before.to.max(run.to);
            }
            touches
        });
        for at in 0..self.upto.len() {
            self.drain(at);
        }
        if let Some(rest) = &mut self.rest {
            rest.beyond.shrink_to_fit();
        }
    }

    /// Merges into `upto` the runs that a gap no longer separates from it.
    fn drain(&mut self, at: usize) {
        let (incarnation, mut upto) = self.upto[at];
        let Some(rest) = &mut self.rest else { return };
        rest.beyond.retain(|run| {
            let follows = run.incarnation == incarnation && run.from <= upto + 1;
            if follows {
                upto = upto.max(run.to);
            }
            !follows
        });
        if rest.beyond.is_empty() && rest.closed.is_empty() {
            self.rest = None;
        }
        self.upto[at].1 = upto;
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
        assert!(vector.has(dot(7, 4)) && !vector.has(dot(7, 2)) && !vector.has(dot(7, 5)));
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
        dots.iter().for_each(|&d| a.see(d));
        dots.iter().rev().for_each(|&d| b.see(d));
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
        assert!(vector.has(dot(1, 9)) && vector.has(dot(4, 1)) && vector.has(dot(7, 3)));
        assert!(vector.has(dot(10, 2)) && !vector.has(dot(10, 1)) && !vector.has(dot(2, 1)));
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
