//! Migrations, failovers, outages and evictions. Each fault schedules its own later steps.
//!
//! Invariant: no step comes after the plan's `faults_end_us`.

use super::fault::{Fault, Outage};
use super::nodes::{Kind, Node, Nodes, SENTINELS};
use crate::servers::call::pick;
use crate::servers::network::{Event, Network};
use dcc_remote::protocol::durability::Replication;

impl Network<Nodes> {
    /// Applies a fault to the servers and the network. The world applies those of clients.
    pub(super) fn apply(&mut self, fault: Fault) {
        let now_us = self.events.now_us();
        match fault {
            Fault::Migrate { range, target, for_us } => self.begin_migration(range, target, for_us),
            Fault::MoveKey { range } => _ = self.move_key(range),
            Fault::EndMigration { range } => self.end_migration(range),
            Fault::Failover(shard) => self.fail_over(shard),
            Fault::Crash(outage) => {
                let node = self.begin_outage(outage);
                self.nodes.all[node].server.is_up = false;
                self.schedule(outage.for_us, Fault::RestartNode(node));
            }
            Fault::Freeze(outage) => {
                let node = self.begin_outage(outage);
                let until_us = self.end_of(outage.for_us);
                self.nodes.all[node].frozen_until_us = until_us.max(self.nodes.all[node].frozen_until_us);
            }
            Fault::ReuseAddress(outage) => self.reuse_address(outage),
            Fault::ResetSentinels { promotes } => self.reset_sentinels(promotes),
            Fault::OutdateSentinel {
                sentinel,
                names_dead,
                epoch,
            } => self.outdate_sentinel(sentinel, names_dead, epoch),
            Fault::RestartNode(node) => self.restart(node),
            Fault::Lag(shard) => {
                let primary = &mut self.nodes.all[self.nodes.true_view.primaries[shard]];
                primary.lagging.get_or_insert_with(|| (primary.server.backup(), now_us));
            }
            Fault::Save(shard) => {
                let primary = &mut self.nodes.all[self.nodes.true_view.primaries[shard]];
                primary.snapshot = Some((primary.server.backup(), now_us));
            }
            Fault::Evict => self.evict(),
            Fault::Partition { client, shard, for_us } => {
                self.oracle.disturb_shard(shard);
                self.oracle.losses.delay_replay(Some(client), self.end_of(for_us));
                self.partitions
                    .push((Some(client), self.nodes.true_view.primaries[shard], self.end_of(for_us)));
            }
            Fault::PartitionSentinel { sentinel, for_us } => {
                self.oracle.disturb_shard(0);
                self.partitions.push((None, 2 + sentinel, self.end_of(for_us)));
            }
            Fault::Slow { shard, by_us, for_us } => {
                self.oracle.disturb_shard(shard);
                self.oracle.losses.slow_down(shard, self.end_of(for_us));
                self.slow
                    .insert(self.nodes.true_view.primaries[shard], (by_us, self.end_of(for_us)));
            }
            Fault::Gossip(node) if self.nodes.is_running(node, now_us) || now_us >= self.faults_end_us => {
                self.nodes.update_view(node);
            }
            Fault::Gossip(node) => self.schedule(300_000, Fault::Gossip(node)),
            Fault::MoveEndpoint => self.nodes.endpoint = self.nodes.true_view.primaries[0],
            Fault::FreezeClient { .. } | Fault::RestartClient(_) | Fault::ExitClient(_) | Fault::AgeClient(_) => {}
        }
    }

    /// When a fault ends that begins now and is planned to last this long.
    pub(super) fn end_of(&self, for_us: u64) -> u64 {
        (self.events.now_us() + for_us).min(self.faults_end_us)
    }

    fn schedule(&mut self, after_us: u64, step: Fault) {
        let delay_us = self.end_of(after_us).saturating_sub(self.events.now_us());
        self.oracle.note_fault(self.events.now_us(), self.end_of(after_us));
        self.events.after(delay_us, Event::Fault(step));
    }

    /// Schedules steps after separate delays, which are sometimes longer than any `staleness`.
    fn schedule_with_lag(&mut self, steps: impl IntoIterator<Item = Fault>) {
        let longest_us = pick(&mut self.events.rng, &[5_000, 500_000, 8_000_000]);
        for step in steps {
            let lag_us = self.events.rng.below(longest_us);
            // After a failover there and back, only the clients that are still connected reach a single primary.
            let is_back = matches!(step, Fault::MoveEndpoint) && self.nodes.true_view.epoch > 1;
            if longest_us > 500_000 && (self.nodes.kind != Kind::Single || is_back) {
                // Some clients may find the new primary long before others.
                self.oracle.losses.delay_replay(None, self.end_of(lag_us));
            }
            self.schedule(lag_us, step);
        }
    }

    fn spread_configuration(&mut self) {
        self.schedule_with_lag((0..self.nodes.all.len()).map(Fault::Gossip));
    }

    /// Schedules the consequences of an outage, and returns the node that it hits.
    fn begin_outage(&mut self, outage: Outage) -> usize {
        let Outage {
            shard,
            for_us,
            failover_us,
            stops_cluster,
        } = outage;

        self.oracle.disturb_shard(shard);
        self.oracle.losses.begin_outage(shard, self.end_of(for_us));
        if let Some(after_us) = failover_us {
            self.schedule(after_us, Fault::Failover(shard));
        }
        if stops_cluster {
            for shard in 0..self.nodes.shards() {
                self.oracle.disturb_shard(shard);
            }
            self.nodes.cluster_down_until_us = self.end_of(failover_us.unwrap_or(for_us));
            self.oracle.losses.stop_cluster(self.nodes.cluster_down_until_us);
        }
        self.nodes.true_view.primaries[shard]
    }

    fn evict(&mut self) {
        self.oracle.losses.has_full_servers = true;
        for &node in &self.nodes.true_view.primaries {
            let server = &mut self.nodes.all[node].server;
            let had_clear_record = server.clear_record().is_some();
            for _ in 0..self.events.rng.below(4) {
                server.evict(&mut self.events.rng);
            }

            if had_clear_record && server.clear_record().is_none() {
                self.oracle.losses.evict_clear_record(node / 2, self.events.now_us());
            }
            for key in &server.changed.keys {
                self.oracle.losses.evict(key, self.events.now_us());
            }
            self.counts.evictions += server.changed.keys.len() as u64;
        }
    }

    fn restart(&mut self, node: usize) {
        self.oracle.losses.allow_epoch(self.events.now_us());
        let run = self.events.rng.bits() | 1;
        let Node {
            server,
            snapshot,
            lagging,
            ..
        } = &mut self.nodes.all[node];

        // Its replica copies it anew.
        *lagging = None;
        let Some((backup, saved_us)) = snapshot.clone() else {
            return server.start(run);
        };

        server.promote(backup, run);
        let continued = server.replication;
        server.start(run);

        // From Redis 7 on, the snapshot of a primary with replicas names its replication id and offset.
        if self.events.rng.permille(500) {
            server.replication = continued.map(|replication| Replication {
                is_reloaded: true,
                ..replication
            });
        }
        self.lose_writes(node, saved_us);
    }

    /// A primary has gone back to its data of `since_us`.
    fn lose_writes(&mut self, node: usize, since_us: u64) {
        self.nodes.drop_foreign_keys(node);
        self.oracle.disturb_shard(node / 2);
        self.oracle.losses.lose(node / 2, since_us, self.events.now_us());
    }

    fn fail_over(&mut self, shard: usize) {
        let nodes = &mut self.nodes;
        let now_us = self.events.now_us();
        let old = nodes.true_view.primaries[shard];
        let new = nodes.true_view.primaries[shard] ^ 1;
        let is_planned = nodes.is_running(old, now_us);
        if !nodes.is_running(new, now_us) {
            return;
        }
        let Ok([from, to]) = nodes.all.get_disjoint_mut([old, new]) else {
            return;
        };

        let (backup, lost_since_us) = match from.lagging.take() {
            Some((backup, since_us)) => (backup, Some(since_us)),
            None => (from.server.backup(), None),
        };
        to.server.promote(backup, self.events.rng.bits());
        from.snapshot = None;

        nodes.true_view.primaries[shard] = new;
        nodes.true_view.epoch += 1;
        nodes.true_view.raise_cluster_epoch(shard);
        nodes.update_view(new);

        match nodes.kind {
            Kind::Cluster if is_planned => nodes.update_view(old),
            Kind::Cluster => {}
            // The Sentinel that led the failover knows at once. The old primary is reconfigured only later.
            Kind::Sentinel => {
                let rng = &mut self.events.rng;
                let sentinel = rng.below(SENTINELS as u64) as usize;
                let after_us = rng.below(1_500_000);
                nodes.update_view(2 + sentinel);
                if rng.permille(400) {
                    let for_us = 3_000_000;
                    self.schedule(after_us, Fault::PartitionSentinel { sentinel, for_us });
                }
            }
            Kind::Single => {
                nodes.update_view(old);
                self.schedule_with_lag([Fault::MoveEndpoint]);
            }
        }

        if self.nodes.kind != Kind::Cluster {
            self.oracle.disturb_shard(shard);
        }
        if let Some(since_us) = lost_since_us {
            self.lose_writes(new, since_us);
        }
        self.oracle.fail_over(shard);
        self.oracle.losses.fail_over(shard, now_us);
        self.spread_configuration();
    }

    /// The primaries of a range's owner and of `target`, if they are different and both run.
    fn migration_pair(&self, range: usize, target: usize) -> Option<[usize; 2]> {
        let pair = [self.nodes.true_view.owners[range], target].map(|shard| self.nodes.true_view.primaries[shard]);
        let is_running = |node| self.nodes.is_running(node, self.events.now_us());
        let [source, importer] = pair;
        (source != importer && is_running(source) && is_running(importer)).then_some(pair)
    }

    fn begin_migration(&mut self, range: usize, target: usize, for_us: u64) {
        let pair = self
            .migration_pair(range, target)
            .filter(|_| self.nodes.importers[range].is_none());
        let Some(pair) = pair else { return };

        for node in pair {
            self.nodes.update_view(node);
        }
        self.nodes.importers[range] = Some(target);
        self.oracle.begin_migration(range, target);
        if !self.nodes.true_view.owners.contains(&target) {
            self.oracle.add_shard(target);
        }

        for _ in 0..4 {
            let after_us = self.events.rng.below(for_us);
            self.schedule(after_us, Fault::MoveKey { range });
        }
        self.schedule(for_us, Fault::EndMigration { range });
    }

    /// Whether a key was left to move. `None` if the migration cannot proceed.
    fn move_key(&mut self, range: usize) -> Option<bool> {
        let pair = self.migration_pair(range, self.nodes.importers[range]?)?;
        let nodes = &mut self.nodes;
        let slots = nodes.starts[range]..nodes.starts.get(range + 1).copied().unwrap_or(u16::MAX);
        let [from, to] = nodes.all.get_disjoint_mut(pair).ok()?;
        let is_migrating = |slot| slots.contains(&slot);
        Some(from.server.migrate_key(&mut to.server, &nodes.keyspace, is_migrating))
    }

    /// Moves the remaining keys and assigns the slots: first on the target, then on the source, as `valkey-cli` does.
    fn end_migration(&mut self, range: usize) {
        let Some(target) = self.nodes.importers[range] else {
            return;
        };
        let Some([source, importer]) = self.migration_pair(range, target) else {
            return self.schedule(300_000, Fault::EndMigration { range });
        };

        while self.move_key(range) == Some(true) {}
        self.nodes.true_view.owners[range] = target;
        self.nodes.importers[range] = None;
        if self.nodes.true_view.latest_shard != target {
            self.nodes.true_view.raise_cluster_epoch(target);
        }
        self.nodes.update_view(importer);
        self.oracle.end_migration(range, self.events.now_us());

        let after_us = self.events.rng.below(20_000);
        self.schedule(after_us, Fault::Gossip(source));
        self.spread_configuration();
    }
}
