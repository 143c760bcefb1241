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

/// Allocates `bytes` bytes, or returns `None`.
pub(super) fn map(bytes: usize) -> Option<*mut u8> {
    if bytes >= mapped_bytes_min() {
        map_pages(bytes)
    } else {
        allocate(bytes)
    }
}

/// Releases a whole allocation of `map`.
///
/// # Safety
/// `map` returned `start` for this size, and the memory is no longer used.
#[expect(unsafe_code, reason = "raw memory management")]
pub(super) unsafe fn unmap(start: *mut u8, bytes: usize) {
    // Safety: it came from the same source with this length, and is no longer used.
    unsafe {
        if bytes >= mapped_bytes_min() {
            unmap_pages(start, bytes);
        } else {
            deallocate(start, bytes);
        }
    }
}

/// Maps fresh pages, however few, or returns `None`.
#[cfg(unix)]
pub(super) fn map_pages(bytes: usize) -> Option<*mut u8> {
    let protection = libc::PROT_READ | libc::PROT_WRITE;
    let flags = libc::MAP_PRIVATE | libc::MAP_ANON;
    // Safety: it requests fresh memory at any address.
    #[expect(unsafe_code, reason = "raw memory management")]
    let start = unsafe { libc::mmap(std::ptr::null_mut(), bytes, protection, flags, -1, 0) };
    (start != libc::MAP_FAILED).then_some(start.cast())
}

/// # Safety
/// The pages came from `map_pages`, and are no longer used. Only on Unix may they be parts of several mappings.
#[cfg(unix)]
#[expect(unsafe_code, reason = "raw memory management")]
pub(super) unsafe fn unmap_pages(start: *mut u8, bytes: usize) {
    // Safety: guaranteed by the caller.
    unsafe { libc::munmap(start.cast(), bytes) };
}

#[cfg(not(unix))]
pub(super) use self::{allocate as map_pages, deallocate as unmap_pages};

/// Allocates from the process allocator.
pub(super) fn allocate(bytes: usize) -> Option<*mut u8> {
    let layout = Layout::from_size_align(bytes, 16).ok().filter(|_| bytes > 0)?;
    // Safety: the size is not zero.
    #[expect(unsafe_code, reason = "a fallible allocation")]
    let start = unsafe { alloc(layout) };
    (!start.is_null()).then_some(start)
}

/// # Safety
/// `allocate` returned `start` for this size, and the memory is no longer used.
#[expect(unsafe_code, reason = "raw memory management")]
pub(super) unsafe fn deallocate(start: *mut u8, bytes: usize) {
    if let Ok(layout) = Layout::from_size_align(bytes, 16) {
        // Safety: it was allocated with this layout, and is no longer used.
        unsafe { dealloc(start, layout) };
    }
}

/// Returns the whole pages within a range to the operating system. False if that fails or is not supported.
///
/// # Safety
/// The range lies in an allocation of `map` or `map_pages`, and its contents are not needed.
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
