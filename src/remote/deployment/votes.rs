//! Counts the Sentinels' answers. The primary is the one that most of them name now.
//!
//! Epochs cannot decide: they return to 0 when Sentinels are set up anew, and an outdated Sentinel may have the
//! highest. They only break ties. Without a majority, the client follows the Sentinels that answer, but never to a
//! claim that it has seen outvoted or replaced. So a partitioned Sentinel cannot send it back to an old primary.

use std::cmp::Reverse;
use std::sync::Arc;

use dcc_model::ids::NodeId;

/// An outvoted claim counts again when the primary is down and no Sentinel has named it for this long. After a
/// failover, Sentinels take about this long to turn the old primary into a replica.
const OUTVOTED_US: u64 = 10_000_000;

/// How many outvoted claims are remembered.
const OUTVOTED_MAX: usize = 16;

/// A primary that Sentinels name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct NamedPrimary {
    pub(super) address: Arc<str>,
    /// The highest epoch that one of them has for it.
    pub(super) config_epoch: u64,
    /// None of them can reach it.
    pub(super) is_down: bool,
    pub(super) votes: usize,
}

/// What a named server says when the client asks for its role.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    Primary,
    Replica,
    Unreachable,
}

/// The primary that the client uses.
#[derive(Clone, Copy, Debug)]
pub(super) struct CurrentPrimary<'a> {
    pub(super) address: &'a Arc<str>,
    pub(super) is_live: bool,
}

/// The answers to one heartbeat.
#[derive(Clone, Debug)]
pub(super) struct Ballot {
    /// The strongest first.
    pub(super) claims: Vec<NamedPrimary>,
    /// How many Sentinels were asked.
    voters: usize,
}

impl Ballot {
    /// Counts one answer for each Sentinel: its claim, or `None` if it named no primary.
    pub(super) fn count<'a>(
        answers: impl Iterator<Item = Option<&'a NamedPrimary>>,
        current: CurrentPrimary<'_>,
    ) -> Self {
        let mut claims = Vec::<NamedPrimary>::new();
        let mut voters = 0;
        for answer in answers {
            voters += 1;
            let Some(answer) = answer else { continue };

            match claims.iter_mut().find(|claim| claim.address == answer.address) {
                Some(claim) => {
                    claim.votes += answer.votes;
                    claim.config_epoch = claim.config_epoch.max(answer.config_epoch);
                    claim.is_down &= answer.is_down;
                }
                None => claims.push(answer.clone()),
            }
        }

        let is_current = |claim: &NamedPrimary| claim.address == *current.address;
        claims.sort_by_key(|claim| {
            let is_in_use = is_current(claim) && current.is_live;
            Reverse((claim.votes, is_in_use, claim.config_epoch, is_current(claim)))
        });
        Self { claims, voters }
    }

    const fn has_majority(&self, claim: &NamedPrimary) -> bool {
        2 * claim.votes > self.voters
    }
}

/// What a client remembers of earlier ballots.
#[derive(Clone, Debug, Default)]
pub(super) struct Votes {
    /// When the last ballot that was counted began.
    pub(super) asked_us: u64,
    /// The epoch that the current primary was last named with, and when.
    named: Option<(u64, u64)>,
    /// Addresses and epochs that have lost against a majority, or were replaced. Oldest first.
    outvoted: Vec<(Arc<str>, u64)>,
    pub(super) redial: Redial,
}

/// The state of the connections to a service address.
#[derive(Clone, Debug, Default)]
pub(super) struct Redial {
    /// Connections that lead to the same Sentinel as another one.
    pub(super) duplicates: Vec<NodeId>,
    /// A digest of the last answers.
    pub(super) answers_digest: u64,
    /// When connections were last dialled again, and the pause until the next time.
    pub(super) at_us: u64,
    pub(super) pause_us: u64,
}

impl Votes {
    /// Whether no Sentinel has named a primary yet.
    pub(super) const fn is_first(&self) -> bool {
        self.named.is_none()
    }

    /// The claim to follow. `None` keeps the current primary.
    pub(super) fn elect<'b>(
        &self,
        ballot: &'b Ballot,
        current: CurrentPrimary<'_>,
        role: impl Fn(&NamedPrimary) -> Role,
        now_us: u64,
    ) -> Option<&'b NamedPrimary> {
        let strongest = ballot.claims.first()?;
        let is_gone = !current.is_live && self.named.is_none_or(|(_, at_us)| now_us > at_us + OUTVOTED_US);
        // While the majority's primary is down, a Sentinel that has missed its promotion names an older one.
        let is_older =
            |claim: &NamedPrimary| claim.votes < strongest.votes && claim.config_epoch < strongest.config_epoch;
        let may_win = |claim: &NamedPrimary| {
            let is_outvoted = self
                .outvoted
                .iter()
                .any(|(address, config_epoch)| *address == claim.address && *config_epoch == claim.config_epoch);
            ballot.has_majority(claim)
                || claim.address == *current.address
                || !is_older(claim) && (!is_outvoted || is_gone)
        };

        let is_usable = |claim: &NamedPrimary| match role(claim) {
            Role::Primary => true,
            Role::Replica => false,
            // Other clients write to it, so staying with the current one would give stale reads.
            Role::Unreachable => !claim.is_down,
        };

        // The majority has replaced the current primary, which has stale data even if its successor is down.
        let has_replaced = ballot.has_majority(strongest)
            && role(strongest) == Role::Unreachable
            && ballot
                .claims
                .iter()
                .any(|claim| claim.address == *current.address && is_older(claim));
        if has_replaced {
            return Some(strongest);
        }

        let winner = ballot.claims.iter().find(|claim| may_win(claim) && is_usable(claim));
        winner.or(self.is_first().then_some(strongest))
    }

    /// Records a ballot, after which the client uses the primary at `chosen`.
    pub(super) fn record(&mut self, ballot: &Ballot, before: &Arc<str>, chosen: &Arc<str>, now_us: u64) {
        let winner = ballot.claims.iter().find(|claim| claim.address == *chosen);
        let replaced = self
            .named
            .filter(|_| before != chosen)
            .map(|(config_epoch, _)| (Arc::clone(before), config_epoch));
        let has_won = winner.is_some_and(|winner| ballot.has_majority(winner) && !winner.is_down);
        let losers = ballot.claims.iter().filter(|claim| has_won && claim.address != *chosen);
        let losers = losers.map(|claim| (Arc::clone(&claim.address), claim.config_epoch));

        for claim in losers.chain(replaced) {
            self.outvoted.retain(|known| *known != claim);
            self.outvoted.push(claim);
        }
        self.outvoted.drain(..self.outvoted.len().saturating_sub(OUTVOTED_MAX));

        self.named = winner.map(|winner| (winner.config_epoch, now_us)).or(self.named);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The primary after each ballot. An answer is a server's letter and an epoch, or `-`. The server `x` is dead, and
    /// `r` is a replica.
    fn primaries(ballots: &[&str]) -> String {
        let mut votes = Votes::default();
        let mut primary = Arc::<str>::from("?");
        let mut after = |text: &&str| {
            let claim = |word: &str| {
                let (address, config_epoch) = word.split_at(1);
                Some(NamedPrimary {
                    address: address.into(),
                    config_epoch: config_epoch.parse().ok()?,
                    is_down: address == "x",
                    votes: 1,
                })
            };
            let answers: Vec<_> = text.split(' ').map(claim).collect();

            let current = CurrentPrimary {
                address: &primary,
                is_live: true,
            };
            let ballot = Ballot::count(answers.iter().map(Option::as_ref), current);
            let role = |claim: &NamedPrimary| match &*claim.address {
                "x" => Role::Unreachable,
                "r" => Role::Replica,
                _ => Role::Primary,
            };

            let elected = votes.elect(&ballot, current, role, 0);
            let chosen = Arc::clone(elected.map_or(&primary, |claim| &claim.address));
            votes.record(&ballot, &primary, &chosen, 0);
            primary = chosen;
            primary.to_string()
        };
        ballots.iter().map(&mut after).collect()
    }

    #[test]
    fn majority_wins_whatever_the_epochs_are() {
        assert_eq!(primaries(&["a5 a5 a5", "b0 a5 a5", "b0 b0 a5", "a0 a0 a0"]), "aaba");
        assert_eq!(primaries(&["b9 a0 a0"]), "a");
    }

    #[test]
    fn outvoted_sentinel_is_not_followed_when_the_others_are_silent() {
        assert_eq!(primaries(&["b9 a0 a0", "b9 a0 -", "b9 - -"]), "aaa");
        assert_eq!(primaries(&["a0 a0 a0", "- b1 b1", "a0 - -"]), "abb");
    }

    #[test]
    fn last_sentinel_is_followed_to_a_new_primary() {
        assert_eq!(primaries(&["a5 - -", "b0 - -"]), "ab");
    }

    #[test]
    fn dead_server_and_replica_lose_against_a_running_primary() {
        for ballot in ["x3 a0", "x0 x0 a0", "r0 r0 a1"] {
            assert_eq!(primaries(&[ballot]), "a", "{ballot}");
        }
        assert_eq!(primaries(&["x2 x2 a1"]), "x", "an older primary has stale data");
        assert_eq!(
            primaries(&["x2 a1 a1", "x2 x2 a1"]),
            "ax",
            "also if it is the current one"
        );
    }
}
