//! Released names of methods that have been renamed since.

use super::Cluster;
use super::generation_keys::GenerationKeys;
use crate::runtime::Runtime;
use dcc_core::model::hash::KeyHash;
use dcc_core::model::key::Key;
use dcc_core::model::version::Timestamp;

impl<R: Runtime> Cluster<R> {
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
