//! Which servers answer for an acknowledged write, and how a rebalance passes that duty on.

use super::{AcknowledgedWrite, Network, Oracle, Read, STALENESS_US, record};
use crate::servers::fleet::nodes::{leavers, members, present_owners};
use crate::servers::model::Server;
use crate::servers::network::TIMEOUT_US;
use dcc_remote::fleet::membership::topology::Topology;

/// A server that must have a write, or a newer one.
#[derive(Clone, Copy, Debug)]
pub(super) struct Holder {
    pub(super) server: usize,
    pub(super) since_us: u64,
}

impl Oracle {
    /// A client has stored this membership record on a server.
    pub(super) fn record_membership(&mut self, network: &Network, client: usize, next: Topology) {
        let now_us = network.events.now_us();
        let (ring, _) = next.rings();
        let Some((previous, previous_ring)) = self.membership.replace((next.clone(), next.rings().0)) else {
            return;
        };

        let were_leaving = leavers(&previous);
        for server in leavers(&next)
            .into_iter()
            .filter(|server| !were_leaving.contains(server))
        {
            self.record_removal(network, client, server);
        }

        let mut acknowledged = std::mem::take(&mut self.acknowledged);
        for (key, writes) in &mut acknowledged {
            let old = present_owners(&previous, &previous_ring, key);
            let new = present_owners(&next, &ring, key);
            for write in writes.iter_mut().filter(|_| old != new) {
                // Without the operator, only a server whose keys have another replica may be left out.
                let is_left_out = |server| {
                    were_leaving.contains(&server)
                        && (old.len() > 1 || !old.contains(&server) || self.given_up.contains(&server))
                        && !self.is_reachable_since(network, client, server, self.membership_changed_us)
                };
                self.pass_on(write, &old, &new, now_us, is_left_out);
            }
        }

        self.acknowledged = acknowledged;
        self.given_up.retain(|server| leavers(&next).contains(server));
        self.membership_changed_us = now_us;
    }

    /// A client removes a server. If it cannot reach that, it gives up the leaving servers that it cannot reach.
    pub(crate) fn record_removal(&mut self, network: &Network, client: usize, server: usize) {
        let since_us = network.events.now_us().saturating_sub(TIMEOUT_US);
        let is_down = |&server: &usize| !self.is_reachable_since(network, client, server, since_us);
        if is_down(&server) {
            let leaving = self.membership.iter().flat_map(|(topology, _)| leavers(topology));
            let down: Vec<_> = leaving.filter(is_down).collect();
            self.given_up.extend(down);
        }
    }

    /// A rebalance has ended. The `new` owners must have the write if the `old` ones had it.
    fn pass_on(
        &self,
        write: &mut AcknowledgedWrite,
        old: &[usize],
        new: &[usize],
        now_us: u64,
        is_left_out: impl Fn(usize) -> bool,
    ) {
        let is_source = |holder: &Holder| self.is_responsible(*holder, write, old) && !is_left_out(holder.server);
        let was_handed_to_lost_owner = write.is_on_stand_in && old.iter().any(|&owner| is_left_out(owner));
        let mut holders: Vec<_> = write.holders.iter().copied().filter(is_source).collect();
        holders.retain(|_| !was_handed_to_lost_owner);

        // A receiver that missed a write during the rebalance gets it from a hint, perhaps later.
        let has_received = |server: usize| {
            (write.at_us < self.membership_changed_us || write.is_held_by(server) || !write.targets.contains(&server))
                && self.evicting_us.get(&server) < Some(&self.membership_changed_us)
                && self.flushed_us.get(&server) < Some(&self.membership_changed_us)
        };
        let has_source = !holders.is_empty();
        let receivers = new.iter().copied().filter(|server| has_source && !old.contains(server));
        // The repairer cannot see a loss after its last heartbeat.
        let since_us = now_us.saturating_sub(2 * TIMEOUT_US).max(write.at_us + 1);
        holders.extend(
            receivers
                .filter(|&server| has_received(server))
                .map(|server| Holder { server, since_us }),
        );

        write.servers.extend(new);
        write.is_on_stand_in = !holders.iter().any(|holder| new.contains(&holder.server));
        holders.retain(|holder| write.is_on_stand_in || new.contains(&holder.server));
        write.holders = holders;
        write.owners = new.to_vec();
    }

    /// Whether none of these servers is in the newest membership record.
    pub(super) fn are_former_members(&self, mut servers: impl Iterator<Item = usize>) -> bool {
        let Some((topology, _)) = &self.membership else {
            return false;
        };
        let members = members(topology);
        servers.all(|server| members.iter().all(|&(_, member)| member != server))
    }

    pub(super) fn has_kept(&self, server: usize, since_us: u64) -> bool {
        self.lost_us.get(&server).is_none_or(|&lost_us| lost_us < since_us)
    }

    pub(super) fn may_lack(&self, server: usize, write: &AcknowledgedWrite) -> bool {
        let has_it = |holder: &Holder| holder.server == server && self.has_kept(server, holder.since_us);
        !write.holders.iter().any(has_it)
    }

    /// Notes the writes of a key whose older versions are gone from its owners and stand-ins. That ends their exceptions.
    pub(crate) fn note_complete_writes(&mut self, network: &Network, key: &[u8]) {
        let Some((topology, _)) = &self.membership else { return };
        let writes = self.acknowledged.get_mut(key).into_iter().flatten();

        for write in writes.filter(|write| write.complete_us.is_none()) {
            let has_older = |&(_, server): &(_, usize)| {
                let held = network.nodes.all[server].held(key, network.clock_us());
                let is_involved = write.servers.contains(&server) || topology.is_rebalancing();
                is_involved && held.is_some_and(|held| held.header.version < write.version)
            };
            write.complete_us = (!members(topology).iter().any(has_older)).then_some(network.events.now_us());
        }
    }

    /// A server has loaded a snapshot, which may have older versions of its keys.
    pub(crate) fn record_snapshot(&mut self, node: usize, server: &Server) {
        for (key, writes) in &mut self.acknowledged {
            let Some(held) = server.held(key, 0) else { continue };
            let has_stood_in = writes
                .iter()
                .any(|write| write.is_on_stand_in && write.is_held_by(node));
            for write in writes.iter_mut().filter(|write| held.header.version < write.version) {
                write.complete_us = None;
                write.servers.extend(has_stood_in.then_some(node));
            }
        }
    }

    pub(super) fn is_on_all(&self, write: &AcknowledgedWrite, owners: &[usize]) -> bool {
        !owners.iter().any(|&owner| self.may_lack(owner, write))
    }

    /// Whether repair may take a write for evicted: a server of its key that lacks it has been evicting since, or a holder
    /// has evicted the hints for an owner that lacks it.
    pub(super) fn counts_as_evicted(&self, write: &AcknowledgedWrite) -> bool {
        let was_evicting = |&server: &usize| {
            let until_us = self.evicting_us.get(&server);
            until_us.is_some_and(|until_us| until_us.saturating_add(STALENESS_US) >= write.at_us)
                && (self.may_lack(server, write) || write.is_on_stand_in)
        };
        let has_lost_hints = write.servers.iter().any(|&server| !self.has_hints(server, write));

        write.is_doubted
            || write.servers.iter().any(was_evicting)
            || has_lost_hints && !self.is_on_all(write, &write.owners)
    }

    /// A server has told a client that it has lost the hints since this time, which may have named this key.
    pub(crate) fn record_lost_hints(&mut self, network: &Network, server: usize, key: &[u8], since_ms: u64) {
        let noticed_us = network.events.now_us().saturating_sub(STALENESS_US);
        let may_have_forgotten = self.evicting_us.get(&server) >= Some(&noticed_us)
            || network.nodes.all[server].evictions > 0
            || since_ms + network.nodes.seed_list.tombstone_ms <= latest_ms(network) + TIMEOUT_US / 1000;

        for write in self.acknowledged.get_mut(key).into_iter().flatten() {
            if !write.owners.contains(&server) {
                write.is_doubted |= may_have_forgotten;
                write.without_hints.insert(server);
            }
        }
    }

    /// Whether a server has evicted no hints and no metadata since a write began.
    fn has_hints(&self, server: usize, write: &AcknowledgedWrite) -> bool {
        self.evicted_hints_us.get(&server) < Some(&write.began_us)
    }

    /// Whether a holder of a write answers for it: as an owner, or as a stand-in whose handoff nothing has undone.
    pub(super) fn is_responsible(&self, holder: Holder, write: &AcknowledgedWrite, owners: &[usize]) -> bool {
        let has_kept = |&server: &usize| self.has_kept(server, holder.since_us);
        if write.is_on_stand_in {
            has_kept(&holder.server) && write.owners == owners && owners.iter().all(has_kept)
        } else {
            has_kept(&holder.server) && owners.contains(&holder.server)
        }
    }

    /// Whether a read must find a write through one of its holders.
    pub(super) fn can_serve(&self, read: &Read<'_>, write: &AcknowledgedWrite) -> bool {
        let is_reachable = |server| self.is_reachable_since(read.network, read.span.client, server, read.due_us());
        let serves = |&holder: &Holder| {
            // Readers find a stand-in by its hints, and after the handoff only the owners have the write.
            let held = record(read.network, holder.server, read.key);
            // A former owner keeps its record beyond the handoff. So does a stand-in just after a rebalance.
            let lacks_it = |&owner: &usize| {
                record(read.network, owner, read.key).is_none_or(|held| held.header.version < write.version)
            };
            let is_pending = write.targets == write.owners && read.owners.iter().any(lacks_it)
                || read.network.nodes.all[holder.server].hints_of(read.key).count() >= read.owners.len();
            let is_held = is_pending && held.is_some_and(|held| held.header.version == write.version);
            let is_found = !write.is_on_stand_in
                || self.has_hints(holder.server, write)
                    && (is_held || read.owners.iter().all(|&owner| is_reachable(owner)));

            // The read may have begun on the ring before a rebalance.
            let is_known = holder.since_us == write.at_us || holder.since_us < read.due_us();

            is_known && self.is_responsible(holder, write, read.owners) && is_reachable(holder.server) && is_found
        };

        // Clients detect a flushed server within one heartbeat. Until then they trust it.
        let is_flushed = |owner| self.flushed_us.get(owner) >= Some(&read.due_us());
        write.holders.iter().any(serves) && !read.owners.iter().any(is_flushed)
    }

    /// Whether a client has reached a server without any fault from `since_us` on.
    pub(super) fn is_reachable_since(&self, network: &Network, client: usize, server: usize, since_us: u64) -> bool {
        let last_fault_us = self.last_fault_us.get(&(client, server)).copied();
        network.nodes.all[server].is_up
            && !network.is_partitioned(client, server)
            && network.slow_us(server) == 0
            && last_fault_us < Some(since_us)
    }
}

/// The time of the fastest server's clock. Clients follow any of them.
pub(super) fn latest_ms(network: &Network) -> u64 {
    let clock_ms = |server: &Server| server.clock_us(network.clock_us()) / 1000;
    network.nodes.all.iter().map(clock_ms).max().unwrap_or(0)
}
