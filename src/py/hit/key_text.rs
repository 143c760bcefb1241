//! A buffer in which a key is put together. Usual keys need no allocation.

const INLINE_BYTES: usize = 192;

/// The UTF-8 bytes of a key.
pub(crate) struct KeyText {
    inline: [u8; INLINE_BYTES],
    len: usize,
    /// All bytes, while there are more than fit in `inline`.
    spilled: Vec<u8>,
}

impl KeyText {
    #[inline]
    pub(crate) const fn new() -> Self {
        Self {
            inline: [0; INLINE_BYTES],
            len: 0,
            spilled: Vec::new(),
        }
    }

    #[inline]
    pub(crate) const fn len(&self) -> usize {
        self.len
    }

    #[inline]
    pub(crate) fn bytes(&self) -> &[u8] {
        self.inline.get(..self.len).unwrap_or(&self.spilled)
    }

    #[inline(always)]
    pub(crate) fn push(&mut self, bytes: &[u8]) {
        match self.inline.get_mut(self.len..self.len + bytes.len()) {
            Some(room) => room.copy_from_slice(bytes),
            None => self.spill(bytes),
        }
        self.len += bytes.len();
    }

    #[cold]
    fn spill(&mut self, bytes: &[u8]) {
        if let Some(inline) = self.inline.get(..self.len) {
            self.spilled = inline.to_vec();
        }
        self.spilled.extend_from_slice(bytes);
    }

    /// Keeps the first `len` bytes, which must be at most its length.
    #[inline]
    pub(crate) fn truncate(&mut self, len: usize) {
        if self.len > INLINE_BYTES {
            self.spilled.truncate(len);
            if let Some(inline) = self.inline.get_mut(..len) {
                inline.copy_from_slice(&self.spilled);
            }
        }
        self.len = len;
    }
}
