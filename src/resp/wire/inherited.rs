//! Disconnects the sockets that a forked child inherits. The child must not write to them, and holding them would keep
//! the connections open after the parent exits. Each descriptor stays allocated until its owner closes it.
//! ```text
//!   parent:  7 -> connection to a server
//!   child:   7 -> connection to the same server    ->    7 -> an unconnected socket
//! ```
//!
//! Invariant: this sends nothing, not even a TLS `close_notify`.

#[cfg(unix)]
pub(super) use unix::{Registration, register_fork_handler};

#[cfg(not(unix))]
pub(super) struct Registration;

#[cfg(not(unix))]
pub(super) const fn register_fork_handler() {}

#[cfg(not(unix))]
impl Registration {
    pub(super) fn new<T>(_socket: &T) -> Self {
        Self
    }
}

#[cfg(unix)]
mod unix {
    use std::os::fd::{AsRawFd, RawFd};
    use std::sync::{Arc, OnceLock, Weak};

    use socket2::{Domain, Socket, Type};

    use dcc_core::system::fork::{Forked, register};
    use dcc_core::system::lock::{Mutex, OnlyThread, RawLock, raw};

    /// The descriptors of this process's sockets.
    struct Sockets(Mutex<Vec<RawFd>>);

    // Safety: it owns its only lock, and starts no thread.
    #[expect(unsafe_code, reason = "the fork handlers keep the lock's address")]
    unsafe impl Forked for Sockets {
        fn locks(&self, each: &mut dyn FnMut(&RawLock)) {
            each(raw(&self.0));
        }

        fn in_child(&self, is_consistent: bool, _: &OnlyThread) {
            if !is_consistent {
                return;
            }

            let inherited = std::mem::take(&mut *self.0.lock());
            if inherited.is_empty() {
                return;
            }

            let Ok(unconnected) = Socket::new(Domain::UNIX, Type::STREAM, None) else {
                return;
            };
            for socket in inherited {
                // Safety: both descriptors are open, and no thread of this process uses the second.
                #[expect(unsafe_code, reason = "a thread of the parent may still own it")]
                unsafe {
                    libc::dup2(unconnected.as_raw_fd(), socket);
                }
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

    /// Registers the fork handler, even before there is a socket.
    pub(in crate::wire) fn register_fork_handler() {
        sockets();
    }

    /// A socket's registration. Drop it before closing the socket, because the descriptor may be reused at once.
    pub(in crate::wire) struct Registration(RawFd);

    impl Registration {
        pub(in crate::wire) fn new(socket: &impl AsRawFd) -> Self {
            let descriptor = socket.as_raw_fd();
            sockets().0.lock().push(descriptor);
            Self(descriptor)
        }
    }

    impl Drop for Registration {
        fn drop(&mut self) {
            let mut descriptors = sockets().0.lock();
            if let Some(index) = descriptors.iter().position(|socket| *socket == self.0) {
                descriptors.swap_remove(index);
            }
        }
    }
}
