//! Calls as the keys of hot values. A memoized call or a namespace `get` finds its entry by its arguments, so a hit builds
//! and hashes no cache key.
//!
//! Invariant: equal calls have the same cache key. So only atoms count as arguments, and types must match: `1` is not `True`.

use pyo3::ffi;
use pyo3::prelude::*;
use pyo3::types::{PyBool, PyDict, PyFloat, PyInt, PyString, PyTuple};

/// A call with a longer string is not kept.
const CHARS_MAX: usize = 200;

/// A call with more positional arguments is not kept.
const POSITIONAL_MAX: usize = 6;

/// An argument object without its characters, and the reference to it.
const ARGUMENT_BYTES: usize = 96;

/// The arguments of a call, all of them str, int, float, bool or None.
pub(crate) struct Atoms<'a, 'py> {
    /// The first `count` are `Some`.
    positional: [Option<Borrowed<'a, 'py, PyAny>>; POSITIONAL_MAX],
    count: usize,
    /// Each name, followed by its value.
    keywords: Vec<Bound<'py, PyAny>>,
    hash: u64,
}

impl<'a, 'py> Atoms<'a, 'py> {
    #[inline(always)]
    pub(crate) const fn new() -> Self {
        Self {
            positional: [None; POSITIONAL_MAX],
            count: 0,
            keywords: Vec::new(),
            hash: 0,
        }
    }

    /// Adds a positional argument. Returns `None` if it is not an atom, or one too many.
    #[inline(always)]
    pub(crate) fn add(&mut self, argument: Borrowed<'a, 'py, PyAny>) -> Option<()> {
        self.hash = mix(self.hash, atom_hash(&argument)?);
        *self.positional.get_mut(self.count)? = Some(argument);
        self.count += 1;
        Some(())
    }

    /// Adds all arguments of a call. Returns `None` unless they are atoms.
    #[inline(always)]
    pub(crate) fn add_all(&mut self, args: &'a Bound<'py, PyTuple>, kwargs: Option<&Bound<'py, PyDict>>) -> Option<()> {
        for argument in args.iter_borrowed() {
            self.add(argument)?;
        }
        kwargs.map_or(Some(()), |kwargs| self.add_keywords(kwargs))
    }

    fn add_keywords(&mut self, kwargs: &Bound<'py, PyDict>) -> Option<()> {
        for (name, value) in kwargs {
            self.hash = mix(mix(self.hash, atom_hash(&name)?), atom_hash(&value)?);
            self.keywords.push(name);
            self.keywords.push(value);
        }
        Some(())
    }
}

/// A call of one function, in the current generation of its namespace.
pub(crate) struct Call<'a, 'py> {
    /// Identifies the function, and whether the caller accepts a shared object.
    caller: u64,
    /// The prefix that its namespaces give its key.
    prefix: &'a [u8],
    atoms: &'a Atoms<'a, 'py>,
    pub(super) hash: u64,
}

impl<'a, 'py> Call<'a, 'py> {
    /// `function`: a number below 2^63 that no other function has.
    #[inline(always)]
    pub(crate) fn new(function: u64, shares: bool, prefix: &'a [u8], atoms: &'a Atoms<'a, 'py>) -> Self {
        let caller = function << 1 | u64::from(shares);
        // A prefix ends with a random generation and a colon.
        let generation = prefix
            .split_last()
            .and_then(|(_, rest)| rest.last_chunk())
            .map_or(0, |last| u64::from_le_bytes(*last));

        Self {
            caller,
            prefix,
            atoms,
            hash: mix(atoms.hash, caller ^ generation),
        }
    }

    /// Copies the call for an entry. Returns `None` if an argument is too large.
    pub(super) fn keep(&self) -> Option<OwnedCall> {
        let Atoms {
            positional,
            count,
            keywords,
            ..
        } = self.atoms;

        let arguments: Vec<&Bound<'py, PyAny>> = positional
            .iter()
            .flatten()
            .map(|argument| &**argument)
            .chain(keywords)
            .collect();

        let bytes = arguments
            .iter()
            .map(|argument| atom_bytes(argument))
            .sum::<Option<usize>>()?;

        let arguments = arguments
            .into_iter()
            .map(|argument| argument.clone().unbind())
            .collect();

        Some(OwnedCall {
            caller: self.caller,
            prefix_bytes: self.prefix.len(),
            positional: *count,
            arguments,
            bytes,
        })
    }
}

/// The call that an entry belongs to.
pub(super) struct OwnedCall {
    caller: u64,
    prefix_bytes: usize,
    positional: usize,
    arguments: Box<[Py<PyAny>]>,
    pub(super) bytes: usize,
}

impl OwnedCall {
    /// Whether this call, whose cache key is `key`, equals another. It runs no Python code.
    #[inline(always)]
    pub(super) fn matches(&self, key: &[u8], call: &Call<'_, '_>) -> bool {
        let Atoms {
            positional,
            count,
            keywords,
            ..
        } = call.atoms;

        let (own_positional, own_keywords) = self.arguments.split_at(self.positional);
        self.caller == call.caller
            && self.prefix_bytes == call.prefix.len()
            && self.positional == *count
            && own_keywords.len() == keywords.len()
            && own_positional
                .iter()
                .zip(positional)
                .all(|(own, other)| other.is_some_and(|other| other.is(own) || are_equal(own, &other)))
            && own_keywords
                .iter()
                .zip(keywords)
                .all(|(own, other)| other.is(own) || are_equal(own, other))
            && (call.prefix.is_empty() || key.starts_with(call.prefix))
    }
}

/// Python's hash of an atom, which a str remembers.
#[inline(always)]
fn atom_hash(object: &Bound<'_, PyAny>) -> Option<u64> {
    let is_atom = object.is_exact_instance_of::<PyString>()
        || object.is_exact_instance_of::<PyInt>()
        || object.is_none()
        || object.is_exact_instance_of::<PyBool>()
        || object.is_exact_instance_of::<PyFloat>();

    if is_atom {
        object.hash().ok().map(|hash| hash as u64)
    } else {
        None
    }
}

/// A folded multiplication, as in wyhash.
#[inline(always)]
const fn mix(hash: u64, word: u64) -> u64 {
    let product = (hash.rotate_left(23) ^ word ^ 0x2d35_8dcc_aa6c_78a5) as u128 * 0x8bb8_4b93_962e_acc9;
    product as u64 ^ (product >> 64) as u64
}

fn are_equal(own: &Py<PyAny>, other: &Bound<'_, PyAny>) -> bool {
    let own = own.bind(other.py());
    match (own.cast_exact::<PyFloat>(), other.cast_exact::<PyFloat>()) {
        // 0.0 equals -0.0, but has another key.
        (Ok(own), Ok(other)) => own.value().to_bits() == other.value().to_bits(),
        _ => own.get_type_ptr() == other.get_type_ptr() && compare(own, other),
    }
}

/// `==` for two atoms of one type.
fn compare(own: &Bound<'_, PyAny>, other: &Bound<'_, PyAny>) -> bool {
    // Safety: both objects are alive. Comparing two strings, ints or bools cannot fail.
    #[expect(unsafe_code, reason = "pyo3's `eq` makes an object of the result")]
    unsafe {
        match own.is_exact_instance_of::<PyString>() {
            true => ffi::PyUnicode_Compare(own.as_ptr(), other.as_ptr()) == 0,
            false => ffi::PyObject_RichCompareBool(own.as_ptr(), other.as_ptr(), ffi::Py_EQ) == 1,
        }
    }
}

/// An upper bound on the memory of an atom, or `None` for a large one.
fn atom_bytes(atom: &Bound<'_, PyAny>) -> Option<usize> {
    if let Ok(string) = atom.cast_exact::<PyString>() {
        let chars = string.len().ok().filter(|&chars| chars <= CHARS_MAX)?;
        let encoded = string.to_str().ok()?.len();
        // A string that is not ASCII has up to four bytes a character, and keeps its UTF-8 form too.
        return Some(ARGUMENT_BYTES + if encoded == chars { chars } else { 4 * chars + encoded });
    }
    // Any number of larger ints have the same hash.
    (!atom.is_exact_instance_of::<PyInt>() || atom.extract::<i64>().is_ok()).then_some(ARGUMENT_BYTES)
}
