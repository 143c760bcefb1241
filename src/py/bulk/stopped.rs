//! Adds the progress of a bulk call to the exception that stops it, in its message and in a note.
//!
//! ```text
//!   key must be str, not int; put_many stopped at item 2, 5: 2 items are written, it and those after it are not
//!   what went wrong           how far the call got
//! ```
//!
//! A foreign exception, such as one from an iterator, stays the same object. Its message is extended only if built-in
//! classes produce that message; otherwise only the note has the progress. `errno`, `filename`, `name`, the key of a
//! `KeyError` and the code of a `SystemExit` do not change.

use std::cell::Cell;

use pyo3::exceptions::{
    PyBaseException, PyImportError, PyKeyError, PyMemoryError, PyOSError, PySyntaxError, PySystemExit, PyUnicodeError,
};
use pyo3::prelude::*;
use pyo3::types::{PyDict, PyList, PyString, PyTuple, PyType};

use crate::arguments::repr;
use crate::errors::instantiated;
use crate::pickle::objects::has_free_memory;
use crate::runtime::once::Once;
use crate::runtime::unwinding::Run;

thread_local! {
    /// How many errors this thread has annotated.
    static ANNOTATED: Cell<u64> = const { Cell::new(0) };
}

/// The words that describe a bulk call in messages.
pub(crate) struct BulkWording {
    name: &'static str,
    noun: &'static str,
    participle: &'static str,
}

pub(crate) const PUT_MANY: BulkWording = BulkWording {
    name: "put_many",
    noun: "item",
    participle: "written",
};
pub(crate) const GET_MANY: BulkWording = BulkWording {
    name: "get_many",
    noun: "key",
    participle: "read",
};
pub(crate) const CLEAR: BulkWording = BulkWording {
    name: "clear",
    noun: "value",
    participle: "removed",
};
pub(crate) const REMOVE_MANY: BulkWording = BulkWording {
    name: "remove_many",
    noun: "key",
    participle: "done",
};

static WORDINGS: [&BulkWording; 4] = [&PUT_MANY, &GET_MANY, &CLEAR, &REMOVE_MANY];

/// The outcomes of the entries after a failed one.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct LaterOutcomes {
    /// How many were completed.
    pub(crate) done: usize,
    /// How many have an unknown outcome.
    pub(crate) unknown: usize,
}

impl LaterOutcomes {
    /// None of them was started.
    pub(crate) const NOTHING: Self = Self { done: 0, unknown: 0 };
}

/// The progress of one bulk call.
pub(crate) struct Progress {
    wording: &'static BulkWording,
    /// The value of `ANNOTATED` when the call began.
    annotated_before: u64,
    /// How many entries were rejected so far because a newer version is known.
    refused: Cell<usize>,
}

impl Progress {
    pub(crate) fn begin(wording: &'static BulkWording) -> Self {
        Self {
            wording,
            annotated_before: ANNOTATED.get(),
            refused: Cell::new(0),
        }
    }

    /// Sets the number of entries rejected so far.
    pub(crate) fn set_refused(&self, count: usize) {
        self.refused.set(count);
    }

    /// The error for an invalid entry at index `error_at`. Neither it nor any later entry was processed.
    pub(crate) fn error_at(&self, py: Python<'_>, error: PyErr, index: usize, key: &Bound<'_, PyAny>) -> PyErr {
        let position = self.describe_position(index, key);
        let rest = "it and those after it are not";
        let note = format!(
            "{position}: the {}s before it are {}, {rest}",
            self.wording.noun,
            self.describe_outcome()
        );

        let text = format!(
            "{} {position}: {}, {rest}",
            self.wording.name,
            self.describe_count(index)
        );

        // At index 0, what the single-key error says about the cache holds for the whole call.
        let suffix = if index == 0 { Suffix::Keep } else { Suffix::Drop };
        self.annotate(py, error, &text, suffix, &note)
    }

    /// The error for an entry that too few owners confirmed, or after which other entries were completed.
    pub(crate) fn partial_error_at(
        &self,
        py: Python<'_>,
        error: PyErr,
        index: usize,
        later_outcomes: LaterOutcomes,
        key: &Bound<'_, PyAny>,
    ) -> PyErr {
        let position = self.describe_position(index, key);
        let rest = match later_outcomes {
            LaterOutcomes::NOTHING => "those after it are not".to_owned(),
            LaterOutcomes { done: 0, .. } => "those after it may be".to_owned(),
            LaterOutcomes { done, unknown: 0 } => format!("so are {done} of those after it, and the others are not"),
            LaterOutcomes { done, .. } => format!("so are {done} of those after it, and the others may be"),
        };

        let text = format!(
            "{} {position}: {} before it, {rest}",
            self.wording.name,
            self.describe_count(index)
        );
        let noun = self.wording.noun;
        let done = self.describe_outcome();
        let note = format!("{position}: the {noun}s before it are {done}, and some of those after it may be");
        self.annotate(py, error, &text, Suffix::Drop, &note)
    }

    /// The error for a failed iterable or Ctrl-C after `describe_outcome` entries.
    pub(crate) fn error_after(&self, py: Python<'_>, error: PyErr, done: usize) -> PyErr {
        let text = format!(
            "{} stopped after {} {}: {}",
            self.wording.name,
            done,
            self.nouns(done),
            self.describe_rest(done)
        );
        self.annotate(py, error, &text, Suffix::Drop, &text)
    }

    fn describe_position(&self, index: usize, key: &Bound<'_, PyAny>) -> String {
        format!("stopped at {} {index}, {}", self.wording.noun, repr::key(key))
    }

    fn describe_count(&self, done: usize) -> String {
        format!(
            "{done} {} {} {}",
            self.nouns(done),
            if done == 1 { "is" } else { "are" },
            self.describe_outcome()
        )
    }

    fn nouns(&self, count: usize) -> String {
        format!("{}{}", self.wording.noun, if count == 1 { "" } else { "s" })
    }

    fn describe_outcome(&self) -> String {
        match self.refused.get() {
            0 => self.wording.participle.to_owned(),
            refused => format!("{} or refused ({refused})", self.wording.participle),
        }
    }

    fn describe_rest(&self, done: usize) -> String {
        match done {
            0 => format!("nothing is {}", self.wording.participle),
            1 => format!("it is {}, and nothing after it", self.describe_outcome()),
            _ => format!("they are {}, and nothing after them", self.describe_outcome()),
        }
    }

    /// Adds `text` and `note` to an error where possible. Always returns that error.
    fn annotate(&self, py: Python<'_>, error: PyErr, text: &str, suffix: Suffix, note: &str) -> PyErr {
        let error = instantiated(py, error);
        // Without memory, even a note cannot be allocated.
        if error.is_instance_of::<PyMemoryError>(py) && !has_free_memory(py) {
            return error;
        }

        let value = error.value(py);
        // An annotation made since this call began is from a nested call, and still holds.
        if ANNOTATED.get() == self.annotated_before {
            let _ = remove_annotation(value);
        }

        ANNOTATED.set(ANNOTATED.get() + 1);
        let _ = extend_message(value, text, suffix);
        let _ = value.run_method("add_note", (note,));
        error
    }
}

/// Adds `text` to an error's message, or else as a note.
pub(crate) fn with_context(py: Python<'_>, error: PyErr, text: &str) -> PyErr {
    let error = instantiated(py, error);
    let value = error.value(py);
    if !extend_message(value, text, Suffix::Keep).unwrap_or_default() {
        let _ = value.run_method("add_note", (text,));
    }
    error
}

/// Whether to keep the last part of one of our messages, which says what happened to the cache.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Suffix {
    Keep,
    /// Drop it, because it only holds for a single-key call.
    Drop,
}

/// Appends `text` to an error's message. Returns whether that worked.
fn extend_message(error: &Bound<'_, PyBaseException>, text: &str, suffix: Suffix) -> PyResult<bool> {
    let Some((slot, message)) = MessageSlot::of(error)? else {
        return Ok(false);
    };

    let longer = slot.extended(error, &message, text, suffix)?;
    slot.set(error, &longer)?;
    if error.text()?.to_string_lossy().contains(text) {
        return Ok(true);
    }

    // The message comes from somewhere else, so undo the change.
    slot.set(error, &message)?;
    Ok(false)
}

/// Removes an earlier call's annotation from an exception object that was raised again.
fn remove_annotation(error: &Bound<'_, PyBaseException>) -> PyResult<()> {
    let Some(notes) = error.getattr_opt("__notes__")? else {
        return Ok(());
    };

    let notes = notes.cast_into_exact::<PyList>()?;
    let kept = PyList::empty(error.py());
    for note in &notes {
        if !note
            .cast::<PyString>()
            .is_ok_and(|note| is_note(&note.to_string_lossy()))
        {
            kept.append(note)?;
        }
    }

    if kept.len() == notes.len() {
        return Ok(());
    }

    error.setattr("__notes__", kept)?;
    let Some((slot, message)) = MessageSlot::of(error)? else {
        return Ok(());
    };

    match progress_offset(&message) {
        Some(index) => slot.set(error, &message[..index]),
        None => Ok(()),
    }
}

/// Whether a note was added by a bulk call.
fn is_note(note: &str) -> bool {
    let names_position = |wording: &BulkWording| {
        note.starts_with(&format!("stopped at {} ", wording.noun)) && note.contains(wording.participle)
    };
    starts_with_progress(note) || WORDINGS.iter().any(|wording| names_position(wording))
}

/// Whether a text starts with a bulk call's progress.
fn starts_with_progress(text: &str) -> bool {
    let starts_with_call = |wording: &BulkWording| {
        text.strip_prefix(wording.name)
            .is_some_and(|text| text.starts_with(" stopped a"))
    };
    WORDINGS.iter().any(|wording| starts_with_call(wording))
}

/// The offset at which the progress starts in a message.
fn progress_offset(message: &str) -> Option<usize> {
    let mut separators = ["; ", " ("]
        .iter()
        .flat_map(|separator| message.match_indices(separator))
        .collect::<Vec<_>>();
    separators.sort_unstable();

    let later = || {
        separators
            .iter()
            .find(|(index, separator)| starts_with_progress(&message[index + separator.len()..]))
            .map(|(index, _)| *index)
    };

    if starts_with_progress(message) {
        Some(0)
    } else {
        later()
    }
}

/// Where an exception keeps its message.
#[derive(Clone, Copy, PartialEq, Eq)]
enum MessageSlot {
    /// In its only argument, if it has one.
    Argument,
    /// In a string attribute.
    Attribute(&'static str),
    /// In the `repr` of a `KeyError`'s key.
    Key,
}

impl MessageSlot {
    /// Finds an exception's message. Returns `None` if Python code produces it, or it is not a string.
    fn of(error: &Bound<'_, PyBaseException>) -> PyResult<Option<(Self, String)>> {
        let class = error.get_type();
        let has_method_type =
            |method: &str, kind: &str| Ok::<_, PyErr>(class.getattr(method)?.get_type().name()? == kind);
        if !has_method_type("__str__", "wrapper_descriptor")? || error.is_instance_of::<PySystemExit>() {
            return Ok(None);
        }

        let text = |name: &str| {
            let text = error.getattr(name)?;
            Ok::<_, PyErr>(
                text.cast_exact::<PyString>()
                    .ok()
                    .map(|text| text.to_string_lossy().into_owned()),
            )
        };

        let attribute = if error.is_instance_of::<PyUnicodeError>() {
            Some("reason").filter(|reason| error.hasattr(*reason).unwrap_or_default())
        } else if error.is_instance_of::<PyImportError>() || error.is_instance_of::<PySyntaxError>() {
            Some("msg")
        } else if error.is_instance_of::<PyOSError>() && !error.getattr("errno")?.is_none() {
            Some("strerror")
        } else {
            None
        };
        if let Some(name) = attribute {
            return Ok(text(name)?.map(|message| (Self::Attribute(name), message)));
        }

        // Pickle recreates an exception by passing `args` to its class, which must accept the new message.
        let is_made_of_arguments = has_method_type("__init__", "wrapper_descriptor")?
            && has_method_type("__new__", "builtin_function_or_method")?;
        let args = error.getattr("args")?.cast_into::<PyTuple>()?;
        if args.len() > 1 || !(is_made_of_arguments || has_method_type("__reduce__", "function")?) {
            return Ok(None);
        }

        let is_key_error = error.is_instance_of::<PyKeyError>();
        let Ok(argument) = args.get_item(0) else {
            return Ok((!is_key_error).then(|| (Self::Argument, String::new())));
        };

        if is_key_error {
            let is_key =
                argument.is_exact_instance_of::<PyString>() || argument.get_type().is(annotated_key_class(error.py())?);
            let annotation = argument
                .getattr_opt("more")?
                .map_or(Ok(String::new()), |annotation| annotation.extract())?;
            return Ok(is_key.then_some((Self::Key, annotation)));
        }

        let message = argument
            .cast_exact::<PyString>()
            .ok()
            .map(|text| text.to_string_lossy().into_owned());
        Ok(message.map(|message| (Self::Argument, message)))
    }

    /// The message with `text` appended.
    fn extended(
        self,
        error: &Bound<'_, PyBaseException>,
        message: &str,
        text: &str,
        suffix: Suffix,
    ) -> PyResult<String> {
        // The file name is shown after `strerror`, and belongs to the description of the failure.
        if self == Self::Attribute("strerror") && !error.getattr("filename")?.is_none() {
            return Ok(format!("{message} ({text})"));
        }

        let (problem, ending) = split_ending(message);
        let parts = [problem, text, if suffix == Suffix::Keep { ending } else { "" }];
        Ok(parts
            .into_iter()
            .filter(|part| !part.is_empty())
            .collect::<Vec<_>>()
            .join("; "))
    }

    fn set(self, error: &Bound<'_, PyBaseException>, message: &str) -> PyResult<()> {
        let args = error.getattr("args")?.cast_into::<PyTuple>()?;
        match self {
            Self::Argument if message.is_empty() => error.setattr("args", PyTuple::empty(error.py())),
            Self::Argument => error.setattr("args", (message,)),
            Self::Attribute(name) => {
                let before = error.getattr(name)?;
                error.setattr(name, message)?;
                if args.len() == 1 && args.get_item(0)?.eq(before)? {
                    error.setattr("args", (message,))
                } else {
                    Ok(())
                }
            }
            Self::Key => {
                let class = error.py().get_type::<PyString>();
                let key = class.run_method("__str__", (args.get_item(0)?,))?;
                if message.is_empty() {
                    return error.setattr("args", (key,));
                }
                let key = annotated_key_class(error.py())?.run((key,))?;
                key.setattr("more", message)?;
                error.setattr("args", (key,))
            }
        }
    }
}

/// A `str` subclass whose `repr` has a suffix. It behaves like the key otherwise, and is copied as a plain `str`.
fn annotated_key_class(py: Python<'_>) -> PyResult<&Bound<'_, PyType>> {
    static CLASS: Once<Py<PyType>> = Once::new();
    let make = || {
        let partialmethod = py.import("functools")?.getattr("partialmethod")?;
        let body = PyDict::new(py);
        body.set_item("__module__", "distributed_consistent_cache")?;
        body.set_item("__repr__", partialmethod.run((wrap_pyfunction!(repr_of_key, py)?,))?)?;
        body.set_item("__reduce__", partialmethod.run((wrap_pyfunction!(reduce_key, py)?,))?)?;
        let class = py
            .get_type::<PyType>()
            .run(("Key", (py.get_type::<PyString>(),), body))?;
        Ok::<_, PyErr>(class.cast_into::<PyType>()?.unbind())
    };
    Ok(CLASS.get_or_try_init(make)?.bind(py))
}

#[pyfunction]
fn repr_of_key(key: &Bound<'_, PyAny>) -> PyResult<String> {
    let plain = key.py().get_type::<PyString>().run_method("__repr__", (key,))?;
    let annotation = key.getattr("more")?;
    Ok(format!(
        "{}; {}",
        plain.cast::<PyString>()?.to_string_lossy(),
        annotation.cast::<PyString>()?.to_string_lossy()
    ))
}

#[pyfunction]
fn reduce_key<'py>(key: &Bound<'py, PyAny>) -> PyResult<Bound<'py, PyTuple>> {
    let class = key.py().get_type::<PyString>();
    let plain = class.run_method("__str__", (key,))?;
    (class, (plain,)).into_pyobject(key.py())
}

/// Splits one of our messages into what went wrong and its ending, which says what happened to the cache.
fn split_ending(message: &str) -> (&str, &str) {
    match message.rsplit_once("; ") {
        Some((problem, suffix)) if suffix.starts_with("nothing was ") || suffix == "the cache is unchanged" => {
            (problem, suffix)
        }
        _ => (message, ""),
    }
}
