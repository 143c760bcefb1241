//! Finds the caches whose prefix starts with this one's, as `shop:sessions:` does with `shop:`. Scans and sweeps leave
//! their keys alone.
//!
//! Such a cache has a metadata key on each of its servers. That may come last in a scan, so a scan for those keys goes
//! first. An iteration cannot wait for that: until the search is complete, it looks up each prefix of its keys.

use std::collections::{BTreeMap, BTreeSet};

use arc_swap::ArcSwap;

use super::Backend;
use crate::protocol::keyspace::{NESTED_METADATA_PATTERN, nested_metadata_key, nested_prefix_of};
use crate::protocol::request::{Request, Response};
use crate::protocol::transport::{ServerBatch, Transport, send_request};
use dcc_model::ids::NodeId;
use dcc_model::key::Key;

/// The most `SCAN` pages of one background step, of about a thousand keys each. Limits the load on a shared server.
const PAGES_MAX: usize = 20;

/// Only so many bytes of a key are looked up as a prefix. The lookups of a long key would take quadratic space.
const PROBED_BYTES_MAX: usize = 256;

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

    /// Finds the nested caches that own any of the first `keys`, in one round trip of about `probes_max` requests.
    /// Returns for how many keys [`NestedCaches::owns`] is now right: 0 if a server has not answered.
    pub(crate) async fn probe(
        &mut self,
        backend: &impl Backend,
        server: NodeId,
        keys: &[Vec<u8>],
        probes_max: usize,
    ) -> usize {
        let mut prefixes = BTreeSet::new();
        let mut decided = 0;
        while let Some(key) = keys.get(decided).filter(|_| prefixes.len() < probes_max) {
            prefixes.extend((1..=key.len().min(PROBED_BYTES_MAX)).map(|end| &key[..end]));
            decided += 1;
        }

        let mut requests = BTreeMap::<NodeId, Vec<Request<'_>>>::new();
        for name in prefixes.into_iter().map(nested_metadata_key) {
            // On a Cluster, only the owner of its slot is sure to have the key.
            let owners = backend.owners_of(backend.partition_of(Key::stored(&name)));
            let owner = owners.first().copied().filter(|_| backend.decides_on_server());
            let asked = requests.entry(owner.unwrap_or(server)).or_default();
            asked.push(Request::Head(name.into()));
        }

        let batches = requests.into_iter().map(|(id, asked)| ServerBatch::new(id, asked));
        for batch in backend.transport().execute(batches.collect()).await {
            let Ok(reply) = batch.reply else { return 0 };
            for (request, response) in batch.requests.iter().zip(reply.responses) {
                match (request, response) {
                    (_, Response::Head(_)) => {}
                    (Request::Head(name), Response::ForeignData) => {
                        self.prefixes.extend(nested_prefix_of(name).map(<[u8]>::to_vec));
                    }
                    _ => return 0,
                }
            }
        }
        decided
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
