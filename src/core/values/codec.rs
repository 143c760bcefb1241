//! The compression codecs, their estimated costs, and their reusable contexts.
//! ```text
//!   LZ4   block format, without a length          quick to read
//!   zstd  one frame, without its 4 magic bytes    smaller; with a dictionary also for small values
//! ```
//! Invariant: a decoder never writes past its output buffer, and that buffer is no larger than the input can produce.

use crate::system::lock::{Mutex, RawLock, raw};
use crate::system::stack;
use zstd::zstd_safe::{CCtx, CDict, DCtx, DDict, SafeResult};

use crate::values::layout::{CORRUPT, Codec};

/// The Zstandard level: the fastest regular one. Level 3 saves 3 % more with a dictionary, but takes 360 KiB more for
/// each dictionary.
pub(super) const LEVEL: i32 = 1;

/// The magic number that starts every Zstandard frame. It is not stored.
const MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];

/// The most idle contexts, and the scratch space that each keeps. The pool is sized for the cores, not the threads,
/// because a context that has compressed large values takes a megabyte.
const IDLE_MAX: usize = 4;
const SCRATCH_KEPT_BYTES: usize = 256 * 1024;

/// The estimated time to compress. Measured on 7 kB of source text: 1.2, 3.5 and 3.5 ns per byte.
pub(super) const fn pack_ns(codec: Codec, bytes: usize) -> u64 {
    let bytes = bytes as u64;
    match codec {
        Codec::None => 0,
        Codec::Lz4 => bytes * 12 / 10,
        Codec::Zstd => 3_000 + bytes * 35 / 10,
        Codec::ZstdDictionary => 500 + bytes * 35 / 10,
    }
}

/// The estimated time to decompress (0.3 and 1.2 ns per byte) and to check the digest (0.22 ns per byte).
pub(super) const fn unpack_ns(codec: Codec, bytes: usize) -> u64 {
    let bytes = bytes as u64;
    match codec {
        Codec::None => 0,
        Codec::Lz4 => bytes * 5 / 10,
        Codec::Zstd => 500 + bytes * 14 / 10,
        Codec::ZstdDictionary => 300 + bytes * 14 / 10,
    }
}

/// Reusable codec contexts and scratch space.
#[derive(Default)]
pub(super) struct Contexts {
    encoder: Option<CCtx<'static>>,
    decoder: Option<DCtx<'static>>,
    scratch: Vec<u8>,
}

impl Contexts {
    pub(super) fn compress_lz4(&mut self, bytes: &[u8], bytes_max: usize) -> Option<&[u8]> {
        let worst_case = lz4_flex::block::get_maximum_output_size(bytes.len());
        if self.scratch.len() < worst_case {
            // If the allocation fails, leave the value uncompressed.
            self.scratch.try_reserve(worst_case - self.scratch.len()).ok()?;
            self.scratch.resize(worst_case, 0);
        }

        let len = lz4_flex::block::compress_into(bytes, &mut self.scratch).ok()?;
        (len <= bytes_max).then(|| &self.scratch[..len])
    }

    pub(super) fn compress_zstd(
        &mut self,
        dictionary: Option<&CDict<'_>>,
        bytes: &[u8],
        bytes_max: usize,
    ) -> Option<&[u8]> {
        let encoder = match &mut self.encoder {
            Some(encoder) => encoder,
            none => none.insert(CCtx::try_create()?),
        };
        self.scratch.clear();
        self.scratch.try_reserve(bytes_max + MAGIC.len()).ok()?;

        // Output that exceeds `bytes_max` is an error, and means that compression does not pay.
        match dictionary {
            Some(dictionary) => encoder
                .compress_using_cdict(&mut self.scratch, bytes, dictionary)
                .ok()?,
            None => encoder.compress(&mut self.scratch, bytes, LEVEL).ok()?,
        };

        let packed = self.scratch.strip_prefix(&MAGIC)?;
        (packed.len() <= bytes_max).then_some(packed)
    }

    pub(super) fn decompress_zstd(
        &mut self,
        dictionary: Option<&DDict<'_>>,
        packed: &[u8],
        output: &mut [u8],
    ) -> Result<(), &'static str> {
        let expected = output.len();
        match self.run_zstd(dictionary, packed, output)? {
            Ok(written) if written == expected => Ok(()),
            Err(code) if code == ZSTD_ALLOCATION_FAILED => Err(NO_MEMORY),
            _ => Err(CORRUPT),
        }
    }

    /// Checks that the input decompresses cleanly until `output` is full, and has more output after that.
    pub(super) fn check_zstd_prefix(
        &mut self,
        dictionary: Option<&DDict<'_>>,
        packed: &[u8],
        output: &mut [u8],
    ) -> Result<(), &'static str> {
        match self.run_zstd(dictionary, packed, output)? {
            Err(code) if code == ZSTD_OUTPUT_TOO_SMALL => Ok(()),
            Err(code) if code == ZSTD_ALLOCATION_FAILED => Err(NO_MEMORY),
            _ => Err(CORRUPT),
        }
    }

    fn run_zstd(
        &mut self,
        dictionary: Option<&DDict<'_>>,
        packed: &[u8],
        output: &mut [u8],
    ) -> Result<SafeResult, &'static str> {
        let decoder = match &mut self.decoder {
            Some(decoder) => decoder,
            none => none.insert(DCtx::try_create().ok_or(NO_MEMORY)?),
        };

        self.scratch.clear();
        self.scratch
            .try_reserve(MAGIC.len() + packed.len())
            .map_err(|_| NO_MEMORY)?;
        self.scratch.extend_from_slice(&MAGIC);
        self.scratch.extend_from_slice(packed);

        Ok(match dictionary {
            Some(dictionary) => decoder.decompress_using_ddict(output, &self.scratch, dictionary),
            None => decoder.decompress(output, &self.scratch),
        })
    }
}

pub(super) const NO_MEMORY: &str = "there is not enough memory for it";

/// Zstandard's error 70, "destination buffer is too small". Its error codes are negative.
const ZSTD_OUTPUT_TOO_SMALL: usize = 0_usize.wrapping_sub(70);

/// Zstandard's error 64, "allocation failed".
const ZSTD_ALLOCATION_FAILED: usize = 0_usize.wrapping_sub(64);

/// Checks that the input decompresses to more bytes than `output` holds.
pub(super) fn check_lz4_prefix(packed: &[u8], output: &mut [u8]) -> Result<(), &'static str> {
    match lz4_flex::block::decompress_into(packed, output) {
        Err(lz4_flex::block::DecompressError::OutputTooSmall { .. }) => Ok(()),
        _ => Err(CORRUPT),
    }
}

pub(super) fn decompress_lz4(packed: &[u8], output: &mut [u8]) -> Result<(), &'static str> {
    match lz4_flex::block::decompress_into(packed, output) {
        Ok(written) if written == output.len() => Ok(()),
        _ => Err(CORRUPT),
    }
}

/// A pool of idle contexts.
#[derive(Default)]
pub(super) struct ContextPool {
    idle: Mutex<Vec<Contexts>>,
}

impl ContextPool {
    /// Visits the pool's lock.
    pub(super) fn locks(&self, visit: &mut dyn FnMut(&RawLock)) {
        visit(raw(&self.idle));
    }

    /// Runs a closure with exclusive use of a context, and with enough stack for the codecs' tables.
    pub(super) fn with<T>(&self, run: impl FnOnce(&mut Contexts) -> T) -> T {
        let mut contexts = self.idle.lock().pop().unwrap_or_default();
        let result = stack::with_room(|| run(&mut contexts));

        if contexts.scratch.capacity() > SCRATCH_KEPT_BYTES {
            contexts.scratch = Vec::new();
        }
        let mut idle = self.idle.lock();
        if idle.len() < IDLE_MAX {
            idle.push(contexts);
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decompressed_size_is_within_the_codec_bound() {
        let zeros = vec![0; 10 << 20];
        let mut contexts = Contexts::default();
        let lz4 = contexts.compress_lz4(&zeros, zeros.len()).expect("smaller").len();
        assert!(Codec::Lz4.unpacked_bytes_max(lz4) >= zeros.len() as u64);
        let zstd = contexts
            .compress_zstd(None, &zeros, zeros.len())
            .expect("smaller")
            .len();
        assert!(Codec::Zstd.unpacked_bytes_max(zstd) >= zeros.len() as u64);
    }
}
