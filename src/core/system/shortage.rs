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

use crate::model::error::{Error, Need};
use crate::system::heap::Heap;
use crate::system::mapped::{self, System};

/// The size of the reserve. It takes address space, but no memory until it is used.
const RESERVE_BYTES: usize = 16 << 20;
/// Larger allocations do not use the reserve: their callers can handle a failure.
const PIECE_BYTES_MAX: usize = 4 << 20;
/// The natural alignment of the reserve's heap, and the largest alignment that it serves.
const HEAP_ALIGN: usize = 16;
const ALIGN_MAX: usize = 4096;
/// The shortage ends when an allocation this much larger than `PIECE_BYTES_MAX` succeeds.
const ROOM_BYTES: usize = 1 << 20;
/// Bounds the spin. The reserve is held for under a microsecond, unless a fork left it locked.
const SPINS_MAX: u32 = 1 << 20;

static SHORT: AtomicBool = AtomicBool::new(false);
/// The address of the reserve. The initial value is far from every real address.
static START: AtomicUsize = AtomicUsize::new(usize::MAX / 2);
static RESERVE: Reserve = Reserve {
    is_taken: AtomicBool::new(false),
    heap: UnsafeCell::new(None),
};

struct Reserve {
    is_taken: AtomicBool,
    heap: UnsafeCell<Option<Heap<false>>>,
}

// Safety: only the thread that has set `is_taken` touches the heap, and there is one such thread at a time.
#[expect(unsafe_code, reason = "a spin lock, which allocates nothing")]
unsafe impl Sync for Reserve {}

impl Reserve {
    fn with<T>(&self, run: impl FnOnce(&mut Option<Heap<false>>) -> T) -> Option<T> {
        for _ in 0..SPINS_MAX {
            if self
                .is_taken
                .compare_exchange_weak(false, true, Ordering::Acquire, Ordering::Relaxed)
                .is_ok()
            {
                // Safety: this thread has set `is_taken`, and `run` does not re-enter: a heap that has a pool allocates
                // nothing.
                #[expect(unsafe_code, reason = "a spin lock, which allocates nothing")]
                let done = run(unsafe { &mut *self.heap.get() });
                self.is_taken.store(false, Ordering::Release);
                return Some(done);
            }
            std::hint::spin_loop();
        }
        None
    }

    #[cold]
    fn allocate(&self, layout: Layout) -> *mut u8 {
        if layout.size() > PIECE_BYTES_MAX || layout.align() > ALIGN_MAX {
            return std::ptr::null_mut();
        }
        SHORT.store(true, Ordering::Relaxed);
        let before = Self::before(layout.align());
        let piece = self
            .with(|heap| heap.as_mut().and_then(|heap| heap.allocate(layout.size() + before)))
            .flatten();
        let Some(piece) = piece.map(NonNull::as_ptr) else {
            return std::ptr::null_mut();
        };
        if before == 0 {
            return piece;
        }
        // Safety: there is an aligned address within `before` bytes, with at least one word before it. That word stores
        // the start of the allocation.
        #[expect(unsafe_code, reason = "an aligned allocation inside a larger one")]
        unsafe {
            let aligned = piece.add(before - (piece as usize + before) % layout.align());
            aligned.cast::<usize>().sub(1).write(piece as usize);
            aligned
        }
    }

    /// The extra bytes needed for an alignment above the heap's own.
    const fn before(align: usize) -> usize {
        if align <= HEAP_ALIGN {
            0
        } else {
            align + size_of::<usize>()
        }
    }

    #[cold]
    fn free(&self, piece: *mut u8, layout: Layout) {
        let piece = match Self::before(layout.align()) {
            0 => piece,
            // Safety: it was allocated with this layout, so the word before it holds the real start.
            #[expect(unsafe_code, reason = "an aligned allocation inside a larger one")]
            _ => unsafe { *piece.cast::<usize>().sub(1) as *mut u8 },
        };
        self.with(|heap| {
            if let (Some(heap), Some(piece)) = (heap, NonNull::new(piece)) {
                // Safety: it lies within the reserve, so it was allocated there.
                #[expect(unsafe_code, reason = "frees into the reserve")]
                unsafe {
                    heap.free(piece);
                }
            }
        });
    }
}

/// Sets the reserve aside, once. If that fails, the process runs without one.
pub fn prepare() {
    let mut heap = Heap::<false>::in_pools_of(RESERVE_BYTES);
    if START.load(Ordering::Relaxed) == usize::MAX / 2
        && let Some(start) = heap.grow(1).then(|| heap.first_pool()).flatten()
    {
        RESERVE.with(|reserve| {
            if reserve.is_none() {
                START.store(start, Ordering::Relaxed);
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
    if SHORT.load(Ordering::Relaxed) {
        check_again(what)
    } else {
        Ok(())
    }
}

#[cold]
fn check_again(what: Need) -> Result<(), Error> {
    let mut room = Vec::<u8>::new();
    // This tests the system allocator, because the size is above what the reserve serves.
    if room.try_reserve_exact(PIECE_BYTES_MAX + ROOM_BYTES).is_err() {
        return Err(Error::OutOfMemory {
            what,
            bytes: (PIECE_BYTES_MAX + ROOM_BYTES) as u64,
        });
    }
    SHORT.store(false, Ordering::Relaxed);
    Ok(())
}

/// An empty vector with capacity for `len` elements.
///
/// # Errors
/// [`Error::OutOfMemory`].
pub fn vector<T>(what: Need, len: usize) -> Result<Vec<T>, Error> {
    let mut vector = Vec::new();
    reserve(what, &mut vector, len)?;
    Ok(vector)
}

/// Reserves capacity for `more` further elements.
///
/// # Errors
/// [`Error::OutOfMemory`]; the vector is unchanged.
pub fn reserve<T>(what: Need, vector: &mut Vec<T>, more: usize) -> Result<(), Error> {
    let bytes = || (more as u64).saturating_mul(size_of::<T>() as u64);
    vector
        .try_reserve(more)
        .map_err(|_| Error::OutOfMemory { what, bytes: bytes() })
}

/// Concatenates `parts`.
///
/// # Errors
/// [`Error::OutOfMemory`].
pub fn joined(what: Need, parts: &[&[u8]]) -> Result<Vec<u8>, Error> {
    let mut bytes = Vec::new();
    let len = parts.iter().map(|part| part.len()).sum();
    bytes.try_reserve_exact(len).map_err(|_| Error::OutOfMemory {
        what,
        bytes: len as u64,
    })?;
    parts.iter().for_each(|part| bytes.extend_from_slice(part));
    Ok(bytes)
}

/// The system allocator, with the reserve as its fallback.
pub struct WithReserve;

#[inline]
fn is_of_reserve(piece: *mut u8) -> bool {
    (piece as usize).wrapping_sub(START.load(Ordering::Relaxed)) < RESERVE_BYTES
}

// Safety: each allocation returns to its source, the system allocator or the reserve, which its address identifies.
#[expect(unsafe_code, reason = "an allocator")]
unsafe impl GlobalAlloc for WithReserve {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // Safety: the arguments are forwarded unchanged.
        let piece = unsafe { System.alloc(layout) };
        if piece.is_null() {
            RESERVE.allocate(layout)
        } else {
            piece
        }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // Safety: the arguments are forwarded unchanged.
        let mut piece = unsafe { System.alloc_zeroed(layout) };
        if piece.is_null() {
            piece = RESERVE.allocate(layout);
            if !piece.is_null() {
                // Safety: it has this length.
                unsafe { piece.write_bytes(0, layout.size()) };
            }
        }
        piece
    }

    #[inline]
    unsafe fn dealloc(&self, piece: *mut u8, layout: Layout) {
        if is_of_reserve(piece) {
            return RESERVE.free(piece, layout);
        }
        // Safety: it came from the system allocator, and the arguments are forwarded unchanged.
        unsafe { System.dealloc(piece, layout) }
    }

    #[inline]
    unsafe fn realloc(&self, piece: *mut u8, layout: Layout, size: usize) -> *mut u8 {
        if !is_of_reserve(piece) {
            // Safety: it came from the system allocator, and the arguments are forwarded unchanged.
            let longer = unsafe { System.realloc(piece, layout, size) };
            if !longer.is_null() {
                return longer;
            }
        }
        // Safety: the caller passes a valid size. Both allocations hold the copied bytes, and the old one is freed only
        // if the new one exists.
        unsafe {
            let fresh = self.alloc(Layout::from_size_align_unchecked(size, layout.align()));
            if !fresh.is_null() {
                std::ptr::copy_nonoverlapping(piece, fresh, layout.size().min(size));
                self.dealloc(piece, layout);
            }
            fresh
        }
    }
}

/// Returns freed memory to the operating system: the cached mappings, and what the C library retains. Call it after
/// freeing a lot at once.
pub fn give_back() {
    mapped::give_back();
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    // Safety: it may be called at any time, by any thread.
    #[expect(unsafe_code, reason = "a C library call")]
    unsafe {
        libc::malloc_trim(0);
    }
}
