//! The events of a simulated fleet, other than messages.
//! ```text
//!   a client puts, reads ..  |  a server stops, restarts with old data, evicts ..  |  a client dies, or is partitioned
//! ```

use super::hearing::{Pair, Said};

/// An event other than a message.
#[derive(Clone, Debug)]
pub enum Happening {
    /// A task's sleep ends.
    Wake {
        /// The task.
        task: usize,
    },
    /// A client starts an operation.
    Call(usize, Operation),
    /// A fault begins or ends.
    Fault(Fault),
    /// A client pings its invalidation connections.
    Listen(usize),
    /// A message arrives on the invalidation connection with this number.
    Hear(Pair, u64, Said),
}

/// An operation of a client.
#[derive(Clone, Debug)]
pub enum Operation {
    /// A put, with this timestamp or the clock's.
    Put {
        /// The key.
        key: Vec<u8>,
        /// The value; `None` for a unique one.
        value: Option<Vec<u8>>,
        /// The user's timestamp; `None` for the clock's.
        timestamp: Option<u64>,
        /// The TTL.
        ttl_ms: Option<u64>,
        /// Only if the key has no value.
        if_absent: bool,
    },
    /// A remove.
    Remove {
        /// The key.
        key: Vec<u8>,
        /// The user's timestamp; `None` for the clock's.
        timestamp: Option<u64>,
    },
    /// A bulk read.
    Get {
        /// The keys.
        keys: Vec<Vec<u8>>,
    },
    /// Sets a new TTL.
    Touch {
        /// The key.
        key: Vec<u8>,
        /// The TTL, from now.
        ttl_ms: Option<u64>,
    },
    /// A guarded fill.
    Fill {
        /// The key.
        key: Vec<u8>,
        /// How long its computation takes.
        compute_ms: u64,
    },
    /// Clears the cache.
    Clear,
    /// A new server joins.
    Add,
    /// A server leaves, whether it is up or down.
    Leave {
        /// Its index among the members.
        place: u8,
    },
    /// The server with this index in the network leaves, if it is a member.
    Dismiss(usize),
}

/// The start or end of a fault.
#[derive(Clone, Debug)]
pub enum Fault {
    /// A server goes down.
    Stop(usize),
    /// A server restarts with its data, its last snapshot, or no data.
    Start(usize, Comeback),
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
    /// A network partition between a client and a server begins or ends.
    Cut(usize, usize, bool),
    /// A client dies in the middle of its calls, and a new one starts.
    Die(usize),
    /// A client is suspended for this many microseconds, without noticing.
    Freeze(usize, u64),
}

/// The data with which a server restarts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Comeback {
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
            | Self::Cut(_, server, _) => Some(server),
            Self::Die(_) | Self::Freeze(..) => None,
        }
    }
}
