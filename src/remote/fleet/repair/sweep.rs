//! Deletes the records from before the latest clear, in each page of keys that the scrub scans.

use std::borrow::Cow;

use crate::backend::nested_caches::NestedSearches;
use crate::backend::{Backend, clears};
use crate::fleet::Fleet;
use crate::fleet::batch::FanOut;
use crate::protocol::member::State;
use crate::protocol::record::Header;
use crate::protocol::request::{Request, Response};
use crate::protocol::transport::Transport;
use dcc_model::hash::KeyHash;
use dcc_model::ids::NodeId;

/// The time that one tick spends on looking for *nested caches*: other caches whose prefix starts with this one's. The
/// search delays the next heartbeat.
const SEARCH_US: u64 = 100_000;

/// If the clock has stepped back, records from before a clear can be dated after it. For this long after a clear, the
/// scrub deletes those too. It must not do so for ever, or a later step would delete valid records.
const RECENT_CLEAR_US: u64 = 60_000_000;

impl<T: Transport> Fleet<T> {
    /// Scans one page of a server's keys, and deletes the cleared records among them. Returns the keys and the next
    /// cursor. `None` if the server fails, or the search for nested caches has not finished.
    pub(super) async fn swept_page(
        &self,
        searches: &NestedSearches,
        server: NodeId,
        cursor: u64,
    ) -> Option<(Vec<Vec<u8>>, u64)> {
        let cleared = self.last_clear();
        let cleared_ms = cleared.map_or(0, |cleared| cleared.written_ms);
        let nested = searches
            .advance(self, server, cleared_ms, self.now_us() + SEARCH_US)
            .await?;

        let Response::Keys(mut keys, next) = self.request(server, Request::Scan(cursor, None)).await? else {
            return None;
        };
        keys.retain(|key| !nested.owns(key));
        if next == 0 {
            searches.reset(server);
        }

        if let Some(cleared) = cleared {
            self.sweep(server, &keys, cleared).await;
        }
        Some((keys, next))
    }

    /// Whether a record is from before the clock stepped back, so that the scrub deletes it for a recent clear.
    pub(crate) fn awaits_purge(&self, header: Header) -> bool {
        header.is_before_clock_step(self.time_us()) && self.last_clear().is_some_and(|last| self.is_recent_clear(last))
    }

    fn is_recent_clear(&self, cleared: Header) -> bool {
        let age_us = self.time_us().checked_sub(cleared.version.timestamp.get());
        age_us.is_some_and(|age_us| age_us < RECENT_CLEAR_US)
    }

    async fn sweep(&self, server: NodeId, keys: &[Vec<u8>], cleared: Header) {
        let mut fan_out = FanOut::new(true);
        fan_out.add(server, 0, Request::Sweep(keys.to_vec()));

        if self.is_recent_clear(cleared) {
            // Purge each key on all its replicas at once, or the scrub would copy a cleared record back from another
            // replica.
            let view = self.view();
            let purge = clears::for_purge(self, cleared);
            for key in keys {
                for owner in view.owners(KeyHash::of(key)).filter(|&id| view.state(id) > State::Down) {
                    fan_out.add(owner, 0, Request::Purge(Cow::Borrowed(key), purge));
                }
            }
        }
        self.execute(fan_out).await;
    }
}
