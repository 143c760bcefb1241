//! ```text
//!   some partitions at a time  ->  every key that any node has a value of (scan.rs)  ->  a remove of each  ->  some more
//! ```
//! Removes everything that is not newer than a timestamp. Done in steps, so that whoever drives it can stop in between; all cores
//! work on a step.
//!
//! Promise: when it is over no value is left that was there when it began and is not newer, also while nodes come and go; and it
//! says how many values it removed, also when it ended early.

use rayon::prelude::*;

use super::Cluster;
use crate::embedded::runtime::Runtime;
use crate::model::key::Key;
use crate::model::version::Timestamp;
use crate::model::write::Write;
use crate::store::Cleared;
use crate::store::RejectReason;
use crate::store::{Keys, ShouldContinue};
use crate::system::shortage;
use crate::system::workers;

/// Removes of one step: some milliseconds.
const REMOVES_A_STEP: usize = 8192;
/// Removes that one core does before it looks for more.
const REMOVES_AT_A_TIME: usize = 256;

impl<R: Runtime> Cluster<R> {
    /// Removes every key whose timestamp is not newer than this one, and remembers it, as a remove of each would.
    pub fn clear_older(&self, timestamp: Timestamp, go_on: ShouldContinue<'_>) -> Cleared {
        let mut cleared = Cleared { error: self.check_open().err(), ..Cleared::NOTHING };
        let mut from = 0;
        while let Some((keys, next)) = self.some(from, |id| self.kept_keys(id)).filter(|_| cleared.error.is_none()) {
            let keys: Vec<&[u8]> = keys.iter().flat_map(Keys::iter).collect();
            // Also a step of nothing is one, after which it may be told to stop.
            for step in keys.chunks(REMOVES_A_STEP).chain(keys.is_empty().then_some(&[][..])) {
                if !go_on() {
                    return Cleared { is_over: false, ..cleared };
                }
                cleared = cleared.and(self.remove_all(step, timestamp));
                if cleared.error.is_some() {
                    return cleared;
                }
            }
            from = next;
        }
        shortage::give_back();
        cleared
    }

    fn remove_all(&self, keys: &[&[u8]], timestamp: Timestamp) -> Cleared {
        let remove =
            |key: &&[u8]| match Key::new(key).and_then(|key| self.write(Write::remove(key, timestamp), None, None)) {
                Ok(outcome) => Cleared {
                    removed: usize::from(outcome.newest && outcome.was_live),
                    of_other_unit: (!outcome.newest && self.is_of_other_unit(key, timestamp)).then(|| (*key).into()),
                    ..Cleared::NOTHING
                },
                Err(error) => Cleared { error: Some(error), ..Cleared::NOTHING },
            };
        if keys.len() < REMOVES_AT_A_TIME {
            return keys.iter().map(remove).fold(Cleared::NOTHING, Cleared::and);
        }
        let removes = keys.par_iter().with_min_len(REMOVES_AT_A_TIME).map(remove);
        workers::divide(|| removes.reduce(|| Cleared::NOTHING, Cleared::and))
    }

    /// Whether a remove with this timestamp was refused by one of another unit, and nobody was told of such before.
    fn is_of_other_unit(&self, key: &[u8], timestamp: Timestamp) -> bool {
        let Ok(key) = Key::new(key) else { return false };
        let refused = self.why_refused(key, timestamp, false);
        matches!(refused, RejectReason::ByClock(_) | RejectReason::ByOtherUnit(_)) && !self.told().was(refused)
    }
}
