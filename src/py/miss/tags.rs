//! The tags of a usual miss, and their stamps.

use pyo3::prelude::*;
use pyo3::types::{PyList, PySet, PyString, PyTuple};

use super::inner_calls::{UNHELD_TTL, new_generation_key};
use crate::cache::Cache;
use crate::errors::{is_cache_error, raise};
use crate::hit::lookup::Reader;
use crate::runtime::gil::KeepingGil;
use crate::runtime::unwinding::Run;
use dcc_core::store::fill::Computed;
use dcc_model::key::Key;
use dcc_model::write::Condition;

/// A longer tag is shortened by `stored_tag` in `_operations/generation_keys.py`.
const TAG_BYTES_MAX: usize = 255;

/// The state of a tag's generation key when a computation began.
#[derive(Clone)]
#[pyclass(
    frozen,
    get_all,
    from_py_object,
    name = "_TagStamp",
    module = "distributed_consistent_cache"
)]
pub(crate) struct TagStamp {
    /// The generation key.
    pub(super) key: String,
    /// Whether a clear has written it.
    pub(super) is_cleared: bool,
    /// Its timestamp.
    pub(super) timestamp: u64,
}

#[pymethods]
impl TagStamp {
    #[new]
    pub(crate) const fn new(key: String, is_cleared: bool, timestamp: u64) -> Self {
        Self {
            key,
            is_cleared,
            timestamp,
        }
    }
}

pub(super) fn tag_key(tag: &str) -> String {
    ["dcc:tag:", tag].concat()
}

/// The tags of a call. `None` if Python code must check or shorten them.
pub(crate) fn plain_tags(tags: &Bound<'_, PyAny>) -> Option<Vec<String>> {
    if !(tags.is_exact_instance_of::<PyList>()
        || tags.is_exact_instance_of::<PyTuple>()
        || tags.is_exact_instance_of::<PySet>())
    {
        return None;
    }

    let plain = |tag: Bound<'_, PyAny>| {
        let tag = tag.cast_exact::<PyString>().ok()?.to_str().ok()?;
        (tag.len() <= TAG_BYTES_MAX).then(|| tag.to_owned())
    };
    tags.iterate().ok()?.map(|tag| plain(tag.ok()?)).collect()
}

/// The stamps of tags, if this process has their generation keys. On nodes, missing ones are created.
pub(super) fn known_stamps<'a>(
    cache: &Bound<'_, Cache>,
    tags: impl IntoIterator<Item = &'a String>,
) -> PyResult<Option<Vec<TagStamp>>> {
    match tags.into_iter().map(|tag| known_stamp(cache, tag_key(tag))).collect() {
        Err(error) if is_cache_error(cache.py(), &error) => Ok(None),
        stamps => stamps,
    }
}

fn known_stamp(cache: &Bound<'_, Cache>, name: String) -> PyResult<Option<TagStamp>> {
    // The generation key may need a new signature.
    if cache.get().codec.has_second_key() {
        return Ok(None);
    }

    let reader = Reader::new(cache.py(), cache.get())?;
    let key = Key::stored(name.as_bytes());
    let mut found = reader.generation(key)?;

    if found.is_none() && reader.engine.servers().is_none() {
        let store = reader.engine.store();
        let codec = &cache.get().codec;
        let new = Computed {
            value: new_generation_key(cache, UNHELD_TTL)?.value,
            timestamp: store.now(),
            lifetime: store.lifetime(UNHELD_TTL),
            tags: Vec::new(),
        };
        let add = || {
            store.write(
                new.pack(key, codec)?.write().only(Condition::IfAbsent).by_clock(true),
                None,
            )
        };
        cache.py().keeping_gil(add).map_err(raise)?;
        found = reader.generation(key)?;
    }

    let Some((value, timestamp)) = found else {
        return Ok(None);
    };
    Ok(Some(TagStamp::new(name, value.is_truthy()?, timestamp.get())))
}
