//! ```text
//!   a thread:             Store (store.rs)  ->  the fleet's verbs, to their end
//!   a task of a loop:     here              ->  the same, and it sleeps in between
//! ```
//! The verbs for tasks of event loops. Arguments have bytes of their own, because whoever gave them may be gone before the end.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use super::servers::Servers;
use super::write::How;
use crate::model::config::Quorum;
use crate::model::error::Error;
use crate::model::key::Key;
use crate::model::lifetime::{Lifetime, Ttl};
use crate::model::value::{Form, Value};
use crate::model::version::Timestamp;
use crate::model::write::{Only, Write};
use crate::store::{Outcome, Refused, Store, TRIES_MAX};
use crate::values::{Packed, ValueCodec};

/// A value that is to be put.
pub struct Put {
    /// Under which key.
    pub key: Vec<u8>,
    /// The value before it is packed, and how it is to be read.
    pub value: (Vec<u8>, Form),
    /// Its timestamp.
    pub timestamp: Timestamp,
    /// The clock gave the timestamp.
    pub by_clock: bool,
    /// How long it lives.
    pub lifetime: Lifetime,
    /// On which condition.
    pub only: Only,
}

/// How a write ended, and why it was refused, if it was, with the timestamp that was tried last.
pub type Written = (Outcome, Option<(Refused, Timestamp)>);

impl Put {
    fn packed(&self, codec: &ValueCodec, timestamp: Timestamp) -> Result<Packed<'_>, Error> {
        let value = Value::stored(&self.value.0, self.value.1);
        let put = Write::put_expiring(Key::new(&self.key)?, timestamp, value, self.lifetime);
        codec.pack(put.only(self.only).by_clock(self.by_clock))
    }
}

impl Servers {
    /// Packs all these and writes them, with one message a server. Nothing for those after one that could not be packed: they
    /// were not tried.
    pub async fn put_awaited(
        self: Arc<Self>,
        codec: Arc<ValueCodec>,
        puts: Vec<Put>,
        quorum: Option<Quorum>,
    ) -> Vec<Option<Result<Written, Error>>> {
        let (mut packed, mut failed) = (Vec::with_capacity(puts.len()), None);
        for put in &puts {
            match put.packed(&codec, put.timestamp) {
                Ok(one) => packed.push(one),
                Err(error) => {
                    failed = Some(error);
                    break;
                }
            }
        }
        let writes: Vec<_> = packed.iter().map(Packed::write).collect();
        let mut all = Vec::with_capacity(puts.len());
        for (put, outcome) in puts.iter().zip(self.write_all(&writes, quorum).await) {
            all.push(Some(match outcome {
                Ok(outcome) if !outcome.newest => self.insist(&codec, put, outcome, quorum).await,
                outcome => outcome.map(|outcome| (outcome, None)),
            }));
        }
        all.extend(failed.map(|error| Some(Err(error))));
        all.resize_with(puts.len(), || None);
        all
    }

    /// What became of a put that was refused: above a clock that is ahead it is made again.
    async fn insist(
        &self,
        codec: &ValueCodec,
        put: &Put,
        mut outcome: Outcome,
        quorum: Option<Quorum>,
    ) -> Result<Written, Error> {
        let (key, mut tried) = (Key::new(&put.key)?, put.timestamp);
        // A value is there, which a condition did not want.
        if put.only.is_condition() && outcome.was_live {
            return Ok((outcome, None));
        }
        for tries in 0.. {
            let refused = self.fleet.why_refused(key, tried, put.by_clock).await;
            if !put.by_clock || !matches!(refused, Refused::ByClockAhead(_)) || tries == TRIES_MAX {
                return Ok((outcome, Some((refused, tried))));
            }
            tried = self.now();
            let packed = put.packed(codec, tried)?;
            outcome = self.write_all(&[packed.write()], quorum).await.pop().unwrap_or(Err(Error::Closed))?;
            if outcome.newest {
                break;
            }
        }
        Ok((outcome, None))
    }

    /// Removes what is not newer than this timestamp, or without one what is there.
    ///
    /// # Errors
    /// Those of [`Store::write`].
    pub async fn remove_awaited(
        self: Arc<Self>,
        key: Vec<u8>,
        timestamp: Option<Timestamp>,
        quorum: Option<Quorum>,
    ) -> Result<Written, Error> {
        let (key, tried) = (Key::new(&key)?, timestamp.unwrap_or_else(|| self.now()));
        let write = Write::remove(key, tried);
        let ended = match timestamp {
            Some(_) => self.fleet.write(write, &How { quorum, ..How::default() }).await,
            None => self.fleet.remove_by_clock(key, quorum).await,
        };
        let outcome = self.wrote(&write, ended)?;
        if outcome.newest {
            return Ok((outcome, None));
        }
        Ok((outcome, Some((self.fleet.why_refused(key, tried, timestamp.is_none()).await, tried))))
    }

    /// Removes a key, if it is as it was seen.
    ///
    /// # Errors
    /// Those of [`Store::write`].
    pub async fn remove_seen_awaited(
        self: Arc<Self>,
        key: Vec<u8>,
        (by_clock, stamp): (bool, Timestamp),
        only: Only,
        quorum: Option<Quorum>,
    ) -> Result<Outcome, Error> {
        let remove = Write::remove(Key::new(&key)?, stamp).only(only).by_clock(by_clock);
        self.write_all(&[remove], quorum).await.pop().unwrap_or(Err(Error::Closed))
    }

    /// See [`Fleet::lease_fill`](super::Fleet::lease_fill).
    ///
    /// # Errors
    /// [`Error::Closed`].
    pub async fn lease_fill_awaited(
        self: Arc<Self>,
        key: Vec<u8>,
        holder: u64,
        ms: u64,
    ) -> Result<(bool, Option<Option<Duration>>), Error> {
        self.fleet.lease_fill(Key::new(&key)?, holder, ms).await
    }

    /// Removes all these side by side, each as [`Servers::remove_awaited`] does.
    pub async fn remove_all_awaited(
        self: Arc<Self>,
        keys: Vec<Vec<u8>>,
        timestamp: Option<Timestamp>,
        quorum: Option<Quorum>,
    ) -> Vec<Result<Written, Error>> {
        let remove = |key| Box::pin(Arc::clone(&self).remove_awaited(key, timestamp, quorum));
        let (mut left, mut all) = (Vec::from_iter(keys.into_iter().map(remove).map(Some)), Vec::new());
        all.resize_with(left.len(), || Err(Error::Closed));
        poll_fn(|task| {
            for (at, one) in left.iter_mut().enumerate() {
                if let Some(Poll::Ready(ended)) = one.as_mut().map(|one| one.as_mut().poll(task)) {
                    (all[at], *one) = (ended, None);
                }
            }
            if left.iter().all(Option::is_none) { Poll::Ready(()) } else { Poll::Pending }
        })
        .await;
        all
    }

    /// Gives the value of a key another lifetime.
    ///
    /// # Errors
    /// Those of [`Store::touch`].
    pub async fn touch_awaited(self: Arc<Self>, key: Vec<u8>, ttl: Ttl) -> Result<bool, Error> {
        self.renew(Key::new(&key)?, ttl).await
    }

    /// How long the value of a key goes on living.
    ///
    /// # Errors
    /// Those of [`Store::time_left`].
    pub async fn left_awaited(self: Arc<Self>, key: Vec<u8>) -> Result<Option<Option<Duration>>, Error> {
        self.left(Key::new(&key)?).await
    }
}
