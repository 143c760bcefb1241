//! Saves and restores snapshots during calls, membership changes and network faults.
//! ```text
//!   save      a step  ->  some events  ->  the next step  ..  ->  was every entry saved that was live throughout?
//!                                                         ->  loaded into a new cache: is it the same?
//!   restore   a step  ->  some events  ->  the next step  ..      each record counts as a user's write
//! ```

use std::cell::OnceCell;
use std::collections::HashMap;
use std::fs::{self, File};
use std::io::BufReader;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use super::checked_restore::CheckedTarget;
use super::{START_MS, World};
use crate::oracle::KeyIndex;
use dcc_core::snapshot::SnapshotError;
use dcc_core::snapshot::reader::{Next, Reader};
use dcc_core::snapshot::restore::Restorer;
use dcc_core::telemetry::stats::NodeStats;
use dcc_embedded::cluster::Cluster;
use dcc_embedded::runtime::embedded::Embedded;
use dcc_embedded::runtime::{Runtime, Wait};
use dcc_model::error::Error;
use dcc_model::key::Key;
use dcc_model::known::Known;
use dcc_model::version::{Kind, Version};
use dcc_node::protocol::Peer;
use dcc_node::protocol::version_vector::Dot;

/// A temporary folder, removed with its contents on drop.
pub(crate) struct TempDir(PathBuf);

impl TempDir {
    pub(crate) fn new() -> std::io::Result<Self> {
        static NUMBER: AtomicU64 = AtomicU64::new(0);
        let number = NUMBER.fetch_add(1, Ordering::Relaxed);
        let directory = std::env::temp_dir().join(format!("simulated-cache-{}-{number}", std::process::id()));
        fs::create_dir_all(&directory)?;
        Ok(Self(directory))
    }

    pub(crate) fn file(&self) -> PathBuf {
        self.0.join("cache.snapshot")
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        // On failure, the files stay in the temporary directory.
        let _ = fs::remove_dir_all(&self.0);
    }
}

/// A snapshot that was saved.
pub(super) struct SavedSnapshot {
    directory: TempDir,
    records: Vec<(KeyIndex, Version)>,
}

impl World<'_> {
    /// Saves a snapshot, with `events` events between its steps.
    pub(super) fn save(&mut self, events: u32) {
        self.with_snapshot(|world| world.save_interleaved(events));
    }

    /// Restores the last snapshot, if any, with `events` events between its steps.
    pub(super) fn restore(&mut self, events: u32) {
        self.with_snapshot(|world| world.restore_interleaved(events));
    }

    /// Runs one save or restore at a time: an event between two steps may try to start another.
    fn with_snapshot(&mut self, run: impl FnOnce(&mut Self) -> Result<(), Error>) {
        if std::mem::replace(&mut self.is_snapshot_running, true) {
            return;
        }

        match run(self) {
            Ok(()) => {}
            Err(error) if is_file_error(&error) => self.oracle.fail("I21", || error.to_string()),
            // No owner of some key is reachable.
            Err(_) => self.counts.refused += 1,
        }
        self.is_snapshot_running = false;
    }

    /// Saves and restores use the slowest possible clock.
    pub(super) fn use_slowest_clock(&self) {
        self.cluster
            .runtime()
            .set_now_ms(START_MS + self.network.now_us() / 1000);
    }

    fn run_events(&mut self, events: u32) {
        for _ in 0..events {
            if self.oracle.violation().is_none() {
                self.step();
            }
        }
        self.use_slowest_clock();
    }

    fn save_interleaved(&mut self, events: u32) -> Result<(), Error> {
        let cluster = Arc::clone(&self.cluster);
        let directory = TempDir::new().map_err(|error| SnapshotError::from(error).at_path(&std::env::temp_dir()))?;
        self.use_slowest_clock();

        let before = self.newest_versions();
        let began_us = self.network.now_us();
        let failures = self.failures;
        let mut saving = cluster.begin_save(directory.file(), Vec::new())?;
        while saving.step()?.is_none() {
            self.run_events(events);
        }

        let records = self.read_records(&directory, began_us)?;
        // The data of a node that failed meanwhile is unreachable.
        if self.failures == failures {
            self.check_saved(&before, &records);
        }

        self.check_load(&directory, &records)?;
        self.saved = Some(SavedSnapshot { directory, records });
        Ok(())
    }

    /// The newest version of each key on any live node.
    fn newest_versions(&mut self) -> Vec<Known> {
        let cluster = Arc::clone(&self.cluster);
        let mut newest = Vec::new();
        let view = cluster.view();
        for node in view.live().iter() {
            // A node that is down but undetected is skipped.
            let _ = cluster.runtime().visit(view.peer(node), Wait::Blocking, &mut |node| {
                for partition in node.partitions() {
                    node.keys(partition, |key, known, _| {
                        let number = self.oracle.key_index(key);
                        newest.resize(newest.len().max(number + 1), Known::Nothing);
                        if newest[number].rank() < known.rank() {
                            newest[number] = known;
                        }
                    });
                }
            });
        }
        newest
    }

    /// Reads a file's records. Each key must occur once, in a written version that had not expired at `began_us`.
    fn read_records(&mut self, directory: &TempDir, began_us: u64) -> Result<Vec<(KeyIndex, Version)>, Error> {
        let path = directory.file();
        let opened = File::open(&path).and_then(|file| Ok((file.metadata()?.len(), BufReader::new(file))));
        let (length, file) = opened.map_err(|error| SnapshotError::from(error).at_path(&path))?;
        let with_path = |fault: SnapshotError| fault.at_path(&path);
        let mut reader = Reader::new(file, length).map_err(with_path)?;

        let mut records = Vec::new();
        let mut is_known = Vec::new();
        while let Next::Block(block) = reader.read_next().map_err(with_path)? {
            let block = block.unpack().map_err(with_path)?;
            block.check().map_err(with_path)?;
            for write in block.writes() {
                let write = write.map_err(with_path)?;
                let key = self.oracle.key_index(write.key.bytes());
                let version = write.version;
                self.oracle
                    .check_saved(key, version, write.value.map(|value| value.digest()), began_us);

                is_known.resize(is_known.len().max(key + 1), false);
                if std::mem::replace(&mut is_known[key], true) {
                    self.oracle.fail("I21", || format!("key {key} is in a snapshot twice"));
                }
                records.push((key, version));
            }
        }
        Ok(records)
    }

    /// Checks that an entry that was live at the start and the end of a save is in the file, in that version or a newer
    /// one. If it was removed in between and its tombstone is gone, there was nothing to save.
    fn check_saved(&mut self, before: &[Known], records: &[(KeyIndex, Version)]) {
        let after = self.newest_versions();
        let mut saved = vec![None; self.oracle.keys().len()];
        for &(key, version) in records {
            saved[key] = Some(version);
        }

        for (key, (before, after)) in before.iter().zip(&after).enumerate() {
            if let Known::Live(before) = *before
                && let Known::Live(after) = *after
                && self.oracle.must_survive(key, before)
                && saved[key] < Some(before)
                && (saved[key].is_some() || !self.oracle.was_removed(key, before..after))
                && (saved[key].is_some() || !self.is_behind_lost_marker(key, after))
            {
                let saved = saved[key];
                self.oracle.fail("I21", || {
                    format!("{before:?} of key {key} was live, and a snapshot has {saved:?}")
                });
            }
        }
    }

    /// Whether a live node lacks this value, and has lost a marker that may have replaced it. A save must leave such a
    /// value out, or a restore could bring back a removed key (rule 11).
    fn is_behind_lost_marker(&self, key: KeyIndex, version: Version) -> bool {
        let Ok(key) = Key::new(&self.oracle.keys()[key]) else {
            return false;
        };
        let view = self.cluster.view();
        let partition = key.hash().partition(view.partitions());

        let mut is_behind = false;
        for node in view.live().iter().map(|node| view.peer(node)) {
            let _ = self.cluster.runtime().visit(node, Wait::Blocking, &mut |node| {
                let mut has_value = false;
                node.keys(partition, |stored, known, _| {
                    has_value |= stored == key.bytes() && known == Known::Live(version);
                });
                is_behind |= !has_value && node.lost_watermark(partition) >= Some(version.timestamp);
            });
        }
        is_behind
    }

    /// Loads a snapshot into a new cache, which must hold only saved records, and all of them if there is room.
    fn check_load(&mut self, directory: &TempDir, records: &[(KeyIndex, Version)]) -> Result<(), Error> {
        let now_ms = START_MS + self.network.now_us() / 1000;
        let loaded = Cluster::new(self.cluster.config().clone(), Embedded::in_virtual_time(now_ms));
        let report = loaded.restore(directory.file())?;

        let total = report.applied + report.expired + report.superseded + report.too_large;
        if total != records.len() as u64 || report.entries + report.removes != total || report.superseded > 0 {
            self.oracle.fail("I21", || {
                format!("of {} records were loaded: {report:?}", records.len())
            });
        }

        let has_lost_nothing = |stats: &NodeStats| stats.evictions + stats.refused + stats.markers_lost == 0;
        let has_room = loaded.nodes().iter().all(|(_, stats)| has_lost_nothing(stats)) && report.too_large == 0;
        let view = loaded.view();
        for &(number, version) in records {
            let Ok(key) = Key::new(&self.oracle.keys()[number]) else {
                continue;
            };
            let owners = view.owners(key.hash().partition(view.partitions()));
            let known = |to: Peer| loaded.runtime().read(to, key, false, Wait::Blocking, &mut |_, _| {});
            let known: Vec<_> = owners
                .iter()
                .map(|&owner| known(view.peer(owner)).map(|read| read.known))
                .collect();

            let is_live = version.kind() == Kind::Put && !version.lifetime.is_expired(now_ms);
            let is_valid = |known: &Known| match known {
                Known::Live(live) => is_live && *live == version,
                Known::Marker(marker) => *marker == version && !(is_live && has_room),
                // It is stable, so it needs no marker.
                Known::Nothing => !(is_live && has_room),
            };
            if !known.iter().all(|known| known.as_ref().is_ok_and(is_valid)) {
                self.oracle
                    .fail("I21", || format!("{version:?} of key {number} was loaded as {known:?}"));
            }
        }
        Ok(())
    }

    fn restore_interleaved(&mut self, events: u32) -> Result<(), Error> {
        let Some(SavedSnapshot { directory, records }) = self.saved.take() else {
            return Ok(());
        };

        let cluster = Arc::clone(&self.cluster);
        self.use_slowest_clock();
        let violation = OnceCell::new();
        let mut restoring = Restorer::new(CheckedTarget::new(&cluster, &violation), directory.file())?;
        loop {
            let before = self.held_versions(&records);
            let stepped = restoring.step();
            let after = self.held_versions(&records);
            if let Some(what) = violation.get() {
                self.oracle.fail("I21", || what.clone());
            }

            for (&(key, version), (before, after)) in records.iter().zip(before.iter().zip(&after)) {
                self.record_restored(key, version, before, after);
            }

            self.observe_writes();
            if stepped?.is_some() {
                return Ok(());
            }
            self.run_events(events);
        }
    }

    /// The versions of these keys on each running node.
    fn held_versions(&mut self, records: &[(KeyIndex, Version)]) -> Vec<Vec<(Known, Dot)>> {
        let cluster = Arc::clone(&self.cluster);
        let mut held = vec![Vec::new(); records.len()];
        let numbers: HashMap<KeyIndex, usize> = records
            .iter()
            .enumerate()
            .map(|(index, &(key, _))| (key, index))
            .collect();
        for member in cluster.view().members() {
            // A node that is down is skipped.
            let _ = cluster.runtime().visit(member.peer, Wait::Blocking, &mut |node| {
                for partition in node.partitions() {
                    node.keys(partition, |key, known, dot| {
                        if let Some(&index) = numbers.get(&self.oracle.key_index(key)) {
                            held[index].push((known, dot));
                        }
                    });
                }
            });
        }
        held
    }

    /// Notes a record that may have been restored under a new dot. It then counts as a new write: its coordinator has
    /// evicted any newer one. Its TTL may be marked as set later than in the file, if another value with its timestamp
    /// was shortened since.
    fn record_restored(&mut self, key: KeyIndex, version: Version, before: &[(Known, Dot)], after: &[(Known, Dot)]) {
        for &(known, dot) in after {
            let expires_at_ms = |version: Version| version.lifetime.expires_at_ms();
            let is_restored = |restored: &Version| {
                restored.is_same_value(version) && expires_at_ms(*restored) == expires_at_ms(version)
            };
            let Some(restored) = known.version().filter(is_restored) else {
                continue;
            };
            if before.iter().any(|(.., known)| *known == dot) {
                continue;
            }

            if !self.oracle.is_issued(key, restored) {
                self.oracle.reissue(key, version, restored);
            }
            self.oracle.allow_late_write(key, restored);
        }
    }
}

/// Whether the error comes from the file, not from a node.
fn is_file_error(error: &Error) -> bool {
    match error {
        Error::File { .. } | Error::Snapshot { .. } | Error::FileReplaced { .. } => true,
        Error::BrokenOff { cause, .. } => is_file_error(cause),
        _ => false,
    }
}
