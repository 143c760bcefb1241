//! How many replicas of a fleet a write needs, if its call names no quorum.

use dcc_model::config::Quorum;

/// A client's write quorum, or the default that follows the fleet's replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WritePolicy {
    /// The caller has chosen this quorum for all writes.
    Chosen(Quorum),
    /// The default for `local://`, whose servers no partition can divide. Only decisions need a majority.
    OneHost,
    /// The default elsewhere. With three or more replicas all writes need a majority, and otherwise only decisions.
    Network,
}

impl WritePolicy {
    /// The quorum of a plain write to this many replicas.
    pub(crate) const fn quorum(self, replicas: u8) -> Quorum {
        match self {
            Self::Chosen(quorum) => quorum,
            Self::Network if replicas > 2 => Quorum::Majority,
            Self::Network | Self::OneHost => Quorum::One,
        }
    }

    /// Whether a write can fail because some replicas answer late. [`Quorum::All`] leaves the silent ones out.
    pub(crate) const fn may_need_several(self) -> bool {
        !matches!(self, Self::Chosen(Quorum::One | Quorum::All | Quorum::Count(..2)))
    }
}
