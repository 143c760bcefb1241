//! `clear()` on a deployment, and the background work that follows it.
//!
//! A clear stores one clear record on each primary, and readers ignore older records. One client then scans each
//! primary and deletes those records. That frees their memory, and keeps them from returning if the clear record
//! is ever evicted.
//!
//! A primary's metadata key is the lowest-numbered one in its slots, so clients with different slot maps read different
//! keys. So a clear is stored in every metadata key with a low number, on whichever primary owns it. A call to a primary
//! that owns none of them also reads key 0. So every call that reads a clear record finds each clear that has returned,
//! also while slots move.

use std::borrow::Cow;
use std::sync::atomic::Ordering;

use super::Deployment;
use super::layout::{Layout, Primary};
use super::route::{RouteMode, RoutedReply};
use crate::backend::{Backend, clears};
use crate::protocol::member::State;
use crate::protocol::record::Header;
use crate::protocol::request::{ClearState, LeaseKind, MetadataKey, Request, Response, Sweep};
use crate::protocol::slot::slot_of;
use crate::protocol::transport::{ServerBatch, Transport, TransportError};
use dcc_model::error::Error;
use dcc_model::ids::NodeId;

/// The sweep lease is renewed every second. If its holder dies, another client continues after this time.
const LEASE_MS: u64 = 3_000;

/// The time that one tick spends on sweeping, which also delays the next heartbeat.
const SWEEP_US: u64 = 100_000;

/// The most `SCAN` pages per primary and tick, of about a thousand keys each. Limits the load on a shared server.
const SWEEP_PAGES: usize = 20;

/// With this many metadata keys for each primary, every one with a usual share of the slots has one.
const LOW_KEYS_PER_PRIMARY: usize = 8;

/// A clear also serves the clients that know of this many more primaries.
const UNKNOWN_PRIMARIES: usize = 2;

impl Layout {
    /// How many metadata keys count as low for a client that knows of `added` more primaries.
    const fn low_keys(&self, added: usize) -> usize {
        LOW_KEYS_PER_PRIMARY * (self.primaries.len() + 1 + added)
    }

    /// Whether a clear with another slot map can miss this primary's metadata key. A new shard begins so.
    #[inline]
    pub(super) fn may_miss_clears(&self, primary: &Primary) -> bool {
        primary
            .metadata
            .is_none_or(|number| usize::from(number) >= self.low_keys(0))
    }
}

/// One page of a primary's keys.
struct ScanPage {
    keys: Vec<Vec<u8>>,
    /// The next cursor.
    next: u64,
    /// The [`Sweep::run`] of the server that answered.
    run: u64,
}

impl<T: Transport> Deployment<T> {
    /// Stores a new clear record on every primary. If only some store it, the call fails, because a client that reaches
    /// only the others still reads the cleared records. [`Deployment::maintain`] then copies the clear record to them.
    pub(super) async fn store_clear(&self, late_us: u64) -> Result<(), Error> {
        for tries_left in (0..clears::TRIES).rev() {
            let clear = clears::next_record(self, late_us);
            let metadata_keys = self.metadata_keys();
            let requests = metadata_keys
                .iter()
                .chain(&self.other_low_keys(&metadata_keys))
                .map(|&metadata| Request::Clear(metadata, clear))
                .collect();
            let mut replies = self.route(requests, RouteMode::Plain).await;
            replies.truncate(metadata_keys.len());

            let mut stored = Vec::new();
            let mut error = Error::NoLiveNode;
            for RoutedReply { server, response, .. } in replies {
                match response {
                    Ok(Response::Cleared(record)) => stored.push(record),
                    Ok(Response::Failed(why)) => {
                        error = Error::Server {
                            server,
                            why: why.to_string(),
                        }
                    }
                    Err(TransportError::Silent) => {
                        error = Error::Quorum {
                            required: metadata_keys.len(),
                            reached: 0,
                        }
                    }
                    _ => {}
                }
            }

            let latest = *stored.iter().max_by_key(|record| record.written_ms).ok_or(error)?;
            self.update(|layout| layout.note_clear(latest));
            if latest != clear && tries_left > 0 {
                // A concurrent clear won, and writes since then must be cleared too.
                continue;
            }
            if stored.len() < metadata_keys.len() {
                return Err(Error::Quorum {
                    required: metadata_keys.len(),
                    reached: stored.len(),
                });
            }
            break;
        }
        Ok(())
    }

    fn metadata_keys(&self) -> Vec<MetadataKey> {
        let layout = self.layout.load();
        layout.primaries.iter().filter_map(|primary| primary.metadata).collect()
    }

    /// The further metadata keys that a client with another slot map may read.
    fn other_low_keys(&self, own: &[MetadataKey]) -> Vec<MetadataKey> {
        let layout = self.layout.load();
        if !layout.is_cluster {
            return Vec::new();
        }

        // A hash tag in the prefix puts all of them into one slot, and only key 0 is used.
        let slot = |number| slot_of(&[&self.config.keyspace.metadata(number)]);
        let low = (0..).take(layout.low_keys(UNKNOWN_PRIMARIES));
        low.filter(|number| !own.contains(number) && slot(*number) != slot(0))
            .collect()
    }

    /// Whether a client has used this prefix on these servers, as far as the last heartbeat showed.
    pub(crate) fn has_metadata(&self) -> bool {
        let layout = self.layout.load();
        let mut states = layout.primaries.iter().filter_map(|primary| primary.clear_state);
        // Earlier releases stored a membership record on a single server too.
        layout.listed_members > 0 || states.any(|state| state != ClearState::default())
    }

    /// One tick of background work: spreads the clear record, sweeps, and finds out whether the primaries accept
    /// writes.
    pub(super) async fn maintain(&self) {
        let layout = self.layout.load_full();
        let mut requests = Vec::new();
        let mut sweeps = Vec::new();
        let is_probing = !self.shared.activity.skips_checks();
        let is_serving =
            |primary: &&Primary| primary.state == State::Live && primary.info.is_none_or(|info| info.is_ok);

        for primary in layout.primaries.iter().filter(is_serving) {
            let (Some(metadata), Some(state)) = (primary.metadata, primary.clear_state) else {
                continue;
            };
            if is_probing || state.sweep.is_none() {
                requests.push(Request::ProbeWrite(metadata));
            }

            let Some(cleared) = layout.cleared else { continue };
            if !cleared.is_cleared_by(state.cleared) {
                requests.push(Request::Clear(metadata, cleared));
            }
            match state.sweep.filter(|sweep| sweep.cleared_ms >= cleared.written_ms) {
                Some(Sweep { cursor: 0, .. }) => {}
                begun => {
                    let sweep = Sweep {
                        cleared_ms: cleared.written_ms,
                        ..begun.unwrap_or_default()
                    };
                    sweeps.push((primary.id(), metadata, sweep));
                }
            }
        }

        if !sweeps.is_empty() {
            let holder = self.ticket.load(Ordering::Relaxed);
            requests.push(Request::Lease {
                kind: LeaseKind::Repair,
                holder,
                ms: LEASE_MS,
            });
        }
        if requests.is_empty() || self.shared.is_closed() {
            return;
        }

        let replies = self.route(requests, RouteMode::Plain).await;
        let has_lease = replies
            .last()
            .is_some_and(|reply| matches!(reply.response, Ok(Response::Lease(true))));
        let Some(cleared) = layout.cleared.filter(|_| has_lease) else {
            return;
        };

        let share_us = SWEEP_US / sweeps.len() as u64;
        for (server, metadata, sweep) in sweeps {
            self.sweep(server, metadata, cleared, sweep, self.now_us() + share_us)
                .await;
        }
    }

    /// Continues the sweep of one primary, and stores how far it got.
    async fn sweep(&self, server: NodeId, metadata: MetadataKey, cleared: Header, mut sweep: Sweep, until_us: u64) {
        let search = self.nested.advance(self, server, sweep.cleared_ms, until_us);
        let Some(nested) = search.await else { return };

        for _ in 0..SWEEP_PAGES {
            let mut page = self.scan_page(server, sweep.cursor).await;
            if sweep.cursor != 0 && page.as_ref().is_some_and(|page| page.run != sweep.run) {
                // The cursor is from before a restart or a failover. Continuing from it would skip keys.
                page = self.scan_page(server, 0).await;
            }
            let Some(ScanPage { keys, next, run }) = page else {
                return;
            };

            let cleared = clears::for_purge(self, cleared);
            let purges = keys
                .into_iter()
                .filter(|key| !nested.owns(key))
                .map(|key| Request::Purge(Cow::Owned(key), cleared))
                .collect();
            let replies = self.route(purges, RouteMode::Background).await;
            if !replies.iter().all(|reply| matches!(reply.response, Ok(Response::Done))) {
                return;
            }

            sweep = Sweep {
                cursor: next,
                run: if next == 0 { 0 } else { run },
                ..sweep
            };
            if next == 0 || self.now_us() >= until_us {
                break;
            }
        }

        self.route(vec![Request::SetSweep(metadata, sweep)], RouteMode::Plain)
            .await;
    }

    async fn scan_page(&self, server: NodeId, cursor: u64) -> Option<ScanPage> {
        let batch = ServerBatch::new(
            server,
            vec![Request::Hello, Request::Replication, Request::Scan(cursor, None)],
        );
        let responses = self.transport.execute(vec![batch]).await.pop()?.reply.ok()?.responses;
        let Ok([Response::Hello(hello), replication, Response::Keys(keys, next)]) = <[_; 3]>::try_from(responses)
        else {
            return None;
        };

        let run = match replication {
            // Dragonfly has no `run_id`.
            Response::Replication(Some(replication)) if hello.run == 0 => replication.id,
            _ => hello.run,
        };
        Some(ScanPage { keys, next, run })
    }
}
