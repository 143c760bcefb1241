//! Reads a whole value that is one *record*: a flat dict without references, or an instance whose attributes are such a
//! dict. It is the commonest value in a cache, and needs neither the stack nor the memo.
//!
//! ```text
//!                     EMPTY_DICT MARK name atom .. SETITEMS       STOP
//!   class () NEWOBJ   EMPTY_DICT MARK name atom .. SETITEMS BUILD STOP
//! ```
//!
//! Invariant: no object is created before the whole pickle is known to be a record. Only trusted bytes get here.

use pyo3::prelude::*;
use pyo3::types::{PyDict, PyString};

use super::Reader;
use super::atoms::{ReadError, no_memory, text_with_surrogates};
use super::containers::insert;
use super::flat_dicts::{References, measure_pairs, take_scalar, take_text};
use super::instances::{attributes_of, find_class, intern_string, new_instance};
use crate::pickle::objects::{dict_object, text_object};
use crate::pickle::opcodes as op;

/// The opcodes between the name of a class and the state of its instance.
const NEW_INSTANCE: [u8; 5] = [op::STACK_GLOBAL, op::MEMOIZE, op::EMPTY_TUPLE, op::NEWOBJ, op::MEMOIZE];

/// The parts of a pickle that is one record.
pub(super) struct Record<'b> {
    /// The module and the name of its class. `None` for a dict.
    class: Option<(&'b [u8], &'b [u8])>,
    /// The opcodes of its names and values.
    pairs: &'b [u8],
}

impl<'b> Record<'b> {
    /// `None` if the pickle is anything else.
    #[inline(always)]
    pub(super) fn parse(pickle: &'b [u8]) -> Option<Self> {
        let mut rest = pickle.strip_prefix(&op::PROTO_5).unwrap_or(pickle);
        let mut class = None;
        if let Ok(module) = take_short_text(&mut rest) {
            class = Some((module, take_short_text(&mut rest).ok()?));
            rest = rest.strip_prefix(&NEW_INSTANCE)?;
        }

        let items = rest.strip_prefix(&[op::EMPTY_DICT, op::MEMOIZE, op::MARK])?;
        let (pairs, end) = items.split_at(measure_pairs(items, References::None)?.bytes);
        match (class, end) {
            (None, [op::SETITEMS, op::STOP]) | (Some(_), [op::SETITEMS, op::BUILD, op::STOP]) => {
                Some(Self { class, pairs })
            }
            _ => None,
        }
    }
}

impl<'py> Reader<'py, '_> {
    #[inline(always)]
    pub(super) fn read_record(&mut self, record: Record<'_>) -> Result<Bound<'py, PyAny>, ReadError> {
        if let Some((module, name)) = record.class {
            return self.read_instance(module, name, record.pairs);
        }

        let dict = dict_object(self.py).ok_or_else(no_memory)?;
        self.fill::<false>(dict.cast_exact().map_err(|_| ReadError::NotPlain)?, record.pairs)?;
        Ok(dict)
    }

    #[inline(never)]
    fn read_instance(&mut self, module: &[u8], name: &[u8], pairs: &[u8]) -> Result<Bound<'py, PyAny>, ReadError> {
        let as_text = |text: Bound<'py, PyAny>| text.cast_into_exact::<PyString>().map_err(|_| ReadError::NotPlain);
        let module = as_text(self.key_string(module)?)?;
        let name = as_text(self.key_string(name)?)?;

        let class = find_class(&module, &name)?;
        let instance = new_instance(class.cast().map_err(|_| ReadError::NotPlain)?)?;
        self.fill::<true>(&attributes_of(&instance)?, pairs)?;
        Ok(instance)
    }

    #[inline(always)]
    fn fill<const INTERNS: bool>(&mut self, dict: &Bound<'py, PyDict>, mut rest: &[u8]) -> Result<(), ReadError> {
        let py = self.py;
        while !rest.is_empty() {
            let mut name = self.key_string(take_short_text(&mut rest)?)?.unbind();
            if INTERNS {
                intern_string(py, &mut name, self.keys.as_deref_mut());
            }
            let name = name.into_bound(py);

            let value = match take_short_text(&mut rest) {
                Ok(text) => text_object(py, text).map_or_else(|| text_with_surrogates(py, text), Ok)?,
                Err(_) => take_scalar(py, &mut rest)?,
            };
            insert(dict, &name, &value)?;
        }
        Ok(())
    }

    /// A string that many records repeat.
    #[inline(always)]
    fn key_string(&mut self, text: &[u8]) -> Result<Bound<'py, PyAny>, ReadError> {
        let object = match &mut self.keys {
            Some(keys) => keys.get(self.py, text),
            None => text_object(self.py, text),
        };
        object.map_or_else(|| text_with_surrogates(self.py, text), Ok)
    }
}

/// Returns the short string at the start of `rest`, and moves past it.
#[inline(always)]
fn take_short_text<'b>(rest: &mut &'b [u8]) -> Result<&'b [u8], ReadError> {
    match **rest {
        [op::SHORT_BINUNICODE, length, ref after @ ..] => take_text(length, after, rest),
        _ => Err(ReadError::NotPlain),
    }
}
