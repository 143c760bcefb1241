//! Out-of-memory handling: a global allocator with an emergency reserve, and fallible allocation helpers.
//! ```text
//!   small allocation  ->  the system allocator    --fails-->  the reserve, and memory counts as short
//!   large allocation  ->  the same, or a mapping  --fails-->  the caller returns `OutOfMemory`
//!
//!   at the start of a call, in a loop over keys:  check  ->  short?  ->  recovered?  ->  continue, or `OutOfMemory`
//! ```
//! Allocations whose size depends on input are fallible. For the remaining small ones, Rust can only abort the process.
//! They fall back to a reserve that is set aside when the module loads, so a running call can finish; the next fails.
//!
//! On Linux, large allocations are separate mappings (`mapped.rs`), which return to the operating system when freed.
//!
//! Invariant: an allocation of up to 4 MiB succeeds while the 16 MiB reserve lasts. Once the reserve has been used,
//! every write and every scan over many keys fails with `OutOfMemory` until memory is available again.

use std::alloc::{GlobalAlloc, Layout};
use std::cell::UnsafeCell;
use std::ptr::NonNull;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use crate::system::heap::{Heap, recycled};
use crate::system::mapped::{self, System};
use dcc_model::error::{Error, Need};

/// The size of the reserve. It takes address space, but no memory until it is used.
const RESERVE_BYTES: usize = 16 << 20;
/// Larger allocations do not use the reserve: their callers can handle a failure.
const FALLBACK_BYTES_MAX: usize = 4 << 20;
/// The natural alignment of the reserve's heap, and the largest alignment that it serves.
const HEAP_ALIGN: usize = 16;
const ALIGN_MAX: usize = 4096;
/// The shortage ends when an allocation this much larger than `FALLBACK_BYTES_MAX` succeeds.
const HEADROOM_BYTES: usize = 1 << 20;
/// Bounds the spin. The reserve is held for under a microsecond, unless a fork left it locked.
const SPINS_MAX: u32 = 1 << 20;

static IS_SHORT: AtomicBool = AtomicBool::new(false);
/// The address of the reserve, or `NO_RESERVE`, which is far from every real address.
static RESERVE_START: AtomicUsize = AtomicUsize::new(NO_RESERVE);
const NO_RESERVE: usize = usize::MAX / 2;
static RESERVE: Reserve = Reserve {
    is_locked: AtomicBool::new(false),
    heap: UnsafeCell::new(None),
};

struct Reserve {
    is_locked: AtomicBool,
    heap: UnsafeCell<Option<Heap<false>>>,
}

// Safety: only the thread that has set `is_locked` touches the heap, and there is one such thread at a time.
#[expect(unsafe_code, reason = "a spin lock, which allocates nothing")]
unsafe impl Sync for Reserve {}

impl Reserve {
    fn with_heap<T>(&self, run: impl FnOnce(&mut Option<Heap<false>>) -> T) -> Option<T> {
        for _ in 0..SPINS_MAX {
            if self
                .is_locked
                .compare_exchange_weak(false, true, Ordering::Acquire, Ordering::Relaxed)
                .is_ok()
            {
                // Safety: this thread has set `is_locked`, and `run` does not re-enter: a heap that has a pool
                // allocates nothing.
                #[expect(unsafe_code, reason = "a spin lock, which allocates nothing")]
                let result = run(unsafe { &mut *self.heap.get() });
                self.is_locked.store(false, Ordering::Release);
                return Some(result);
            }
            std::hint::spin_loop();
        }
        None
    }

    #[cold]
    fn allocate(&self, layout: Layout) -> *mut u8 {
        if layout.size() > FALLBACK_BYTES_MAX || layout.align() > ALIGN_MAX {
            return std::ptr::null_mut();
        }
        IS_SHORT.store(true, Ordering::Relaxed);

        let padding = Self::padding(layout.align());
        let block = self.with_heap(|heap| heap.as_mut()?.allocate(layout.size() + padding));
        let Some(block) = block.flatten().map(NonNull::as_ptr) else {
            return std::ptr::null_mut();
        };
        if padding == 0 {
            return block;
        }

        // Safety: there is an aligned address within `padding` bytes, with at least one word before it. That word
        // stores the start of the allocation.
        #[expect(unsafe_code, reason = "an aligned allocation inside a larger one")]
        unsafe {
            let aligned = block.add(padding - (block as usize + padding) % layout.align());
            aligned.cast::<usize>().sub(1).write(block as usize);
            aligned
        }
    }

    /// The extra bytes needed for an alignment above the heap's own.
    const fn padding(align: usize) -> usize {
        if align <= HEAP_ALIGN {
            0
        } else {
            align + size_of::<usize>()
        }
    }

    /// # Safety
    /// `allocate` returned the block for this layout, and it is no longer used.
    #[cold]
    #[expect(unsafe_code, reason = "frees into the reserve")]
    unsafe fn free(&self, block: *mut u8, layout: Layout) {
        let block = match Self::padding(layout.align()) {
            0 => block,
            // Safety: it was allocated with this layout, so the word before it holds the real start.
            _ => unsafe { *block.cast::<usize>().sub(1) as *mut u8 },
        };

        self.with_heap(|heap| {
            if let Some(heap) = heap
                && let Some(block) = NonNull::new(block)
            {
                // Safety: guaranteed by the caller.
                unsafe { heap.free(block) };
            }
        });
    }
}

/// Sets the reserve aside, once. If that fails, the process runs without one.
pub fn prepare() {
    let mut heap = Heap::<false>::with_pool_bytes(RESERVE_BYTES);
    if RESERVE_START.load(Ordering::Relaxed) == NO_RESERVE
        && let Some(start) = heap.grow(1).then(|| heap.first_pool()).flatten()
    {
        RESERVE.with_heap(|reserve| {
            if reserve.is_none() {
                RESERVE_START.store(start, Ordering::Relaxed);
                *reserve = Some(heap);
            }
        });
    }
}

/// Fails while memory is short.
///
/// # Errors
/// [`Error::OutOfMemory`].
#[inline]
pub fn check(what: Need) -> Result<(), Error> {
    if IS_SHORT.load(Ordering::Relaxed) {
        check_recovered(what)
    } else {
        Ok(())
    }
}

#[cold]
fn check_recovered(what: Need) -> Result<(), Error> {
    let mut probe = Vec::<u8>::new();
    // This tests the system allocator, because the size is above what the reserve serves.
    if probe.try_reserve_exact(FALLBACK_BYTES_MAX + HEADROOM_BYTES).is_err() {
        return Err(Error::OutOfMemory {
            what,
            bytes: (FALLBACK_BYTES_MAX + HEADROOM_BYTES) as u64,
        });
    }

    IS_SHORT.store(false, Ordering::Relaxed);
    Ok(())
}

/// An empty vector with capacity for `len` elements.
///
/// # Errors
/// [`Error::OutOfMemory`].
pub fn vec_with_capacity<T>(what: Need, len: usize) -> Result<Vec<T>, Error> {
    let mut vector = Vec::new();
    reserve(what, &mut vector, len)?;
    Ok(vector)
}

/// Reserves capacity for `additional` further elements.
///
/// # Errors
/// [`Error::OutOfMemory`]; the vector is unchanged.
pub fn reserve<T>(what: Need, vector: &mut Vec<T>, additional: usize) -> Result<(), Error> {
    let bytes = || (additional as u64).saturating_mul(size_of::<T>() as u64);
    vector
        .try_reserve(additional)
        .map_err(|_| Error::OutOfMemory { what, bytes: bytes() })
}

/// Concatenates `parts`.
///
/// # Errors
/// [`Error::OutOfMemory`].
pub fn concat(what: Need, parts: &[&[u8]]) -> Result<Vec<u8>, Error> {
    let mut bytes = Vec::new();
    let len = parts.iter().map(|part| part.len()).sum();
    bytes.try_reserve_exact(len).map_err(|_| Error::OutOfMemory {
        what,
        bytes: len as u64,
    })?;

    for part in parts {
        bytes.extend_from_slice(part);
    }
    Ok(bytes)
}

/// The system allocator, with the reserve as its fallback.
pub struct WithReserve;

#[inline]
fn is_in_reserve(block: *mut u8) -> bool {
    (block as usize).wrapping_sub(RESERVE_START.load(Ordering::Relaxed)) < RESERVE_BYTES
}

// Safety: each allocation returns to its source, the system allocator or the reserve, which its address identifies.
#[expect(unsafe_code, reason = "an allocator")]
unsafe impl GlobalAlloc for WithReserve {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // Safety: the arguments are forwarded unchanged.
        let block = unsafe { System.alloc(layout) };
        if block.is_null() {
            RESERVE.allocate(layout)
        } else {
            block
        }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // Safety: the arguments are forwarded unchanged.
        let mut block = unsafe { System.alloc_zeroed(layout) };
        if block.is_null() {
            block = RESERVE.allocate(layout);
            if !block.is_null() {
                // Safety: it has this length.
                unsafe { block.write_bytes(0, layout.size()) };
            }
        }
        block
    }

    #[inline]
    unsafe fn dealloc(&self, block: *mut u8, layout: Layout) {
        if is_in_reserve(block) {
            // Safety: it lies within the reserve, so it was allocated there. The caller passes its layout.
            return unsafe { RESERVE.free(block, layout) };
        }
        // Safety: it came from the system allocator, and the arguments are forwarded unchanged.
        unsafe { System.dealloc(block, layout) }
    }

    #[inline]
    unsafe fn realloc(&self, block: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        if !is_in_reserve(block) {
            // Safety: it came from the system allocator, and the arguments are forwarded unchanged.
            let resized = unsafe { System.realloc(block, layout, size) };
            if !resized.is_null() {
                return resized;
            }
        }

        // Safety: the caller passes a valid size. Both allocations hold the copied bytes, and the old one is freed only
        // if the new one exists.
        unsafe {
            let fresh = self.alloc(Layout::from_size_align_unchecked(size, layout.align()));
            if !fresh.is_null() {
                std::ptr::copy_nonoverlapping(block, fresh, layout.size().min(size));
                self.dealloc(block, layout);
            }
            fresh
        }
    }
}

/// Returns freed memory to the operating system: the cached mappings, the recycled pages, and what the C library
/// retains. Call it after freeing a lot at once.
pub fn release_freed_memory() {
    mapped::release_cached();
    recycled::release(usize::MAX);

    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    // Safety: it may be called at any time, by any thread.
    #[expect(unsafe_code, reason = "a C library call")]
    unsafe {
        libc::malloc_trim(0);
    }
}
