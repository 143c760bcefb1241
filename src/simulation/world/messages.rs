//! The operations and messages of a simulated cluster.
//! ```text
//!   Operation  a client's call        Message  in flight to a node        Response  its reply
//! ```

use crate::oracle::Scope;
use dcc_embedded::cluster::Cluster;
use dcc_embedded::runtime::SendError;
use dcc_embedded::runtime::embedded::Embedded;
use dcc_model::key::Key;
use dcc_model::known::Read;
use dcc_node::protocol::{Reply, Request};
use std::borrow::Cow;
use std::time::Duration;

/// An operation of a client.
#[derive(Clone, Copy, Debug)]
pub enum Operation<'w> {
    /// A put.
    Put {
        /// The key.
        key: &'w [u8],
        /// The value.
        value: &'w [u8],
        /// The user's timestamp.
        timestamp: u64,
        /// The TTL; `None` for no expiry.
        ttl: Option<Duration>,
    },
    /// Sets a new TTL on the value found.
    Touch {
        /// The key.
        key: &'w [u8],
        /// The TTL; `None` for no expiry.
        ttl: Option<Duration>,
    },
    /// A remove.
    Remove {
        /// The key.
        key: &'w [u8],
        /// The user's timestamp.
        timestamp: u64,
    },
    /// A get.
    Get {
        /// The key.
        key: &'w [u8],
    },
}

/// A message to a node.
#[derive(Clone)]
pub(super) enum Message<'w> {
    Request(Request<'w>),
    Read(Key<'w>),
}

/// A node's reply.
#[derive(Clone)]
pub(super) enum Response {
    Reply(Result<Reply, SendError>),
    /// The owner's version, and whether the value matches its digest.
    Read(Read, bool),
    Timeout,
}

/// The partitions in which a request may change a node's entries.
pub(super) fn changed_by(request: &Request<'_>, cluster: &Cluster<Embedded>) -> Scope {
    let partition_of = |key: Key<'_>| key.hash().partition(cluster.view().partitions());
    match request {
        Request::Write { write, .. } => Scope::Partitions(vec![partition_of(write.key)]),
        Request::Update { item, .. } => Scope::Partitions(vec![partition_of(item.key)]),
        Request::Apply { partition, .. } | Request::CommitNotice { partition, .. } => {
            Scope::Partitions(vec![*partition])
        }
        Request::Repair { items } => {
            let mut partitions: Vec<_> = items.iter().map(|item| partition_of(item.key)).collect();
            partitions.sort_unstable();
            partitions.dedup();
            Scope::Partitions(partitions)
        }
        Request::Redot { partition, .. } => Scope::Partitions(vec![*partition]),
        Request::Audit { listing } => Scope::Partitions(vec![listing.partition]),
        // Ownership changes.
        Request::SetMembership { .. } | Request::Hold { .. } | Request::Release { .. } => Scope::All,
        // These change only version vectors and LRU order.
        _ => Scope::Partitions(Vec::new()),
    }
}

/// Copies a request between nodes into owned data, so that it can be queued.
pub(super) fn into_owned_request<'w>(request: Request<'_>) -> Request<'w> {
    match request {
        Request::Compare {
            from,
            partitions,
            fingerprint,
            view_number,
        } => Request::Compare {
            from,
            partitions: Cow::Owned(partitions.into_owned()),
            fingerprint,
            view_number,
        },
        Request::Pull {
            from,
            partition,
            pull_id: ticket,
            vector,
            view_number,
            after,
            chunk_bytes,
        } => {
            let vector = Cow::Owned(vector.into_owned());
            Request::Pull {
                from,
                partition,
                pull_id: ticket,
                vector,
                view_number,
                after,
                chunk_bytes,
            }
        }
        Request::Repair { items } => Request::Repair {
            items: Cow::Owned(items.into_owned()),
        },
        Request::BeginPull { partition } => Request::BeginPull { partition },
        Request::Apply { partition, delta } => Request::Apply {
            partition,
            delta: Cow::Owned(delta.into_owned()),
        },
        Request::Audit { listing } => Request::Audit {
            listing: Cow::Owned(listing.into_owned()),
        },
        Request::CompareSummaries {
            from,
            summaries: briefs,
        } => Request::CompareSummaries {
            from,
            summaries: Cow::Owned(briefs.into_owned()),
        },
        other => unreachable!("{other:?} is not what one node sends another in an exchange"),
    }
}
