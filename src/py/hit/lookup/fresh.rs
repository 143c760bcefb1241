//! The hit path while some fresh request is not in sync. Only then does a hit look for the caller's request.

use super::Reader;
use crate::runtime::requests;
use dcc_core::store::Visit;
use dcc_core::telemetry::counters::Usage;
use dcc_model::key::Key;
use dcc_remote::engine::Servers;
use dcc_remote::near::NearLookup;

impl Reader<'_, '_> {
    /// Reads a key from the near cache, as far as the caller's request may.
    #[inline(always)]
    pub(super) fn read_near(&self, servers: &Servers, key: Key<'_>, usage: Usage, visit: Visit<'_>) -> NearLookup {
        if servers.freshness().has_unsynced()
            && let Some(lookup) = self.read_if_unsynced(servers, key, usage, visit)
        {
            return lookup;
        }
        servers.client.get_near_at(key, usage, false, self.now(), visit)
    }

    #[cold]
    #[inline(never)]
    fn read_if_unsynced(&self, servers: &Servers, key: Key<'_>, usage: Usage, visit: Visit<'_>) -> Option<NearLookup> {
        let requests = requests::current(self.py);
        let request = requests.unsynced(servers.freshness())?;
        Some(servers.client.get_near_unsynced(request, key, usage, false, visit))
    }

    /// Whether the caller is in a request that may not yet use every entry of the near cache.
    #[inline]
    pub(super) fn is_unsynced(&self, servers: &Servers) -> bool {
        let freshness = servers.freshness();
        freshness.has_unsynced() && requests::current(self.py).unsynced(freshness).is_some()
    }
}
