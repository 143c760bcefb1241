//! Counts keys and their replicas, exactly or from a sample. Used by `gauges()`, `stats()` and the metrics.
//!
//! Each key is counted at the first owner that has its newest version, so it is counted once. That server answers its
//! reads, so its idle time says whether the key is in use.

use std::collections::HashSet;
use std::ops::Range;

use super::Client;
use crate::backend::scan::cursor_progress;
use crate::backend::{Backend, ServerState};
use crate::protocol::monitoring::Monitoring;
use crate::protocol::request::{Request, Response};
use crate::protocol::slot::{SLOTS, Slot};
use crate::protocol::transport::{ServerBatch, Transport};
use dcc_core::telemetry::gauges::{ReplicaSample, in_use_len};
use dcc_model::error::Error;
use dcc_model::hash::KeyFingerprint;
use dcc_model::ids::NodeId;
use dcc_model::internal_key::is_internal;
use dcc_model::key::Key;

/// Each server is asked for the idle times of about this many keys. Fewer than half of them end up in the sample.
const IDLE_TIMES_PER_SERVER: usize = 1000;

/// So many keys are not in the order of their slots by chance.
const ORDERED_KEYS_MIN: usize = 10;

/// The number of keys that have a value, and of their up-to-date replicas.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct KeyCount {
    /// Distinct keys.
    pub keys: f64,
    /// Replicas on servers that answer.
    pub replicas: f64,
    /// The values on each server that answers, including outdated ones.
    pub entries: Vec<(NodeId, u64)>,
    /// A sample of the keys in use.
    pub in_use: ReplicaSample,
}

/// The counts of the pages that were scanned on one server.
#[derive(Default)]
struct ServerCount {
    entries: u64,
    /// The keys that are counted at this server.
    own: ReplicaSample,
    /// Those of them whose idle time is known.
    timed: Vec<TimedKey>,
}

struct TimedKey {
    idle_seconds: u64,
    copies: usize,
}

impl KeyCount {
    /// Adds a server, of whose keys `scanned_part` were counted.
    fn add(&mut self, server: NodeId, mut count: ServerCount, scanned_part: f64) {
        self.keys += count.own.keys as f64 / scanned_part;
        self.replicas += count.own.copies as f64 / scanned_part;
        let entries = (count.entries as f64 / scanned_part).round() as u64;
        self.entries.push((server, entries));

        count.timed.sort_by_key(|key| key.idle_seconds);
        for key in count.timed.iter().take(in_use_len(count.timed.len())) {
            self.in_use.add_key(key.copies);
        }
    }
}

fn parse_seconds(response: &Response) -> Option<u64> {
    let Response::Strings(words) = response else {
        return None;
    };
    std::str::from_utf8(words.first()?).ok()?.parse().ok()
}

impl<B: Backend> Client<B> {
    /// Scans at most `pages_max` pages of about a thousand keys on each server, and extrapolates the rest. `SCAN`
    /// visits keys in hash order, so the estimate is within a few percent. Returns `None` if `should_continue` stopped
    /// it.
    ///
    /// # Errors
    /// [`Error::Closed`].
    pub async fn count_keys(
        &self,
        pages_max: usize,
        mut should_continue: impl FnMut() -> bool,
    ) -> Result<Option<KeyCount>, Error> {
        self.backend.ready().await?;
        let roster = self.backend.roster();
        let mut total = KeyCount::default();

        for state in roster.up() {
            let server = state.id();
            let mut count = ServerCount::default();
            let mut seen = HashSet::new();
            let mut cursor = 0;
            let mut slots = Vec::new();

            for _ in 0..pages_max {
                if !should_continue() {
                    return Ok(None);
                }
                let Some((mut names, next)) = self.backend.scan(server, cursor, None).await else {
                    break;
                };
                let idle_times_wanted = IDLE_TIMES_PER_SERVER.saturating_sub(seen.len());

                // SCAN may return a key twice.
                names.retain(|name| !is_internal(name) && seen.insert(KeyFingerprint::of(name)));
                let keys: Vec<_> = names.iter().filter_map(|name| Key::new(name).ok()).collect();
                slots.extend(keys.iter().map(|&key| self.backend.partition_of(key)));

                // Before Redis 7.2, reading a header resets the idle time.
                let idle_times = self
                    .idle_seconds(state, &keys[..keys.len().min(idle_times_wanted)])
                    .await;
                self.count_page(server, &keys, &idle_times, &mut count).await;

                cursor = next;
                if cursor == 0 {
                    break;
                }
            }

            let scanned_part = if cursor == 0 {
                1.0
            } else {
                self.scanned_part(server, cursor, &slots)
            };
            total.add(server, count, scanned_part);
        }
        Ok(Some(total))
    }

    /// The part of a server's keys that comes before `cursor`. `slots` are those of the keys so far, in their order.
    ///
    /// A cluster node of Valkey 8 or Redis 7.4 has a table for each slot, and scans them in turn. The low bits of its
    /// cursor are the slot, and the others the position in that slot's table. Other servers have one table, whose keys
    /// are in no order.
    fn scanned_part(&self, server: NodeId, cursor: u64, slots: &[Slot]) -> f64 {
        let slot = (cursor % u64::from(SLOTS)) as Slot;
        let within_slot = cursor_progress(cursor / u64::from(SLOTS));
        let [first, .., last] = *slots else {
            return cursor_progress(cursor);
        };

        let is_by_slot = slots.len() >= ORDERED_KEYS_MIN && slots.is_sorted() && last <= slot;
        let part = if is_by_slot && first < last {
            let owned =
                |slots: Range<Slot>| slots.filter(|&slot| self.backend.owners_of(slot) == [server]).count() as f64;
            (owned(0..slot) + within_slot) / owned(0..SLOTS)
        } else if is_by_slot && first == slot {
            // A hash tag puts all keys into one slot.
            within_slot
        } else {
            cursor_progress(cursor)
        };

        // The slots may have moved meanwhile.
        if part > 0.0 { part.min(1.0) } else { 1.0 }
    }

    /// The idle time of each key on a server. Empty if the server does not report them.
    async fn idle_seconds(&self, server: &ServerState, keys: &[Key<'_>]) -> Vec<Option<u64>> {
        // With one replica, any keys give the same result.
        if self.backend.replicas() == 1 {
            return vec![Some(0); keys.len()];
        }

        let is_lfu = server
            .memory
            .as_ref()
            .is_some_and(|memory| memory.policy.ends_with("lfu"));
        if is_lfu || keys.is_empty() {
            return Vec::new();
        }

        let requests = keys
            .iter()
            .map(|key| Request::Monitor(Monitoring::IdleSeconds(key.bytes().to_vec())));
        let batch = ServerBatch::new(server.id(), requests.collect());
        let batches = self.backend.transport().execute(vec![batch]).await;
        let replies = batches.iter().flat_map(|batch| &batch.reply);
        replies.flat_map(|reply| &reply.responses).map(parse_seconds).collect()
    }

    /// Adds a page of a server's keys to `count`. `idle_times` are those of its first keys.
    async fn count_page(&self, server: NodeId, keys: &[Key<'_>], idle_times: &[Option<u64>], count: &mut ServerCount) {
        let replicas_by_key = match *keys {
            // A backend takes the inspection of a single key for a call, which counts as a use.
            [only] => self.backend.inspect_with_stand_ins(&[only, only]).await,
            _ => self.backend.inspect_with_stand_ins(keys).await,
        };
        let now_ms = self.backend.now_ms();

        for (index, replicas) in replicas_by_key.iter().take(keys.len()).enumerate() {
            let held = || {
                replicas
                    .iter()
                    .filter_map(|replica| Some((replica.server, replica.header()?)))
            };
            let values = || held().filter(|(_, header)| !header.is_miss_at(now_ms));
            count.entries += u64::from(values().any(|(id, _)| id == server));

            let newest = held().map(|(_, header)| header.version).max();
            let holders = || values().filter(|(_, header)| Some(header.version) == newest);
            if holders().next().is_none_or(|(first, _)| first != server) {
                continue;
            }

            let copies = holders().count();
            count.own.add_key(copies);
            if let Some(&Some(idle_seconds)) = idle_times.get(index) {
                count.timed.push(TimedKey { idle_seconds, copies });
            }
        }
    }
}
