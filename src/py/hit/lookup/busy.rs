//! The read of a key whose first replica was busy.

use dcc_core::model::config::Quorum;
use dcc_core::model::key::Key;
use dcc_core::store::{Found, Store, Visit};
use dcc_embedded::cluster::Cluster;
use dcc_embedded::runtime::embedded::Embedded;

/// Reads another replica if that gives the same answer, and otherwise waits. Call it within `keeping_gil`.
#[cold]
pub(super) fn read_when_busy(
    cluster: &Cluster<Embedded>,
    key: Key<'_>,
    quorum: Option<Quorum>,
    visit: Visit<'_>,
) -> Found {
    match cluster.read_other_replica(key, quorum, visit) {
        Some(timestamp) => Ok(Some(timestamp)),
        None => Store::read(cluster, key, true, quorum, visit),
    }
}
