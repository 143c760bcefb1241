//! Keeps a cluster's slot map current. Every heartbeat asks every primary for its view, and `SlotMap::merged` combines them.
//! The seeds and the replicas are asked only when no known primary is healthy.

use std::sync::Arc;

use super::heartbeat::Report;
use super::layout::Layout;
use super::slot_map::{NodeView, SlotMap};
use super::{Deployment, Seeds};
use crate::model::ids::NODES_MAX;
use crate::remote::backend::Backend;
use crate::remote::protocol::request::{MetadataKey, Request};
use crate::remote::protocol::slot::slot_of;
use crate::remote::protocol::transport::{ServerBatch, Transport};

/// How many metadata key names are tried to find one in each primary's slots. Enough for a primary with 1 % of the slots.
const METADATA_KEYS: MetadataKey = 1024;

impl<T: Transport> Deployment<T> {
    /// Asks the seeds and the replicas for their slot maps.
    pub(super) async fn ask_contacts(&self) -> Vec<Report> {
        let is_other = |address: &Arc<str>| self.layout.load().primaries.iter().all(|of| of.address != *address);
        let layout = self.layout.load_full();
        let contacts: Vec<_> = layout.numbered_contacts().filter(|(_, address)| is_other(address)).collect();
        let batches = contacts.iter().map(|&(id, _)| ServerBatch::new(id, vec![Request::Slots])).collect();
        let batches = self.transport.execute(batches).await;
        let reports = contacts.iter().zip(batches).map(|((_, address), batch)| Report::new(address, batch));
        // A contact may have become a primary meanwhile. It was not asked for its role, so it would count as unhealthy.
        reports.filter(|report| is_other(&report.address)).collect()
    }

    /// Merges the reported slot maps into the layout, and adds and removes primaries to match.
    pub(super) fn update_cluster(&self, layout: &mut Layout, reports: &[Report]) {
        let slots = || reports.iter().filter_map(|report| report.slots.as_ref());
        if slots().next().is_none() {
            return;
        }
        let view = |report: &Report| NodeView {
            node: Arc::clone(&report.address),
            is_healthy: report.is_healthy(),
            map: report.slots.as_ref().map(|slots| SlotMap::new(slots.ranges.clone())),
        };
        let current = layout.slots.convert(|&id| layout.primary(id).map(|primary| Arc::clone(&primary.address)));
        let merged = current.merged(&reports.iter().map(view).collect::<Vec<_>>());
        let now_us = self.now_us();
        layout.retain(|primary| merged.owners().any(|of| *of == primary.address) || now_us < primary.wanted_until_us);
        let by_number = merged.convert(|address| layout.add(address));
        // A new primary may have got the number of a removed one.
        layout.slots_version += u64::from(merged != current);
        layout.slots = Arc::new(by_number);
        self.assign_metadata_keys(layout);

        let seeds = match &self.config.seeds {
            Seeds::Server(seed) => std::slice::from_ref(seed),
            Seeds::Cluster(seeds) | Seeds::Sentinel { sentinels: seeds, .. } => seeds,
        };
        let mut replicas: Vec<_> = slots().flat_map(|slots| &slots.replicas).filter(|of| !seeds.contains(of)).collect();
        replicas.sort_unstable();
        replicas.dedup();
        layout.contacts = seeds.iter().chain(replicas).cloned().collect();
    }

    /// Gives each primary the lowest-numbered metadata key in its slots. All clients choose the same keys, and key 0, which
    /// migrates with its slot, is always among them.
    fn assign_metadata_keys(&self, layout: &mut Layout) {
        let mut assigned = vec![None; usize::from(NODES_MAX)];
        for number in 0..METADATA_KEYS {
            if layout.slots.owners().all(|&id| assigned[usize::from(id)].is_some()) {
                break;
            }
            if let Some(&id) = layout.slots.owner(slot_of(&[&self.config.keyspace.metadata(number)])) {
                assigned[usize::from(id)].get_or_insert(number);
            }
        }
        for primary in &mut layout.primaries {
            let metadata = assigned[usize::from(primary.id())];
            if std::mem::replace(&mut primary.metadata, metadata) != metadata && metadata.is_some() {
                // It must be asked for its clear marker before it is read.
                (primary.clear_state, primary.asked_us) = (None, 0);
            }
        }
    }
}
