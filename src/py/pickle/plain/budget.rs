//! A time budget for the keys of dicts and sets. A few bytes of a pickle can repeat a long key, double a nested one, or
//! add a key with a colliding hash. That is quick to read, but may take hours to insert. Here that time is counted
//! before it is spent.
//!
//! The unit is a visit: hashing or comparing one small object. The pickle's length sets the budget. A key is charged for
//! its parts, for other keys with its hash, and for the slots that it probes (`probes.rs`). Long strings are interned
//! instead, because identical objects need no comparison.
//!
//! Invariant: the time that keys take is at most proportional to the length of their pickle. A real dict or set that pickle
//! wrote is far below the limit.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use pyo3::prelude::*;
use pyo3::types::{PyBool, PyBytes, PyDict, PyFloat, PyFrozenSet, PyInt, PySet, PyString, PyTuple};

use super::classes;
use super::probes::ProbeModel;
use crate::pickle::objects::{dict_object, no_memory};
use crate::runtime::unwinding::Run;
use dcc_core::system::stack;

/// The budget for each byte. Reusing a tuple of a hundred objects as a key takes a hundred visits, and the six bytes
/// that encode it earn 384.
const VISITS_PER_BYTE: usize = 64;

/// Bytes of a string that are compared, or of an integer that are hashed, in the time of a visit.
const BYTES_PER_VISIT: usize = 16;

/// A longer string is slow to compare. A character has at most four bytes.
const TEXT_BYTES_MAX: usize = 255;
const CHAR_BYTES_MAX: usize = 4;

/// Tuples in tuples are hashed and compared by recursion. Pickle's writer gives up before this depth.
const HASHED_DEPTH_MAX: usize = 1000;

/// A generous bound on the stack that one level of that recursion takes.
const STACK_BYTES_PER_LEVEL: usize = 512;

/// A key is compared with each key that has the same hash. For a `Decimal`, that takes this many visits.
const VISITS_PER_COLLISION: usize = 8;

/// Collisions are not counted for this many cheap keys, because even comparing all pairs of them is fast.
const COLLISIONS_COUNTED_FROM: usize = 256;
const CHEAP_KEY_VISITS_MAX: usize = 16;

/// Comparing an integer with a `Decimal` converts it to base ten, in quadratic time: its length squared, divided by
/// this.
const SQUARED_BYTES_PER_VISIT: usize = 1024;

/// The cost of probing one occupied slot.
const VISITS_PER_PROBE: usize = 2;

/// Probes are not counted in smaller containers. A frozenset has a lower limit, because it may be compared repeatedly.
const PROBES_COUNTED_FROM: usize = 256;
const FROZEN_PROBES_COUNTED_FROM: usize = 16;

/// Probes are counted only after insertions have taken this long per byte. Usual keys take a tenth of that.
const UNCOUNTED_PER_BYTE: Duration = Duration::from_nanos(100);

/// Keys are inserted in batches of this size. The time and the number of duplicates are checked after each.
pub(crate) const KEYS_PER_BATCH: usize = 250;

/// What one key costs.
#[derive(Default)]
struct KeyCost {
    /// The cost of hashing it, or of comparing it with an equal key.
    visits: usize,
    /// The extra cost of comparing it with a `Decimal`.
    conversion_visits: usize,
    /// It is or contains a `Decimal`.
    has_decimal: bool,
}

/// The keys of one container that have the same hash.
#[derive(Default)]
struct CollidingKeys {
    keys: usize,
    /// The cost of comparing a `Decimal` with all of them.
    conversion_visits: usize,
    with_decimal: usize,
}

/// What the keys of a pickle may still cost.
pub(crate) struct KeyBudget<'py> {
    visits: usize,
    /// There is a string that takes long to compare.
    has_long_text: bool,
    /// By address: each long string key and its interned copy. The key is held so that its address is not reused.
    long_texts: HashMap<usize, [Bound<'py, PyAny>; 2]>,
    /// The interned long strings.
    interned_texts: Option<Bound<'py, PyDict>>,
    /// There is an integer of more than 64 bits.
    has_long_int: bool,
    /// How many keys were not strings.
    non_string_keys: usize,
    /// How many keys had a type whose hashes can be made to collide.
    collidable_keys: usize,
    /// Those keys, by container and hash.
    collisions: HashMap<(usize, isize), CollidingKeys>,
    /// What was paid for their comparisons.
    compared: usize,
    /// The time left for insertions into large containers before probes are counted, and the start of the current
    /// batch.
    uncounted: Duration,
    started_at: Option<Instant>,
    /// By address: the large containers whose probes are counted. Each is held so that its address is not reused.
    slots: HashMap<usize, (Bound<'py, PyAny>, ProbeModel)>,
    /// How many frozensets were made. The count identifies a frozenset that has no address yet.
    frozensets: usize,
    /// By address: the extra cost of comparing a frozenset with an equal one, if there is any.
    frozen: HashMap<usize, usize>,
}

impl<'py> KeyBudget<'py> {
    pub(crate) fn new(pickle_bytes: usize) -> Self {
        Self {
            visits: pickle_bytes.saturating_mul(VISITS_PER_BYTE),
            has_long_text: false,
            long_texts: HashMap::new(),
            interned_texts: None,
            has_long_int: false,
            non_string_keys: 0,
            collidable_keys: 0,
            collisions: HashMap::new(),
            compared: 0,
            uncounted: UNCOUNTED_PER_BYTE.saturating_mul(u32::try_from(pickle_bytes).unwrap_or(u32::MAX)),
            started_at: None,
            slots: HashMap::new(),
            frozensets: 0,
            frozen: HashMap::new(),
        }
    }

    /// Records that the pickle has a string of this length.
    #[inline]
    pub(crate) const fn record_text(&mut self, bytes: usize) {
        self.has_long_text |= bytes > TEXT_BYTES_MAX;
    }

    /// Whether some strings are slow to compare, so that keys must be interned.
    #[inline]
    pub(crate) const fn has_long_text(&self) -> bool {
        self.has_long_text
    }

    /// Interns a long string, so that it is compared once however often it is a key. Returns `None` for other keys.
    pub(crate) fn intern(&mut self, key: &Bound<'py, PyAny>) -> PyResult<Option<Bound<'py, PyAny>>> {
        let is_text = key.is_exact_instance_of::<PyString>() || key.is_exact_instance_of::<PyBytes>();
        if !is_text || key.len()? <= TEXT_BYTES_MAX / CHAR_BYTES_MAX {
            return Ok(None);
        }

        let address = key.as_ptr() as usize;
        if let Some([_, interned]) = self.long_texts.get(&address) {
            return Ok(Some(interned.clone()));
        }

        let texts = match &mut self.interned_texts {
            Some(texts) => texts,
            none => none.insert(dict_object(key.py()).ok_or_else(no_memory)?.cast_into()?),
        };
        let interned = match texts.get_item(key)? {
            Some(interned) => interned,
            None => {
                texts.set_item(key, key)?;
                key.clone()
            }
        };
        self.long_texts.insert(address, [key.clone(), interned.clone()]);
        Ok(Some(interned))
    }

    /// Records that the pickle has an integer of this length.
    #[inline]
    pub(crate) const fn record_int(&mut self, bytes: usize) {
        self.has_long_int |= bytes > size_of::<i64>();
    }

    /// Whether probes are counted in any container. String keys must then be charged too, because they occupy slots.
    #[inline]
    pub(crate) fn counts_probes(&self) -> bool {
        !self.slots.is_empty()
    }

    /// Charges for keys that are about to be inserted into a dict or a set. Returns false if the budget is exhausted.
    #[inline]
    pub(crate) fn charge_keys<'a>(
        &mut self,
        container: &Bound<'py, PyAny>,
        keys: impl ExactSizeIterator<Item = &'a Bound<'py, PyAny>> + Clone,
    ) -> bool
    where
        'py: 'a,
    {
        let before = self.non_string_keys;
        let address = container.as_ptr() as usize;
        if !keys.clone().all(|key| self.charge_key(address, key, false)) {
            return false;
        }
        if self.non_string_keys == before && self.slots.is_empty() {
            return true;
        }

        if keys.len() < PROBES_COUNTED_FROM
            && container
                .len()
                .is_ok_and(|length| length + keys.len() < PROBES_COUNTED_FROM)
        {
            return true;
        }

        if !self.slots.contains_key(&address) {
            if !self.uncounted.is_zero() || self.non_string_keys == before {
                self.started_at = Some(Instant::now());
                return true;
            }
            if !self.model_table(container) {
                return false;
            }
        }

        self.charge_probes(address, keys)
    }

    /// Updates the model after an insertion, because a duplicate key has taken no slot. Returns false if the budget is
    /// exhausted.
    #[inline]
    pub(crate) fn record_insertion(&mut self, container: &Bound<'py, PyAny>) -> bool {
        if let Some(started_at) = self.started_at.take() {
            self.uncounted = self.uncounted.saturating_sub(started_at.elapsed());
            return true;
        }

        if self.slots.is_empty() {
            return true;
        }
        let Some((_, slots)) = self.slots.get(&(container.as_ptr() as usize)) else {
            return true;
        };

        let length = container.len().unwrap_or_default();
        slots.len() == length || (self.charge(length) && self.model_table(container))
    }

    /// Builds the model of a container's table. A set does not keep its insertion order, so it is refilled in a known
    /// one.
    #[inline(never)]
    fn model_table(&mut self, container: &Bound<'py, PyAny>) -> bool {
        let set = container.cast_exact::<PySet>().ok();
        let mut slots = ProbeModel::new(set.is_some());
        let Ok(keys) = container.iterate() else { return false };
        let keys: Vec<_> = keys.flatten().collect();
        for key in &keys {
            let Ok(hash) = key.hash() else { return false };
            let probes = slots.add(hash, key.is_exact_instance_of::<PyString>(), self.visits);
            if !self.charge(VISITS_PER_PROBE.saturating_mul(probes)) {
                return false;
            }
        }

        if let Some(set) = set {
            set.clear();
            if keys.iter().any(|key| set.add(key).is_err()) {
                return false;
            }
        }

        self.slots
            .insert(container.as_ptr() as usize, (container.clone(), slots));
        true
    }

    /// Charges for the occupied slots that new keys probe.
    #[inline(never)]
    fn charge_probes<'a>(&mut self, address: usize, keys: impl Iterator<Item = &'a Bound<'py, PyAny>>) -> bool
    where
        'py: 'a,
    {
        let Some((_, slots)) = self.slots.get_mut(&address) else {
            return true;
        };

        for key in keys {
            // An unhashable key is reported when it is put into the container.
            let Ok(hash) = key.hash() else { return true };
            let probes = slots.add(hash, key.is_exact_instance_of::<PyString>(), self.visits);
            match self.visits.checked_sub(VISITS_PER_PROBE.saturating_mul(probes)) {
                Some(left) => self.visits = left,
                None => return false,
            }
        }
        true
    }

    /// Charges for the keys of a frozenset. Returns the cost of looking them up again, or `None` if the budget is
    /// exhausted.
    pub(crate) fn charge_frozen_keys<'a>(
        &mut self,
        keys: impl ExactSizeIterator<Item = &'a Bound<'py, PyAny>> + Clone,
    ) -> Option<usize>
    where
        'py: 'a,
    {
        let non_string_keys = self.non_string_keys;
        let compared = self.compared;
        self.frozensets += 1;

        // No real object has this address.
        let container = usize::MAX - self.frozensets;
        if !keys.clone().all(|key| self.charge_key(container, key, true)) {
            return None;
        }

        let mut probes = 0;
        if self.non_string_keys > non_string_keys && keys.len() >= FROZEN_PROBES_COUNTED_FROM {
            let mut slots = ProbeModel::new(true);
            for key in keys {
                // An unhashable key is reported when the frozenset is made.
                let Ok(hash) = key.hash() else { break };
                let probe_visits = VISITS_PER_PROBE.saturating_mul(slots.add(hash, false, self.visits));
                if !self.charge(probe_visits) {
                    return None;
                }
                probes += probe_visits;
            }
        }

        Some(probes + self.compared - compared)
    }

    /// Records the cost that `charge_frozen_keys` returned for a frozenset.
    pub(crate) fn record_frozenset(&mut self, frozenset: &Bound<'_, PyAny>, cost: usize) {
        let address = frozenset.as_ptr() as usize;
        if cost > 0 {
            self.frozen.insert(address, cost);
        } else if !self.frozen.is_empty() {
            self.frozen.remove(&address);
        }
    }

    /// Charges for one key. Returns false if the budget is exhausted.
    #[inline]
    fn charge_key(&mut self, container: usize, key: &Bound<'_, PyAny>, is_frozen: bool) -> bool {
        // The hash of a string is kept, and is salted.
        if key.is_exact_instance_of::<PyString>() || key.is_exact_instance_of::<PyBytes>() {
            return true;
        }

        self.non_string_keys += 1;
        // Only a few short numbers can share a hash.
        let is_short = (!self.has_long_int && key.is_exact_instance_of::<PyInt>())
            || key.is_exact_instance_of::<PyFloat>()
            || key.is_exact_instance_of::<PyBool>()
            || key.is_none();
        is_short || self.charge_collisions(container, key, is_frozen)
    }

    #[inline(never)]
    fn charge_collisions(&mut self, container: usize, key: &Bound<'_, PyAny>, is_frozen: bool) -> bool {
        let Some(cost) = self.charge_traversal(key) else {
            return false;
        };

        self.collidable_keys += 1;
        let is_cheap = cost.visits <= CHEAP_KEY_VISITS_MAX && cost.conversion_visits == 0 && !cost.has_decimal;
        if is_cheap && !is_frozen && self.collidable_keys <= COLLISIONS_COUNTED_FROM {
            return true;
        }

        // An unhashable key is reported when it is put into the container.
        let Ok(hash) = key.hash() else { return true };
        let colliding = self.collisions.entry((container, hash)).or_default();
        let compared = colliding.keys.saturating_mul(cost.visits.max(VISITS_PER_COLLISION));
        let converted = cost.conversion_visits.saturating_mul(colliding.with_decimal);

        let conversion_visits = if cost.has_decimal {
            colliding.conversion_visits
        } else {
            0
        };

        colliding.keys += 1;
        colliding.conversion_visits = colliding.conversion_visits.saturating_add(cost.conversion_visits);
        colliding.with_decimal += usize::from(cost.has_decimal);
        let total = compared.saturating_add(converted).saturating_add(conversion_visits);
        self.compared = self.compared.saturating_add(total);
        self.charge(total)
    }

    #[inline]
    const fn charge(&mut self, visits: usize) -> bool {
        match self.visits.checked_sub(visits) {
            Some(left) => {
                self.visits = left;
                true
            }
            None => false,
        }
    }

    /// Charges for hashing an object or comparing it with an equal one, which visits each occurrence of each item in
    /// its tuples and frozensets. Returns `None` if the budget is exhausted or the nesting is too deep.
    fn charge_traversal(&mut self, object: &Bound<'_, PyAny>) -> Option<KeyCost> {
        let before = self.visits;
        let mut cost = KeyCost::default();

        // For each enclosing container: its remaining items, and how often each may be compared.
        let mut path = Vec::new();
        let mut next = Some(object.clone());

        loop {
            if let Some(object) = next.take() {
                let mut times: usize = path.last().map_or(1, |(_, times)| *times);
                let bytes = self.shallow_bytes(&object);
                let frozen = object.cast_exact::<PyFrozenSet>().ok();
                let lookup_cost = frozen
                    .and_then(|_| self.frozen.get(&(object.as_ptr() as usize)))
                    .copied();
                if !self.charge((1 + bytes / BYTES_PER_VISIT).saturating_add(lookup_cost.unwrap_or(0))) {
                    return None;
                }

                if frozen.is_some() || object.is_exact_instance_of::<PyTuple>() {
                    if path.len() == HASHED_DEPTH_MAX || path.len() * STACK_BYTES_PER_LEVEL > stack::remaining_bytes() {
                        return None;
                    }
                    if lookup_cost.is_some() {
                        times = times.saturating_mul(object.len().unwrap_or(usize::MAX));
                    }
                    path.push((object.iterate().ok()?, times));
                } else if bytes > 0 && object.is_exact_instance_of::<PyInt>() {
                    let conversion_visits = bytes.saturating_mul(bytes) / SQUARED_BYTES_PER_VISIT;
                    cost.conversion_visits = cost
                        .conversion_visits
                        .saturating_add(conversion_visits.saturating_mul(times));
                } else {
                    cost.has_decimal = cost.has_decimal || classes::is_decimal(&object);
                }
            } else if path.is_empty() {
                cost.visits = before - self.visits;
                return Some(cost);
            }

            while let Some((items, _)) = path.last_mut() {
                next = items.next().and_then(Result::ok);
                if next.is_some() {
                    break;
                }
                path.pop();
            }
        }
    }

    /// The bytes of an object that are hashed or compared, not counting its items.
    fn shallow_bytes(&self, object: &Bound<'_, PyAny>) -> usize {
        if let Ok(bytes) = object.cast_exact::<PyBytes>() {
            bytes.as_bytes().len()
        } else if object.is_exact_instance_of::<PyString>() {
            object.len().unwrap_or(usize::MAX)
        } else if self.has_long_int && object.is_exact_instance_of::<PyInt>() {
            let bits = object
                .run_method("bit_length", ())
                .and_then(|bits| bits.extract::<usize>());
            bits.map_or(usize::MAX, |bits| bits / 8)
        } else {
            0
        }
    }
}
