//! Finds the caches whose prefix starts with this one's, as `shop:sessions:` does with `shop:`. Scans and sweeps leave
//! their keys alone.
//!
//! Such a cache has a metadata key on each of its servers. That may come last in a scan, so a scan for those keys goes
//! first.

use std::collections::BTreeMap;

use arc_swap::ArcSwap;

use super::Backend;
use crate::protocol::keyspace::{NESTED_METADATA_PATTERN, nested_prefix_of};
use crate::protocol::request::{Request, Response};
use crate::protocol::transport::send_request;
use dcc_core::model::ids::NodeId;

/// The most `SCAN` pages of one background step, of about a thousand keys each. Limits the load on a shared server.
const PAGES_MAX: usize = 20;

/// The nested caches on one server, as far as the search for them has come.
#[derive(Clone, Debug, Default)]
pub(crate) struct NestedCaches {
    /// Without the prefix of this cache.
    prefixes: Vec<Vec<u8>>,
    cursor: u64,
    is_complete: bool,
}

impl NestedCaches {
    /// Whether the search has ended.
    pub(crate) const fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// Whether a key belongs to one of them.
    pub(crate) fn owns(&self, key: &[u8]) -> bool {
        self.prefixes.iter().any(|prefix| key.starts_with(prefix))
    }

    /// Searches the next page. `None` if the server does not answer.
    pub(crate) async fn search_page(&mut self, backend: &impl Backend, server: NodeId) -> Option<()> {
        let (keys, next) = backend.scan(server, self.cursor, Some(NESTED_METADATA_PATTERN)).await?;

        for key in &keys {
            let Some(prefix) = nested_prefix_of(key).filter(|_| !self.owns(key)) else {
                continue;
            };
            // A key of this cache can have such a name too, but holds a record.
            let response = send_request(backend.transport(), server, Request::Head(key.into())).await?;
            if !matches!(response, Response::Head(_)) {
                self.prefixes.push(prefix.to_vec());
            }
        }

        self.cursor = next;
        self.is_complete = next == 0;
        Some(())
    }
}

/// The searches of background work, which can take many ticks. Each server has one, for the date of a clear.
#[derive(Default)]
pub(crate) struct NestedSearches(ArcSwap<BTreeMap<NodeId, (u64, NestedCaches)>>);

impl NestedSearches {
    /// Continues a server's search until this process's clock reads `until_us`. Returns its result once it is complete.
    /// It begins again for each clear, which would cover the keys of a cache that has started since.
    pub(crate) async fn advance(
        &self,
        backend: &impl Backend,
        server: NodeId,
        cleared_ms: u64,
        until_us: u64,
    ) -> Option<NestedCaches> {
        let begun = self.0.load().get(&server).cloned();
        let begun = begun.filter(|&(for_ms, _)| for_ms == cleared_ms);
        let mut nested = begun.map(|(_, nested)| nested).unwrap_or_default();

        for page in 0..PAGES_MAX {
            if nested.is_complete || page > 0 && backend.now_us() >= until_us {
                break;
            }
            if nested.search_page(backend, server).await.is_none() {
                // After a restart, the cursor would skip keys.
                nested = NestedCaches::default();
                break;
            }
        }

        self.store(server, cleared_ms, &nested);
        nested.is_complete.then_some(nested)
    }

    /// Makes a server's search begin again.
    pub(crate) fn reset(&self, server: NodeId) {
        self.store(server, 0, &NestedCaches::default());
    }

    fn store(&self, server: NodeId, cleared_ms: u64, nested: &NestedCaches) {
        self.0.rcu(|searches| {
            let mut searches = BTreeMap::clone(searches);
            searches.insert(server, (cleared_ms, nested.clone()));
            searches
        });
    }
}
