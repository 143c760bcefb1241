//! ```text
//!   opcodes of a pickle  ->  a stack of Python objects, and marks in it  ->  the value
//!      anything but plain data: not here; pickle itself reads it, or the cache refuses it
//! ```
//! Reads pickles of plain data: `dict`, `list`, `tuple`, `set` and `frozenset` of `None`, `bool`, `int`, `float`, `str`,
//! `bytes`, `bytearray` and the classes in `plain_types`, including shared and cyclic references. It creates no unpickler,
//! which takes longer than reading a small value.
//!
//! Invariant: it returns what `pickle.loads` returns. It imports nothing that the bytes name, calls only the classes in
//! `plain_types`, returns none of those classes, does not recurse, and allocates nothing for a length or an index that the
//! bytes do not have. Its time is proportional to their length (`plain_work` limits what a key may cost).

use dcc_core::system::lock::MutexGuard;
use pyo3::prelude::*;
use pyo3::types::{PyBool, PyBytes, PyDict, PySet, PyTuple};
use smallvec::SmallVec;

use super::key_strings::{self, KeyStrings};
use super::objects::{
    PROTO_5, byte_array, bytes_object, dict_object, float_object, int_object, list_object, long, small_int, text_object,
};
use super::plain_atoms::{Stop, are_flat, atom_bytes, drop_error, long_object, no_memory, surrogates};
use super::plain_work::Work;
use crate::errors;

/// Objects for which the stack has room at first: those of a dict of ten.
const STACK: usize = 24;

/// Values are read faster here than by pickle up to this length of their pickle, and dicts of any.
const QUICKER_BYTES_MAX: usize = 1024;

/// Whether this is likely to be plain, and read faster than by pickle.
#[inline]
pub(crate) fn is_quicker(pickle: &[u8]) -> bool {
    match pickle.strip_prefix(&PROTO_5).unwrap_or(pickle) {
        // A dict; a bytearray, which pickle would copy from a copy.
        [b'}' | 0x96, ..] => true,
        // Most often the name of a class.
        [0x8c, ..] => false,
        _ => pickle.len() <= QUICKER_BYTES_MAX,
    }
}

/// Reads a plain value: `None` when it is not one, which is no error.
///
/// # Errors
/// `MemoryError`.
pub(crate) fn decode<'py>(py: Python<'py>, pickle: &[u8]) -> PyResult<Option<Bound<'py, PyAny>>> {
    // Remembering each string and container costs more than reading twice the few values that share.
    match Reader::new(py, pickle, &[], false).read() {
        Err(Stop::Shares) => decode_beside(py, pickle, &[]),
        read => found(read),
    }
}

fn found<T>(read: Result<T, Stop>) -> PyResult<Option<T>> {
    match read {
        Ok(value) => Ok(Some(value)),
        Err(Stop::Shares | Stop::NotPlain) => Ok(None),
        Err(Stop::Memory(error)) => Err(error),
    }
}

/// Like `decode`, for a pickle with these out-of-band buffers: `bytearray`s, and `bytes` for the read-only ones.
pub(crate) fn decode_beside<'py>(
    py: Python<'py>,
    pickle: &[u8],
    buffers: &[Bound<'py, PyAny>],
) -> PyResult<Option<Bound<'py, PyAny>>> {
    found(Reader::new(py, pickle, buffers, true).read())
}

/// Why these bytes are not plain data: what they would import, if that is why.
pub(crate) fn refusal(py: Python<'_>, pickle: &[u8]) -> String {
    let mut reader = Reader::new(py, pickle, &[], true);
    let _ = reader.run();
    match reader.foreign {
        Some(name) => format!("it would import {}", errors::printable(&name)),
        None => {
            let at = pickle.len() - reader.rest.len();
            format!(
                "it is corrupt, or not a pickle of plain data, at byte {at} of {}",
                pickle.len()
            )
        }
    }
}

/// A mark in the stack.
#[derive(Clone, Copy)]
pub(super) struct Mark {
    pub(super) start: usize,
    /// What follows are keys and values in turns.
    pub(super) in_dict: bool,
}

pub(super) struct Reader<'py, 'b> {
    pub(super) py: Python<'py>,
    pub(super) rest: &'b [u8],
    pub(super) stack: SmallVec<[Bound<'py, PyAny>; STACK]>,
    pub(super) marks: SmallVec<[Mark; 8]>,
    /// What was memoized, when it is remembered.
    pub(super) memo: Option<Vec<Bound<'py, PyAny>>>,
    /// Buffers that were not met yet.
    pub(super) beside: &'b [Bound<'py, PyAny>],
    pub(super) keys: Option<MutexGuard<'static, KeyStrings>>,
    /// What hashing and comparing keys may still cost.
    pub(super) work: Work<'py>,
    /// A class was named. It is called, and is no value.
    pub(super) has_class: bool,
    /// What it stopped at: a name that is not in the list of plain classes.
    pub(super) foreign: Option<String>,
}

impl<'py, 'b> Reader<'py, 'b> {
    fn new(py: Python<'py>, pickle: &'b [u8], beside: &'b [Bound<'py, PyAny>], remember: bool) -> Self {
        Self {
            py,
            rest: pickle,
            stack: SmallVec::new(),
            marks: SmallVec::new(),
            memo: remember.then(Vec::new),
            beside,
            keys: key_strings::table(),
            work: Work::new(pickle.len() + beside.iter().map(|buffer| buffer.len().unwrap_or(0)).sum::<usize>()),
            has_class: false,
            foreign: None,
        }
    }

    fn read(mut self) -> Result<Bound<'py, PyAny>, Stop> {
        self.run()
    }

    fn run(&mut self) -> Result<Bound<'py, PyAny>, Stop> {
        loop {
            let opcode = self.byte()?;
            if opcode == b'.' {
                self.check_values(self.stack.len().saturating_sub(1))?;
                let value = self.stack.pop().ok_or(Stop::NotPlain)?;
                return if self.stack.is_empty() && self.marks.is_empty() {
                    Ok(value)
                } else {
                    Err(Stop::NotPlain)
                };
            }
            self.step(opcode)?;
        }
    }

    #[inline]
    fn step(&mut self, opcode: u8) -> Result<(), Stop> {
        let py = self.py;
        match opcode {
            0x8c => {
                let length = usize::from(self.byte()?);
                self.short_text(length)?;
            }
            // MEMOIZE
            0x94 => {
                let top = self.above(1)?;
                if let Some(memo) = &mut self.memo {
                    memo.push(self.stack[top].clone());
                }
            }
            b'K' => self.small(opcode, 1)?,
            b'M' => self.small(opcode, 2)?,
            b'J' => self.small(opcode, 4)?,
            b'N' => self.stack.push(py.None().into_bound(py)),
            0x88 | 0x89 => self.stack.push(PyBool::new(py, opcode == 0x88).to_owned().into_any()),
            b'G' => {
                let bits = self.take(8)?.try_into().map_err(|_| Stop::NotPlain)?;
                self.stack
                    .push(float_object(py, f64::from_be_bytes(bits)).ok_or_else(no_memory)?);
            }
            b'(' => {
                let above_fence = self.stack.len() > self.fence();
                let dict = self.stack.last().and_then(|below| below.cast_exact::<PyDict>().ok());
                let in_dict = dict.is_some() && above_fence;
                if let Some(dict) = dict.filter(|_| above_fence).cloned()
                    && self.fields(&dict)?
                {
                    return Ok(());
                }
                self.marks.push(Mark {
                    start: self.stack.len(),
                    in_dict,
                });
            }
            b'}' => self.stack.push(dict_object(py).ok_or_else(no_memory)?),
            b']' => self.stack.push(list_object(py).ok_or_else(no_memory)?),
            b')' => self.stack.push(PyTuple::empty(py).into_any()),
            // SETITEM, SETITEMS
            b's' => {
                let start = self.above(2)?;
                self.set_items(start)?;
            }
            b'u' => {
                let start = self.mark()?;
                self.set_items(start)?;
            }
            // APPEND, APPENDS
            b'a' => {
                let start = self.above(1)?;
                self.append(start)?;
            }
            b'e' => {
                let start = self.mark()?;
                self.append(start)?;
            }
            // TUPLE1, TUPLE2, TUPLE3, TUPLE
            0x85..=0x87 => {
                let start = self.above(usize::from(opcode - 0x84))?;
                self.tuple(start)?;
            }
            b't' => {
                let start = self.mark()?;
                self.tuple(start)?;
            }
            _ => self.step_seldom(opcode)?,
        }
        Ok(())
    }

    /// The fields of a dict, if all are short texts that lead to atoms: they need no place in the stack. False when they are
    /// not, and nothing was read.
    #[inline]
    fn fields(&mut self, dict: &Bound<'py, PyDict>) -> Result<bool, Stop> {
        if self.work.has_slots() || !are_flat(self.rest) {
            return Ok(false);
        }
        while let [0x8c, length, rest @ ..] = self.rest
            && let Some((text, [0x94, opcode, rest @ ..])) = rest.split_at_checked(usize::from(*length))
            && let Some(bytes) = atom_bytes(*opcode, rest)
        {
            let key = match &mut self.keys {
                Some(keys) => keys.get(self.py, text),
                None => text_object(self.py, text),
            };
            let key = key.map_or_else(|| surrogates(self.py, text), Ok)?;
            let (atom, rest) = rest.split_at(bytes);
            let value = self.atom(*opcode, atom)?;
            dict.set_item(&key, &value).map_err(drop_error)?;
            self.rest = rest;
            if let Some(memo) = &mut self.memo {
                memo.push(key);
                if matches!(opcode, 0x8c | b'C') {
                    memo.push(value);
                }
            }
        }
        // The opcode that ends them.
        self.take(1)?;
        Ok(true)
    }

    /// An atom of `are_flat`.
    #[inline]
    fn atom(&self, opcode: u8, bytes: &'b [u8]) -> Result<Bound<'py, PyAny>, Stop> {
        let py = self.py;
        Ok(match (opcode, bytes) {
            (0x8c, [_, text @ .., _]) => text_object(py, text).map_or_else(|| surrogates(py, text), Ok)?,
            (b'C', [_, text @ .., _]) => bytes_object(py, text).ok_or_else(no_memory)?,
            (b'G', bits) => {
                let bits = bits.try_into().map_err(|_| Stop::NotPlain)?;
                float_object(py, f64::from_be_bytes(bits)).ok_or_else(no_memory)?
            }
            (b'N', _) => py.None().into_bound(py),
            (0x88 | 0x89, _) => PyBool::new(py, opcode == 0x88).to_owned().into_any(),
            (_, int) => int_object(py, small_int(opcode, int).ok_or(Stop::NotPlain)?).ok_or_else(no_memory)?,
        })
    }

    fn step_seldom(&mut self, opcode: u8) -> Result<(), Stop> {
        let py = self.py;
        match opcode {
            // BINUNICODE, BINUNICODE8
            b'X' | 0x8d => {
                let length = self.number(if opcode == b'X' { 4 } else { 8 })?;
                self.text(length)?;
            }
            // SHORT_BINBYTES, BINBYTES, BINBYTES8
            b'C' => self.bytes(1)?,
            b'B' => self.bytes(4)?,
            0x8e => self.bytes(8)?,
            // BYTEARRAY8
            0x96 => {
                let length = self.number(8)?;
                let bytes = self.take(length)?;
                self.stack.push(byte_array(py, bytes).map_err(drop_error)?);
            }
            // LONG1, LONG4
            0x8a => self.long(1)?,
            0x8b => self.long(4)?,
            // BINGET, LONG_BINGET
            b'h' | b'j' => {
                let at = self.number(if opcode == b'h' { 1 } else { 4 })?;
                let memo = self.memo.as_ref().ok_or(Stop::Shares)?;
                self.stack.push(memo.get(at).ok_or(Stop::NotPlain)?.clone());
            }
            // BINPUT, LONG_BINPUT
            b'q' => self.remember(1)?,
            b'r' => self.remember(4)?,
            // POP, POP_MARK, DUP
            b'0' if self.above(1).is_ok() => drop(self.stack.pop()),
            b'0' | b'1' => {
                let start = self.mark()?;
                self.stack.truncate(start);
            }
            b'2' => {
                self.memo.as_ref().ok_or(Stop::Shares)?;
                let at = self.above(1)?;
                self.stack.push(self.stack[at].clone());
            }
            // EMPTY_SET, ADDITEMS, FROZENSET
            0x8f => self.stack.push(PySet::empty(py).map_err(drop_error)?.into_any()),
            0x90 => self.fill_set()?,
            0x91 => self.frozen_set()?,
            // STACK_GLOBAL, GLOBAL
            0x93 => self.named_class()?,
            b'c' => {
                let module = self.line()?;
                let name = self.line()?;
                self.class(module, name)?;
            }
            // REDUCE
            b'R' => self.call_class()?,
            // NEXT_BUFFER, READONLY_BUFFER
            0x97 => self.next_buffer()?,
            0x98 if self.stack[self.above(1)?].is_exact_instance_of::<PyBytes>() => {}
            // PROTO, FRAME
            0x80 if self.byte()? <= 5 => {}
            0x95 if self.number(8)? <= self.rest.len() => {}
            _ => return Err(Stop::NotPlain),
        }
        Ok(())
    }

    /// A short text: if it is a dict's key, it may be there already.
    #[inline]
    fn short_text(&mut self, length: usize) -> Result<(), Stop> {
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
            None => self.stack.push(surrogates(self.py, text)?),
        }
        Ok(())
    }

    fn text(&mut self, length: usize) -> Result<(), Stop> {
        let text = self.take(length)?;
        self.work.met_text(length);
        let object = text_object(self.py, text).map_or_else(|| surrogates(self.py, text), Ok)?;
        self.stack.push(object);
        Ok(())
    }

    fn bytes(&mut self, length_bytes: usize) -> Result<(), Stop> {
        let length = self.number(length_bytes)?;
        let bytes = self.take(length)?;
        self.work.met_text(length);
        self.stack.push(bytes_object(self.py, bytes).ok_or_else(no_memory)?);
        Ok(())
    }

    fn long(&mut self, length_bytes: usize) -> Result<(), Stop> {
        let length = self.number(length_bytes)?;
        let bytes = self.take(length)?;
        self.work.met_int(length);
        let int = match long(bytes) {
            Some(int) => int_object(self.py, int).ok_or_else(no_memory)?,
            None => long_object(self.py, bytes).map_err(drop_error)?,
        };
        self.stack.push(int);
        Ok(())
    }

    /// Pickle numbers what it remembers in order.
    fn remember(&mut self, number_bytes: usize) -> Result<(), Stop> {
        let at = self.number(number_bytes)?;
        let top = self.above(1)?;
        let memo = self.memo.as_mut().ok_or(Stop::Shares)?;
        let top = self.stack[top].clone();
        if at == memo.len() {
            memo.push(top);
        } else {
            *memo.get_mut(at).ok_or(Stop::NotPlain)? = top;
        }
        Ok(())
    }

    fn next_buffer(&mut self) -> Result<(), Stop> {
        let (buffer, others) = self.beside.split_first().ok_or(Stop::NotPlain)?;
        self.beside = others;
        if let Ok(bytes) = buffer.cast_exact::<PyBytes>() {
            self.work.met_text(bytes.as_bytes().len());
        }
        self.stack.push(buffer.clone());
        Ok(())
    }

    #[inline]
    fn small(&mut self, opcode: u8, length: usize) -> Result<(), Stop> {
        let int = small_int(opcode, self.take(length)?).ok_or(Stop::NotPlain)?;
        self.stack.push(int_object(self.py, int).ok_or_else(no_memory)?);
        Ok(())
    }

    #[inline]
    fn number(&mut self, length: usize) -> Result<usize, Stop> {
        let little = self.take(length)?;
        Ok(little.iter().rev().fold(0, |sum, &byte| sum << 8 | usize::from(byte)))
    }

    /// Text up to the end of a line.
    fn line(&mut self) -> Result<&'b str, Stop> {
        let end = self.rest.iter().position(|&byte| byte == b'\n').ok_or(Stop::NotPlain)?;
        let line = self.take(end)?;
        self.take(1)?;
        std::str::from_utf8(line).map_err(|_| Stop::NotPlain)
    }

    #[inline]
    fn byte(&mut self) -> Result<u8, Stop> {
        let (&byte, rest) = self.rest.split_first().ok_or(Stop::NotPlain)?;
        self.rest = rest;
        Ok(byte)
    }

    #[inline]
    fn take(&mut self, length: usize) -> Result<&'b [u8], Stop> {
        let (taken, rest) = self.rest.split_at_checked(length).ok_or(Stop::NotPlain)?;
        self.rest = rest;
        Ok(taken)
    }
}
