//! Sorts the failures of a pipeline into those that allow another try and those that end its batch.

use std::time::Instant;

use super::in_flight::ReceiveError;
use crate::protocol::transport::TransportError;
use dcc_resp::wire::ConnectionError;

/// Why a pipeline got no replies, or not all.
pub(super) enum Failure {
    /// The connection ended in time to try again. `was_sent` says whether the server may have received any of it.
    Lost {
        was_sent: bool,
    },
    Final(TransportError),
}

impl Failure {
    /// `until` is the deadline for another try.
    pub(super) fn new(ReceiveError { why, was_sent }: ReceiveError, until: Option<Instant>) -> Self {
        match why {
            ConnectionError::Lost(_) if until.is_none_or(|until| Instant::now() < until) => Self::Lost { was_sent },
            why => Self::Final(transport_error(if was_sent { why } else { why.before_sending() })),
        }
    }
}

pub(super) fn transport_error(why: ConnectionError) -> TransportError {
    match why {
        ConnectionError::Down(_) | ConnectionError::Stopped(_) => TransportError::Down,
        ConnectionError::Refused(error) => TransportError::Refused(error),
        ConnectionError::Timeout | ConnectionError::Lost(_) => TransportError::Silent,
    }
}
