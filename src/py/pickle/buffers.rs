//! Pickles values with out-of-band buffers (protocol 5, PEP 574), such as those of numpy arrays. It also pickles `memoryview`,
//! which pickle itself refuses.
//!
//! ```text
//!   put   value -> pickler -> [ pickle ]  and buffers of 16 KiB and more, copied when the pickler meets them
//!                     stored: [ tag | kind | buffer | buffer .. | pickle | lengths ]
//!   get   each buffer is copied once, from the node's memory into one of its own -> pickle.loads(.., buffers)
//! ```
//!
//! Invariant: memory that the pickler passes by reference, as a buffer or as a piece of the pickle, is copied before any other
//! code runs, because it may change before pickling ends. The stored bytes start with a byte that no pickle starts with exactly
//! when there are out-of-band buffers. A decoded value owns its memory, which is writable if the original was. Bytes that were
//! not written here are an error.

use crate::runtime::native::serializing;
use dcc_core::system::lock::Mutex;
use dcc_core::system::stripes::{FREE_THREADED, Padded, STRIPES, Striped};
use pyo3::buffer::{PyBuffer, PyUntypedBuffer};
use pyo3::exceptions::{PyBufferError, PyValueError};
use pyo3::prelude::*;
use pyo3::sync::critical_section::with_critical_section;
use pyo3::types::{PyBytes, PyList, PyMemoryView, PyString, PyTuple};
use pyo3::{IntoPyObjectExt, ffi};

use super::byte_arrays::ByteArrayCopies;
use super::objects::{LARGE_BYTES, list_object, no_memory, tuple_object};
use crate::errors::raise;
use crate::runtime::unwinding::{Run, call};
use dcc_core::system::out_of_memory;
use dcc_model::error::Need;

/// The first byte of a pickle with out-of-band buffers. No pickle begins with it.
pub(super) const TAG: u8 = 0;
pub(super) const READ_ONLY: u64 = 1 << 63;

/// Picklers that are kept for the next value: as many as threads are likely to be pickling at once.
const IDLE_PICKLERS_MAX: usize = 4;
/// A pickler that wrote more than this is not kept: its memo has grown, and is cleared as a whole.
const REUSE_BYTES_MAX: usize = 16 * 1024;

/// The kind of value that a tagged body holds.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// A value with out-of-band buffers. Their lengths and the pickle come first.
    Value = 0,
    /// Format and shape of a `memoryview`, in the same order as `Value`.
    View = 1,
    /// A value with out-of-band buffers. They come first, because they are copied before the pickle is complete.
    BuffersFirst = 2,
}

/// The size of the trailer that separates the buffers from the pickle: the number of buffers, and the pickle's length.
const COUNTS_BYTES: usize = 4 + 8;

/// The result of pickling.
pub(crate) enum Pickled<'py> {
    Pickle(Bound<'py, PyBytes>),
    /// A pickle of several pieces, or a tagged body with buffers.
    Joined(Vec<u8>),
}

impl Pickled<'_> {
    #[inline]
    fn bytes(&self) -> &[u8] {
        match self {
            Self::Pickle(bytes) => bytes.as_bytes(),
            Self::Joined(bytes) => bytes,
        }
    }
}

/// Pickles a value, with its large buffers out of band.
///
/// # Errors
/// What pickle raises.
#[inline]
pub(crate) fn pickle<'py>(value: &Bound<'py, PyAny>) -> PyResult<Pickled<'py>> {
    if let Ok(view) = value.cast_exact::<PyMemoryView>() {
        return pickle_view(view);
    }

    let pickler = Pickler::acquire(value.py())?;
    let (pickled, buffers) = pickler.dump(value)?;
    let pickle = pickled.bytes();
    pickler.release(pickle.len());

    if buffers.lengths.is_empty() {
        Ok(pickled)
    } else {
        buffers.join(pickle).map(Pickled::Joined)
    }
}

/// A reusable pickler. Creating one takes longer than pickling a small dict.
struct Pickler {
    dump: Py<PyAny>,
    clear_memo: Py<PyAny>,
    /// What it wrote, in pieces.
    written: Py<PyList>,
    buffer_callback: Py<BufferCallback>,
    /// Only without a GIL.
    copies: Option<Py<ByteArrayCopies>>,
}

/// Idle picklers. The locks are only tried, so a fork need not take them.
static PICKLERS: Striped<Mutex<Vec<Pickler>>> = Striped([const { Padded::new(Mutex::new(Vec::new())) }; STRIPES]);

/// Copies of the out-of-band buffers, each made when the pickler reached it.
#[derive(Default)]
struct CollectedBuffers {
    /// The tagged body so far.
    bytes: Vec<u8>,
    lengths: Vec<u64>,
}

impl CollectedBuffers {
    fn push(&mut self, memory: ContiguousBuffer<'_>) -> PyResult<()> {
        if self.lengths.is_empty() {
            self.bytes.clear();
            self.bytes.extend_from_slice(&[TAG, Kind::BuffersFirst as u8]);
        }
        memory.append_to(&mut self.bytes)?;
        self.lengths.push(memory.stored_length());
        Ok(())
    }

    fn join(mut self, pickle: &[u8]) -> PyResult<Vec<u8>> {
        let additional = pickle.len() + 8 * self.lengths.len() + COUNTS_BYTES;
        // This is the last part, so do not double the capacity.
        self.bytes.try_reserve_exact(additional).map_err(|_| no_memory())?;
        self.bytes.extend_from_slice(pickle);
        for length in &self.lengths {
            self.bytes.extend_from_slice(&length.to_le_bytes());
        }

        self.bytes.extend_from_slice(&(self.lengths.len() as u32).to_le_bytes());
        self.bytes.extend_from_slice(&(pickle.len() as u64).to_le_bytes());
        Ok(self.bytes)
    }
}

/// The pickler's `buffer_callback`: copies the large buffers.
#[pyclass(frozen)]
struct BufferCallback(Mutex<CollectedBuffers>);

#[pymethods]
impl BufferCallback {
    /// True has pickle copy the buffer into the pickle.
    fn __call__(&self, buffer: &Bound<'_, PyAny>) -> PyResult<bool> {
        let raw = match buffer.run_method("raw", ()) {
            Ok(raw) => raw,
            // Pickle itself rejects a buffer that is not contiguous, with a clear message.
            Err(error) if error.is_instance_of::<PyBufferError>(buffer.py()) => return Ok(true),
            Err(error) => return Err(error),
        };
        let bytes = PyBuffer::<u8>::get(&raw)?;
        if bytes.len_bytes() < LARGE_BYTES {
            return Ok(true);
        }

        let memory = ContiguousBuffer::new(&bytes)?;
        with_owner_locked(&raw, || self.0.lock().push(memory))?;
        Ok(false)
    }
}

/// A copy of mutable data that the pickler wrote. It is not allocated by the C library, which would retain large blocks.
#[pyclass(frozen)]
struct Piece(Vec<u8>);

impl Piece {
    /// A copy, or null with an exception set.
    ///
    /// # Safety
    /// `object` must point to a live object, and the thread must hold the GIL.
    #[expect(unsafe_code, reason = "called from a C callback")]
    unsafe fn copy_of(object: *mut ffi::PyObject) -> *mut ffi::PyObject {
        // Safety: the caller guarantees it.
        let (py, object) = unsafe {
            let py = Python::assume_attached();
            (py, Bound::from_borrowed_ptr(py, object))
        };

        let mut bytes = Vec::new();
        match append(&mut bytes, &object).and_then(|()| Bound::new(py, Self(bytes))) {
            Ok(piece) => piece.into_ptr(),
            Err(error) => {
                error.restore(py);
                std::ptr::null_mut()
            }
        }
    }
}

/// Joins the pieces that a pickler wrote.
fn joined(written: &Bound<'_, PyList>) -> PyResult<Vec<u8>> {
    fn bytes_of<'a>(piece: &'a Bound<'_, PyAny>) -> PyResult<&'a [u8]> {
        match piece.cast_exact::<PyBytes>() {
            Ok(bytes) => Ok(bytes.as_bytes()),
            Err(_) => Ok(&piece.cast_exact::<Piece>()?.get().0),
        }
    }

    let pieces: Vec<_> = written.iter().collect();
    let pieces = pieces.iter().map(bytes_of).collect::<PyResult<Vec<&[u8]>>>()?;
    out_of_memory::concat(Need::Value, &pieces).map_err(raise)
}

/// The `write` method of the pickler's file, bound to a list. Pickle passes long data by reference, so a `bytearray` or other
/// mutable object is copied here, before the pickler runs any user code.
///
/// # Safety
/// Called by Python with a list and any object.
#[expect(
    unsafe_code,
    reason = "a small value is pickled a few percent faster than with a pymethod"
)]
unsafe extern "C" fn write(list: *mut ffi::PyObject, piece: *mut ffi::PyObject) -> *mut ffi::PyObject {
    // Safety: Python calls with its state attached, and with references that it holds meanwhile; `PyList_Append` takes a
    // reference of its own. Null is returned only where an exception was set.
    unsafe {
        let appended = if ffi::PyBytes_CheckExact(piece) != 0 {
            ffi::PyList_Append(list, piece)
        } else {
            let copy = Piece::copy_of(piece);
            if copy.is_null() {
                return copy;
            }
            let appended = ffi::PyList_Append(list, copy);
            ffi::Py_DECREF(copy);
            appended
        };
        if appended < 0 {
            return std::ptr::null_mut();
        }

        let none = ffi::Py_None();
        ffi::Py_INCREF(none);
        none
    }
}

/// How Python finds [`write`].
struct MethodDefinition(ffi::PyMethodDef);

// Safety: its pointers are to constants of this library, and nothing writes to it.
#[expect(unsafe_code, reason = "pointers to constants")]
unsafe impl Sync for MethodDefinition {}

static WRITE: MethodDefinition = MethodDefinition(ffi::PyMethodDef {
    ml_name: c"write".as_ptr(),
    ml_meth: ffi::PyMethodDefPointer { PyCFunction: write },
    ml_flags: ffi::METH_O,
    ml_doc: std::ptr::null(),
});

impl Pickler {
    /// Takes an idle pickler. Pickling may run code that pickles, which then takes another.
    #[inline]
    fn acquire(py: Python<'_>) -> PyResult<Self> {
        match PICKLERS.try_lock().and_then(|mut idle| idle.pop()) {
            Some(pickler) => Ok(pickler),
            None => Self::new(py),
        }
    }

    /// This runs after each failed value, so also when memory has run out. pyo3's conversions would then panic.
    #[cold]
    fn new(py: Python<'_>) -> PyResult<Self> {
        let name = |name: &str| PyString::from_bytes(py, name.as_bytes());
        let written = list_object(py).ok_or_else(no_memory)?;
        let buffer_callback = Bound::new(py, BufferCallback(Mutex::default()))?;

        // Safety: the definition is constant and lives for ever, though Python asks for a pointer that could be written
        // through; the function takes over no reference, and the answer is a new one or null with an exception set.
        #[expect(unsafe_code, reason = "creates a built-in function from a C callback")]
        let write = unsafe {
            let function =
                ffi::PyCFunction_NewEx((&raw const WRITE.0).cast_mut(), written.as_ptr(), std::ptr::null_mut());
            Bound::from_owned_ptr_or_err(py, function)?
        };

        let file = py.import(name("types")?)?.run_method("SimpleNamespace", ())?;
        file.setattr(name("write")?, write)?;
        let protocol = 5.into_bound_py_any(py)?;
        let fix_imports = true.into_bound_py_any(py)?;
        let arguments = [&file, &protocol, &fix_imports, buffer_callback.as_any()];
        let arguments = tuple_object(py, arguments.into_iter()).ok_or_else(no_memory)?;
        let pickler = py
            .import(name("pickle")?)?
            .run_method("Pickler", arguments.cast_into::<PyTuple>()?)?;
        let copies = FREE_THREADED
            .then(|| Py::new(py, ByteArrayCopies::default()))
            .transpose()?;
        if let Some(copies) = &copies {
            let hook = name("persistent_id")?;
            pickler.setattr(&hook, copies.getattr(py, &hook)?)?;
        }

        Ok(Self {
            copies,
            dump: pickler.getattr(name("dump")?)?.unbind(),
            clear_memo: pickler.getattr(name("clear_memo")?)?.unbind(),
            written: written.unbind(),
            buffer_callback: buffer_callback.unbind(),
        })
    }

    /// The pickle and its out-of-band buffers. After an error, this pickler must not be used again.
    #[inline]
    fn dump<'py>(&self, value: &Bound<'py, PyAny>) -> PyResult<(Pickled<'py>, CollectedBuffers)> {
        let py = value.py();
        serializing(py, || call(self.dump.bind(py), Some(value)))?;
        call(self.clear_memo.bind(py), None)?;
        let written = self.written.bind(py);
        let mut pickle = match written.len() {
            1 => Pickled::Pickle(written.get_item(0)?.cast_into()?),
            _ => Pickled::Joined(joined(written)?),
        };

        written.del_slice(0, usize::MAX)?;
        if FREE_THREADED
            && let Some(copies) = &self.copies
            && let Some(ordinary) = copies.get().finish(pickle.bytes())?
        {
            pickle = Pickled::Joined(ordinary);
        }

        let buffers = std::mem::take(&mut *self.buffer_callback.get().0.lock());
        Ok((pickle, buffers))
    }

    #[inline]
    fn release(self, written_bytes: usize) {
        if written_bytes <= REUSE_BYTES_MAX
            && let Some(mut idle) = PICKLERS.try_lock()
            && idle.len() < IDLE_PICKLERS_MAX
        {
            idle.push(self);
        }
    }
}

/// A contiguous buffer. The borrow keeps its memory from being freed or resized.
#[derive(Clone, Copy)]
struct ContiguousBuffer<'a> {
    buffer: &'a PyUntypedBuffer,
    read_only: bool,
}

impl<'a> ContiguousBuffer<'a> {
    /// Fails with `BufferError` unless the buffer is contiguous.
    fn new(buffer: &'a PyUntypedBuffer) -> PyResult<Self> {
        if !buffer.is_c_contiguous() {
            return Err(PyBufferError::new_err("a buffer that is not contiguous"));
        }
        let read_only = buffer.readonly();
        Ok(Self { buffer, read_only })
    }

    fn stored_length(self) -> u64 {
        let flag = if self.read_only { READ_ONLY } else { 0 };
        self.buffer.len_bytes() as u64 | flag
    }

    /// Copies it. The caller holds the GIL or the lock of its owner, so that no Python code changes it meanwhile.
    fn append_to(self, bytes: &mut Vec<u8>) -> PyResult<()> {
        let start = self.buffer.buf_ptr().cast::<u8>();
        let len = self.buffer.len_bytes();
        reserve(bytes, len)?;

        // Safety: the buffer is contiguous and held, so that its memory stays; the room was reserved, and fresh memory overlaps
        // nothing. If another thread writes into the buffer with neither, as numpy does, the copy has some of both states, as
        // every copy of a buffer.
        #[expect(unsafe_code, reason = "memory that others may write to is not a slice")]
        unsafe {
            std::ptr::copy_nonoverlapping(start, bytes.as_mut_ptr().add(bytes.len()), len);
            bytes.set_len(bytes.len() + len);
        }
        Ok(())
    }
}

/// Runs `copy` under the lock of the object that owns a buffer's memory. Without a GIL, a bytearray changes under that lock.
fn with_owner_locked<T>(buffer: &Bound<'_, PyAny>, copy: impl FnOnce() -> PyResult<T>) -> PyResult<T> {
    if FREE_THREADED && buffer.is_exact_instance_of::<PyMemoryView>() {
        return with_owner_locked(&buffer.getattr("obj")?, copy);
    }
    with_critical_section(buffer, copy)
}

fn reserve(bytes: &mut Vec<u8>, additional: usize) -> PyResult<()> {
    bytes.try_reserve(additional).map_err(|_| no_memory())
}

/// Copies all of an object's buffer to the end of `bytes`. While it is copied the object can be neither resized nor freed.
///
/// # Errors
/// `BufferError` if the object has no contiguous buffer; `MemoryError`.
pub(crate) fn append(bytes: &mut Vec<u8>, object: &Bound<'_, PyAny>) -> PyResult<()> {
    with_owner_locked(object, || {
        let buffer = PyUntypedBuffer::get(object)?;
        ContiguousBuffer::new(&buffer)?.append_to(bytes)
    })
}

/// The tagged body of a view.
fn join_view(pickle: &[u8], memory: ContiguousBuffer<'_>) -> PyResult<Vec<u8>> {
    let mut bytes = Vec::new();
    reserve(&mut bytes, 22 + pickle.len() + memory.buffer.len_bytes())?;
    bytes.extend_from_slice(&[TAG, Kind::View as u8]);
    bytes.extend_from_slice(&1_u32.to_le_bytes());
    bytes.extend_from_slice(&(pickle.len() as u64).to_le_bytes());
    bytes.extend_from_slice(&memory.stored_length().to_le_bytes());
    bytes.extend_from_slice(pickle);
    memory.append_to(&mut bytes)?;
    Ok(bytes)
}

/// The format, shape and contents of a view, always in C order.
fn pickle_view<'py>(view: &Bound<'py, PyMemoryView>) -> PyResult<Pickled<'py>> {
    let py = view.py();
    let format = view.getattr("format")?;
    let shape = view.getattr("shape")?;
    let buffer = PyUntypedBuffer::get(view)?;

    // A format that `cast` refuses cannot be restored: one with several fields, or with another byte order.
    let sample = PyMemoryView::from(&PyBytes::new(py, &vec![0; buffer.item_size()]))?;
    sample.run_method("cast", (&format,))?;

    if buffer.len_bytes() == 0 && buffer.dimensions() != 1 {
        return Err(PyValueError::new_err(
            "a memoryview of several dimensions, one of which is 0",
        ));
    }

    let layout = if buffer.dimensions() == 1 {
        (format,).into_pyobject(py)?
    } else {
        (format, shape).into_pyobject(py)?
    };
    let Pickled::Pickle(layout) = pickle(layout.as_any())? else {
        return Err(PyValueError::new_err("a memoryview of too many dimensions"));
    };

    if buffer.is_c_contiguous() {
        let memory = ContiguousBuffer::new(&buffer)?;
        return with_owner_locked(view, || join_view(layout.as_bytes(), memory)).map(Pickled::Joined);
    }

    let copy = view.run_method("tobytes", ())?;
    let copied_buffer = PyUntypedBuffer::get(&copy)?;
    let mut memory = ContiguousBuffer::new(&copied_buffer)?;
    memory.read_only = buffer.readonly();
    join_view(layout.as_bytes(), memory).map(Pickled::Joined)
}
