//! Writes `dict`s, `list`s and `tuple`s of `None`, `bool`, `int`, `float`, `str` and `bytes`: records, and lists of rows.
//! Most of a pickler's time goes to its memo. Here an object with one reference skips the memo, as it cannot occur again.
//!
//! ```text
//!   {"name": "Ada", "tags": ["a"]}  ->  each object's opcodes, in one pass  ->  the bytes of pickle.dumps(value, 5)
//!      anything deep, or not of these types exactly: not here; pickle itself writes it
//! ```
//!
//! Invariant: it writes what pickle writes, byte for byte, including frames and shared and cyclic references. It runs no
//! Python code and keeps the GIL. It gives up when another thread changes what it reads.

use dcc_core::system::lock::Mutex;
use dcc_core::system::stripes::{FREE_THREADED, Padded, STRIPES, Striped};
use hashbrown::HashTable;
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyDict, PyList, PyString, PyTuple};

use super::children::{self, address_hash, is_unshared};
use super::opcodes::{self as op, FRAME_BYTES_MAX, number_opcodes, text_header};

/// Pickle writes the items of a container in batches of this size.
const BATCH_ITEMS: usize = 1000;
/// The deepest nesting of containers. Each level takes some of the thread's stack.
const DEPTH_MAX: usize = 12;
/// The opcode and the length of a frame.
const FRAME_HEADER_BYTES: usize = 9;
/// Pickle does not frame shorter output.
const FRAMED_FROM_BYTES: usize = 4;

/// A container with more items is long. Before the first one is written, the value is sampled.
const SHORT_ITEMS_MAX: usize = 16;
/// The most objects of that sample.
const SAMPLE_OBJECTS_MAX: usize = 64;

/// A memo that has grown beyond this is not kept, because clearing it would slow small values.
const KEPT_MEMO_MAX: usize = 512;

/// What a thread reuses from one value to the next.
#[derive(Default)]
struct Buffers {
    output: Vec<u8>,
    /// The address and the index of each memoized object that may occur again. The value keeps them alive.
    memo: HashTable<(usize, u32)>,
}

/// The locks are only tried, so a fork need not take them.
static BUFFERS: Striped<Mutex<Option<Buffers>>> = Striped([const { Padded::new(Mutex::new(None)) }; STRIPES]);

struct Writer<'a, 'py> {
    buffers: &'a mut Buffers,
    /// The number of `MEMOIZE` opcodes so far.
    memoized: u32,
    /// Where the contents of the current frame begin.
    frame_start: usize,
    /// The whole value, until it has been sampled.
    unsampled: Option<&'a Bound<'py, PyAny>>,
    /// Without a GIL, another thread could take a memoized object out of the value, and a new one could get its address.
    kept_alive: Vec<Bound<'py, PyAny>>,
}

/// Passes the pickle of a container to `finish`. Returns `None` if it is to be written by pickle.
#[inline]
pub(crate) fn encode<T>(value: &Bound<'_, PyAny>, finish: impl FnOnce(&mut Vec<u8>) -> T) -> Option<T> {
    if !is_container(value) {
        return None;
    }

    let mut reused = BUFFERS.try_lock();
    let mut unshared = None;
    let buffers = reused.as_deref_mut().unwrap_or(&mut unshared).get_or_insert_default();
    buffers.output.clear();
    buffers.memo.clear();

    let mut writer = Writer {
        buffers,
        memoized: 0,
        frame_start: 0,
        unsampled: Some(value),
        kept_alive: Vec::new(),
    };
    let finished = writer.write_pickle(value).map(|()| finish(&mut writer.buffers.output));

    if writer.buffers.output.capacity() > 2 * FRAME_BYTES_MAX || writer.buffers.memo.capacity() > KEPT_MEMO_MAX {
        *writer.buffers = Buffers::default();
    }

    // Dropping an object may run Python code, so the lock is released first.
    let kept_alive = writer.kept_alive;
    drop(reused);
    drop(kept_alive);
    finished
}

#[inline]
fn is_container(object: &Bound<'_, PyAny>) -> bool {
    object.is_exact_instance_of::<PyDict>()
        || object.is_exact_instance_of::<PyList>()
        || object.is_exact_instance_of::<PyTuple>()
}

/// Looks for an object that only pickle can write, such as a date after a list of rows, before time is spent on the rows.
/// Of a long list it takes only the last item.
#[expect(unsafe_code, reason = "borrows the items of containers")]
fn sample_is_plain(object: &Bound<'_, PyAny>, depth: usize, objects_left: &mut usize) -> bool {
    if *objects_left == 0 || depth == DEPTH_MAX {
        return true;
    }
    *objects_left -= 1;

    let mut is_plain = |child: &Bound<'_, PyAny>| sample_is_plain(child, depth + 1, objects_left);
    if let Ok(dict) = object.cast_exact::<PyDict>() {
        // Safety: sampling runs no Python code.
        let pairs = unsafe { children::pairs(dict) };
        pairs.take(SAMPLE_OBJECTS_MAX).all(|[_, value]| is_plain(&value))
    } else if let Ok(list) = object.cast_exact::<PyList>() {
        let len = list.len();
        let first = if len > SHORT_ITEMS_MAX { len - 1 } else { 0 };
        // Safety: sampling runs no Python code.
        (first..len).all(|index| unsafe { children::item(list, index) }.is_some_and(|item| is_plain(&item)))
    } else if let Ok(tuple) = object.cast_exact::<PyTuple>() {
        let items = tuple.iter_borrowed();
        items.take(SAMPLE_OBJECTS_MAX).all(|item| is_plain(&item))
    } else {
        object.is_exact_instance_of::<PyString>()
            || object.is_exact_instance_of::<PyBytes>()
            || number_opcodes(object).is_some()
    }
}

impl<'py> Writer<'_, 'py> {
    fn write_pickle(&mut self, value: &Bound<'py, PyAny>) -> Option<()> {
        self.write(&op::PROTO_5)?;
        self.begin_frame()?;
        self.write_container(value, 0)?;
        self.write(&[op::STOP])?;
        self.end_frame();
        Some(())
    }

    #[inline]
    fn begin_frame(&mut self) -> Option<()> {
        self.write(&[op::FRAME; FRAME_HEADER_BYTES])?;
        self.frame_start = self.buffers.output.len();
        Some(())
    }

    #[inline]
    fn end_frame(&mut self) {
        let output = &mut self.buffers.output;
        let len = output.len() - self.frame_start;
        let header = self.frame_start - FRAME_HEADER_BYTES;
        if len < FRAMED_FROM_BYTES {
            output.drain(header..self.frame_start);
        } else {
            output[header + 1..self.frame_start].copy_from_slice(&(len as u64).to_le_bytes());
        }
    }

    /// Ends a full frame, as pickle does before each object.
    #[inline(always)]
    fn begin_object(&mut self) -> Option<()> {
        if self.buffers.output.len() - self.frame_start >= FRAME_BYTES_MAX {
            self.next_frame()?;
        }
        Some(())
    }

    #[cold]
    fn next_frame(&mut self) -> Option<()> {
        self.end_frame();
        self.begin_frame()
    }

    #[inline(always)]
    fn write_object(&mut self, object: &Bound<'py, PyAny>, depth: usize) -> Option<()> {
        self.begin_object()?;
        if object.is_exact_instance_of::<PyString>() {
            self.write_text(object, is_unshared(object))
        } else if let Some((bytes, len)) = number_opcodes(object) {
            self.write_prefix(&bytes, len)
        } else if object.is_exact_instance_of::<PyBytes>() {
            self.write_text(object, is_unshared(object))
        } else {
            self.write_container(object, depth)
        }
    }

    /// Writes the key of a dict. The dicts of instances share their keys, so one reference may stand for many uses.
    #[inline(always)]
    fn write_key(&mut self, key: &Bound<'py, PyAny>, depth: usize) -> Option<()> {
        if !key.is_exact_instance_of::<PyString>() {
            return self.write_object(key, depth);
        }
        self.begin_object()?;
        self.write_text(key, false)
    }

    /// Writes a `str` or `bytes`.
    #[inline(always)]
    fn write_text(&mut self, object: &Bound<'py, PyAny>, is_unshared: bool) -> Option<()> {
        if !is_unshared && let Some(index) = self.memo_index(object) {
            return self.write_reference(index);
        }
        self.write_new_text(object, is_unshared)
    }

    fn write_new_text(&mut self, object: &Bound<'py, PyAny>, is_unshared: bool) -> Option<()> {
        // An error here may start a collection. No borrowed item is used after it.
        let (text, short, long) = match object.cast_exact::<PyString>() {
            Ok(text) => (text.to_str().ok()?.as_bytes(), op::SHORT_BINUNICODE, op::BINUNICODE),
            Err(_) => (
                object.cast_exact::<PyBytes>().ok()?.as_bytes(),
                op::SHORT_BINBYTES,
                op::BINBYTES,
            ),
        };

        match u8::try_from(text.len()) {
            Ok(len) => self.write(&[short, len])?,
            Err(_) if text.len() < FRAME_BYTES_MAX => self.write(text_header(text.len(), short, long)?.bytes())?,
            Err(_) => return None,
        }
        self.write(text)?;
        self.memoize(object, is_unshared)
    }

    #[inline(never)]
    fn write_container(&mut self, object: &Bound<'py, PyAny>, depth: usize) -> Option<()> {
        let is_unshared = is_unshared(object);
        if !is_unshared && let Some(index) = self.memo_index(object) {
            return self.write_reference(index);
        }
        if depth == DEPTH_MAX {
            return None;
        }

        if let Ok(dict) = object.cast_exact::<PyDict>() {
            self.write(&[op::EMPTY_DICT])?;
            self.memoize(object, is_unshared)?;
            self.write_pairs(dict, depth + 1)
        } else if let Ok(list) = object.cast_exact::<PyList>() {
            self.write(&[op::EMPTY_LIST])?;
            self.memoize(object, is_unshared)?;
            self.write_items(list, depth + 1)
        } else {
            self.write_tuple(object.cast_exact().ok()?, is_unshared, depth + 1)
        }
    }

    #[inline(always)]
    fn write_pairs(&mut self, dict: &Bound<'py, PyDict>, depth: usize) -> Option<()> {
        let len = dict.len();
        // Versions of Python differ in what follows a last batch that is full.
        if len.is_multiple_of(BATCH_ITEMS) {
            return (len == 0).then_some(());
        }
        self.sample_before(len)?;

        // Safety: the writer runs no Python code, and keeps the GIL.
        #[expect(unsafe_code, reason = "borrows the items of the dict")]
        let mut pairs = unsafe { children::pairs(dict) };
        for first in (0..len).step_by(BATCH_ITEMS) {
            if len > 1 {
                self.write(&[op::MARK])?;
            }
            for _ in first..len.min(first + BATCH_ITEMS) {
                let [key, value] = pairs.next()?;
                self.write_key(&key, depth)?;
                self.write_object(&value, depth)?;
            }
            self.write(&[if len == 1 { op::SETITEM } else { op::SETITEMS }])?;
        }

        // Pickle reports a dict that has grown meanwhile.
        (!FREE_THREADED || pairs.next().is_none()).then_some(())
    }

    #[inline(always)]
    fn write_items(&mut self, list: &Bound<'py, PyList>, depth: usize) -> Option<()> {
        let len = list.len();
        self.sample_before(len)?;

        for first in (0..len).step_by(BATCH_ITEMS) {
            if len > 1 {
                self.write(&[op::MARK])?;
            }
            for index in first..len.min(first + BATCH_ITEMS) {
                // Safety: the writer runs no Python code, and keeps the GIL.
                #[expect(unsafe_code, reason = "borrows the items of the list")]
                let item = unsafe { children::item(list, index) }?;
                self.write_object(&item, depth)?;
            }
            self.write(&[if len == 1 { op::APPEND } else { op::APPENDS }])?;
        }
        Some(())
    }

    #[inline(always)]
    fn write_tuple(&mut self, tuple: &Bound<'py, PyTuple>, is_unshared: bool, depth: usize) -> Option<()> {
        let len = tuple.len();
        let opcode = match len {
            0 => return self.write(&[op::EMPTY_TUPLE]),
            1 => op::TUPLE1,
            2 => op::TUPLE2,
            3 => op::TUPLE3,
            _ => op::TUPLE,
        };
        self.sample_before(len)?;

        if opcode == op::TUPLE {
            self.write(&[op::MARK])?;
        }
        for item in tuple.iter_borrowed() {
            self.write_object(&item, depth)?;
        }

        // It may hold itself, through a list: pickle knows what to do then.
        if !is_unshared && self.memo_index(tuple).is_some() {
            return None;
        }
        self.write(&[opcode])?;
        self.memoize(tuple, is_unshared)
    }

    /// Samples the value once, if a container of this length is long.
    #[inline(always)]
    fn sample_before(&mut self, len: usize) -> Option<()> {
        if len > SHORT_ITEMS_MAX
            && let Some(value) = self.unsampled.take()
        {
            let mut objects_left = SAMPLE_OBJECTS_MAX;
            return sample_is_plain(value, 0, &mut objects_left).then_some(());
        }
        Some(())
    }

    #[inline(always)]
    fn write_reference(&mut self, index: u32) -> Option<()> {
        let [a, b, c, d] = index.to_le_bytes();
        if index <= u8::MAX.into() {
            self.write(&[op::BINGET, a])
        } else {
            self.write(&[op::LONG_BINGET, a, b, c, d])
        }
    }

    #[inline(always)]
    fn memo_index(&self, object: &Bound<'py, PyAny>) -> Option<u32> {
        let address = object.as_ptr() as usize;
        let found = self
            .buffers
            .memo
            .find(address_hash(address), |entry| entry.0 == address);
        found.map(|&(_, index)| index)
    }

    #[inline(always)]
    fn memoize(&mut self, object: &Bound<'py, PyAny>, is_unshared: bool) -> Option<()> {
        if !is_unshared {
            self.remember(object)?;
        }
        self.memoized = self.memoized.checked_add(1)?;
        self.write(&[op::MEMOIZE])
    }

    fn remember(&mut self, object: &Bound<'py, PyAny>) -> Option<()> {
        let address = object.as_ptr() as usize;
        let rehash = |entry: &(usize, u32)| address_hash(entry.0);
        let memo = &mut self.buffers.memo;
        memo.try_reserve(1, rehash).ok()?;
        memo.insert_unique(address_hash(address), (address, self.memoized), rehash);

        if FREE_THREADED {
            self.kept_alive.try_reserve(1).ok()?;
            self.kept_alive.push(object.clone());
        }
        Some(())
    }

    /// Appends bytes. If there is no memory for them, pickle gets the value and reports that.
    #[inline(always)]
    fn write(&mut self, bytes: &[u8]) -> Option<()> {
        let output = &mut self.buffers.output;
        if output.capacity() - output.len() < bytes.len() {
            grow(output, bytes.len())?;
        }
        output.extend_from_slice(bytes);
        Some(())
    }

    /// Appends the first `len` bytes. Copying a fixed number needs no call.
    #[inline(always)]
    fn write_prefix(&mut self, bytes: &[u8; 12], len: usize) -> Option<()> {
        let end = self.buffers.output.len() + len;
        self.write(bytes)?;
        self.buffers.output.truncate(end);
        Some(())
    }
}

#[cold]
fn grow(output: &mut Vec<u8>, additional: usize) -> Option<()> {
    output.try_reserve(additional).ok()
}
