//! Value packing: compresses and signs values before they are stored, and verifies and unpacks them on reads. It
//! depends only on bytes, versions and a dictionary registry, not on nodes, the cluster or Python.
//! ```text
//!   serialized bytes --compress?--> --sign?--> [ flag | signature | length | dictionary | packed bytes ]  -> nodes
//!                  \------- neither: as they are, no flag byte, no cost ----------------------------------> nodes
//!
//!   nodes -> signature valid?  ->  length plausible?  ->  decompress  ->  digest matches?  ->  serialized bytes
//! ```
//! Invariant: unpacking returns exactly the original bytes, or an error that names the key. The signature is checked
//! first, the declared length before any allocation, and the output against the version's digest of the original.

mod codec;
pub mod counter;
mod dictionaries;
pub mod layout;
pub mod lent;
mod sign;
pub mod tags;
mod unpack;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use crate::model::config::{Compression, Config};
use crate::model::dictionary::{DictionaryId, Library};
use crate::model::error::{Error, Need};
use crate::model::value::{Form, Value};
use crate::model::write::Write;
use crate::system::lock::OnlyThread;
use crate::system::lock::RawLock;
use crate::system::shortage;
use crate::telemetry::stats::{DictionaryState, ValueStats};
use crate::values::layout::{Codec, LENGTH_BYTES_MAX, Parts, SIGNATURE_BYTES, SIGNED, TAGGED, UNFRAMED, write_length};
use codec::Contexts;
use dictionaries::{Dictionaries, Prepared};
use sign::{Signed, Signer};

pub use unpack::Opened;

/// LZ4 and Zstandard without a dictionary gain little on shorter values.
const COMPRESSED_FROM_BYTES: usize = 1024;
/// A dictionary makes shorter values smaller, too.
const DICTIONARY_FROM_BYTES: usize = 64;
/// A value is stored compressed only if that saves `1 / GAIN_PART`: a smaller gain is not worth a slower read.
const GAIN_PART: usize = 8;

/// Longer work runs without the GIL or a lock. Releasing the GIL costs about this much.
const LONG_NS: u64 = 5_000;

const NOT_SIGNED: &str = "it is not signed, and this cache has a signing key";

const fn compressed_from(compression: Compression) -> usize {
    match compression {
        Compression::None => usize::MAX,
        Compression::Lz4 | Compression::Zstd => COMPRESSED_FROM_BYTES,
        Compression::ZstdDict => DICTIONARY_FROM_BYTES,
    }
}

/// A cache's compression and signing of values, with their statistics.
pub struct ValueCodec {
    compression: Compression,
    /// Shorter values are left as they are.
    packs_from: usize,
    signer: Option<Signer>,
    dictionaries: Dictionaries,
    contexts: codec::Pool,
    counts: Counts,
}

#[derive(Default)]
struct Counts {
    tried: AtomicU64,
    packed: AtomicU64,
    bytes_in: AtomicU64,
    bytes_out: AtomicU64,
    corrupt: AtomicU64,
    refused: AtomicU64,
}

/// A write whose value is ready to store. It keeps the value's dictionary from being dropped.
pub struct Packed<'a> {
    as_given: Write<'a>,
    /// The packed bytes, if the value was packed.
    packed: Option<Vec<u8>>,
    _dictionary: Option<Arc<Prepared>>,
}

impl Packed<'_> {
    /// The write.
    pub fn write(&self) -> Write<'_> {
        match &self.packed {
            // The version keeps the digest of the original value.
            Some(packed) => Write {
                value: Some(Value::stored(packed, Form::Packed)),
                ..self.as_given
            },
            None => self.as_given,
        }
    }
}

impl ValueCodec {
    /// Visits its locks.
    pub fn locks(&self, each: &mut dyn FnMut(&RawLock)) {
        self.contexts.locks(each);
        self.dictionaries.locks(each);
    }

    /// Resets the state in a forked child, where other threads' work no longer runs.
    pub fn in_child(&self, alone: &OnlyThread) {
        self.dictionaries.in_child(alone);
    }

    /// A codec for this configuration.
    pub fn new(config: &Config) -> Self {
        let dictionaries = Dictionaries::new(config);
        let signer = Signer::new(config.keys());
        let compression = match config.compression_wanted() {
            // Fall back to plain Zstandard if the nodes are too small for a dictionary.
            Compression::ZstdDict if dictionaries.bytes_max() == 0 => Compression::Zstd,
            compression => compression,
        };
        Self {
            compression,
            packs_from: if signer.is_some() {
                0
            } else {
                compressed_from(compression)
            },
            signer,
            dictionaries,
            contexts: codec::Pool::default(),
            counts: Counts::default(),
        }
    }

    /// Whether values are signed.
    #[inline]
    pub const fn signs(&self) -> bool {
        self.signer.is_some()
    }

    /// Whether a write is stored without packing.
    #[inline]
    pub fn passes_through(&self, write: &Write<'_>) -> bool {
        write.value.is_none_or(|value| self.passes_value_through(value))
    }

    #[inline]
    fn passes_value_through(&self, value: Value<'_>) -> bool {
        value.bytes().len() < self.packs_from || value.form() == Form::Packed
    }

    /// Whether a stored value of this form needs no unpacking or verification.
    #[inline]
    pub fn is_raw(&self, form: Form) -> bool {
        form != Form::Packed && self.signer.is_none()
    }

    /// Whether packing this value takes too long to hold the GIL or a lock.
    #[inline]
    pub fn packs_long(&self, value: Value<'_>) -> bool {
        if self.passes_value_through(value) {
            return false;
        }
        let bytes = value.bytes().len();
        self.lasts_long(bytes, codec::pack_ns(self.codec_wanted(bytes), bytes))
    }

    /// Whether unpacking this value takes too long to hold the GIL or a lock.
    pub fn unpacks_long(&self, stored: Value<'_>) -> bool {
        if self.is_raw(stored.form()) {
            return false;
        }
        let Ok(parts) = Parts::read(stored.bytes()) else {
            return false;
        };
        self.lasts_long(stored.bytes().len(), codec::unpack_ns(parts.codec, parts.bytes))
    }

    fn lasts_long(&self, signed_bytes: usize, codec_ns: u64) -> bool {
        let sign_ns = if self.signs() { sign::sign_ns(signed_bytes) } else { 0 };
        codec_ns + sign_ns > LONG_NS
    }

    fn codec_wanted(&self, bytes: usize) -> Codec {
        match self.compression {
            _ if bytes < compressed_from(self.compression) => Codec::None,
            Compression::None => Codec::None,
            Compression::Lz4 => Codec::Lz4,
            Compression::Zstd => Codec::Zstd,
            Compression::ZstdDict => Codec::ZstdDictionary,
        }
    }

    /// Packs the value of a write. An unsigned value stays unchanged unless compression saves an eighth.
    ///
    /// # Errors
    /// [`Error::ValueTooLarge`] for a value that is too long once it is signed, [`Error::OutOfMemory`].
    pub fn pack<'a>(&self, write: Write<'a>) -> Result<Packed<'a>, Error> {
        self.pack_with(write, &[])
    }

    /// Like [`ValueCodec::pack`], and also stores these [`tags`] with the value.
    ///
    /// # Errors
    /// Those of [`ValueCodec::pack`].
    pub fn pack_with<'a>(&self, write: Write<'a>, tags: &[u8]) -> Result<Packed<'a>, Error> {
        let as_it_is = Packed {
            as_given: write,
            packed: None,
            _dictionary: None,
        };
        let is_packed = |value: &Value<'_>| !tags.is_empty() || !self.passes_value_through(*value);
        let Some(value) = write.value.filter(is_packed) else {
            return Ok(as_it_is);
        };
        let bytes = value.bytes();
        let (codec, dictionary) = self.choose(bytes);
        let mut flag = if value.is_unframed() { UNFRAMED } else { 0 };
        let mut head = [0; 1 + SIGNATURE_BYTES + LENGTH_BYTES_MAX + size_of::<DictionaryId>()];
        let mut head_len = 1;
        if self.signs() {
            flag |= SIGNED;
            head_len += SIGNATURE_BYTES;
        }
        let body_start = head_len;
        let mut tagged = Vec::new();
        if !tags.is_empty() {
            flag |= TAGGED;
            tagged.resize(LENGTH_BYTES_MAX, 0);
            let length_len = write_length(&mut tagged, tags.len());
            tagged.truncate(length_len);
            tagged.extend_from_slice(tags);
        }
        head_len += write_length(&mut head[head_len..], bytes.len());
        if let Some(prepared) = &dictionary {
            head[head_len..head_len + 4].copy_from_slice(&prepared.dictionary().id().to_le_bytes());
            head_len += 4;
        }
        let mut compressed = None;
        if codec != Codec::None {
            // Compression must get below this size to be worthwhile.
            let room =
                (bytes.len() - bytes.len() / GAIN_PART).saturating_sub(head_len - (body_start - 1) + tagged.len());
            compressed = self.contexts.with(|contexts| {
                let packed = contexts.compress(codec, dictionary.as_deref(), bytes, room)?;
                shortage::joined(
                    Need::Value,
                    &[&head[..body_start], &tagged, &head[body_start..head_len], packed],
                )
                .ok()
            });
            let bytes_out = compressed.as_ref().map_or(bytes.len(), Vec::len);
            self.count(bytes.len(), bytes_out, compressed.is_some());
            if let Some(prepared) = &dictionary {
                self.dictionaries.note(prepared, bytes.len(), bytes_out);
            }
        }
        let (mut packed, dictionary) = match compressed {
            Some(packed) => {
                flag |= codec as u8;
                (packed, dictionary)
            }
            None if self.signs() || !tags.is_empty() => (
                shortage::joined(Need::Value, &[&head[..body_start], &tagged, bytes])?,
                None,
            ),
            None => return Ok(as_it_is),
        };
        packed[0] = flag;
        if let Some(signer) = &self.signer {
            let signed = Signed {
                key: write.key.bytes(),
                version: write.version,
                flag,
                dictionary: dictionary.as_ref().map(|prepared| prepared.dictionary().hash()),
                body: &packed[body_start..],
            };
            let signature = signer.sign(&signed);
            packed[1..=SIGNATURE_BYTES].copy_from_slice(&signature);
        }
        // The signature may have pushed the value over the length limit.
        Value::packed_before(&packed, write.version.digest)?;
        Ok(Packed {
            as_given: write,
            packed: Some(packed),
            _dictionary: dictionary,
        })
    }

    /// Chooses the codec and dictionary for a value, and offers the value as a training sample.
    fn choose(&self, bytes: &[u8]) -> (Codec, Option<Arc<Prepared>>) {
        match self.codec_wanted(bytes.len()) {
            Codec::ZstdDictionary => {
                self.dictionaries.offer(bytes);
                match self.dictionaries.current() {
                    Some(prepared) => (Codec::ZstdDictionary, Some(prepared)),
                    None if bytes.len() >= COMPRESSED_FROM_BYTES => (Codec::Zstd, None),
                    None => (Codec::None, None),
                }
            }
            codec => (codec, None),
        }
    }

    fn count(&self, bytes_in: usize, bytes_out: usize, is_packed: bool) {
        self.counts.tried.fetch_add(1, Ordering::Relaxed);
        self.counts.packed.fetch_add(u64::from(is_packed), Ordering::Relaxed);
        self.counts.bytes_in.fetch_add(bytes_in as u64, Ordering::Relaxed);
        self.counts.bytes_out.fetch_add(bytes_out as u64, Ordering::Relaxed);
    }

    /// Runs one background step, which can take a few tenths of a second. With enough samples it trains a dictionary,
    /// and registers it with every node before using it. It also drops dictionaries that no value needs.
    pub fn train_if_due(&self, library: &dyn Library, now: Instant) {
        if self.compression == Compression::ZstdDict {
            self.dictionaries.train_if_due(library, now);
        }
    }

    /// Whether this cache trains dictionaries.
    pub fn trains(&self) -> bool {
        self.compression == Compression::ZstdDict
    }

    /// The compression and signing statistics so far.
    pub fn stats(&self) -> ValueStats {
        let get = |count: &AtomicU64| count.load(Ordering::Relaxed);
        let learned = self.dictionaries.stats();
        ValueStats {
            compression: self.compression,
            tried: get(&self.counts.tried),
            packed: get(&self.counts.packed),
            bytes_in: get(&self.counts.bytes_in),
            bytes_out: get(&self.counts.bytes_out),
            dictionary: match self.compression {
                Compression::ZstdDict => learned.state,
                Compression::None | Compression::Lz4 | Compression::Zstd => DictionaryState::Off,
            },
            samples: learned.samples,
            dictionaries: learned.dictionaries,
            trainings: learned.trainings,
            corrupt: get(&self.counts.corrupt),
            refused: get(&self.counts.refused),
        }
    }
}

impl Contexts {
    /// Compresses into at most `room` bytes; `None` when that is not enough.
    fn compress(&mut self, codec: Codec, prepared: Option<&Prepared>, bytes: &[u8], room: usize) -> Option<&[u8]> {
        match codec {
            Codec::None => None,
            Codec::Lz4 => self.lz4(bytes, room),
            Codec::Zstd | Codec::ZstdDictionary => self.zstd(prepared.map(Prepared::encoder), bytes, room),
        }
    }
}
