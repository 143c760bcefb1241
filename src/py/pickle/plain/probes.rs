//! Guards against hash flooding. An attacker who chooses a number chooses its hash, and so the slots that CPython
//! probes. Keys with different hashes can all probe each other's slots, and each insertion then takes linear time. Here
//! each probe sequence is followed in a bitmap first, so its cost is known before the key is put into the container.
//!
//! Invariant: the table has the size that CPython's has after the same keys, and each key has the same slot, as long as none is
//! inserted twice. No call probes far more slots than it is allowed.

/// CPython's constants for the probe sequence.
const PERTURB_SHIFT: u32 = 5;
const LINEAR_PROBES: usize = 9;

/// The cost of one run of linear probes. They are adjacent in memory, so they count as fewer.
const LINEAR_PROBES_COST: usize = 4;

const SLOTS_MIN: usize = 8;

/// A set with more keys grows by a smaller factor.
const LARGE_SET: usize = 50_000;

/// A model of the hash table of a dict or a set, with one bit for each occupied slot.
pub(crate) struct ProbeModel {
    is_set: bool,
    hashes: Vec<usize>,
    occupied: Vec<u64>,
    mask: usize,
    /// A dict with only string keys has another layout, and is rebuilt for its first other key.
    has_only_strings: bool,
}

impl ProbeModel {
    pub(crate) fn new(is_set: bool) -> Self {
        Self {
            is_set,
            hashes: Vec::new(),
            occupied: vec![0],
            mask: SLOTS_MIN - 1,
            has_only_strings: true,
        }
    }

    /// How many keys were added.
    pub(crate) const fn len(&self) -> usize {
        self.hashes.len()
    }

    /// Adds a key. Returns the number of taken slots that it probed, plus those of all keys if the table grows.
    #[inline]
    pub(crate) fn add(&mut self, hash: isize, is_text: bool, probes_max: usize) -> usize {
        let hash = hash.cast_unsigned();
        let mut probes = 0;
        if !self.is_set {
            let used = self.hashes.len();
            if self.has_only_strings && !is_text && used > 0 {
                probes += self.grow(3 * used, probes_max);
            }
            self.has_only_strings &= is_text;
            if used >= (self.mask + 1) * 2 / 3 {
                probes += self.grow(3 * used, probes_max);
            }
        }

        probes += self.insert(hash);
        self.hashes.push(hash);
        let used = self.hashes.len();
        if self.is_set && used * 5 >= self.mask * 3 {
            let factor = if used > LARGE_SET { 2 } else { 4 };
            probes += self.grow(factor * used + 1, probes_max);
        }
        probes
    }

    #[inline(never)]
    fn grow(&mut self, slots_min: usize, probes_max: usize) -> usize {
        let slots = slots_min.next_power_of_two().max(SLOTS_MIN);
        self.mask = slots - 1;
        self.occupied.clear();
        self.occupied.resize(slots.div_ceil(64), 0);
        let mut probes = 0;

        for index in 0..self.hashes.len() {
            probes += self.insert(self.hashes[index]);
            if probes > probes_max {
                break;
            }
        }
        probes
    }

    /// Takes the first free slot in the probe sequence of a hash.
    #[inline]
    fn insert(&mut self, hash: usize) -> usize {
        let mut index = hash & self.mask;
        if self.try_occupy(index) {
            0
        } else {
            self.insert_after_collision(hash, &mut index)
        }
    }

    fn insert_after_collision(&mut self, hash: usize, index: &mut usize) -> usize {
        let mut perturb = hash;
        let mut probes = 1;
        loop {
            if self.is_set && *index + LINEAR_PROBES <= self.mask {
                for next in *index + 1..=*index + LINEAR_PROBES {
                    if self.try_occupy(next) {
                        return probes;
                    }
                }
                probes += LINEAR_PROBES_COST;
            }

            perturb >>= PERTURB_SHIFT;
            *index = index.wrapping_mul(5).wrapping_add(perturb).wrapping_add(1) & self.mask;
            if self.try_occupy(*index) {
                return probes;
            }
            probes += 1;
        }
    }

    /// False when the slot is taken already.
    #[inline]
    fn try_occupy(&mut self, slot: usize) -> bool {
        let word = &mut self.occupied[slot / 64];
        let bit = 1 << (slot % 64);
        let is_free = *word & bit == 0;
        *word |= bit;
        is_free
    }
}
