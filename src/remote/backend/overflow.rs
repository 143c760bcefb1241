//! Reads a fleet's overflow records, which stand for the tombstones beyond the budget: see `tombstones.rs`.

use super::{Backend, Replica};
use dcc_core::model::key::Key;
use dcc_core::store::guarded_set::{Overflow, overflow_name};

/// The replicas of each key's overflow record. A fleet makes no native deletes, so it has only one kind of them.
pub(crate) async fn inspect(backend: &impl Backend, keys: &[Key<'_>]) -> Vec<Vec<Replica>> {
    let names: Vec<_> = keys.iter().map(|&key| overflow_name(key, Overflow::Compared)).collect();
    let records: Vec<_> = names.iter().map(|name| Key::stored(name)).collect();
    backend.inspect(&records).await
}
