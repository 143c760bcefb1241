//! Builds the containers of a plain pickle, and calls the few allowed classes.
//!
//! ```text
//!   stack:  .. | container | mark | key value key value      SETITEMS  ->  .. | container
//! ```
//!
//! Invariant: a class is never part of a value, and no key has a `__hash__` in Python. With a budget, keys cost no more
//! time than the pickle's length justifies.

use pyo3::ffi;
use pyo3::prelude::*;
use pyo3::types::{PyDict, PyFrozenSet, PyInt, PyList, PySet, PyString, PyTuple};

use super::atoms::{ReadError, classify_error, no_memory};
use super::budget::KEYS_PER_BATCH;
use super::workspace::{Item, push};
use super::{Reader, classes, instances};
use crate::pickle::objects::tuple_object;
use crate::pickle::opcodes as op;

/// CPython rebuilds the table of a new dict when it gets more keys than this.
pub(super) const KEYS_WITHOUT_RESIZE: usize = 5;

/// `dict[key] = value`.
#[inline(always)]
pub(super) fn insert(
    dict: &Bound<'_, PyDict>,
    key: &Bound<'_, PyAny>,
    value: &Bound<'_, PyAny>,
) -> Result<(), ReadError> {
    // Safety: all three objects are alive. A negative status means that an exception is set.
    #[expect(unsafe_code, reason = "pyo3's `set_item` is not inlined, and returns a large result")]
    let status = unsafe { ffi::PyDict_SetItem(dict.as_ptr(), key.as_ptr(), value.as_ptr()) };
    if status < 0 {
        return Err(classify_error(PyErr::fetch(dict.py())));
    }
    Ok(())
}

impl<'py> Reader<'py, '_> {
    /// Puts the keys and values from `start` on into what is below them.
    pub(super) fn set_items(&mut self, start: usize) -> Result<(), ReadError> {
        let end = self.space.stack.len();
        if !(end - start).is_multiple_of(2) {
            return Err(ReadError::NotPlain);
        }

        let dict = match self.item_below(start)? {
            state @ (Item::Attributes | Item::Slots) => return self.build_instance(state, start),
            dict => dict,
        };

        if self.budget.is_some() {
            self.insert_within_budget(dict, start)?;
        } else if end - start > 2 * KEYS_WITHOUT_RESIZE {
            self.insert_row(dict, start)?;
        } else {
            self.insert_pairs(dict, start, end)?;
        }

        self.space.stack.truncate(start);
        Ok(())
    }

    #[inline(always)]
    fn insert_pairs(&self, dict: Item, from: usize, to: usize) -> Result<(), ReadError> {
        let dict = self.exact::<PyDict>(dict)?;
        for &[key, value] in self.space.stack[from..to].as_chunks().0 {
            let key = self.space.object(self.py, key)?;
            self.check_hash(key)?;
            insert(dict, key, self.space.object(self.py, value)?)?;
        }
        Ok(())
    }

    /// Fills a dict. If it has the keys of the last such dict, it starts as a copy of that, whose table need not grow.
    fn insert_row(&mut self, item: Item, start: usize) -> Result<(), ReadError> {
        let end = self.space.stack.len();
        let key_count = (end - start) / 2;
        let dict = self.exact::<PyDict>(item)?;
        if !dict.is_empty() {
            return self.insert_pairs(item, start, end);
        }

        if let Some(last_row) = self.last_row
            && self.space.row_keys.len() == key_count
            && let (pairs, _) = self.space.stack[start..].as_chunks::<2>()
            && pairs
                .iter()
                .zip(&self.space.row_keys)
                .all(|([key, _], last)| key == last)
            && let last_row = self.exact::<PyDict>(last_row)?
            && last_row.len() == key_count
        {
            dict.update(last_row.as_mapping()).map_err(classify_error)?;
            return self.insert_pairs(item, start, end);
        }

        self.insert_pairs(item, start, end)?;
        let has_distinct_keys = self.exact::<PyDict>(item)?.len() == key_count;
        if has_distinct_keys && key_count <= KEYS_PER_BATCH {
            let space = &mut *self.space;
            space.row_keys.clear();
            space.row_keys.extend(space.stack[start..].iter().step_by(2));
            self.last_row = Some(item);
        }
        Ok(())
    }

    fn insert_within_budget(&mut self, dict: Item, start: usize) -> Result<(), ReadError> {
        let container = self.exact::<PyDict>(dict)?.clone();
        let end = self.space.stack.len();
        for from in (start..end).step_by(2 * KEYS_PER_BATCH) {
            let to = end.min(from + 2 * KEYS_PER_BATCH);
            self.charge_keys(&container, from, to, 2)?;
            self.insert_pairs(dict, from, to)?;
            self.record_insertion(&container)?;
        }
        Ok(())
    }

    fn add_items(&mut self, set: &Bound<'py, PySet>, start: usize) -> Result<(), ReadError> {
        let end = self.space.stack.len();
        for from in (start..end).step_by(KEYS_PER_BATCH) {
            let to = end.min(from + KEYS_PER_BATCH);
            self.charge_keys(set, from, to, 1)?;
            for key in self.space.objects_of(self.py, &self.space.stack[from..to])? {
                self.check_hash(key)?;
                set.add(key).map_err(classify_error)?;
            }
            self.record_insertion(set)?;
        }
        Ok(())
    }

    pub(super) fn append(&mut self, start: usize) -> Result<(), ReadError> {
        let list = self.exact::<PyList>(self.item_below(start)?)?;
        for &item in &self.space.stack[start..] {
            list.append(self.space.object(self.py, item)?).map_err(classify_error)?;
        }
        self.space.stack.truncate(start);
        Ok(())
    }

    pub(super) fn push_tuple(&mut self, start: usize) -> Result<(), ReadError> {
        let items = self.space.objects_of(self.py, &self.space.stack[start..])?;
        let tuple = tuple_object(self.py, items).ok_or_else(no_memory)?;
        self.space.stack.truncate(start);
        self.push_memoized(tuple)
    }

    /// Adds what is above the mark to the set below it.
    pub(super) fn fill_set(&mut self) -> Result<(), ReadError> {
        let start = self.pop_mark()?;
        let set = self.exact::<PySet>(self.item_below(start)?)?.clone();
        self.add_items(&set, start)?;
        self.space.stack.truncate(start);
        Ok(())
    }

    /// Makes a frozenset of what is above the mark.
    pub(super) fn push_frozenset(&mut self) -> Result<(), ReadError> {
        let py = self.py;
        let start = self.pop_mark()?;
        let end = self.space.stack.len();
        self.intern_long_keys(start, end, 1)?;

        // Try the keys in a set first: that takes as long, and reveals duplicate keys.
        if self.budget.is_some() && end - start > 4 * KEYS_PER_BATCH {
            let set = PySet::empty(py).map_err(classify_error)?;
            self.add_items(&set, start)?;
        }

        let keys = self.space.objects_of(py, &self.space.stack[start..])?;
        keys.clone().try_for_each(|key| self.check_hash(key))?;
        let cost = match &mut self.budget {
            Some(budget) => budget.charge_frozen_keys(keys.clone()).ok_or(ReadError::NotPlain)?,
            None => 0,
        };

        let set = PyFrozenSet::new(py, keys).map_err(classify_error)?;
        if let Some(budget) = &mut self.budget {
            budget.record_frozenset(&set, cost);
        }
        self.space.stack.truncate(start);
        self.push_memoized(set.into_any())
    }

    /// Pushes the class with this name, if it is a plain one.
    pub(super) fn push_plain_class(&mut self, module: &str, name: &str) -> Result<(), ReadError> {
        let Some(class) = classes::find(self.py, module, name) else {
            self.forbidden_class = Some(format!("{module}.{name}"));
            return Err(ReadError::NotPlain);
        };
        self.push_class(class)
    }

    /// Pushes the class whose module and name are on the stack.
    pub(super) fn push_named_class(&mut self) -> Result<(), ReadError> {
        let start = self.start_of_top(2)?;
        let module = self.exact::<PyString>(self.space.stack[start])?.clone();
        let name = self.exact::<PyString>(self.space.stack[start + 1])?.clone();
        self.space.stack.truncate(start);
        if !self.is_trusted() {
            return self.push_plain_class(&module.to_string_lossy(), &name.to_string_lossy());
        }

        // Give up before the lookup, if the class will be called with arguments.
        let is_plain = || classes::find(self.py, &module.to_string_lossy(), &name.to_string_lossy()).is_some();
        if !self.rest.starts_with(&[op::MEMOIZE, op::EMPTY_TUPLE, op::NEWOBJ]) && !is_plain() {
            return Err(ReadError::NotPlain);
        }
        self.push_class(instances::find_class(&module, &name)?)
    }

    fn push_class(&mut self, class: Bound<'py, PyAny>) -> Result<(), ReadError> {
        let index = self.space.own(class)?;
        push(&mut self.space.stack, Item::Class(index))
    }

    /// Calls the class on the stack.
    pub(super) fn call_class(&mut self) -> Result<(), ReadError> {
        let start = self.start_of_top(2)?;
        let Item::Class(index) = self.space.stack[start] else {
            return Err(ReadError::NotPlain);
        };

        let class = self.space.objects[index as usize].bind(self.py);
        let arguments = self.exact::<PyTuple>(self.space.stack[start + 1])?;
        let object = classes::call(class, arguments).ok_or(ReadError::NotPlain)?;
        self.space.stack.truncate(start);
        self.push_memoized(object)
    }

    /// Refuses a key that may be or contain an instance, whose hash would run Python code.
    #[inline(always)]
    pub(super) fn check_hash(&self, key: &Bound<'py, PyAny>) -> Result<(), ReadError> {
        if !self.has_instances || key.is_exact_instance_of::<PyString>() || key.is_exact_instance_of::<PyInt>() {
            Ok(())
        } else {
            Err(ReadError::NotPlain)
        }
    }

    /// Interns the long strings among the keys, which are every `step`th item.
    #[inline]
    fn intern_long_keys(&mut self, from: usize, to: usize, step: usize) -> Result<(), ReadError> {
        let Some(budget) = self.budget.as_mut().filter(|budget| budget.has_long_text()) else {
            return Ok(());
        };

        for position in (from..to).step_by(step) {
            let key = self.space.object(self.py, self.space.stack[position])?;
            if let Some(interned) = budget.intern(key).map_err(classify_error)? {
                self.space.stack[position] = Item::Object(self.space.own(interned)?);
            }
        }
        Ok(())
    }

    /// Refuses keys that take longer to hash and to compare than the bytes justify: every `step`th item.
    #[inline]
    fn charge_keys(
        &mut self,
        container: &Bound<'py, PyAny>,
        from: usize,
        to: usize,
        step: usize,
    ) -> Result<(), ReadError> {
        self.intern_long_keys(from, to, step)?;
        let Some(budget) = &mut self.budget else { return Ok(()) };

        let items = self.space.objects_of(self.py, &self.space.stack[from..to])?;
        let is_affordable = budget.charge_keys(container, items.step_by(step));
        is_affordable.then_some(()).ok_or(ReadError::NotPlain)
    }

    /// Records that the charged keys are in their container.
    #[inline]
    fn record_insertion(&mut self, container: &Bound<'py, PyAny>) -> Result<(), ReadError> {
        let Some(budget) = &mut self.budget else { return Ok(()) };
        let is_affordable = budget.record_insertion(container);
        is_affordable.then_some(()).ok_or(ReadError::NotPlain)
    }

    /// The object of an item, which must have exactly this type.
    #[inline(always)]
    pub(super) fn exact<T: pyo3::PyTypeInfo>(&self, item: Item) -> Result<&Bound<'py, T>, ReadError> {
        let object = self.space.object(self.py, item)?;
        object.cast_exact().map_err(|_| ReadError::NotPlain)
    }

    /// The container of the items from `start` on.
    #[inline(always)]
    pub(super) fn item_below(&self, start: usize) -> Result<Item, ReadError> {
        if start > self.fence() {
            Ok(self.space.stack[start - 1])
        } else {
            Err(ReadError::NotPlain)
        }
    }

    /// Where the topmost `count` items start.
    #[inline(always)]
    pub(super) fn start_of_top(&self, count: usize) -> Result<usize, ReadError> {
        let start = self.space.stack.len().checked_sub(count);
        start.filter(|&start| start >= self.fence()).ok_or(ReadError::NotPlain)
    }

    /// The position of the innermost mark. No opcode may take items from below it.
    #[inline(always)]
    fn fence(&self) -> usize {
        self.space.marks.last().map_or(0, |mark| mark.start)
    }

    #[inline(always)]
    pub(super) fn pop_mark(&mut self) -> Result<usize, ReadError> {
        self.space.marks.pop().map(|mark| mark.start).ok_or(ReadError::NotPlain)
    }
}
