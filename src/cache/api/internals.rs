//! What the project's own tests and fuzz targets need beyond the API.

use std::ops::Deref;
use std::sync::Arc;

use super::Cache;
use dcc_core::store::Store;
use dcc_core::values::ValueCodec;
use dcc_model::config::Config;

impl Cache {
    /// Another handle to the same nodes, with this configuration's compression and signing. It trains no dictionary.
    #[must_use]
    pub fn with_codec(&self, config: &Config) -> Self {
        Self {
            store: Arc::clone(&self.store),
            codec: Arc::new(ValueCodec::new(config)),
        }
    }

    /// The codec that compresses and signs its values.
    pub fn codec(&self) -> &ValueCodec {
        &self.codec
    }
}

impl<S: Store> Deref for Cache<S> {
    type Target = S;

    fn deref(&self) -> &S {
        &self.store
    }
}
