//! The stored form of the membership record.
//!
//! ```text
//!   dcc-fleet 1 7 2718281828         format, change number, digest of the rest
//!   copies 2 partitions 512 remember_ms 3600000
//!   0.1 stays 1 valkey://10.0.0.1    id.change in which it joined, role, weight, address without a password
//!   1.1 leaves 1 valkey://10.0.0.2
//!   2.7 joins 1 valkey://10.0.0.3
//! ```
//!
//! Format 2 is written only while a server has a zone, or the number of replicas changes, because release 0.5 cannot read
//! it. The zone follows the address. What a rebalance changes is written as `present>next`.
//!
//! ```text
//!   dcc-fleet 2 8 3141592653
//!   copies 1>2 partitions 512 remember_ms 3600000
//!   0.1 stays 1 valkey://10.0.0.1 >a        it had no zone
//!   2.7 joins 1 valkey://10.0.0.3 b
//! ```
//!
//! Invariant: each record has one text.

use std::fmt::{Display, Write};
use std::sync::Arc;

use super::Topology;
use crate::protocol::member::{Member, PLACEMENT_FORMAT, Rank, RebalanceRole};
use dcc_model::hash;

/// The size limit of a record: enough for 100 servers with long addresses and zones.
const BYTES_MAX: usize = 80 * 1024;

const ROLE_NAMES: [(&str, RebalanceRole); 3] = [
    ("stays", RebalanceRole::Stays),
    ("joins", RebalanceRole::Joins),
    ("leaves", RebalanceRole::Leaves),
];

impl Topology {
    /// Whether the record needs format 2, which locks out clients of release 0.5.
    pub fn needs_placement_format(&self) -> bool {
        let has_zone = |member: &Member| member.zone.is_some() || member.next_zone.is_some();
        self.next_replicas != self.replicas || self.members.iter().any(has_zone)
    }

    /// The text that servers store.
    pub fn to_text(&self) -> Arc<str> {
        let body = self.body();
        let format = if self.needs_placement_format() {
            PLACEMENT_FORMAT
        } else {
            1
        };
        format!("dcc-fleet {format} {} {}\n{body}", self.number, digest(&body)).into()
    }

    fn body(&self) -> String {
        let Self {
            partitions,
            tombstone_ms,
            members,
            ..
        } = self;

        let replicas = changing(self.replicas, self.next_replicas);
        let mut body = format!("copies {replicas} partitions {partitions} remember_ms {tombstone_ms}\n");
        for Member {
            member_id,
            role,
            weight,
            address,
            zone,
            next_zone,
        } in members
        {
            let role = ROLE_NAMES
                .iter()
                .find(|(_, other)| other == role)
                .map_or("", |(name, _)| name);
            let zone = changing(zone.as_deref().unwrap_or(""), next_zone.as_deref().unwrap_or(""));
            let space = if zone.is_empty() { "" } else { " " };
            // Writing to a `String` cannot fail.
            let _ = writeln!(body, "{member_id} {role} {weight} {address}{space}{zone}");
        }
        body
    }

    /// Parses the output of [`Topology::to_text`]. Returns `None` for any other or damaged text.
    pub fn parse(text: &str) -> Option<Self> {
        let (first, body) = text.split_once('\n').filter(|_| text.len() <= BYTES_MAX)?;
        let (_format, numbers) = first.strip_prefix("dcc-fleet ")?.split_once(' ')?;
        let [number, stated_digest] = parse_numbers(numbers)?;
        if stated_digest != u64::from(digest(body)) {
            return None;
        }

        let (sizes, servers) = body.split_once('\n')?;
        let words: Vec<&str> = sizes.split(' ').collect();
        let [
            "copies",
            replicas,
            "partitions",
            partitions,
            "remember_ms",
            tombstone_ms,
        ] = words[..]
        else {
            return None;
        };

        let (replicas, next_replicas) = parse_changing(replicas);
        let topology = Self {
            number: number.try_into().ok()?,
            replicas: replicas.parse().ok()?,
            next_replicas: next_replicas.parse().ok()?,
            partitions: partitions.parse().ok()?,
            tombstone_ms: tombstone_ms.parse().ok()?,
            members: servers.lines().map(parse_member).collect::<Option<_>>()?,
        };

        // Each record has one canonical text. Any other text was not written by this library.
        topology
            .validated()
            .ok()
            .filter(|topology| *topology.to_text() == *text)
    }

    /// The sort key of records: the higher one wins. Of two concurrent changes, the same one wins everywhere.
    pub fn rank(&self) -> Rank {
        (self.number, digest(&self.body()))
    }
}

/// The digest of a record's body. It has 32 bits so that a Lua script can compare it.
pub(super) fn digest(body: &str) -> u32 {
    hash::digest(body.as_bytes()) as u32
}

/// The text of a setting that a rebalance may change.
fn changing<T: Display + PartialEq>(present: T, next: T) -> String {
    if present == next {
        present.to_string()
    } else {
        format!("{present}>{next}")
    }
}

fn parse_changing(word: &str) -> (&str, &str) {
    word.split_once('>').unwrap_or((word, word))
}

fn parse_numbers(words: &str) -> Option<[u64; 2]> {
    let (one, other) = words.split_once(' ')?;
    Some([one.parse().ok()?, other.parse().ok()?])
}

fn parse_member(line: &str) -> Option<Member> {
    let words: Vec<&str> = line.split(' ').collect();
    let [member_id, role, weight, address, ref rest @ ..] = words[..] else {
        return None;
    };
    let (_, role) = ROLE_NAMES.iter().find(|(name, _)| *name == role)?;
    let (zone, next_zone) = parse_changing(rest.first().unwrap_or(&""));
    let named = |zone: &str| (!zone.is_empty()).then(|| zone.to_owned());

    Some(Member {
        member_id: member_id.parse().ok()?,
        role: *role,
        weight: weight.parse().ok()?,
        address: address.to_owned(),
        zone: named(zone),
        next_zone: named(next_zone),
    })
}
