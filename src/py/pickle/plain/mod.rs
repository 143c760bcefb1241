//! Reads pickles of plain data: `dict`, `list`, `push_tuple`, `set` and `frozenset` of `None`, `bool`, `int`, `float`, `str`,
//! `bytes`, `bytearray` and the classes in `classes`, including shared and cyclic references. It creates no unpickler,
//! which takes longer than reading a small value.
//!
//! ```text
//!   opcodes of a pickle  ->  a stack of Python objects, and marks in it  ->  the value
//!      anything but plain data: not here; pickle itself reads it, or the cache refuses it
//! ```
//!
//! Invariant: it returns what `pickle.loads` returns. It imports nothing that the bytes name, calls only the classes in
//! `classes`, returns none of those classes, does not recurse, and allocates nothing for a length or an index that the
//! bytes do not have. Its time is proportional to their length (`budget` limits what a key may cost).

mod atoms;
mod budget;
pub(crate) mod classes;
mod containers;
pub(crate) mod probes;

use dcc_core::system::lock::MutexGuard;
use pyo3::prelude::*;
use pyo3::types::{PyBool, PyBytes, PyDict, PySet, PyTuple};
use smallvec::SmallVec;

use self::atoms::{ReadError, atom_bytes, classify_error, is_flat_dict, long_object, no_memory, text_with_surrogates};
use self::budget::KeyBudget;
use super::key_strings::{self, KeyStrings};
use super::objects::{
    byte_array, bytes_object, dict_object, float_object, int_object, list_object, parse_long, small_int, text_object,
};
use super::opcodes as op;
use crate::errors;

/// The stack's inline capacity: enough for a dict of ten items.
const STACK_INLINE: usize = 24;

/// This reader is faster than pickle up to this length, and for dicts of any length.
const FASTER_BYTES_MAX: usize = 1024;

/// Whether this is likely to be plain, and read faster than by pickle.
#[inline]
pub(crate) fn is_faster_than_pickle(pickle: &[u8]) -> bool {
    match pickle.strip_prefix(&op::PROTO_5).unwrap_or(pickle) {
        // A dict; a bytearray, which pickle would copy from a copy.
        [op::EMPTY_DICT | op::BYTEARRAY8, ..] => true,
        // Most often the name of a class.
        [op::SHORT_BINUNICODE, ..] => false,
        _ => pickle.len() <= FASTER_BYTES_MAX,
    }
}

/// Reads a plain value: `None` when it is not one, which is no error.
///
/// # Errors
/// `MemoryError`.
pub(crate) fn decode<'py>(py: Python<'py>, pickle: &[u8]) -> PyResult<Option<Bound<'py, PyAny>>> {
    // A memo of each string and container costs more than a second pass over the few values with shared references.
    match Reader::new(py, pickle, &[], false).read() {
        Err(ReadError::NeedsMemo) => decode_with_buffers(py, pickle, &[]),
        read => into_optional(read),
    }
}

fn into_optional<T>(read: Result<T, ReadError>) -> PyResult<Option<T>> {
    match read {
        Ok(value) => Ok(Some(value)),
        Err(ReadError::NeedsMemo | ReadError::NotPlain) => Ok(None),
        Err(ReadError::OutOfMemory(error)) => Err(error),
    }
}

/// Like `decode`, for a pickle with these out-of-band buffers: `bytearray`s, and `push_bytes` for the read-only ones.
pub(crate) fn decode_with_buffers<'py>(
    py: Python<'py>,
    pickle: &[u8],
    buffers: &[Bound<'py, PyAny>],
) -> PyResult<Option<Bound<'py, PyAny>>> {
    into_optional(Reader::new(py, pickle, buffers, true).read())
}

/// Why these bytes are not plain data: what they would import, if that is why.
pub(crate) fn rejection_reason(py: Python<'_>, pickle: &[u8]) -> String {
    let mut reader = Reader::new(py, pickle, &[], true);
    let _ = reader.run();
    match reader.forbidden_class {
        Some(name) => format!("it would import {}", errors::printable(&name)),
        None => {
            let index = pickle.len() - reader.rest.len();
            format!(
                "it is corrupt, or not a pickle of plain data, at byte {index} of {}",
                pickle.len()
            )
        }
    }
}

/// A mark in the stack.
#[derive(Clone, Copy)]
struct Mark {
    start: usize,
    /// Keys and values alternate above it.
    in_dict: bool,
}

struct Reader<'py, 'b> {
    py: Python<'py>,
    rest: &'b [u8],
    stack: SmallVec<[Bound<'py, PyAny>; STACK_INLINE]>,
    marks: SmallVec<[Mark; 8]>,
    /// The memoized objects. `None` in the first pass, which keeps no memo.
    memo: Option<Vec<Bound<'py, PyAny>>>,
    /// The remaining out-of-band buffers.
    buffers: &'b [Bound<'py, PyAny>],
    keys: Option<MutexGuard<'static, KeyStrings>>,
    /// What hashing and comparing keys may still cost.
    budget: KeyBudget<'py>,
    /// The pickle has named a class, which may be called but must not become part of the value.
    has_class: bool,
    /// The name that stopped the read, because it is not a plain class.
    forbidden_class: Option<String>,
}

impl<'py, 'b> Reader<'py, 'b> {
    fn new(py: Python<'py>, pickle: &'b [u8], buffers: &'b [Bound<'py, PyAny>], keeps_memo: bool) -> Self {
        let buffer_bytes: usize = buffers.iter().map(|buffer| buffer.len().unwrap_or(0)).sum();
        Self {
            py,
            rest: pickle,
            stack: SmallVec::new(),
            marks: SmallVec::new(),
            memo: keeps_memo.then(Vec::new),
            buffers,
            keys: key_strings::table(),
            budget: KeyBudget::new(pickle.len() + buffer_bytes),
            has_class: false,
            forbidden_class: None,
        }
    }

    fn read(mut self) -> Result<Bound<'py, PyAny>, ReadError> {
        self.run()
    }

    fn run(&mut self) -> Result<Bound<'py, PyAny>, ReadError> {
        loop {
            let opcode = self.read_byte()?;
            if opcode == op::STOP {
                self.check_values(self.stack.len().saturating_sub(1))?;
                let value = self.stack.pop().ok_or(ReadError::NotPlain)?;
                return if self.stack.is_empty() && self.marks.is_empty() {
                    Ok(value)
                } else {
                    Err(ReadError::NotPlain)
                };
            }
            self.step(opcode)?;
        }
    }

    #[inline]
    fn step(&mut self, opcode: u8) -> Result<(), ReadError> {
        let py = self.py;
        match opcode {
            op::SHORT_BINUNICODE => {
                let length = usize::from(self.read_byte()?);
                self.push_short_text(length)?;
            }
            op::MEMOIZE => {
                let top = self.start_of_top(1)?;
                if let Some(memo) = &mut self.memo {
                    memo.push(self.stack[top].clone());
                }
            }
            op::BININT1 => self.push_small_int(opcode, 1)?,
            op::BININT2 => self.push_small_int(opcode, 2)?,
            op::BININT => self.push_small_int(opcode, 4)?,
            op::NONE => self.stack.push(py.None().into_bound(py)),
            op::NEWTRUE | op::NEWFALSE => self
                .stack
                .push(PyBool::new(py, opcode == op::NEWTRUE).to_owned().into_any()),
            op::BINFLOAT => {
                let bits = self.take(8)?.try_into().map_err(|_| ReadError::NotPlain)?;
                self.stack
                    .push(float_object(py, f64::from_be_bytes(bits)).ok_or_else(no_memory)?);
            }
            op::MARK => self.push_mark()?,
            op::EMPTY_DICT => self.stack.push(dict_object(py).ok_or_else(no_memory)?),
            op::EMPTY_LIST => self.stack.push(list_object(py).ok_or_else(no_memory)?),
            op::EMPTY_TUPLE => self.stack.push(PyTuple::empty(py).into_any()),
            op::SETITEM => {
                let start = self.start_of_top(2)?;
                self.set_items(start)?;
            }
            op::SETITEMS => {
                let start = self.pop_mark()?;
                self.set_items(start)?;
            }
            op::APPEND => {
                let start = self.start_of_top(1)?;
                self.append(start)?;
            }
            op::APPENDS => {
                let start = self.pop_mark()?;
                self.append(start)?;
            }
            op::TUPLE1..=op::TUPLE3 => {
                let start = self.start_of_top(usize::from(opcode - op::TUPLE1 + 1))?;
                self.push_tuple(start)?;
            }
            op::TUPLE => {
                let start = self.pop_mark()?;
                self.push_tuple(start)?;
            }
            _ => self.step_rare_opcode(opcode)?,
        }
        Ok(())
    }

    /// Pushes a mark, unless the items of a flat dict follow, which are read at once.
    #[inline(always)]
    fn push_mark(&mut self) -> Result<(), ReadError> {
        let above_fence = self.stack.len() > self.fence();
        let dict = self.stack.last().and_then(|below| below.cast_exact::<PyDict>().ok());
        let in_dict = dict.is_some() && above_fence;
        if let Some(dict) = dict.filter(|_| above_fence).cloned()
            && self.read_flat_dict(&dict)?
        {
            return Ok(());
        }

        let start = self.stack.len();
        self.marks.push(Mark { start, in_dict });
        Ok(())
    }

    /// Reads the items of a dict without the stack, if all keys are short strings and all values are atoms. Otherwise
    /// it reads nothing and returns false.
    #[inline]
    fn read_flat_dict(&mut self, dict: &Bound<'py, PyDict>) -> Result<bool, ReadError> {
        if self.budget.counts_probes() || !is_flat_dict(self.rest) {
            return Ok(false);
        }

        while let [op::SHORT_BINUNICODE, length, rest @ ..] = self.rest
            && let Some((text, [op::MEMOIZE, opcode, rest @ ..])) = rest.split_at_checked(usize::from(*length))
            && let Some(bytes) = atom_bytes(*opcode, rest)
        {
            let key = match &mut self.keys {
                Some(keys) => keys.get(self.py, text),
                None => text_object(self.py, text),
            };
            let key = key.map_or_else(|| text_with_surrogates(self.py, text), Ok)?;
            let (atom, rest) = rest.split_at(bytes);
            let value = self.atom(*opcode, atom)?;
            dict.set_item(&key, &value).map_err(classify_error)?;
            self.rest = rest;

            if let Some(memo) = &mut self.memo {
                memo.push(key);
                if matches!(*opcode, op::SHORT_BINUNICODE | op::SHORT_BINBYTES) {
                    memo.push(value);
                }
            }
        }

        // Skip the closing `SETITEMS`.
        self.take(1)?;
        Ok(true)
    }

    /// An atom of `is_flat_dict`.
    #[inline]
    fn atom(&self, opcode: u8, bytes: &'b [u8]) -> Result<Bound<'py, PyAny>, ReadError> {
        let py = self.py;
        Ok(match (opcode, bytes) {
            (op::SHORT_BINUNICODE, [_, text @ .., _]) => {
                text_object(py, text).map_or_else(|| text_with_surrogates(py, text), Ok)?
            }
            (op::SHORT_BINBYTES, [_, text @ .., _]) => bytes_object(py, text).ok_or_else(no_memory)?,
            (op::BINFLOAT, bits) => {
                let bits = bits.try_into().map_err(|_| ReadError::NotPlain)?;
                float_object(py, f64::from_be_bytes(bits)).ok_or_else(no_memory)?
            }
            (op::NONE, _) => py.None().into_bound(py),
            (op::NEWTRUE | op::NEWFALSE, _) => PyBool::new(py, opcode == op::NEWTRUE).to_owned().into_any(),
            (_, int) => int_object(py, small_int(opcode, int).ok_or(ReadError::NotPlain)?).ok_or_else(no_memory)?,
        })
    }

    fn step_rare_opcode(&mut self, opcode: u8) -> Result<(), ReadError> {
        let py = self.py;
        match opcode {
            op::BINUNICODE | op::BINUNICODE8 => {
                let length = self.read_uint(if opcode == op::BINUNICODE { 4 } else { 8 })?;
                self.push_text(length)?;
            }
            op::SHORT_BINBYTES => self.push_bytes(1)?,
            op::BINBYTES => self.push_bytes(4)?,
            op::BINBYTES8 => self.push_bytes(8)?,
            op::BYTEARRAY8 => {
                let length = self.read_uint(8)?;
                let bytes = self.take(length)?;
                self.stack.push(byte_array(py, bytes).map_err(classify_error)?);
            }
            op::LONG1 => self.push_long(1)?,
            op::LONG4 => self.push_long(4)?,
            op::BINGET | op::LONG_BINGET => {
                let index = self.read_uint(if opcode == op::BINGET { 1 } else { 4 })?;
                let memo = self.memo.as_ref().ok_or(ReadError::NeedsMemo)?;
                self.stack.push(memo.get(index).ok_or(ReadError::NotPlain)?.clone());
            }
            op::BINPUT => self.put_in_memo(1)?,
            op::LONG_BINPUT => self.put_in_memo(4)?,
            op::POP if self.start_of_top(1).is_ok() => drop(self.stack.pop()),
            op::POP | op::POP_MARK => {
                let start = self.pop_mark()?;
                self.stack.truncate(start);
            }
            op::DUP => {
                self.memo.as_ref().ok_or(ReadError::NeedsMemo)?;
                let index = self.start_of_top(1)?;
                self.stack.push(self.stack[index].clone());
            }
            op::EMPTY_SET => self.stack.push(PySet::empty(py).map_err(classify_error)?.into_any()),
            op::ADDITEMS => self.fill_set()?,
            op::FROZENSET => self.push_frozenset()?,
            op::STACK_GLOBAL => self.push_named_class()?,
            op::GLOBAL => {
                let module = self.read_line()?;
                let name = self.read_line()?;
                self.push_class(module, name)?;
            }
            op::REDUCE => self.call_class()?,
            op::NEXT_BUFFER => self.next_buffer()?,
            op::READONLY_BUFFER if self.stack[self.start_of_top(1)?].is_exact_instance_of::<PyBytes>() => {}
            op::PROTO if self.read_byte()? <= 5 => {}
            op::FRAME if self.read_uint(8)? <= self.rest.len() => {}
            _ => return Err(ReadError::NotPlain),
        }
        Ok(())
    }

    /// Pushes a short string. A dict key is interned.
    #[inline]
    fn push_short_text(&mut self, length: usize) -> Result<(), ReadError> {
        let text = self.take(length)?;
        let is_key = match self.marks.last() {
            Some(mark) if mark.in_dict => (self.stack.len() - mark.start).is_multiple_of(2),
            _ => self.stack.last().is_some_and(Bound::is_exact_instance_of::<PyDict>),
        };

        let object = match &mut self.keys {
            Some(keys) if is_key => keys.get(self.py, text),
            _ => text_object(self.py, text),
        };

        match object {
            Some(object) => self.stack.push(object),
            None => self.stack.push(text_with_surrogates(self.py, text)?),
        }
        Ok(())
    }

    fn push_text(&mut self, length: usize) -> Result<(), ReadError> {
        let text = self.take(length)?;
        self.budget.record_text(length);
        let object = text_object(self.py, text).map_or_else(|| text_with_surrogates(self.py, text), Ok)?;
        self.stack.push(object);
        Ok(())
    }

    fn push_bytes(&mut self, length_bytes: usize) -> Result<(), ReadError> {
        let length = self.read_uint(length_bytes)?;
        let bytes = self.take(length)?;
        self.budget.record_text(length);
        self.stack.push(bytes_object(self.py, bytes).ok_or_else(no_memory)?);
        Ok(())
    }

    fn push_long(&mut self, length_bytes: usize) -> Result<(), ReadError> {
        let length = self.read_uint(length_bytes)?;
        let bytes = self.take(length)?;
        self.budget.record_int(length);

        let int = match parse_long(bytes) {
            Some(int) => int_object(self.py, int).ok_or_else(no_memory)?,
            None => long_object(self.py, bytes).map_err(classify_error)?,
        };
        self.stack.push(int);
        Ok(())
    }

    /// Stores the top of the stack in the memo. Pickle assigns the indexes in order.
    fn put_in_memo(&mut self, number_bytes: usize) -> Result<(), ReadError> {
        let index = self.read_uint(number_bytes)?;
        let top = self.start_of_top(1)?;
        let memo = self.memo.as_mut().ok_or(ReadError::NeedsMemo)?;
        let top = self.stack[top].clone();

        if index == memo.len() {
            memo.push(top);
        } else {
            *memo.get_mut(index).ok_or(ReadError::NotPlain)? = top;
        }
        Ok(())
    }

    fn next_buffer(&mut self) -> Result<(), ReadError> {
        let (buffer, others) = self.buffers.split_first().ok_or(ReadError::NotPlain)?;
        self.buffers = others;
        if let Ok(bytes) = buffer.cast_exact::<PyBytes>() {
            self.budget.record_text(bytes.as_bytes().len());
        }
        self.stack.push(buffer.clone());
        Ok(())
    }

    #[inline]
    fn push_small_int(&mut self, opcode: u8, length: usize) -> Result<(), ReadError> {
        let int = small_int(opcode, self.take(length)?).ok_or(ReadError::NotPlain)?;
        self.stack.push(int_object(self.py, int).ok_or_else(no_memory)?);
        Ok(())
    }

    #[inline]
    fn read_uint(&mut self, length: usize) -> Result<usize, ReadError> {
        let little_endian = self.take(length)?;
        Ok(little_endian
            .iter()
            .rev()
            .fold(0, |sum, &byte| sum << 8 | usize::from(byte)))
    }

    /// Text up to the end of a line.
    fn read_line(&mut self) -> Result<&'b str, ReadError> {
        let end = self
            .rest
            .iter()
            .position(|&byte| byte == b'\n')
            .ok_or(ReadError::NotPlain)?;
        let line = self.take(end)?;
        self.take(1)?;
        std::str::from_utf8(line).map_err(|_| ReadError::NotPlain)
    }

    #[inline]
    fn read_byte(&mut self) -> Result<u8, ReadError> {
        let (&byte, rest) = self.rest.split_first().ok_or(ReadError::NotPlain)?;
        self.rest = rest;
        Ok(byte)
    }

    #[inline]
    fn take(&mut self, length: usize) -> Result<&'b [u8], ReadError> {
        let (fetched, rest) = self.rest.split_at_checked(length).ok_or(ReadError::NotPlain)?;
        self.rest = rest;
        Ok(fetched)
    }
}
