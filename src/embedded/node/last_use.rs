//! Last-use times, in 16 bits per slot. As in block floating point, the slots of a page share a base and a unit.
//! ```text
//!   a page's earliest use           a slot's last use             the latest encodable time
//!   |-------------------------------|-----------------------------|
//!   base                            base + number * 2^shift ms    base + 65,535 * 2^shift ms
//! ```
//! Invariant: a decoded time is at most one unit early. The unit follows the spread of the page's times: 1/30,000 of
//! the span from the first to the last, and at least a millisecond.

/// The base and unit of a page's last-use times.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Uses {
    /// Seconds since 1970.
    base_s: u32,
    shift: u8,
}

impl Uses {
    /// A page whose uses all lie after this time, in milliseconds since 1970.
    pub(super) const fn since(time_ms: u64) -> Self {
        // Seconds of 32 bits last until 2106.
        Self { base_s: (time_ms / 1000) as u32, shift: 0 }
    }

    /// An encoding for these times, with as much range again for later ones.
    pub(super) fn of(times_ms: &[u64]) -> Self {
        let first = times_ms.iter().min().copied().unwrap_or_default();
        let last = times_ms.iter().max().copied().unwrap_or_default();
        let mut uses = Self::since(first);
        while last.saturating_sub(uses.base_ms()) >> uses.shift > u64::from(u16::MAX / 2) {
            uses.shift += 1;
        }
        uses
    }

    /// Encodes a time; `None` if it is outside the page's range.
    #[inline]
    pub(super) fn number(self, time_ms: u64) -> Option<u16> {
        u16::try_from(time_ms.checked_sub(self.base_ms())? >> self.shift).ok()
    }

    /// Decodes a time.
    pub(super) const fn time_ms(self, number: u16) -> u64 {
        self.base_ms() + ((number as u64) << self.shift)
    }

    #[inline]
    const fn base_ms(self) -> u64 {
        self.base_s as u64 * 1000
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn decoded_time_is_at_most_one_unit_early(
            // 32-bit seconds overflow in 2106, and the offsets are up to 35 years.
            start in 0..3_000_000_000_000_u64,
            offsets in prop::collection::vec((0..40_u32).prop_flat_map(|bits| 0..=1_u64 << bits), 1..33),
        ) {
            let times: Vec<u64> = offsets.iter().map(|offset| start + offset).collect();
            let uses = Uses::of(&times);
            let (first, last) = (times.iter().min().expect("one"), times.iter().max().expect("one"));
            let unit = ((last - first + 1000) / u64::from(u16::MAX / 4)).max(1);
            for &time in &times {
                let back = uses.time_ms(uses.number(time).expect("the time is in the page's range"));
                prop_assert!(back <= time && time - back <= unit, "{time} came back as {back} in {uses:?}");
            }
            prop_assert!(uses.number(last + (last - first)).is_some(), "no room for later uses");
        }
    }

    #[test]
    fn time_outside_the_range_cannot_be_encoded() {
        let uses = Uses::since(5_000);
        assert_eq!(uses.number(4_999), None);
        assert_eq!(uses.number(5_000 + 65_535), Some(65_535));
        assert_eq!(uses.number(5_000 + 65_536), None);
    }
}
