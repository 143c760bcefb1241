//! Verification and decompression of stored values.
//! ```text
//!   nodes -> signature valid?  ->  length plausible?  ->  decompress  ->  digest matches?  ->  serialized bytes
//! ```
//! Invariant: the signature is checked before any decompression, and the declared length before any allocation.

use super::codec::Contexts;
use super::dictionaries::Prepared;
use super::sign::Signed;
use super::{NOT_SIGNED, ValueCodec, codec};
use crate::model::dictionary::Library;
use crate::model::error::{Error, Need};
use crate::model::key::Key;
use crate::model::shown::Quoted;
use crate::model::value::{Form, Value};
use crate::model::version::Version;
use crate::values::layout::{BROKEN, COUNTER, Codec, Parts};
use std::borrow::Cow;
use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// A declared size is trusted up to this many bytes, or up to `BELIEVED_TIMES` the compressed size. For a larger one, a
/// prefix is decompressed first.
const BELIEVED_BYTES_MAX: usize = 1 << 20;
const BELIEVED_TIMES: usize = 16;

/// A stored value whose signature has been verified. If it is compressed, it has not been decompressed yet.
pub struct Opened<'a> {
    key: Key<'a>,
    version: Version,
    form: Form,
    codec: Codec,
    packed: &'a [u8],
    bytes: usize,
    dictionary: Option<Arc<Prepared>>,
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
    pub fn plain(&self) -> Option<Value<'a>> {
        (self.codec == Codec::None).then(|| Value::stored(self.packed, self.form))
    }
}

impl ValueCodec {
    /// Validates a stored value under this key and version: its signature, its length and its dictionary. A dictionary
    /// that is not known here is fetched from the library.
    ///
    /// # Errors
    /// [`Error::Serialization`] when it is not signed as this cache requires, is corrupt, or needs a missing
    /// dictionary. The error names the key, and is counted.
    pub fn open<'a>(
        &self,
        key: Key<'a>,
        version: Version,
        stored: Value<'a>,
        library: &dyn Library,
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
            return Err(self.refuse(key, NOT_SIGNED));
        }
        let parts = Parts::read(packed).map_err(|why| self.failed(key, why))?;
        opened.form = parts.form();
        opened.codec = parts.codec;
        opened.packed = parts.packed;
        opened.bytes = parts.bytes;
        self.check_signed(key, &parts)?;
        if let Some(id) = parts.dictionary {
            let missing = || self.failed(key, format!("it needs the dictionary {id:08x}, which no node has"));
            opened.dictionary = Some(self.dictionaries.find(id, library).ok_or_else(missing)?);
        }
        let dictionary = opened.dictionary.as_ref().map(|prepared| prepared.dictionary().hash());
        self.check_signature(key, version, dictionary, &parts)?;
        if parts.bytes > BELIEVED_BYTES_MAX {
            self.check_length(&opened, library)?;
        }
        Ok(opened)
    }

    /// Unpacks into `to`, which has exactly [`Opened::bytes`] bytes, and checks them against the digest of the version.
    ///
    /// # Errors
    /// [`Error::Serialization`] when the bytes are corrupt; the contents of `to` are then unspecified. The error names
    /// the key, and is counted.
    pub fn unpack_into(&self, opened: &Opened<'_>, to: &mut [u8]) -> Result<(), Error> {
        let Opened {
            key,
            version,
            codec,
            packed,
            dictionary,
            ..
        } = opened;
        if *codec == Codec::None && packed.len() == to.len() {
            to.copy_from_slice(packed);
            return Ok(());
        }
        let unpacked = self
            .contexts
            .with(|contexts| contexts.decompress(*codec, dictionary.as_deref(), packed, to));
        unpacked.map_err(|why| self.not_unpacked(*key, why, to.len()))?;
        if Value::stored(to, opened.form).digest() != version.digest {
            return Err(self.failed(*key, BROKEN));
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
        library: &dyn Library,
    ) -> Result<(Cow<'a, [u8]>, Form), Error> {
        let opened = self.open(key, version, stored, library)?;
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
            (None, Some(_)) => Err(self.refuse(key, "it is signed, and this cache has no signing key")),
            (Some(_), None) => Err(self.refuse(key, NOT_SIGNED)),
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
            0 => Signed {
                key: key.bytes(),
                version,
                flag: parts.flag,
                dictionary,
                body: parts.body,
            },
            _ => Signed::counter(key.bytes()),
        };
        if signer.verifies(&signed, signature) {
            return Ok(());
        }
        // Earlier releases did not sign the dictionary, so an attacker could have replaced it.
        if dictionary.is_some()
            && signer.verifies(
                &Signed {
                    dictionary: None,
                    ..signed
                },
                signature,
            )
        {
            return Err(self.refuse(
                key,
                "its signature, of an earlier release, does not cover its dictionary",
            ));
        }

        let reason = "its signature is wrong: it was changed, or signed under another key (a line end or a byte order \
                      mark counts as part of a signing key)";
        Err(self.refuse(key, reason))
    }

    /// Checks that a large declared size is plausible, before memory is allocated for it.
    #[cold]
    fn check_length(&self, opened: &Opened<'_>, library: &dyn Library) -> Result<(), Error> {
        if opened.bytes as u64 > library.unpacked_bytes_max() {
            return Err(self.failed(opened.key, "its declared size is larger than any node accepts"));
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
        let mut room = BELIEVED_BYTES_MAX;
        while *codec != Codec::None && room < *bytes && packed.len().saturating_mul(BELIEVED_TIMES) < *bytes {
            let begins = self
                .contexts
                .with(|contexts| contexts.begins(*codec, prepared, packed, room));
            begins.map_err(|why| self.not_unpacked(opened.key, why, room))?;
            room = room.saturating_mul(4);
        }
        Ok(())
    }

    /// The error for a failed decompression. Running out of memory does not count as corruption.
    #[cold]
    fn not_unpacked(&self, key: Key<'_>, why: &str, bytes: usize) -> Error {
        match why {
            codec::NO_MEMORY => Error::OutOfMemory {
                what: Need::Value,
                bytes: bytes as u64,
            },
            _ => self.failed(key, why),
        }
    }

    #[cold]
    fn failed(&self, key: Key<'_>, why: impl Display) -> Error {
        self.counts.corrupt.fetch_add(1, Ordering::Relaxed);
        let key = String::from_utf8_lossy(key.bytes());
        Error::Serialization(format!("the value of {} cannot be decompressed: {why}", Quoted(&key)))
    }

    #[cold]
    fn refuse(&self, key: Key<'_>, why: &str) -> Error {
        self.counts.refused.fetch_add(1, Ordering::Relaxed);
        let key = String::from_utf8_lossy(key.bytes());
        Error::Serialization(format!("the value of {} is refused: {why}", Quoted(&key)))
    }
}

impl Contexts {
    /// Checks that the input decompresses to more than `room` bytes, by decompressing that prefix.
    fn begins(
        &mut self,
        codec: Codec,
        prepared: Option<&Prepared>,
        packed: &[u8],
        room: usize,
    ) -> Result<(), &'static str> {
        let mut to = Vec::new();
        to.try_reserve_exact(room).map_err(|_| codec::NO_MEMORY)?;
        to.resize(room, 0);
        match codec {
            Codec::None => Ok(()),
            Codec::Lz4 => codec::lz4_begins(packed, &mut to),
            Codec::Zstd | Codec::ZstdDictionary => self.zstd_begins(prepared.map(Prepared::decoder), packed, &mut to),
        }
    }

    fn decompress(
        &mut self,
        codec: Codec,
        prepared: Option<&Prepared>,
        packed: &[u8],
        to: &mut [u8],
    ) -> Result<(), &'static str> {
        match codec {
            Codec::None => Err(BROKEN),
            Codec::Lz4 => codec::unlz4(packed, to),
            Codec::Zstd | Codec::ZstdDictionary => self.unzstd(prepared.map(Prepared::decoder), packed, to),
        }
    }
}
