//! Gossip scheduling: picks a node's anti-entropy partners, and the partitions to pull. The cluster does the I/O.
//! ```text
//!   who?    one partner, round-robin
//!           not synced:          plus 7 that share its unsynced partitions
//!           audits due:          plus 7 with which an audit is due
//!           unstable writes:     every other round, a partner that may not have seen them
//!
//!   what?   same fingerprint     ->  nothing to do
//!           different            ->  each pulls from the other the partitions whose version vectors differ
//! ```
//! Invariant: partners are chosen round-robin, not at random, so each is contacted within twice as many rounds as there
//! are partners. A node that lacks writes, or has writes that others lack, does not wait for its turn.

use crate::protocol::version_vector::sum_of_fingerprints;
use dcc_core::model::ids::PartitionId;

/// How many partners a node asks in a round while it is not synced. With 100 nodes it shares its partitions with all
/// others, a few with each, and is synced after a dozen rounds.
const PULLS_MAX: usize = 8;

/// How many partners a node has in a round in which it is to audit.
const AUDITS_MAX: usize = 8;

/// The reason to contact a partner.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Need {
    /// They share partitions in which this node has not pulled the writes that it missed.
    Unsynced,
    /// An audit with the partner is due. Writes that it may not have seen are pulled first.
    Audit,
    /// There are writes here that the partner may not have seen.
    Unseen,
    /// No known reason.
    Nothing,
}

/// The partners of a round.
pub fn partners(round: u64, needs: &[Need]) -> Vec<usize> {
    let turn = |of: &[usize], turn: u64, most: usize| {
        let first = (turn * most as u64 % of.len().max(1) as u64) as usize;
        of[first..]
            .iter()
            .chain(&of[..first])
            .take(most)
            .copied()
            .collect::<Vec<_>>()
    };
    let with = |need: Need| (0..needs.len()).filter(|&at| needs[at] == need).collect::<Vec<_>>();
    let all = (0..needs.len()).collect::<Vec<_>>();
    let unsynced = with(Need::Unsynced);
    let unseen = with(Need::Unseen);
    let audits = with(Need::Audit);
    // Always include the round-robin partner, so that a need that cannot be met does not starve the others.
    if !unsynced.is_empty() {
        let mut chosen = turn(&all, round, 1);
        let others: Vec<usize> = unsynced.into_iter().filter(|at| !chosen.contains(at)).collect();
        chosen.extend(turn(&others, round, PULLS_MAX - 1));
        return chosen;
    }
    let mut chosen = match round.is_multiple_of(2) && !unseen.is_empty() {
        true => turn(&unseen, round / 2, 1),
        false if unseen.is_empty() => turn(&all, round, 1),
        false => turn(&all, round / 2, 1),
    };
    let audits: Vec<usize> = audits.into_iter().filter(|at| !chosen.contains(at)).collect();
    chosen.extend(turn(&audits, round, AUDITS_MAX - 1));
    chosen
}

/// The partitions to compare with a partner, and the outcome.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Topics {
    /// Partitions whose vectors are compared.
    pub compare: Vec<PartitionId>,
    /// The requester's fingerprint of each vector, and whether it is synced.
    pub looked: Vec<(u64, bool)>,
    /// Partitions whose vectors are equal.
    pub agreed: Vec<PartitionId>,
    /// Partitions to pull.
    pub pull: Vec<PartitionId>,
}

impl Topics {
    /// Takes the partitions shared with a partner, and the requester's fingerprints of them.
    pub fn new(shared: &[PartitionId], looked: Vec<(u64, bool)>) -> Self {
        Self {
            compare: shared.to_vec(),
            looked,
            ..Self::default()
        }
    }

    /// One fingerprint of all vectors that are compared.
    pub fn fingerprint(&self) -> u128 {
        sum_of_fingerprints(
            &self.compare,
            &self.looked.iter().map(|&(print, _)| print).collect::<Vec<_>>(),
        )
    }

    /// The requester's fingerprints of these partitions.
    pub fn prints(&self, partitions: &[PartitionId]) -> Vec<u64> {
        let looked = self
            .compare
            .iter()
            .zip(&self.looked)
            .filter(|(id, _)| partitions.contains(id));
        looked.map(|(_, &(print, _))| print).collect()
    }

    /// Records that the partner's vectors are equal, and that it is synced in all of them.
    pub fn agree(&mut self) {
        self.agreed = self.compare.clone();
    }

    /// Compares the partner's fingerprints. A partition is pulled if they differ, or if neither node is synced in it.
    pub fn differ(&mut self, theirs: &[(u64, bool)]) {
        for (&id, (&(mine, is_synced), &(other, is_other_synced))) in
            self.compare.iter().zip(self.looked.iter().zip(theirs))
        {
            let is_agreed = mine == other && (is_synced || is_other_synced);
            if is_agreed {
                self.agreed.push(id)
            } else {
                self.pull.push(id)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Need::{Nothing, Unseen, Unsynced};

    #[test]
    fn every_partner_is_contacted_in_turn() {
        let asked: Vec<_> = (0..6).flat_map(|round| partners(round, &[Nothing; 3])).collect();
        assert_eq!(asked, [0, 1, 2, 0, 1, 2]);
        assert_eq!(partners(5, &[]), [0_usize; 0]);
        let asked: Vec<_> = (0..8)
            .flat_map(|round| partners(round, &[Unseen, Nothing, Nothing, Unseen]))
            .collect();
        assert!([0, 1, 2, 3].iter().all(|partner| asked.contains(partner)), "{asked:?}");
    }

    #[test]
    fn unsynced_node_contacts_many_partners_and_prefers_those_it_needs() {
        assert_eq!(partners(0, &[Nothing, Unsynced, Unseen, Unsynced]), [0, 1, 3]);
        let mut asked: Vec<_> = (0..6).flat_map(|round| partners(round, &[Unsynced; 40])).collect();
        asked.sort_unstable();
        asked.dedup();
        assert_eq!(asked.len(), 40);
        assert_eq!(partners(4, &[Nothing, Unseen, Nothing]), [1]);
    }

    #[test]
    fn audits_with_many_partners_finish_within_a_few_rounds() {
        let mut asked: Vec<_> = (0..12).flat_map(|round| partners(round, &[Need::Audit; 80])).collect();
        asked.sort_unstable();
        asked.dedup();
        assert_eq!(asked.len(), 80);
        assert_eq!(partners(1, &[Nothing, Need::Audit, Nothing]), [1]);
        assert_eq!(partners(0, &[Nothing, Need::Audit, Need::Audit]), [0, 1, 2]);
    }

    #[test]
    fn equal_partitions_are_agreed_and_different_ones_are_pulled() {
        let mut topics = Topics::new(&[1, 2, 3, 4], vec![(7, true), (5, false), (8, true), (9, false)]);
        topics.differ(&[(7, true), (5, true), (6, true), (9, false)]);
        assert_eq!((topics.agreed, topics.pull), (vec![1, 2], vec![3, 4]));
    }
}
