//! Restores a snapshot into servers. `snapshot/restore.rs` supplies the records. They are recompressed without
//! dictionaries and written to all owners.

use std::path::Path;

use crate::backend::{Backend, Replica, ReplicaContent, WriteKind, WriteOptions};
use crate::engine::Servers;
use dcc_core::snapshot::restore::{RestoreOutcome, Restorer, Target, Writes};
use dcc_core::store::Store;
use dcc_core::system::block_on::block_on;
use dcc_core::telemetry::stats::RestoreReport;
use dcc_core::values::{ValueCodec, layout};
use dcc_model::dictionary::Dictionary;
use dcc_model::error::Error;
use dcc_model::generation_key::key_of;
use dcc_model::key::Key;
use dcc_model::value::{Form, Value};
use dcc_model::version::{Timestamp, Version};
use dcc_model::write::Write;

/// Servers as the target of a restore.
pub struct RestoreTarget<'s> {
    servers: &'s Servers,
    codec: &'s ValueCodec,
}

impl Servers {
    /// Writes every record of a snapshot to this cache with its original version, so newer entries stay. `codec`
    /// recompresses the values that need a dictionary.
    ///
    /// # Errors
    /// [`Error::File`], [`Error::Snapshot`] and [`Error::Closed`]: nothing was written. [`Error::BrokenOff`]: the
    /// restore stopped early; the error says how much was written.
    pub fn restore(&self, path: impl AsRef<Path>, codec: &ValueCodec) -> Result<RestoreReport, Error> {
        self.begin_restore(path, codec)?.finish()
    }

    /// Starts a restore. Drive it with [`Restorer::step`].
    ///
    /// # Errors
    /// Those of [`Servers::restore`].
    pub fn begin_restore<'s>(
        &'s self,
        path: impl AsRef<Path>,
        codec: &'s ValueCodec,
    ) -> Result<Restorer<RestoreTarget<'s>>, Error> {
        Restorer::new(RestoreTarget { servers: self, codec }, path)
    }
}

impl RestoreTarget<'_> {
    /// Recompresses a value without its dictionary, because servers store none. Returns `None` if it cannot be
    /// unpacked.
    fn repack(&self, write: &Write<'_>) -> Option<(Vec<u8>, Form)> {
        let unpacked = self.codec.unpack(write.key, write.version, write.value?, self.servers);
        let (bytes, form) = unpacked.ok()?;

        let value = Some(Value::stored(&bytes, form));
        let packed = self.codec.pack(Write { value, ..*write }).ok()?;
        let value = packed.write().value?;
        Some((value.bytes().to_vec(), value.form()))
    }

    fn write_all(&self, writes: &[Write<'_>], report: &mut dyn FnMut(RestoreOutcome)) -> Result<(), Error> {
        let client = &self.servers.client;
        block_on(client.learn_size_limits(writes));
        let fits = |write: &Write<'_>| client.check_size(write.key, write.value_bytes()).is_ok();
        let (writes, too_large): (Vec<_>, Vec<_>) = writes.iter().copied().partition(fits);
        too_large.iter().for_each(|_| report(RestoreOutcome::TooLarge));

        let options = WriteOptions::of(WriteKind::Restore);
        let results = block_on(client.write_many(&writes, &options))?;

        for (write, result) in writes.iter().zip(results) {
            // A server that hides its limit refuses the value itself.
            if matches!(result, Err(Error::ValueTooLarge { .. })) {
                report(RestoreOutcome::TooLarge);
                continue;
            }

            let is_expired = write.version.lifetime.is_expired(self.servers.backend().now_ms());
            let outcome = client.count_write(write, result)?;
            report(match outcome.newest {
                true if write.value.is_some() && is_expired => RestoreOutcome::Expired,
                true => RestoreOutcome::Applied,
                false => RestoreOutcome::Superseded,
            });
        }
        Ok(())
    }
}

impl Target for RestoreTarget<'_> {
    fn check_open(&self) -> Result<(), Error> {
        self.servers.check_open()
    }

    fn now_ms(&self) -> u64 {
        self.servers.backend().now_ms()
    }

    fn observe(&self, timestamp: Timestamp) {
        self.servers.backend().observe_timestamp(timestamp);
    }

    fn register_dictionary(&mut self, dictionary: &Dictionary) {
        self.servers
            .snapshot_dictionaries
            .rcu(|known| known.iter().chain([dictionary]).cloned().collect::<Vec<_>>());
    }

    fn newest_versions(&self, keys: &[Key<'_>]) -> Result<Vec<Option<Version>>, Error> {
        let backend = self.servers.backend();
        block_on(backend.ready())?;
        let replicas_by_key = block_on(backend.inspect_with_stand_ins(keys));
        let cleared = backend.last_clear();

        let newest_of = |replicas: &Vec<Replica>| {
            if replicas
                .iter()
                .all(|replica| replica.content == ReplicaContent::NoAnswer)
            {
                return Err(backend.with_cause(Error::NoLiveNode));
            }
            let headers = replicas.iter().filter_map(Replica::header);
            let current = headers.filter(|header| !header.is_cleared_by(cleared));
            Ok(current.map(|header| header.version).max())
        };
        replicas_by_key.iter().map(newest_of).collect()
    }

    fn write(&mut self, writes: Writes<'_, '_>, report: &mut dyn FnMut(RestoreOutcome)) -> Result<(), Error> {
        let writes = writes.collect::<Result<Vec<_>, _>>()?;
        let needs_dictionary = |write: &Write<'_>| write.value.and_then(layout::dictionary_of).is_some();
        let repacked: Vec<_> = writes
            .iter()
            .map(|write| needs_dictionary(write).then(|| self.repack(write)))
            .collect();

        let mut ready = Vec::with_capacity(writes.len());
        for (write, repacked) in writes.iter().zip(&repacked) {
            match repacked {
                // A key's generation key would validate outer results, although that key may have changed since.
                _ if key_of(write.key.bytes()).is_some() => report(RestoreOutcome::Superseded),
                None => ready.push(*write),
                Some(Some((bytes, form))) => ready.push(Write {
                    value: Some(Value::stored(bytes, *form)),
                    ..*write
                }),
                Some(None) => report(RestoreOutcome::TooLarge),
            }
        }
        self.write_all(&ready, report)
    }
}

impl Drop for RestoreTarget<'_> {
    fn drop(&mut self) {
        self.servers.snapshot_dictionaries.store(std::sync::Arc::default());
    }
}
