//! Checks that no restored record replaces a newer value (I21).
//!
//! It compares the nodes before and after each record. A step of a restore has many records, and between two of them a
//! node may rightly forget a key: by an eviction, or by learning of a newer version that was evicted elsewhere.
//! So this check does not notice a value that is wrongly dropped between records.

use std::cell::OnceCell;
use std::iter;

use dcc_core::snapshot::restore::{RestoreOutcome, Target, Writes};
use dcc_embedded::cluster::Cluster;
use dcc_embedded::cluster::restore::ClusterTarget;
use dcc_embedded::runtime::embedded::Embedded;
use dcc_embedded::runtime::{Runtime, Wait};
use dcc_model::dictionary::Dictionary;
use dcc_model::error::{Error, quote_key};
use dcc_model::key::Key;
use dcc_model::known::Known;
use dcc_model::version::{Timestamp, Version};
use dcc_node::protocol::Peer;

/// The cluster's own target, which gets one record at a time.
pub(super) struct CheckedTarget<'c> {
    cluster: &'c Cluster<Embedded>,
    target: ClusterTarget<'c, Embedded>,
    violation: &'c OnceCell<String>,
}

impl<'c> CheckedTarget<'c> {
    /// A target that describes its first violation in `violation`.
    pub(super) fn new(cluster: &'c Cluster<Embedded>, violation: &'c OnceCell<String>) -> Self {
        Self {
            cluster,
            target: cluster.restore_target(),
            violation,
        }
    }

    /// What a node holds for a key. A node that is down holds nothing.
    fn known(&self, peer: Peer, key: Key<'_>) -> Known {
        let runtime = self.cluster.runtime();
        let read = runtime.read(peer, key, false, Wait::Blocking, &mut |_, _| {});
        read.map_or(Known::Nothing, |read| read.known)
    }

    fn live_versions(&self, key: Key<'_>) -> Vec<(Peer, Version)> {
        let mut live = Vec::new();
        for member in self.cluster.view().members() {
            if let Known::Live(version) = self.known(member.peer, key) {
                live.push((member.peer, version));
            }
        }
        live
    }

    fn check_none_is_older(&self, key: Key<'_>, before: &[(Peer, Version)]) {
        for &(peer, had) in before {
            if let Some(has) = self.known(peer, key).version().filter(|has| *has < had) {
                let key = quote_key(key.bytes());
                self.violation
                    .get_or_init(|| format!("{peer:?} had {had:?} of key {key}, and has {has:?} restored"));
            }
        }
    }
}

impl Target for CheckedTarget<'_> {
    fn check_open(&self) -> Result<(), Error> {
        self.target.check_open()
    }

    fn now_ms(&self) -> u64 {
        self.target.now_ms()
    }

    fn observe(&self, timestamp: Timestamp) {
        self.target.observe(timestamp);
    }

    fn register_dictionary(&mut self, dictionary: &Dictionary) {
        self.target.register_dictionary(dictionary);
    }

    fn newest_versions(&self, keys: &[Key<'_>]) -> Result<Vec<Option<Version>>, Error> {
        self.target.newest_versions(keys)
    }

    fn write(&mut self, writes: Writes<'_, '_>, on_outcome: &mut dyn FnMut(RestoreOutcome)) -> Result<(), Error> {
        for write in writes {
            let write = write?;

            // A write begins with this (rule 16). It can repair or evict the key before the record arrives.
            let partition = write.key.hash().partition(self.cluster.view().partitions());
            self.cluster.mirror_reads_before(&write, partition, Wait::Blocking);

            let before = self.live_versions(write.key);
            let written = self.target.write(&mut iter::once(Ok(write)), on_outcome);
            self.check_none_is_older(write.key, &before);
            written?;
        }
        Ok(())
    }
}
