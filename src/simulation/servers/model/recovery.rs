//! What a modelled server loses and reports when it restarts or is promoted.

use super::{Memory, Server};
use dcc_remote::protocol::durability::{Promotion, Replication};

/// A server's data at one moment: a snapshot on its disk, or the state of a replica.
#[derive(Clone, Debug)]
pub(crate) struct Backup {
    memory: Memory,
    replication: Replication,
}

impl Server {
    /// Its current data.
    pub(crate) fn backup(&self) -> Backup {
        Backup {
            memory: self.memory.clone(),
            replication: self.replication.unwrap_or_default(),
        }
    }

    /// Advances the replication offset, as every change does.
    pub(crate) const fn replicate(&mut self) {
        if let Some(replication) = &mut self.replication {
            replication.offset += 1;
        }
    }

    /// Continues from a backup under the replication id `id`, and invalidates the keys that change.
    pub(crate) fn promote(&mut self, backup: Backup, id: u64) {
        let Backup { memory, replication } = backup;
        let old = &self.memory.records;
        let new = &memory.records;
        let differing = old.keys().chain(new.keys()).filter(|&key| old.get(key) != new.get(key));
        self.changed.keys.extend(differing.cloned());

        self.memory = memory;
        let promoted_from = Some(Promotion {
            primary_id: replication.id,
            first_missing_offset: replication.offset + 1,
        });
        self.replication = Some(Replication {
            id,
            offset: replication.offset,
            promoted_from,
            ..Replication::default()
        });
    }

    /// Starts a new run that does not report where its data came from.
    pub fn start(&mut self, run: u64) {
        let started_empty =
            self.memory.records.is_empty() && self.memory.metadata.is_none() && self.memory.numbered.is_empty();
        self.run = run;
        self.is_up = true;
        self.replication = Some(Replication {
            id: run,
            started_empty,
            ..Replication::default()
        });
    }
}
