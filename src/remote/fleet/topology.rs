//! The membership record: the list of servers. Every server stores it and the newest one wins, so all clients place
//! keys alike, whatever addresses they were started with.
//!
//! ```text
//!   dcc-fleet 1 7 2718281828         format, change number, digest of the rest
//!   copies 2 partitions 512 remember_ms 3600000
//!   0.1 stays 1 valkey://10.0.0.1    id.change in which it joined, role, weight, address without a password
//!   1.1 leaves 1 valkey://10.0.0.2
//!   2.7 joins 1 valkey://10.0.0.3
//! ```
//!
//! During a rebalance there are two rings. The present ring (staying and leaving servers) has all data. The next ring
//! (staying and joining servers) is receiving it.
//!
//! Invariants: a parsed record yields two valid rings, and all clients and servers order any two records the same way.

use std::fmt::Write;
use std::sync::Arc;

use crate::protocol::member::{Member, MemberId, Rank, RebalanceRole};
use dcc_core::model::error::Error;
use dcc_core::model::hash;
use dcc_core::model::ids::{NODES_MAX, NodeId};
use dcc_core::model::node_set::NodeSet;
use dcc_core::ring::Ring;

/// The size limit of a record: enough for 100 servers with long addresses.
const BYTES_MAX: usize = 64 * 1024;
const ADDRESS_BYTES_MAX: usize = 512;
/// Partitions cost only client time in scans. With this many, even 100 servers get equal shares.
const PARTITIONS: u16 = 1600;

/// The longest tombstone TTL: a hundred years, the same as for values.
const TOMBSTONE_MS_MAX: u64 = 36_500 * 86_400_000;

const ROLE_NAMES: [(&str, RebalanceRole); 3] = [
    ("stays", RebalanceRole::Stays),
    ("joins", RebalanceRole::Joins),
    ("leaves", RebalanceRole::Leaves),
];

/// A fleet's membership record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Topology {
    /// Increases by one with each change.
    pub number: u32,
    /// The number of replicas of each entry.
    pub replicas: u8,
    /// The number of slices of the hash space.
    pub partitions: u16,
    /// The tombstone TTL.
    pub tombstone_ms: u64,
    /// Sorted by id, without duplicates.
    pub members: Vec<Member>,
}

fn invalid(argument: &'static str, value: impl Into<String>, expected: &str) -> Error {
    Error::Invalid {
        argument,
        value: value.into(),
        expected: expected.to_owned(),
    }
}

impl Topology {
    /// The record of a new fleet. The order of the addresses does not matter, so several clients can start at once.
    ///
    /// # Errors
    /// [`Error::Invalid`] for no servers, too many, a duplicate or an invalid address.
    pub fn first(addresses: &[String], replicas: u8, tombstone_ms: u64) -> Result<Self, Error> {
        let mut addresses = addresses.to_vec();
        addresses.sort_unstable();
        Self::numbered((0..=NODES_MAX).zip(addresses), replicas, tombstone_ms)
    }

    /// The record of a new fleet whose servers have these ids, in ascending order.
    pub(crate) fn numbered(
        servers: impl Iterator<Item = (NodeId, String)>,
        replicas: u8,
        tombstone_ms: u64,
    ) -> Result<Self, Error> {
        let members = servers.map(|(id, address)| Member {
            member_id: MemberId { id, since: 1 },
            role: RebalanceRole::Stays,
            weight: 1,
            address,
        });

        Self {
            number: 1,
            replicas,
            partitions: PARTITIONS,
            tombstone_ms,
            members: members.collect(),
        }
        .validated()
    }

    fn validated(self) -> Result<Self, Error> {
        let is_address = |address: &str| {
            (1..=ADDRESS_BYTES_MAX).contains(&address.len()) && address.bytes().all(|byte| byte.is_ascii_graphic())
        };
        if let Some(member) = self.members.iter().find(|member| !is_address(&member.address)) {
            return Err(invalid(
                "address",
                &*member.address,
                "a URL like valkey://cache.example:6379",
            ));
        }

        let mut addresses: Vec<&str> = self.members.iter().map(|member| &*member.address).collect();
        addresses.sort_unstable();
        if let Some(duplicate) = addresses.windows(2).find(|pair| pair[0] == pair[1]) {
            return Err(invalid("address", duplicate[0], "listed only once"));
        }

        let has_rings = [RebalanceRole::Joins, RebalanceRole::Leaves]
            .iter()
            .all(|&excluded| self.members.iter().any(|member| member.role != excluded));
        let are_valid = self
            .members
            .iter()
            .all(|member| member.weight > 0 && member.member_id.id < NODES_MAX);
        let are_sorted = self
            .members
            .is_sorted_by(|one, next| one.member_id.id < next.member_id.id);
        if !(has_rings && are_valid && are_sorted) {
            return Err(invalid(
                "servers",
                self.members.len().to_string(),
                "1 to 100, each with a number and a weight",
            ));
        }

        if self.replicas == 0 || self.partitions == 0 {
            return Err(invalid("replicas", self.replicas.to_string(), "at least 1"));
        }
        // No fleet changes this often, so the record is not ours.
        if !(1..u32::MAX).contains(&self.number) {
            return Err(invalid("number", self.number.to_string(), "from 1 to 2**32-2"));
        }
        if self.tombstone_ms > TOMBSTONE_MS_MAX {
            let days = self.tombstone_ms / 86_400_000;
            return Err(invalid(
                "remember_removes",
                format!("{days} days"),
                "at most 36500 days",
            ));
        }
        Ok(self)
    }

    /// The text that servers store.
    pub fn to_text(&self) -> Arc<str> {
        let body = self.body();
        format!("dcc-fleet 1 {} {}\n{body}", self.number, digest(&body)).into()
    }

    fn body(&self) -> String {
        let Self {
            replicas,
            partitions,
            tombstone_ms,
            members,
            ..
        } = self;

        let mut body = format!("copies {replicas} partitions {partitions} remember_ms {tombstone_ms}\n");
        for Member {
            member_id,
            role,
            weight,
            address,
        } in members
        {
            let role = ROLE_NAMES
                .iter()
                .find(|(_, other)| other == role)
                .map_or("", |(name, _)| name);
            // Writing to a `String` cannot fail.
            let _ = writeln!(body, "{member_id} {role} {weight} {address}");
        }
        body
    }

    /// Parses the output of [`Topology::to_text`]. Returns `None` for any other or damaged text.
    pub fn parse(text: &str) -> Option<Self> {
        let (first, body) = text.split_once('\n').filter(|_| text.len() <= BYTES_MAX)?;
        let [number, stated_digest] = parse_numbers(first.strip_prefix("dcc-fleet 1 ")?)?;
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

        let topology = Self {
            number: number.try_into().ok()?,
            replicas: replicas.parse().ok()?,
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

    /// Whether a rebalance is in progress.
    pub fn is_rebalancing(&self) -> bool {
        self.members.iter().any(|member| member.role != RebalanceRole::Stays)
    }

    /// The present ring, and during a rebalance the next ring.
    pub fn rings(&self) -> (Ring, Option<Ring>) {
        let ring = |without: RebalanceRole| {
            let members = self.members.iter().filter(|member| member.role != without);
            let weights: Vec<_> = members
                .map(|member| (member.member_id.id, u64::from(member.weight)))
                .collect();
            Ring::new(self.partitions, self.replicas, &weights)
        };
        (
            ring(RebalanceRole::Joins),
            self.is_rebalancing().then(|| ring(RebalanceRole::Leaves)),
        )
    }

    /// The address of a server.
    pub fn address(&self, id: NodeId) -> Option<&str> {
        self.members
            .iter()
            .find(|member| member.member_id.id == id)
            .map(|member| &*member.address)
    }

    /// Whether a member has this address.
    pub(super) fn lists(&self, address: &str) -> bool {
        self.members.iter().any(|member| member.address == address)
    }

    /// Whether a server is a member, and is not leaving.
    pub(super) fn keeps(&self, id: NodeId) -> bool {
        self.members
            .iter()
            .any(|member| member.member_id.id == id && member.role != RebalanceRole::Leaves)
    }

    /// Whether a server is only on the next ring.
    pub(super) fn is_joining(&self, id: NodeId) -> bool {
        self.members
            .iter()
            .any(|member| member.member_id.id == id && member.role == RebalanceRole::Joins)
    }

    /// The member id of a server.
    pub fn member_id(&self, id: NodeId) -> Option<MemberId> {
        self.members
            .iter()
            .map(|member| member.member_id)
            .find(|member_id| member_id.id == id)
    }

    fn next(&self) -> Self {
        Self {
            number: self.number.saturating_add(1),
            ..self.clone()
        }
    }

    /// The next record, in which this server joins.
    ///
    /// # Errors
    /// [`Error::Invalid`] if there are already 100 servers, or the address is invalid.
    pub fn with(&self, address: &str, weight: u32) -> Result<Self, Error> {
        self.with_id(address, weight, None)
    }

    /// Like [`Topology::with`]. The server gets the id `wanted` if that is free.
    pub(super) fn with_id(&self, address: &str, weight: u32, wanted: Option<NodeId>) -> Result<Self, Error> {
        let mut next = self.next();
        if let Some(known) = next.members.iter_mut().find(|member| member.address == address) {
            // A leaving server still has its data, so it can simply stay.
            if known.role == RebalanceRole::Leaves {
                known.role = RebalanceRole::Stays;
            }
            return next.validated();
        }

        // The lowest free id moves the fewest keys on the ring.
        let is_free = |id: &NodeId| self.members.iter().all(|member| member.member_id.id != *id);
        let id = wanted
            .into_iter()
            .chain(0..NODES_MAX)
            .find(is_free)
            .ok_or_else(|| invalid("servers", "101", "at most 100"))?;

        let member_id = MemberId { id, since: next.number };
        next.members.push(Member {
            member_id,
            role: RebalanceRole::Joins,
            weight,
            address: address.to_owned(),
        });
        next.members.sort_unstable_by_key(|member| member.member_id);
        next.validated()
    }

    /// The next record, in which this server leaves.
    ///
    /// # Errors
    /// [`Error::NoSuchNode`], and [`Error::Invalid`] for the last server.
    pub fn without(&self, id: NodeId) -> Result<Self, Error> {
        let mut next = self.next();
        let Some(position) = next.members.iter().position(|member| member.member_id.id == id) else {
            let nodes = next.members.iter().map(|member| member.member_id.id).collect();
            return Err(Error::NoSuchNode {
                node: id.to_string(),
                nodes,
            });
        };

        let mut others = self.members.iter().filter(|member| member.member_id.id != id);
        if others.all(|member| member.role == RebalanceRole::Leaves) {
            let expected = "one of several that stay: the only server cannot be removed, so add another first";
            return Err(invalid("server", id.to_string(), expected));
        }

        match next.members[position].role {
            RebalanceRole::Joins => _ = next.members.remove(position),
            _ => next.members[position].role = RebalanceRole::Leaves,
        }
        next.validated()
    }

    /// A later record, in which the servers at `addresses` join, with the settings of `wanted`.
    pub(super) fn grown_to(&self, wanted: &Self, addresses: &[String]) -> Result<Self, Error> {
        let mut next = self.clone();
        for address in addresses {
            next = next.with(address, 1)?;
        }

        next.tombstone_ms = wanted.tombstone_ms;
        // More replicas change no present owner only if every member already holds every key.
        if self.members.len() <= usize::from(self.replicas) {
            next.replicas = self.replicas.max(wanted.replicas);
        }
        Ok(next)
    }

    /// If this is a first record and `rival` lists only some of its servers: a record that outranks `rival`. Those
    /// servers have taken writes for another ring, so they get new member ids, which makes them resync.
    pub(super) fn overruling(&self, rival: &Self) -> Option<Self> {
        let lists_all = rival.members.iter().all(|member| self.lists(&member.address));
        if self.number != 1 || !lists_all || self.members.len() == rival.members.len() {
            return None;
        }

        let mut next = self.next();
        for member in next.members.iter_mut().filter(|member| rival.lists(&member.address)) {
            member.member_id.since = next.number;
        }
        Some(next)
    }

    /// The servers of which a majority must accept this record: those that stay, or else those that replace them all.
    /// A server that this record adds has no vote.
    pub(super) fn voters(&self) -> NodeSet {
        let with_role = |role| -> NodeSet {
            let members = self.members.iter().filter(|member| member.role == role);
            let earlier = members.filter(|member| member.member_id.since < self.number);
            earlier.map(|member| member.member_id.id).collect()
        };

        let staying = with_role(RebalanceRole::Stays);
        if staying.is_empty() {
            with_role(RebalanceRole::Joins)
        } else {
            staying
        }
    }

    /// The next record, after a rebalance: leaving servers are dropped and joining servers stay.
    pub fn settled(&self) -> Self {
        let mut next = self.next();
        next.members.retain(|member| member.role != RebalanceRole::Leaves);
        for member in &mut next.members {
            member.role = RebalanceRole::Stays;
        }
        next
    }
}

/// The digest of a record's body. It has 32 bits so that a Lua script can compare it.
fn digest(body: &str) -> u32 {
    hash::digest(body.as_bytes()) as u32
}

fn parse_numbers(words: &str) -> Option<[u64; 2]> {
    let (one, other) = words.split_once(' ')?;
    Some([one.parse().ok()?, other.parse().ok()?])
}

fn parse_member(line: &str) -> Option<Member> {
    let words: Vec<&str> = line.split(' ').collect();
    let [member_id, role, weight, address] = words[..] else {
        return None;
    };
    let (_, role) = ROLE_NAMES.iter().find(|(name, _)| *name == role)?;

    Some(Member {
        member_id: member_id.parse().ok()?,
        role: *role,
        weight: weight.parse().ok()?,
        address: address.to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn fleet(servers: u8) -> Topology {
        let addresses: Vec<_> = (0..servers).map(|server| format!("valkey://10.0.0.{server}")).collect();
        Topology::first(&addresses, 2, 1000).expect("valid")
    }

    #[test]
    fn record_round_trips_and_is_rejected_when_altered() {
        let topology = fleet(3)
            .with("unix:///run/valkey.sock", 7)
            .and_then(|next| next.without(1))
            .expect("valid");
        let text = topology.to_text();
        assert_eq!(Topology::parse(&text), Some(topology));

        for changed in [
            text.replace("joins", "stays"),
            text.replace("copies 2", "copies 3"),
            text[..text.len() - 3].into(),
        ] {
            assert_eq!(Topology::parse(&changed), None, "{changed}");
        }
    }

    #[test]
    fn leaving_server_owns_keys_until_the_rebalance_settles() {
        let moving = fleet(3)
            .with("valkey://new", 1)
            .and_then(|next| next.without(0))
            .expect("valid");
        let members = |ring: &Ring| ring.members().iter().collect::<Vec<_>>();
        let (present, next) = moving.rings();
        assert_eq!(
            (members(&present), next.as_ref().map(members)),
            (vec![0, 1, 2], Some(vec![1, 2, 3]))
        );

        let settled = moving.settled();
        assert!(settled.rank() > moving.rank() && !settled.is_rebalancing());
        assert_eq!(settled.rings(), (next.expect("moving"), None));

        // Id 0 is free again. The server that reuses it gets a different member id.
        assert_eq!(
            settled.with("valkey://later", 1).expect("valid").member_id(0),
            Some(MemberId { id: 0, since: 5 })
        );
    }

    #[test]
    fn concurrent_changes_have_distinct_and_stable_ranks() {
        let one = fleet(3).without(0).expect("valid");
        let other = fleet(3).without(1).expect("valid");
        assert_ne!(one.rank(), other.rank());
        assert_eq!(one.rank(), one.clone().rank());
    }

    #[test]
    fn invalid_membership_is_rejected() {
        let first = |addresses: &[&str], replicas| {
            Topology::first(
                &addresses.iter().map(|&address| address.to_owned()).collect::<Vec<_>>(),
                replicas,
                1,
            )
        };

        assert!(
            Topology::first(&["a".to_owned()], 1, u64::MAX).is_err(),
            "the tombstone TTL is too long"
        );
        for (addresses, replicas) in [
            (&["a", "a"][..], 1),
            (&[], 1),
            (&["a b"], 1),
            (&["a"], 0),
            (&["a\n"], 1),
        ] {
            assert!(
                matches!(first(addresses, replicas), Err(Error::Invalid { .. })),
                "{addresses:?}"
            );
        }

        assert!(
            matches!(fleet(1).without(0), Err(Error::Invalid { .. })),
            "the last one stays"
        );
        assert!(matches!(fleet(2).without(7), Err(Error::NoSuchNode { .. })));
    }

    proptest! {
        #[test]
        fn any_text_is_rejected_or_round_trips(body in "(copies [0-9]{1,3} partitions [0-9]{1,5} remember_ms [0-9]{1,20}\n)?([0-9]{1,3}\\.[0-9] (stays|joins|leaves) [0-9] [a-z]{0,3}\n){0,4}") {
            let text = format!("dcc-fleet 1 3 {}\n{body}", digest(&body));
            if let Some(topology) = Topology::parse(&text) {
                let _ = topology.rings();
                prop_assert_eq!(&*topology.to_text(), &text);
            }
        }
    }
}
