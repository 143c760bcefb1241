//! Builds the key of a memoized call: binds its arguments to the parameters, and writes them in signature order.
//!
//! Invariant: a key equals that of `KeyBuilder.text` in `_keys/calls.py`, byte for byte. Every call that is invalid or
//! unusual is left to that method, before any user code such as `__cache_key__` has run.

use pyo3::exceptions::PyTypeError;
use pyo3::prelude::*;
use pyo3::types::{PyDict, PyString, PyTuple};
use pyo3::{PyTraverseError, PyVisit};
use smallvec::SmallVec;

use super::text::{CHARS_MAX, escape_braces, write_plain};
use crate::hit::key_text::KeyText;
use crate::runtime::once::{self, intern};
use crate::runtime::unwinding::{Run, call};

/// The arguments of a call.
#[derive(Clone, Copy)]
pub(super) struct Arguments<'a, 'py> {
    /// The first positional argument of a bound method.
    pub(super) instance: Option<&'a Bound<'py, PyAny>>,
    pub(super) args: &'a Bound<'py, PyTuple>,
    pub(super) kwargs: Option<&'a Bound<'py, PyDict>>,
}

impl<'py> Arguments<'_, 'py> {
    /// All positional arguments and the keyword arguments, for Python code.
    pub(super) fn objects(self) -> PyResult<(Bound<'py, PyTuple>, Bound<'py, PyDict>)> {
        let py = self.args.py();
        let args = match self.instance {
            Some(instance) => PyTuple::new(py, Vec::from_iter([instance.clone()].into_iter().chain(self.args)))?,
            None => self.args.clone(),
        };
        Ok((args, self.kwargs.map_or_else(|| PyDict::new(py), Bound::clone)))
    }
}

/// A parameter other than `*args` and `**kwargs`: `PlannedParameter` in `_keys/calls.py`.
#[derive(FromPyObject)]
#[pyo3(crate = "once::fork_safe")]
struct Parameter {
    name: Py<PyString>,
    label: String,
    is_ignored: bool,
    default: Option<String>,
}

/// How the keys of one function are built: `KeyPlan` in `_keys/calls.py`, which describes the fields.
#[derive(FromPyObject)]
#[pyo3(crate = "once::fork_safe")]
pub(super) struct Plan {
    prefix: String,
    parameters: Vec<Parameter>,
    positional: usize,
    positional_only: usize,
    args_name: Option<Py<PyString>>,
    takes_kwargs: bool,
    ignore: Vec<String>,
    is_method: bool,
    text_of: Py<PyAny>,
    text_of_self: Py<PyAny>,
    text_after_error: Py<PyAny>,
    bounded: Py<PyAny>,
    identities: Py<PyDict>,
}

/// Why no key was built.
enum KeyFailure {
    /// `KeyBuilder.text` must build it, or raise.
    NeedsPython,
    Raised(PyErr),
}

impl From<PyErr> for KeyFailure {
    fn from(error: PyErr) -> Self {
        Self::Raised(error)
    }
}

/// A keyword argument of a call.
struct Keyword<'py> {
    /// The index of its parameter, or [`EXTRA`].
    index: usize,
    name: Bound<'py, PyString>,
    value: Bound<'py, PyAny>,
}

type Keywords<'py> = SmallVec<Keyword<'py>, 4>;

/// The index of an argument that goes to `**kwargs`.
const EXTRA: usize = usize::MAX;

impl Plan {
    /// Appends the key of a call to `text`. Returns false if `KeyBuilder.text` must build it.
    /// With `has_slots`, its braces are escaped.
    #[inline]
    pub(super) fn write(&self, arguments: Arguments<'_, '_>, has_slots: bool, text: &mut KeyText) -> PyResult<bool> {
        text.push(self.prefix.as_bytes());
        let start = text.len();
        let written = self.write_arguments(arguments, text).and_then(|()| {
            if text.len() - start > CHARS_MAX {
                self.shorten(arguments.args.py(), text, start)
            } else {
                Ok(())
            }
        });

        text.push(b")");
        if has_slots {
            escape_braces(text, start - self.prefix.len());
        }

        match written {
            Ok(()) => Ok(true),
            Err(KeyFailure::NeedsPython) => Ok(false),
            Err(KeyFailure::Raised(error)) => Err(error),
        }
    }

    #[inline]
    fn write_arguments(&self, arguments: Arguments<'_, '_>, text: &mut KeyText) -> Result<(), KeyFailure> {
        let Arguments { instance, args, kwargs } = arguments;
        let instance_count = usize::from(instance.is_some());
        let start = text.len();
        let positional_count = instance_count + args.len();
        if positional_count > self.positional && self.args_name.is_none() {
            return Err(KeyFailure::NeedsPython);
        }

        let mut keywords = Keywords::new();
        if let Some(kwargs) = kwargs {
            self.bind(kwargs, positional_count.min(self.positional), &mut keywords)?;
        }

        for (index, parameter) in self
            .parameters
            .iter()
            .enumerate()
            .skip(positional_count.min(self.positional))
        {
            if parameter.default.is_none() && !keywords.iter().any(|keyword| keyword.index == index) {
                return Err(KeyFailure::NeedsPython);
            }
        }

        let positional = |index: usize| match instance {
            Some(instance) if index == 0 => Ok(instance.as_borrowed()),
            _ => args.get_borrowed_item(index - instance_count),
        };

        let write_parameter = |index: usize, text: &mut KeyText| {
            let value = match index < positional_count.min(self.positional) {
                true => Some(positional(index)?),
                false => keywords
                    .iter()
                    .find(|keyword| keyword.index == index)
                    .map(|keyword| keyword.value.as_borrowed()),
            };
            self.write_parameter(index, value.as_deref(), text, start)
        };

        for index in 0..self.positional {
            write_parameter(index, text)?;
        }

        if let Some(name) = &self.args_name {
            for index in self.positional..positional_count {
                write_separator(text, start);
                text.push(b"*");
                self.write_value(name, &*positional(index)?, text)?;
            }
        }

        for index in self.positional..self.parameters.len() {
            write_parameter(index, text)?;
        }

        if self.takes_kwargs {
            self.write_extra(&keywords, text, start)
        } else {
            Ok(())
        }
    }

    /// Finds the parameter of each keyword argument. The first `filled` parameters have positional arguments.
    fn bind<'py>(
        &self,
        kwargs: &Bound<'py, PyDict>,
        filled: usize,
        keywords: &mut Keywords<'py>,
    ) -> Result<(), KeyFailure> {
        for (name, value) in kwargs {
            let name = name
                .cast_into_exact::<PyString>()
                .map_err(|_| KeyFailure::NeedsPython)?;

            // Names in source code are interned, so they are nearly always the same object.
            let index = self
                .parameters
                .iter()
                .position(|parameter| parameter.name.is(&name))
                .or_else(|| {
                    let content = name.to_str().ok()?;
                    self.parameters
                        .iter()
                        .position(|parameter| parameter.name.bind(name.py()) == content)
                });

            match index {
                Some(index) if index >= filled.max(self.positional_only) => {
                    keywords.push(Keyword { index, name, value })
                }
                None if self.takes_kwargs && name.to_str().is_ok_and(is_ascii_identifier) => {
                    keywords.push(Keyword {
                        index: EXTRA,
                        name,
                        value,
                    });
                }
                _ => return Err(KeyFailure::NeedsPython),
            }
        }
        Ok(())
    }

    #[inline(always)]
    fn write_parameter(
        &self,
        index: usize,
        value: Option<&Bound<'_, PyAny>>,
        text: &mut KeyText,
        start: usize,
    ) -> Result<(), KeyFailure> {
        let parameter = &self.parameters[index];
        if parameter.is_ignored {
            return Ok(());
        }

        write_separator(text, start);
        if !parameter.label.is_empty() {
            text.push(parameter.label.as_bytes());
        }

        match value {
            Some(instance) if index == 0 && self.is_method => self.write_self(&parameter.name, instance, text),
            Some(value) => self.write_value(&parameter.name, value, text),
            None => {
                let default = parameter.default.as_ref().ok_or(KeyFailure::NeedsPython)?;
                text.push(default.as_bytes());
                Ok(())
            }
        }
    }

    /// Writes the arguments for `**kwargs`, sorted by name.
    fn write_extra(&self, keywords: &Keywords<'_>, text: &mut KeyText, start: usize) -> Result<(), KeyFailure> {
        let mut extra: SmallVec<_, 4> = SmallVec::new();
        for keyword in keywords.iter().filter(|keyword| keyword.index == EXTRA) {
            let name = keyword.name.to_str()?;
            if !self.ignore.iter().any(|ignored| ignored == name) {
                extra.push((name, keyword));
            }
        }

        extra.sort_unstable_by_key(|&(name, ..)| name);
        for (name, keyword) in extra {
            write_separator(text, start);
            text.push(name.as_bytes());
            text.push(b"=");
            self.write_value(keyword.name.as_unbound(), &keyword.value, text)?;
        }
        Ok(())
    }

    #[inline(always)]
    fn write_value(&self, name: &Py<PyString>, value: &Bound<'_, PyAny>, text: &mut KeyText) -> Result<(), KeyFailure> {
        let start = text.len();
        if write_plain(value, text).is_some() {
            return Ok(());
        }
        if super::text::is_large(value) {
            return Err(KeyFailure::NeedsPython);
        }
        text.truncate(start);
        self.write_result(&self.text_of, name, value, text)
    }

    fn write_self(
        &self,
        name: &Py<PyString>,
        instance: &Bound<'_, PyAny>,
        text: &mut KeyText,
    ) -> Result<(), KeyFailure> {
        match self.identity_of(instance)? {
            Some(identity) => write_object(&identity, text),
            None => self.write_result(&self.text_of_self, name, instance, text),
        }
    }

    /// Appends the text that a Python function returns for the argument with this name.
    #[inline(never)]
    fn write_result(
        &self,
        function: &Py<PyAny>,
        name: &Py<PyString>,
        value: &Bound<'_, PyAny>,
        text: &mut KeyText,
    ) -> Result<(), KeyFailure> {
        let py = value.py();
        let result = match call(function.bind(py), Some(value)) {
            // The value may be a sentinel default. If not, the error needs the parameter's name.
            Err(error) if error.is_instance_of::<PyTypeError>(py) => {
                self.text_after_error.bind(py).run((name, value, error.into_value(py)))
            }
            result => result,
        };
        write_object(&result?, text)
    }

    /// The name of an instance whose results are cached per object, if it has one already. See `text_of_self`.
    fn identity_of<'py>(&self, instance: &Bound<'py, PyAny>) -> PyResult<Option<Bound<'py, PyAny>>> {
        let py = instance.py();
        let Some(known) = self.identities.bind(py).get_item(instance.as_ptr() as usize)? else {
            return Ok(None);
        };
        let (reference, name, class): (Bound<'py, PyAny>, Bound<'py, PyAny>, usize) = known.extract()?;
        let is_known = class == instance.get_type_ptr() as usize && call(&reference, None)?.is(instance);
        Ok((is_known && !has_attribute(instance, intern!(py, "__cache_key__"))).then_some(name))
    }

    /// Replaces the arguments, which begin at `start`, by their digest if they have too many characters.
    #[cold]
    fn shorten(&self, py: Python<'_>, text: &mut KeyText, start: usize) -> Result<(), KeyFailure> {
        let arguments = PyString::from_bytes(py, &text.bytes()[start..])?;
        text.truncate(start);
        write_object(&call(self.bounded.bind(py), Some(&arguments))?, text)
    }

    pub(super) fn traverse(&self, visit: &PyVisit<'_>) -> Result<(), PyTraverseError> {
        [
            &self.text_of,
            &self.text_of_self,
            &self.text_after_error,
            &self.bounded,
            self.identities.as_any(),
        ]
        .into_iter()
        .try_for_each(|object| visit.call(object))
    }
}

/// Writes a comma unless the next argument is the first, which begins at `start`. No argument has an empty text.
#[inline(always)]
fn write_separator(text: &mut KeyText, start: usize) {
    if text.len() > start {
        text.push(b", ");
    }
}

/// `hasattr` without the cost of an exception. The object's class must not customise attribute access.
fn has_attribute(object: &Bound<'_, PyAny>, name: &Bound<'_, PyString>) -> bool {
    #[expect(
        unsafe_code,
        reason = "pyo3 creates an AttributeError for each missing attribute before Python 3.13"
    )]
    // Safety: both objects are alive, and the function leaves no exception set.
    unsafe {
        pyo3::ffi::PyObject_HasAttr(object.as_ptr(), name.as_ptr()) == 1
    }
}

/// "self" does not count, because it has a text of its own.
fn is_ascii_identifier(name: &str) -> bool {
    let is_word = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
    is_word && name.bytes().next().is_some_and(|first| !first.is_ascii_digit()) && name != "self"
}

fn write_object(string: &Bound<'_, PyAny>, text: &mut KeyText) -> Result<(), KeyFailure> {
    let content = string.cast::<PyString>().ok().and_then(|string| string.to_str().ok());
    let content = content
        .filter(|content| !content.is_empty())
        .ok_or(KeyFailure::NeedsPython)?;
    text.push(content.as_bytes());
    Ok(())
}
