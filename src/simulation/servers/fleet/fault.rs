//! The faults of a fleet.

/// The start or end of a fault, or a change of the membership.
#[derive(Clone, Copy, Debug)]
pub enum Fault {
    /// A server goes down.
    Stop(usize),
    /// A server restarts with its data, its last snapshot, or no data.
    Start(usize, RestartData),
    /// A server saves a snapshot.
    Save(usize),
    /// A server evicts this many random keys.
    Evict(usize, u8),
    /// A running server is flushed.
    Flush(usize),
    /// A server rejects writes because it is full, or has room again.
    Full(usize, bool),
    /// A server is full and evicts, or has room again.
    Evicting(usize, bool),
    /// A server's messages take this many extra microseconds.
    Slow(usize, u64),
    /// A server stops for this many microseconds, and then answers the messages that have arrived meanwhile.
    Stall(usize, u64),
    /// A network partition between a client and a server begins or ends.
    Partition(usize, usize, bool),
    /// A client dies in the middle of its calls, and a new one starts.
    Die(usize),
    /// A client ends normally, and a new one starts.
    Exit(usize),
    /// A client's journal drops what it has now.
    Age(usize),
    /// A client is suspended for this many microseconds, without noticing.
    Freeze(usize, u64),
    /// A client is suspended for this many microseconds when it next reads a value, which an idle one does to copy it.
    FreezeAtRead(usize, u64),
    /// A client adds a new server, in the zone that it was last given.
    Join(usize),
    /// A client removes the member with this index, whether it is up or down.
    Leave(usize, usize),
    /// A client removes this server, if it is a member.
    Dismiss(usize, usize),
    /// A client sets the zones, and the number of replicas if there are that many servers.
    Place(usize, Zones, u8),
}

/// A zone for each server, as a number from 1. 0 stands for none. From server 32 on, they repeat.
#[derive(Clone, Copy, Debug, Default)]
pub struct Zones([u8; 32]);

impl Zones {
    /// The zones that `zone_of` gives the servers.
    pub fn from_fn(zone_of: impl FnMut(usize) -> u8) -> Self {
        Self(std::array::from_fn(zone_of))
    }

    pub(super) const fn of(self, server: usize) -> u8 {
        self.0[server % self.0.len()]
    }

    pub(super) const fn set(&mut self, server: usize, zone: u8) {
        self.0[server % self.0.len()] = zone;
    }

    /// The name of a server's zone.
    pub(super) fn name_of(self, server: usize) -> Option<String> {
        (self.of(server) > 0).then(|| self.of(server).to_string())
    }

    /// The number of the zone with this name.
    pub(super) fn number_of(name: Option<&str>) -> u8 {
        name.and_then(|name| name.parse().ok()).unwrap_or(0)
    }
}

/// The data with which a server restarts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestartData {
    /// All of its data.
    Whole,
    /// Its last snapshot.
    Old,
    /// No data.
    Empty,
}

impl Fault {
    /// The affected server, if any.
    pub const fn server(&self) -> Option<usize> {
        match *self {
            Self::Stop(server)
            | Self::Start(server, _)
            | Self::Save(server)
            | Self::Evict(server, _)
            | Self::Flush(server)
            | Self::Full(server, _)
            | Self::Evicting(server, _)
            | Self::Slow(server, _)
            | Self::Stall(server, _)
            | Self::Partition(_, server, _) => Some(server),
            Self::Die(_)
            | Self::Exit(_)
            | Self::Age(_)
            | Self::Freeze(..)
            | Self::FreezeAtRead(..)
            | Self::Join(_)
            | Self::Leave(..)
            | Self::Dismiss(..)
            | Self::Place(..) => None,
        }
    }
}
