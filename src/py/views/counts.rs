//! The fields of `Stats` that need a count of all keys. A large cache is counted when the program first reads one, so that
//! reading a counter costs the same at any size.
//!
//! Invariant: only the numbers of keys and entries come from that count. The state of replication is that of the call.

use std::sync::OnceLock;

use pyo3::prelude::*;
use pyo3::types::PyWeakrefReference;

use dcc_core::observe::Count;
use dcc_core::telemetry::stats::{Gauges, Statistics};
use dcc_model::ids::NodeId;

/// The result of a count.
pub(crate) struct Contents {
    pub(crate) gauges: Gauges,
    /// Each server's entries, which only a count finds. Empty for nodes.
    entries: Vec<(NodeId, u64)>,
}

impl Contents {
    /// `report` must be from after the count.
    pub(crate) fn new(gauges: Gauges, report: &Statistics) -> Self {
        let servers = report.nodes.iter().filter(|node| node.server.is_some());
        Self {
            gauges,
            entries: servers.map(|server| (server.node, server.holds.entries)).collect(),
        }
    }

    /// The entries of one server, or of all.
    pub(super) fn entries(&self, server: Option<NodeId>) -> u64 {
        let is_wanted = |&&(id, _): &&(NodeId, u64)| server.is_none_or(|server| server == id);
        self.entries.iter().filter(is_wanted).map(|(_, entries)| entries).sum()
    }
}

/// Counts all keys of a cache. `None` if that is closed.
pub(crate) type CountAll = fn(&Bound<'_, PyAny>) -> PyResult<Option<Contents>>;

/// What a `Stats` shares with its nodes.
pub(crate) struct Counts {
    /// From the time of `stats()`.
    first: Contents,
    /// The cache to count, if `first` is an estimate. Statistics do not keep it alive.
    cache: Option<(Py<PyWeakrefReference>, CountAll)>,
    /// `None` inside if the count has failed.
    later: OnceLock<Option<Contents>>,
}

impl Counts {
    pub(crate) fn new(
        cache: &Bound<'_, PyAny>,
        count: Count,
        report: &Statistics,
        count_all: CountAll,
    ) -> PyResult<Self> {
        let cache = match count {
            Count::Exact(_) => None,
            Count::Estimate(_) => Some((PyWeakrefReference::new(cache)?.unbind(), count_all)),
        };
        Ok(Self {
            first: Contents::new(count.gauges(), report),
            cache,
            later: OnceLock::new(),
        })
    }

    /// The exact counts. They stay an estimate if the cache is closed, dropped or unreachable by now.
    pub(super) fn exact(&self, py: Python<'_>) -> PyResult<&Contents> {
        if let Some((cache, count_all)) = self.cache.as_ref().filter(|_| self.later.get().is_none())
            && let Some(cache) = cache.bind(py).upgrade()
        {
            // Servers that do not answer look empty. Another thread may have counted meanwhile.
            let _ = self.later.set(count_all(&cache)?.filter(|later| later.gauges.keys > 0));
        }
        Ok(self.later.get().and_then(Option::as_ref).unwrap_or(&self.first))
    }

    /// The gauges from the time of `stats()`.
    pub(super) const fn first(&self) -> &Gauges {
        &self.first.gauges
    }

    /// The best gauges that need no count.
    pub(super) fn known(&self) -> Count {
        match self.later.get().and_then(Option::as_ref) {
            None if self.cache.is_some() => Count::Estimate(self.first.gauges),
            None => Count::Exact(self.first.gauges),
            Some(later) => Count::Exact(Gauges {
                keys: later.gauges.keys,
                copies: (self.first().effective_copies() * later.gauges.keys as f64).round() as u64,
                ..self.first.gauges
            }),
        }
    }
}
