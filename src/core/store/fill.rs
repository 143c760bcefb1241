//! The parts of a fill, the storing of a computed value, that are the same on every engine.

use crate::values::{Packed, ValueCodec};
use dcc_model::error::Error;
use dcc_model::key::Key;
use dcc_model::lifetime::{Lifetime, RemainingTtl};
use dcc_model::value::{Form, Value};
use dcc_model::version::Timestamp;
use dcc_model::write::Write;

/// What a caller learns when a fill begins.
#[derive(Clone, Copy, Debug)]
pub struct FillStart {
    /// No other process is computing this key.
    pub is_granted: bool,
    /// The remaining TTL of the key's current value.
    pub remaining_ttl: RemainingTtl,
    /// The timestamp for the value.
    pub timestamp: Timestamp,
}

/// A computed value, serialized but not yet compressed or signed.
pub struct Computed {
    /// Its bytes and their form.
    pub value: (Vec<u8>, Form),
    /// Its timestamp.
    pub timestamp: Timestamp,
    /// When it expires.
    pub lifetime: Lifetime,
    /// Its encoded tags.
    pub tags: Vec<u8>,
}

impl Computed {
    /// The put that stores it.
    ///
    /// # Errors
    /// Those of [`ValueCodec::pack`].
    pub fn pack<'a>(&'a self, key: Key<'a>, codec: &ValueCodec) -> Result<Packed<'a>, Error> {
        let (bytes, form) = &self.value;
        let write = Write::put_expiring(key, self.timestamp, Value::stored(bytes, *form), self.lifetime);
        codec.pack_with(write.by_cache(), &self.tags)
    }

    /// Dates it above the version that its key had when the fill began, if that is ahead of the clock. Returns whether it
    /// was. The caller must know that the key is unchanged.
    pub fn date_above(&mut self, held: Timestamp, now: Timestamp) -> bool {
        let is_ahead = held >= now && self.timestamp <= held;
        if is_ahead {
            self.timestamp = held.next();
        }
        is_ahead
    }
}
