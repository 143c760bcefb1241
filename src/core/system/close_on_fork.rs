//! Sockets that a forked child closes. Used by the monitoring server.
//!
//! A child inherits its parent's sockets, but not the threads that serve them. While it holds them, connections to the
//! port would be accepted and never answered, and closed ones would stay open.

use std::ops::{Deref, DerefMut};

use crate::system::fork;
pub use platform::AsSocket;
use platform::Registration;

/// Owns a socket that only this process may use. The socket must not be replaced through `DerefMut`.
///
/// In a forked child the socket is closed already: using this value panics, and dropping it does nothing.
pub struct CloseOnFork<S> {
    /// `None` only once it has been consumed.
    registered: Option<Registered<S>>,
    fork_generation: u32,
}

/// The fields are dropped in this order: once the socket is closed, another file may get its descriptor.
struct Registered<S> {
    _registration: Registration,
    socket: S,
}

const CLOSED: &str = "the socket was closed by a fork";

impl<S: AsSocket> CloseOnFork<S> {
    /// Registers a socket with the fork handlers.
    pub fn new(socket: S) -> Self {
        let registration = Registration::new(&socket);
        Self {
            registered: Some(Registered {
                _registration: registration,
                socket,
            }),
            fork_generation: fork::generation(),
        }
    }

    /// Converts the socket to another type, such as that of an async runtime. It stays registered meanwhile.
    ///
    /// # Errors
    /// Those of `convert`.
    pub fn try_convert<T: AsSocket, E>(mut self, convert: impl FnOnce(S) -> Result<T, E>) -> Result<CloseOnFork<T>, E> {
        let is_open = self.is_open();
        let registered = self.registered.take_if(|_| is_open).expect(CLOSED);

        // The old registration is dropped after the new one is made.
        convert(registered.socket).map(CloseOnFork::new)
    }
}

impl<S> CloseOnFork<S> {
    fn is_open(&self) -> bool {
        self.fork_generation == fork::generation()
    }
}

impl<S> Deref for CloseOnFork<S> {
    type Target = S;

    fn deref(&self) -> &S {
        &self
            .registered
            .as_ref()
            .filter(|_| self.is_open())
            .expect(CLOSED)
            .socket
    }
}

impl<S> DerefMut for CloseOnFork<S> {
    fn deref_mut(&mut self) -> &mut S {
        let is_open = self.is_open();
        &mut self.registered.as_mut().filter(|_| is_open).expect(CLOSED).socket
    }
}

impl<S> Drop for CloseOnFork<S> {
    fn drop(&mut self) {
        if !self.is_open() {
            // Another file may have the descriptor by now.
            std::mem::forget(self.registered.take());
        }
    }
}

#[cfg(unix)]
mod platform {
    pub use std::os::fd::AsFd as AsSocket;
    use std::os::fd::{AsRawFd, RawFd};
    use std::sync::{Arc, OnceLock, Weak};

    use crate::system::fork::{Forked, register};
    use crate::system::lock::{Mutex, OnlyThread, RawLock, raw};

    /// The registered descriptors. A socket that is being converted is listed twice.
    #[derive(Default)]
    struct Registry(Mutex<Vec<RawFd>>);

    // Safety: the lock is a field, and no thread is started.
    #[expect(unsafe_code, reason = "the fork handlers keep the lock's address")]
    unsafe impl Forked for Registry {
        fn locks(&self, visit: &mut dyn FnMut(&RawLock)) {
            visit(raw(&self.0));
        }

        fn in_child(&self, is_consistent: bool, _: &OnlyThread) {
            if !is_consistent {
                return;
            }

            let mut descriptors = std::mem::take(&mut *self.0.lock());
            descriptors.sort_unstable();
            descriptors.dedup();

            for descriptor in descriptors {
                // Safety: a `CloseOnFork` of the parent owns it, and neither uses nor closes it in this process.
                #[expect(unsafe_code, reason = "its owner is a thread that is not in this process")]
                unsafe {
                    libc::close(descriptor);
                }
            }
        }
    }

    fn registry() -> &'static Registry {
        static REGISTRY: OnceLock<Arc<Registry>> = OnceLock::new();

        REGISTRY.get_or_init(|| {
            let registry = Arc::default();
            let weak: Weak<Registry> = Arc::downgrade(&registry);
            register(weak);
            registry
        })
    }

    pub(super) struct Registration(RawFd);

    impl Registration {
        pub(super) fn new(socket: &impl AsSocket) -> Self {
            let descriptor = socket.as_fd().as_raw_fd();
            registry().0.lock().push(descriptor);
            Self(descriptor)
        }
    }

    impl Drop for Registration {
        fn drop(&mut self) {
            let mut descriptors = registry().0.lock();
            if let Some(index) = descriptors.iter().position(|&descriptor| descriptor == self.0) {
                descriptors.swap_remove(index);
            }
        }
    }
}

/// Windows has no fork.
#[cfg(windows)]
mod platform {
    pub use std::os::windows::io::AsSocket;

    pub(super) struct Registration;

    impl Registration {
        pub(super) fn new(_: &impl AsSocket) -> Self {
            Self
        }
    }
}
