//! Moving data between modelled servers: `MIGRATE` of single keys.

use super::Server;
use dcc_remote::protocol::keyspace::Keyspace;
use dcc_remote::protocol::request::Request;
use dcc_remote::protocol::slot::{Slot, slot_of};

impl Server {
    /// Whether the key that a deployment's request names exists here.
    pub(crate) fn has_key_of(&self, request: &Request<'_>) -> bool {
        let memory = &self.memory;
        match request {
            Request::Read(key) | Request::Head(key) | Request::Renew { key, .. } | Request::Purge(key, _) => {
                memory.records.contains_key(&**key)
            }
            Request::Fence(key, ..) | Request::Edit(key, _) | Request::Delete(key) | Request::Overwrite(key, _) => {
                memory.records.contains_key(&**key)
            }
            Request::Put(put) => memory.records.contains_key(&*put.key),
            Request::Lease { kind, .. } => memory.leases.contains_key(kind),
            Request::Clear(number, _)
            | Request::ReadClearState(number)
            | Request::ReadClearRecord(number)
            | Request::SetSweep(number, _)
            | Request::ReadEpoch(number)
            | Request::SetEpoch(number, ..)
            | Request::AdvanceWatermark(number)
            | Request::SetCheckpoint(number, _)
            | Request::Reserve(number, _)
            | Request::ReadHistory(number)
            | Request::SetHistory(number, _)
            | Request::ProbeWrite(number) => memory.metadata(*number).is_some(),
            _ => false,
        }
    }

    /// Moves one key of the migrating slots to `target`. Both servers invalidate it. Returns false if none is left.
    pub(crate) fn migrate_key(
        &mut self,
        target: &mut Self,
        keyspace: &Keyspace,
        is_migrating: impl Fn(Slot) -> bool,
    ) -> bool {
        let from = &mut self.memory;
        let to = &mut target.memory;
        let has_name = |name: Vec<u8>| is_migrating(slot_of(&[&name]));

        if from.metadata.is_some() && has_name(keyspace.metadata(0).into()) {
            to.metadata = from.metadata.take();
        } else if let Some(key) = from
            .records
            .keys()
            .find(|key| is_migrating(keyspace.slot(key)))
            .cloned()
        {
            to.records.extend(from.records.remove_entry(&key));
            to.next_expiry_us = 0;
            self.changed.keys.push(key.clone());
            target.changed.keys.push(key);
        } else if let Some(&number) = from
            .numbered
            .keys()
            .find(|&&number| has_name(keyspace.metadata(number).into()))
        {
            to.numbered.extend(from.numbered.remove_entry(&number));
        } else if let Some(&kind) = from.leases.keys().find(|&&kind| has_name(keyspace.lease(kind))) {
            to.leases.extend(from.leases.remove_entry(&kind));
        } else {
            return false;
        }
        true
    }
}
