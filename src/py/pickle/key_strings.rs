//! Interns the short string keys of dicts. Records of one kind repeat the same keys, and an existing `str` needs no new memory
//! and has its hash cached.
//!
//! Invariant: a table keeps at most 1,024 strings of at most 31 bytes.

use pyo3::prelude::*;
use pyo3::types::PyString;

use super::objects::text_object;

/// Records of a few dozen kinds, and room for collisions. A power of two.
const SLOTS: usize = 1024;
const TEXT_BYTES_MAX: usize = 31;

pub(crate) struct KeyStrings([KeySlot; SLOTS]);

struct KeySlot {
    text: PackedText,
    object: Option<Py<PyAny>>,
}

/// A short string as words, which may overlap. Equal strings, and only those, have equal words and lengths.
#[derive(Clone, Copy)]
struct PackedText {
    words: [u64; 4],
    len: usize,
}

impl KeyStrings {
    pub(crate) const fn new() -> Self {
        const EMPTY: KeySlot = KeySlot {
            text: PackedText { words: [0; 4], len: 0 },
            object: None,
        };
        Self([EMPTY; SLOTS])
    }

    /// The `str` of these bytes; `None` when they are no UTF-8.
    #[inline(always)]
    pub(crate) fn get<'py>(&mut self, py: Python<'py>, text: &[u8]) -> Option<Bound<'py, PyAny>> {
        let Some(packed) = PackedText::new(text) else {
            return text_object(py, text);
        };

        let slot = &mut self.0[packed.slot_index()];
        if let Some(object) = &slot.object
            && slot.text.equals(packed)
        {
            return Some(object.bind(py).clone());
        }

        let object = text_object(py, text)?;
        slot.fill(packed, &object);
        Some(object)
    }

    /// Makes this string the one that later reads get for its text.
    #[cold]
    pub(crate) fn replace(&mut self, object: &Bound<'_, PyAny>) {
        if let Ok(text) = object.cast_exact::<PyString>()
            && let Ok(text) = text.to_str()
            && let Some(packed) = PackedText::new(text.as_bytes())
        {
            self.0[packed.slot_index()].fill(packed, object);
        }
    }
}

impl KeySlot {
    #[inline(always)]
    fn fill(&mut self, text: PackedText, object: &Bound<'_, PyAny>) {
        self.text = text;
        if let Some(old) = self.object.replace(object.clone().unbind()) {
            old.drop_ref(object.py());
        }
    }
}

impl PackedText {
    /// `None` if the text is too long.
    #[inline(always)]
    fn new(text: &[u8]) -> Option<Self> {
        let len = text.len();
        let word = |at: usize| Some(u64::from_le_bytes(*text[at..].first_chunk()?));
        let half = |at: usize| Some(u64::from(u32::from_le_bytes(*text[at..].first_chunk()?)));
        let byte = |at: usize| u64::from(text[at]);

        let words = match len {
            0 => [0; 4],
            1..4 => [byte(0) | byte(len / 2) << 8, byte(len - 1), 0, 0],
            4..8 => [half(0)?, half(len - 4)?, 0, 0],
            8..=16 => [word(0)?, word(len - 8)?, 0, 0],
            17..=TEXT_BYTES_MAX => [word(0)?, word(len - 8)?, word(8)?, word(len - 16)?],
            _ => return None,
        };
        Some(Self { words, len })
    }

    /// Word by word, because comparing arrays goes through memory.
    #[inline(always)]
    const fn equals(self, other: Self) -> bool {
        let [a, b, c, d] = other.words;
        self.len == other.len && self.words[0] == a && self.words[1] == b && self.words[2] == c && self.words[3] == d
    }

    /// The first and the last bytes and the length, multiplied by 2**64 divided by the golden ratio (Knuth, 6.4).
    #[inline(always)]
    const fn slot_index(self) -> usize {
        let mixed = self.words[0] ^ self.words[1].rotate_left(29) ^ self.len as u64;
        (mixed.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> (64 - SLOTS.trailing_zeros())) as usize
    }
}
