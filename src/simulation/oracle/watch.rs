//! The oracle's check of a node after each event.
//! ```text
//!   an event on a node  ->  its memory use, and its version of each key  ->  is that a legal step from the last state?
//! ```

use std::ops::Range;

use super::{Cause, KeyNumber, Life, Oracle, Where};
use dcc_core::model::ids::PartitionId;
use dcc_core::model::known::Known;
use dcc_core::model::version::{Kind, Version};
use dcc_embedded::node::Node;
use dcc_embedded::protocol::version_vector::Dot;

impl Oracle {
    /// Records a clear. From now on, any older entry that a node holds counts as never written.
    pub fn clear(&mut self) {
        self.issued.iter_mut().for_each(Vec::clear);
        self.late.fill(false);
        self.promised.fill(None);
        self.acknowledged.clear();
    }

    /// Whether a key was removed between two of its versions.
    pub fn was_removed(&self, key: KeyNumber, between: Range<Version>) -> bool {
        let is_it = |version: Version| version.kind() == Kind::Remove && between.contains(&version);
        self.issued[key]
            .iter()
            .any(|&(version, dot)| dot.is_some() && is_it(version))
    }

    /// Checks a node after an event.
    pub fn observe(&mut self, node: &Node, cause: Cause, place: &Where) {
        let peer = node.peer();
        let number = peer.incarnation.number() as usize;
        if number >= self.lives.len() {
            self.lives.resize_with(number + 1, Life::default);
        }
        let mut life = std::mem::take(&mut self.lives[number]);
        let stats = node.stats();
        if stats.bytes_used > stats.bytes_max {
            self.fail("I1", || format!("{peer:?} uses too much: {stats:?}"));
        }
        if stats.marker_bytes > stats.bytes_max / 8 {
            self.fail("I12", || {
                format!("node {} has {} bytes of markers", peer.node, stats.marker_bytes)
            });
        }
        let evictions = stats.evictions - stats.evictions_for_clocks;
        let repaired = stats.repairs + stats.fixes;
        if cause == Cause::Repair && evictions > life.evictions && repaired == life.repaired {
            self.fail("I10", || {
                format!("node {} evicted, but received nothing: {stats:?}", peer.node)
            });
        }
        life.repaired = repaired;
        // Evictions for version vectors count with the others here.
        let has_evicted = stats.evictions > life.all_evictions;
        let given_back = stats.expired - life.expired;
        life.evictions = evictions;
        life.all_evictions = stats.evictions;
        life.expired = stats.expired;
        // A write that did not fit on one node counts as seen by every node that pulls from it.
        let fallen = stats.evictions + stats.refused + stats.markers_lost;
        self.something_fell_out |= fallen > 0;
        let has_lost = std::mem::replace(&mut life.fallen, fallen) != fallen || given_back > 0;
        [
            &mut life.known,
            &mut life.live,
            &mut life.marked,
            &mut life.was_live,
            &mut life.was_marked,
        ]
        .into_iter()
        .for_each(|of_key| of_key.resize(self.keys.len(), None));
        life.lost_watermarks.resize(usize::from(node.partitions_in_all()), None);
        let ended = match place {
            Where::Condition(partitions) if !has_lost && partitions.iter().all(|&id| node.vector(id).is_some()) => {
                partitions.iter().map(|&id| self.look_at(&mut life, node, id)).sum()
            }
            _ => self.look_at_all(&mut life, node),
        };
        let is_watched = cause != Cause::Writes;
        if is_watched && given_back > ended {
            self.fail("I18", || {
                format!("{peer:?} gave back {given_back} entries, of which {ended} had ended")
            });
        }
        let still_there = |live: &&Option<Version>| live.is_some_and(|live| live.lifetime.is_expired(node.now_ms()));
        if is_watched
            && has_evicted
            && let Some(there) = life.live.iter().find(still_there)
        {
            let there = *there;
            self.fail("I18", || {
                format!("{peer:?} evicted while it held {there:?}, which had ended")
            });
        }
        self.lives[number] = life;
    }

    /// Inspects all partitions. Returns how many of the vanished entries may have expired.
    fn look_at_all(&mut self, life: &mut Life, node: &Node) -> u64 {
        let mut ended = 0;
        for partition in 0..node.partitions_in_all() {
            if self.is_over() {
                break;
            }
            if node.vector(partition).is_some() {
                ended += self.look_at(life, node, partition);
                continue;
            }
            // A node keeps nothing of a partition that it has released.
            for at in 0..self.keys_of[usize::from(partition)].len() {
                let key = self.keys_of[usize::from(partition)][at];
                if life.known[key].take().is_some() {
                    life.ever.get_mut(key).into_iter().for_each(Vec::clear);
                }
                life.was_live[key] = life.live[key];
                life.live[key] = None;
                life.was_marked[key] = life.marked[key];
                life.marked[key] = None;
                ended += u64::from(self.is_gone(life, key));
            }
        }
        ended
    }

    /// Inspects one held partition. Returns how many of its vanished entries may have expired.
    fn look_at(&mut self, life: &mut Life, node: &Node, partition: PartitionId) -> u64 {
        let of_partition = usize::from(partition);
        for &key in &self.keys_of[of_partition] {
            life.was_live[key] = life.live[key];
            life.live[key] = None;
            life.was_marked[key] = life.marked[key];
            life.marked[key] = None;
        }
        let lost_watermark = &mut life.lost_watermarks[of_partition];
        *lost_watermark = (*lost_watermark).max(node.lost_watermark(partition));
        node.keys(partition, |key, known, dot| {
            let number = self.number(key);
            self.named(life, number, known, dot);
            self.look(life, (node, partition), number, known)
        });
        (0..self.keys_of[of_partition].len())
            .filter(|&at| self.is_gone(life, self.keys_of[of_partition][at]))
            .count() as u64
    }

    /// Records an entry that is no longer live. Returns whether it may have expired.
    fn is_gone(&mut self, life: &Life, key: KeyNumber) -> bool {
        let at = |versions: &[Option<Version>]| versions.get(key).copied().flatten();
        let Some(was) = at(&life.was_live).filter(|&was| at(&life.live) != Some(was)) else {
            return false;
        };
        let may_have_ended = self.may_have_ended(key, was);
        // It is gone, or a marker at the same version: it was evicted, dropped as possibly stale, or rebalanced.
        self.evicted[key] |= !may_have_ended && at(&life.live).is_none() && at(&life.known) == Some(was);
        may_have_ended
    }

    fn look(&mut self, life: &mut Life, (node, partition): (&Node, PartitionId), key: KeyNumber, known: Known) {
        let peer = node.peer();
        if key >= life.live.len() {
            life.live.resize(key + 1, None);
            life.marked.resize(key + 1, None);
            life.known.resize(key + 1, None);
        }
        let (version, is_live) = match known {
            Known::Live(version) => (version, true),
            Known::Marker(version) => (version, false),
            Known::Nothing => return,
        };
        // A node that had to drop markers knows it, and stores no possibly older version as live.
        let is_old = !is_live && life.was_marked.get(key).copied().flatten() == Some(version);
        let is_lost = is_old
            || !is_live && life.known[key].map(|known| known.timestamp) <= life.lost_watermarks[usize::from(partition)];
        if life.known[key] > Some(version) && !self.late[key] && !is_lost {
            let kind = if is_live { "I5" } else { "I4" };
            let newer = life.known[key];
            self.fail(kind, || {
                let what = if is_live { "installs" } else { "remembers" };
                format!("{peer:?} {what} {version:?} of key {key} after it knew {newer:?}")
            });
        }
        let is_new = is_live && life.was_live.get(key).copied().flatten() != Some(version);
        if is_new && !self.late[key] {
            let vector = node.vector(partition).map(|(vector, _)| vector);
            let seen = |&(newer, dot): &(Version, Option<Dot>)| {
                newer > version && dot.is_some_and(|dot| vector.is_some_and(|vector| vector.has(dot)))
            };
            // A write known only to ended incarnations is lost, although a version vector may still count it as seen.
            let is_known = |newer: &Version| {
                let lives = [&*life].into_iter().chain(&self.lives).filter(|life| !life.is_over);
                lives
                    .filter_map(|life| life.ever.get(key))
                    .any(|ever| ever.contains(newer))
            };
            // A version may have been accepted more than once, with only one of its dots lost.
            let all_seen = |newer: &Version| {
                self.issued[key]
                    .iter()
                    .all(|one| one.0 != *newer || one.1.is_none() || seen(one))
            };
            let all_newer = self.issued[key].iter().copied().filter(seen);
            let newer = all_newer
                .into_iter()
                .find(|(newer, _)| is_known(newer) && all_seen(newer));
            if let Some((newer, dot)) = newer {
                self.fail("I5", || {
                    format!("{peer:?} installs {version:?} of key {key} though it has seen {dot:?}: {newer:?}")
                });
            }
        }
        if is_new && !self.is_issued(key, version) {
            let name = String::from_utf8_lossy(&self.keys[key]).into_owned();
            self.fail("I3", || {
                format!("{peer:?} holds {version:?} of {name}, which no client wrote")
            });
        }
        // Only the marker of an evicted value is left.
        if !is_live && version.kind() == Kind::Put && !self.may_have_ended(key, version) {
            self.evicted[key] = true;
        }
        life.known[key] = life.known[key].max(Some(version));
        if life.ever.len() <= key {
            life.ever.resize(key + 1, Vec::new());
        }
        if !life.ever[key].contains(&version) {
            life.ever[key].push(version);
        }
        let held = if is_live { &mut life.live } else { &mut life.marked };
        held[key] = Some(version);
    }

    /// Records the dot under which a node holds a version. After re-dotting, it differs from the accepted one.
    fn named(&mut self, life: &mut Life, key: KeyNumber, known: Known, dot: Dot) {
        let (Known::Live(version) | Known::Marker(version)) = known else {
            return;
        };
        if key >= life.dots.len() {
            life.dots.resize(key + 1, None);
        }
        // A version that was never written gets no dot here: `look` reports it.
        if life.dots[key].replace(dot) != Some(dot)
            && !self.issued[key].contains(&(version, Some(dot)))
            && self.is_issued(key, version)
        {
            self.issued[key].push((version, Some(dot)));
        }
    }
}
