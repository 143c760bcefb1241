//! The heap's interface to the operating system's memory.
//! ```text
//!   map    allocates fresh memory: a private mapping, or for small pools a block from the process allocator
//!   purge  releases whole pages, and keeps their addresses
//!   unmap  releases everything
//! ```

use std::alloc::{Layout, alloc, dealloc};

#[cfg(unix)]
use super::MAPPED_FROM_BYTES;

/// Allocates `bytes` bytes, or returns `None`.
pub(super) fn map(bytes: usize) -> Option<*mut u8> {
    #[cfg(unix)]
    if bytes >= MAPPED_FROM_BYTES {
        let (protection, flags) = (libc::PROT_READ | libc::PROT_WRITE, libc::MAP_PRIVATE | libc::MAP_ANON);
        // Safety: it requests fresh memory at any address.
        #[expect(unsafe_code, reason = "raw memory management")]
        let start = unsafe { libc::mmap(std::ptr::null_mut(), bytes, protection, flags, -1, 0) };
        return (start != libc::MAP_FAILED).then_some(start.cast());
    }
    let layout = Layout::from_size_align(bytes, 16).ok()?;
    // Safety: a pool's size is never zero.
    #[expect(unsafe_code, reason = "a fallible allocation")]
    let start = unsafe { alloc(layout) };
    (!start.is_null()).then_some(start)
}

/// Releases a whole allocation of `map`.
pub(super) fn unmap(start: *mut u8, bytes: usize) {
    #[cfg(unix)]
    if bytes >= MAPPED_FROM_BYTES {
        // Safety: it was mapped with this length, and is no longer used.
        #[expect(unsafe_code, reason = "raw memory management")]
        unsafe {
            libc::munmap(start.cast(), bytes);
        }
        return;
    }
    if let Ok(layout) = Layout::from_size_align(bytes, 16) {
        // Safety: it was allocated with this layout, and is no longer used.
        #[expect(unsafe_code, reason = "raw memory management")]
        unsafe {
            dealloc(start, layout);
        }
    }
}

/// Returns whole pages to the operating system. False if that fails or is not supported.
pub(super) fn purge(start: *mut u8, bytes: usize) -> bool {
    #[cfg(unix)]
    {
        // Safety: the pages are in our own mapping, and their contents are not needed.
        #[expect(unsafe_code, reason = "raw memory management")]
        unsafe {
            libc::madvise(start.cast(), bytes, libc::MADV_DONTNEED) == 0
        }
    }
    #[cfg(not(unix))]
    {
        let _ = (start, bytes);
        false
    }
}
