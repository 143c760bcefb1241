//! Notices that a cluster's slot map may have changed, without fetching it: a map of 1,000 ranges has 80 kB.
//!
//! | hint | shows |
//! |---|---|
//! | a node's `CLUSTER INFO` has changed | a failover; a node or a shard was added or removed |
//! | a primary redirects its own metadata key, or has become a replica | it has lost slots |
//! | a *witness*, asked for the metadata key of a suspect primary, names another owner | a promotion, or a new address |
//! | a call got `MOVED` | a migration |
//!
//! A migration between two known primaries may give no hint. It needs none, because the client listens to both.

use std::sync::Arc;

use super::layout::{Layout, Primary};
use super::report::HeartbeatReport;
use super::slot_map::OwnerState;
use crate::protocol::member::State;
use crate::protocol::request::{ClusterNode, NodeName, Request};
use crate::protocol::transport::ServerBatch;
use dcc_model::hash::{digest, point};

/// A hint that has not changed the map is followed again after this time.
pub(super) const HINT_VALID_US: u64 = 30_000_000;

/// Without any hint, the map is fetched after this time for each of its ranges, which costs about 100 bytes a second.
const REFRESH_PER_RANGE_US: u64 = 1_000_000;

/// How often the map is fetched for a suspect primary that has no metadata key to ask a witness for.
const UNWITNESSED_REFRESH_US: u64 = 1_000_000;

/// A reason to fetch a node's slot map.
#[derive(Clone, Copy, Debug)]
pub(super) struct MapHint {
    /// The index of the node's report.
    pub(super) report: usize,
    /// The same for the same reason.
    pub(super) digest: u64,
    /// Only this node's own map can settle it.
    is_own: bool,
}

impl Layout {
    /// The primaries that may have been replaced.
    fn suspects(&self) -> Vec<&Primary> {
        let is_serving = |primary: &Primary| matches!(self.owner_state(primary), OwnerState::Serving(_));
        // While all say that the cluster is down, none has been replaced.
        let any_serves = self
            .primaries
            .iter()
            .any(|primary| is_serving(primary) || primary.state == State::Unheard);
        let is_suspect = |primary: &&Primary| match primary.state {
            State::Live => any_serves && !is_serving(primary) || self.primaries.len() == 1 && primary.is_failing(),
            state => state == State::Down,
        };

        let has_slots = |primary: &&Primary| self.slots.owners().any(|&id| id == primary.id());
        self.primaries.iter().filter(is_suspect).filter(has_slots).collect()
    }

    /// What a heartbeat asks a cluster's primary, or with `None` its contact, about the cluster.
    pub(super) fn cluster_requests(
        &self,
        primary: Option<&Primary>,
        address: &str,
        round: u64,
    ) -> Vec<Request<'static>> {
        if !self.is_cluster {
            return Vec::new();
        }
        if self.cluster.is_restricted {
            return vec![Request::Slots];
        }

        let wants_map = self.cluster.known.is_empty() || primary.is_some_and(|primary| primary.wants_map);
        let wants_name = wants_map || primary.is_none_or(|primary| primary.state != State::Live);
        let mut requests = vec![Request::ClusterInfo];
        requests.extend(wants_name.then_some(Request::NodeName));
        requests.extend(wants_map.then_some(Request::Slots));

        let others = self
            .suspects()
            .into_iter()
            .filter(|suspect| *suspect.address != *address);
        let keys: Vec<_> = others.filter_map(|suspect| suspect.metadata).collect();
        // Each witness is asked about one of them, in turn.
        let turn = point(&[round, digest(address.as_bytes())]).checked_rem(keys.len() as u64);
        requests.extend(turn.map(|turn| Request::ReadClearRecord(keys[turn as usize])));
        requests
    }

    /// Asks the replicas of suspect primaries as witnesses: they are the first to know of their own promotion. One
    /// other replica is asked too, because these may have died with their primary.
    pub(super) fn replica_batches(&self, round: u64) -> Vec<(Arc<str>, ServerBatch<'static>)> {
        let suspects = if self.cluster.replicas.is_empty() {
            Vec::new()
        } else {
            self.suspects()
        };
        let mut in_turn = round
            .checked_rem(suspects.len() as u64)
            .map(|turn| &suspects[turn as usize]);

        let batch = |(primary_name, replica): &(NodeName, ClusterNode)| {
            let number = self
                .number_of(&replica.address)
                .filter(|_| self.primary_at(&replica.address).is_none())?;
            let own_primary = suspects.iter().find(|primary| primary.name == Some(*primary_name));
            let key = own_primary.or_else(|| in_turn.take())?.metadata?;
            let batch = ServerBatch::new(number, vec![Request::ReadClearRecord(key)]);
            Some((Arc::clone(&replica.address), batch))
        };
        self.cluster.replicas.iter().filter_map(batch).collect()
    }

    /// The hints to follow now, and whether others have to wait. Of those that any node can settle, one is followed.
    pub(super) fn hints(&self, reports: &[HeartbeatReport], now_us: u64) -> (Vec<MapHint>, bool) {
        let is_new = |hint: &MapHint| {
            self.cluster
                .followed
                .iter()
                .all(|&(followed, at_us)| followed != hint.digest || now_us > at_us + HINT_VALID_US)
        };

        let without_map =
            (0..reports.len()).filter(|&index| reports[index].link != 0 && reports[index].slots.is_none());
        let hints = without_map.flat_map(|index| {
            self.hints_of(index, &reports[index], now_us)
                .into_iter()
                .flatten()
                .find(is_new)
        });

        let (mut chosen, others): (Vec<_>, Vec<_>) = hints.partition(|hint| hint.is_own);
        if chosen.is_empty() && reports.iter().all(|report| report.slots.is_none()) {
            let rank = |hint: &&MapHint| {
                let report = &reports[hint.report];
                (report.is_serving(), report.info.map(|info| info.config_epoch))
            };
            chosen.extend(others.iter().max_by_key(rank));
            return (chosen, others.len() > 1);
        }
        (chosen, !others.is_empty())
    }

    fn hints_of(&self, index: usize, report: &HeartbeatReport, now_us: u64) -> [Option<MapHint>; 4] {
        let primary = self.primary_at(&report.address);
        let hash = |address: &str| digest(address.as_bytes());
        let hint = |is_own, words: &[u64]| MapHint {
            report: index,
            digest: point(words),
            is_own,
        };
        let info = report.info.map_or(0, |info| info.digest());
        let is_serving = u64::from(report.is_serving());

        if report.hello.is_some() && !report.is_cluster_node() || self.is_from_other_cluster(report) {
            return [None; 4];
        }

        // Without its name, an earlier verdict on this address says nothing.
        let name = report.name.unwrap_or(now_us);
        let is_unknown = report.hello.is_some() && !self.recognizes(report);
        let has_changed = primary.is_some_and(|primary| {
            report.moved_to.is_some()
                || report.hello.is_some_and(|hello| !hello.is_primary)
                || primary.name.zip(report.name).is_some_and(|(before, now)| before != now)
        });
        let own = (is_unknown || has_changed).then(|| {
            let name = if is_unknown { name } else { 0 };
            let moved_to = report.moved_to.as_deref().map_or(0, hash);
            hint(true, &[hash(&report.address), name, info, is_serving, moved_to])
        });
        if is_unknown {
            return [own, None, None, None];
        }

        let is_unseen =
            info != 0 && info != self.cluster.digest && primary.is_none_or(|primary| primary.seen_digest != info);
        let witnessed = report.witnessed.as_ref().and_then(|(key, owner)| {
            let suspect = self
                .primaries
                .iter()
                .find(|primary| primary.metadata == Some(*key) && primary.address != *owner)?;
            let is_down = u64::from(suspect.state == State::Down);
            Some(hint(
                false,
                &[hash(&suspect.address), is_down, hash(owner), info, is_serving],
            ))
        });

        let age_us = now_us.saturating_sub(self.cluster.fetched_us);
        let is_old = age_us > HINT_VALID_US.max(self.slots.ranges() as u64 * REFRESH_PER_RANGE_US)
            || age_us > UNWITNESSED_REFRESH_US && self.suspects().iter().any(|primary| primary.metadata.is_none());

        [
            own,
            is_unseen.then(|| hint(false, &[hash(&report.address), info])),
            witnessed,
            (is_old && report.hello.is_some()).then(|| hint(false, &[now_us])),
        ]
    }
}
