//! ```text
//!   bytes of a pickle  ->  an int of any length, a text with lone surrogates        or why there is none
//! ```
//! The unusual atoms of plain data, and the reasons why a read stops.

use super::objects::bytes_object;
use crate::errors::raise;
use crate::runtime::unwinding::Run;
use dcc_core::model::error::Need;
use dcc_core::system::out_of_memory;
use pyo3::exceptions::PyMemoryError;
use pyo3::ffi;
use pyo3::prelude::*;

/// Why a value was not read.
pub(super) enum Stop {
    /// It has shared references, so it must be read again with a memo.
    Shares,
    /// It is not plain, or is malformed. Pickle decides which.
    NotPlain,
    /// There is no memory for it.
    Memory(PyErr),
}

/// Bytes of an atom after its opcode, its `MEMOIZE` included. `None` when it is no atom, or is not there as a whole.
#[inline]
pub(super) fn atom_bytes(opcode: u8, rest: &[u8]) -> Option<usize> {
    let bytes = match opcode {
        b'N' | 0x88 | 0x89 => return Some(0),
        b'K' => 1,
        b'M' => 2,
        b'J' => 4,
        b'G' => 8,
        0x8c | b'C' => {
            let length = usize::from(*rest.first()?);
            return (*rest.get(1 + length)? == 0x94).then_some(length + 2);
        }
        _ => return None,
    };
    (bytes <= rest.len()).then_some(bytes)
}

/// Whether there is nothing but short texts that lead to atoms, up to `SETITEMS`. Fields before something else cannot be told
/// from the items of a tuple.
#[inline]
pub(super) fn are_flat(mut rest: &[u8]) -> bool {
    while let [0x8c, length, after @ ..] = rest {
        let Some((_, [0x94, opcode, after @ ..])) = after.split_at_checked(usize::from(*length)) else {
            return false;
        };
        let Some(bytes) = atom_bytes(*opcode, after) else {
            return false;
        };
        rest = &after[bytes..];
    }
    rest.first() == Some(&b'u')
}

/// An integer of any length, from its two's complement: by its digits to the base 16, which takes time in proportion to them.
pub(super) fn long_object<'py>(py: Python<'py>, little: &[u8]) -> PyResult<Bound<'py, PyAny>> {
    let is_negative = little.last().is_some_and(|&byte| byte >= 0x80);
    let mut digits = shortage::vector(Need::Value, 2 * little.len() + 3).map_err(raise)?;
    digits.extend_from_slice(if is_negative { b"-0" } else { b"0" });
    let start = digits.len();
    let mut carry = is_negative;
    for byte in little {
        // Of a negative number, what it lacks to zero.
        let (byte, more) = if is_negative {
            (!byte).overflowing_add(u8::from(carry))
        } else {
            (*byte, false)
        };
        carry = more;
        digits.extend([byte & 15, byte >> 4].map(|digit| b"0123456789abcdef"[usize::from(digit)]));
    }
    if carry {
        digits.push(b'1');
    }
    digits[start..].reverse();
    digits.push(0);
    // Safety: the text ends with a null byte, and the answer is a new reference or null with an exception set.
    #[expect(unsafe_code, reason = "`int.from_bytes` takes four times as long")]
    unsafe {
        let int = ffi::PyLong_FromString(digits.as_ptr().cast(), std::ptr::null_mut(), 16);
        Bound::from_owned_ptr_or_err(py, int)
    }
}

/// Text with lone surrogates, as pickle writes it.
#[cold]
pub(super) fn surrogates<'py>(py: Python<'py>, text: &[u8]) -> Result<Bound<'py, PyAny>, Stop> {
    let bytes = bytes_object(py, text).ok_or_else(no_memory)?;
    bytes
        .run_method("decode", ("utf-8", "surrogatepass"))
        .map_err(drop_error)
}

/// An error while reading, such as an unhashable key, is left for pickle to raise. Only a lack of memory is reported at once.
#[cold]
pub(super) fn drop_error(error: PyErr) -> Stop {
    let is_memory = Python::attach(|py| error.is_instance_of::<PyMemoryError>(py));
    if is_memory { Stop::Memory(error) } else { Stop::NotPlain }
}

#[cold]
pub(super) fn no_memory() -> Stop {
    Stop::Memory(PyMemoryError::new_err(()))
}
