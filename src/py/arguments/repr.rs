//! Formats a Python argument for an error message.
//!
//! ```text
//!   3.5 -> 3.5      'text' -> 'text'      10**5000 -> an int of 16610 bits      an object -> a Thing
//! ```
//!
//! Invariant: for any argument, no user code runs, nothing can fail, and the text is short and has no control characters.

use std::borrow::Cow;

use pyo3::prelude::*;
use pyo3::types::{PyBool, PyBytes, PyFloat, PyInt, PyList, PySlice, PyString, PyTuple, PyType};

use crate::runtime::unwinding::Run;
use dcc_model::escape::Escaped;
use dcc_model::{call_keys, tokens};

/// An int with more bits is not printed: that takes quadratic time, and Python refuses it.
const BITS_MAX: usize = 4096;

/// The most characters of a text, and the most items of a list, that are shown.
const CHARS_MAX: isize = 80;
const ITEMS_MAX: usize = 4;

/// A short, safe `repr` of a rejected value.
pub(crate) fn shown(value: &Bound<'_, PyAny>) -> String {
    builtin_repr(value, 0).unwrap_or_else(|| describe_type(value))
}

/// A key of any type, with its arguments and random tokens masked.
pub(crate) fn key(key: &Bound<'_, PyAny>) -> String {
    // A string is masked before it is shortened, which could split a token.
    let text = key
        .cast::<PyString>()
        .map_or_else(|_| shown(key), |key| shown(&mask_key(key)));
    tokens::mask(&text).into_owned()
}

/// Returns the display text for a state, a miss reason or a counter.
#[pyfunction(name = "_label")]
pub(crate) fn label(name: &str) -> String {
    dcc_core::observe::labels::label(name)
}

/// Replace session ids and other long random tokens in a key with
/// `<token#1a2b3c>`, where the digits are part of the token's hash.
#[pyfunction]
pub(crate) fn mask_tokens<'py>(text: &Bound<'py, PyString>) -> Bound<'py, PyString> {
    match tokens::mask(&text.to_string_lossy()) {
        Cow::Borrowed(_) => text.clone(),
        Cow::Owned(masked) => PyString::new(text.py(), &masked),
    }
}

/// Mask a key: its random tokens, and the arguments of a memoized call.
#[pyfunction(name = "_mask_key")]
pub(crate) fn mask_key<'py>(key: &Bound<'py, PyString>) -> Bound<'py, PyString> {
    match call_keys::mask(&key.to_string_lossy()) {
        Cow::Borrowed(_) => key.clone(),
        Cow::Owned(masked) => PyString::new(key.py(), &masked),
    }
}

fn describe_type(value: &Bound<'_, PyAny>) -> String {
    format!("a {}", type_name(value))
}

/// A type's name for a message, or "unknown" if that cannot be read.
pub(crate) fn type_name(value: &Bound<'_, PyAny>) -> String {
    value.get_type().name().map_or_else(
        |_| "unknown".to_owned(),
        |name| Escaped(&name.to_string_lossy()).to_string(),
    )
}

/// The message of a foreign exception, or its class name if the message cannot be read.
pub(crate) fn text_of(error: &Bound<'_, PyAny>) -> String {
    error.text().map_or_else(
        |_| type_name(error),
        |text| Escaped(&text.to_string_lossy()).to_string(),
    )
}

/// The `repr` of a value of a built-in type or a subclass, using only the built-in type's methods.
fn builtin_repr<'py>(value: &Bound<'py, PyAny>, depth: usize) -> Option<String> {
    let py = value.py();
    let call_builtin = |class: &Bound<'py, PyType>, method: &str| class.run_method(method, (value,));
    let text =
        |repr: PyResult<Bound<'_, PyAny>>| Some(repr.ok()?.cast::<PyString>().ok()?.to_string_lossy().into_owned());
    if value.is_none() || value.is_instance_of::<PyBool>() {
        return text(value.repr().map(Bound::into_any));
    }

    if value.is_instance_of::<PyInt>() {
        let int = py.get_type::<PyInt>();
        let bits: usize = call_builtin(&int, "bit_length").ok()?.extract().ok()?;
        if bits <= BITS_MAX {
            let digits = text(call_builtin(&int, "__repr__"))?;
            let prefix = digits
                .get(..CHARS_MAX as usize)
                .map(|prefix| format!("{prefix}... ({} digits)", digits.len()));
            return Some(prefix.unwrap_or(digits));
        }

        let is_negative: bool = int.run_method("__lt__", (value, 0)).ok()?.extract().ok()?;
        return Some(format!(
            "{} of {bits} bits",
            if is_negative { "a negative int" } else { "an int" }
        ));
    }

    if value.is_instance_of::<PyFloat>() {
        return text(call_builtin(&py.get_type::<PyFloat>(), "__repr__"));
    }
    if value.is_instance_of::<PyString>() {
        return truncated_repr(value, &py.get_type::<PyString>(), "characters");
    }
    if value.is_instance_of::<PyBytes>() {
        return truncated_repr(value, &py.get_type::<PyBytes>(), "bytes");
    }

    let parts = |parts: &mut dyn Iterator<Item = Bound<'_, PyAny>>, count: usize| {
        let mut parts: Vec<String> = parts
            .take(ITEMS_MAX)
            .map(|part| builtin_repr(&part, depth + 1).unwrap_or_else(|| describe_type(&part)))
            .collect();
        if count > ITEMS_MAX {
            parts.push("...".to_owned());
        }
        parts.join(", ")
    };

    if depth > 1 {
        return None;
    }
    if let Ok(list) = value.cast_exact::<PyList>() {
        return Some(format!("[{}]", parts(&mut list.iter(), list.len())));
    }

    if let Ok(tuple) = value.cast_exact::<PyTuple>() {
        let comma = if tuple.len() == 1 { "," } else { "" };
        return Some(format!("({}{comma})", parts(&mut tuple.iter(), tuple.len())));
    }
    None
}

/// The `repr` of the start of a text, and the length of the whole.
fn truncated_repr(value: &Bound<'_, PyAny>, class: &Bound<'_, PyType>, unit: &str) -> Option<String> {
    let length: isize = class.run_method("__len__", (value,)).ok()?.extract().ok()?;
    let prefix = class
        .run_method("__getitem__", (value, PySlice::new(value.py(), 0, CHARS_MAX, 1)))
        .ok()?;
    let repr = class.run_method("__repr__", (prefix,)).ok()?;
    let repr = repr.cast::<PyString>().ok()?.to_string_lossy().into_owned();

    Some(if length > CHARS_MAX {
        format!("{repr}... ({length} {unit})")
    } else {
        repr
    })
}
