//! The client's implementation of [`Operations`]. Each method forwards to the inherent one that has the rules.

use super::Client;
use crate::backend::Backend;
use dcc_core::store::Outcome;
use dcc_core::store::guarded_set::{Deletion, Versions};
use dcc_core::store::operations::{AddOptions, AddOutcome, IncrementOutcome, Operations, Outlast};
use dcc_core::store::retry::Written;
use dcc_core::values::ValueCodec;
use dcc_model::config::Quorum;
use dcc_model::error::Error;
use dcc_model::key::Key;
use dcc_model::lifetime::{RemainingTtl, Ttl};
use dcc_model::value::Value;
use dcc_model::version::Timestamp;
use dcc_model::write::{Condition, Write};

impl<B: Backend> Operations for Client<B> {
    fn put(
        &self,
        codec: &ValueCodec,
        put: Write<'_>,
        tags: &[u8],
        quorum: Option<Quorum>,
    ) -> impl Future<Output = Result<Written, Error>> {
        self.put(codec, put, tags, quorum)
    }

    async fn put_tagged(
        &self,
        codec: &ValueCodec,
        put: Write<'_>,
        tags: &[u8],
        outlast: Outlast<'_>,
    ) -> Result<Written, Error> {
        let extend = |&key| self.extension_for_result(key, outlast.min_ttl, outlast.ttl);
        let extensions = outlast.keys.iter().filter_map(extend).collect();
        self.put_tagged(codec, put, tags, extensions).await
    }

    fn swap(
        &self,
        codec: &ValueCodec,
        put: Write<'_>,
        quorum: Option<Quorum>,
    ) -> impl Future<Output = Result<Written, Error>> {
        self.swap(codec, put, quorum)
    }

    fn add(
        &self,
        codec: &ValueCodec,
        key: Key<'_>,
        value: Value<'_>,
        options: AddOptions,
    ) -> impl Future<Output = Result<AddOutcome, Error>> {
        self.add(codec, key, value, options)
    }

    fn increment(
        &self,
        codec: &ValueCodec,
        key: Key<'_>,
        amount: i64,
        creates: Option<Ttl>,
        quorum: Option<Quorum>,
    ) -> impl Future<Output = Result<IncrementOutcome, Error>> {
        self.increment(codec, key, amount, creates, quorum)
    }

    fn remove_if(
        &self,
        key: Key<'_>,
        only: Condition,
        quorum: Option<Quorum>,
    ) -> impl Future<Output = Result<Outcome, Error>> {
        self.remove_if(key, only, quorum)
    }

    fn touch(&self, key: Key<'_>, ttl: Ttl, expected: Option<Timestamp>) -> impl Future<Output = Result<bool, Error>> {
        self.touch_if(key, ttl, expected)
    }

    fn contains(&self, key: Key<'_>) -> impl Future<Output = Result<bool, Error>> {
        self.contains(key)
    }

    fn ttl(&self, key: Key<'_>) -> impl Future<Output = Result<RemainingTtl, Error>> {
        self.ttl(key)
    }

    fn record_deletes(&self, keys: &[Key<'_>], deletions: &[Deletion]) -> impl Future<Output = Result<(), Error>> {
        self.record_deletes(keys, deletions)
    }

    fn newest_versions(&self, keys: &[Key<'_>]) -> impl Future<Output = Result<Versions, Error>> {
        self.newest_versions(keys)
    }

    async fn sign_again(&self, codec: &ValueCodec, keys: &[Key<'_>]) -> Result<(), Error> {
        self.sign_again(codec, keys).await;
        Ok(())
    }

    async fn invalidate_dependents(&self, key: Key<'_>) -> Result<(), Error> {
        self.backend.ready().await?;
        self.invalidate_dependents(&[key]).await;
        Ok(())
    }
}
