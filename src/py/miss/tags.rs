//! The stamps of tags.

use pyo3::prelude::*;

use super::generation_ttls::new_ttl;
use super::inner_calls::new_generation_key;
use super::scope::from_text;
use crate::cache::Cache;
use crate::errors::{is_cache_error, raise};
use crate::hit::lookup::Reader;
use crate::runtime::gil::KeepingGil;
use dcc_core::store::dependencies::Stamp;
use dcc_core::store::fill::Computed;
use dcc_model::key::Key;
use dcc_model::write::Condition;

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

impl TagStamp {
    pub(super) fn stamp(&self) -> Stamp {
        from_text((self.key.clone(), self.timestamp))
    }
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

/// The stamps of tags, if this process has all their generation keys, and none may need a new signature.
pub(super) fn known_stamps<'a>(
    cache: &Bound<'_, Cache>,
    tags: impl Iterator<Item = &'a str>,
) -> PyResult<Option<Vec<TagStamp>>> {
    let is_rotating = cache.get().codec.has_second_key();
    tags.map(|tag| {
        if is_rotating {
            Ok(None)
        } else {
            known_stamp(cache, tag_key(tag))
        }
    })
    .collect()
}

/// The stamp of a tag's generation key, if this process has it. On nodes, a missing one is created.
pub(super) fn known_stamp(cache: &Bound<'_, Cache>, name: String) -> PyResult<Option<TagStamp>> {
    match read_or_create(cache, name) {
        Err(error) if is_cache_error(cache.py(), &error) => Ok(None),
        stamp => stamp,
    }
}

fn read_or_create(cache: &Bound<'_, Cache>, name: String) -> PyResult<Option<TagStamp>> {
    let reader = Reader::new(cache.py(), cache.get())?;
    let key = Key::stored(name.as_bytes());
    let mut found = reader.generation(key)?;

    if found.is_none() && reader.engine.servers().is_none() {
        let store = reader.engine.store();
        let codec = &cache.get().codec;
        let new = Computed {
            value: new_generation_key(cache, new_ttl(reader.engine))?.value,
            timestamp: store.now(),
            lifetime: store.lifetime(new_ttl(reader.engine)),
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
