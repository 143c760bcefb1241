//! The hits of a `get_many` in the near cache, which keep the GIL as those of `get` do.

use super::Reader;
use crate::pickle::decode::FetchedValue;
use crate::runtime::uncounted;
use dcc_core::store::tags::all_stamps_match;
use dcc_core::values::borrowed::{BorrowedValue, Entry, entry};
use dcc_embedded::cluster::get::ReadResult;
use dcc_model::key::Key;

impl Reader<'_, '_> {
    /// The entries of the keys before the first one for which the servers must be asked.
    pub(crate) fn leading_entries(&self, keys: &[Key<'_>]) -> Vec<Entry<FetchedValue>> {
        keys.iter().map_while(|&key| self.known_entry(key)).collect()
    }

    fn known_entry(&self, key: Key<'_>) -> Option<Entry<FetchedValue>> {
        let mut kept: Entry<FetchedValue> = None;
        match self.read(
            key,
            uncounted::usage(self.py),
            None,
            |read, borrowed: BorrowedValue<'_>| kept = entry(read, borrowed),
        ) {
            ReadResult::Hit(_) => {}
            ReadResult::Miss => return Some(None),
            _ => return None,
        }

        let timestamp_of = |generation_key: &[u8]| self.timestamp_of(Key::new(generation_key).ok()?);
        let tagged = kept.as_ref().and_then(|(_, fetched)| fetched.tagged());
        let is_current = tagged.is_none_or(|value| all_stamps_match(value, timestamp_of));
        if !is_current {
            self.engine.undo_near_hit(self.py, key);
        }
        is_current.then_some(kept)
    }
}
