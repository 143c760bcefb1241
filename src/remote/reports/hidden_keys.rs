//! Estimates how many hidden keys the servers hold, and their memory, from random keys. Used by `dccache report`.
//!
//! Invariant: the work does not depend on the number of keys, and no value is read.

use std::collections::BTreeMap;

use crate::backend::{Backend, Replica};
use crate::engine::Servers;
use crate::protocol::monitoring::Monitoring;
use crate::protocol::record::{HEADER_BYTES, Header};
use crate::protocol::request::{Request, Response};
use crate::protocol::transport::{ServerBatch, Transport};
use dcc_core::store::guarded_set::is_delete_record;
use dcc_model::generation_key;
use dcc_model::ids::NodeId;
use dcc_model::key::Key;

/// With so many, a share of the keys is within about three percentage points.
const SAMPLES_PER_SERVER: usize = 1000;

/// What a server spends on a short key with a TTL, beyond its name and its record.
const KEY_OVERHEAD_BYTES: usize = 60;

/// The value of a generation key, with a signature.
const GENERATION_VALUE_BYTES: usize = 20;

/// What a hidden key is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum HiddenKind {
    /// The generation key of a result, tag, function or namespace.
    GenerationKey,
    /// A tombstone or a delete record.
    Delete,
    /// A lease, a placeholder or metadata.
    Other,
}

/// An estimate for one kind of hidden key, including replicas.
#[derive(Clone, Copy, Debug, Default)]
pub struct HiddenUsage {
    /// The number of keys.
    pub keys: f64,
    /// Their memory, without the fields of hashes.
    pub bytes: f64,
}

fn kind_of(key: &[u8], header: Option<Header>) -> Option<HiddenKind> {
    if generation_key::is_generation_key(key) {
        Some(HiddenKind::GenerationKey)
    } else if is_delete_record(key) || header?.is_remove() {
        Some(HiddenKind::Delete)
    } else {
        header?.is_placeholder().then_some(HiddenKind::Other)
    }
}

fn first_word(response: Response) -> Option<Vec<u8>> {
    let Response::Strings(words) = response else {
        return None;
    };
    words.into_iter().next()
}

impl Servers {
    /// The hidden keys of this cache on the servers that are up. `None` if one of them gives no sample.
    pub async fn hidden_keys(&self) -> Option<BTreeMap<HiddenKind, HiddenUsage>> {
        let backend = self.backend();
        let keyspace = backend.transport().keyspace();
        let mut usage = BTreeMap::<_, HiddenUsage>::new();

        for server in backend.roster().up() {
            let (mut names, weight) = self.random_names(server.id()).await?;
            names.retain(|name| name.starts_with(keyspace.prefix()));

            let key_of = |name| Key::new(keyspace.key(name)?).ok();
            let keys: Vec<_> = names.iter().filter_map(|name| key_of(name)).collect();
            let mut replicas_by_key = backend.inspect(&keys).await.into_iter();

            for name in &names {
                let kind = match key_of(name) {
                    Some(key) => kind_of(key.bytes(), Replica::newest(&replicas_by_key.next()?)),
                    None => Some(HiddenKind::Other),
                };
                let Some(kind) = kind else { continue };

                let value_bytes = if kind == HiddenKind::GenerationKey {
                    GENERATION_VALUE_BYTES
                } else {
                    0
                };
                let total = usage.entry(kind).or_default();
                total.keys += weight;
                total.bytes += weight * (KEY_OVERHEAD_BYTES + name.len() + HEADER_BYTES + value_bytes) as f64;
            }
        }
        Some(usage)
    }

    /// Random names of any program on a server, and how many keys each stands for.
    async fn random_names(&self, server: NodeId) -> Option<(Vec<Vec<u8>>, f64)> {
        // A server that refuses these commands is asked only once.
        let probe = self
            .words_of(server, vec![Monitoring::DatabaseSize, Monitoring::RandomKey])
            .await;
        let key_count: u64 = std::str::from_utf8(probe.first()?).ok()?.parse().ok()?;
        if key_count == 0 {
            return Some((Vec::new(), 0.0));
        }
        probe.get(1)?;

        let names = self
            .words_of(server, vec![Monitoring::RandomKey; SAMPLES_PER_SERVER])
            .await;
        let weight = key_count as f64 / names.len() as f64;
        (!names.is_empty()).then_some((names, weight))
    }

    /// The one-word replies to a pipeline, up to the first that fails.
    async fn words_of(&self, server: NodeId, requests: Vec<Monitoring>) -> Vec<Vec<u8>> {
        let batch = ServerBatch::new(server, requests.into_iter().map(Request::Monitor).collect());
        let batches = self.backend().transport().execute(vec![batch]).await;
        let replies = batches.into_iter().flat_map(|batch| batch.reply);
        replies
            .flat_map(|reply| reply.responses)
            .map_while(first_word)
            .collect()
    }
}
