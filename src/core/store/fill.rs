//! The parts of a fill, the storing of a computed value, that are the same on every engine.

use std::time::Duration;

use crate::model::error::Error;
use crate::model::key::Key;
use crate::model::lifetime::Lifetime;
use crate::model::value::{Form, Value};
use crate::model::version::Timestamp;
use crate::model::write::Write;
use crate::values::{Packed, ValueCodec};

/// What a caller learns when a fill begins.
#[derive(Clone, Copy, Debug)]
pub struct FillStart {
    /// No other process is computing this key.
    pub is_granted: bool,
    /// The TTL of the key's current value: `Some(None)` if it never expires, `None` if there is no value.
    pub time_left: Option<Option<Duration>>,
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
        let value = Value::stored(&self.value.0, self.value.1);
        codec.pack_with(
            Write::put_expiring(key, self.timestamp, value, self.lifetime),
            &self.tags,
        )
    }
}
