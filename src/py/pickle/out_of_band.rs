//! Decodes values with out-of-band buffers, whose format `buffers.rs` describes. The caller gets a copy, and the stored
//! bytes are only read.

use super::buffers::{Kind, READ_ONLY, TAG};
use super::objects::{byte_array, bytes_object, no_memory};
use super::plain;
use crate::runtime::unwinding::Run;
use dcc_core::values::borrowed::OwnedValue;
use pyo3::exceptions::PyValueError;
use pyo3::ffi;
use pyo3::prelude::*;
use pyo3::types::{PyMemoryView, PyTuple};
use std::ffi::{c_int, c_void};

/// Whether the stored bytes have out-of-band buffers.
#[inline]
pub(crate) fn is_tagged(stored: &[u8]) -> bool {
    stored.first() == Some(&TAG)
}

/// The parts of a tagged body.
struct Parts<'a> {
    kind: Kind,
    pickle: &'a [u8],
    buffers: Vec<StoredBuffer<'a>>,
}

struct StoredBuffer<'a> {
    bytes: &'a [u8],
    is_read_only: bool,
}

impl<'a> Parts<'a> {
    /// Returns `None` if the bytes are malformed.
    fn parse(stored: &'a [u8]) -> Option<Self> {
        let (&kind, rest) = stored.strip_prefix(&[TAG])?.split_first()?;
        let kind = [Kind::Value, Kind::View, Kind::BuffersFirst]
            .into_iter()
            .find(|known| *known as u8 == kind)?;
        let (lengths, pickle, mut rest) = if kind == Kind::BuffersFirst {
            split_buffers_first(rest)
        } else {
            split_lengths_first(rest)
        }?;

        let mut buffers = Vec::with_capacity(lengths.len() / 8);
        for length in lengths.as_chunks::<8>().0 {
            let length = u64::from_le_bytes(*length);
            let (buffer, others) = rest.split_at_checked((length & !READ_ONLY) as usize)?;
            buffers.push(StoredBuffer {
                bytes: buffer,
                is_read_only: length & READ_ONLY != 0,
            });
            rest = others;
        }

        rest.is_empty().then_some(Self { kind, pickle, buffers })
    }

    fn objects<'py>(&self, py: Python<'py>) -> PyResult<Vec<Bound<'py, PyAny>>> {
        let object = |buffer: &StoredBuffer<'_>| match buffer.is_read_only {
            true => bytes_object(py, buffer.bytes).ok_or_else(no_memory),
            false => byte_array(py, buffer.bytes),
        };
        self.buffers.iter().map(object).collect()
    }
}

/// Lengths, pickle and buffers in the order in which `Kind::Value` and `Kind::View` have them.
fn split_lengths_first(rest: &[u8]) -> Option<(&[u8], &[u8], &[u8])> {
    let (count, rest) = rest.split_first_chunk::<4>()?;
    let (pickle_len, rest) = rest.split_first_chunk::<8>()?;
    let (lengths, rest) = rest.split_at_checked(8usize.checked_mul(u32::from_le_bytes(*count) as usize)?)?;
    let (pickle, rest) = rest.split_at_checked(usize::try_from(u64::from_le_bytes(*pickle_len)).ok()?)?;
    Some((lengths, pickle, rest))
}

/// Lengths, pickle and buffers in the order of `Kind::BuffersFirst`.
fn split_buffers_first(rest: &[u8]) -> Option<(&[u8], &[u8], &[u8])> {
    let (rest, pickle_len) = rest.split_last_chunk::<8>()?;
    let (rest, count) = rest.split_last_chunk::<4>()?;
    let before = |rest: &[u8], len: usize| rest.len().checked_sub(len);
    let lengths_at = before(rest, 8usize.checked_mul(u32::from_le_bytes(*count) as usize)?)?;
    let (rest, lengths) = rest.split_at(lengths_at);
    let pickle_at = before(rest, usize::try_from(u64::from_le_bytes(*pickle_len)).ok()?)?;
    let (rest, pickle) = rest.split_at(pickle_at);
    Some((lengths, pickle, rest))
}

/// The value of a tagged body. `load` reads a pickle with these out-of-band buffers.
///
/// # Errors
/// A `ValueError` when the bytes are broken, and what `load` raises.
pub(crate) fn read<'py>(
    py: Python<'py>,
    stored: &[u8],
    load: impl FnOnce(&[u8], Vec<Bound<'py, PyAny>>) -> PyResult<Bound<'py, PyAny>>,
) -> PyResult<Bound<'py, PyAny>> {
    let corrupt = || PyValueError::new_err("its bytes are corrupt");
    let parts = Parts::parse(stored).ok_or_else(corrupt)?;
    let mut objects = parts.objects(py)?;
    if parts.kind != Kind::View {
        return load(parts.pickle, objects);
    }

    let layout = plain::decode(py, parts.pickle, &[])?.and_then(|layout| layout.cast_into_exact::<PyTuple>().ok());
    let view = PyMemoryView::from(&objects.pop().ok_or_else(corrupt)?)?;
    view.run_method("cast", layout.ok_or_else(corrupt)?)
}

/// A value's bytes, exposed as a read-only buffer. They do not change, and stay alive while that buffer is held.
#[pyclass(frozen)]
pub(crate) struct ValueBuffer(pub(crate) OwnedValue);

#[pymethods]
impl ValueBuffer {
    #[expect(unsafe_code, reason = "Python's buffers")]
    unsafe fn __getbuffer__(slf: Bound<'_, Self>, view: *mut ffi::Py_buffer, flags: c_int) -> PyResult<()> {
        let bytes = slf.get().0.value().bytes();
        // Safety: Python gives a view to be filled. It takes a reference of this object, whose bytes stay where they are, and is
        // refused when it wants to write.
        let filled = unsafe {
            let start = bytes.as_ptr().cast_mut().cast::<c_void>();
            ffi::PyBuffer_FillInfo(view, slf.as_ptr(), start, bytes.len() as ffi::Py_ssize_t, 1, flags)
        };

        if filled == 0 {
            Ok(())
        } else {
            Err(PyErr::fetch(slf.py()))
        }
    }
}
