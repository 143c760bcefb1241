//! ```text
//!   snapshot/restore.rs  --records-->  free of dictionaries  --write_many-->  all owners
//! ```
//! Servers as what a snapshot is restored into.

use std::path::Path;
use std::time::Duration;

use super::backend::{Backend, WriteOptions};
use super::engine::Servers;
use crate::model::dictionary::Dictionary;
use crate::model::error::Error;
use crate::model::value::{Form, Value};
use crate::model::version::Timestamp;
use crate::model::write::Write;
use crate::snapshot::restore::{Fate, Restoring, Target, Writes};
use crate::store::Store;
use crate::system::block_on::block_on;
use crate::telemetry::stats::RestoreReport;
use crate::values::{ValueCodec, layout};

/// Servers that are being filled.
pub struct IntoServers<'s> {
    servers: &'s Servers,
    codec: &'s ValueCodec,
}

impl Servers {
    /// Writes everything in a snapshot into this cache, each record like a user's write with its own version, so that what is
    /// newer here stays. Values that need a dictionary are packed anew by this codec.
    ///
    /// # Errors
    /// [`Error::File`], [`Error::Snapshot`] and [`Error::Closed`]: nothing was written. [`Error::BrokenOff`]: it ended
    /// early, and says how much was written.
    pub fn restore(&self, path: impl AsRef<Path>, codec: &ValueCodec) -> Result<RestoreReport, Error> {
        self.begin_restore(path, codec)?.finish()
    }

    /// Begins a restore, to be driven by [`Restoring::step`].
    ///
    /// # Errors
    /// Those of [`Servers::restore`].
    pub fn begin_restore<'s>(
        &'s self,
        path: impl AsRef<Path>,
        codec: &'s ValueCodec,
    ) -> Result<Restoring<IntoServers<'s>>, Error> {
        Restoring::new(IntoServers { servers: self, codec }, path)
    }
}

impl IntoServers<'_> {
    /// The value of a write that needs a dictionary, without one: servers keep none. Nothing when it cannot be unpacked.
    fn packed_anew(&self, write: &Write<'_>) -> Option<(Vec<u8>, Form)> {
        let (bytes, form) = self.codec.unpack(write.key, write.version, write.value?, self.servers).ok()?;
        let packed = self.codec.pack(Write { value: Some(Value::stored(&bytes, form)), ..*write }).ok()?;
        let value = packed.write().value?;
        Some((value.bytes().to_vec(), value.form()))
    }

    fn write_all(&self, writes: &[Write<'_>], each: &mut dyn FnMut(Fate)) -> Result<(), Error> {
        let options = WriteOptions { as_copy: true, ..WriteOptions::default() };
        for (write, ended) in writes.iter().zip(block_on(self.servers.client.write_many(writes, &options))?) {
            let is_over = write.version.lifetime.is_expired(self.servers.backend().now_ms());
            each(match self.servers.count_write(write, ended)?.newest {
                true if write.value.is_some() && is_over => Fate::Expired,
                true => Fate::Applied,
                false => Fate::Superseded,
            });
        }
        Ok(())
    }
}

impl Target for IntoServers<'_> {
    fn check_open(&self) -> Result<(), Error> {
        self.servers.check_open()
    }

    fn now_ms(&self) -> u64 {
        self.servers.backend().now_ms()
    }

    fn observe(&self, timestamp: Timestamp) -> Option<Duration> {
        // One that is far ahead is not followed, so that there is nothing to tell.
        self.servers.backend().follows(timestamp);
        None
    }

    fn learn(&mut self, dictionary: &Dictionary) {
        self.servers.snapshot_dictionaries.rcu(|known| known.iter().chain([dictionary]).cloned().collect::<Vec<_>>());
    }

    fn write(&mut self, writes: Writes<'_, '_>, each: &mut dyn FnMut(Fate)) -> Result<(), Error> {
        let writes = writes.collect::<Result<Vec<_>, _>>()?;
        let needs_dictionary = |write: &Write<'_>| write.value.and_then(layout::dictionary_of).is_some();
        let anew: Vec<_> =
            writes.iter().map(|write| needs_dictionary(write).then(|| self.packed_anew(write))).collect();
        let mut ready = Vec::with_capacity(writes.len());
        for (write, anew) in writes.iter().zip(&anew) {
            match anew {
                None => ready.push(*write),
                Some(Some((bytes, form))) => ready.push(Write { value: Some(Value::stored(bytes, *form)), ..*write }),
                Some(None) => each(Fate::TooLarge),
            }
        }
        self.write_all(&ready, each)
    }
}

impl Drop for IntoServers<'_> {
    fn drop(&mut self) {
        self.servers.snapshot_dictionaries.store(std::sync::Arc::default());
    }
}
