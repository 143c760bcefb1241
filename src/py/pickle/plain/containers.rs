//! Builds the containers of a plain pickle, and calls the few allowed classes.
//!
//! ```text
//!   stack:  .. | container | mark | key value key value      SETITEMS  ->  .. | container
//! ```
//!
//! Invariant: a class is never part of a value, and keys cost no more time than the pickle's length justifies.

use super::Reader;
use super::atoms::{ReadError, classify_error, no_memory};
use super::budget::KEYS_PER_BATCH;
use super::classes;
use crate::pickle::objects::tuple_object;
use pyo3::prelude::*;
use pyo3::types::{PyDict, PyFrozenSet, PyList, PySet, PyString, PyTuple, PyType};

impl<'py> Reader<'py, '_> {
    #[inline]
    pub(super) fn set_items(&mut self, start: usize) -> Result<(), ReadError> {
        let (below, items) = self.container_and_items(start)?;
        let dict = below.cast_exact::<PyDict>().map_err(|_| ReadError::NotPlain)?.clone();
        if !items.len().is_multiple_of(2) {
            return Err(ReadError::NotPlain);
        }

        let end = self.stack.len();
        for from in (start..end).step_by(2 * KEYS_PER_BATCH) {
            let to = end.min(from + 2 * KEYS_PER_BATCH);
            self.check_keys(&dict, from, to, 2)?;
            for pair in self.stack[from..to].chunks_exact(2) {
                dict.set_item(&pair[0], &pair[1]).map_err(classify_error)?;
            }
            self.check_inserted(&dict)?;
        }

        self.stack.truncate(start);
        Ok(())
    }

    pub(super) fn add_items(&mut self, set: &Bound<'py, PySet>, start: usize) -> Result<(), ReadError> {
        let end = self.stack.len();
        for from in (start..end).step_by(KEYS_PER_BATCH) {
            let to = end.min(from + KEYS_PER_BATCH);
            self.check_keys(set, from, to, 1)?;
            for item in &self.stack[from..to] {
                set.add(item).map_err(classify_error)?;
            }
            self.check_inserted(set)?;
        }
        Ok(())
    }

    pub(super) fn append(&mut self, start: usize) -> Result<(), ReadError> {
        let (below, items) = self.container_and_items(start)?;
        let list = below.cast_exact::<PyList>().map_err(|_| ReadError::NotPlain)?;
        for item in items {
            list.append(item).map_err(classify_error)?;
        }
        self.stack.truncate(start);
        Ok(())
    }

    pub(super) fn push_tuple(&mut self, start: usize) -> Result<(), ReadError> {
        self.check_values(start)?;
        let tuple = tuple_object(self.py, self.stack.drain(start..)).ok_or_else(no_memory)?;
        self.stack.push(tuple);
        Ok(())
    }

    /// Pushes the class with this name, if it is a plain one.
    pub(super) fn push_class(&mut self, module: &str, name: &str) -> Result<(), ReadError> {
        let Some(class) = classes::find(self.py, module, name) else {
            self.forbidden_class = Some(format!("{module}.{name}"));
            return Err(ReadError::NotPlain);
        };
        self.has_class = true;
        self.stack.push(class);
        Ok(())
    }

    /// Adds what is above the mark to the set below it.
    pub(super) fn fill_set(&mut self) -> Result<(), ReadError> {
        let start = self.pop_mark()?;
        let (below, _) = self.container_and_items(start)?;
        let set = below.cast_exact::<PySet>().map_err(|_| ReadError::NotPlain)?.clone();
        self.add_items(&set, start)?;
        self.stack.truncate(start);
        Ok(())
    }

    /// Makes a frozenset of what is above the mark.
    pub(super) fn push_frozenset(&mut self) -> Result<(), ReadError> {
        let py = self.py;
        let start = self.pop_mark()?;
        self.check_values(start)?;
        self.intern_long_keys(start, self.stack.len(), 1)?;

        // Try the keys in a set first: that takes as long, and reveals duplicate keys.
        if self.stack.len() - start > 4 * KEYS_PER_BATCH {
            let set = PySet::empty(py).map_err(classify_error)?;
            self.add_items(&set, start)?;
        }

        let keys = &self.stack[start..];
        let cost = self.budget.charge_frozen_keys(keys).ok_or(ReadError::NotPlain)?;
        let set = PyFrozenSet::new(py, keys).map_err(classify_error)?;
        self.budget.record_frozenset(&set, cost);
        self.stack.truncate(start);
        self.stack.push(set.into_any());
        Ok(())
    }

    /// The class whose module and name are on the stack.
    pub(super) fn push_named_class(&mut self) -> Result<(), ReadError> {
        let start = self.start_of_top(2)?;
        let text = |index: usize| {
            self.stack[index]
                .cast_exact::<PyString>()
                .map_err(|_| ReadError::NotPlain)
        };
        let module = text(start)?.clone();
        let name = text(start + 1)?.clone();
        self.stack.truncate(start);
        self.push_class(&module.to_string_lossy(), &name.to_string_lossy())
    }

    /// Calls the class on the stack.
    pub(super) fn call_class(&mut self) -> Result<(), ReadError> {
        let start = self.start_of_top(2)?;
        let arguments = self.stack[start + 1]
            .cast_exact::<PyTuple>()
            .map_err(|_| ReadError::NotPlain)?;
        let object = classes::call(&self.stack[start], arguments).ok_or(ReadError::NotPlain)?;
        self.stack.truncate(start);
        self.stack.push(object);
        Ok(())
    }

    /// Refuses a class among what becomes part of the value: it may only be called.
    #[inline]
    pub(super) fn check_values(&self, start: usize) -> Result<(), ReadError> {
        let is_class = |object: &Bound<'_, PyAny>| object.is_instance_of::<PyType>();
        if self.has_class && self.stack[start..].iter().any(is_class) {
            Err(ReadError::NotPlain)
        } else {
            Ok(())
        }
    }

    /// Interns the long strings among the keys, which are every `step`th object.
    #[inline]
    pub(super) fn intern_long_keys(&mut self, from: usize, to: usize, step: usize) -> Result<(), ReadError> {
        // Without a memo every string is there once.
        if self.budget.has_long_text() && self.memo.is_some() {
            for key in self.stack[from..to].iter_mut().step_by(step) {
                if let Some(interned) = self.budget.intern(key).map_err(classify_error)? {
                    *key = interned;
                }
            }
        }
        Ok(())
    }

    /// Refuses keys that take longer to hash and to compare than the bytes justify: every `step`th object.
    #[inline]
    pub(super) fn check_keys(
        &mut self,
        container: &Bound<'py, PyAny>,
        from: usize,
        to: usize,
        step: usize,
    ) -> Result<(), ReadError> {
        self.intern_long_keys(from, to, step)?;
        let keys = self.stack[from..to].iter().step_by(step);
        if self.budget.charge_keys(container, keys) {
            Ok(())
        } else {
            Err(ReadError::NotPlain)
        }
    }

    /// Records that those keys are in their container.
    #[inline]
    pub(super) fn check_inserted(&mut self, container: &Bound<'py, PyAny>) -> Result<(), ReadError> {
        if self.budget.record_insertion(container) {
            Ok(())
        } else {
            Err(ReadError::NotPlain)
        }
    }

    /// The container below `start`, and what is above it: values.
    #[inline]
    pub(super) fn container_and_items(
        &self,
        start: usize,
    ) -> Result<(&Bound<'py, PyAny>, &[Bound<'py, PyAny>]), ReadError> {
        self.check_values(start)?;
        let (below, items) = self.stack.split_at_checked(start).ok_or(ReadError::NotPlain)?;
        let container = below
            .last()
            .filter(|_| start > self.fence())
            .ok_or(ReadError::NotPlain)?;
        Ok((container, items))
    }

    /// Where the topmost `count` objects start.
    #[inline]
    pub(super) fn start_of_top(&self, count: usize) -> Result<usize, ReadError> {
        self.stack
            .len()
            .checked_sub(count)
            .filter(|&start| start >= self.fence())
            .ok_or(ReadError::NotPlain)
    }

    /// The position of the innermost mark. No opcode may take objects from below it.
    #[inline]
    pub(super) fn fence(&self) -> usize {
        self.marks.last().map_or(0, |mark| mark.start)
    }

    #[inline]
    pub(super) fn pop_mark(&mut self) -> Result<usize, ReadError> {
        self.marks
            .pop()
            .map(|mark| mark.start)
            .filter(|&start| start <= self.stack.len())
            .ok_or(ReadError::NotPlain)
    }
}
