//! Decides whether one server's record of a key counts, and whether it may be deleted (rule 13). Repair and the undo of a
//! decision both ask here.
//!
//! The highest version that is left need not be the key's last write. A is down while X deletes a key, and the
//! tombstone on B expires: A's old value is now the only record. Or A, a former decider, holds a sum that B and C have
//! refused. Copying either record would undo an acknowledged write.
//!
//! Invariant: a record may be deleted only on evidence that a later write has replaced it, or that it was never
//! acknowledged. Without that evidence it stays, even if it does not count.

use crate::protocol::member::State;
use crate::protocol::record::{EXPIRED_GRACE_MIN_MS, Header};

/// What is to become of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Standing {
    /// It counts, and is copied if it is the newest.
    Current,
    /// Its writer may be about to deliver it, or to take it back. It stays, and is not copied yet.
    InFlight,
    /// It may be the last current copy, but nothing confirms it. It stays, and is not copied.
    Unconfirmed,
    /// It does not count, and may be deleted.
    Leftover,
    /// A later write may have been stored, and have expired or been evicted since. If that holds for all copies of this
    /// record, it may be deleted with all older versions.
    Superseded,
}

/// A server's role for a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Place {
    /// An owner on the present ring, which stays in the fleet.
    Owner,
    /// An owner on the present ring, which is leaving the fleet.
    Leaver,
    /// A receiver, a stand-in or a former owner.
    Outsider,
}

/// What the caller knows about the write of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    /// Nothing.
    Unknown,
    /// A write of the key with this header was made, as a hint shows.
    Known(Header),
    /// It is the caller's own decision, and the present decider lacks it.
    Refused {
        /// Its value was derived from the one that it has replaced, as by an increment or a swap.
        is_update: bool,
        /// The record that it has replaced, if there was one and that is known.
        replaced: Option<Header>,
    },
}

/// How long a record has been there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Age {
    /// See [`is_recent`].
    Recent,
    /// Not recent, by the times in its header.
    Settled,
    /// The caller has waited, and found it unchanged.
    Watched,
}

/// A record, and the server that holds it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Holding {
    pub(crate) header: Header,
    pub(crate) origin: Origin,
    pub(crate) age: Age,
    /// The tombstone of a later delete may have expired.
    pub(crate) outlasts_tombstones: bool,
    pub(crate) place: Place,
    pub(crate) state: State,
    /// The server may hold records whose tombstones have expired.
    pub(crate) is_stale: bool,
    /// False only if all other servers have confirmed that it has missed no write of this key.
    pub(crate) may_have_missed: bool,
    /// A stand-in may have dropped a later write, together with its hint.
    pub(crate) may_be_forgotten: bool,
}

/// Another owner of the key on the present ring.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Witness {
    /// `Down` if it has not answered.
    pub(crate) state: State,
    pub(crate) held: Option<Header>,
    /// See [`is_recent`].
    pub(crate) holds_recent: bool,
    pub(crate) is_decider: bool,
    /// The record's server has a hint which says that this owner has missed the record.
    pub(crate) is_hinted: bool,
    /// It may have lost records or hints.
    pub(crate) is_stale: bool,
    /// It may have evicted a tombstone.
    pub(crate) is_evicting: bool,
}

/// When a record was last changed. The write time alone can be too early: a sum keeps that of the value that it
/// replaces, and a result has the time at which its fill began.
pub(super) fn changed_ms(header: Header) -> u64 {
    header.written_ms.max(header.clock_us().unwrap_or(0) / 1000)
}

/// Whether a record is from the last second. It may still be on its way to other owners, and no later write has expired.
pub(crate) fn is_recent(header: Header, now_ms: u64) -> bool {
    // A caller's timestamp can be far in the future, and `changed_ms` with it. So check the write time too.
    let is_near = |at_ms: u64| at_ms.abs_diff(now_ms) < EXPIRED_GRACE_MIN_MS;
    is_near(changed_ms(header)) || is_near(header.written_ms)
}

impl Witness {
    fn has(&self, header: Header) -> bool {
        self.held.is_some_and(|held| held.version >= header.version)
    }

    /// Whether it holds a lower version than this record.
    fn is_below(&self, header: Header) -> bool {
        self.held.is_some_and(|held| held.version < header.version)
    }

    /// Whether its lower version shows that it has never had this record, which would have replaced that version. A
    /// server that evicts may have had the record, evicted it, and then taken the lower version. So there, the lower
    /// version must also have been written first.
    fn has_never_had(&self, header: Header) -> bool {
        let is_dated_by_clock = self.held.is_some_and(|held| held.clock_us().is_some());
        self.precedes(header) || self.is_below(header) && is_dated_by_clock && !self.is_evicting
    }

    /// Whether it holds a record from before this one.
    fn precedes(&self, header: Header) -> bool {
        self.held
            .is_some_and(|held| held.version < header.version && changed_ms(held) <= changed_ms(header))
    }

    /// Whether it is sure to have received every acknowledged write that the record's server has.
    fn is_informed(&self) -> bool {
        self.state == State::Live && !self.is_hinted
    }
}

/// What is to become of a record, given the key's other owners.
pub(crate) fn standing(holding: &Holding, witnesses: &[Witness]) -> Standing {
    let Holding { header, age, place, .. } = *holding;
    let any = |test: &dyn Fn(&Witness) -> bool| witnesses.iter().any(test);
    let is_value = !header.is_remove();

    // The record's server has missed no write of the key. Its value is then current, even if the others have evicted
    // it.
    let is_intact =
        holding.state > State::Cold && !holding.may_have_missed && !any(&|other| other.state <= State::Cold);

    let is_known = match holding.origin {
        Origin::Unknown => false,
        Origin::Known(known) => known.version >= header.version,
        Origin::Refused { is_update, replaced } => {
            let is_replaceable = |other: &Witness| other.held.is_some() || !is_update || !is_intact;
            // Client X undoes its sum on A. The new decider B has restarted, and may lack writes. But if B still has
            // the value from which X computed that sum, the undo loses nothing but the sum.
            let has_replaced = |other: &Witness| match replaced {
                Some(replaced) => other.held.is_some_and(|held| held.version == replaced.version),
                None => !is_update,
            };
            let may_go = any(&|other| match other.state {
                _ if other.is_hinted => false,
                State::Down | State::Unheard => false,
                State::Cold => has_replaced(other),
                _ => is_replaceable(other),
            });
            return if may_go {
                Standing::Leftover
            } else {
                Standing::Unconfirmed
            };
        }
    };

    let is_on_live_owner = place != Place::Outsider && holding.state == State::Live
        || any(&|other| other.state == State::Live && other.has(header));

    // Only lagging A has the value, and no hint says that live B has missed it. So B has had it, and has evicted it or
    // a later write: copying it could undo that write. An older tombstone on B counts as no record, because repair and
    // replays store those where a key has none.
    let is_dropped = is_value
        && !is_on_live_owner
        && any(&|other| other.is_informed() && other.held.is_none_or(|held| held.is_remove()));
    // A server that is no owner has a record, and nothing shows that an owner has missed it. A hint would show that,
    // and so would an owner's earlier record, even if the hint was evicted.
    let is_stray =
        place == Place::Outsider && !any(&|other| other.has(header) || other.is_hinted || other.precedes(header));

    match (is_dropped || is_stray, age) {
        (false, _) => {}
        (true, Age::Recent) if place == Place::Owner => {}
        (true, Age::Recent) => return Standing::InFlight,
        (true, _) if is_intact && place != Place::Outsider => return Standing::Unconfirmed,
        (true, _) => return Standing::Leftover,
    }

    // A misses the increments from 5 to 9, or restarts from a snapshot with 5. X increments on A alone, and dies. Its 6
    // has the highest version, but must not replace the acknowledged 9 on live B.
    let is_rival = !is_known
        && !is_on_live_owner
        && (place != Place::Outsider && holding.state <= State::Behind && holding.may_have_missed)
        && any(&|other| other.is_informed() && other.has_never_had(header));

    // The decider may be about to refuse it, or may just have granted a rival's call.
    let is_open = |other: &Witness| other.is_below(header) && (age == Age::Recent || other.holds_recent);
    let is_undecided = !is_known && any(&|other| other.is_decider && other.is_informed() && is_open(other));

    if is_rival && age == Age::Watched {
        return Standing::Leftover;
    }
    if is_rival || is_undecided {
        return Standing::InFlight;
    }

    // A was away for long, and has a value that B lacks. B has lost no data, so the key may have been deleted, and B's
    // tombstone may have expired or been evicted.
    let lacks_tombstone = |other: &Witness| {
        let may_have_dropped = holding.outlasts_tombstones || other.is_evicting;
        other.state > State::Down && other.held.is_none() && !other.is_stale && may_have_dropped
    };
    let is_outlived = holding.is_stale && !(is_intact && place != Place::Outsider) && any(&lacks_tombstone);

    if is_value && holding.origin == Origin::Unknown && (is_outlived || holding.may_be_forgotten) {
        Standing::Superseded
    } else {
        Standing::Current
    }
}

#[cfg(test)]
mod tests;
