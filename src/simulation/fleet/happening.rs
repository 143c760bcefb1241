//! ```text
//!   a client puts, reads ..  |  a server stops, comes back old, evicts ..  |  a client dies, or is cut off
//! ```
//! What can happen in a world of servers and their clients, beside messages.

use super::hearing::{Pair, Said};

/// What happens, beside messages.
#[derive(Clone, Debug)]
pub enum Happening {
    /// Somebody has rested.
    Wake {
        /// Which task.
        task: usize,
    },
    /// A client does something.
    Call(usize, Operation),
    /// Something goes wrong, or well again.
    Fault(Fault),
    /// A client asks whether it still hears what others change.
    Listen(usize),
    /// Something comes to a client over the connection with this number, by which it hears that.
    Hear(Pair, u64, Said),
}

/// What a client does.
#[derive(Clone, Debug)]
pub enum Operation {
    /// A put, with this timestamp or the clock's.
    Put {
        /// Of which key.
        key: Vec<u8>,
        /// What; nothing for one that nobody else puts.
        value: Option<Vec<u8>>,
        /// The user's time; nothing for the clock's.
        timestamp: Option<u64>,
        /// How long it lives.
        ttl_ms: Option<u64>,
        /// Only if the key has no value.
        if_absent: bool,
    },
    /// A remove.
    Remove {
        /// Of which key.
        key: Vec<u8>,
        /// The user's time; nothing for the clock's.
        timestamp: Option<u64>,
    },
    /// Reads of some keys at once.
    Get {
        /// Which.
        keys: Vec<Vec<u8>>,
    },
    /// Another lifetime.
    Touch {
        /// Of which key.
        key: Vec<u8>,
        /// How long it lives from now on.
        ttl_ms: Option<u64>,
    },
    /// A guarded fill.
    Fill {
        /// Of which key.
        key: Vec<u8>,
        /// How long its computation takes.
        compute_ms: u64,
    },
    /// Everything is cleared.
    Clear,
    /// A new server joins.
    Add,
    /// A server leaves, up or down.
    Leave {
        /// The place of it among the members.
        place: u8,
    },
    /// The same of a certain server, if it is a member.
    Dismiss(usize),
}

/// What goes wrong, or well again.
#[derive(Clone, Debug)]
pub enum Fault {
    /// A server is down.
    Stop(usize),
    /// It is back, with what it had, what it last saved, or nothing.
    Start(usize, Comeback),
    /// It saves what it has.
    Save(usize),
    /// It evicts something, so many times.
    Evict(usize, u8),
    /// Everything in it is deleted while it runs.
    Flush(usize),
    /// It has no room, or has room again.
    Full(usize, bool),
    /// It is full and evicts, or has room again.
    Evicting(usize, bool),
    /// It takes so much longer to answer.
    Slow(usize, u64),
    /// A client and a server do not hear each other, or do again.
    Cut(usize, usize, bool),
    /// A client dies in the middle of what it does, and another begins.
    Die(usize),
    /// A client does nothing for so many microseconds, and does not know it.
    Freeze(usize, u64),
}

/// With what a server comes back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Comeback {
    /// All that it had.
    Whole,
    /// What it saved some time ago.
    Old,
    /// Nothing.
    Empty,
}

impl Fault {
    /// The server that it is about.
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
