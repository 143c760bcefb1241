//! Tries the addresses of a host until one leads to a usable server.
//!
//! An address counts only once its handshake has succeeded. So a name still works if its first address hangs, is a replica, or
//! now belongs to another service. Attempts overlap as in RFC 8305 (Happy Eyeballs), so a silent address costs little time.

use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::{Duration, Instant};

use socket2::SockAddr;

use super::connection_error::{CONNECT_SILENT, ConnectionError};
use dcc_core::system::channel::channel;
use dcc_core::system::signals::spawn;

/// The longest head start of an address before the next one is tried too. RFC 8305 recommends this value.
const HEAD_START_MAX: Duration = Duration::from_millis(250);

/// The first success of `attempt`, which must end by `deadline`. If all fail, a server's refusal is preferred as the error,
/// because it says more than an address at which nothing answers.
pub(super) fn first_usable<T: Send + 'static>(
    addresses: Vec<SockAddr>,
    deadline: Instant,
    attempt: impl Fn(&SockAddr) -> Result<T, ConnectionError> + Send + Sync + 'static,
) -> Result<T, ConnectionError> {
    let count = u32::try_from(addresses.len()).unwrap_or(u32::MAX).max(1);
    let head_start = HEAD_START_MAX.min(deadline.saturating_duration_since(Instant::now()) / count);
    let attempt = Arc::new(attempt);
    let (sender, results) = channel();
    let mut errors = Vec::new();

    for address in addresses {
        let attempt = Arc::clone(&attempt);
        let sender = sender.clone();
        // A success that comes too late is dropped with the channel, which closes its connection.
        let connect = move || sender.send(attempt(&address));
        spawn("cache-connect", connect).map_err(|error| connect_error(&error))?;

        match results.recv_timeout(head_start) {
            Ok(Ok(opened)) => return Ok(opened),
            Ok(Err(error)) => errors.push(error),
            Err(_) => {}
        }
    }

    drop(sender);
    while let Some(result) = results.recv() {
        match result {
            Ok(opened) => return Ok(opened),
            Err(error) => errors.push(error),
        }
    }

    // A server may still run at an address that is silent.
    let best = errors.into_iter().max_by_key(|error| {
        let is_stopped = matches!(error, ConnectionError::Stopped(_));
        (
            matches!(error, ConnectionError::Refused(_)),
            error.is_timeout(),
            is_stopped,
        )
    });
    Err(best.unwrap_or_else(|| ConnectionError::Down("the host has no address".into())))
}

/// The error for a name that was not resolved, or a socket that did not connect.
pub(super) fn connect_error(error: &io::Error) -> ConnectionError {
    match error.kind() {
        ErrorKind::TimedOut => ConnectionError::Down(CONNECT_SILENT.into()),
        ErrorKind::ConnectionRefused => ConnectionError::Stopped("connection refused, nothing listens there".into()),
        // The file of a Unix socket is gone.
        ErrorKind::NotFound => ConnectionError::Stopped(error.to_string().into()),
        _ => ConnectionError::Down(error.to_string().into()),
    }
}
