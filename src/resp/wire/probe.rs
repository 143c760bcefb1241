//! A thread that reconnects to a server that is down, with exponential backoff, so that no call has to.
//!
//! Invariant: it never calls into Python, so it may outlive the interpreter. It ends when the server is back or no longer used.

use std::hash::{BuildHasher, RandomState};
use std::io;
use std::time::Duration;

use dcc_core::system::channel::{RecvTimeoutError, Sender, channel};
use dcc_core::system::signals::spawn;

/// The first pause. Each is twice the one before.
const PAUSE_MIN: Duration = Duration::from_millis(50);

/// Dropping it ends the thread.
pub(super) struct Probe {
    _stop: Sender<()>,
}

impl Probe {
    /// Starts probing, at once or after a first pause. `probe` returns the limit on the next pause, or `None` once it
    /// has connected.
    pub(super) fn start(
        immediately: bool,
        mut probe: impl FnMut() -> Option<Duration> + Send + 'static,
    ) -> io::Result<Self> {
        let (stop, stopped) = channel::<()>();
        let run = move || {
            let mut pause = if immediately {
                Duration::ZERO
            } else {
                jittered(PAUSE_MIN)
            };
            let mut backoff = PAUSE_MIN;
            while matches!(stopped.recv_timeout(pause), Err(RecvTimeoutError::Timeout)) {
                let Some(pause_max) = probe() else { return };
                pause = jittered(backoff.min(pause_max));
                backoff = (backoff * 2).min(pause_max);
            }
        };

        spawn("cache-probe", run)?;
        Ok(Self { _stop: stop })
    }
}

/// Between half and all of `pause`, so that processes that lost a server together do not reconnect together.
fn jittered(pause: Duration) -> Duration {
    let random = RandomState::new().hash_one(0) % 1024;
    pause / 2 + pause / 2 * u32::try_from(random).unwrap_or(0) / 1024
}
