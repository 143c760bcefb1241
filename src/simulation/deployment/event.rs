//! The events of a run: messages, timers, calls and faults.

use std::ops::Range;

use crate::remote::protocol::request::Request;
use crate::remote::protocol::transport::{BatchReply, TransportError};
use crate::simulation::fleet::hearing::Said;

pub(super) type Reply = Result<BatchReply, TransportError>;

/// Something that happens at one moment of virtual time.
pub(super) enum Event {
    /// A batch reaches its node.
    Arrive(Box<Message>),
    /// A reply reaches the client: the round trip, the batch's index in it, and the reply.
    Reply(u64, usize, Reply),
    /// The time of a round trip is up.
    Timeout(u64),
    /// A task continues.
    Wake(usize),
    /// A client begins a call.
    Call(usize, Call),
    /// A listener sends its next `PING`: the client and the listener's number.
    Ping(usize, u64),
    /// A message reaches a listener: the client, the connection's number and the message.
    Push(usize, u64, Said),
    Fault(Fault),
}

/// An open connection.
#[derive(Clone, Copy, Debug)]
pub(super) struct Connection {
    pub(super) link: u64,
    pub(super) node: usize,
    pub(super) run: u64,
}

/// A batch on its way.
pub(super) struct Message {
    pub(super) client: usize,
    pub(super) connection: Connection,
    pub(super) sent_us: u64,
    /// The round trip, and the batch's index in it.
    pub(super) reply_to: (u64, usize),
    pub(super) requests: Vec<Request<'static>>,
    pub(super) is_asking: bool,
}

/// A call of the application. Keys are indexes into the plan's keys.
#[derive(Clone, Debug)]
pub(super) enum Call {
    Get(Range<usize>),
    Put(usize),
    Remove(usize),
    Clear,
    /// A guarded fill whose computation takes this many microseconds.
    Fill(usize, u64),
}

/// A primary stops answering.
#[derive(Clone, Copy, Debug)]
pub(super) struct Outage {
    pub(super) shard: usize,
    pub(super) for_us: u64,
    /// Its replica is promoted after this time, if at all.
    pub(super) failover_us: Option<u64>,
    /// All nodes of a cluster answer `CLUSTERDOWN` until the shard has a primary again.
    pub(super) stops_cluster: bool,
}

/// A fault, or a later step of one.
#[derive(Clone, Copy, Debug)]
pub(super) enum Fault {
    /// Moves a slot range to the shard `target`, key by key.
    Migrate {
        range: usize,
        target: usize,
        for_us: u64,
    },
    /// Promotes a shard's replica. The old primary's connections stay open.
    Failover(usize),
    /// The primary refuses connections, and later restarts with its data, or from its snapshot if it has one.
    Crash(Outage),
    /// The primary is suspended, and later answers what it was sent meanwhile.
    Freeze(Outage),
    /// Drops the messages between a client and a shard's current primary.
    Partition {
        client: usize,
        shard: usize,
        for_us: u64,
    },
    /// A Sentinel is unreachable for all clients.
    PartitionSentinel {
        sentinel: usize,
        for_us: u64,
    },
    Slow {
        shard: usize,
        by_us: u64,
        for_us: u64,
    },
    FreezeClient {
        client: usize,
        for_us: u64,
    },
    RestartClient(usize),
    /// A shard's replica receives no more writes, so the next failover loses them.
    Lag(usize),
    /// A shard's primary writes a snapshot.
    Save(usize),
    /// Every primary evicts a few keys of any kind.
    Evict,

    MoveKey {
        range: usize,
    },
    EndMigration {
        range: usize,
    },
    RestartNode(usize),
    /// A node learns the current configuration.
    Gossip(usize),
    /// The address of a single server starts to lead to the current primary.
    MoveEndpoint,
}
