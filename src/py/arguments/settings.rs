//! Settings as text, as an environment variable, a configuration file or the query of a URL gives them: `"5"`, `"False"`,
//! `" LZ4 "`. The constructors, `memoize` and the framework backends all parse them here.
//!
//! Text becomes the Python value that it spells, which is then validated like any other. Blank text means "not set".
//!
//! Invariant: only the settings in [`Syntax::of`] are parsed, so a secret or a prefix is never changed or shown.

use pyo3::IntoPyObjectExt;
use pyo3::exceptions::PyTypeError;
use pyo3::prelude::*;
use pyo3::types::PyString;

use crate::arguments::convert::Given;
use crate::arguments::repr::shown;
use dcc_model::text::{parse_bool, trim};
use dcc_remote::targets::mask_urls;

/// How a setting is written. With `OrOff`, a word such as "off" also means `None`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Syntax {
    Flag,
    FlagOrSeconds,
    Count,
    Fraction,
    Seconds,
    SecondsOrOff,
    Size,
    SizeOrOff,
    /// A name in any letter case, or a number.
    Word,
    WordOrOff,
    /// "pickle", or an import path in Django.
    Serializer,
}

impl Syntax {
    fn of(name: &str) -> Option<Self> {
        Some(match name {
            "allow_remote" | "copy" | "fresh_requests" | "guard_sets" | "inherit" | "metrics_only"
            | "near_adaptive" | "report_keys" | "unsigned" => Self::Flag,
            "node_entries" | "nodes" | "port" | "replicas" => Self::Count,
            "jitter" | "refresh_ahead" | "verify" => Self::Fraction,
            "connect_timeout" | "negative_ttl" | "remember_removes" | "staleness" | "timeout" | "ttl" => Self::Seconds,
            "default_ttl" | "gossip_interval" | "near_ttl" | "report_interval" | "stale" => Self::SecondsOrOff,
            "decode" | "on_data_loss" | "on_error" | "read_quorum" | "write_quorum" => Self::Word,
            "memory" | "node_capacity" => Self::Size,
            "near" => Self::SizeOrOff,
            "compression" => Self::WordOrOff,
            "serializer" => Self::Serializer,
            "soft_timeout" => Self::SecondsOrOff,
            "background" | "bypass" => Self::Flag,

            // The settings of the integrations.
            "ignore_delete_many_errors" | "ignore_exceptions" | "redis_backend_use_ssl" | "spans" | "ssl" => Self::Flag,
            "track_transactions" => Self::FlagOrSeconds,
            "body_max" => Self::Count,
            "default_timeout" | "lag" | "lock_timeout" => Self::Seconds,
            _ => return None,
        })
    }

    /// Whether a word in lower case means `None`.
    fn means_none(self, word: &str) -> bool {
        let is_none = matches!(word, "none" | "null");
        match self {
            // `None` selects the default, so `report_keys="none"` would be true, and `write_quorum="none"` all.
            Self::Flag | Self::Word => false,
            Self::SizeOrOff | Self::WordOrOff => is_none || parse_bool(word) == Some(false),
            // Other caches disagree on whether 0 seconds means "at once" or "never".
            Self::SecondsOrOff => is_none || (word != "0" && parse_bool(word) == Some(false)),
            _ => is_none,
        }
    }
}

/// The value that a setting's text spells, or `None` if the text is blank. A value of another type is returned as it is.
fn parse<'py>(name: &str, value: &Bound<'py, PyAny>) -> PyResult<Option<Bound<'py, PyAny>>> {
    let (Some(syntax), Ok(text)) = (Syntax::of(name), value.cast::<PyString>()) else {
        return Ok(Some(value.clone()));
    };

    let text = text.to_string_lossy();
    let text = trim(&text);

    // A function whose TTL is missing by accident must not be cached forever.
    if text.is_empty() && name != "ttl" {
        return Ok(None);
    }

    parse_text(value.py(), name, syntax, text).map(Some)
}

fn parse_text<'py>(py: Python<'py>, name: &str, syntax: Syntax, text: &str) -> PyResult<Bound<'py, PyAny>> {
    // A URL in the wrong setting is invalid, and its password must stay out of the error.
    let text = mask_urls(text);
    let word = text.to_ascii_lowercase();
    if syntax.means_none(&word) {
        return Ok(py.None().into_bound(py));
    }

    let digits = word.replace('_', "");
    let flag = || parse_bool(&word).map(|flag| flag.into_bound_py_any(py));
    let int = || digits.parse::<i64>().ok().map(|int| int.into_bound_py_any(py));
    let number = || int().or_else(|| digits.parse::<f64>().ok().map(|float| float.into_bound_py_any(py)));

    let (parsed, expected) = match syntax {
        Syntax::Flag => (flag(), "True or False"),
        Syntax::FlagOrSeconds => (flag().or_else(number), "True, False or a number of seconds"),
        Syntax::Count => (int(), "int"),
        Syntax::Fraction => (number(), "a fraction, such as 0.5"),
        Syntax::Seconds | Syntax::SecondsOrOff => (number(), "a number of seconds without a unit, such as 5 or 0.5"),
        Syntax::Size | Syntax::SizeOrOff => return int().unwrap_or_else(|| text.into_bound_py_any(py)),
        Syntax::Word | Syntax::WordOrOff => return int().unwrap_or_else(|| word.as_str().into_bound_py_any(py)),
        Syntax::Serializer if word == "pickle" => return "pickle".into_bound_py_any(py),
        Syntax::Serializer => return text.into_bound_py_any(py),
    };

    parsed.unwrap_or_else(|| {
        let text = shown(&PyString::new(py, &text));
        Err(PyTypeError::new_err(format!(
            "{name} must be {expected}, not str {text}; nothing was done"
        )))
    })
}

/// Parses an argument for which `None` selects the default.
pub(crate) fn optional<'py>(name: &str, value: Option<&Bound<'py, PyAny>>) -> PyResult<Option<Bound<'py, PyAny>>> {
    let Some(value) = value else { return Ok(None) };
    Ok(parse(name, value)?.filter(|parsed| !parsed.is_none()))
}

/// Parses an argument for which `None` differs from the default.
pub(crate) fn nullable<'py>(name: &str, value: Given<'py>) -> PyResult<Given<'py>> {
    let Given(Some(value)) = value else {
        return Ok(Given(None));
    };
    parse(name, &value).map(Given)
}

/// Shadows each argument with the result of [`optional`] or [`nullable`]. The variable's name is the setting's.
macro_rules! parse_settings {
    (optional: $($name:ident),+) => {$(
        let $name = $crate::arguments::settings::optional(stringify!($name), $name)?;
        let $name = $name.as_ref();
    )+};
    (nullable: $($name:ident),+) => {$(
        let $name = $crate::arguments::settings::nullable(stringify!($name), $name)?;
    )+};
}
pub(crate) use parse_settings;

/// Returns the value that the text of the setting `name` spells, or
/// `default` for blank text. Other values and unknown settings are returned
/// as they are. Raises TypeError for text that is not of the setting's type.
#[pyfunction(name = "_parse_setting")]
pub(crate) fn parse_setting<'py>(
    name: &str,
    value: &Bound<'py, PyAny>,
    default: Bound<'py, PyAny>,
) -> PyResult<Bound<'py, PyAny>> {
    Ok(parse(name, value)?.unwrap_or(default))
}
