//! Counts keys and their replicas, exactly or from a sample. Used by `gauges()`, `stats()` and the metrics.
//!
//! Each key is counted at the lowest-numbered server that has its newest version, so it is counted once.

use std::collections::HashSet;

use super::Client;
use crate::model::error::Error;
use crate::model::hash::KeyPrint;
use crate::model::ids::NodeId;
use crate::model::key::Key;
use crate::remote::backend::scan::cursor_progress;
use crate::remote::backend::{Backend, ServerState};
use crate::store::tags::is_function_marker;

/// The number of keys that have a value, and of their up-to-date replicas.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct KeyCount {
    /// Distinct keys.
    pub keys: f64,
    /// Replicas on servers that answer.
    pub replicas: f64,
}

impl KeyCount {
    fn add(&mut self, other: Self, times: f64) {
        self.keys += other.keys * times;
        self.replicas += other.replicas * times;
    }
}

impl<B: Backend> Client<B> {
    /// Scans at most `pages_max` pages of about a thousand keys on each server, and extrapolates the rest. `SCAN` visits keys
    /// in hash order, so the estimate is within a few percent. Returns `None` if `should_continue` stopped it.
    ///
    /// # Errors
    /// [`Error::Closed`].
    pub async fn count_keys(
        &self,
        pages_max: usize,
        mut should_continue: impl FnMut() -> bool,
    ) -> Result<Option<KeyCount>, Error> {
        self.backend.ready().await?;
        let (roster, mut total) = (self.backend.roster(), KeyCount::default());
        for server in roster.up().map(ServerState::id) {
            let (mut count, mut seen, mut cursor) = (KeyCount::default(), HashSet::new(), 0);
            for _ in 0..pages_max {
                if !should_continue() {
                    return Ok(None);
                }
                let Some((mut names, next)) = self.backend.scan(server, cursor).await else { break };
                // SCAN may return a key twice.
                names.retain(|name| !is_function_marker(name) && seen.insert(KeyPrint::of(name)));
                count.add(self.count_page(server, &names).await, 1.0);
                cursor = next;
                if cursor == 0 {
                    break;
                }
            }
            total.add(count, if cursor == 0 { 1.0 } else { 1.0 / cursor_progress(cursor) });
        }
        Ok(Some(total))
    }

    /// Counts the keys of a page for which `server` is the first with the newest value.
    async fn count_page(&self, server: NodeId, names: &[Vec<u8>]) -> KeyCount {
        let keys: Vec<_> = names.iter().filter_map(|name| Key::new(name).ok()).collect();
        let all = self.backend.inspect(&keys).await;
        let (now_ms, mut count) = (self.backend.now_ms(), KeyCount::default());
        for replicas in all {
            let held = || replicas.iter().filter_map(|replica| Some((replica.server, replica.held.flatten()?)));
            let newest = held().map(|(_, header)| header.version).max();
            let holders = || held().filter(|(_, header)| Some(header.version) == newest && !header.is_over(now_ms));
            if holders().map(|(id, _)| id).min() == Some(server) {
                count.add(KeyCount { keys: 1.0, replicas: holders().count() as f64 }, 1.0);
            }
        }
        count
    }
}
