//! A connected socket whose reads and writes have deadlines.
//!
//! The kernel's timeout is set to 3/4 of the time left, and kept while it is between half and all of it. So when calls have
//! similar timeouts, a read or a write is one system call.
//!
//! On Windows each is two: a call that times out there may lose bytes, so a poll does the waiting.

use std::io::{self, ErrorKind};
#[cfg(unix)]
use std::os::fd::{AsRawFd, RawFd};
#[cfg(unix)]
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use socket2::{SockAddr, Socket as Raw, TcpKeepalive, Type};
#[cfg(windows)]
use windows_sys::Win32::Networking::WinSock::{POLLRDNORM, POLLWRNORM, SOCKET, WSAPOLLFD, WSAPoll};

use super::inherited::Entry;

/// TCP keepalive starts after this idle time. Some firewalls drop idle connections after a minute.
const KEEPALIVE: Duration = Duration::from_secs(30);

/// The pause between unanswered keepalive probes. With the system's default, a dead connection is found after 11 minutes.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(3);

/// The shortest wait, so that a thread that is late still reads what has arrived.
const WAIT_MIN: Duration = Duration::from_millis(1);

/// A closed peer must cause an error, not SIGPIPE.
#[cfg(any(target_os = "linux", target_os = "android"))]
const NO_SIGNAL: i32 = libc::MSG_NOSIGNAL;
#[cfg(not(any(target_os = "linux", target_os = "android")))]
const NO_SIGNAL: i32 = 0;

/// A connected socket.
pub(super) struct Socket {
    /// Before the socket, so that it is dropped first.
    _entry: Entry,
    raw: Raw,
    #[cfg(unix)]
    read_wait: Wait,
    #[cfg(unix)]
    write_wait: Wait,
}

/// An incomplete write.
#[derive(Debug)]
pub(super) struct Cut {
    /// The number of bytes that the socket accepted.
    pub(super) written: usize,
    pub(super) error: io::Error,
}

impl Socket {
    pub(super) fn open(address: &SockAddr, deadline: Instant) -> io::Result<Self> {
        let raw = Raw::new(address.domain(), Type::STREAM, None)?;
        raw.connect_timeout(
            address,
            deadline.saturating_duration_since(Instant::now()).max(WAIT_MIN),
        )?;
        if !address.is_unix() {
            raw.set_tcp_nodelay(true)?;
            raw.set_tcp_keepalive(
                &TcpKeepalive::new()
                    .with_time(KEEPALIVE)
                    .with_interval(KEEPALIVE_INTERVAL),
            )?;
        }
        #[cfg(windows)]
        raw.set_nonblocking(true)?;
        Ok(Self {
            _entry: Entry::new(&raw),
            raw,
            #[cfg(unix)]
            read_wait: Wait::default(),
            #[cfg(unix)]
            write_wait: Wait::default(),
        })
    }

    /// Reads available bytes, or waits for some. Returns 0 at the end of the connection. Available bytes are read even
    /// after the deadline, because this process may have been stopped.
    pub(super) fn read(&self, into: &mut [u8], deadline: Instant) -> io::Result<usize> {
        use std::io::Read;
        loop {
            #[cfg(windows)]
            self.wait_for(POLLRDNORM, deadline)?;
            #[cfg(unix)]
            self.read_wait
                .set(deadline, |wait| self.raw.set_read_timeout(Some(wait)))?;
            match (&self.raw).read(into) {
                Err(error) if is_early(&error) && !self.is_silent() => {}
                Err(error) if is_early(&error) => in_time(deadline)?,
                done => return done,
            }
        }
    }

    pub(super) fn write(&self, bytes: &[u8], deadline: Instant) -> Result<(), Cut> {
        let mut written = 0;
        let mut write = || {
            while written < bytes.len() {
                #[cfg(windows)]
                self.wait_for(POLLWRNORM, deadline)?;
                #[cfg(unix)]
                self.write_wait
                    .set(deadline, |wait| self.raw.set_write_timeout(Some(wait)))?;
                match self.raw.send_with_flags(&bytes[written..], NO_SIGNAL) {
                    Ok(more) => written += more,
                    Err(error) if is_early(&error) => in_time(deadline)?,
                    Err(error) => return Err(error),
                }
            }
            Ok(())
        };
        write().map_err(|error| Cut { written, error })
    }

    /// Makes the socket non-blocking: an operation that would block times out.
    pub(super) fn begin_not_to_wait(&self) -> io::Result<()> {
        self.raw.set_nonblocking(true)
    }

    /// Whether nothing has arrived, not even the end of the connection. Does not block.
    #[cfg(unix)]
    pub(super) fn is_silent(&self) -> bool {
        let mut byte = [std::mem::MaybeUninit::uninit()];
        let seen = self.raw.recv_with_flags(&mut byte, libc::MSG_PEEK | libc::MSG_DONTWAIT);
        seen.is_err_and(|error| is_early(&error))
    }

    #[cfg(windows)]
    pub(super) fn is_silent(&self) -> bool {
        self.raw
            .peek(&mut [std::mem::MaybeUninit::uninit()])
            .is_err_and(|error| is_early(&error))
    }

    /// Waits for readiness, the end of the connection or the deadline. The next read or write finds out which.
    #[cfg(windows)]
    fn wait_for(&self, events: i16, deadline: Instant) -> io::Result<()> {
        use std::os::windows::io::AsRawSocket;
        let left = deadline.saturating_duration_since(Instant::now()).max(WAIT_MIN);
        let mut asked = WSAPOLLFD {
            fd: self.raw.as_raw_socket() as SOCKET,
            events,
            revents: 0,
        };
        // Safety: the call reads and writes one `WSAPOLLFD`, `asked`, whose socket is open.
        #[expect(unsafe_code, reason = "the standard library has no poll")]
        let ready = unsafe { WSAPoll(&raw mut asked, 1, i32::try_from(left.as_millis()).unwrap_or(i32::MAX)) };
        if ready < 0 {
            Err(io::Error::last_os_error())
        } else {
            Ok(())
        }
    }

    /// Shuts the connection down, which interrupts its reader and writer.
    pub(super) fn hang_up(&self) {
        // It may have ended by itself.
        let _ = self.raw.shutdown(std::net::Shutdown::Both);
    }
}

#[cfg(unix)]
impl AsRawFd for Socket {
    fn as_raw_fd(&self) -> RawFd {
        self.raw.as_raw_fd()
    }
}

/// The socket's current timeout, in nanoseconds.
#[cfg(unix)]
#[derive(Default)]
struct Wait(AtomicU64);

#[cfg(unix)]
impl Wait {
    /// Keeps the socket's timeout between half and all of the time left.
    fn set(&self, deadline: Instant, set: impl FnOnce(Duration) -> io::Result<()>) -> io::Result<()> {
        let left = deadline.saturating_duration_since(Instant::now()).max(WAIT_MIN);
        let is = Duration::from_nanos(self.0.load(Ordering::Relaxed));
        if is <= left && is >= left / 2 {
            return Ok(());
        }
        let wait = (left * 3 / 4).max(WAIT_MIN);
        set(wait)?;
        self.0
            .store(u64::try_from(wait.as_nanos()).unwrap_or(u64::MAX), Ordering::Relaxed);
        Ok(())
    }
}

/// Whether a system call ended because of the socket's timeout or a signal.
fn is_early(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::WouldBlock | ErrorKind::TimedOut | ErrorKind::Interrupted
    )
}

pub(super) fn in_time(deadline: Instant) -> io::Result<()> {
    if Instant::now() < deadline {
        Ok(())
    } else {
        Err(ErrorKind::TimedOut.into())
    }
}
