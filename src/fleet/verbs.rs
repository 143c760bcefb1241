//! ```text
//!   one key     read, write, touch, header (time left), remove by the clock, explain
//!   all keys    keys, clear, sync
//! ```
//! The verbs of a cache over servers that are made of [`Fleet::read_many`] and [`Fleet::write_many`].

use std::borrow::Cow;
use std::collections::HashSet;
use std::time::Duration;

use super::Fleet;
use super::ask::{AHEAD_MAX_MS, Answer, Ask, Carrier};
use super::document::Part;
use super::read::Found;
use super::record::{Header, Record};
use super::repair::Repaired;
use super::round::Round;
use super::view::{State, View};
use super::walk::Walk;
use super::write::{How, Outcome};
use crate::model::config::Quorum;
use crate::model::error::Error;
use crate::model::hash::KeyPrint;
use crate::model::hybrid_clock;
use crate::model::ids::NodeId;
use crate::model::key::Key;
use crate::model::lifetime::Lifetime;
use crate::model::value::Value;
use crate::model::version::{Timestamp, Version};
use crate::model::write::Write;
use crate::store::Refused;

/// A repair that something came between begins again, so many times.
const CHANGES_MAX: u32 = 4;

/// What one owner has of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Copy {
    /// Which server.
    pub server: NodeId,
    /// What its word is worth.
    pub state: State,
    /// What it has; nothing in it when it has nothing, and nothing at all when it did not say.
    pub held: Option<Option<Header>>,
}

impl<C: Carrier> Fleet<C> {
    /// Reads a key.
    ///
    /// # Errors
    /// Those of [`Fleet::read_many`].
    pub async fn read(&self, key: Key<'_>) -> Result<Found, Error> {
        only(self.read_many(&[key]).await?)
    }

    /// The header of what a read would find.
    ///
    /// # Errors
    /// Those of [`Fleet::read_many`].
    pub async fn header(&self, key: Key<'_>) -> Result<Option<Header>, Error> {
        Ok(match only(self.read_all(&[key], true, None).await?)? {
            Found::Value(record) => Some(record.header),
            Found::Nothing(_) => None,
        })
    }

    /// Writes a key.
    ///
    /// # Errors
    /// Those of [`Fleet::write_many`].
    pub async fn write(&self, write: Write<'_>, how: &How) -> Result<Outcome, Error> {
        only(self.write_many(&[write], how).await?)
    }

    /// A timestamp that is newer than what this process has seen.
    pub fn stamp(&self) -> Timestamp {
        self.clock.stamp(self.carrier.now_us())
    }

    /// Gives a value another lifetime from now on. Whether there was one.
    ///
    /// # Errors
    /// Those of [`Fleet::read_many`] and [`Fleet::write_many`].
    pub async fn touch(&self, key: Key<'_>, lifetime: Lifetime) -> Result<bool, Error> {
        let Some(header) = self.header(key).await? else { return Ok(false) };
        self.touch_held(key, header, lifetime).await
    }

    /// The same of a key that was found with this header.
    pub(super) async fn touch_held(&self, key: Key<'_>, header: Header, lifetime: Lifetime) -> Result<bool, Error> {
        if self.renew(key, header, lifetime).await {
            return Ok(true);
        }
        // Not all owners are there, or have the same: then it is one write among others.
        let Found::Value(Record { header, value }) = self.read(key).await? else { return Ok(false) };
        let Some(lifetime) = lifetime.after(header.version.lifetime) else { return Ok(false) };
        let version = header.version.with_expiry(lifetime);
        let write = Write::new(key, version, Some(Value::stored(&value, header.form)));
        // A newer one that came in between stays, and what was cleared in between stays away.
        let how = How { since_ms: Some(header.written_ms), ..How::default() };
        Ok(self.write(write, &how).await?.newest)
    }

    /// Gives a value another lifetime where it lies, and sends it nowhere. Whether all owners had it, and have done so.
    async fn renew(&self, key: Key<'_>, held: Header, lifetime: Lifetime) -> bool {
        let Some(lifetime) = lifetime.after(held.version.lifetime) else { return false };
        let (view, mut round, now_ms) = (self.view(), Round::default(), self.now_ms());
        let header = Header { version: held.version.with_expiry(lifetime), ..held };
        let keep_ms = header.keep_ms(now_ms, view.document.remember_ms);
        if view.owners(key.hash()).any(|server| view.state(server) != State::Live) || keep_ms == Some(0) {
            return false;
        }
        for server in view.owners(key.hash()) {
            round.ask(server, 0, Ask::Renew { key: Cow::Borrowed(key.bytes()), held, header, keep_ms });
        }
        let told = self.carry(round).await;
        self.near().inspect(|near| near.forget(key));
        told.iter().all(|told| matches!(told.answer, Some(Answer::Renewed(true))))
    }

    /// Removes what is there. The remove has the clock's timestamp, or that of the entry if it is no right clock's: a number of
    /// the user's own, whose next version is to be newer, or one that is far ahead.
    ///
    /// # Errors
    /// Those of [`Fleet::write_many`].
    pub async fn remove_by_clock(&self, key: Key<'_>, quorum: Option<Quorum>) -> Result<Outcome, Error> {
        let own = self.newest_timestamp(key).await.filter(|&timestamp| !self.follows(timestamp));
        // It is above all that was there, and not made again: what is newer may have been written because the key was gone.
        let how = How { quorum, ..How::default() };
        self.write(Write::remove(key, own.unwrap_or_else(|| self.stamp())).by_clock(own.is_none()), &how).await
    }

    /// The newest timestamp that an owner of a key knows, also that of a tombstone.
    pub async fn newest_timestamp(&self, key: Key<'_>) -> Option<Timestamp> {
        self.newest_version(key).await.map(|version| version.timestamp)
    }

    async fn newest_version(&self, key: Key<'_>) -> Option<Version> {
        let copies = self.explain(key).await.ok()?;
        copies.iter().filter_map(|copy| copy.held.flatten()).map(|held| held.version).max()
    }

    /// Why a write with this timestamp, which the clock gave or the user did, was refused.
    pub async fn why_refused(&self, key: Key<'_>, tried: Timestamp, by_clock: bool) -> Refused {
        let cleared = self.view().cleared.map(|cleared| cleared.version.timestamp);
        if by_clock && let Some(cleared) = cleared.filter(|&cleared| cleared >= tried && !self.is_ahead(cleared)) {
            // This process's clock has gone on from it.
            return Refused::ByClockAhead(Duration::from_micros(cleared.get() - tried.get()));
        }
        if by_clock && self.is_ahead(tried) {
            // It was this process's own, before the servers set it.
            return Refused::ByClockAhead(Duration::ZERO);
        }
        let Some(known) = self.newest_version(key).await else { return Refused::Older };
        let [is_tried, is_known] = [tried, known.timestamp].map(hybrid_clock::is_of_clock);
        match [is_tried || by_clock, is_known] {
            [true, true] if by_clock && known.timestamp >= tried => {
                let ahead = Duration::from_micros(known.timestamp.get().saturating_sub(self.time_us()));
                // What is too far ahead for a right clock is not followed.
                let is_followed = self.follows(known.timestamp);
                if is_followed { Refused::ByClockAhead(ahead) } else { Refused::ByLater(known, ahead) }
            }
            [true, false] if known.timestamp > tried => Refused::ByOtherUnit(known),
            [false, true] if known.timestamp > tried => Refused::ByClock(known),
            _ => Refused::Older,
        }
    }

    /// Whether a timestamp is further ahead of the fleet's time than that of a right clock can be.
    pub(super) fn is_ahead(&self, timestamp: Timestamp) -> bool {
        timestamp.get() > self.time_us() + AHEAD_MAX_MS * 1000
    }

    /// What each owner of a key has.
    ///
    /// # Errors
    /// [`Error::Closed`].
    pub async fn explain(&self, key: Key<'_>) -> Result<Vec<Copy>, Error> {
        self.begin().await?;
        let (view, mut round) = (self.view(), Round::default());
        for server in view.owners(key.hash()).filter(|&server| view.state(server) > State::Down) {
            round.ask(server, 0, Ask::Head(Cow::Borrowed(key.bytes())));
        }
        let told = self.carry(round).await;
        let held = |server| {
            told.iter().find(|told| told.from == server).and_then(|told| match told.answer {
                Some(Answer::Head(held)) => Some(held),
                _ => None,
            })
        };
        let owners = view.owners(key.hash());
        Ok(owners.map(|server| Copy { server, state: view.state(server), held: held(server) }).collect())
    }

    /// Lends the keys that have a value, and their headers, some at a time. One that comes or goes meanwhile may be there or
    /// not.
    ///
    /// # Errors
    /// [`Error::Closed`], what `each` says, and [`Error::Server`] when some keys may be on none of the servers that answer.
    pub async fn keys(
        &self,
        mut each: impl AsyncFnMut(&[(Key<'_>, Header)]) -> Result<(), Error>,
    ) -> Result<(), Error> {
        self.begin().await?;
        let (mut walk, mut seen) = (Walk::new(&self.view()), HashSet::new());
        while let Some((_, names)) = self.walk_on(&mut walk).await {
            let is_new = |name: &&Vec<u8>| seen.insert(KeyPrint::of(name));
            let keys: Vec<_> = names.iter().filter(is_new).filter_map(|name| Key::new(name).ok()).collect();
            let found = self.read_all(&keys, true, None).await?;
            let live = keys.into_iter().zip(found).filter_map(|(key, found)| match found {
                Ok(Found::Value(record)) => Some((key, record.header)),
                _ => None,
            });
            each(&live.collect::<Vec<_>>()).await?;
        }
        self.view().check_whole(walk.walked, "it does not answer, and may have keys that no other server has")
    }

    /// Has everything that was written until now be gone, by one message to each server. One that is down hears of it from any
    /// process that knows.
    ///
    /// # Errors
    /// [`Error::Closed`], and [`Error::NoLiveNode`] when no server took it: then nothing is gone. [`Error::Quorum`]
    /// when only servers that leave took it: others may not ask those any more.
    pub async fn clear(&self) -> Result<(), Error> {
        self.begin().await?;
        for _ in 0..CHANGES_MAX {
            let (view, mut round) = (self.view(), Round::default());
            // Whose clock is ahead by less than this has written before the clear what it wrote before.
            let written_ms = self.time_us() / 1000 + AHEAD_MAX_MS;
            let written_ms = written_ms.max(self.now_ms()).max(view.cleared.map_or(0, |known| known.written_ms + 1));
            let clear = Header::clear(self.stamp(), written_ms);
            for standing in view.standings().iter().filter(|standing| standing.state > State::Down) {
                round.ask(standing.seat.id, 0, Ask::Clear(clear));
            }
            let told = self.carry(round).await;
            let stays = |id| view.document.members.iter().any(|of| of.seat.id == id && of.part != Part::Leaves);
            let is_kept = told.iter().any(|told| matches!(told.answer, Some(Answer::Cleared(_))) && stays(told.from));
            let known = told.into_iter().filter_map(|told| match told.answer {
                Some(Answer::Cleared(known)) => Some(known),
                _ => None,
            });
            let Some(last) = known.max_by_key(|known| known.written_ms) else { return Err(Error::NoLiveNode) };
            self.was_cleared(last);
            if !is_kept {
                return Err(Error::Quorum { required: 1, reached: 0 });
            }
            // Another clear was made at this moment, and something may have been written since.
            if last == clear {
                return Ok(());
            }
        }
        Ok(())
    }

    /// Somebody tells of this clear.
    pub(super) fn was_cleared(&self, cleared: Header) {
        let before = self.view().cleared;
        self.view.rcu(|view| {
            let mut view = View::clone(view);
            view.was_cleared(cleared);
            view
        });
        self.after_clear(before);
    }

    /// Has all servers that are up agree now.
    ///
    /// # Errors
    /// [`Error::Closed`].
    pub async fn sync(&self) -> Result<Repaired, Error> {
        self.begin().await?;
        for _ in 1..CHANGES_MAX {
            self.beat().await;
            let rank = self.view().document.rank();
            let repaired = self.repair(true).await;
            // Another process that repairs at the same time may have taken the ticket by which a server is known to be whole.
            let is_whole = self.view().standings().iter().all(|standing| standing.state != State::Cold);
            if repaired.complete && is_whole || !repaired.complete && self.view().document.rank() == rank {
                return Ok(repaired);
            }
        }
        Ok(self.repair(true).await)
    }
}

/// The answer to the only question.
fn only<T>(mut answers: Vec<Result<T, Error>>) -> Result<T, Error> {
    answers.pop().unwrap_or(Err(Error::Closed))
}
