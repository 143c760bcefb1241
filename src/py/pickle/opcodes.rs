//! The opcodes of pickle protocol 5, under their names in `pickletools`, and the encoding of objects that contain no
//! others.

use pyo3::prelude::*;
use pyo3::types::{PyBool, PyFloat, PyInt};

pub(crate) const BININT: u8 = b'J';
pub(crate) const BININT1: u8 = b'K';
pub(crate) const BININT2: u8 = b'M';
pub(crate) const LONG1: u8 = 0x8a;
pub(crate) const LONG4: u8 = 0x8b;
pub(crate) const BINBYTES: u8 = b'B';
pub(crate) const SHORT_BINBYTES: u8 = b'C';
pub(crate) const BINBYTES8: u8 = 0x8e;
pub(crate) const BYTEARRAY8: u8 = 0x96;
pub(crate) const NEXT_BUFFER: u8 = 0x97;
pub(crate) const READONLY_BUFFER: u8 = 0x98;
pub(crate) const NONE: u8 = b'N';
pub(crate) const NEWTRUE: u8 = 0x88;
pub(crate) const NEWFALSE: u8 = 0x89;
pub(crate) const SHORT_BINUNICODE: u8 = 0x8c;
pub(crate) const BINUNICODE: u8 = b'X';
pub(crate) const BINUNICODE8: u8 = 0x8d;
pub(crate) const BINFLOAT: u8 = b'G';
pub(crate) const EMPTY_LIST: u8 = b']';
pub(crate) const APPEND: u8 = b'a';
pub(crate) const APPENDS: u8 = b'e';
pub(crate) const EMPTY_TUPLE: u8 = b')';
pub(crate) const TUPLE: u8 = b't';
pub(crate) const TUPLE1: u8 = 0x85;
pub(crate) const TUPLE2: u8 = 0x86;
pub(crate) const TUPLE3: u8 = 0x87;
pub(crate) const EMPTY_DICT: u8 = b'}';
pub(crate) const SETITEM: u8 = b's';
pub(crate) const SETITEMS: u8 = b'u';
pub(crate) const EMPTY_SET: u8 = 0x8f;
pub(crate) const ADDITEMS: u8 = 0x90;
pub(crate) const FROZENSET: u8 = 0x91;
pub(crate) const POP: u8 = b'0';
pub(crate) const DUP: u8 = b'2';
pub(crate) const MARK: u8 = b'(';
pub(crate) const POP_MARK: u8 = b'1';
pub(crate) const BINGET: u8 = b'h';
pub(crate) const LONG_BINGET: u8 = b'j';
pub(crate) const BINPUT: u8 = b'q';
pub(crate) const LONG_BINPUT: u8 = b'r';
pub(crate) const MEMOIZE: u8 = 0x94;
pub(crate) const EXT1: u8 = 0x82;
pub(crate) const EXT2: u8 = 0x83;
pub(crate) const EXT4: u8 = 0x84;
pub(crate) const GLOBAL: u8 = b'c';
pub(crate) const STACK_GLOBAL: u8 = 0x93;
pub(crate) const REDUCE: u8 = b'R';
pub(crate) const NEWOBJ: u8 = 0x81;
pub(crate) const BUILD: u8 = b'b';
pub(crate) const PROTO: u8 = 0x80;
pub(crate) const STOP: u8 = b'.';
pub(crate) const FRAME: u8 = 0x95;
pub(crate) const BINPERSID: u8 = b'Q';

/// The first bytes of a protocol 5 pickle.
pub(crate) const PROTO_5: [u8; 2] = [PROTO, 5];

/// Pickle ends a frame that has this many bytes, and writes a string of this length outside of its frames.
pub(crate) const FRAME_BYTES_MAX: usize = 64 * 1024;

/// The opcode and the length that precede a `str` or `bytes`.
pub(crate) struct TextHeader {
    bytes: [u8; 5],
    len: usize,
}

impl TextHeader {
    #[inline]
    pub(crate) fn bytes(&self) -> &[u8] {
        &self.bytes[..self.len]
    }
}

/// The header of a `str` or `bytes` of this many bytes, with one of these opcodes. `None` above 4 GiB.
#[inline]
pub(crate) fn text_header(len: usize, short: u8, long: u8) -> Option<TextHeader> {
    let len = u32::try_from(len).ok()?;
    Some(match u8::try_from(len) {
        Ok(len) => TextHeader {
            bytes: [short, len, 0, 0, 0],
            len: 2,
        },
        Err(_) => {
            let [a, b, c, d] = len.to_le_bytes();
            TextHeader {
                bytes: [long, a, b, c, d],
                len: 5,
            }
        }
    })
}

/// Encodes `None`, a `bool`, a 64-bit `int` or a `float`. Returns a buffer and the number of bytes used.
#[inline(always)]
pub(crate) fn number_opcodes(value: &Bound<'_, PyAny>) -> Option<([u8; 12], usize)> {
    let mut body = [0; 12];
    let len = if let Ok(int) = value.cast_exact::<PyInt>() {
        encode_int(int_value(int)?, &mut body)
    } else if let Ok(float) = value.cast_exact::<PyFloat>() {
        body[0] = BINFLOAT;
        body[1..9].copy_from_slice(&float.value().to_be_bytes());
        9
    } else if value.is_none() {
        body[0] = NONE;
        1
    } else if let Ok(bool) = value.cast_exact::<PyBool>() {
        body[0] = if bool.is_true() { NEWTRUE } else { NEWFALSE };
        1
    } else {
        return None;
    };
    Some((body, len))
}

/// `None` beyond 64 bits.
#[inline(always)]
fn int_value(int: &Bound<'_, PyInt>) -> Option<i64> {
    let mut overflow = 0;
    // Safety: the object is a live `int`, for which the call raises nothing.
    #[expect(unsafe_code, reason = "pyo3's `extract` creates an exception for a large int")]
    let value = unsafe { pyo3::ffi::PyLong_AsLongLongAndOverflow(int.as_ptr(), &raw mut overflow) };
    (overflow == 0).then_some(value)
}

/// The shortest of pickle's forms; returns its length. The bytes after that have no meaning.
#[inline(always)]
fn encode_int(int: i64, body: &mut [u8; 12]) -> usize {
    let (opcode, bytes) = match int {
        0..=0xff => (BININT1, 1),
        0x100..=0xffff => (BININT2, 2),
        _ if i32::try_from(int).is_ok() => (BININT, 4),
        _ => {
            // Two's complement in as few bytes as keep the sign.
            let sign_bits = if int < 0 {
                int.leading_ones()
            } else {
                int.leading_zeros()
            };
            let bits = 65 - sign_bits;
            let bytes = bits.div_ceil(8) as usize;
            body[..2].copy_from_slice(&[LONG1, bytes as u8]);
            body[2..10].copy_from_slice(&int.to_le_bytes());
            return 2 + bytes;
        }
    };

    body[0] = opcode;
    body[1..9].copy_from_slice(&int.to_le_bytes());
    1 + bytes
}
