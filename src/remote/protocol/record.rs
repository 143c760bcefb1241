//! ```text
//!   0     2                    10          18        24           30     31
//!   DC C1 | timestamp and kind | lifetime  | digest  | written at | form | the value as it was packed
//!         +---- comparing these bytes is comparing versions ----+
//! ```
//! What a key has on a server: a header of 31 bytes and the value. A record without a value is a *tombstone*: a remove that
//! is remembered.
//!
//! Promise: the order of the bytes is `Ord for Version`, so a server can tell which of two records is newer without
//! knowing anything else of them. Nothing that a server sends makes reading it panic: what is no record is [`NotOurs`].

use std::borrow::Cow;
use std::fmt;

use crate::model::lifetime::Lifetime;
use crate::model::value::Form;
use crate::model::version::{DIGEST_BITS, Kind, Timestamp, Version};

/// Bytes of a header.
pub const HEADER_BYTES: usize = 31;

/// What every record of this format begins with. No text in UTF-8 and no pickle does.
pub const MARK: [u8; 2] = [0xDC, 0xC1];

/// What is known of a record without its value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Header {
    /// Which write it is.
    pub version: Version,
    /// When it was written, in milliseconds since 1970 by the fleet's clock. Versions are the user's and may be no times at
    /// all, so this alone says for how long a tombstone is still to be remembered.
    pub written_ms: u64,
    /// How the value is to be read.
    pub form: Form,
    /// The value has tags: only who reads it can tell whether one of them was cleared.
    pub has_tags: bool,
}

/// The bytes are no record of this cache: somebody else uses the key, or a later format does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NotOurs;

impl fmt::Display for NotOurs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("it holds something that is no record of this cache")
    }
}

/// What has ended refuses older writes for so long, or for as long as it lived if that is less: whoever read the database just
/// before is late by no more, and short-lived values take no more than twice their room.
const ENDED_MS: u64 = 10_000;

const WRITTEN_MAX: u64 = (1 << 48) - 1;

/// A bit beside the form.
const HAS_TAGS: u8 = 0x80;

impl Header {
    /// The header of a write that is made now.
    pub fn new(version: Version, written_ms: u64, form: Form) -> Self {
        Self { version, written_ms: written_ms.min(WRITTEN_MAX), form, has_tags: false }
    }

    /// A clear: a tombstone of all that was written up to this time, whatever its key and its version.
    pub fn clear(at: Timestamp, written_ms: u64) -> Self {
        Self::new(Version::remove(at), written_ms, Form::Raw)
    }

    /// Whether this clear took away what has that header.
    pub const fn clears(&self, other: &Self) -> bool {
        other.written_ms <= self.written_ms
    }

    /// As it travels and is kept.
    pub fn to_bytes(self) -> [u8; HEADER_BYTES] {
        let Version { timestamp, digest, lifetime } = self.version;
        let is_remove = u64::from(self.version.kind() == Kind::Remove);
        let mut bytes = [0; HEADER_BYTES];
        bytes[..2].copy_from_slice(&MARK);
        bytes[2..10].copy_from_slice(&(timestamp.get() << 1 | is_remove).to_be_bytes());
        bytes[10..18].copy_from_slice(&u64::from_le_bytes(lifetime.to_bytes()).to_be_bytes());
        bytes[18..24].copy_from_slice(&digest.to_be_bytes()[2..]);
        bytes[24..30].copy_from_slice(&self.written_ms.to_be_bytes()[2..]);
        bytes[30] = self.form as u8 | if self.has_tags { HAS_TAGS } else { 0 };
        bytes
    }

    /// Reads what [`Header::to_bytes`] made.
    ///
    /// # Errors
    /// [`NotOurs`] for everything else.
    pub fn parse(bytes: &[u8]) -> Result<Self, NotOurs> {
        let bytes: &[u8; HEADER_BYTES] = bytes.try_into().map_err(|_| NotOurs)?;
        let number = |from: usize, to: usize| bytes[from..to].iter().fold(0, |word, byte| word << 8 | u64::from(*byte));
        let timestamp = Timestamp::new(number(2, 10) >> 1).ok_or(NotOurs)?;
        let version = match bytes[9] & 1 {
            1 => Version::remove(timestamp),
            _ => {
                Version::put(timestamp, number(18, 24)).with_expiry(Lifetime::from_bytes(number(10, 18).to_le_bytes()))
            }
        };
        let form = Form::of(u16::from(bytes[30] & !HAS_TAGS));
        let has_tags = form == Form::Packed && bytes[30] & HAS_TAGS != 0;
        let header = Self { version, written_ms: number(24, 30), form, has_tags };
        // One way to write each header: whatever else the bytes say is not ours.
        if header.to_bytes() == *bytes && version.lifetime.expires_at_ms() > 0 { Ok(header) } else { Err(NotOurs) }
    }

    /// Whether it is a tombstone.
    pub fn is_remove(&self) -> bool {
        self.version.kind() == Kind::Remove
    }

    /// Whether there is nothing to read at this time: it is a tombstone, or has ended.
    pub fn is_over(&self, now_ms: u64) -> bool {
        self.is_remove() || self.version.lifetime.is_expired(now_ms)
    }

    /// For how much longer a server is to keep it: `None` for ever, 0 not at all. A tombstone is remembered for so long
    /// from the remove on, whoever copies it when; and a value is its own tombstone for a while after it has ended.
    pub fn keep_ms(&self, now_ms: u64, remember_ms: u64) -> Option<u64> {
        if self.is_remove() {
            return Some((self.written_ms + remember_ms).saturating_sub(now_ms).min(remember_ms));
        }
        let lifetime = self.version.lifetime;
        let lived_ms = lifetime.expires_at_ms().saturating_sub(self.written_ms);
        let until_ms = lifetime.expires_at_ms() + lived_ms.clamp(ENDED_MS / 10, ENDED_MS).min(remember_ms);
        lifetime.expires().then(|| until_ms.saturating_sub(now_ms))
    }
}

const _: () = assert!(DIGEST_BITS == 48);

/// A header and its value, which is empty in a tombstone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record<'a> {
    /// Which write it is.
    pub header: Header,
    /// The value as it was packed.
    pub value: Cow<'a, [u8]>,
}

impl<'a> Record<'a> {
    /// Reads a record as a server has it.
    ///
    /// # Errors
    /// [`NotOurs`] when it is none.
    pub fn parse(bytes: &'a [u8]) -> Result<Self, NotOurs> {
        let (header, value) = bytes.split_at_checked(HEADER_BYTES).ok_or(NotOurs)?;
        let header = Header::parse(header)?;
        if header.is_remove() && !value.is_empty() {
            return Err(NotOurs);
        }
        Ok(Self { header, value: Cow::Borrowed(value) })
    }

    /// All there is of a tombstone, and of another record what is known without its value.
    pub const fn without_value(header: Header) -> Self {
        Self { header, value: Cow::Borrowed(&[]) }
    }

    /// The same with bytes of its own.
    pub fn into_owned(self) -> Record<'static> {
        Record { header: self.header, value: Cow::Owned(self.value.into_owned()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::time::Duration;

    /// Versions that nearly tie, around the numbers at which arithmetic goes wrong.
    fn version() -> impl Strategy<Value = Version> {
        let near = prop::sample::select(vec![0_u64, (1 << 32) - 2, (1 << 53) - 2, (1 << 63) - 4]);
        let ends = || prop::option::of((1..4_u64).prop_map(Duration::from_millis));
        (near, 0..4_u64, ends(), ends(), 0..6_u64).prop_map(|(near, after, ends, ended, digest)| {
            let timestamp = Timestamp::new(near + after).expect("in range");
            let lifetime = Lifetime::new(0, ends).after(Lifetime::new(0, ended)).expect("shortened once at most");
            if digest == 0 {
                Version::remove(timestamp)
            } else {
                Version::put(timestamp, digest << 44).with_expiry(lifetime)
            }
        })
    }

    proptest! {
        #[test]
        fn comparing_bytes_is_comparing_versions(one in version(), other in version()) {
            let bytes = |version| Header::new(version, 7, Form::Packed).to_bytes();
            prop_assert_eq!(bytes(one)[..24].cmp(&bytes(other)[..24]), one.cmp(&other));
            prop_assert_eq!(Header::parse(&bytes(one)), Ok(Header::new(one, 7, Form::Packed)));
        }

        #[test]
        fn any_bytes_are_read_or_refused(mut bytes in prop::collection::vec(any::<u8>(), 0..40), marked: bool) {
            if marked {
                bytes.splice(..bytes.len().min(2), MARK);
            }
            if let Ok(record) = Record::parse(&bytes) {
                prop_assert_eq!([&record.header.to_bytes()[..], &record.value].concat(), bytes);
            }
        }
    }

    #[test]
    fn what_others_wrote_is_not_taken_for_a_record() {
        for foreign in [&b""[..], b"a", b"a text that is much longer than a header", &[0x80, 5, 0x95], &MARK] {
            assert_eq!(Record::parse(foreign), Err(NotOurs));
        }
        let tombstone = Header::new(Version::remove(Timestamp::MAX), 1, Form::Raw).to_bytes();
        assert!(Record::parse(&tombstone).is_ok());
        assert_eq!(Record::parse(&[&tombstone[..], b"value"].concat()), Err(NotOurs), "a tombstone has no value");
    }

    #[test]
    fn a_tombstone_is_remembered_from_the_remove_on() {
        let tombstone = Header::new(Version::remove(Timestamp::default()), 1_000, Form::Raw);
        assert_eq!([0, 1_000, 1_400, 9_000].map(|now| tombstone.keep_ms(now, 500)), [500, 500, 100, 0].map(Some));
        let value = Header::new(Version::put(Timestamp::default(), 1), 1_000, Form::Raw);
        assert_eq!(value.keep_ms(9_000, 500), None);
    }
}
