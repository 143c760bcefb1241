//! Interns the short string keys of dicts. Records of one kind repeat the same keys, and an existing `str` needs no new memory
//! and has its hash cached.
//!
//! Invariant: at most 1,024 strings of at most 31 bytes are kept in each stripe. A thread that finds its table in use works
//! without it.

use dcc_core::system::lock::{Mutex, MutexGuard};
use dcc_core::system::stripes::{Padded, STRIPES, Striped};
use pyo3::prelude::*;

use super::objects::text_object;

/// Records of a few dozen kinds, and room for collisions. A power of two.
const SLOTS: usize = 1024;
const TEXT_BYTES_MAX: usize = 31;

/// Held while a value is read, which may run a finalizer that reads another: that one goes without. Python code may
/// run under these locks, so a fork does not wait for them.
static TABLES: Striped<Mutex<KeyStrings>> =
    Striped([const { Padded::new(Mutex::new(KeyStrings([const { KeySlot::EMPTY }; SLOTS]))) }; STRIPES]);

pub(crate) struct KeyStrings([KeySlot; SLOTS]);

struct KeySlot {
    text: [u8; TEXT_BYTES_MAX],
    len: u8,
    object: Option<Py<PyAny>>,
}

impl KeySlot {
    const EMPTY: Self = Self {
        text: [0; TEXT_BYTES_MAX],
        len: 0,
        object: None,
    };
}

/// The calling thread's table, unless it is in use.
#[inline]
pub(crate) fn table() -> Option<MutexGuard<'static, KeyStrings>> {
    TABLES.try_lock()
}

impl KeyStrings {
    /// The `str` of these bytes; `None` when they are no UTF-8.
    #[inline]
    pub(crate) fn get<'py>(&mut self, py: Python<'py>, text: &[u8]) -> Option<Bound<'py, PyAny>> {
        if text.len() > TEXT_BYTES_MAX {
            return text_object(py, text);
        }

        let slot = &mut self.0[slot_index(text)];
        if let Some(object) = &slot.object
            && slot.text[..usize::from(slot.len)] == *text
        {
            return Some(object.bind(py).clone());
        }

        let object = text_object(py, text)?;
        slot.text[..text.len()].copy_from_slice(text);
        slot.len = text.len() as u8;
        slot.object = Some(object.clone().unbind());
        Some(object)
    }
}

/// The first and the last eight bytes and the length, multiplied by 2**64 divided by the golden ratio (Knuth, 6.4).
#[inline]
fn slot_index(text: &[u8]) -> usize {
    let word = |part: &[u8]| {
        part.iter()
            .rev()
            .fold(0, |word: u64, &byte| word << 8 | u64::from(byte))
    };

    let (first, last) = match (text.first_chunk::<8>(), text.last_chunk::<8>()) {
        (Some(first), Some(last)) => (u64::from_le_bytes(*first), u64::from_le_bytes(*last)),
        _ => (word(text), 0),
    };

    let mixed = (first ^ last.rotate_left(29) ^ text.len() as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    (mixed >> (64 - SLOTS.trailing_zeros())) as usize
}
