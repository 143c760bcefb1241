//! ```text
//!   walk all servers  ->  some keys, each once  --Read-->  the newest record of each  ->  blocks  ->  file
//! ```
//! Writes down what the servers know, in the format of all engines. Done in steps, so that whoever drives it can stop in between.
//!
//! Promise: what was there when it began, and is neither written nor evicted and does not end until it is done, is in the file;
//! if servers that do not answer may have more, there is no file. The order is none: servers do not tell what was used last.

use std::collections::HashSet;
use std::path::Path;

use super::backend::Backend;
use super::backend::scan::Scan;
use super::engine::Servers;
use super::protocol::record::Record;
use crate::model::config::Config;
use crate::model::error::Error;
use crate::model::hash::KeyPrint;
use crate::model::key::Key;
use crate::model::value::Value;
use crate::snapshot::block::{BLOCK_BYTES, Builder};
use crate::snapshot::output::Output;
use crate::snapshot::{Header, record};
use crate::store::Store;
use crate::system::block_on::block_on;
use crate::telemetry::stats::SaveReport;

/// So many keys are read by one message, if their values are short.
const KEYS_A_STEP: usize = 500;

/// What a node in this process is made with when nobody knows what servers use.
const NODE_BYTES: u64 = 1 << 30;

/// The most that one can be made with.
const NODE_BYTES_MAX: u64 = 1 << 40;

/// A save that is under way. Dropping it leaves no file, and the old one as it was.
pub struct Saving<'s> {
    servers: &'s Servers,
    /// `None` once it is finished.
    output: Option<Output>,
    scan: Scan,
    seen: HashSet<KeyPrint>,
    /// Keys that were found and are to be read.
    found: Vec<Vec<u8>>,
    /// What an entry took lately.
    entry_bytes: usize,
    builder: Builder,
}

impl Servers {
    /// Writes what the servers know to a file, which is there as a whole or not at all.
    ///
    /// # Errors
    /// [`Error::File`], [`Error::Closed`], and [`Error::Server`] for one that does not answer and may have what no other has: no
    /// file was written, and one that was there is as it was. [`Error::FileReplaced`]: the file is there, but a loss of power
    /// may undo that.
    pub fn save(&self, path: impl AsRef<Path>) -> Result<SaveReport, Error> {
        let mut saving = self.begin_save(path)?;
        loop {
            if let Some(report) = saving.step()? {
                return Ok(report);
            }
        }
    }

    /// Begins a save, to be driven by [`Saving::step`].
    ///
    /// # Errors
    /// Those of [`Servers::save`].
    pub fn begin_save(&self, path: impl AsRef<Path>) -> Result<Saving<'_>, Error> {
        self.check_open()?;
        // Also for how much memory is used now.
        block_on(self.backend().heartbeat());
        let saved_at_us = self.backend().now_ms().saturating_mul(1000);
        let output = Output::new(path.as_ref(), &Header { config: self.as_config()?, saved_at_us })?;
        Ok(Saving {
            servers: self,
            output: Some(output),
            scan: Scan::new(&self.backend().roster()),
            seen: HashSet::new(),
            found: Vec::new(),
            entry_bytes: BLOCK_BYTES,
            builder: Builder::default(),
        })
    }

    /// What a cache of nodes in this process is made with that takes all of it: a node for each server, with twice the room.
    fn as_config(&self) -> Result<Config, Error> {
        let (roster, settings) = (self.backend().roster(), &self.backend().shared().settings);
        let (nodes, copies) = (roster.servers.len(), usize::from(roster.replicas));
        let used = roster.servers.iter().filter_map(|of| of.memory.as_ref()).map(|memory| memory.bytes_used).max();
        let bytes = used.map_or(NODE_BYTES, |used| used.saturating_mul(2).min(NODE_BYTES_MAX));
        let config = Config::new(nodes, Some(copies.min(nodes)))?.node_bytes(bytes)?.default_ttl(self.default_ttl)?;
        let quorums = |config: Config| config.write_quorum(settings.write_quorum)?.read_quorum(settings.read_quorum);
        // There may be fewer servers than copies.
        Ok(quorums(config.clone()).unwrap_or(config))
    }
}

impl Saving<'_> {
    /// Goes on for some milliseconds. A report when it is done.
    ///
    /// # Errors
    /// Those of [`Servers::save`]; it is to be dropped then.
    pub fn step(&mut self) -> Result<Option<SaveReport>, Error> {
        self.servers.check_open()?;
        if !self.found.is_empty() {
            self.write_some()?;
        } else if let Some((_, mut keys)) = block_on(self.scan.scan_next(self.servers.backend())) {
            keys.retain(|key| std::str::from_utf8(key).is_ok() && self.seen.insert(KeyPrint::of(key)));
            self.found = keys;
        } else {
            self.check_whole()?;
            self.seal()?;
            return self.output.take().map(Output::finish).transpose();
        }
        Ok(None)
    }

    /// Reads some keys and writes them down: fewer when values are long.
    fn write_some(&mut self) -> Result<(), Error> {
        let count = (4 * BLOCK_BYTES / self.entry_bytes.max(1)).clamp(1, KEYS_A_STEP).min(self.found.len());
        let names = self.found.split_off(self.found.len() - count);
        let keys: Vec<Key<'_>> = names.iter().filter_map(|name| Key::new(name).ok()).collect();
        let mut bytes_all = 0;
        block_on(self.servers.backend().ready())?;
        for (key, newest) in keys.iter().zip(block_on(self.servers.backend().newest_records(&keys))) {
            let Some(Record { header, value }) = newest else { continue };
            if !header.is_remove() && header.is_over(self.servers.backend().now_ms()) {
                continue;
            }
            let bytes = key.bytes().len() + value.len();
            if self.builder.is_full_for(bytes) {
                self.seal()?;
            }
            let value = (!header.is_remove()).then(|| Value::stored(&value, header.form));
            self.builder.push(key.bytes(), header.version, value);
            bytes_all += bytes + record::HEAD_BYTES_MAX;
        }
        self.entry_bytes = bytes_all / count;
        Ok(())
    }

    /// Writes the block that was gathered.
    fn seal(&mut self) -> Result<(), Error> {
        let builder = std::mem::take(&mut self.builder);
        match &mut self.output {
            Some(output) if !builder.is_empty() => output.write(&builder.seal().map_err(|fault| output.error(fault))?),
            _ => Ok(()),
        }
    }

    /// Each key is on one of those that were walked, at least.
    fn check_whole(&self) -> Result<(), Error> {
        let why = "it does not answer, and may have what no other server has: no file was written";
        self.servers.backend().roster().check_covered(self.scan.scanned, why)
    }
}
