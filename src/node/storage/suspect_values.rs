//! A node's two answers for `cluster/suspect_values.rs`: which markers it has lost, and whether its value outlives the
//! lost markers of other replicas (rules 5 and 11).

use super::Node;
use super::slot::SlotId;
use crate::protocol::anti_entropy::LostMarkers;
use crate::protocol::version_vector::VersionVector;
use dcc_model::key::Key;
use dcc_model::known::Known;
use dcc_model::version::Version;

impl Node {
    /// The markers that this node has lost in a key's partition, unless it holds this version of the key.
    pub fn loss_against(&self, key: Key<'_>, version: Version) -> Option<LostMarkers> {
        let index = self.index_of(self.partition_of(key))?;
        let lost = self.partitions[index].lost_beyond(&VersionVector::new())?;
        self.find_live(key, version).is_none().then_some(lost)
    }

    /// Whether none of these lost markers can have replaced a value. `None` if this node does not hold the value.
    pub fn outlives(&self, key: Key<'_>, version: Version, losses: &[LostMarkers]) -> Option<bool> {
        let slot_id = self.find_live(key, version)?;
        let vector = &self.partition_of_slot(slot_id).vector;
        let written = self.memory.written(slot_id);

        let is_harmless = |lost: &LostMarkers| {
            vector.covers(&lost.dots) || !lost.may_replace(version.timestamp, written, self.use_clock())
        };
        Some(losses.iter().all(is_harmless))
    }

    fn find_live(&self, key: Key<'_>, version: Version) -> Option<SlotId> {
        self.find(key)
            .filter(|&slot_id| self.known(slot_id) == Known::Live(version))
    }
}
