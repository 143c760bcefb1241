//! Writes small `dict`s, `list`s and `tuple`s of `None`, `bool`, `int`, `float`, `str` and `bytes`: what records are made of.
//! It does so without the memo of a pickler, which takes longer than a small record.
//!
//! ```text
//!   {"name": "Ada", "tags": ["a"]}  ->  each object's opcodes, in one pass  ->  the bytes of pickle.dumps(value, 5)
//!      anything large, deep, or not of these types exactly: not here; pickle itself writes it
//! ```
//!
//! Invariant: it writes what pickle writes, byte for byte, including shared and cyclic references.
//! It runs no Python code, and gives up after a few dozen objects, or when another thread changes what it reads.

use pyo3::ffi;
use pyo3::prelude::*;
use pyo3::sync::critical_section::with_critical_section;
use pyo3::types::{PyBytes, PyDict, PyList, PyString, PyTuple};
use smallvec::SmallVec;

use super::opcodes::{self as op, number_opcodes, text_header_for};

/// The most memoized objects. The search is linear, so with more it would be slower than pickle's memo.
const MEMO_MAX: usize = 64;
/// The most items of one container. A longer one would usually overflow the memo.
const ITEMS_MAX: usize = 64;
/// The deepest nesting of containers.
const DEPTH_MAX: usize = 6;
/// The longest string. For a longer one, the cost of copying dominates.
const TEXT_BYTES_MAX: usize = 1024;
/// The longest body before another object. Pickle splits longer output into frames.
const BODY_BYTES_MAX: usize = 32 * 1024;
/// Pickle does not frame shorter output.
const FRAMED_FROM_BYTES: usize = 4;

pub(crate) type Body = SmallVec<[u8; 128]>;

struct Writer {
    body: Body,
    /// The addresses of the memoized objects. They stay alive, because the value holds them.
    memo: SmallVec<[usize; MEMO_MAX]>,
    /// Without a GIL, another thread could take one of them out of the value, and a new object could get its address.
    #[cfg(Py_GIL_DISABLED)]
    kept_alive: SmallVec<[Py<PyAny>; MEMO_MAX]>,
}

/// The body of a one-frame pickle of a small value; `None` when it is to be written by pickle.
#[inline]
pub(crate) fn encode(value: &Bound<'_, PyAny>) -> Option<Body> {
    let mut writer = Writer {
        body: SmallVec::new(),
        memo: SmallVec::new(),
        #[cfg(Py_GIL_DISABLED)]
        kept_alive: SmallVec::new(),
    };
    writer.write_container(value, 0)?;
    writer.body.push(op::STOP);
    (writer.body.len() >= FRAMED_FROM_BYTES).then_some(writer.body)
}

/// The pairs of a dict, while other threads may change it where there is no GIL: then some may be missing or there twice.
struct Pairs<'a, 'py> {
    dict: &'a Bound<'py, PyDict>,
    position: ffi::Py_ssize_t,
}

impl<'py> Pairs<'_, 'py> {
    #[inline]
    fn next(&mut self) -> Option<(Bound<'py, PyAny>, Bound<'py, PyAny>)> {
        let py = self.dict.py();
        let mut key = std::ptr::null_mut();
        let mut value = std::ptr::null_mut();

        // Safety: a position outside the dict ends the iteration. The borrowed references become owned before anything
        // can change the dict, because the GIL or the dict's lock is held.
        #[expect(unsafe_code, reason = "pyo3's iterator panics when the dict is changed")]
        with_critical_section(self.dict, || unsafe {
            let has_next =
                ffi::PyDict_Next(self.dict.as_ptr(), &raw mut self.position, &raw mut key, &raw mut value) != 0;
            has_next.then(|| (Bound::from_borrowed_ptr(py, key), Bound::from_borrowed_ptr(py, value)))
        })
    }
}

impl Writer {
    fn write_container(&mut self, value: &Bound<'_, PyAny>, depth: usize) -> Option<()> {
        if let Ok(dict) = value.cast_exact::<PyDict>() {
            let len = dict.len();
            self.check_limits(len, depth)?;
            if self.write_reference(value) {
                return Some(());
            }

            self.body.push(op::EMPTY_DICT);
            self.memoize(value)?;
            if len > 1 {
                self.body.push(op::MARK);
            }

            let mut pairs = Pairs { dict, position: 0 };
            let mut remaining = len;
            while let Some((key, value)) = pairs.next() {
                remaining = remaining.checked_sub(1)?;
                self.write_object(&key, depth + 1)?;
                self.write_object(&value, depth + 1)?;
            }

            self.end_container(len, remaining, op::SETITEM, op::SETITEMS)?;
        } else if let Ok(list) = value.cast_exact::<PyList>() {
            let len = list.len();
            self.check_limits(len, depth)?;
            if self.write_reference(value) {
                return Some(());
            }

            self.body.push(op::EMPTY_LIST);
            self.memoize(value)?;
            if len > 1 {
                self.body.push(op::MARK);
            }

            let mut remaining = len;
            for item in list {
                remaining = remaining.checked_sub(1)?;
                self.write_object(&item, depth + 1)?;
            }

            self.end_container(len, remaining, op::APPEND, op::APPENDS)?;
        } else {
            let tuple = value.cast_exact::<PyTuple>().ok()?;
            self.check_limits(tuple.len(), depth)?;
            if tuple.is_empty() {
                self.body.push(op::EMPTY_TUPLE);
                return Some(());
            }

            if self.write_reference(value) {
                return Some(());
            }
            if tuple.len() > 3 {
                self.body.push(op::MARK);
            }

            for item in tuple.iter_borrowed() {
                self.write_object(&item, depth + 1)?;
            }

            // It may hold itself, through a list: pickle knows what to do then.
            if self.memo_index(value).is_some() {
                return None;
            }

            let opcode = match tuple.len() {
                len @ 1..=3 => op::TUPLE1 + (len as u8 - 1),
                _ => op::TUPLE,
            };
            self.body.push(opcode);
            self.memoize(value)?;
        }
        Some(())
    }

    #[inline]
    fn check_limits(&self, items: usize, depth: usize) -> Option<()> {
        (items <= ITEMS_MAX && depth < DEPTH_MAX).then_some(())
    }

    /// Ends a container that had `items` items at the start. If some are `remaining`, it has changed meanwhile, which pickle
    /// reports.
    #[inline]
    fn end_container(&mut self, items: usize, remaining: usize, single_opcode: u8, batch_opcode: u8) -> Option<()> {
        match items {
            _ if remaining > 0 => return None,
            0 => {}
            1 => self.body.push(single_opcode),
            _ => self.body.push(batch_opcode),
        }
        Some(())
    }

    #[inline]
    fn write_object(&mut self, object: &Bound<'_, PyAny>, depth: usize) -> Option<()> {
        let (text, is_bytes) = if let Ok(text) = object.cast_exact::<PyString>() {
            (text.to_str().ok()?.as_bytes(), false)
        } else if let Some((bytes, len)) = number_opcodes(object) {
            self.body.extend_from_slice(&bytes[..len]);
            return Some(());
        } else if let Ok(bytes) = object.cast_exact::<PyBytes>() {
            (bytes.as_bytes(), true)
        } else {
            return self.write_container(object, depth);
        };

        if self.write_reference(object) {
            return Some(());
        }
        if text.len() > TEXT_BYTES_MAX {
            return None;
        }

        let header = text_header_for(text.len(), is_bytes)?;
        for &byte in header.bytes() {
            self.body.push(byte);
        }
        self.body.extend_from_slice(text);
        self.memoize(object)
    }

    /// Writes a reference to an object if it is in the memo. Returns whether it was.
    #[inline]
    fn write_reference(&mut self, object: &Bound<'_, PyAny>) -> bool {
        match self.memo_index(object) {
            Some(index) => {
                // The memo has fewer than 256 entries.
                self.body.extend_from_slice(&[op::BINGET, index as u8]);
                true
            }
            None => false,
        }
    }

    #[inline]
    fn memo_index(&self, object: &Bound<'_, PyAny>) -> Option<usize> {
        let address = object.as_ptr() as usize;
        self.memo.iter().position(|&memoized| memoized == address)
    }

    #[inline]
    fn memoize(&mut self, object: &Bound<'_, PyAny>) -> Option<()> {
        if self.memo.len() == MEMO_MAX || self.body.len() > BODY_BYTES_MAX {
            return None;
        }
        self.memo.push(object.as_ptr() as usize);
        #[cfg(Py_GIL_DISABLED)]
        self.kept_alive.push(object.clone().unbind());
        self.body.push(op::MEMOIZE);
        Some(())
    }
}
