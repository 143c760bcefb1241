//! Released names of methods that have been renamed since.

use std::time::Duration;

use super::Cluster;
use super::generation_keys::GenerationKeys;
use crate::runtime::Runtime;
use dcc_model::error::Error;
use dcc_model::hash::KeyHash;
use dcc_model::key::Key;
use dcc_model::version::Timestamp;

impl<R: Runtime> Cluster<R> {
    #[doc(hidden)]
    pub fn time_left(&self, key: Key<'_>) -> Result<Option<Option<Duration>>, Error> {
        self.remaining_ttl(key).map(Into::into)
    }

    #[doc(hidden)]
    pub fn mind_outgrown(&self) -> bool {
        self.handle_metadata_overflow()
    }

    #[doc(hidden)]
    pub const fn key_markers(&self) -> &GenerationKeys {
        self.generation_keys()
    }

    #[doc(hidden)]
    pub fn key_marker(&self, hash: KeyHash, new: Option<Timestamp>) -> Option<Timestamp> {
        self.key_generation(hash, new)
    }

    #[doc(hidden)]
    pub fn mark_key(&self, key: Key<'_>, seen: Option<Timestamp>) -> Option<Timestamp> {
        self.ensure_key_generation(key, seen)
    }
}
