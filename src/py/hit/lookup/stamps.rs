//! The check of a value's stamps on the hit path. A hot value with many is checked in full only after one may have changed.

use std::sync::atomic::Ordering;

use super::Reader;
use crate::engine::Engine;
use crate::hit::hot::{Stamps, TagMarker};
use crate::runtime::native::WithoutGil;
use dcc_core::model::key::Key;
use dcc_core::model::marker;
use dcc_core::model::version::Timestamp;
use dcc_embedded::cluster::get::Answer;

/// With fewer markers, reading them costs about as much as their fingerprint.
const MANY: usize = 3;

/// A check in the near cache is repeated after 2 to this power microseconds, so that its markers count as used.
const RECHECK_BITS: u32 = 17;

impl Reader<'_, '_> {
    /// Whether all markers of a hot value are unchanged.
    #[inline]
    pub(super) fn are_current(&self, stamps: &Stamps) -> bool {
        if stamps.markers.len() < MANY {
            return stamps.markers.iter().all(|marker| self.is_current(marker));
        }
        self.are_many_current(stamps)
    }

    #[inline(never)]
    fn are_many_current(&self, Stamps { markers, checked }: &Stamps) -> bool {
        let state = match self.engine {
            Engine::Nodes(cluster) => cluster.key_markers().changes() + 1,
            Engine::Servers(servers) => {
                let Some(near) = servers.near() else { return false };
                let fingerprint = near.fingerprint(markers.iter().map(|marker| marker.hash));
                ((self.now() >> RECHECK_BITS) + 1) << 32 | u64::from(fingerprint)
            }
        };
        if checked.load(Ordering::Relaxed) == state {
            // For nodes, the state covers only the markers of keys.
            let is_valid = |of: &TagMarker| marker::key_of(of.key().bytes()).is_some() || self.is_current(of);
            return matches!(self.engine, Engine::Servers(_)) || markers.iter().all(is_valid);
        }
        let are_current = markers.iter().all(|marker| self.is_current(marker));
        if are_current {
            checked.store(state, Ordering::Relaxed);
        }
        are_current
    }

    #[inline]
    fn is_current(&self, marker: &TagMarker) -> bool {
        self.timestamp_of(marker.key()) == Some(marker.expected)
    }

    /// The timestamp of a marker. `None` if it is missing, unreadable, or not in the near cache.
    #[inline(never)]
    pub(super) fn timestamp_of(&self, marker: Key<'_>) -> Option<Timestamp> {
        if let Engine::Nodes(cluster) = self.engine
            && let Some(hash) = marker::key_hash_of(marker.bytes())
        {
            return cluster.key_marker(hash, None);
        }
        match (self.read(marker, None, &mut |_, _| {}), self.engine) {
            (Answer::Hit(timestamp), _) => Some(timestamp),
            (Answer::Busy, Engine::Nodes(_)) => {
                let store = self.engine.store();
                self.now.set(0);
                self.py
                    .without_gil(|| store.read(marker, true, None, &mut |_, _| {}))
                    .ok()?
            }
            _ => None,
        }
    }
}
