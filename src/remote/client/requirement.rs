//! Decides what the replicas of a key need for an invalidation to hold. `recovery.rs` asks before it repeats one.

use std::sync::Arc;

use crate::backend::{Replica, ReplicaContent};
use crate::protocol::record::Header;
use crate::recovery::invalidation::Invalidation;
use crate::recovery::journal::{PendingInvalidation, RepeatReason, UNDATED};
use dcc_model::version::{Timestamp, Version};

/// What the replicas of a key need for an invalidation to hold.
pub(super) enum Requirement {
    /// No replica has answered.
    Unknown,
    /// None has a record that it covers.
    AlreadyMet,
    /// A tombstone with this timestamp.
    Tombstone(Timestamp),
}

impl Requirement {
    pub(super) const fn tombstone(&self) -> Option<Timestamp> {
        match *self {
            Self::Tombstone(timestamp) => Some(timestamp),
            Self::Unknown | Self::AlreadyMet => None,
        }
    }
}

/// Whether any replica may hold a record from before an invalidation, or the fence of a fill.
pub(super) fn may_hold_older(invalidation: Invalidation, replicas: &[Replica]) -> bool {
    let is_current = |held: Header| match invalidation {
        Invalidation::Remove(timestamp) | Invalidation::RemoveSeen(timestamp) => {
            held.version >= Version::remove(timestamp)
        }
        Invalidation::Put(..) => invalidation.tombstone(Some(held), 0).is_none(),
        _ => false,
    };
    let is_clean = |replica: &Replica| match replica.content {
        ReplicaContent::Missing => true,
        ReplicaContent::Record(_) => replica.header().is_some_and(is_current),
        _ => false,
    };
    replicas.is_empty() || !replicas.iter().all(is_clean)
}

/// The newest record that a pending write has yet to replace. A put that has missed its quorum is on some replicas already.
pub(super) fn replaced_by(pending: &PendingInvalidation, replicas: &[Replica], now_ms: u64) -> Option<Header> {
    let is_failed = pending.reason == RepeatReason::Failed;
    let is_own = |held: &Header| {
        pending
            .kept
            .as_ref()
            .is_some_and(|kept| kept.header.version == held.version)
    };
    let newest = Replica::newest(replicas);
    let Some(mut own) = newest.filter(|held| is_failed && is_own(held)) else {
        // A later value may be a decision that is taken back. A tombstone on the other replicas would then be all that is left.
        let older = replicas.iter().filter_map(Replica::header);
        let older = older.filter(|&held| pending.overwrite_of(held, None).is_some());
        let has_value = is_failed && newest.is_some_and(|newest| !newest.is_miss_at(now_ms));
        return older.max_by_key(|held| held.version).filter(|_| has_value).or(newest);
    };

    // The others may hold any older value, even those that have not answered.
    own.version.timestamp = Timestamp::default();
    Some(own)
}

/// A failed put, counted so that it wins its tie with an earlier value. `None` if it need not change.
pub(super) fn over_earlier_tie(pending: &PendingInvalidation, replicas: &[Replica]) -> Option<PendingInvalidation> {
    let Invalidation::Put(put) = pending.invalidation else {
        return None;
    };
    let held = Replica::newest(replicas)?;

    let is_failed = pending.reason == RepeatReason::Failed && pending.written_ms != UNDATED && !put.is_dropped();
    let is_earlier = held.written_ms <= pending.written_ms && !held.version.is_dropped();
    let would_lose = held.version.ties_with(put) && held.version.digest != put.digest && held.version > put;
    let version = put
        .over(held.version)
        .filter(|_| is_failed && is_earlier && would_lose)?;

    let mut raised = pending.clone();
    raised.invalidation = Invalidation::Put(version);
    if let Some(kept) = &mut raised.kept {
        Arc::make_mut(kept).header.version = version;
    }
    Some(raised)
}

/// What a swap's remove needs if a quorum has, or may have, an older value than it has read. That read was then of a
/// decision which is taken back, and a tombstone would delete the acknowledged value, such as another holder's token.
pub(super) fn unless_acknowledged(seen: Timestamp, replicas: &[Replica], quorum: usize) -> Option<Requirement> {
    let headers = replicas.iter().filter_map(Replica::header);
    let older = headers
        .filter(|held| !held.is_remove() && held.version.timestamp < seen)
        .count();
    let silent = replicas.iter().filter(|replica| replica.is_unknown()).count();

    if older >= quorum && 2 * quorum > replicas.len() {
        return Some(Requirement::AlreadyMet);
    }
    (older > 0 && older < quorum && older + silent >= quorum).then_some(Requirement::Unknown)
}

/// Finds the tombstone that applies an invalidation to these replicas, if one is needed.
pub(super) fn requirement_of(invalidation: Invalidation, replicas: &[Replica], spread_us: u64) -> Requirement {
    if replicas
        .iter()
        .any(|replica| replica.content == ReplicaContent::Foreign)
    {
        return Requirement::AlreadyMet;
    }
    if replicas.iter().all(Replica::is_unknown) {
        return Requirement::Unknown;
    }

    let newest = Replica::newest(replicas);
    let for_newest = invalidation.tombstone(newest, spread_us);
    if matches!(
        invalidation,
        Invalidation::RemoveResult | Invalidation::RemoveByCache { .. }
    ) {
        return for_newest.map_or(Requirement::AlreadyMet, Requirement::Tombstone);
    }

    // Repeating the key's own tombstone cancels a fill. A later one could delete a value that is stored meanwhile.
    let is_certain = |replica: &Replica| matches!(replica.content, ReplicaContent::Missing | ReplicaContent::Record(_));
    if let Some(tombstone) = newest.filter(Header::is_remove)
        && invalidation.is_above(tombstone.version.timestamp)
        && replicas.iter().all(is_certain)
    {
        return Requirement::Tombstone(tombstone.version.timestamp);
    }

    // A replica that did not answer may hold anything older. Writing to the others leaves a hint for it.
    let older = |replica: &Replica| {
        if is_certain(replica) {
            replica.header()
        } else {
            Some(Header::placeholder(0, 0))
        }
    };
    let for_older = replicas
        .iter()
        .filter_map(|replica| invalidation.tombstone(Some(older(replica)?), spread_us))
        .max();
    let spares_newest =
        |&timestamp: &Timestamp| newest.is_none_or(|newest| newest.is_remove() || timestamp < newest.version.timestamp);

    let tombstone = for_newest.or(for_older.filter(spares_newest));
    tombstone.map_or(Requirement::AlreadyMet, Requirement::Tombstone)
}
