//! Answers `in` and `ttl` from the near cache. They need no value, and do not count as a use.

use super::Reader;
use crate::runtime::requests;
use dcc_core::store::tags::all_stamps_match;
use dcc_core::values::borrowed::BorrowedValue;
use dcc_model::key::Key;
use dcc_model::known::Read;
use dcc_model::lifetime::RemainingTtl;
use dcc_remote::engine::Servers;

impl Reader<'_, '_> {
    /// How long the near cache's entry of a key lives. `None` if the servers must be asked.
    pub(crate) fn peek_near(&self, servers: &Servers, key: Key<'_>) -> Option<RemainingTtl> {
        let mut version = None;
        let mut tagged = None;
        let visit = &mut |read: Read, borrowed: BorrowedValue<'_>| {
            version = read.known.version();
            tagged = borrowed.tagged();
        };

        let found = if servers.freshness().has_unsynced() {
            requests::current(self.py).enter(|| servers.client.get_near(key, false, false, visit))
        } else {
            servers.client.get_near(key, false, false, visit)
        };
        let Some(version) = found?.ok()?.and(version) else {
            return Some(RemainingTtl::Missing);
        };

        let timestamp_of = |generation_key: &[u8]| self.timestamp_of(Key::new(generation_key).ok()?);
        let is_current = tagged.is_none_or(|tagged| all_stamps_match(tagged.value(), timestamp_of));
        is_current.then(|| RemainingTtl::of_value(version.lifetime, servers.lifetime_ms(self.now())))
    }
}
