//! Chooses the reader for trusted bytes: pickle, if ours would probably give up, or else ours.

use pyo3::prelude::*;

use super::atoms::ReadError;
use super::single_record::Record;
use super::{Reader, into_optional, with_reader};
use crate::pickle::opcodes as op;
use crate::runtime::native::serializing;

/// Giving up within this many bytes wastes little.
const HEAD_BYTES: usize = 1024;

/// After a failure, skip this many reads of the class. A failed attempt adds up to a quarter to pickle's time.
const SKIPPED_READS: u8 = 31;

/// Whether this is likely to be read here, and faster than by pickle.
#[inline]
fn is_faster_than_pickle(pickle: &[u8]) -> bool {
    match pickle.strip_prefix(&op::PROTO_5).unwrap_or(pickle) {
        // A dict; a bytearray, which pickle would copy from a copy.
        [op::EMPTY_DICT | op::BYTEARRAY8, ..] => true,
        body => body.get(HEAD_BYTES..).is_none_or(|tail| !may_name_class(tail)),
    }
}

/// Whether the opcodes that end a class's name occur, perhaps as data. It has no early exit, so that it is vectorised.
#[inline(never)]
fn may_name_class(bytes: &[u8]) -> bool {
    let next = bytes.get(1..).unwrap_or_default();
    bytes.iter().zip(next).fold(false, |is_found, (&first, &second)| {
        is_found | ((first == op::STACK_GLOBAL) & (second == op::MEMOIZE))
    })
}

/// A hash of the second string of a pickle that begins with two: usually the name of the value's class.
#[inline(always)]
fn class_name_hash(pickle: &[u8]) -> Option<u8> {
    let [op::SHORT_BINUNICODE, length, rest @ ..] = pickle.strip_prefix(&op::PROTO_5).unwrap_or(pickle) else {
        return None;
    };
    let [op::MEMOIZE, op::SHORT_BINUNICODE, length, rest @ ..] = rest.get(usize::from(*length)..)? else {
        return None;
    };

    let name = rest.get(..usize::from(*length))?;
    Some(
        name.iter()
            .fold(0, |hash: u8, &byte| hash.wrapping_mul(31).wrapping_add(byte)),
    )
}

/// Reads a value in place of `pickle.loads`: `None` if that should read it.
///
/// # Errors
/// `MemoryError`, and what an audit hook raises.
#[inline]
pub(crate) fn decode_trusted<'py>(py: Python<'py>, pickle: &[u8]) -> PyResult<Option<Bound<'py, PyAny>>> {
    if !is_faster_than_pickle(pickle) {
        return Ok(None);
    }

    // Hashing a nested key recurses in C.
    into_optional(serializing(py, || {
        with_reader(py, pickle, &[], None, |reader| reader.run_unless_skipped())
    }))
}

impl<'py> Reader<'py, '_> {
    /// If an instance has needed pickle, as one with an enum does, the next few of its class are not tried here.
    #[inline(always)]
    fn run_unless_skipped(&mut self) -> Result<Bound<'py, PyAny>, ReadError> {
        let Some(class) = class_name_hash(self.rest).map(usize::from) else {
            return self.run_trusted();
        };
        if self.space.reads_to_skip[class] > 0 {
            self.space.reads_to_skip[class] -= 1;
            return Err(ReadError::NotPlain);
        }

        let read = self.run_trusted();
        if read.is_err() {
            self.space.reads_to_skip[class] = SKIPPED_READS;
        }
        read
    }

    #[inline(never)]
    fn run_trusted(&mut self) -> Result<Bound<'py, PyAny>, ReadError> {
        match Record::parse(self.rest) {
            Some(record) => self.read_record(record),
            None => self.run(),
        }
    }
}
