//! Keeps an oversized request from harming other calls.
//!
//! A server closes the connection when a request exceeds its limit, and many managed services do not reveal the limit. So a
//! large request of a size that has not yet worked is a *trial*: it gets a connection of its own.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use super::connection::Connection;
use super::connection_error::ConnectionError;
use super::handshake::{SIZE_LIMITS, parse_setting};
use super::pending::PendingRequest;
use super::server_error::{ServerError, ServerErrorKind};
use super::settings::ServerInfo;
use crate::codec::{Commands, Reply};
use dcc_core::system::lock::Mutex;

/// Every server accepts a command of this size: `proto-max-bulk-len` and `client-query-buffer-limit` are at least 1 MiB.
const SAFE_BYTES: usize = 1_000_000;

/// What this process has learned about one server's limit.
#[derive(Default)]
pub(super) struct SizeLimit {
    /// The longest command that the server has accepted.
    accepted_bytes: AtomicUsize,
    /// The last trial lost its connection.
    was_closed: AtomicBool,
    deferred: Mutex<Option<Deferred>>,
}

/// The limit that a handshake has not waited for.
struct Deferred {
    handshake: Arc<ServerInfo>,
    request: Arc<PendingRequest>,
    bytes_max: Option<u64>,
}

/// A request that may exceed the server's limit.
pub(super) struct SizeTrial {
    limit: Arc<SizeLimit>,
    command_bytes: usize,
    argument_bytes: usize,
}

impl SizeLimit {
    /// Asks for the limit without waiting. The replies arrive ahead of those to the connection's first request.
    pub(super) fn ask(&self, connection: &Connection, timeout: Duration) {
        let mut commands = Commands::default();
        for name in SIZE_LIMITS {
            commands.command(b"CONFIG", 2).argument(b"GET").argument(name);
        }

        let request = connection.send(&commands, timeout).ok();
        *self.deferred.lock() = request.map(|request| Deferred {
            handshake: Arc::clone(connection.info()),
            request,
            bytes_max: None,
        });
    }

    /// The limit that the server has stated, in this handshake or after any with the same server process.
    pub(super) fn stated(&self, info: &ServerInfo) -> Option<u64> {
        let mut deferred = self.deferred.lock();
        let applies = |late: &&mut Deferred| info.value_bytes_max.is_none() && late.handshake.run() == info.run();
        let Some(deferred) = deferred.as_mut().filter(applies) else {
            return info.value_bytes_max;
        };

        deferred.request.deliver_replies(&mut |_, reply| {
            deferred.bytes_max = parse_setting(reply).into_iter().chain(deferred.bytes_max).min();
        });
        deferred.bytes_max
    }

    /// Returns a trial if `commands` need a connection of their own.
    ///
    /// # Errors
    /// [`ServerErrorKind::TooLarge`] if an argument exceeds the limit that the server has stated.
    pub(super) fn check(
        self: &Arc<Self>,
        commands: &Commands,
        info: impl FnOnce() -> Option<Arc<ServerInfo>>,
    ) -> Result<Option<SizeTrial>, ConnectionError> {
        let command_bytes = commands.longest_command();
        let argument_bytes = commands.longest_argument();
        if command_bytes <= SAFE_BYTES || command_bytes <= self.accepted_bytes.load(Ordering::Relaxed) {
            return Ok(None);
        }

        match info().and_then(|info| self.stated(&info)) {
            Some(max) if argument_bytes as u64 > max => Err(over_limit(argument_bytes, max)),
            _ => Ok(Some(SizeTrial {
                limit: Arc::clone(self),
                command_bytes,
                argument_bytes,
            })),
        }
    }

    /// Called when a connection is lost: the limit may have been lowered, or another server may answer next.
    pub(super) fn reset(&self) {
        self.accepted_bytes.store(0, Ordering::Relaxed);
    }
}

impl SizeTrial {
    /// Whether `reply` rejects a request for its size.
    pub(super) fn is_rejection(reply: Reply<'_>) -> bool {
        matches!(reply, Reply::Error(error) if ServerError::of(error).kind == ServerErrorKind::TooLarge)
    }

    /// Records that the server accepted the request.
    pub(super) fn accepted(&self) {
        self.limit
            .accepted_bytes
            .fetch_max(self.command_bytes, Ordering::Relaxed);
        self.limit.was_closed.store(false, Ordering::Relaxed);
    }

    /// The error to report for a failed trial. `info` is from the trial's own handshake.
    pub(super) fn failed(&self, error: ConnectionError, info: &ServerInfo) -> ConnectionError {
        if !matches!(error, ConnectionError::Lost(_)) {
            return error;
        }

        match info.value_bytes_max {
            Some(max) if self.argument_bytes as u64 > max => over_limit(self.argument_bytes, max),
            // Within the stated limit, one lost connection may be chance. A second one points to a proxy's lower limit.
            Some(_) if !self.limit.was_closed.swap(true, Ordering::Relaxed) => error,
            _ => too_large(format!(
                "the server closed the connection on a request of {} bytes",
                self.command_bytes
            )),
        }
    }
}

fn over_limit(bytes: usize, bytes_max: u64) -> ConnectionError {
    ServerError::over_limit(bytes, bytes_max).into()
}

fn too_large(detail: String) -> ConnectionError {
    ServerError::new(ServerErrorKind::TooLarge, detail).into()
}
