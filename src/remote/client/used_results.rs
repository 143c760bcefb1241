//! The stamps that a computation gets for the results that it has used on servers. The Python binding and the
//! simulators add them to their [`Dependencies`](dcc_core::store::dependencies::Dependencies).

use std::time::Duration;

use super::Client;
use super::dependencies::NewGenerationKey;
use crate::backend::Backend;
use dcc_core::store::dependencies::{Stamp, UsedResult};
use dcc_core::values::ValueCodec;
use dcc_model::key::Key;

/// Hits are confirmed in one batch when the computation ends. One that expires sooner than this might be gone by then.
pub const DEFERRED_TTL_MIN: Duration = Duration::from_secs(10);

/// Each new generation key is a script call, and a round trip must end well within the timeout.
const KEYS_PER_TRIP: usize = 500;

impl<B: Backend> Client<B> {
    /// Reads the stamps of hits. Takes out and returns those that may be confirmed later. `None` if a value has changed.
    /// `may_change`: a refresh may replace them before they expire.
    pub async fn defer_hits(&self, hits: &mut Vec<UsedResult>, may_change: bool) -> Option<Vec<UsedResult>> {
        let keys: Vec<_> = hits.iter().map(|hit| Key::stored(&hit.key)).collect();
        let values = self.stamps_of(&keys).await;

        let mut deferred = Vec::new();
        for (mut hit, value) in std::mem::take(hits).into_iter().zip(values) {
            let (version, encoded) = value?;
            hit.stamps = hit.read_stamps(version, &encoded)?;

            let remaining = version.lifetime.remaining(self.backend.now_ms());
            if may_change || remaining.is_some_and(|ttl| ttl < DEFERRED_TTL_MIN) {
                hits.push(hit);
            } else {
                deferred.push(hit);
            }
        }
        Some(deferred)
    }

    /// The stamps for the user of these results, which were read at most `age` ago. `None` if one may have been
    /// invalidated, or if the servers cannot tell.
    pub async fn stamp_results(
        &self,
        codec: &ValueCodec,
        results: &[UsedResult],
        age: Duration,
        new: &NewGenerationKey,
    ) -> Option<Vec<Stamp>> {
        let began_us = self.backend.now_us();
        let mut own_stamps = Vec::new();
        for part in results.chunks(KEYS_PER_TRIP) {
            let used: Vec<_> = part
                .iter()
                .map(|result| (Key::stored(&result.key), result.seen))
                .collect();
            let age = age + Duration::from_micros(self.backend.now_us().saturating_sub(began_us));
            own_stamps.extend(self.ensure_generation_keys(codec, &used, age, new).await.ok()?);
        }

        let mut stamps = Vec::new();
        for (own, result) in own_stamps.into_iter().zip(results) {
            stamps.push(own?);
            stamps.extend_from_slice(&result.stamps);
        }
        Some(stamps)
    }
}
