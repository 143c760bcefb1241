//! The heap's interface to the operating system's memory.
//! ```text
//!   map    allocates fresh memory: a private mapping, or for small pools a block from the process allocator
//!   purge  releases whole pages, and keeps their addresses
//!   unmap  releases everything
//! ```

use std::alloc::{Layout, alloc, dealloc};

/// The smallest page size of any platform.
pub(super) const PAGE_BYTES_MIN: usize = 4096;

/// The unit in which the operating system gives and takes memory. On ARM it may be 4, 16 or 64 KiB, depending on the
/// kernel.
pub(super) fn page_bytes() -> usize {
    #[cfg(unix)]
    {
        // Safety: it only reads a setting, which POSIX requires to exist.
        #[expect(unsafe_code, reason = "the page size is a C API")]
        unsafe {
            libc::sysconf(libc::_SC_PAGESIZE) as usize
        }
    }
    #[cfg(not(unix))]
    {
        PAGE_BYTES_MIN
    }
}

/// Smaller pools come from the process allocator, because a mapping takes whole pages.
pub(super) fn mapped_bytes_min() -> usize {
    page_bytes().max(32 * 1024)
}

/// Allocates `bytes` bytes, or returns `None`. On Unix, divisible memory is always a mapping, however small.
#[cfg_attr(not(unix), expect(unused_variables, reason = "nothing is mapped there"))]
pub(super) fn map(bytes: usize, is_divisible: bool) -> Option<*mut u8> {
    #[cfg(unix)]
    if is_divisible || bytes >= mapped_bytes_min() {
        let protection = libc::PROT_READ | libc::PROT_WRITE;
        let flags = libc::MAP_PRIVATE | libc::MAP_ANON;
        // Safety: it requests fresh memory at any address.
        #[expect(unsafe_code, reason = "raw memory management")]
        let start = unsafe { libc::mmap(std::ptr::null_mut(), bytes, protection, flags, -1, 0) };
        if start == libc::MAP_FAILED {
            return None;
        }

        // With transparent huge pages, the kernel would refill the pages that `purge` has released.
        #[cfg(target_os = "linux")]
        #[expect(unsafe_code, reason = "raw memory management")]
        // Safety: it was mapped with this length. The call fails only on a kernel without huge pages.
        unsafe {
            libc::madvise(start, bytes, libc::MADV_NOHUGEPAGE);
        }
        return Some(start.cast());
    }

    let layout = Layout::from_size_align(bytes, 16).ok().filter(|_| bytes > 0)?;
    // Safety: the size is not zero.
    #[expect(unsafe_code, reason = "a fallible allocation")]
    let start = unsafe { alloc(layout) };
    (!start.is_null()).then_some(start)
}

/// Releases memory of `map`.
///
/// # Safety
/// `map` returned `start` for these arguments, and the memory is no longer used. On Unix, divisible memory may be any
/// whole pages of such allocations.
#[expect(unsafe_code, reason = "raw memory management")]
#[cfg_attr(not(unix), expect(unused_variables, reason = "nothing is mapped there"))]
pub(super) unsafe fn unmap(start: *mut u8, bytes: usize, is_divisible: bool) {
    #[cfg(unix)]
    if is_divisible || bytes >= mapped_bytes_min() {
        // Safety: the pages are mapped, and no longer used.
        unsafe {
            // A hole needs one more mapping, which the process's limit may refuse. Then only its addresses are lost.
            if libc::munmap(start.cast(), bytes) != 0 {
                purge(start, bytes);
            }
        }
        return;
    }

    if let Ok(layout) = Layout::from_size_align(bytes, 16) {
        // Safety: it was allocated with this layout, and is no longer used.
        unsafe {
            dealloc(start, layout);
        }
    }
}

/// Returns the whole pages within a range to the operating system. False if that fails or is not supported.
///
/// # Safety
/// The range lies in an allocation of `map`, and its contents are not needed.
#[expect(unsafe_code, reason = "raw memory management")]
pub(super) unsafe fn purge(start: *mut u8, bytes: usize) -> bool {
    #[cfg(unix)]
    {
        // Round inwards. The kernel rounds a length up, which would erase the bytes after the range.
        let page_bytes = page_bytes();
        let first = start.addr().next_multiple_of(page_bytes);
        let end = (start.addr() + bytes) / page_bytes * page_bytes;
        if first >= end {
            // This counts as done. Otherwise the heap would search for such ranges again at every free.
            return true;
        }

        // Safety: the pages lie within the caller's range.
        unsafe { libc::madvise(start.with_addr(first).cast(), end - first, libc::MADV_DONTNEED) == 0 }
    }
    #[cfg(not(unix))]
    {
        let _ = (start, bytes);
        false
    }
}
