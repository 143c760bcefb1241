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

use socket2::{SockAddr, Socket as RawSocket, TcpKeepalive, Type};
#[cfg(windows)]
use windows_sys::Win32::Networking::WinSock::{POLLRDNORM, POLLWRNORM, SOCKET, WSAPOLLFD, WSAPoll};

use super::inherited::Registration;
use super::settings::PROGRESS_BYTES;
use super::upload::{self, CHECK_EVERY, Upload};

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
    _registration: Registration,
    raw: RawSocket,
    /// `None` for a Unix socket, which has no link.
    upload: Option<Upload>,
    #[cfg(unix)]
    read_timeout: KernelTimeout,
    #[cfg(unix)]
    write_timeout: KernelTimeout,
}

/// An incomplete write.
#[derive(Debug)]
pub(super) struct PartialWrite {
    /// The number of bytes that the socket accepted.
    pub(super) written: usize,
    pub(super) error: io::Error,
}

impl Socket {
    pub(super) fn open(address: &SockAddr, timeout: Duration) -> io::Result<Self> {
        let raw = RawSocket::new(address.domain(), Type::STREAM, None)?;
        match raw.connect_timeout(address, timeout.max(WAIT_MIN)) {
            // A thread that was not scheduled can time out without a look at the socket. Windows names the peer
            // while it is still connecting, so there that proves nothing.
            Err(error) if cfg!(unix) && error.kind() == ErrorKind::TimedOut && raw.peer_addr().is_ok() => {}
            result => result?,
        }

        if !address.is_unix() {
            let keepalive = TcpKeepalive::new()
                .with_time(KEEPALIVE)
                .with_interval(KEEPALIVE_INTERVAL);
            raw.set_tcp_nodelay(true)?;
            raw.set_tcp_keepalive(&keepalive)?;
        }
        #[cfg(windows)]
        raw.set_nonblocking(true)?;

        Ok(Self {
            _registration: Registration::new(&raw),
            raw,
            upload: (!address.is_unix()).then(Upload::default),
            #[cfg(unix)]
            read_timeout: KernelTimeout::default(),
            #[cfg(unix)]
            write_timeout: KernelTimeout::default(),
        })
    }

    /// Reads available bytes, or waits for some. Returns 0 at the end of the connection. A timeout proves that nothing
    /// had arrived by the deadline, however late this thread runs.
    pub(super) fn read(&self, buffer: &mut [u8], deadline: Instant) -> io::Result<usize> {
        use std::io::Read;
        loop {
            #[cfg(windows)]
            self.wait_for(POLLRDNORM, deadline)?;
            #[cfg(unix)]
            self.read_timeout
                .set(deadline, |timeout| self.raw.set_read_timeout(Some(timeout)))?;

            match (&self.raw).read(buffer) {
                Err(error) if is_retryable(&error) => {}
                result => return result,
            }

            // In this order, because the thread may lose its core between the two.
            if Instant::now() >= deadline && self.has_no_input() {
                return Err(ErrorKind::TimedOut.into());
            }
        }
    }

    /// Writes all bytes. A timeout proves that the socket was full and did not drain for that long, however late this thread runs.
    pub(super) fn write(&self, bytes: &[u8], timeout: Duration) -> Result<(), PartialWrite> {
        if bytes.is_empty() {
            return Ok(());
        }

        let mut tried_at = Instant::now();
        let mut deadline = tried_at + timeout;
        let mut written = 0;
        let mut write = || {
            loop {
                let until = deadline.min(tried_at + CHECK_EVERY);
                #[cfg(windows)]
                self.wait_for(POLLWRNORM, until)?;
                #[cfg(unix)]
                self.write_timeout
                    .set(until, |timeout| self.raw.set_write_timeout(Some(timeout)))?;

                let len = match self.raw.send_with_flags(&bytes[written..], NO_SIGNAL) {
                    Ok(len) => len,
                    Err(error) if !is_retryable(&error) => return Err(error),
                    Err(_) if timeout.is_zero() => return Err(ErrorKind::TimedOut.into()),
                    Err(_) => 0,
                };
                if let Some(upload) = &self.upload {
                    upload.note_written(len);
                }
                written += len;
                if written == bytes.len() {
                    return Ok(());
                }

                if let Some(advanced_at) = self.upload_advanced_at() {
                    deadline = deadline.max(advanced_at + timeout);
                }
                if len == 0 && tried_at >= deadline {
                    return Err(ErrorKind::TimedOut.into());
                }

                tried_at = Instant::now();
                if len >= PROGRESS_BYTES {
                    deadline = tried_at + timeout;
                }
            }
        };
        write().map_err(|error| PartialWrite { written, error })
    }

    /// When a backlog of written bytes was last seen to move. Call it every [`CHECK_EVERY`] while the server is silent.
    pub(super) fn upload_advanced_at(&self) -> Option<Instant> {
        self.upload.as_ref()?.advanced_at(&self.raw)
    }

    /// The time that a command of this length gets to reach the server, in addition to the timeout.
    #[inline]
    pub(super) fn transit_time(&self, bytes: usize) -> Duration {
        upload::transit_time(if self.upload.is_some() { bytes } else { 0 })
    }

    /// Makes the socket non-blocking: an operation that would block times out.
    pub(super) fn set_nonblocking(&self) -> io::Result<()> {
        self.raw.set_nonblocking(true)
    }

    /// Whether nothing has arrived, not even the end of the connection. Does not block.
    #[cfg(unix)]
    pub(super) fn has_no_input(&self) -> bool {
        let mut byte = [std::mem::MaybeUninit::uninit()];
        let peeked = self.raw.recv_with_flags(&mut byte, libc::MSG_PEEK | libc::MSG_DONTWAIT);
        peeked.is_err_and(|error| is_retryable(&error))
    }

    #[cfg(windows)]
    pub(super) fn has_no_input(&self) -> bool {
        self.raw
            .peek(&mut [std::mem::MaybeUninit::uninit()])
            .is_err_and(|error| is_retryable(&error))
    }

    /// Waits for readiness, the end of the connection or the deadline. The next read or write finds out which.
    #[cfg(windows)]
    fn wait_for(&self, events: i16, deadline: Instant) -> io::Result<()> {
        use std::os::windows::io::AsRawSocket;
        let remaining = deadline.saturating_duration_since(Instant::now()).max(WAIT_MIN);
        let mut poll_fd = WSAPOLLFD {
            fd: self.raw.as_raw_socket() as SOCKET,
            events,
            revents: 0,
        };

        // Safety: the call reads and writes one `WSAPOLLFD`, `poll_fd`, whose socket is open.
        #[expect(unsafe_code, reason = "the standard library has no poll")]
        let ready = unsafe {
            WSAPoll(
                &raw mut poll_fd,
                1,
                i32::try_from(remaining.as_millis()).unwrap_or(i32::MAX),
            )
        };
        if ready < 0 {
            Err(io::Error::last_os_error())
        } else {
            Ok(())
        }
    }

    /// Shuts the connection down, which interrupts its reader and writer.
    pub(super) fn shut_down(&self) {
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
struct KernelTimeout(AtomicU64);

#[cfg(unix)]
impl KernelTimeout {
    /// Keeps the socket's timeout between half and all of the time left.
    fn set(&self, deadline: Instant, set: impl FnOnce(Duration) -> io::Result<()>) -> io::Result<()> {
        let remaining = deadline.saturating_duration_since(Instant::now()).max(WAIT_MIN);
        let current = Duration::from_nanos(self.0.load(Ordering::Relaxed));
        if current <= remaining && current >= remaining / 2 {
            return Ok(());
        }

        let timeout = (remaining * 3 / 4).max(WAIT_MIN);
        set(timeout)?;
        self.0
            .store(u64::try_from(timeout.as_nanos()).unwrap_or(u64::MAX), Ordering::Relaxed);
        Ok(())
    }
}

/// Whether a system call ended because of the socket's timeout or a signal.
fn is_retryable(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::WouldBlock | ErrorKind::TimedOut | ErrorKind::Interrupted
    )
}
