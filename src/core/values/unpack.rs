//! Verification and decompression of stored values.
//! ```text
//!   nodes -> signature valid?  ->  length plausible?  ->  decompress  ->  digest matches?  ->  serialized bytes
//! ```
//! Invariant: the signature is checked before any decompression, and the declared length before any allocation.

use std::borrow::Cow;
use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::codec::Contexts;
use super::dictionaries::PreparedDictionary;
use super::sign::SignedFields;
use super::{NOT_SIGNED, ValueCodec, codec};
use crate::values::layout::{CORRUPT, COUNTER, Codec, Parts};
use dcc_model::dictionary::DictionaryRegistry;
use dcc_model::error::{Error, Need};
use dcc_model::escape::Quoted;
use dcc_model::key::Key;
use dcc_model::value::{Form, Value};
use dcc_model::version::Version;

/// A declared size is trusted up to this many bytes, or up to `TRUSTED_RATIO_MAX` the compressed size. For a larger
/// one, a prefix is decompressed first.
const TRUSTED_BYTES_MAX: usize = 1 << 20;
const TRUSTED_RATIO_MAX: usize = 16;

/// A stored value whose signature has been verified. If it is compressed, it has not been decompressed yet.
pub struct Opened<'a> {
    key: Key<'a>,
    version: Version,
    form: Form,
    codec: Codec,
    packed: &'a [u8],
    bytes: usize,
    dictionary: Option<Arc<PreparedDictionary>>,
}

impl<'a> Opened<'a> {
    /// The form of the unpacked value: never [`Form::Packed`].
    pub const fn form(&self) -> Form {
        self.form
    }

    /// The unpacked size in bytes.
    pub const fn bytes(&self) -> usize {
        self.bytes
    }

    /// The value, if there is nothing to decompress.
    #[inline]
    pub fn plain(&self) -> Option<Value<'a>> {
        (self.codec == Codec::None).then(|| Value::stored(self.packed, self.form))
    }
}

impl ValueCodec {
    /// Validates a stored value under this key and version: its signature, its length and its dictionary. A dictionary
    /// that is not known here is fetched from the registry.
    ///
    /// # Errors
    /// [`Error::Serialization`] when it is not signed as this cache requires, is corrupt, or needs a missing
    /// dictionary. The error names the key, and is counted.
    pub fn open<'a>(
        &self,
        key: Key<'a>,
        version: Version,
        stored: Value<'a>,
        registry: &dyn DictionaryRegistry,
    ) -> Result<Opened<'a>, Error> {
        let form = stored.form();
        let packed = stored.bytes();
        let mut opened = Opened {
            key,
            version,
            form,
            codec: Codec::None,
            packed,
            bytes: packed.len(),
            dictionary: None,
        };
        if self.is_raw(form) {
            return Ok(opened);
        }
        if form != Form::Packed {
            return Err(self.signature_error(key, NOT_SIGNED));
        }

        let parts = Parts::read(packed).map_err(|why| self.corruption_error(key, why))?;
        opened.form = parts.form();
        opened.codec = parts.codec;
        opened.packed = parts.packed;
        opened.bytes = parts.bytes;

        self.check_signed(key, &parts)?;
        if let Some(id) = parts.dictionary {
            let missing = || self.corruption_error(key, format!("it needs the dictionary {id:08x}, which no node has"));
            opened.dictionary = Some(self.dictionaries.find(id, registry).ok_or_else(missing)?);
        }
        let dictionary = opened.dictionary.as_ref().map(|prepared| prepared.dictionary().hash());
        self.check_signature(key, version, dictionary, &parts)?;

        if parts.bytes > TRUSTED_BYTES_MAX {
            self.check_length(&opened, registry)?;
        }
        Ok(opened)
    }

    /// Unpacks into `output`, which has exactly [`Opened::bytes`] bytes, and checks them against the digest of the
    /// version.
    ///
    /// # Errors
    /// [`Error::Serialization`] when the bytes are corrupt; the contents of `output` are then unspecified. The error
    /// names the key, and is counted.
    pub fn unpack_into(&self, opened: &Opened<'_>, output: &mut [u8]) -> Result<(), Error> {
        let Opened {
            key,
            version,
            codec,
            packed,
            dictionary,
            ..
        } = opened;
        if *codec == Codec::None && packed.len() == output.len() {
            output.copy_from_slice(packed);
            return Ok(());
        }

        let unpacked = self
            .contexts
            .with(|contexts| contexts.decompress(*codec, dictionary.as_deref(), packed, output));
        unpacked.map_err(|why| self.decompression_error(*key, why, output.len()))?;

        if Value::stored(output, opened.form).digest() != version.digest {
            return Err(self.corruption_error(*key, CORRUPT));
        }
        Ok(())
    }

    /// Verifies and unpacks a stored value, and returns the bytes and their form. See [`ValueCodec::open`].
    ///
    /// # Errors
    /// Those of [`ValueCodec::open`] and [`ValueCodec::unpack_into`].
    pub fn unpack<'a>(
        &self,
        key: Key<'a>,
        version: Version,
        stored: Value<'a>,
        registry: &dyn DictionaryRegistry,
    ) -> Result<(Cow<'a, [u8]>, Form), Error> {
        let opened = self.open(key, version, stored, registry)?;
        if let Some(plain) = opened.plain() {
            return Ok((Cow::Borrowed(plain.bytes()), plain.form()));
        }

        let mut unpacked = Vec::new();
        let bytes = opened.bytes as u64;
        unpacked
            .try_reserve_exact(opened.bytes)
            .map_err(|_| Error::OutOfMemory {
                what: Need::Value,
                bytes,
            })?;
        unpacked.resize(opened.bytes, 0);

        self.unpack_into(&opened, &mut unpacked)?;
        Ok((Cow::Owned(unpacked), opened.form))
    }

    /// Checks that the value is signed if and only if this cache has a signing key.
    fn check_signed(&self, key: Key<'_>, parts: &Parts<'_>) -> Result<(), Error> {
        match (&self.signer, parts.signature) {
            (None, None) | (Some(_), Some(_)) => Ok(()),
            (None, Some(_)) => Err(self.signature_error(key, "it is signed, and this cache has no signing key")),
            (Some(_), None) => Err(self.signature_error(key, NOT_SIGNED)),
        }
    }

    fn check_signature(
        &self,
        key: Key<'_>,
        version: Version,
        dictionary: Option<&[u8; 32]>,
        parts: &Parts<'_>,
    ) -> Result<(), Error> {
        let (Some(signer), Some(signature)) = (&self.signer, parts.signature) else {
            return Ok(());
        };

        let signed = match parts.flag & COUNTER {
            0 => SignedFields {
                key: key.bytes(),
                version,
                flag: parts.flag,
                dictionary,
                body: parts.body,
            },
            _ => SignedFields::counter(key.bytes()),
        };
        if signer.verifies(&signed, signature) {
            return Ok(());
        }

        // Earlier releases did not sign the dictionary, so an attacker could have replaced it.
        let without_dictionary = SignedFields {
            dictionary: None,
            ..signed
        };
        if dictionary.is_some() && signer.verifies(&without_dictionary, signature) {
            return Err(self.signature_error(
                key,
                "it was signed by an earlier release, so the signature does not cover its dictionary",
            ));
        }

        let reason = "its signature is wrong: it was changed, or signed under another key (a line end or a byte order \
                      mark counts as part of a signing key)";
        Err(self.signature_error(key, reason))
    }

    /// Checks that a large declared size is plausible, before memory is allocated for it.
    #[cold]
    fn check_length(&self, opened: &Opened<'_>, registry: &dyn DictionaryRegistry) -> Result<(), Error> {
        if opened.bytes as u64 > registry.unpacked_bytes_max() {
            return Err(self.corruption_error(opened.key, "its declared size is larger than any node accepts"));
        }

        let Opened {
            codec,
            packed,
            bytes,
            dictionary,
            ..
        } = opened;
        let prepared = dictionary.as_deref();

        // Decompress growing prefixes, so that an allocation is at most four times the output seen so far.
        let mut prefix_bytes = TRUSTED_BYTES_MAX;
        let is_suspicious = *codec != Codec::None && packed.len().saturating_mul(TRUSTED_RATIO_MAX) < *bytes;
        while is_suspicious && prefix_bytes < *bytes {
            let check = |contexts: &mut Contexts| contexts.check_prefix(*codec, prepared, packed, prefix_bytes);
            self.contexts
                .with(check)
                .map_err(|why| self.decompression_error(opened.key, why, prefix_bytes))?;
            prefix_bytes = prefix_bytes.saturating_mul(4);
        }
        Ok(())
    }

    /// The error for a failed decompression. Running out of memory does not count as corruption.
    #[cold]
    fn decompression_error(&self, key: Key<'_>, why: &str, bytes: usize) -> Error {
        match why {
            codec::NO_MEMORY => Error::OutOfMemory {
                what: Need::Value,
                bytes: bytes as u64,
            },
            _ => self.corruption_error(key, why),
        }
    }

    #[cold]
    fn corruption_error(&self, key: Key<'_>, why: impl Display) -> Error {
        self.counts.corrupt.fetch_add(1, Ordering::Relaxed);
        let key = String::from_utf8_lossy(key.bytes());
        Error::Serialization(format!("the value of {} cannot be decompressed: {why}", Quoted(&key)))
    }

    #[cold]
    fn signature_error(&self, key: Key<'_>, why: &str) -> Error {
        self.counts.refused.fetch_add(1, Ordering::Relaxed);
        let key = String::from_utf8_lossy(key.bytes());
        Error::Serialization(format!("the value of {} is refused: {why}", Quoted(&key)))
    }
}

impl Contexts {
    /// Checks that the input decompresses to more than `prefix_bytes` bytes, by decompressing that prefix.
    fn check_prefix(
        &mut self,
        codec: Codec,
        prepared: Option<&PreparedDictionary>,
        packed: &[u8],
        prefix_bytes: usize,
    ) -> Result<(), &'static str> {
        let mut output = Vec::new();
        output.try_reserve_exact(prefix_bytes).map_err(|_| codec::NO_MEMORY)?;
        output.resize(prefix_bytes, 0);

        match codec {
            Codec::None => Ok(()),
            Codec::Lz4 => codec::check_lz4_prefix(packed, &mut output),
            Codec::Zstd | Codec::ZstdDictionary => {
                self.check_zstd_prefix(prepared.map(PreparedDictionary::decoder), packed, &mut output)
            }
        }
    }

    fn decompress(
        &mut self,
        codec: Codec,
        prepared: Option<&PreparedDictionary>,
        packed: &[u8],
        output: &mut [u8],
    ) -> Result<(), &'static str> {
        match codec {
            Codec::None => Err(CORRUPT),
            Codec::Lz4 => codec::decompress_lz4(packed, output),
            Codec::Zstd | Codec::ZstdDictionary => {
                self.decompress_zstd(prepared.map(PreparedDictionary::decoder), packed, output)
            }
        }
    }
}
