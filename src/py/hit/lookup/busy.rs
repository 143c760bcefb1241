//! The read of a key whose first replica was busy.

use dcc_core::store::{Found, Store, Visit};
use dcc_core::telemetry::counters::Usage;
use dcc_embedded::cluster::Cluster;
use dcc_embedded::runtime::embedded::Embedded;
use dcc_model::config::Quorum;
use dcc_model::key::Key;

/// Reads another replica if that gives the same answer, and otherwise waits. Call it within `keeping_gil`.
#[cold]
pub(super) fn read_when_busy(
    cluster: &Cluster<Embedded>,
    key: Key<'_>,
    usage: Usage,
    quorum: Option<Quorum>,
    visit: Visit<'_>,
) -> Found {
    match cluster.use_other_replica(key, usage, quorum, visit) {
        Some(timestamp) => Ok(Some(timestamp)),
        None if usage == Usage::Uncounted => cluster.read_uncounted(key, quorum, visit).found(),
        None => Store::read(cluster, key, true, quorum, visit),
    }
}
