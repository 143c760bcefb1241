//! The oracle's final check, of every key.
//! ```text
//!   faults and traffic have ended  ->  do the owners of each key agree?  ->  on the newest version that any node knew?
//! ```

use super::{Acknowledged, Oracle};
use dcc_core::model::known::Known;
use dcc_core::model::version::{Kind, Version};
use dcc_embedded::protocol::Peer;
use dcc_embedded::protocol::version_vector::Incarnation;

impl Oracle {
    /// Checks the converged state. `present` lists the running incarnations, and `owners_of` gives a key's live owners.
    pub fn conclude(
        &mut self,
        present: &[Incarnation],
        owners_of: impl Fn(&[u8]) -> Vec<(Peer, Known)>,
        any_broken: bool,
    ) {
        let everything_fits = !self.something_fell_out;
        for key in 0..self.keys.len() {
            let owners = owners_of(&self.keys[key]);
            // A value that expires about now may be gone on one node but not on another.
            let goes_on = |version: &Version| !self.may_have_ended(key, *version);
            let live = owners.iter().map(|(_, known)| live_of(*known).filter(goes_on));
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
            let known = |life: &&Incarnation| self.life(**life).known.get(key).copied().flatten();
            let top = present.iter().filter_map(|life| known(&life)).max();
            if self.late[key] {
                continue;
            }
            if newest_live.is_some() && top > newest_live {
                self.fail("I8", || {
                    format!("key {key} has {newest_live:?}, and a present node knew {top:?}")
                });
            }
            if everything_fits
                && !self.evicted[key]
                && top.is_some_and(|top| top.kind() == Kind::Put && !self.may_have_ended(key, top))
                && let Some(missing) = live.iter().position(|version| *version != top)
            {
                let peer = owners[missing].0;
                self.fail("I9", || format!("{peer:?} lacks {top:?} of key {key}: {owners:?}"));
            }
        }
        // Data that was rebalanced to a node that is now down is unreachable.
        if everything_fits && !any_broken {
            self.check_acknowledged(present, &owners_of);
        }
    }

    fn check_acknowledged(&mut self, present: &[Incarnation], owners_of: &impl Fn(&[u8]) -> Vec<(Peer, Known)>) {
        let lost = self.acknowledged.iter().find(|acknowledged| {
            let key = acknowledged.key;
            let top = present
                .iter()
                .filter_map(|life| self.life(*life).known.get(key).copied().flatten())
                .max();
            // A stable tombstone may be dropped, which leaves no trace of the write.
            let is_removed = top.is_some_and(|top| top.kind() == Kind::Remove);
            // So may the marker of an expired value.
            let is_expired = top.is_some_and(|top| self.may_have_ended(key, top));
            !self.late[key]
                && !is_removed
                && !is_expired
                && !self.evicted[key]
                && acknowledged.version.kind() == Kind::Put
                && acknowledged.witnesses.iter().any(|witness| {
                    present.contains(witness) && self.life(*witness).known[key] >= Some(acknowledged.version)
                })
                && owners_of(&self.keys[key])
                    .iter()
                    .filter_map(|(_, known)| known.rank().0)
                    .max()
                    < Some(acknowledged.version)
        });
        if let Some(Acknowledged { key, version, .. }) = lost {
            let owners = owners_of(&self.keys[*key]);
            let what =
                format!("{version:?} of key {key} was acknowledged, its witness lives, and no node has it: {owners:?}");
            self.fail("I9", || what);
        }
    }
}

fn live_of(known: Known) -> Option<Version> {
    if let Known::Live(version) = known {
        Some(version)
    } else {
        None
    }
}
