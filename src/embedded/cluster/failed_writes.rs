//! The invalidations that fail during an outage which a test simulates. They are repeated at its end, as the journal of a
//! cache on servers would repeat them. Outside such an outage, nothing is recorded.

use std::sync::Arc;

use super::Cluster;
use crate::runtime::Runtime;
use dcc_model::error::Error;
use dcc_model::key::Key;
use dcc_model::version::{Timestamp, Version};
use dcc_model::write::Write;

/// The key and the timestamp of each failed write.
pub(super) type FailedWrites = Vec<(Arc<[u8]>, Timestamp)>;

impl<R: Runtime> Cluster<R> {
    /// Records failed writes from now on.
    pub fn record_failed_writes(&self) {
        self.failed_writes.store(Some(Arc::default()));
    }

    /// Records that a key's value must be removed, unless it is newer than `timestamp`.
    #[cold]
    pub fn note_failed_write(&self, key: Key<'_>, timestamp: Timestamp) {
        let with_this = |known: &Arc<FailedWrites>| Arc::new([&known[..], &[(key.bytes().into(), timestamp)]].concat());
        self.failed_writes.rcu(|known| known.as_ref().map(with_this));
    }

    /// Removes the values that the recorded writes would have replaced, and stops recording.
    ///
    /// # Errors
    /// Those of [`Cluster::write`].
    pub fn repeat_failed_writes(&self) -> Result<(), Error> {
        for (key, timestamp) in self.failed_writes.swap(None).unwrap_or_default().iter() {
            let key = Key::stored(key);
            let is_older = |old: &Version| old.timestamp <= *timestamp || old.lifetime.is_by_cache();
            if let Some(old) = self.newest_known(key).filter(is_older) {
                self.write(Write::remove(key, old.timestamp), None, None)?;
            }
        }
        Ok(())
    }
}
