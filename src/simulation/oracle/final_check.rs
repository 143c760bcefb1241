//! The oracle's final check, of every key.
//! ```text
//!   faults and traffic have ended  ->  do the owners of each key agree?  ->  on the newest version that any node knew?
//! ```

use super::{AcknowledgedWrite, KeyIndex, Oracle};
use dcc_model::known::Known;
use dcc_model::version::{Kind, Version};
use dcc_node::protocol::Peer;
use dcc_node::protocol::version_vector::Incarnation;

impl Oracle {
    /// Checks the converged state. `running` lists the running incarnations, and `owners_of` gives a key's live owners.
    pub(crate) fn check_final_state(
        &mut self,
        running: &[Incarnation],
        owners_of: impl Fn(&[u8]) -> Vec<(Peer, Known)>,
        any_broken: bool,
    ) {
        let everything_fits = !self.has_run_out_of_room;
        for key in 0..self.keys.len() {
            let owners = owners_of(&self.keys[key]);
            // A value that expires about now may be gone on one node but not on another.
            let is_unexpired = |version: &Version| !self.may_have_expired(key, *version);
            let live = owners
                .iter()
                .map(|(_, known)| live_version(*known).filter(is_unexpired));
            let live: Vec<Option<Version>> = live.collect();
            let newest_live = live.iter().copied().max().flatten();
            let newest = owners.iter().filter_map(|(_, known)| known.rank().0).max();

            if live.iter().flatten().any(|version| Some(*version) != newest_live) {
                self.fail("I7", || {
                    format!("owners have different values of key {key}: {owners:?}")
                });
            }
            if newest_live.is_some() && newest > newest_live {
                self.fail("I7", || {
                    format!("a value of key {key} is older than a marker: {owners:?}")
                });
            }

            let newest_known = self.newest_among(running, key);
            if self.late[key] {
                continue;
            }
            if newest_live.is_some() && newest_known > newest_live {
                self.fail("I8", || {
                    format!("key {key} has {newest_live:?}, and a present node knew {newest_known:?}")
                });
            }
            if everything_fits
                && !self.evicted[key]
                && newest_known.is_some_and(|newest_known| {
                    newest_known.kind() == Kind::Put && !self.may_have_expired(key, newest_known)
                })
                && let Some(missing) = live.iter().position(|version| *version != newest_known)
            {
                let peer = owners[missing].0;
                self.fail("I9", || {
                    format!("{peer:?} lacks {newest_known:?} of key {key}: {owners:?}")
                });
            }
        }

        // Data that was rebalanced to a node that is now down is unreachable.
        if everything_fits && !any_broken {
            self.check_acknowledged(running, &owners_of);
        }
    }

    /// The newest version of a key that any of these incarnations has known.
    fn newest_among(&self, incarnations: &[Incarnation], key: KeyIndex) -> Option<Version> {
        let newest_known = |incarnation: &Incarnation| self.history(*incarnation).newest_known(key);
        incarnations.iter().filter_map(newest_known).max()
    }

    /// Whether some owner must still have an acknowledged write, or a newer one.
    fn must_have_kept(&self, write: &AcknowledgedWrite, running: &[Incarnation]) -> bool {
        let key = write.key;
        let newest_known = self.newest_among(running, key);

        // A stable tombstone may be dropped, which leaves no trace of the write.
        let is_removed = newest_known.is_some_and(|newest_known| newest_known.kind() == Kind::Remove);
        // So may the marker of an expired value.
        let is_expired = newest_known.is_some_and(|newest_known| self.may_have_expired(key, newest_known));
        if self.late[key] || is_removed || is_expired || self.evicted[key] {
            return false;
        }

        let still_knows = |witness: &Incarnation| {
            running.contains(witness) && self.history(*witness).known[key] >= Some(write.version)
        };
        write.version.kind() == Kind::Put && write.witnesses.iter().any(still_knows)
    }

    fn check_acknowledged(&mut self, running: &[Incarnation], owners_of: &impl Fn(&[u8]) -> Vec<(Peer, Known)>) {
        let newest_on_owners = |key: KeyIndex| {
            let owners = owners_of(&self.keys[key]);
            owners.iter().filter_map(|(_, known)| known.rank().0).max()
        };
        let is_lost = |write: &&AcknowledgedWrite| {
            self.must_have_kept(write, running) && newest_on_owners(write.key) < Some(write.version)
        };

        let lost = self.acknowledged.iter().find(is_lost);
        if let Some(AcknowledgedWrite { key, version, .. }) = lost {
            let owners = owners_of(&self.keys[*key]);
            let what =
                format!("{version:?} of key {key} was acknowledged, its witness lives, and no node has it: {owners:?}");
            self.fail("I9", || what);
        }
    }
}

fn live_version(known: Known) -> Option<Version> {
    if let Known::Live(version) = known {
        Some(version)
    } else {
        None
    }
}
