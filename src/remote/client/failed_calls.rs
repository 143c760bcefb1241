//! The retry of a framework backend's failed write: which of its keys the backend sends again. `_backends/retries.py` and
//! the simulators ask after each pause.
//!
//! The journal retries each failed set and delete with the time of the call, so it spares later writes. A second try by
//! the backend would not. For example, A deletes its lock, the reply is lost, and B takes the lock. A second delete
//! would release B's lock. So the backend waits for the journal's result, and sends only what that has left undone,
//! such as the set of a key that has no value.
//!
//! Invariant: no write is sent again that the journal still retries or has applied, or that a later write follows.

use super::Client;
use crate::backend::Backend;
use crate::recovery::delivery::{CallKind, Delivery, FailedCall, Settlement};
use dcc_model::error::Error;
use dcc_model::key::Key;

/// How far a failed call has come with one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Progress {
    /// The caller sends it again.
    Undone,
    /// The journal has applied it.
    Applied,
    /// The journal has applied it, and so deleted a value.
    Deleted,
    /// The key has this write, or a later one.
    Settled,
    /// It is unknown whether it was applied, and sending it again could undo a later write. The call fails.
    InDoubt,
}

impl<B: Backend> Client<B> {
    /// How far a failed call has come with each key. `None` while the journal retries it.
    ///
    /// # Errors
    /// Those of [`Client::are_settled`]. The caller may ask again.
    pub async fn progress_of(&self, call: &mut FailedCall, keys: &[Key<'_>]) -> Result<Option<Vec<Progress>>, Error> {
        let deliveries = match call.kind {
            // The journal retries no conditional put.
            CallKind::Change => Some(vec![Delivery::Dropped; keys.len()]),
            _ => self.deliveries(keys, call.since_us),
        };
        let Some(deliveries) = deliveries else { return Ok(None) };

        // A bulk call returns the error of only one key. Even if that says "not sent", other keys may have been
        // written.
        call.may_have_arrived |= deliveries.iter().any(|&delivery| delivery != Delivery::Dropped);
        let by_journal = |delivery| match (call.kind, delivery) {
            (CallKind::Delete, Delivery::Deleted) => Progress::Deleted,
            (CallKind::Delete, Delivery::Invalidated) | (_, Delivery::Stored) => Progress::Applied,
            _ => Progress::Undone,
        };
        let mut progress: Vec<_> = deliveries.into_iter().map(by_journal).collect();

        let is_unsent_change = call.kind == CallKind::Change && !call.may_have_arrived;
        if call.kind == CallKind::Delete || is_unsent_change || !progress.contains(&Progress::Undone) {
            return Ok(Some(progress));
        }

        // A value or a TTL that is sent again must not undo a later write.
        let pairs = keys.iter().copied().zip(&mut progress);
        let (keys, undone): (Vec<_>, Vec<_>) = pairs.filter(|(_, state)| **state == Progress::Undone).unzip();
        let settlements = self.are_settled(&keys, *call).await?;
        for (state, settlement) in undone.into_iter().zip(settlements) {
            *state = match settlement {
                Settlement::Unsettled => Progress::Undone,
                Settlement::Settled => Progress::Settled,
                Settlement::InDoubt => Progress::InDoubt,
            };
        }
        Ok(Some(progress))
    }
}
