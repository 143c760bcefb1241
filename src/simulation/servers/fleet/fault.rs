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
    /// A client adds a new server.
    Join(usize),
    /// A client removes the member with this index, whether it is up or down.
    Leave(usize, usize),
    /// A client removes this server, if it is a member.
    Dismiss(usize, usize),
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
            | Self::Dismiss(..) => None,
        }
    }
}
