//! The format of a cache's values: pickles, pickles of plain data only, or the output of the user's serializer, such as the
//! module `json` or `msgpack`.
//!
//! ```text
//!   put  value -> dumps -> bytes, bytearray or str  -> [ type tag | its bytes ]
//!   get  [ type tag | its bytes ] -> the same again -> loads -> value
//! ```
//!
//! Invariant: `loads` gets what `dumps` returned, byte for byte and with the same type.

use pyo3::exceptions::{PyTypeError, PyValueError};
use pyo3::prelude::*;
use pyo3::types::{PyByteArray, PyBytes, PyString};
use pyo3::{PyTraverseError, PyVisit};

use super::buffers;
use super::decode::{FetchedValue, Unpacker, decode_atom};
use super::encode::{Encoded, encode, encode_once};
use super::objects::{TAG_MAX, byte_array, bytes_object, no_memory};
use super::opcodes as op;
use super::serialized_once::SerializedOnce;
use crate::arguments::convert;
use crate::arguments::repr::type_name;
use crate::errors::{raise, serialization};
use crate::runtime::native::serializing;
use crate::runtime::unwinding::call;
use dcc_core::values::ValueCodec;
use dcc_core::values::borrowed::BorrowedValue;
use dcc_model::escape::Quoted;
use dcc_model::key::Key;
use dcc_model::known::Read;
use dcc_model::value::{Form, Value};

/// How a cache's values become bytes and values again.
pub(crate) enum Format {
    /// As `pickle` reads and writes them.
    Pickle,
    /// Written as pickles; only those of plain data are read.
    Plain,
    /// As the user's serializer reads and writes them.
    Custom(Serializer),
}

pub(crate) struct Serializer {
    dumps: Py<PyAny>,
    loads: Py<PyAny>,
}

/// The type that `dumps` returned, as the first stored byte.
const BYTES: u8 = 1;
const BYTE_ARRAY: u8 = 2;
const TEXT: u8 = 3;
const _: () = assert!(TEXT == TAG_MAX);

impl Format {
    /// From the arguments of `Cache`.
    ///
    /// # Errors
    /// `ValueError` or `TypeError`, which names the valid arguments.
    pub(crate) fn new(serializer: Option<&Bound<'_, PyAny>>, decode: Option<&Bound<'_, PyAny>>) -> PyResult<Self> {
        let plain = match decode {
            None => false,
            Some(decode) => {
                let text = decode
                    .cast::<PyString>()
                    .map_err(|_| convert::wrong_type("decode", "str", decode))?;
                match &*text.to_string_lossy() {
                    "pickle" => false,
                    "plain" => true,
                    _ => return Err(convert::out_of_range("decode", decode, "\"pickle\" or \"plain\"")),
                }
            }
        };
        let pickle_format = if plain { Self::Plain } else { Self::Pickle };
        let expected = "\"pickle\", or an object with dumps and loads, such as the module json";
        let Some(serializer) = serializer else {
            return Ok(pickle_format);
        };

        if let Ok(text) = serializer.cast::<PyString>() {
            let is_pickle = text.to_string_lossy() == "pickle";
            return if is_pickle {
                Ok(pickle_format)
            } else {
                Err(convert::out_of_range("serializer", serializer, expected))
            };
        }

        let method = |name| serializer.getattr(name).ok().filter(|method| method.is_callable());
        let (Some(dumps), Some(loads)) = (method("dumps"), method("loads")) else {
            return Err(convert::wrong_type("serializer", expected, serializer));
        };

        if plain {
            let message = "decode is 'plain', but must be omitted with a serializer, which does its own decoding; \
                           nothing was done";
            return Err(PyValueError::new_err(message));
        }

        Ok(Self::Custom(Serializer {
            dumps: dumps.unbind(),
            loads: loads.unbind(),
        }))
    }

    /// For Python's garbage collector: a serializer may refer to its cache. It is not cleared here, because such a cycle has a
    /// later object that refers to the cache, and clearing that breaks the cycle.
    pub(crate) fn traverse(&self, visit: &PyVisit<'_>) -> Result<(), PyTraverseError> {
        let Self::Custom(serializer) = self else { return Ok(()) };
        visit.call(&serializer.dumps)?;
        visit.call(&serializer.loads)
    }

    /// A copy with its own references to the user's serializer.
    pub(crate) fn clone_ref(&self, py: Python<'_>) -> Self {
        match self {
            Self::Pickle => Self::Pickle,
            Self::Plain => Self::Plain,
            Self::Custom(serializer) => Self::Custom(Serializer {
                dumps: serializer.dumps.clone_ref(py),
                loads: serializer.loads.clone_ref(py),
            }),
        }
    }

    /// Whether the user's serializer is used.
    pub(crate) const fn has_serializer(&self) -> bool {
        matches!(self, Self::Custom(_))
    }

    /// Whether reading a value may run code that its bytes name.
    pub(crate) const fn runs_pickles(&self) -> bool {
        matches!(self, Self::Pickle)
    }

    /// Turns a value into bytes.
    ///
    /// # Errors
    /// `SerializationError` from the original one.
    // Inlined into both of its callers: numbers are written 3 % faster.
    #[inline(always)]
    pub(crate) fn encode<'py>(&self, value: &Bound<'py, PyAny>) -> PyResult<Encoded<'py>> {
        match self {
            Self::Custom(serializer) => serializer.encode(value),
            Self::Pickle | Self::Plain => encode(value),
        }
    }

    /// Takes a value that is borrowed from a node, with the GIL: see `FetchedValue::take`.
    #[inline]
    pub(crate) fn take(
        &self,
        py: Python<'_>,
        codec: &ValueCodec,
        read: Read,
        borrowed: BorrowedValue<'_>,
    ) -> FetchedValue {
        match self {
            Self::Custom(_) => take_dumped(py, codec, read, borrowed),
            Self::Pickle | Self::Plain => FetchedValue::take(py, codec, read, borrowed),
        }
    }

    /// Decodes a string, bytes or number that is stored as it is. It runs no Python code, so a node may be locked.
    #[inline(always)]
    pub(crate) fn take_atom<'py>(
        &self,
        py: Python<'py>,
        codec: &ValueCodec,
        stored: Value<'_>,
    ) -> Option<Bound<'py, PyAny>> {
        if self.has_serializer() || !codec.is_raw(stored.form()) {
            return None;
        }
        decode_atom(py, stored.bytes())
    }

    /// Whether a value is stored as it is, and is a pickle of something mutable.
    #[inline(always)]
    pub(crate) fn is_plainly_mutable(&self, codec: &ValueCodec, stored: Value<'_>) -> bool {
        !self.has_serializer() && codec.is_raw(stored.form()) && is_pickle_of_mutable(stored.bytes())
    }

    /// The value that was taken from a node, with no node held. `key` is for the message of an error.
    ///
    /// # Errors
    /// `SerializationError` from the original one.
    #[inline]
    pub(crate) fn decode<'py>(
        &self,
        py: Python<'py>,
        unpacker: Unpacker<'_>,
        fetched: FetchedValue,
        key: Key<'_>,
    ) -> PyResult<Bound<'py, PyAny>> {
        match fetched {
            FetchedValue::Object(object) if !self.has_serializer() => Ok(object.into_bound(py)),
            fetched => self.decode_bytes(py, unpacker, fetched, key),
        }
    }

    // Not inlined: atoms are read 4 % faster without it.
    #[inline(never)]
    fn decode_bytes<'py>(
        &self,
        py: Python<'py>,
        unpacker: Unpacker<'_>,
        fetched: FetchedValue,
        key: Key<'_>,
    ) -> PyResult<Bound<'py, PyAny>> {
        self.decode_unpacked(py, fetched.unpacked(py, unpacker, key)?, key)
    }

    /// Decodes the result of [`FetchedValue::unpacked`].
    ///
    /// # Errors
    /// `SerializationError` from the original one.
    #[inline]
    pub(crate) fn decode_unpacked<'py>(
        &self,
        py: Python<'py>,
        fetched: FetchedValue,
        key: Key<'_>,
    ) -> PyResult<Bound<'py, PyAny>> {
        let value = match self {
            Self::Custom(serializer) => serializer.decode(py, fetched),
            Self::Pickle => fetched.into_object(py, false),
            Self::Plain => fetched.into_object(py, true),
        };
        value.map_err(|error| unreadable(py, key, error))
    }
}

/// Whether the last opcode shows that a value is mutable, as for a dict, a list or an instance. The pickle of a string or a
/// tuple ends with `MEMOIZE`.
#[inline(always)]
pub(crate) fn is_pickle_of_mutable(pickle: &[u8]) -> bool {
    !pickle.ends_with(&[op::MEMOIZE, op::STOP])
}

#[cold]
fn unreadable(py: Python<'_>, key: Key<'_>, error: PyErr) -> PyErr {
    let key = String::from_utf8_lossy(key.bytes());
    serialization(
        py,
        &format!("the value stored under {} cannot be read", Quoted(&key)),
        error,
    )
}

impl Serializer {
    #[inline(never)]
    fn encode<'py>(&self, value: &Bound<'py, PyAny>) -> PyResult<Encoded<'py>> {
        if let Ok(once) = value.cast_exact::<SerializedOnce>() {
            return encode_once(once, |value| self.encode(value));
        }

        let failed = |error| {
            let message = format!(
                "a value of type {} cannot be written by the serializer",
                type_name(value)
            );
            serialization(value.py(), &message, error)
        };
        let dumped = serializing(value.py(), || call(self.dumps.bind(value.py()), Some(value))).map_err(failed)?;
        if let Ok(bytes) = dumped.cast::<PyBytes>() {
            return Encoded::tagged(BYTES, bytes.as_bytes()).map_err(raise);
        }
        if let Ok(text) = dumped.cast::<PyString>() {
            return Encoded::tagged(TEXT, text.to_str().map_err(failed)?.as_bytes()).map_err(raise);
        }

        if dumped.is_instance_of::<PyByteArray>() {
            let mut bytes = Vec::new();
            buffers::append(&mut bytes, &dumped).map_err(failed)?;
            return Encoded::tagged(BYTE_ARRAY, &bytes).map_err(raise);
        }

        let message = format!("dumps must return bytes, bytearray or str, not {}", type_name(&dumped));
        Err(failed(PyTypeError::new_err(message)))
    }

    fn decode<'py>(&self, py: Python<'py>, fetched: FetchedValue) -> PyResult<Bound<'py, PyAny>> {
        let dumped = match &fetched {
            FetchedValue::Object(dumped) => dumped.bind(py).clone(),
            FetchedValue::Bytes(bytes) => restore_dumped(py, bytes.bind(py).as_bytes())?,
            FetchedValue::Owned(kept) => restore_dumped(py, kept.0.value().bytes())?,
            // A broken value was reported earlier.
            FetchedValue::Nothing | FetchedValue::Corrupt(_) => restore_dumped(py, &[])?,
        };
        serializing(py, || call(self.loads.bind(py), Some(&dumped)))
    }
}

/// The argument for `loads`. The garbage collector tracks none of it, so no Python code can run.
#[inline(never)]
fn take_dumped(py: Python<'_>, codec: &ValueCodec, read: Read, borrowed: BorrowedValue<'_>) -> FetchedValue {
    match borrowed {
        BorrowedValue::Locked(value) if value.form() == Form::Raw && codec.is_raw(Form::Raw) => {
            match restore_dumped(py, value.bytes()) {
                Ok(dumped) => FetchedValue::Object(dumped.unbind()),
                Err(_) => FetchedValue::keep(read, BorrowedValue::Locked(value)),
            }
        }
        borrowed => FetchedValue::keep(read, borrowed),
    }
}

/// What `dumps` returned, as it was stored.
fn restore_dumped<'py>(py: Python<'py>, stored: &[u8]) -> PyResult<Bound<'py, PyAny>> {
    match stored {
        [BYTES, bytes @ ..] => bytes_object(py, bytes).ok_or_else(no_memory),
        [BYTE_ARRAY, bytes @ ..] => byte_array(py, bytes),
        [TEXT, text @ ..] => PyString::from_bytes(py, text).map(Bound::into_any),
        _ => Err(PyValueError::new_err("it was not written by a serializer")),
    }
}
