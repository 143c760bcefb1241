//! A write as the user gave it: a key, a version, and the value of a put.

use crate::model::hybrid_clock::is_of_clock;
use crate::model::key::Key;
use crate::model::known::Known;
use crate::model::lifetime::{LIFETIME_BYTES, Lifetime};
use crate::model::value::Value;
use crate::model::version::{Kind, Timestamp, Version};

/// What must hold for a write beside being newer. The owner that decides looks, and writes, in one step.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Condition {
    /// Nothing more.
    #[default]
    Always,
    /// The key has no value.
    IfAbsent,
    /// Nothing more, also not that it is newer than the last clear: it was written before, elsewhere.
    Copy,
    /// Nothing newer is known than a put with this timestamp: what was read then is still the newest, or was evicted.
    IfNothingSince(Timestamp),
    /// The key has no value, or this write's: it was sent before, and may have arrived.
    IfAbsentAgain,
    /// The same of nothing newer.
    IfNothingSinceAgain(Timestamp),
}

// The released name.
#[doc(hidden)]
pub use Condition as Only;

impl Condition {
    /// Whether the key must be in some way.
    #[inline]
    pub const fn is_condition(self) -> bool {
        !matches!(self, Self::Always | Self::Copy)
    }

    /// The timestamp of the value that the write follows from, if it follows from one.
    #[inline]
    pub const fn seen(self) -> Option<Timestamp> {
        match self {
            Self::IfNothingSince(seen) | Self::IfNothingSinceAgain(seen) => Some(seen),
            _ => None,
        }
    }

    /// Whether the last clear, which has this timestamp, may have taken that value. To the owner that decides it would
    /// look evicted, and the condition would hold.
    #[inline]
    pub fn may_be_cleared(self, last_clear: Option<Timestamp>) -> bool {
        self.seen().zip(last_clear).is_some_and(|(seen, cleared)| seen <= cleared || !is_of_clock(seen))
    }

    /// The condition of a write that is sent once more, because nobody said what became of it.
    #[must_use]
    pub const fn again(self) -> Self {
        match self {
            Self::IfAbsent => Self::IfAbsentAgain,
            Self::IfNothingSince(seen) => Self::IfNothingSinceAgain(seen),
            other => other,
        }
    }

    /// Whether it holds for a write of this version where this is known of the key. Where the same version is in place, somebody
    /// else put the same value at the same time, and was first; unless it was sent before: then the condition held.
    #[inline]
    pub fn holds(self, version: Version, known: Known) -> bool {
        let is_before = |seen| move |known: Version| (known.timestamp, known.kind()) <= (seen, Kind::Put);
        match self {
            Self::Always | Self::Copy => true,
            Self::IfAbsentAgain | Self::IfNothingSinceAgain(_) if known.version() == Some(version) => true,
            Self::IfAbsent | Self::IfAbsentAgain => !known.is_live(),
            Self::IfNothingSince(seen) | Self::IfNothingSinceAgain(seen) => known.version().is_none_or(is_before(seen)),
        }
    }
}

/// A write as the user gave it.
#[derive(Clone, Copy, Debug)]
pub struct Write<'a> {
    /// Which key.
    pub key: Key<'a>,
    /// The version of the write.
    pub version: Version,
    /// The value of a put, `None` for a remove.
    pub value: Option<Value<'a>>,
    /// On which condition.
    pub only: Condition,
    /// The user gave no timestamp: it is this process's clock's. A server refuses one that is far ahead of its own.
    pub by_clock: bool,
}

impl<'a> Write<'a> {
    /// A write of a version that is decided.
    #[inline(always)]
    pub const fn new(key: Key<'a>, version: Version, value: Option<Value<'a>>) -> Self {
        Self { key, version, value, only: Condition::Always, by_clock: false }
    }

    /// A put. Its digest is computed here, once for all owners.
    #[inline(always)]
    pub fn put(key: Key<'a>, timestamp: Timestamp, value: Value<'a>) -> Self {
        Self::put_expiring(key, timestamp, value, Lifetime::NONE)
    }

    /// A put of a value that ends.
    #[inline(always)]
    pub fn put_expiring(key: Key<'a>, timestamp: Timestamp, value: Value<'a>, lifetime: Lifetime) -> Self {
        let version = Version::put(timestamp, value.digest()).with_expiry(lifetime);
        Self::new(key, version, Some(value))
    }

    /// A remove.
    #[inline]
    pub fn remove(key: Key<'a>, timestamp: Timestamp) -> Self {
        Self::new(key, Version::remove(timestamp), None)
    }

    /// The same on this condition.
    #[must_use]
    pub const fn only(self, only: Condition) -> Self {
        Self { only, ..self }
    }

    /// The same with a timestamp that the clock gave, or not.
    #[must_use]
    #[inline(always)]
    pub const fn by_clock(self, by_clock: bool) -> Self {
        Self { by_clock, ..self }
    }

    /// Bytes of the value and of what is kept beside it.
    #[inline(always)]
    pub fn value_bytes(&self) -> usize {
        let lifetime = if self.version.lifetime.is_none() { 0 } else { LIFETIME_BYTES };
        self.value.map_or(0, |value| value.bytes().len()) + lifetime
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_same_write_is_in_place_by_its_first_sending_or_by_somebody_else() {
        let at = |time| Timestamp::new(time).expect("small");
        let (mine, seen) = (Version::put(at(8), 1), Condition::IfNothingSince(at(7)));
        assert!(seen.holds(mine, Known::Live(Version::put(at(7), 5))));
        assert!(!seen.holds(mine, Known::Live(mine)) && seen.again().holds(mine, Known::Live(mine)));
        assert!(
            !Condition::IfAbsent.holds(mine, Known::Live(mine))
                && Condition::IfAbsent.again().holds(mine, Known::Live(mine))
        );
        assert!(!seen.again().holds(mine, Known::Live(Version::put(at(8), 2))));
    }
}
