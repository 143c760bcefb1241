//! Corrects the count of a read whose value is not returned. An engine counts a hit before the value's tags are checked and
//! before it is decoded, so that a true hit pays nothing for these rare cases.

use pyo3::prelude::*;

use crate::engine::Engine;
use crate::errors::is_serialization;
use crate::runtime::uncounted;
use dcc_core::telemetry::counters::Miss;
use dcc_model::internal_key::is_internal;
use dcc_model::key::Key;
use dcc_model::tokens;
use dcc_remote::client::counting::HitSource;

const LOG_TARGET: &str = "distributed_consistent_cache";

/// Why a value that was found is a miss.
#[derive(Clone, Copy)]
pub(crate) enum Rejection {
    Invalidated,
    Unreadable,
}

/// Whether the caller's read of this key is in the statistics.
pub(crate) fn is_counted(py: Python<'_>, key: Key<'_>) -> bool {
    uncounted::is_counted(py) && !is_internal(key.bytes())
}

impl Engine {
    /// Turns the caller's hit into a miss.
    #[cold]
    pub(crate) fn reject_hit(&self, py: Python<'_>, key: Key<'_>, source: HitSource, rejection: Rejection) {
        if !is_counted(py, key) {
            return;
        }

        let owner = self.store().first_owner(key);
        let (reason, name_in_summary) = match rejection {
            Rejection::Invalidated => (Miss::Removed, Miss::Removed.name()),
            Rejection::Unreadable => (Miss::NeverSeen, "unreadable"),
        };
        match self {
            Self::Nodes(cluster) => cluster.counters().reject_hit(owner, reason),
            Self::Servers(servers) => {
                servers.client.undo_hit(key, source);
                self.counters().miss(owner, reason);
                servers.profile().add(key, name_in_summary, 1);
            }
        }
    }

    /// Undoes the caller's hit in the near cache, because its read is repeated.
    #[cold]
    pub(crate) fn undo_near_hit(&self, py: Python<'_>, key: Key<'_>) {
        if let Self::Servers(servers) = self
            && is_counted(py, key)
        {
            servers.client.undo_hit(key, HitSource::Near);
        }
    }

    /// Logs that a computed result cannot be decoded, once for each cache. Its caller gets no error.
    #[cold]
    pub(crate) fn log_unreadable(&self, py: Python<'_>, error: &PyErr) {
        if is_serialization(py, error) && self.store().told().is_first_unreadable() {
            let cause = error.value(py).to_string();
            log::warn!(target: LOG_TARGET,
                "a cached result cannot be read, so it counts as a miss and is computed again: {}. If that happens on every \
                 call, check the result's type, and the cache's decode and signing_key. This is logged once",
                tokens::mask(&cause)
            );
        }
    }
}
