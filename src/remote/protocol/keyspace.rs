//! Key names on a server.
//!
//! ```text
//!   user:1        ->  shop:user:1          ~draft  ->  shop:~~draft
//!   metadata key  ->  shop:~ledger         hints   ->  shop:~hints:1.1
//! ```
//!
//! Every name starts with the prefix, so one ACL pattern covers the cache. Our own keys have one tilde after the
//! prefix.
//!
//! Invariant: two keys never share a name, and no user's key has the name of one of ours.

use std::borrow::Cow;

use super::mandate::KeyGroup;
use super::member::MemberId;
use super::monitoring::Period;
use super::request::{LeaseKind, MetadataKey, Request};
use super::slot::{Slot, plain_tag_for, slot_of, tag_for};
use dcc_model::hash::KeyFingerprint;

/// The first byte of our own keys, after the prefix.
const INTERNAL: u8 = b'~';

/// This many metadata keys are named by their number. That is enough to find one in a primary with 1 % of the slots.
pub(crate) const NUMBERED_METADATA_KEYS: MetadataKey = 1024;

/// The number of the metadata key that a hash tag puts into `slot`, for a primary that owns no other.
pub(crate) const fn metadata_key_in(slot: Slot) -> MetadataKey {
    NUMBERED_METADATA_KEYS + slot
}

/// The key names of one cache.
#[derive(Clone, Debug)]
pub struct Keyspace {
    prefix: Vec<u8>,
    /// Metadata key 0, which most writes name.
    metadata: Vec<u8>,
}

impl Keyspace {
    /// The names that start with `prefix`.
    pub fn new(prefix: &str) -> Self {
        Self {
            prefix: prefix.as_bytes().to_vec(),
            metadata: [prefix.as_bytes(), &[INTERNAL], b"ledger"].concat(),
        }
    }

    /// The prefix.
    pub fn prefix(&self) -> &[u8] {
        &self.prefix
    }

    /// The parts of the name of a user's key.
    #[inline]
    pub fn name_parts<'a>(&'a self, key: &'a [u8]) -> [&'a [u8]; 3] {
        let escape: &[u8] = if key.first() == Some(&INTERNAL) {
            &[INTERNAL]
        } else {
            &[]
        };
        [&self.prefix, escape, key]
    }

    /// The user's key with this name. `None` for our own keys and for those of other programs.
    pub fn key<'a>(&self, name: &'a [u8]) -> Option<&'a [u8]> {
        let key = name.strip_prefix(&self.prefix[..])?;
        match key {
            [INTERNAL, INTERNAL, ..] => Some(&key[1..]),
            [INTERNAL, ..] => None,
            _ => Some(key),
        }
    }

    /// The `SCAN` pattern for the names of the keys that match `key_pattern`, which has only literals and stars.
    pub fn pattern(&self, key_pattern: &[u8]) -> Vec<u8> {
        let [_, tilde, _] = self.name_parts(key_pattern);
        let escaped = self.prefix.iter().flat_map(|&byte| match byte {
            b'*' | b'?' | b'[' | b']' | b'\\' | b'^' | b'-' => vec![b'\\', byte],
            _ => vec![byte],
        });
        escaped.chain([tilde, key_pattern].concat()).collect()
    }

    fn internal_name(&self, name: &str) -> Vec<u8> {
        [&self.prefix, &[INTERNAL][..], name.as_bytes()].concat()
    }

    /// The hash that holds a server's clear record and, in a fleet, its sync state and hint counts.
    pub fn metadata(&self, number: MetadataKey) -> Cow<'_, [u8]> {
        if number == 0 {
            return Cow::Borrowed(&self.metadata);
        }

        let mut name = self.internal_name(&format!("ledger:{number}"));
        if let Some(slot) = number.checked_sub(NUMBERED_METADATA_KEYS) {
            name.extend(plain_tag_for(slot));
        }
        name.into()
    }

    /// The membership record.
    pub fn membership_record(&self) -> Vec<u8> {
        self.internal_name("ring")
    }

    /// The hash of the summaries that processes have published in a period.
    pub fn summaries(&self, period: Period) -> Vec<u8> {
        self.internal_name(&format!("report:{period}"))
    }

    /// The key that holds a lease.
    pub fn lease(&self, kind: LeaseKind) -> Vec<u8> {
        match kind {
            LeaseKind::Fill(KeyFingerprint(print)) => self.internal_name(&format!("fills:{print:032x}")),
            LeaseKind::FillInSlot(print, slot) => [&self.lease(LeaseKind::Fill(print))[..], &tag_for(slot)].concat(),
            LeaseKind::Repair => self.internal_name("repairs"),
            LeaseKind::Change => self.internal_name("changes"),
            LeaseKind::Sort => self.internal_name("sorts"),
            LeaseKind::Provisional => self.internal_name("provisional"),
        }
    }

    /// The key that holds a lease behind a proxy that enforces slots. It differs from [`Keyspace::lease`] for about 2 %
    /// of the slots. Other servers keep that name, so that they share their leases with earlier releases.
    pub(crate) fn lease_behind_proxy(&self, kind: LeaseKind) -> Vec<u8> {
        let LeaseKind::FillInSlot(print, slot) = kind else {
            return self.lease(kind);
        };
        [&self.lease(LeaseKind::Fill(print))[..], &plain_tag_for(slot)].concat()
    }

    /// The key that holds a large value until the put script renames it to `key`. It is in the slot of `key`.
    pub(crate) fn staging(&self, key: &[u8], ticket: u64) -> Vec<u8> {
        let name = self.internal_name(&format!("staged:{ticket:016x}"));
        let hash_tag = plain_tag_for(self.slot(key));
        [&name[..], &hash_tag].concat()
    }

    /// Two names of ours that are never stored. They have different slots, unless the prefix has a hash tag.
    pub(crate) fn in_two_slots(&self) -> [Vec<u8>; 2] {
        ["slot:a", "slot:b"].map(|name| self.internal_name(name))
    }

    /// The hash of the hints for a member.
    pub fn hints(&self, member_id: MemberId) -> Vec<u8> {
        self.internal_name(&format!("hints:{member_id}"))
    }

    /// The timestamp of the latest decision that was announced to a stand-in for a group of keys.
    pub(crate) fn announcement(&self, group: KeyGroup) -> Vec<u8> {
        self.internal_name(&format!("announced:{group}"))
    }

    /// The slot of a user's key.
    pub fn slot(&self, key: &[u8]) -> Slot {
        slot_of(&self.name_parts(key))
    }

    /// The slot of the key that a deployment's request names. `None` if it names no key.
    pub fn slot_of_request(&self, request: &Request<'_>) -> Option<Slot> {
        match request {
            Request::Read(key) | Request::Head(key) | Request::Renew { key, .. } | Request::Purge(key, _) => {
                Some(self.slot(key))
            }
            Request::Fence(key, ..) | Request::Edit(key, _) | Request::Delete(key) => Some(self.slot(key)),
            Request::Put(put) => Some(self.slot(&put.key)),
            Request::Overwrite(key, _) => Some(self.slot(key)),
            Request::Lease { kind, .. } => Some(slot_of(&[&self.lease(*kind)])),
            Request::Clear(number, _)
            | Request::ReadClearState(number)
            | Request::ReadClearRecord(number)
            | Request::SetSweep(number, _)
            | Request::AdvanceWatermark(number)
            | Request::SetCheckpoint(number, _)
            | Request::Reserve(number, _)
            | Request::ReadEpoch(number)
            | Request::SetEpoch(number, ..)
            | Request::ReadHistory(number)
            | Request::SetHistory(number, _)
            | Request::ProbeWrite(number) => Some(slot_of(&[&self.metadata(*number)])),
            _ => None,
        }
    }
}

/// The `SCAN` pattern that matches `~ledger` and `~report` under any prefix. A full server may have evicted either.
pub(crate) const METADATA_PATTERN: &[u8] = b"*~[lr]e[dp][go][er][rt]*";

/// The prefix of the cache that has a metadata key or a hash of summaries with this name.
pub(crate) fn prefix_of_metadata(name: &[u8]) -> Option<&str> {
    let (prefix, suffix) = std::str::from_utf8(name).ok()?.rsplit_once(char::from(INTERNAL))?;
    let (kind, number) = suffix.split_once(':').unwrap_or((suffix, "0"));

    // With two tildes it is a user's key.
    let is_internal = matches!(kind, "ledger" | "report") && number.parse::<u64>().is_ok();
    (is_internal && !prefix.ends_with(char::from(INTERNAL))).then_some(prefix)
}

/// The pattern of the keys that may be the metadata key of a cache with a longer prefix.
pub(crate) const NESTED_METADATA_PATTERN: &[u8] = b"*~ledger*";

/// The key that is the first metadata key of a cache whose prefix is longer by `added`.
pub(crate) fn nested_metadata_key(added: &[u8]) -> Vec<u8> {
    [added, b"~ledger"].concat()
}

/// What the longer prefix adds, if this key has the name of such a metadata key.
pub(crate) fn nested_prefix_of(key: &[u8]) -> Option<&[u8]> {
    const NAME: &[u8] = b"~ledger";
    let start = key.windows(NAME.len()).rposition(|part| part == NAME)?;
    let is_metadata = matches!(key[start + NAME.len()..], [] | [b':', b'0'..=b'9', ..]);
    (is_metadata && start > 0).then(|| &key[..start])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_keys_round_trip_and_never_collide_with_ours() {
        let names = Keyspace::new("a*[1]:");
        let keys: [&[u8]; 6] = [b"", b"user:1", b"~", b"~~x", b"~ledger", b"\0\xFF"];
        for key in keys {
            let name = names.name_parts(key).concat();
            assert_eq!(names.key(&name), Some(key));
            assert_ne!(name, *names.metadata(0));
        }

        let member_id = MemberId { id: 1, since: 7 };
        for internal_name in [
            names.metadata(0).into_owned(),
            names.membership_record(),
            names.lease(LeaseKind::Repair),
            names.hints(member_id),
            b"other:key".to_vec(),
        ] {
            assert_eq!(names.key(&internal_name), None);
        }

        assert_eq!(names.pattern(b"*"), b"a\\*\\[1\\]:*");
    }
}
