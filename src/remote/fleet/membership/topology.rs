//! The membership record: the list of servers. Every server stores it and the newest one wins, so all clients place
//! keys alike, whatever addresses they were started with. `topology/text.rs` has the stored form.
//!
//! During a rebalance there are two rings. The present ring (staying and leaving servers) has all data. The next ring
//! (staying and joining servers) is receiving it.
//!
//! Invariants: a parsed record yields two valid rings, and all clients and servers order any two records the same way.

mod text;

use super::spread::spread;
use crate::protocol::member::{Member, MemberId, RebalanceRole, group_by_zone};
use dcc_model::error::Error;
use dcc_model::escape::Quoted;
use dcc_model::ids::{NODES_MAX, NodeId};
use dcc_model::node_set::NodeSet;
use dcc_model::ring::Ring;
use dcc_model::text::{ZONE_NAME_RULE, is_zone_name};

const ADDRESS_BYTES_MAX: usize = 512;
/// Partitions cost only client time in scans. With this many, even 100 servers get equal shares.
const PARTITIONS: u16 = 1600;

/// The longest tombstone TTL: a hundred years, the same as for values.
const TOMBSTONE_MS_MAX: u64 = 36_500 * 86_400_000;

/// A fleet's membership record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Topology {
    /// Increases by one with each change.
    pub number: u32,
    /// The number of replicas of each entry.
    pub replicas: u8,
    /// The number of replicas on the next ring.
    pub next_replicas: u8,
    /// The number of ring partitions.
    pub partitions: u16,
    /// The tombstone TTL.
    pub tombstone_ms: u64,
    /// Sorted by id, without duplicates.
    pub members: Vec<Member>,
}

/// One of a record's two rings.
#[derive(Clone, Copy)]
enum Side {
    Present,
    Next,
}

impl Side {
    fn has(self, member: &Member) -> bool {
        match self {
            Self::Present => member.role != RebalanceRole::Joins,
            Self::Next => member.role != RebalanceRole::Leaves,
        }
    }

    fn zone_of(self, member: &Member) -> Option<&str> {
        match self {
            Self::Present => member.zone.as_deref(),
            Self::Next => member.next_zone.as_deref(),
        }
    }
}

pub(super) fn invalid(argument: &'static str, value: impl Into<String>, expected: &str) -> Error {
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
        let members = servers.map(|(id, address)| Member::new(MemberId { id, since: 1 }, address));

        Self {
            number: 1,
            replicas,
            next_replicas: replicas,
            partitions: PARTITIONS,
            tombstone_ms,
            members: members.collect(),
        }
        .validated()
    }

    pub(super) fn validated(self) -> Result<Self, Error> {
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

        if self.replicas == 0 || self.next_replicas == 0 || self.partitions == 0 {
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
        self.check_zones()?;
        Ok(self)
    }

    /// On each ring, all servers have a valid zone, or none has one.
    fn check_zones(&self) -> Result<(), Error> {
        let zones = self.members.iter().flat_map(|member| [&member.zone, &member.next_zone]);
        if let Some(name) = zones.flatten().find(|name| !is_zone_name(name)) {
            return Err(invalid("zone", Quoted(name).to_string(), ZONE_NAME_RULE));
        }

        for side in [Side::Present, Side::Next] {
            let members = self.members.iter().filter(|member| side.has(member));
            let (labeled, bare): (Vec<_>, Vec<_>) = members.partition(|member| side.zone_of(member).is_some());
            if let Some(member) = bare.first().filter(|_| !labeled.is_empty()) {
                let expected = "given for all servers of a fleet, or for none: with ?zone= in the URL of a new server, \
                                and with `dccache fleet zones` for the members";
                return Err(invalid("zone", format!("missing for {}", member.address), expected));
            }
        }
        Ok(())
    }

    /// Whether a rebalance is in progress.
    pub fn is_rebalancing(&self) -> bool {
        self.next_replicas != self.replicas || self.members.iter().any(Member::is_changing)
    }

    /// Whether a rebalance changes a zone or the number of replicas.
    pub(crate) fn changes_placement(&self) -> bool {
        self.next_replicas != self.replicas || self.members.iter().any(|member| member.zone != member.next_zone)
    }

    /// Whether a rebalance lowers the number of replicas, or leaves fewer servers than that. A key can then lose an owner
    /// without gaining one.
    pub(crate) fn drops_replicas(&self) -> bool {
        let staying = self
            .members
            .iter()
            .filter(|member| member.role != RebalanceRole::Leaves)
            .count();
        self.next_replicas < self.replicas || staying < self.members.len().min(self.replicas.into())
    }

    /// The present ring, and during a rebalance the next ring.
    pub fn rings(&self) -> (Ring, Option<Ring>) {
        let ring = |side: Side, replicas: u8| {
            let members = self.members.iter().filter(|member| side.has(member));
            let zones = group_by_zone(
                members
                    .clone()
                    .map(|member| (member.member_id.id, side.zone_of(member))),
            );
            let weights: Vec<_> = members
                .map(|member| (member.member_id.id, u64::from(member.weight)))
                .collect();
            Ring::new(self.partitions, replicas, &weights).reordered(|lists| spread(lists, replicas, &weights, &zones))
        };
        (
            ring(Side::Present, self.replicas),
            self.is_rebalancing().then(|| ring(Side::Next, self.next_replicas)),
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
    pub(crate) fn lists(&self, address: &str) -> bool {
        self.members.iter().any(|member| member.address == address)
    }

    /// Whether a server is a member, and is not leaving.
    pub(crate) fn keeps(&self, id: NodeId) -> bool {
        self.members
            .iter()
            .any(|member| member.member_id.id == id && member.role != RebalanceRole::Leaves)
    }

    /// Whether a server is only on the next ring.
    pub(crate) fn is_joining(&self, id: NodeId) -> bool {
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

    pub(crate) fn next(&self) -> Self {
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
        self.with_id(address, weight, None, None)
    }

    /// Like [`Topology::with`], for a server in this zone. It gets the id `wanted` if that is free.
    pub(super) fn with_id(
        &self,
        address: &str,
        weight: u32,
        zone: Option<&str>,
        wanted: Option<NodeId>,
    ) -> Result<Self, Error> {
        let zone = zone.map(str::to_owned);
        let has_zones = self
            .members
            .iter()
            .any(|member| Side::Next.has(member) && member.next_zone.is_some());

        let mut next = self.next();
        if let Some(known) = next.members.iter_mut().find(|member| member.address == address) {
            // A leaving server still has its data, so it can simply stay.
            if known.role == RebalanceRole::Leaves {
                known.role = RebalanceRole::Stays;
                known.next_zone = zone.or_else(|| known.zone.clone().filter(|_| has_zones));
            } else if let Some(zone) = zone.filter(|zone| known.next_zone.as_ref() != Some(zone)) {
                let expected = "the zone that this member has: `dccache fleet zones` changes that";
                return Err(invalid("zone", Quoted(&zone).to_string(), expected));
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
            zone: zone.clone(),
            next_zone: zone,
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

        let member = &mut next.members[position];
        member.next_zone.clone_from(&member.zone);
        match member.role {
            RebalanceRole::Joins => _ = next.members.remove(position),
            _ => member.role = RebalanceRole::Leaves,
        }
        next.validated()
    }

    /// A later record, in which the servers at `addresses` join, with the settings of `wanted`.
    pub(super) fn grown_to(&self, wanted: &Self, addresses: &[String]) -> Result<Self, Error> {
        let zone_of = |address: &str| {
            let member = wanted.members.iter().find(|member| member.address == address);
            member?.zone.as_deref()
        };

        let mut next = self.clone();
        for member in &mut next.members {
            member.next_zone = zone_of(&member.address).map(str::to_owned);
        }
        for address in addresses {
            next = next.with_id(address, 1, zone_of(address), None)?;
        }

        next.tombstone_ms = wanted.tombstone_ms;
        // The number of replicas can rise at once, without a rebalance, only if every member already holds every key.
        if self.members.len() <= usize::from(self.replicas) {
            next.replicas = self.replicas.max(wanted.replicas);
            next.next_replicas = next.replicas;
        }
        Ok(next)
    }

    /// Returns a record with this one's servers that outranks `rival`. That requires that this is a first record, and
    /// that `rival` lists only some of its servers, or gives them other zones. The servers in `rival` have taken writes
    /// for another ring, so they get new member ids, which makes them resync.
    pub(super) fn overruling(&self, rival: &Self) -> Option<Self> {
        let lists_all = rival.members.iter().all(|member| self.lists(&member.address));
        let zones = self.members.iter().map(|member| &member.zone);
        let is_same = zones.eq(rival.members.iter().map(|member| &member.zone));
        if self.number != 1 || !lists_all || is_same {
            return None;
        }

        let mut next = self.next();
        for member in next.members.iter_mut().filter(|member| rival.lists(&member.address)) {
            member.member_id.since = next.number;
        }
        Some(next)
    }

    /// The servers that vote on this record: a majority of them must accept it. They are the servers that stay, or the
    /// joining ones if none stays. A server that this record adds has no vote.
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

    /// The next record, after a rebalance: the next ring is the only one.
    pub fn settled(&self) -> Self {
        let mut next = self.next();
        next.members.retain(|member| member.role != RebalanceRole::Leaves);
        for member in &mut next.members {
            member.role = RebalanceRole::Stays;
            member.zone.clone_from(&member.next_zone);
        }
        next.replicas = next.next_replicas;
        next
    }
}

#[cfg(test)]
mod tests {
    use super::text::digest;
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
    fn two_changes_of_one_record_get_different_and_repeatable_ranks() {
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
