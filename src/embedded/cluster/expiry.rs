//! TTLs and expiry: `touch`, `remaining_ttl`, and how nodes learn the time.
//! ```text
//!   put, ttl  ->  an expiry time  ->  part of the version
//!   touch     ->  read the value  ->  write it again, with another TTL
//!   a round   ->  each node frees its expired entries
//! ```
//! Nodes read no clock: they receive the time with messages. While no entry has a TTL, calls read no clock either,
//! because a background thread updates the time at least ten times a second.

use std::sync::atomic::Ordering;

use super::Cluster;
use super::decisions::CONFLICTS_MAX;
use crate::runtime::{Runtime, Wait};
use dcc_core::values::ValueCodec;
use dcc_core::values::borrowed::BorrowedValue;
use dcc_core::values::layout::tags_of;
use dcc_core::values::tags;
use dcc_model::error::Error;
use dcc_model::generation_key;
use dcc_model::key::Key;
use dcc_model::known::Known;
use dcc_model::lifetime::{Lifetime, RemainingTtl, Ttl};
use dcc_model::value::Value;
use dcc_model::version::{Timestamp, Version};
use dcc_model::write::{Condition, Write};
use dcc_node::protocol::{Peer, Request};

/// How often `touch` retries when the nodes keep rejecting it.
const TOUCH_ATTEMPTS_MAX: u32 = 40;

impl<R: Runtime> Cluster<R> {
    /// The [`Lifetime`] of a write made now with this TTL.
    #[inline]
    pub fn lifetime(&self, ttl: Ttl) -> Lifetime {
        match ttl {
            Ttl::CacheDefault if self.config.ttl().is_none() => Lifetime::NONE,
            Ttl::CacheDefault => Lifetime::new(self.runtime.now_ms(), self.config.ttl()),
            Ttl::Forever => Lifetime::NONE,
            Ttl::For(ttl) => Lifetime::new(self.runtime.now_ms(), Some(ttl)),
        }
    }

    /// Whether the lifetime has expired.
    pub(super) fn is_expired(&self, lifetime: Lifetime) -> bool {
        lifetime.expires() && lifetime.is_expired(self.runtime.now_ms())
    }

    /// Updates the nodes' time before a write. Every write does so once the first one with a TTL has been made.
    #[inline]
    pub(super) fn update_time_for(&self, write: &Write<'_>) {
        let expires = write.version.lifetime.expires();
        if expires || self.has_ttls.load(Ordering::Relaxed) {
            // Store only once, because many threads read the flag all the time.
            if !self.has_ttls.load(Ordering::Relaxed) {
                self.has_ttls.store(true, Ordering::Relaxed);
            }
            self.update_time();
        } else {
            self.update_time_if_no_ticker();
        }
    }

    /// Updates the nodes' time before a call, if no background thread does.
    #[inline]
    pub(super) fn update_time_if_no_ticker(&self) {
        if self.has_no_ticker.load(Ordering::Relaxed) {
            self.update_time();
        }
    }

    #[cold]
    pub(super) fn update_time(&self) {
        self.runtime.set_time(self.runtime.now_ms());
    }

    /// Asks a node to free expired entries, if any write had a TTL.
    pub(super) fn reclaim(&self, node: Peer) {
        if self.has_ttls.load(Ordering::Relaxed) {
            self.update_time();
            // A node that has just failed has nothing to free.
            let _ = self.send(node, &Request::Reclaim);
        }
    }

    /// A key's remaining TTL. Does not affect LRU order.
    ///
    /// # Errors
    /// [`Error::Quorum`] and [`Error::Closed`].
    pub fn remaining_ttl(&self, key: Key<'_>) -> Result<RemainingTtl, Error> {
        Ok(match self.read_newest(key, &mut |_| ())? {
            Some(version) => RemainingTtl::of_value(version.lifetime, self.runtime.now_ms()),
            None => RemainingTtl::Missing,
        })
    }

    /// Resets a key's TTL, counted from now, by rewriting the same value with the same timestamp. True if the key was
    /// found and now has this TTL. False for a miss, or if newer writes kept winning.
    ///
    /// # Errors
    /// Those of a read and of a write.
    pub fn touch(&self, key: Key<'_>, ttl: Ttl) -> Result<bool, Error> {
        self.touch_if(key, ttl, None)
    }

    /// Like [`Cluster::touch`], but leaves alone a value whose timestamp is not the `expected` one.
    ///
    /// # Errors
    /// Those of a read and of a write.
    pub fn touch_if(&self, key: Key<'_>, ttl: Ttl, expected: Option<Timestamp>) -> Result<bool, Error> {
        let mut rejections = 0;
        for _ in 0..CONFLICTS_MAX {
            let mut kept = None;
            let keep = &mut |borrowed: BorrowedValue<'_>| {
                kept = Some(borrowed.keep());
            };
            let (Some(version), Some(kept)) = (self.read_newest(key, keep)?, kept) else {
                return Ok(false);
            };
            if expected.is_some_and(|expected| expected != version.timestamp) {
                return Ok(false);
            }

            let Some(lifetime) = self.lifetime(ttl).after(version.lifetime) else {
                return Ok(false);
            };
            let write = Write::new(key, version.with_expiry(lifetime), Some(kept.value()));
            let Some(outcome) = self.write_derived(write.only(Condition::Copy), version, None)? else {
                continue;
            };
            if outcome.newest {
                self.extend_generation_keys(kept.value(), ttl)?;
                return Ok(true);
            }

            rejections += 1;
            if rejections == TOUCH_ATTEMPTS_MAX {
                break;
            }
        }
        Ok(false)
    }

    /// Gives a generation key the first key's signature, if only the second one verifies it. It keeps its timestamp.
    ///
    /// # Errors
    /// Those of a read and of a write.
    pub fn sign_again(&self, codec: &ValueCodec, key: Key<'_>) -> Result<(), Error> {
        let mut kept = None;
        let held = self.read_newest(key, &mut |borrowed| kept = Some(borrowed.keep()))?;

        if let Some((version, kept)) = held.zip(kept)
            && let Some(signed) = codec.signed_again(key, version, kept.value())
            && let Some(lifetime) = version.lifetime.successor()
        {
            let value = Value::stored(&signed, kept.value().form());
            let write = Write::new(key, version.with_expiry(lifetime), Some(value));
            self.write_derived(write.only(Condition::Copy), version, None)?;
        }
        Ok(())
    }

    /// Makes the generation keys of a value's tags last as long as the value, which has just got this TTL.
    fn extend_generation_keys(&self, stored: Value<'_>, ttl: Ttl) -> Result<(), Error> {
        let needed_ms = self.lifetime(ttl).expires_at_ms();
        let stamps = tags::read(tags_of(stored)).unwrap_or_default();

        // The generation key of an inner result has no TTL.
        for (name, _) in stamps.iter().filter(|(name, _)| generation_key::key_of(name).is_none()) {
            let key = Key::stored(name);
            let held = self.read_newest(key, &mut |_| {})?;
            if held.is_some_and(|held| held.lifetime.expires_at_ms() < needed_ms) {
                self.touch(key, ttl)?;
            }
        }
        Ok(())
    }

    /// The newest live version of a key. The last call of `visit` received its value.
    fn read_newest(&self, key: Key<'_>, visit: &mut dyn FnMut(BorrowedValue<'_>)) -> Result<Option<Version>, Error> {
        let mut newest = None;
        let answer = self.read(key, false, None, Wait::Blocking, &mut |read, borrowed| {
            if let Known::Live(version) = read.known {
                newest = Some(version);
            }
            visit(borrowed);
        });
        Ok(answer.found()?.and(newest))
    }
}
