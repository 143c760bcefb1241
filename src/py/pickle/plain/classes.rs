//! The few classes whose objects count as plain data: `date`, `time`, `datetime`, `timedelta`, `timezone`, `complex` and
//! `Decimal`. A pickle names a class and the arguments it is called with.
//!
//! ```text
//!   "datetime", "date"  ->  the class, found once  ->  class(arguments), if they are those that pickle writes
//! ```
//!
//! Invariant: a name is looked up in a fixed list, and never imported as it was read. A class is called only with arguments of
//! the types and ranges that pickle writes for it. So a call's time is bounded by its arguments, and no call creates an object
//! that the class itself would not.

use crate::runtime::once::Once;
use crate::runtime::unwinding::Run;
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyFloat, PyInt, PyString, PyTuple, PyType};

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Date,
    Time,
    DateTime,
    TimeDelta,
    TimeZone,
    Complex,
    Decimal,
}

struct PlainClass {
    module: &'static str,
    name: &'static str,
    kind: Kind,
    class: Once<Py<PyType>>,
}

const fn plain(module: &'static str, name: &'static str, kind: Kind) -> PlainClass {
    PlainClass {
        module,
        name,
        kind,
        class: Once::new(),
    }
}

static PLAIN_CLASSES: [PlainClass; 7] = [
    plain("datetime", "datetime", Kind::DateTime),
    plain("datetime", "date", Kind::Date),
    plain("datetime", "time", Kind::Time),
    plain("datetime", "timedelta", Kind::TimeDelta),
    plain("datetime", "timezone", Kind::TimeZone),
    plain("decimal", "Decimal", Kind::Decimal),
    plain("builtins", "complex", Kind::Complex),
];

/// The longest text of a `Decimal`. Hashing and comparing a longer one takes more time than reading it.
const DECIMAL_BYTES_MAX: usize = 4300;

impl PlainClass {
    /// The class, looked up at its first use. `None` while it is replaced, as libraries that freeze time do.
    fn class<'py>(&'static self, py: Python<'py>) -> Option<&'py Bound<'py, PyType>> {
        if let Some(class) = self.class.get() {
            return Some(class.bind(py));
        }

        let class = py
            .import(self.module)
            .ok()?
            .getattr(self.name)
            .ok()?
            .cast_into::<PyType>()
            .ok()?;
        let is_original = class.module().is_ok_and(|module| module == self.module)
            && class.qualname().is_ok_and(|name| name == self.name)
            && class.get_type().is(py.get_type::<PyType>());
        if !is_original {
            return None;
        }

        Some(self.class.get_or_init(|| class.unbind()).bind(py))
    }
}

/// The class of a name, if its objects are plain data.
pub(crate) fn find<'py>(py: Python<'py>, module: &str, name: &str) -> Option<Bound<'py, PyAny>> {
    let plain = PLAIN_CLASSES
        .iter()
        .find(|plain| plain.name == name && plain.module == module)?;
    plain.class(py).map(|class| class.clone().into_any())
}

/// Calls a plain class. Returns `None` for any other callable, and for arguments that pickle would not write.
pub(crate) fn call<'py>(
    callable: &Bound<'py, PyAny>,
    arguments: &Bound<'py, PyTuple>,
) -> Option<PyResult<Bound<'py, PyAny>>> {
    let kind = PLAIN_CLASSES
        .iter()
        .find(|plain| plain.class.get().is_some_and(|class| class.is(callable)))?
        .kind;
    let first = arguments.get_borrowed_item(0).ok()?;
    let second = arguments.get_borrowed_item(1).ok();

    let is_written_by_pickle = match kind {
        Kind::Date => arguments.len() == 1 && is_date(first.cast_exact::<PyBytes>().ok()?.as_bytes()),
        Kind::Time => is_time(first.cast_exact::<PyBytes>().ok()?.as_bytes()) && has_valid_zone(arguments),
        Kind::DateTime => {
            let state = first.cast_exact::<PyBytes>().ok()?;
            let (date, time) = state.as_bytes().split_at_checked(4)?;
            // The fold is in the month of a datetime, and in the hour of a time.
            let unfolded = [date[0], date[1], date[2] & 0x7f, date[3]];
            is_date(&unfolded) && time.first()? < &24 && is_time(time) && has_valid_zone(arguments)
        }
        Kind::TimeDelta => {
            arguments.len() == 3
                && arguments
                    .iter_borrowed()
                    .all(|argument| argument.is_exact_instance_of::<PyInt>())
        }
        Kind::TimeZone => {
            let name_is_text = second.is_none_or(|name| name.is_exact_instance_of::<PyString>());
            is_kind(&first, Kind::TimeDelta) && arguments.len() <= 2 && name_is_text
        }
        Kind::Complex => {
            arguments.len() == 2
                && arguments
                    .iter_borrowed()
                    .all(|argument| argument.is_exact_instance_of::<PyFloat>())
        }
        Kind::Decimal => {
            let text = first.cast_exact::<PyString>().ok()?;
            arguments.len() == 1 && text.len().is_ok_and(|length| length <= DECIMAL_BYTES_MAX)
        }
    };

    is_written_by_pickle.then(|| callable.run(arguments))
}

/// Whether an object is of exactly one of these classes, which are all immutable.
pub(crate) fn is_instance(object: &Bound<'_, PyAny>) -> bool {
    let class = object.get_type();
    let is_class = |plain: &'static PlainClass| match plain.class.get() {
        Some(known) => class.is(known),
        None => {
            class.name().is_ok_and(|name| name == plain.name)
                && plain.class(object.py()).is_some_and(|known| class.is(known))
        }
    };

    // A time zone of another class may be mutable.
    let has_plain_zone = || {
        let has_zone = is_kind(object, Kind::DateTime) || is_kind(object, Kind::Time);
        !has_zone
            || object
                .getattr("tzinfo")
                .is_ok_and(|zone| zone.is_none() || is_instance(&zone))
    };

    PLAIN_CLASSES.iter().any(is_class) && has_plain_zone()
}

/// Whether an object is a `Decimal`.
pub(crate) fn is_decimal(object: &Bound<'_, PyAny>) -> bool {
    is_kind(object, Kind::Decimal)
}

fn is_kind(object: &Bound<'_, PyAny>, kind: Kind) -> bool {
    let class = |plain: &&PlainClass| plain.kind == kind && plain.class.get().is_some();
    PLAIN_CLASSES
        .iter()
        .find(class)
        .and_then(|plain| plain.class.get())
        .is_some_and(|class| object.get_type().is(class))
}

/// Whether the first argument is the last, or is followed only by a `timezone`.
fn has_valid_zone(arguments: &Bound<'_, PyTuple>) -> bool {
    match (arguments.len(), arguments.get_item(1)) {
        (1, _) => true,
        (2, Ok(zone)) => is_kind(&zone, Kind::TimeZone),
        _ => false,
    }
}

/// Validates a year (two bytes), month and day. The class itself does not check a pickled state.
fn is_date(state: &[u8]) -> bool {
    let &[high, low, month @ 1..=12, day] = state else {
        return false;
    };

    let year = u16::from_be_bytes([high, low]);
    let is_leap = year % 4 == 0 && (year % 100 != 0 || year % 400 == 0);
    let days = match month {
        2 => 28 + u8::from(is_leap),
        4 | 6 | 9 | 11 => 30,
        _ => 31,
    };
    (1..=9999).contains(&year) && (1..=days).contains(&day)
}

/// Hour, minute, second, microsecond (three bytes).
fn is_time(state: &[u8]) -> bool {
    let &[hour, minute, second, a, b, c] = state else {
        return false;
    };
    hour & 0x7f < 24 && minute < 60 && second < 60 && u32::from_be_bytes([0, a, b, c]) < 1_000_000
}
