//! ```text
//!   serialized bytes --compress?--> --sign?--> [ flag | signature | length | dictionary | packed bytes ]  -> nodes
//!                  \------- neither: as they are, no flag byte, no cost ----------------------------------> nodes
//!
//!   nodes -> signature right?  ->  length true?  ->  decompress  ->  digest that of the version?  ->  serialized bytes
//! ```
//! How a value's bytes are compressed and signed before they go to the nodes, and checked and unpacked after they come
//! back. It knows no node, no cluster and no Python: only bytes, versions, and a library of dictionaries.
//!
//! Promise: what is unpacked is what was packed, byte for byte, or an error that names the key. The signature is checked
//! before anything else is looked at, the length before memory is taken for it, and what a codec gives against the digest
//! of the version, which was made of the bytes before they were packed.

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

/// LZ4 and plain Zstandard make little of shorter values.
const COMPRESSED_FROM_BYTES: usize = 1024;
/// A dictionary makes shorter values smaller, too.
const DICTIONARY_FROM_BYTES: usize = 64;
/// What is packed stays packed when it saves one part in this many: a smaller gain is not worth a slower read.
const GAIN_PART: usize = 8;

/// Work that takes longer is done without what others wait for: letting go of the GIL costs about as much.
const LONG_NS: u64 = 5_000;

const NOT_SIGNED: &str = "it is not signed, and this cache has a signing key";

const fn compressed_from(compression: Compression) -> usize {
    match compression {
        Compression::None => usize::MAX,
        Compression::Lz4 | Compression::Zstd => COMPRESSED_FROM_BYTES,
        Compression::ZstdDict => DICTIONARY_FROM_BYTES,
    }
}

/// How a cache compresses and signs its values, and what became of them.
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

/// A write that is ready for the nodes. While it lives, the dictionary that its value needs stays.
pub struct Packed<'a> {
    as_given: Write<'a>,
    /// What the value became, if it was packed.
    packed: Option<Vec<u8>>,
    _dictionary: Option<Arc<Prepared>>,
}

impl Packed<'_> {
    /// The write.
    pub fn write(&self) -> Write<'_> {
        match &self.packed {
            // The digest stays that of the value as it was given.
            Some(packed) => Write { value: Some(Value::stored(packed, Form::Packed)), ..self.as_given },
            None => self.as_given,
        }
    }
}

impl ValueCodec {
    /// Its locks.
    pub fn locks(&self, each: &mut dyn FnMut(&RawLock)) {
        self.contexts.locks(each);
        self.dictionaries.locks(each);
    }

    /// In a forked child: what other threads were doing is not done.
    pub fn in_child(&self, alone: &OnlyThread) {
        self.dictionaries.in_child(alone);
    }

    /// As the configuration says.
    pub fn new(config: &Config) -> Self {
        let (dictionaries, signer) = (Dictionaries::new(config), Signer::new(config.keys()));
        let compression = match config.compression_wanted() {
            // Nodes that have no room for a dictionary get what comes nearest.
            Compression::ZstdDict if dictionaries.bytes_max() == 0 => Compression::Zstd,
            compression => compression,
        };
        Self {
            compression,
            packs_from: if signer.is_some() { 0 } else { compressed_from(compression) },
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

    /// Whether a write goes to the nodes as it is.
    #[inline]
    pub fn passes_through(&self, write: &Write<'_>) -> bool {
        write.value.is_none_or(|value| self.passes_value_through(value))
    }

    #[inline]
    fn passes_value_through(&self, value: Value<'_>) -> bool {
        value.bytes().len() < self.packs_from || value.form() == Form::Packed
    }

    /// Whether a value that came back in this form is as it was given.
    #[inline]
    pub fn is_raw(&self, form: Form) -> bool {
        form != Form::Packed && self.signer.is_none()
    }

    /// Whether packing a value takes longer than others should wait for.
    #[inline]
    pub fn packs_long(&self, value: Value<'_>) -> bool {
        if self.passes_value_through(value) {
            return false;
        }
        let bytes = value.bytes().len();
        self.lasts_long(bytes, codec::pack_ns(self.codec_wanted(bytes), bytes))
    }

    /// Whether unpacking a value takes longer than others should wait for.
    pub fn unpacks_long(&self, stored: Value<'_>) -> bool {
        if self.is_raw(stored.form()) {
            return false;
        }
        let Ok(parts) = Parts::read(stored.bytes()) else { return false };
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

    /// Packs the value of a write for the nodes. One that is not made smaller by an eighth and is not signed stays as it is.
    ///
    /// # Errors
    /// [`Error::ValueTooLarge`] for a value that is too long once it is signed, [`Error::OutOfMemory`].
    pub fn pack<'a>(&self, write: Write<'a>) -> Result<Packed<'a>, Error> {
        self.pack_with(write, &[])
    }

    /// The same of a value with these [`tags`].
    ///
    /// # Errors
    /// Those of [`ValueCodec::pack`].
    pub fn pack_with<'a>(&self, write: Write<'a>, tags: &[u8]) -> Result<Packed<'a>, Error> {
        let as_it_is = Packed { as_given: write, packed: None, _dictionary: None };
        let is_packed = |value: &Value<'_>| !tags.is_empty() || !self.passes_value_through(*value);
        let Some(value) = write.value.filter(is_packed) else { return Ok(as_it_is) };
        let bytes = value.bytes();
        let (codec, dictionary) = self.choose(bytes);
        let mut flag = if value.is_unframed() { UNFRAMED } else { 0 };
        let mut head = [0; 1 + SIGNATURE_BYTES + LENGTH_BYTES_MAX + size_of::<DictionaryId>()];
        let mut head_len = 1;
        if self.signs() {
            flag |= SIGNED;
            head_len += SIGNATURE_BYTES;
        }
        let (body_start, mut tagged) = (head_len, Vec::new());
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
            // What is not shorter than this is no gain.
            let room =
                (bytes.len() - bytes.len() / GAIN_PART).saturating_sub(head_len - (body_start - 1) + tagged.len());
            compressed = self.contexts.with(|contexts| {
                let packed = contexts.compress(codec, dictionary.as_deref(), bytes, room)?;
                shortage::joined(Need::Value, &[&head[..body_start], &tagged, &head[body_start..head_len], packed]).ok()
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
            None if self.signs() || !tags.is_empty() => {
                (shortage::joined(Need::Value, &[&head[..body_start], &tagged, bytes])?, None)
            }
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
        // A value that was as long as it may be is too long with its signature.
        Value::packed_before(&packed, write.version.digest)?;
        Ok(Packed { as_given: write, packed: Some(packed), _dictionary: dictionary })
    }

    /// The codec for a value, and its dictionary. In passing, the value may be kept as a sample for the next.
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

    /// One step in the background: trains a dictionary when enough samples are there, has every node know it, and only then
    /// uses it; and gives up one that no value needs any more. It can take a few tenths of a second.
    pub fn train_if_due(&self, library: &dyn Library, now: Instant) {
        if self.compression == Compression::ZstdDict {
            self.dictionaries.train_if_due(library, now);
        }
    }

    /// Whether this cache trains dictionaries.
    pub fn trains(&self) -> bool {
        self.compression == Compression::ZstdDict
    }

    /// What became of values until now.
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
