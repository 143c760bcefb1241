//! Changes of the zones and of the number of replicas. Both only give the next ring other owners, so the rebalance of
//! rule 16 moves the keys.
//!
//! Invariant: a change never alters the owners on the present ring.

use super::topology::{Topology, invalid};
use crate::backend::ReplicaSets;
use crate::backend::placement::{Forecast, Placement, Plan, ServerLoad};
use crate::fleet::Fleet;
use crate::protocol::member::{RebalanceRole, group_by_zone};
use crate::protocol::transport::Transport;
use dcc_model::error::Error;
use dcc_model::node_set::NodeSet;

impl Topology {
    /// Gives each server in a new fleet's record the zone that `zone_of` returns for its address.
    ///
    /// # Errors
    /// [`Error::Invalid`] for an invalid name, or if only some servers get one.
    pub fn in_zones(mut self, zone_of: impl Fn(&str) -> Option<String>) -> Result<Self, Error> {
        for member in &mut self.members {
            member.zone = zone_of(&member.address);
            member.next_zone.clone_from(&member.zone);
        }
        self.validated()
    }

    /// The next record, whose next ring has this placement. `None` if the placement would change nothing.
    ///
    /// # Errors
    /// [`Error::Invalid`] for an invalid name, if only some servers would have a zone, or for more replicas than servers.
    pub fn placed(&self, placement: &Placement) -> Result<Option<Self>, Error> {
        let mut next = self.next();
        let mut staying = 0;
        for member in next
            .members
            .iter_mut()
            .filter(|member| member.role != RebalanceRole::Leaves)
        {
            staying += 1;
            if let Some((_, zone)) = placement.zones.iter().find(|(address, _)| *address == member.address) {
                member.next_zone.clone_from(zone);
            }
            if member.role == RebalanceRole::Joins {
                member.zone.clone_from(&member.next_zone);
            }
        }

        next.next_replicas = placement.replicas.unwrap_or(self.next_replicas);
        if next.members == self.members && next.next_replicas == self.next_replicas {
            return Ok(None);
        }
        if let Some(replicas) = placement.replicas.filter(|replicas| !(1..=staying).contains(replicas)) {
            let expected = format!("from 1 to {staying}, the number of servers: for more, add a server first");
            return Err(invalid("replicas", replicas.to_string(), &expected));
        }

        // If the new zone names move no key, no rebalance is needed.
        let next = next.validated()?;
        let (present_ring, next_ring) = next.rings();
        if !self.is_rebalancing() && next_ring == Some(present_ring) {
            return Ok(Some(Self {
                number: next.number,
                ..next.settled()
            }));
        }
        Ok(Some(next))
    }

    /// What the fleet is like once this record's rebalance has ended.
    pub fn forecast(&self) -> Forecast {
        let (present, next) = self.rings();
        let ring = next.as_ref().unwrap_or(&present);

        let mut held = [0_u32; NodeSet::IDS];
        let mut held_before = [0_u32; NodeSet::IDS];
        let mut copied = 0_u32;
        for partition in 0..self.partitions {
            let before: NodeSet = present.owners(partition, present.members()).collect();
            for owner in before {
                held_before[usize::from(owner)] += 1;
            }
            for owner in ring.owners(partition, ring.members()) {
                held[usize::from(owner)] += 1;
                copied += u32::from(!before.contains(owner));
            }
        }

        let members = self.settled().members;
        let partitions = f64::from(self.partitions);
        let mean = f64::from(held.iter().sum::<u32>()) / members.len() as f64;
        let servers = members.iter().map(|member| {
            let held = f64::from(held[usize::from(member.member_id.id)]);
            ServerLoad {
                id: member.member_id.id,
                zone: member.zone.clone(),
                share: held / partitions,
                share_before: f64::from(held_before[usize::from(member.member_id.id)]) / partitions,
                load: held / mean,
            }
        });
        let zones = group_by_zone(
            members
                .iter()
                .map(|member| (member.member_id.id, member.zone.as_deref())),
        );

        Forecast {
            replicas: self.next_replicas,
            servers: servers.collect(),
            copied: f64::from(copied) / partitions,
            margins: ReplicaSets::new(ring, None).margins(NodeSet::new(), &zones),
        }
    }
}

impl<T: Transport> Fleet<T> {
    /// Previews a change of placement, and changes nothing. With `newcomer`, an address and its zone, the preview also
    /// adds that server.
    pub(crate) fn plan(&self, placement: &Placement, newcomer: Option<(&str, Option<&str>)>) -> Result<Plan, Error> {
        let view = self.view();
        let current = &*view.topology;
        let mut changed = current.placed(placement)?;
        if let Some((address, zone)) = newcomer {
            changed = Some(changed.as_ref().unwrap_or(current).with_id(address, 1, zone, None)?);
        }

        let next = changed.as_ref().unwrap_or(current);
        Ok(Plan {
            changes: changed.is_some(),
            forecast: next.forecast(),
        })
    }

    /// Changes zones or the number of replicas. Keys are rebalanced in the background, or by `sync`.
    ///
    /// # Errors
    /// Those of [`Topology::placed`], and [`Error::Quorum`] as for [`Fleet::add_server`].
    pub async fn change_placement(&self, placement: &Placement) -> Result<(), Error> {
        let is_done = |current: &Topology| matches!(current.placed(placement), Ok(None));
        let next = |current: &Topology| Ok(current.placed(placement)?.unwrap_or_else(|| current.next()));
        self.change_membership(is_done, next).await
    }
}
