//! Saves a snapshot of the servers, in the format that all engines share. It scans all servers and writes the newest
//! record of each key. The work is done in steps, so the caller can stop between them.
//!
//! Invariant: the file holds every entry that existed at the start and was not overwritten, evicted or expired before
//! the end. If unreachable servers may hold more, no file is written. Entries are unordered, because servers do not
//! report LRU order.

use std::collections::HashSet;
use std::path::Path;

use crate::backend::Backend;
use crate::backend::scan::Scan;
use crate::engine::Servers;
use crate::protocol::record::Record;
use dcc_core::snapshot::block::{BLOCK_BYTES, Builder};
use dcc_core::snapshot::output::Output;
use dcc_core::snapshot::{Header, record};
use dcc_core::store::Store;
use dcc_core::system::block_on::block_on;
use dcc_core::telemetry::stats::SaveReport;
use dcc_model::config::Config;
use dcc_model::error::Error;
use dcc_model::hash::KeyFingerprint;
use dcc_model::key::Key;
use dcc_model::value::{Form, Value};
use dcc_model::version::Version;

/// The most keys that one message reads.
const STEP_KEYS_MAX: usize = 500;

/// The node capacity recorded in the snapshot if the servers' memory use is unknown.
const NODE_BYTES: u64 = 1 << 30;

/// The largest capacity that a node accepts.
const NODE_BYTES_MAX: u64 = 1 << 40;

/// A save in progress. Dropping it writes no file and leaves an existing one unchanged.
pub struct Saving<'s> {
    servers: &'s Servers,
    /// `None` once it is finished.
    output: Option<Output>,
    scan: Scan,
    seen: HashSet<KeyFingerprint>,
    /// Keys that the scan found and that have not been read yet.
    found: Vec<Vec<u8>>,
    /// The average entry size in the last step.
    entry_bytes: usize,
    builder: Builder,
}

impl Servers {
    /// Writes the servers' entries to a file, atomically.
    ///
    /// # Errors
    /// [`Error::File`], [`Error::Closed`], and [`Error::Server`] if an unreachable server may hold the only replica of
    /// a key: no file was written, and an existing one is unchanged. [`Error::FileReplaced`]: the file is in place, but
    /// a power loss may undo that.
    pub fn save(&self, path: impl AsRef<Path>) -> Result<SaveReport, Error> {
        let mut saving = self.begin_save(path, Vec::new())?;
        loop {
            if let Some(report) = saving.step()? {
                return Ok(report);
            }
        }
    }

    /// Starts a save. Drive it with [`Saving::step`].
    ///
    /// # Errors
    /// Those of [`Servers::save`].
    pub fn begin_save(&self, path: impl AsRef<Path>, code: Vec<u8>) -> Result<Saving<'_>, Error> {
        self.check_open()?;
        // This also refreshes the memory figures.
        block_on(self.backend().heartbeat());

        let saved_at_us = self.backend().now_ms().saturating_mul(1000);
        let config = self.as_config()?;
        let output = Output::new(
            path.as_ref(),
            &Header {
                config,
                saved_at_us,
                code,
            },
        )?;

        Ok(Saving {
            servers: self,
            output: Some(output),
            scan: Scan::new(&self.backend().roster()).without_nested_caches(),
            seen: HashSet::new(),
            found: Vec::new(),
            entry_bytes: BLOCK_BYTES,
            builder: Builder::default(),
        })
    }

    /// The configuration of an in-process cache that can hold everything: one node per server, with twice the memory in
    /// use.
    fn as_config(&self) -> Result<Config, Error> {
        let roster = self.backend().roster();
        let settings = &self.backend().shared().settings;
        let nodes = roster.servers.len();
        let replicas = usize::from(roster.replicas);

        let used = roster
            .servers
            .iter()
            .filter_map(|server| server.memory.as_ref())
            .map(|memory| memory.bytes_used)
            .max();
        let bytes = used.map_or(NODE_BYTES, |used| used.saturating_mul(2).min(NODE_BYTES_MAX));
        let config = Config::new(nodes, Some(replicas.min(nodes)))?
            .node_bytes(bytes)?
            .default_ttl(self.client.default_ttl)?;

        let quorums = |config: Config| {
            config
                .write_quorum(self.backend().write_quorum())?
                .read_quorum(settings.read_quorum)
        };
        // There may be fewer servers than a quorum needs.
        Ok(quorums(config.clone()).unwrap_or(config))
    }
}

impl Saving<'_> {
    /// Works for a few milliseconds. Returns the report when the save is complete.
    ///
    /// # Errors
    /// Those of [`Servers::save`]. Drop the save after an error.
    pub fn step(&mut self) -> Result<Option<SaveReport>, Error> {
        self.servers.check_open()?;
        if !self.found.is_empty() {
            self.write_batch()?;
        } else if let Some((_, mut keys)) = block_on(self.scan.next_page(self.servers.backend())) {
            keys.retain(|key| std::str::from_utf8(key).is_ok() && self.seen.insert(KeyFingerprint::of(key)));
            self.found = keys;
        } else {
            self.check_complete()?;
            self.seal()?;
            return self.output.take().map(Output::finish).transpose();
        }
        Ok(None)
    }

    /// Reads a batch of keys and appends their records. Large values make the batch smaller.
    fn write_batch(&mut self) -> Result<(), Error> {
        let count = (4 * BLOCK_BYTES / self.entry_bytes.max(1))
            .clamp(1, STEP_KEYS_MAX)
            .min(self.found.len());
        let names = self.found.split_off(self.found.len() - count);
        let keys: Vec<Key<'_>> = names.iter().filter_map(|name| Key::new(name).ok()).collect();

        let mut total_bytes = 0;
        block_on(self.servers.backend().ready())?;
        for (key, newest) in keys.iter().zip(block_on(self.servers.backend().newest_records(&keys))) {
            let Some(Record { header, value }) = newest else {
                continue;
            };
            if !header.is_remove() && header.is_miss_at(self.servers.backend().now_ms()) {
                continue;
            }

            let bytes = key.bytes().len() + value.len();
            if self.builder.is_full_for(bytes) {
                self.seal()?;
            }

            let value = (!header.is_remove()).then(|| Value::stored(&value, header.form));
            // A server cannot compute the digest of a counter that it has added to, and a snapshot checks it.
            let digest = value
                .filter(|value| value.form() == Form::Raw)
                .map_or(header.version.digest, Value::digest);
            let version = Version {
                digest,
                ..header.version
            };
            self.builder.push(key.bytes(), version, value);
            total_bytes += bytes + record::HEAD_BYTES_MAX;
        }

        self.entry_bytes = total_bytes / count;
        Ok(())
    }

    /// Writes the current block.
    fn seal(&mut self) -> Result<(), Error> {
        let builder = std::mem::take(&mut self.builder);
        match &mut self.output {
            Some(output) if !builder.is_empty() => output.write(&builder.seal().map_err(|fault| output.error(fault))?),
            _ => Ok(()),
        }
    }

    /// Checks that every key has a replica on a server that was scanned.
    fn check_complete(&self) -> Result<(), Error> {
        let why = "it does not answer, and may have keys that no other server has: no file was written";
        self.servers.backend().roster().check_covered(self.scan.scanned, why)
    }
}
