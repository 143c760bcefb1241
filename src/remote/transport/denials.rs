//! Remembers the background requests that a server has denied, so that they are sent less and less often. Each denial
//! is an entry in the server's ACL log, on which operators alert. The requests of a user's call are always sent.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::mem::{Discriminant, discriminant};
use std::sync::Arc;
use std::time::{Duration, Instant};

use arc_swap::ArcSwapOption;

use crate::protocol::monitoring::Monitoring;
use crate::protocol::request::Request;
use dcc_resp::wire::{ServerError, ServerErrorKind};

/// The first and the longest pause for a request that the client can do without.
const OPTIONAL_PAUSES: (Duration, Duration) = (Duration::from_secs(30), Duration::from_secs(600));

/// The first and the longest pause for a request that the client needs. It must soon notice that an operator has
/// allowed it.
const REQUIRED_PAUSES: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(10));

/// A periodic request is sent again within this time after its pause has ended: see `backend/activity.rs`.
const RESENT_WITHIN: Duration = Duration::from_secs(25);

/// The requests that one permission covers.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Command {
    Info,
    Monitoring(Discriminant<Monitoring>),
    /// A hash of the request's discriminant, whose type would borrow from the request.
    Other(u64),
}

impl Command {
    /// `None` for a request that a call may send.
    fn of(request: &Request<'_>) -> Option<Self> {
        use Request::{Evictions, KeyCount, KeysWithoutTtl, Memory, Monitor, Persistence, Replication};
        match request {
            Request::Read(_)
            | Request::Head(_)
            | Request::ReadClearRecord(_)
            | Request::Scan(..)
            | Request::Overwrite(..)
            | Request::Delete(_) => None,
            Request::Put(_) | Request::Edit(..) | Request::Fence(..) | Request::Renew { .. } => None,
            Request::Discard(..) | Request::Lags(_) | Request::StandIn(_) => None,
            Request::Clear(..) | Request::Lease { .. } | Request::DeleteUpTo(..) | Request::StoreTopology(_) => None,
            Memory
            | Replication
            | Persistence
            | Evictions
            | KeysWithoutTtl
            | KeyCount
            | Monitor(Monitoring::Info(_)) => Some(Self::Info),
            Monitor(request) => Some(Self::Monitoring(discriminant(request))),
            other => Some(Self::Other(
                BuildHasherDefault::<DefaultHasher>::new().hash_one(discriminant(other)),
            )),
        }
    }
}

#[derive(Clone)]
struct Denial {
    command: Command,
    /// The server's error reply.
    error: Arc<[u8]>,
    at: Instant,
    pause: Duration,
}

impl Denial {
    /// Whether the request may still be denied. Otherwise it has been sent since, with success.
    fn is_recent(&self) -> bool {
        self.at.elapsed() < self.pause + RESENT_WITHIN
    }
}

/// The denials of one server. It has no lock, so a fork at any moment is safe.
#[derive(Default)]
pub(super) struct Denials(ArcSwapOption<Vec<Denial>>);

impl Denials {
    /// Whether `request` is of a kind that is held back after a denial.
    #[inline]
    pub(super) fn may_cover(request: &Request<'_>) -> bool {
        Command::of(request).is_some()
    }

    /// The error that stands in for the reply to `request`, if it must not be sent yet.
    pub(super) fn cached_error(&self, request: &Request<'_>) -> Option<Arc<[u8]>> {
        let command = Command::of(request)?;
        let denials = self.0.load();
        let denial = denials.as_deref()?.iter().find(|denial| denial.command == command)?;
        (denial.at.elapsed() < denial.pause).then(|| Arc::clone(&denial.error))
    }

    /// Whether the user seems to lack the permission to write.
    pub(super) fn denies_writes(&self) -> bool {
        let probe = Command::of(&Request::ProbeWrite(0));
        self.0
            .load()
            .iter()
            .flat_map(|denials| denials.iter())
            .any(|denial| Some(denial.command) == probe && denial.is_recent())
    }

    /// Records an error reply to `request`, if it is a denial.
    pub(super) fn record_if_denied(&self, request: &Request<'_>, error: &[u8], is_optional: bool) {
        if ServerError::of(error).kind == ServerErrorKind::NoPermission {
            self.record(request, error, is_optional);
        }
    }

    /// Records that the server has denied `request`. The pause doubles if it was the first try after the last one.
    pub(super) fn record(&self, request: &Request<'_>, error: &[u8], is_optional: bool) {
        let Some(command) = Command::of(request).filter(|_| self.cached_error(request).is_none()) else {
            return;
        };

        let is_optional = is_optional || matches!(request, Request::ProbeWrite(_));
        let (first, longest) = if is_optional { OPTIONAL_PAUSES } else { REQUIRED_PAUSES };

        self.0.rcu(|denials| {
            let mut denials = denials.as_deref().cloned().unwrap_or_default();
            let position = denials.iter().position(|denial| denial.command == command);
            let last = position.map(|position| denials.swap_remove(position));
            let last = last.filter(Denial::is_recent);
            let pause = last.map_or(first, |last| longest.min(2 * last.pause));

            denials.push(Denial {
                command,
                error: error.into(),
                at: Instant::now(),
                pause,
            });
            Some(Arc::new(denials))
        });
    }
}
