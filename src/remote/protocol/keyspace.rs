//! ```text
//!   user:1      ->  shop:user:1            ~draft  ->  shop:~~draft
//!   the ledger  ->  shop:~ledger           hints   ->  shop:~hints:1.1
//! ```
//! What keys are called on a server: all begin with the prefix, so that one rule of an ACL allows them, and those that begin with
//! a tilde after it are ours.
//!
//! Promise: no key of a user has the name of one of ours, and two keys never have one name.

use super::member::MemberId;
use super::request::LeaseKind;
use crate::model::hash::KeyPrint;

/// What the names of our own keys begin with, after the prefix.
const OURS: u8 = b'~';

/// Where the servers of a cache keep what belongs to it.
#[derive(Clone, Debug)]
pub(in crate::remote) struct Keyspace {
    prefix: Vec<u8>,
}

impl Keyspace {
    /// Names that begin with this.
    pub(in crate::remote) fn new(prefix: &str) -> Self {
        Self { prefix: prefix.as_bytes().to_vec() }
    }

    /// What they all begin with.
    pub(in crate::remote) fn prefix(&self) -> &[u8] {
        &self.prefix
    }

    /// The parts of a key's name.
    pub(in crate::remote) fn of<'a>(&'a self, key: &'a [u8]) -> [&'a [u8]; 3] {
        [&self.prefix, if key.first() == Some(&OURS) { &[OURS] } else { &[] }, key]
    }

    /// The key that has this name; nothing if it is one of ours, or of somebody else.
    pub(in crate::remote) fn key<'a>(&self, name: &'a [u8]) -> Option<&'a [u8]> {
        let key = name.strip_prefix(&self.prefix[..])?;
        match key {
            [OURS, OURS, ..] => Some(&key[1..]),
            [OURS, ..] => None,
            _ => Some(key),
        }
    }

    /// A pattern of SCAN that finds all of them.
    pub(in crate::remote) fn pattern(&self) -> Vec<u8> {
        let escaped = self.prefix.iter().flat_map(|&byte| match byte {
            b'*' | b'?' | b'[' | b']' | b'\\' | b'^' | b'-' => vec![b'\\', byte],
            _ => vec![byte],
        });
        escaped.chain([b'*']).collect()
    }

    fn ours(&self, name: &str) -> Vec<u8> {
        [&self.prefix, &[OURS][..], name.as_bytes()].concat()
    }

    /// What the server knows of itself and of others.
    pub(in crate::remote) fn metadata(&self) -> Vec<u8> {
        self.ours("ledger")
    }

    /// The ring document.
    pub(in crate::remote) fn ring(&self) -> Vec<u8> {
        self.ours("ring")
    }

    /// Who is on an errand.
    pub(in crate::remote) fn lease(&self, kind: LeaseKind) -> Vec<u8> {
        match kind {
            LeaseKind::Fill(KeyPrint(print)) => self.ours(&format!("fills:{print:032x}")),
            LeaseKind::Repair => self.ours("repairs"),
            LeaseKind::Change => self.ours("changes"),
        }
    }

    /// The keys that a server missed.
    pub(in crate::remote) fn hints(&self, member_id: MemberId) -> Vec<u8> {
        self.ours(&format!("hints:{member_id}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_told_apart_and_read_back() {
        let names = Keyspace::new("a*[1]:");
        let keys: [&[u8]; 6] = [b"", b"user:1", b"~", b"~~x", b"~ledger", b"\0\xFF"];
        for key in keys {
            let name = names.of(key).concat();
            assert_eq!(names.key(&name), Some(key));
            assert_ne!(name, names.metadata());
        }
        let member_id = MemberId { id: 1, since: 7 };
        for ours in [
            names.metadata(),
            names.ring(),
            names.lease(LeaseKind::Repair),
            names.hints(member_id),
            b"other:key".to_vec(),
        ] {
            assert_eq!(names.key(&ours), None);
        }
        assert_eq!(names.pattern(), b"a\\*\\[1\\]:*");
    }
}
