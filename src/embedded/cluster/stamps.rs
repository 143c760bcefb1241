//! ```text
//!   a put by the clock, refused    ->  by a timestamp of a clock that is ahead?  go on from it: the put is made again
//!                                  ->  by one of another unit?                   told once
//!                                  ->  by a later one, and the clock is not set?  told once
//!   a remove by the clock          ->  of an entry whose timestamp has another unit: at that timestamp
//! ```
//! Writes that come without a timestamp, where not every timestamp is this clock's. What a timestamp of the clock is, says
//! [`hybrid_clock::is_of_clock`] alone.
//!
//! Promise: a put by the clock never vanishes without a word; and a remove by the clock takes away what is there, and shuts
//! out nothing that its user counts as later.

use std::time::Duration;

use super::Cluster;
use crate::embedded::runtime::{Runtime, Wait};
use crate::model::config::Quorum;
use crate::model::error::Error;
use crate::model::hybrid_clock;
use crate::model::ids::NodeId;
use crate::model::key::Key;
use crate::model::known::Known;
use crate::model::version::{Kind, Timestamp, Version};
use crate::model::write::Write;
use crate::store::Outcome;
use crate::store::{RejectReason, TRIES_MAX, WarnOnce};

impl<R: Runtime> Cluster<R> {
    /// Why a write with this timestamp, which the clock gave or the user did, was refused.
    #[cold]
    pub fn why_refused(&self, key: Key<'_>, tried: Timestamp, by_clock: bool) -> RejectReason {
        if by_clock && self.last_clear() >= Some(tried) {
            // It was made while everything was cleared.
            return RejectReason::ByClockAhead(Duration::ZERO);
        }
        let Some(known) = self.newest_known(key) else { return RejectReason::Older };
        if !by_clock && known.timestamp == tried && known.kind() == Kind::Put {
            return RejectReason::Tied;
        }
        let [is_tried, is_known] = [tried, known.timestamp].map(hybrid_clock::is_of_clock);
        match [is_tried || by_clock, is_known] {
            [true, true] if known.timestamp >= tried => {
                hybrid_clock::observe(known.timestamp).map_or(RejectReason::Older, RejectReason::ByClockAhead)
            }
            [true, false] if !is_tried => {
                // What was written since by this clock is not ahead of it: nothing is wrong.
                let by_us = known.timestamp.get().saturating_sub(hybrid_clock::reading_us());
                if by_us == 0 {
                    RejectReason::Older
                } else {
                    RejectReason::ByLater(known, Duration::from_micros(by_us))
                }
            }
            [true, false] if known.timestamp > tried => RejectReason::ByOtherUnit(known),
            [false, true] if known.timestamp > tried => RejectReason::ByClock(known),
            _ => RejectReason::Older,
        }
    }

    /// Removes what is there. `stamp` is what the clock said when the call began: the remove has that timestamp, or that of
    /// the entry if it is no clock's, so that the user's next version of it is newer.
    ///
    /// # Errors
    /// Those of [`Cluster::write`].
    pub fn remove_by_clock(
        &self,
        key: Key<'_>,
        stamp: Timestamp,
        quorum: Option<Quorum>,
        via: Option<NodeId>,
    ) -> Result<Outcome, Error> {
        let mut tries = 1;
        loop {
            let known = self.newest_known(key).map(|known| known.timestamp);
            let timestamp = match known {
                Some(known) if !hybrid_clock::is_of_clock(known) => known,
                Some(known) if known > stamp && hybrid_clock::observe(known).is_some() => hybrid_clock::now(),
                _ => stamp,
            };
            let outcome = self.write(Write::remove(key, timestamp), quorum, via)?;
            // What came in between with a timestamp that is not this clock's is removed, too. But not once an owner has
            // taken the remove: what is newer then may have been written because the key was gone.
            let is_others =
                |known: Timestamp| !hybrid_clock::is_of_clock(known) || hybrid_clock::observe(known).is_some();
            let again = |known: Version| known.timestamp > timestamp && is_others(known.timestamp);
            if outcome.reached > 0 || tries == TRIES_MAX || !self.newest_known(key).is_some_and(again) {
                return Ok(outcome);
            }
            tries += 1;
        }
    }

    /// The newest version of a key that is known, also of one that is removed, evicted or has ended. While partitions move,
    /// who serves on knows what owners have yet to pull.
    pub(crate) fn newest_known(&self, key: Key<'_>) -> Option<Version> {
        let (mut restarts, mut no_changes) = (0, None);
        loop {
            let epoch = self.routes.epoch();
            let newest = self.newest_of_asked(key);
            if self.routes.is_still(epoch) || self.is_closed() {
                return newest;
            }
            // Nodes came or went: who was asked may not be who knows.
            self.be_patient(restarts, &mut no_changes);
            restarts += 1;
        }
    }

    /// The same, of those that are to be asked in the present view.
    fn newest_of_asked(&self, key: Key<'_>) -> Option<Version> {
        let partition = key.hash().partition(self.routes.partitions());
        // Before the owners: one that has given up the partition by now has nothing that they have not pulled.
        let serving = (0..).map_while(|at| self.routes.serving(partition, at));
        let mut newest = Known::Nothing;
        for node in serving.chain(self.routes.owners(partition)) {
            // A node that went down this moment knows nothing.
            if let Ok(read) = self.runtime.read(node, key, false, Wait::Blocking, &mut |_, _| {})
                && read.known.rank() > newest.rank()
            {
                newest = read.known;
            }
        }
        newest.version()
    }

    /// What was told of refused writes.
    pub const fn told(&self) -> &WarnOnce {
        &self.told
    }
}
