//! Tells a slow link from a silent server while a request is on its way. Used by sockets and both kinds of connection.
//!
//! A written request first waits in the kernel's send queue, whose progress Linux and macOS report. It may then wait in a
//! tunnel or proxy, which reports nothing, so it also gets time in proportion to its length.
//!
//! Invariant: short requests do not postpone the timeout of a stopped server, although its kernel acknowledges them.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use socket2::Socket as RawSocket;

use super::settings::PROGRESS_BYTES;
use dcc_core::system::lock::Mutex;

/// While nothing arrives, the send queue and the callers' deadlines are checked this often.
pub(super) const CHECK_EVERY: Duration = Duration::from_millis(50);

/// The most bytes that are assumed to wait out of sight: as many as in the largest default send buffer.
const HIDDEN_BYTES_MAX: usize = 4_000_000;

/// The progress of one TCP socket's writes.
#[derive(Default)]
pub(super) struct Upload {
    written_bytes: AtomicU64,
    last_advance: Mutex<Option<Advance>>,
}

#[derive(Clone, Copy)]
struct Advance {
    acknowledged_bytes: u64,
    seen_at: Instant,
}

impl Upload {
    #[inline]
    pub(super) fn note_written(&self, bytes: usize) {
        self.written_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Looks at the send queue, and returns when a backlog in it was last seen to move.
    pub(super) fn advanced_at(&self, socket: &RawSocket) -> Option<Instant> {
        let mut last = self.last_advance.lock();

        if let Some(backlog) = unacknowledged_bytes(socket).filter(|&bytes| bytes >= PROGRESS_BYTES as u64) {
            // A write that has not returned is in the queue, but not yet counted.
            let acknowledged_bytes = self.written_bytes.load(Ordering::Relaxed).wrapping_sub(backlog);
            if last.is_none_or(|last| last.acknowledged_bytes != acknowledged_bytes) {
                *last = Some(Advance {
                    acknowledged_bytes,
                    seen_at: Instant::now(),
                });
            }
        }
        last.map(|last| last.seen_at)
    }
}

/// How long this many bytes may travel without visible progress: their time at 8 Mbit/s.
#[inline]
pub(super) fn transit_time(bytes: usize) -> Duration {
    if bytes < PROGRESS_BYTES {
        return Duration::ZERO;
    }
    Duration::from_micros(bytes.min(HIDDEN_BYTES_MAX) as u64)
}

#[cfg(any(target_os = "linux", target_os = "macos"))]
#[expect(unsafe_code, reason = "the standard library does not report the send queue")]
fn unacknowledged_bytes(socket: &RawSocket) -> Option<u64> {
    let descriptor = std::os::fd::AsRawFd::as_raw_fd(socket);
    let mut bytes: libc::c_int = 0;

    #[cfg(target_os = "linux")]
    // Safety: the socket is open, and the call writes one int.
    let status = unsafe { libc::ioctl(descriptor, libc::TIOCOUTQ, &raw mut bytes) };

    #[cfg(target_os = "macos")]
    // Safety: the socket is open, and the call writes at most `len` bytes.
    let status = unsafe {
        let mut len = size_of_val(&bytes) as libc::socklen_t;
        libc::getsockopt(
            descriptor,
            libc::SOL_SOCKET,
            libc::SO_NWRITE,
            (&raw mut bytes).cast(),
            &raw mut len,
        )
    };

    u64::try_from(bytes).ok().filter(|_| status == 0)
}

#[cfg(not(any(target_os = "linux", target_os = "macos")))]
const fn unacknowledged_bytes(_socket: &RawSocket) -> Option<u64> {
    None
}
