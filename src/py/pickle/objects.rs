//! Shared by `encode`, `decode` and their neighbours: pickle's opcodes, and the plain objects that they stand for.

use pyo3::ffi;
use pyo3::prelude::*;
use pyo3::types::{PyByteArray, PyBytes, PyString};

use crate::runtime::native::WithoutGil;

/// Values of this many bytes are copied with the GIL released: a copy of 16 KiB takes about as long as releasing it.
pub(crate) const LARGE_BYTES: usize = 16 * 1024;

/// Stored bytes that are not a pickle begin with a tag: 0 for out-of-band buffers, the others for a serializer's output. No
/// pickle begins with so small a byte.
pub(crate) const TAG_MAX: u8 = 3;

pub(crate) const PROTO_5: [u8; 2] = [0x80, 5];
pub(crate) const STOP: u8 = b'.';
pub(crate) const MEMOIZE: u8 = 0x94;
pub(crate) const SHORT_BINUNICODE: u8 = 0x8c;
pub(crate) const BINUNICODE: u8 = b'X';
pub(crate) const SHORT_BINBYTES: u8 = b'C';
pub(crate) const BINBYTES: u8 = b'B';
pub(crate) const BYTEARRAY8: u8 = 0x96;
pub(crate) const LONG1: u8 = 0x8a;

/// Whether a long copy may release the GIL.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Copying {
    Attached,
    Detached,
}

/// Python bytes of these parts, copied without the GIL when they are many.
#[inline]
pub(crate) fn bytes_of<'py>(py: Python<'py>, parts: &[&[u8]], copying: Copying) -> PyResult<Bound<'py, PyBytes>> {
    let len: usize = parts.iter().map(|part| part.len()).sum();
    // Safety: the object is fresh and not shared, so it may be filled with or without the GIL. The parts add up to its
    // length. Zeroing it first, as the safe API does, makes a get 5 % slower.
    #[expect(unsafe_code, reason = "bytes that are filled once")]
    unsafe {
        let object = ffi::PyBytes_FromStringAndSize(std::ptr::null(), len as ffi::Py_ssize_t);
        let object = Bound::from_owned_ptr_or_err(py, object)?.cast_into_unchecked::<PyBytes>();
        let start = ffi::PyBytes_AsString(object.as_ptr()) as usize;
        let fill = || {
            let mut to = start as *mut u8;
            for part in parts {
                std::ptr::copy_nonoverlapping(part.as_ptr(), to, part.len());
                to = to.add(part.len());
            }
        };
        if len >= LARGE_BYTES && copying == Copying::Detached {
            py.without_gil(fill)
        } else {
            fill()
        }
        Ok(object)
    }
}

#[inline]
pub(crate) fn text_object<'py>(py: Python<'py>, text: &[u8]) -> Option<Bound<'py, PyAny>> {
    // Lone surrogates are left to pickle.
    PyString::from_bytes(py, text).ok().map(Bound::into_any)
}

#[inline]
pub(crate) fn bytes_object<'py>(py: Python<'py>, text: &[u8]) -> Option<Bound<'py, PyAny>> {
    if text.len() < LARGE_BYTES {
        return bytes_of(py, &[text], Copying::Attached).ok().map(Bound::into_any);
    }
    // A value this long is reference-counted, so no node is locked.
    bytes_of(py, &[text], Copying::Detached).ok().map(Bound::into_any)
}

#[inline]
pub(crate) fn small_int(opcode: u8, rest: &[u8]) -> Option<i64> {
    match (opcode, rest) {
        (b'K', &[a]) => Some(i64::from(a)),
        (b'M', &[a, b]) => Some(i64::from(u16::from_le_bytes([a, b]))),
        (b'J', &[a, b, c, d]) => Some(i64::from(i32::from_le_bytes([a, b, c, d]))),
        _ => None,
    }
}

#[inline]
pub(crate) fn long(rest: &[u8]) -> Option<i64> {
    if rest.is_empty() || rest.len() > 8 {
        return None;
    }
    let sign = if rest[rest.len() - 1] >= 0x80 { 0xff } else { 0 };
    let mut bytes = [sign; 8];
    bytes[..rest.len()].copy_from_slice(rest);
    Some(i64::from_le_bytes(bytes))
}

/// A `bytearray` of these bytes, copied without the GIL when they are many.
pub(crate) fn byte_array<'py>(py: Python<'py>, bytes: &[u8]) -> PyResult<Bound<'py, PyAny>> {
    if bytes.len() < LARGE_BYTES {
        return Ok(PyByteArray::new(py, bytes).into_any());
    }
    // Safety: the object is fresh and not shared, so it may be filled without the GIL. It has the length of the bytes.
    // Zeroing it first, as the safe API does, makes a large array take 1.5 times as long.
    #[expect(unsafe_code, reason = "memory that is filled once")]
    unsafe {
        let object = ffi::PyByteArray_FromStringAndSize(std::ptr::null(), bytes.len() as ffi::Py_ssize_t);
        let object = Bound::from_owned_ptr_or_err(py, object)?;
        let start = ffi::PyByteArray_AsString(object.as_ptr()) as usize;
        py.without_gil(|| std::ptr::copy_nonoverlapping(bytes.as_ptr(), start as *mut u8, bytes.len()));
        Ok(object)
    }
}

#[inline]
pub(crate) fn int_object(py: Python<'_>, int: i64) -> Option<Bound<'_, PyAny>> {
    // Safety: it makes an object, or none with an exception set.
    #[expect(unsafe_code, reason = "what pyo3 makes it panics without memory for")]
    made(py, unsafe { ffi::PyLong_FromLongLong(int) })
}

#[inline]
pub(crate) fn float_object(py: Python<'_>, float: f64) -> Option<Bound<'_, PyAny>> {
    // Safety: it makes an object, or none with an exception set.
    #[expect(unsafe_code, reason = "what pyo3 makes it panics without memory for")]
    made(py, unsafe { ffi::PyFloat_FromDouble(float) })
}

/// An empty dict.
#[inline]
pub(crate) fn dict_object(py: Python<'_>) -> Option<Bound<'_, PyAny>> {
    // Safety: it makes an object, or none with an exception set.
    #[expect(unsafe_code, reason = "what pyo3 makes it panics without memory for")]
    made(py, unsafe { ffi::PyDict_New() })
}

/// An empty list.
#[inline]
pub(crate) fn list_object(py: Python<'_>) -> Option<Bound<'_, PyAny>> {
    // Safety: it makes an object, or none with an exception set.
    #[expect(unsafe_code, reason = "what pyo3 makes it panics without memory for")]
    made(py, unsafe { ffi::PyList_New(0) })
}

/// A tuple of these.
#[inline]
pub(crate) fn tuple_object<'py>(
    py: Python<'py>,
    items: impl ExactSizeIterator<Item = Bound<'py, PyAny>>,
) -> Option<Bound<'py, PyAny>> {
    // Safety: it makes a tuple of this many places, or none with an exception set; each is given a reference of its own
    // once.
    #[expect(unsafe_code, reason = "what pyo3 makes it panics without memory for")]
    unsafe {
        let tuple = made(py, ffi::PyTuple_New(items.len() as ffi::Py_ssize_t))?;
        for (at, item) in items.enumerate() {
            ffi::PyTuple_SetItem(tuple.as_ptr(), at as ffi::Py_ssize_t, item.into_ptr());
        }
        Some(tuple)
    }
}

/// Whether there is memory for some more small objects, of which Python takes a mebibyte at a time.
#[cold]
pub(crate) fn has_room(py: Python<'_>) -> bool {
    // Safety: it returns bytes, which are never written or read, or null with an exception set.
    #[expect(unsafe_code, reason = "what pyo3 makes it panics without memory for")]
    made(py, unsafe { ffi::PyBytes_FromStringAndSize(std::ptr::null(), 2 << 20) }).is_some()
}

/// An object that was made just now; `None`, and the exception is dropped, when there was no memory for it.
#[inline]
fn made(py: Python<'_>, object: *mut ffi::PyObject) -> Option<Bound<'_, PyAny>> {
    // Safety: it is a reference of its own, or null with an exception set.
    #[expect(unsafe_code, reason = "a new reference")]
    unsafe { Bound::from_owned_ptr_or_err(py, object) }.ok()
}
