//! The kinds of writes, and the table of what each does. The client and both backends read it.
//!
//! Invariant: the caller names the kind. No reader infers it from a write's other options.

/// Why a write is made.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum WriteKind {
    /// A put, or a remove whose timestamp the client has chosen. It may have a condition.
    #[default]
    Plain,
    /// A remove with the user's timestamp.
    DatedRemove,
    /// A remove of the key's current value. In a fleet, that is the value on the decider.
    Delete,
    /// A `Delete` that no put with a user's timestamp has to lose to, such as that of a memoized result.
    ShortDelete,
    /// A `ShortDelete` that follows its delete record, in a cache that tracks no transactions. It needs no script.
    FrameworkDelete,
    /// A computed result, which is stored only if its key is unchanged.
    Fill,
    /// A remove that the journal retries or replays.
    RepeatedRemove,
    /// A value that is written again: with a new TTL, or by the journal.
    Rewrite,
    /// A record from a snapshot.
    Restore,
    /// A record that one replica has changed, for the others.
    Copy,
    /// An addition to a counter, or its sum for the other replicas.
    Increment,
    /// A delete record, or the remove of a result that is already invalid. It has `Condition::Copy`, and may share a
    /// batch with another kind.
    Bookkeeping,
}

/// When a write enters the invalidation journal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Journaled {
    /// It is retried if it fails, and replayed if a server loses it.
    Always,
    /// Only if it has replaced a value, and without its own.
    IfReplacing,
    Never,
}

/// Which tombstone a remove leaves. [`tombstones`](super::tombstones) has their TTLs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Tombstone {
    /// Short in a framework's cache, and otherwise long.
    Usual,
    Short,
    /// Only for the writes that are under way, because a delete record stands for it.
    Recorded,
    /// For `remember_removes`, without a budget.
    Configured,
    /// Without a budget, because it adds no key.
    Internal,
}

/// One row of the table.
#[derive(Clone, Copy, Debug)]
pub(crate) struct WriteRules {
    pub(crate) journaled: Journaled,
    pub(crate) tombstone: Tombstone,
    flags: u8,
}

const INVALIDATES: u8 = 1;
const MAY_STAND_IN: u8 = 1 << 1;
const REMOVES_CURRENT: u8 = 1 << 2;
const FOLLOWS_READ: u8 = 1 << 3;
const IS_REPEAT: u8 = 1 << 4;
const SETS_TTL: u8 = 1 << 5;

impl WriteKind {
    /// What a write of this kind does.
    #[inline]
    #[rustfmt::skip]
    pub(crate) const fn rules(self) -> WriteRules {
        use Journaled::{Always, IfReplacing, Never};
        use Tombstone::{Configured, Internal, Recorded, Short, Usual};

        const fn row(journaled: Journaled, tombstone: Tombstone, flags: u8) -> WriteRules {
            WriteRules { journaled, tombstone, flags }
        }

        match self {
            Self::Plain           => row(Always,      Usual,      SETS_TTL | INVALIDATES | MAY_STAND_IN),
            Self::DatedRemove     => row(Always,      Configured, SETS_TTL | INVALIDATES | MAY_STAND_IN),
            Self::Delete          => row(Always,      Usual,      SETS_TTL | INVALIDATES | REMOVES_CURRENT | MAY_STAND_IN),
            Self::ShortDelete     => row(Always,      Short,      SETS_TTL | INVALIDATES | REMOVES_CURRENT),
            Self::FrameworkDelete => row(Always,      Recorded,   SETS_TTL | INVALIDATES | REMOVES_CURRENT),
            Self::Fill            => row(IfReplacing, Usual,      SETS_TTL | FOLLOWS_READ),
            Self::RepeatedRemove  => row(Never,       Usual,      SETS_TTL | INVALIDATES),
            Self::Rewrite         => row(Never,       Usual,      SETS_TTL | IS_REPEAT | FOLLOWS_READ),
            Self::Bookkeeping     => row(Never,       Internal,   SETS_TTL | IS_REPEAT),
            Self::Restore         => row(Never,       Configured, IS_REPEAT | INVALIDATES),
            Self::Copy            => row(Never,       Configured, IS_REPEAT | FOLLOWS_READ),
            Self::Increment       => row(Never,       Configured, IS_REPEAT | FOLLOWS_READ | INVALIDATES),
        }
    }
}

impl WriteRules {
    /// Whether it invalidates the results that have used its key.
    pub(crate) const fn invalidates(self) -> bool {
        self.flags & INVALIDATES != 0
    }

    /// Whether a fleet's stand-in may take it.
    pub(crate) const fn may_stand_in(self) -> bool {
        self.flags & MAY_STAND_IN != 0
    }

    /// Whether it removes even a record with a later timestamp.
    pub(crate) const fn removes_current(self) -> bool {
        self.flags & REMOVES_CURRENT != 0
    }

    /// Whether it rests on an earlier read, so that a clear since then cancels it.
    pub(crate) const fn follows_read(self) -> bool {
        self.flags & FOLLOWS_READ != 0
    }

    /// Whether it stands for an earlier write. Its timestamp may then be from before a clear.
    pub(crate) const fn is_repeat(self) -> bool {
        self.flags & IS_REPEAT != 0
    }

    /// Whether it wins over a record that differs only in its TTL.
    pub(crate) const fn sets_ttl(self) -> bool {
        self.flags & SETS_TTL != 0
    }
}
