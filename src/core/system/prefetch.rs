//! Starts to load memory into the processor's cache, so that several waits for memory overlap.

/// The size of a cache line on most processors.
pub const LINE_BYTES: usize = 64;

/// Requests the cache line of an address, and does not wait for it. It does nothing on other processors than x86-64.
#[inline(always)]
pub fn prefetch<T>(address: *const T) {
    // Safety: every x86-64 processor has SSE, and a prefetch may be given any address.
    #[cfg(target_arch = "x86_64")]
    #[expect(unsafe_code, reason = "`hint::prefetch_read` is not stable")]
    unsafe {
        std::arch::x86_64::_mm_prefetch::<{ std::arch::x86_64::_MM_HINT_T0 }>(address.cast());
    }
    #[cfg(not(target_arch = "x86_64"))]
    let _ = address;
}
