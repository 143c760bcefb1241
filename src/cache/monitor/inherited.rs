//! Closes the monitoring server's sockets in a forked child.
//!
//! A child inherits its parent's sockets, but not the threads that serve them. While it holds them, connections to the port
//! would be accepted and never answered, and closed ones would stay open.

use std::net::TcpListener;
use std::sync::{Arc, OnceLock, Weak};

use dcc_core::system::fork::{Forked, register};
use dcc_core::system::lock::OnlyThread;
use dcc_core::system::lock::{Mutex, RawLock, raw};

/// The sockets of this process, by their file descriptors.
struct Sockets(Mutex<Vec<i32>>);

impl Forked for Sockets {
    fn locks(&self, each: &mut dyn FnMut(&RawLock)) {
        each(raw(&self.0));
    }

    fn in_child(&self, is_whole: bool, _: &OnlyThread) {
        if !is_whole {
            return;
        }
        for socket in std::mem::take(&mut *self.0.lock()) {
            // Safety: it is a socket of the parent's, which this process does not use.
            #[cfg(unix)]
            #[expect(unsafe_code, reason = "its owner is a thread that is not in this process")]
            unsafe {
                libc::close(socket);
            }
            #[cfg(not(unix))]
            let _ = socket;
        }
    }
}

fn sockets() -> &'static Arc<Sockets> {
    static SOCKETS: OnceLock<Arc<Sockets>> = OnceLock::new();
    SOCKETS.get_or_init(|| {
        let sockets = Arc::new(Sockets(Mutex::new(Vec::new())));
        let weak: Weak<Sockets> = Arc::downgrade(&sockets);
        register(weak);
        sockets
    })
}

/// A socket's registration.
pub(super) struct Entry(i32);

impl Entry {
    #[cfg(unix)]
    pub(super) fn new(socket: &impl std::os::fd::AsRawFd) -> Self {
        let number = socket.as_raw_fd();
        sockets().0.lock().push(number);
        Self(number)
    }

    #[cfg(not(unix))]
    pub(super) fn new<T>(_socket: &T) -> Self {
        Self(-1)
    }
}

/// A listening socket and its registration, which is dropped first.
pub(super) struct Listening {
    pub(super) entry: Entry,
    pub(super) socket: TcpListener,
}

impl Listening {
    pub(super) fn new(socket: TcpListener) -> Self {
        Self {
            entry: Entry::new(&socket),
            socket,
        }
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        sockets().0.lock().retain(|socket| *socket != self.0);
    }
}
