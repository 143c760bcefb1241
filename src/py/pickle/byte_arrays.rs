//! Pickles bytearrays safely on free-threaded Python. CPython's pickler reads one without its lock, so a thread that resizes it
//! meanwhile makes the pickle truncated or wrong. Used by `buffers.rs`.
//!
//! The pickler's `persistent_id` hook replaces each bytearray with a copy that was taken under the lock. The pickler writes
//! that copy and then a `BINPERSID` opcode, which is removed afterwards. The result is an ordinary pickle.

use std::collections::HashMap;

use pyo3::prelude::*;
use pyo3::types::PyByteArray;

use super::opcodes as op;
use crate::errors::raise;
use crate::runtime::unwinding::Run;
use dcc_core::system::lock::Mutex;
use dcc_core::system::out_of_memory;
use dcc_model::error::Need;

/// The bytearrays of the value that is being pickled, by address: each original, which keeps its address taken, and its copy.
#[pyclass(frozen)]
#[derive(Default)]
pub(super) struct ByteArrayCopies(Mutex<HashMap<usize, [Py<PyAny>; 2]>>);

#[pymethods]
impl ByteArrayCopies {
    /// Returns the copy of a bytearray, and None for any other object. A bytearray that occurs twice has one copy.
    #[pyo3(signature = (object, /))]
    fn persistent_id(&self, object: &Bound<'_, PyAny>) -> PyResult<Option<Py<PyAny>>> {
        if !object.is_exact_instance_of::<PyByteArray>() {
            return Ok(None);
        }

        let py = object.py();
        let address = object.as_ptr() as usize;
        if let Some([_, copy]) = self.0.lock().get(&address) {
            return Ok(Some(copy.clone_ref(py)));
        }

        let copy = object.run_method("copy", ())?.unbind();
        self.0
            .lock()
            .insert(address, [object.clone().unbind(), copy.clone_ref(py)]);
        Ok(Some(copy))
    }
}

impl ByteArrayCopies {
    /// Drops the copies. If there were any, returns the pickle without its `BINPERSID` opcodes.
    pub(super) fn finish(&self, pickle: &[u8]) -> PyResult<Option<Vec<u8>>> {
        let copies = std::mem::take(&mut *self.0.lock());
        if copies.is_empty() {
            return Ok(None);
        }

        drop(copies);
        let mut kept = out_of_memory::vec_with_capacity(Need::Value, pickle.len()).map_err(raise)?;
        let mut rest = pickle;
        while let Some(len) = opcode_len(rest) {
            let (opcode, others) = rest.split_at(len);
            // Frames are optional, and their lengths would now be wrong.
            if !matches!(opcode[0], op::BINPERSID | op::FRAME) {
                kept.extend_from_slice(opcode);
            }
            rest = others;
        }
        Ok(Some(kept))
    }
}

/// The length of the first opcode with its argument, for the opcodes that protocol 5 writes. `None` at the end.
fn opcode_len(pickle: &[u8]) -> Option<usize> {
    let (opcode, rest) = pickle.split_first()?;
    let counted = |width: usize| width + rest[..width].iter().rfold(0, |len, &byte| len << 8 | usize::from(byte));
    let argument_len = match *opcode {
        op::BININT1 | op::BINGET | op::PROTO | op::EXT1 => 1,
        op::BININT2 | op::EXT2 => 2,
        op::BININT | op::LONG_BINGET | op::EXT4 => 4,
        op::BINFLOAT | op::FRAME => 8,
        op::SHORT_BINBYTES | op::SHORT_BINUNICODE | op::LONG1 => counted(1),
        op::BINBYTES | op::BINUNICODE | op::LONG4 => counted(4),
        op::BYTEARRAY8 | op::BINUNICODE8 | op::BINBYTES8 => counted(8),
        _ => 0,
    };
    Some(1 + argument_len)
}
