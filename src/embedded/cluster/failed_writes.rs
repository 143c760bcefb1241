//! The invalidations that fail during an outage which a test simulates. They are repeated at its end, as the journal of a
//! cache on servers would repeat them. Outside such an outage, nothing is recorded.

use std::sync::Arc;

use super::Cluster;
use crate::runtime::Runtime;
use dcc_model::error::Error;
use dcc_model::hybrid_clock;
use dcc_model::key::Key;
use dcc_model::version::Version;
use dcc_model::write::Write;

/// The key of each failed write, and its version if the caller has dated it.
pub(super) type FailedWrites = Vec<(Arc<[u8]>, Option<Version>)>;

impl<R: Runtime> Cluster<R> {
    /// Records failed writes from now on.
    pub fn record_failed_writes(&self) {
        self.failed_writes.store(Some(Arc::default()));
    }

    /// Records that a key's value must be removed, unless it is a caller's that is newer than `given`.
    #[cold]
    pub fn note_failed_write(&self, key: Key<'_>, given: Option<Version>) {
        let with_this = |known: &Arc<FailedWrites>| Arc::new([&known[..], &[(key.bytes().into(), given)]].concat());
        self.failed_writes.rcu(|known| known.as_ref().map(with_this));
    }

    /// Removes the values that the recorded writes would have replaced, and stops recording.
    ///
    /// # Errors
    /// Those of [`Cluster::write`].
    pub fn repeat_failed_writes(&self) -> Result<(), Error> {
        for (key, given) in self.failed_writes.swap(None).unwrap_or_default().iter() {
            let key = Key::stored(key);
            let is_older =
                |old: Version| old.lifetime.is_by_cache() || given.is_none_or(|given| old.timestamp <= given.timestamp);

            if let Some(remove) = given.filter(|given| given.is_removal()) {
                self.write_version(Write::new(key, remove, None).by_caller(true), None, None)?;
            } else if self.newest_known(key).is_some_and(is_older) {
                self.remove_by_clock(key, hybrid_clock::now(), None, None)?;
            }
        }
        Ok(())
    }
}
