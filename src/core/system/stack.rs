//! A spare stack for threads with a small one. Python allows 32 KiB, and a call to servers needs several times that.
//! Used by the Python binding around native work, and by the compression codecs.
//!
//! A thread maps its spare stack at the first use, and keeps it until it ends. A thread with enough room never has one.
//! Neither has a stack with unknown bounds, such as that of another library's coroutine.

use std::cell::Cell;

/// The stack that any native call may use. The deepest takes about 100 KiB, but frames vary with the compiler.
const NEEDED_BYTES: usize = 384 * 1024;

/// The limit of a stack with unknown bounds. It is far from every address, so that stack is never low.
const UNKNOWN_LIMIT: usize = 0;

thread_local! {
    /// The lowest usable address of the stack in use, once it has been looked up.
    static LIMIT: Cell<Option<usize>> = const { Cell::new(None) };
    static IS_ON_SPARE: Cell<bool> = const { Cell::new(false) };
}

/// The unused bytes of the stack in use. Very large if its bounds are unknown.
#[inline]
pub fn remaining_bytes() -> usize {
    let limit = LIMIT.get().unwrap_or_else(look_up_limit);
    let local = 0_u8;
    (&raw const local).addr().wrapping_sub(limit)
}

/// Whether [`with_room`] would switch to the spare stack.
#[inline]
pub fn is_low() -> bool {
    remaining_bytes() < NEEDED_BYTES
}

/// Whether the caller runs on a spare stack.
pub fn is_on_spare() -> bool {
    IS_ON_SPARE.get()
}

/// Runs `run` on this thread, on the spare stack if the stack is low.
///
/// Its captures and its result stay on the caller's stack. So create futures and other large values inside it.
#[inline]
pub fn with_room<T>(run: impl FnOnce() -> T) -> T {
    if is_low() { on_spare(run) } else { in_own_frame(run) }
}

/// Runs `run` without inlining it, so that its locals take stack space only if it is called.
#[inline(never)]
pub fn in_own_frame<T>(run: impl FnOnce() -> T) -> T {
    run()
}

#[cold]
#[inline(never)]
fn on_spare<T>(run: impl FnOnce() -> T) -> T {
    let mut run = Some(run);
    let mut result = None;

    platform::switch(&mut || result = run.take().map(in_own_frame));
    result.expect("the switch calls its closure once")
}

#[cold]
#[inline(never)]
fn look_up_limit() -> usize {
    let limit = platform::thread_limit().unwrap_or(UNKNOWN_LIMIT);
    LIMIT.set(Some(limit));
    limit
}

#[cfg(all(
    any(target_os = "linux", target_os = "macos"),
    any(target_arch = "x86_64", target_arch = "aarch64")
))]
mod platform {
    use std::cell::Cell;

    use corosensei::stack::{DefaultStack, Stack};

    use super::{IS_ON_SPARE, LIMIT};

    /// The usual stack of a thread, which Python's recursion limits assume. Only the pages in use take memory.
    const SPARE_BYTES: usize = 8 << 20;

    thread_local! {
        /// The idle spare stack. Calls from inside C's `exit` find it destroyed, and map their own.
        static SPARE: Cell<Option<DefaultStack>> = const { Cell::new(None) };
    }

    /// Restores the state of the previous stack, also after a panic.
    struct Previous {
        limit: Option<usize>,
        is_spare: bool,
    }

    impl Drop for Previous {
        fn drop(&mut self) {
            LIMIT.set(self.limit);
            IS_ON_SPARE.set(self.is_spare);
        }
    }

    /// Calls `run` on the spare stack, or on the current one if none can be mapped.
    pub(super) fn switch(run: &mut dyn FnMut()) {
        let idle = SPARE.try_with(Cell::take).ok().flatten();
        let Some(mut spare) = idle.or_else(|| DefaultStack::new(SPARE_BYTES).ok()) else {
            return run();
        };

        let limit = spare.base().get() - SPARE_BYTES;
        let _previous = Previous {
            limit: LIMIT.replace(Some(limit)),
            is_spare: IS_ON_SPARE.replace(true),
        };
        corosensei::on_stack(&mut spare, run);

        let _ = SPARE.try_with(|idle| idle.set(Some(spare)));
    }

    /// The lowest usable address of this thread's own stack.
    #[cfg(target_os = "linux")]
    #[expect(unsafe_code, reason = "thread attributes are a C API")]
    pub(super) fn thread_limit() -> Option<usize> {
        // Safety: the attributes are read only after they were initialized, and are destroyed once.
        unsafe {
            // For the main thread, musl reports only the part of the stack that has been used so far.
            if cfg!(target_env = "musl") && libc::syscall(libc::SYS_gettid) == libc::c_long::from(libc::getpid()) {
                return None;
            }

            let mut attributes = std::mem::zeroed();
            if libc::pthread_getattr_np(libc::pthread_self(), &raw mut attributes) != 0 {
                return None;
            }

            let mut lowest = std::ptr::null_mut();
            let mut bytes = 0;
            let status = libc::pthread_attr_getstack(&raw const attributes, &raw mut lowest, &raw mut bytes);
            libc::pthread_attr_destroy(&raw mut attributes);
            (status == 0).then_some(lowest.addr())
        }
    }

    /// The lowest usable address of this thread's own stack.
    #[cfg(target_os = "macos")]
    #[expect(unsafe_code, reason = "thread attributes are a C API")]
    pub(super) fn thread_limit() -> Option<usize> {
        // Safety: both functions only read attributes of the calling thread.
        unsafe {
            let thread = libc::pthread_self();
            libc::pthread_get_stackaddr_np(thread)
                .addr()
                .checked_sub(libc::pthread_get_stacksize_np(thread))
        }
    }
}

/// Other platforms never switch. On Windows, a thread reserves at least the program's default stack, whatever Python
/// asks for.
#[cfg(not(all(
    any(target_os = "linux", target_os = "macos"),
    any(target_arch = "x86_64", target_arch = "aarch64")
)))]
mod platform {
    pub(super) fn switch(run: &mut dyn FnMut()) {
        run();
    }

    pub(super) const fn thread_limit() -> Option<usize> {
        None
    }
}
