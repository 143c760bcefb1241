//! The tally of a partition: a count and an order-independent checksum of its live entries. It leaves out the
//! library's own keys, as `len` and iteration do.
//! ```text
//!   an entry becomes live        count + 1, add the hash of its dot
//!   it stops being live          count - 1, subtract that hash
//! ```
//! Invariant: nodes with equal tallies of a partition have the same live writes. A dot identifies one write, so
//! different sums mean different sets; two sets have the same sum with probability 2^-64.

use crate::protocol::version_vector::Dot;

/// The count and checksum of live entries. Aligned like the count, so that a partition needs no padding for it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(C, packed(4))]
pub struct Tally {
    live: u32,
    sum: u64,
}

impl Tally {
    /// The empty tally.
    pub(super) const NONE: Self = Self { live: 0, sum: 0 };

    /// The number of live entries.
    pub const fn live(self) -> u64 {
        self.live as u64
    }

    /// Adds the live write with this dot.
    #[inline]
    pub(super) const fn add(&mut self, dot: Dot) {
        self.live += 1;
        self.sum = self.sum.wrapping_add(hash_dot(dot));
    }

    /// Subtracts the write with this dot, which is no longer live.
    #[inline]
    pub(super) const fn remove(&mut self, dot: Dot) {
        self.live -= 1;
        self.sum = self.sum.wrapping_sub(hash_dot(dot));
    }
}

/// A pseudorandom hash of a dot (the finalizer of splitmix64; Steele, Lea and Flood, 2014).
#[inline]
pub(super) const fn hash_dot(dot: Dot) -> u64 {
    let seed = dot.incarnation.0.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let mut mixed = seed.wrapping_add(dot.counter);
    mixed = (mixed ^ mixed >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    mixed = (mixed ^ mixed >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ mixed >> 31
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::version_vector::Incarnation;
    use std::collections::HashSet;

    fn dots() -> impl Iterator<Item = Dot> {
        let dots_of = |incarnation| {
            (1..200).map(move |counter| Dot {
                incarnation: Incarnation::new(incarnation, 7),
                counter,
            })
        };
        (1..6).flat_map(dots_of)
    }

    fn tally(dots: impl Iterator<Item = Dot>) -> Tally {
        let mut tally = Tally::NONE;
        dots.for_each(|dot| tally.add(dot));
        tally
    }

    #[test]
    fn tally_is_order_independent_and_remove_undoes_add() {
        let forward = tally(dots());
        let mut backward = tally(dots().collect::<Vec<_>>().into_iter().rev());
        assert_eq!((backward, backward.live()), (forward, 5 * 199));
        dots().for_each(|dot| backward.remove(dot));
        assert_eq!(backward, Tally::NONE);
    }

    #[test]
    fn different_pairs_of_dots_have_different_tallies() {
        let all: Vec<Dot> = dots().collect();
        let pairs = || (0..all.len()).flat_map(|one| (0..one).map(move |other| (one, other)));
        let sums: HashSet<u64> = pairs()
            .map(|(one, other)| tally([all[one], all[other]].into_iter()).sum)
            .collect();
        assert_eq!(sums.len(), pairs().count());
    }
}
