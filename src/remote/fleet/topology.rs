//! ```text
//!   dcc-fleet 1 7 2718281828         format, number of the change, digest of the rest
//!   copies 2 partitions 512 remember_ms 3600000
//!   0.1 stays 1 valkey://10.0.0.1    id, in which change it got its seat, weight, address without a password
//!   1.1 leaves 1 valkey://10.0.0.2
//!   2.7 joins 1 valkey://10.0.0.3
//! ```
//! The ring document: who the servers are. Each server has it, the newest wins, and so all clients place keys alike,
//! whatever addresses they were started with.
//!
//! Between a change and the one that says that all was handed over, there are two rings: that of who stays and who leaves,
//! which has everything, and that of who stays and who joins, which is being given it.
//!
//! Promise: a document that was parsed makes two valid rings; and of two documents each client and each server finds the
//! same one newer.

use std::fmt::Write;
use std::sync::Arc;

use crate::model::error::Error;
use crate::model::hash;
use crate::model::ids::{NODES_MAX, NodeId};
use crate::remote::protocol::member::{Member, MemberId, Part, Rank};
use crate::ring::Ring;

/// The longest document: 100 servers with long addresses.
const BYTES_MAX: usize = 64 * 1024;
const ADDRESS_BYTES_MAX: usize = 512;
/// Partitions cost a fleet nothing but the walks of its clients, and with this many even 100 servers get equal shares.
const PARTITIONS: u16 = 1600;

/// Removes are remembered for a hundred years at most, as values live.
const REMEMBER_MS_MAX: u64 = 36_500 * 86_400_000;

const PARTS: [(&str, Part); 3] = [("stays", Part::Stays), ("joins", Part::Joins), ("leaves", Part::Leaves)];

/// Who the servers are.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Topology {
    /// Each change has the next number.
    pub number: u32,
    /// Copies of each entry.
    pub copies: u8,
    /// Slices of the hash space.
    pub partitions: u16,
    /// How long removes are remembered.
    pub remember_ms: u64,
    /// Each id once, ascending.
    pub members: Vec<Member>,
}

fn invalid(argument: &'static str, value: impl Into<String>, expected: &str) -> Error {
    Error::Invalid { argument, value: value.into(), expected: expected.to_owned() }
}

impl Topology {
    /// That of a fleet that begins. The same addresses in any order make the same document, so that several clients can
    /// begin at once.
    ///
    /// # Errors
    /// [`Error::Invalid`] for no server at all, too many, one that is there twice, or an address that is none.
    pub fn first(addresses: &[String], copies: u8, remember_ms: u64) -> Result<Self, Error> {
        let mut addresses = addresses.to_vec();
        addresses.sort_unstable();
        let members = (0..=NODES_MAX).zip(addresses).map(|(id, address)| Member {
            member_id: MemberId { id, since: 1 },
            part: Part::Stays,
            weight: 1,
            address,
        });
        Self { number: 1, copies, partitions: PARTITIONS, remember_ms, members: members.collect() }.checked()
    }

    fn checked(self) -> Result<Self, Error> {
        let is_address = |address: &str| {
            (1..=ADDRESS_BYTES_MAX).contains(&address.len()) && address.bytes().all(|byte| byte.is_ascii_graphic())
        };
        if let Some(member) = self.members.iter().find(|member| !is_address(&member.address)) {
            return Err(invalid("address", &*member.address, "one like valkey://10.0.0.1:6379"));
        }
        let mut addresses: Vec<&str> = self.members.iter().map(|member| &*member.address).collect();
        addresses.sort_unstable();
        if let Some(twice) = addresses.windows(2).find(|pair| pair[0] == pair[1]) {
            return Err(invalid("address", twice[0], "there once"));
        }
        let has_rings = [Part::Joins, Part::Leaves].iter().all(|&out| self.members.iter().any(|of| of.part != out));
        let are_valid = self.members.iter().all(|member| member.weight > 0 && member.member_id.id < NODES_MAX);
        let ascend = self.members.is_sorted_by(|one, next| one.member_id.id < next.member_id.id);
        if !(has_rings && are_valid && ascend) {
            return Err(invalid(
                "servers",
                self.members.len().to_string(),
                "1 to 100, each with a number and a weight",
            ));
        }
        if self.copies == 0 || self.partitions == 0 {
            return Err(invalid("replicas", self.copies.to_string(), "at least 1"));
        }
        // Somebody else wrote it: no fleet changes so often.
        if !(1..u32::MAX).contains(&self.number) {
            return Err(invalid("number", self.number.to_string(), "one with a next"));
        }
        if self.remember_ms > REMEMBER_MS_MAX {
            let days = self.remember_ms / 86_400_000;
            return Err(invalid("remember_removes", format!("{days} days"), "at most 36500 days"));
        }
        Ok(self)
    }

    /// As servers keep it.
    pub fn to_text(&self) -> Arc<str> {
        let rest = self.rest();
        format!("dcc-fleet 1 {} {}\n{rest}", self.number, digest(&rest)).into()
    }

    fn rest(&self) -> String {
        let Self { copies, partitions, remember_ms, members, .. } = self;
        let mut rest = format!("copies {copies} partitions {partitions} remember_ms {remember_ms}\n");
        for Member { member_id, part, weight, address } in members {
            let part = PARTS.iter().find(|(_, other)| other == part).map_or("", |(name, _)| name);
            // Writing into a text cannot fail.
            let _ = writeln!(rest, "{member_id} {part} {weight} {address}");
        }
        rest
    }

    /// Reads what [`Topology::to_text`] wrote; nothing when it is something else, or damaged.
    pub fn parse(text: &str) -> Option<Self> {
        let (first, rest) = text.split_once('\n').filter(|_| text.len() <= BYTES_MAX)?;
        let [number, said] = numbers(first.strip_prefix("dcc-fleet 1 ")?)?;
        if said != u64::from(digest(rest)) {
            return None;
        }
        let (sizes, servers) = rest.split_once('\n')?;
        let words: Vec<&str> = sizes.split(' ').collect();
        let ["copies", copies, "partitions", partitions, "remember_ms", remember_ms] = words[..] else { return None };
        let topology = Self {
            number: number.try_into().ok()?,
            copies: copies.parse().ok()?,
            partitions: partitions.parse().ok()?,
            remember_ms: remember_ms.parse().ok()?,
            members: servers.lines().map(member).collect::<Option<_>>()?,
        };
        // One way to write each: whatever else a text says, nobody of us wrote it.
        topology.checked().ok().filter(|topology| *topology.to_text() == *text)
    }

    /// What orders documents: that with the higher counts. Of two changes that were made at once one wins, everywhere.
    pub fn rank(&self) -> Rank {
        (self.number, digest(&self.rest()))
    }

    /// Whether keys are being handed over.
    pub fn is_moving(&self) -> bool {
        self.members.iter().any(|member| member.part != Part::Stays)
    }

    /// The ring that has everything, and the one to which it is being handed, if that is another.
    pub fn rings(&self) -> (Ring, Option<Ring>) {
        let ring = |without: Part| {
            let members = self.members.iter().filter(|member| member.part != without);
            let weights: Vec<_> = members.map(|member| (member.member_id.id, u64::from(member.weight))).collect();
            Ring::new(self.partitions, self.copies, &weights)
        };
        (ring(Part::Joins), self.is_moving().then(|| ring(Part::Leaves)))
    }

    /// Where a member is.
    pub fn address(&self, id: NodeId) -> Option<&str> {
        self.members.iter().find(|member| member.member_id.id == id).map(|member| &*member.address)
    }

    /// The seat of a server.
    pub fn member_id(&self, id: NodeId) -> Option<MemberId> {
        self.members.iter().map(|member| member.member_id).find(|member_id| member_id.id == id)
    }

    fn next(&self) -> Self {
        Self { number: self.number.saturating_add(1), ..self.clone() }
    }

    /// The next document, in which this server joins.
    ///
    /// # Errors
    /// [`Error::Invalid`] when there are 100, or the address is none.
    pub fn with(&self, address: &str, weight: u32) -> Result<Self, Error> {
        let mut next = self.next();
        if let Some(known) = next.members.iter_mut().find(|member| member.address == address) {
            // It was about to leave and has still what it had.
            known.part = if known.part == Part::Leaves { Part::Stays } else { known.part };
            return next.checked();
        }
        // The lowest free number: the ring moves the fewest keys then.
        let free = |id: &NodeId| self.members.iter().all(|member| member.member_id.id != *id);
        let id = (0..NODES_MAX).find(free).ok_or_else(|| invalid("servers", "101", "at most 100"))?;
        let member_id = MemberId { id, since: next.number };
        next.members.push(Member { member_id, part: Part::Joins, weight, address: address.to_owned() });
        next.members.sort_unstable_by_key(|member| member.member_id);
        next.checked()
    }

    /// The next document, in which this server leaves.
    ///
    /// # Errors
    /// [`Error::NoSuchNode`], and [`Error::Invalid`] for the last one.
    pub fn without(&self, id: NodeId) -> Result<Self, Error> {
        let mut next = self.next();
        let Some(place) = next.members.iter().position(|member| member.member_id.id == id) else {
            let nodes = next.members.iter().map(|member| member.member_id.id).collect();
            return Err(Error::NoSuchNode { node: id.to_string(), nodes });
        };
        match next.members[place].part {
            Part::Joins => drop(next.members.remove(place)),
            _ => next.members[place].part = Part::Leaves,
        }
        next.checked()
    }

    /// The next document, once all is handed over: who leaves is gone, and who joins stays.
    pub fn settled(&self) -> Self {
        let mut next = self.next();
        next.members.retain(|member| member.part != Part::Leaves);
        next.members.iter_mut().for_each(|member| member.part = Part::Stays);
        next
    }
}

/// Of the rest of a document: 32 bits, so that a server's script can compare them.
fn digest(rest: &str) -> u32 {
    hash::digest(rest.as_bytes()) as u32
}

fn numbers(words: &str) -> Option<[u64; 2]> {
    let (one, other) = words.split_once(' ')?;
    Some([one.parse().ok()?, other.parse().ok()?])
}

fn member(line: &str) -> Option<Member> {
    let words: Vec<&str> = line.split(' ').collect();
    let [member_id, part, weight, address] = words[..] else { return None };
    let (_, part) = PARTS.iter().find(|(name, _)| *name == part)?;
    Some(Member {
        member_id: member_id.parse().ok()?,
        part: *part,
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
    fn it_is_read_as_it_was_written_and_not_when_it_was_changed() {
        let topology = fleet(3).with("unix:///run/valkey.sock", 7).and_then(|next| next.without(1)).expect("valid");
        let text = topology.to_text();
        assert_eq!(Topology::parse(&text), Some(topology));
        for changed in
            [text.replace("joins", "stays"), text.replace("copies 2", "copies 3"), text[..text.len() - 3].into()]
        {
            assert_eq!(Topology::parse(&changed), None, "{changed}");
        }
    }

    #[test]
    fn who_leaves_owns_until_all_is_handed_over_and_who_joins_from_then_on() {
        let moving = fleet(3).with("valkey://new", 1).and_then(|next| next.without(0)).expect("valid");
        let members = |ring: &Ring| ring.members().iter().collect::<Vec<_>>();
        let (present, next) = moving.rings();
        assert_eq!((members(&present), next.as_ref().map(members)), (vec![0, 1, 2], Some(vec![1, 2, 3])));
        let settled = moving.settled();
        assert!(settled.rank() > moving.rank() && !settled.is_moving());
        assert_eq!(settled.rings(), (next.expect("moving"), None));
        // Number 0 is free again; whoever gets it has another seat.
        assert_eq!(settled.with("valkey://later", 1).expect("valid").member_id(0), Some(MemberId { id: 0, since: 5 }));
    }

    #[test]
    fn one_of_two_changes_with_one_number_wins_everywhere() {
        let (one, other) = (fleet(3).without(0).expect("valid"), fleet(3).without(1).expect("valid"));
        assert_ne!(one.rank(), other.rank());
        assert_eq!(one.rank(), one.clone().rank());
    }

    #[test]
    fn what_makes_no_fleet_is_refused() {
        let first = |addresses: &[&str], copies| {
            Topology::first(&addresses.iter().map(|&address| address.to_owned()).collect::<Vec<_>>(), copies, 1)
        };
        assert!(Topology::first(&["a".to_owned()], 1, u64::MAX).is_err(), "nobody remembers for so long");
        for (addresses, copies) in [(&["a", "a"][..], 1), (&[], 1), (&["a b"], 1), (&["a"], 0), (&["a\n"], 1)] {
            assert!(matches!(first(addresses, copies), Err(Error::Invalid { .. })), "{addresses:?}");
        }
        assert!(matches!(fleet(1).without(0), Err(Error::Invalid { .. })), "the last one stays");
        assert!(matches!(fleet(2).without(7), Err(Error::NoSuchNode { .. })));
    }

    proptest! {
        #[test]
        fn any_text_is_read_or_refused(rest in "(copies [0-9]{1,3} partitions [0-9]{1,5} remember_ms [0-9]{1,20}\n)?([0-9]{1,3}\\.[0-9] (stays|joins|leaves) [0-9] [a-z]{0,3}\n){0,4}") {
            let text = format!("dcc-fleet 1 3 {}\n{rest}", digest(&rest));
            if let Some(topology) = Topology::parse(&text) {
                let _ = topology.rings();
                prop_assert_eq!(&*topology.to_text(), &text);
            }
        }
    }
}
