//! ```text
//!   stack:  .. | container | mark | key value key value      SETITEMS  ->  .. | container
//! ```
//! Builds the containers of a plain pickle, and calls the few allowed classes.
//!
//! Invariant: a class is never part of a value, and keys cost no more time than the pickle's length justifies.

use super::objects::tuple_object;
use super::plain::Reader;
use super::plain_atoms::{Stop, drop_error, no_memory};
use super::plain_types;
use super::plain_work::KEYS_AT_ONCE;
use pyo3::prelude::*;
use pyo3::types::{PyDict, PyFrozenSet, PyList, PySet, PyString, PyTuple, PyType};

impl<'py> Reader<'py, '_> {
    #[inline]
    pub(super) fn set_items(&mut self, start: usize) -> Result<(), Stop> {
        let (below, items) = self.split(start)?;
        let dict = below.cast_exact::<PyDict>().map_err(|_| Stop::NotPlain)?.clone();
        if !items.len().is_multiple_of(2) {
            return Err(Stop::NotPlain);
        }
        let end = self.stack.len();
        for from in (start..end).step_by(2 * KEYS_AT_ONCE) {
            let to = end.min(from + 2 * KEYS_AT_ONCE);
            self.check_keys(&dict, from, to, 2)?;
            for pair in self.stack[from..to].chunks_exact(2) {
                dict.set_item(&pair[0], &pair[1]).map_err(drop_error)?;
            }
            self.check_put(&dict)?;
        }
        self.stack.truncate(start);
        Ok(())
    }

    pub(super) fn add_items(&mut self, set: &Bound<'py, PySet>, start: usize) -> Result<(), Stop> {
        let end = self.stack.len();
        for from in (start..end).step_by(KEYS_AT_ONCE) {
            let to = end.min(from + KEYS_AT_ONCE);
            self.check_keys(set, from, to, 1)?;
            self.stack[from..to]
                .iter()
                .try_for_each(|item| set.add(item))
                .map_err(drop_error)?;
            self.check_put(set)?;
        }
        Ok(())
    }

    pub(super) fn append(&mut self, start: usize) -> Result<(), Stop> {
        let (below, items) = self.split(start)?;
        let list = below.cast_exact::<PyList>().map_err(|_| Stop::NotPlain)?;
        items
            .iter()
            .try_for_each(|item| list.append(item))
            .map_err(drop_error)?;
        self.stack.truncate(start);
        Ok(())
    }

    pub(super) fn tuple(&mut self, start: usize) -> Result<(), Stop> {
        self.check_values(start)?;
        let tuple = tuple_object(self.py, self.stack.drain(start..)).ok_or_else(no_memory)?;
        self.stack.push(tuple);
        Ok(())
    }

    /// A class, by the name that the bytes give it.
    pub(super) fn class(&mut self, module: &str, name: &str) -> Result<(), Stop> {
        let Some(class) = plain_types::find(self.py, module, name) else {
            self.foreign = Some(format!("{module}.{name}"));
            return Err(Stop::NotPlain);
        };
        self.has_class = true;
        self.stack.push(class);
        Ok(())
    }

    /// Adds what is above the mark to the set below it.
    pub(super) fn fill_set(&mut self) -> Result<(), Stop> {
        let start = self.mark()?;
        let (below, _) = self.split(start)?;
        let set = below.cast_exact::<PySet>().map_err(|_| Stop::NotPlain)?.clone();
        self.add_items(&set, start)?;
        self.stack.truncate(start);
        Ok(())
    }

    /// Makes a frozenset of what is above the mark.
    pub(super) fn frozen_set(&mut self) -> Result<(), Stop> {
        let py = self.py;
        let start = self.mark()?;
        self.check_values(start)?;
        self.share_texts(start, self.stack.len(), 1)?;
        // It takes as long in a set, which reveals duplicate keys.
        if self.stack.len() - start > 4 * KEYS_AT_ONCE {
            let set = PySet::empty(py).map_err(drop_error)?;
            self.add_items(&set, start)?;
        }
        let keys = &self.stack[start..];
        let cost = self.work.frozen_keys(keys).ok_or(Stop::NotPlain)?;
        let set = PyFrozenSet::new(py, keys).map_err(drop_error)?;
        self.work.made(&set, cost);
        self.stack.truncate(start);
        self.stack.push(set.into_any());
        Ok(())
    }

    /// The class whose module and name are on the stack.
    pub(super) fn named_class(&mut self) -> Result<(), Stop> {
        let start = self.above(2)?;
        let text = |at: usize| self.stack[at].cast_exact::<PyString>().map_err(|_| Stop::NotPlain);
        let module = text(start)?.clone();
        let name = text(start + 1)?.clone();
        self.stack.truncate(start);
        self.class(&module.to_string_lossy(), &name.to_string_lossy())
    }

    /// Calls the class on the stack.
    pub(super) fn call_class(&mut self) -> Result<(), Stop> {
        let start = self.above(2)?;
        let arguments = self.stack[start + 1]
            .cast_exact::<PyTuple>()
            .map_err(|_| Stop::NotPlain)?;
        let object = plain_types::call(&self.stack[start], arguments).ok_or(Stop::NotPlain)?;
        self.stack.truncate(start);
        self.stack.push(object);
        Ok(())
    }

    /// Refuses a class among what becomes part of the value: it may only be called.
    #[inline]
    pub(super) fn check_values(&self, start: usize) -> Result<(), Stop> {
        let is_class = |object: &Bound<'_, PyAny>| object.is_instance_of::<PyType>();
        if self.has_class && self.stack[start..].iter().any(is_class) {
            Err(Stop::NotPlain)
        } else {
            Ok(())
        }
    }

    /// Puts the first that is equal in the place of long strings: every `step`th object, which become keys.
    #[inline]
    pub(super) fn share_texts(&mut self, from: usize, to: usize, step: usize) -> Result<(), Stop> {
        // Without a memo every string is there once.
        if self.work.has_long_text() && self.memo.is_some() {
            for key in self.stack[from..to].iter_mut().step_by(step) {
                if let Some(first) = self.work.first(key).map_err(drop_error)? {
                    *key = first;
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
    ) -> Result<(), Stop> {
        self.share_texts(from, to, step)?;
        let keys = self.stack[from..to].iter().step_by(step);
        if self.work.keys(container, keys) {
            Ok(())
        } else {
            Err(Stop::NotPlain)
        }
    }

    /// Records that those keys are in their container.
    #[inline]
    pub(super) fn check_put(&mut self, container: &Bound<'py, PyAny>) -> Result<(), Stop> {
        if self.work.put(container) {
            Ok(())
        } else {
            Err(Stop::NotPlain)
        }
    }

    /// The container below `start`, and what is above it: values.
    #[inline]
    pub(super) fn split(&self, start: usize) -> Result<(&Bound<'py, PyAny>, &[Bound<'py, PyAny>]), Stop> {
        self.check_values(start)?;
        let (below, items) = self.stack.split_at_checked(start).ok_or(Stop::NotPlain)?;
        let container = below.last().filter(|_| start > self.fence()).ok_or(Stop::NotPlain)?;
        Ok((container, items))
    }

    /// Where the topmost `count` objects start.
    #[inline]
    pub(super) fn above(&self, count: usize) -> Result<usize, Stop> {
        self.stack
            .len()
            .checked_sub(count)
            .filter(|&start| start >= self.fence())
            .ok_or(Stop::NotPlain)
    }

    /// What was put before a mark is not what comes after it.
    #[inline]
    pub(super) fn fence(&self) -> usize {
        self.marks.last().map_or(0, |mark| mark.start)
    }

    #[inline]
    pub(super) fn mark(&mut self) -> Result<usize, Stop> {
        self.marks
            .pop()
            .map(|mark| mark.start)
            .filter(|&start| start <= self.stack.len())
            .ok_or(Stop::NotPlain)
    }
}
