//! Gives the second try of a failed remove the result of the journal's retry. See `recovery/late_deletes.rs`.

use super::Client;
use crate::backend::{Backend, WriteOptions, WriteOutcome};
use crate::protocol::transport::Transport;
use crate::recovery::journal::PendingInvalidation;
use crate::recovery::late_deletes::LateDelete;
use dcc_core::model::error::Error;
use dcc_core::model::key::Key;
use dcc_core::model::write::Write;

/// The longest wait for the reply to a retry. Its server has just answered the caller, so it is usually much shorter.
const REPLY_WAIT_US: u64 = 500_000;

impl<B: Backend> Client<B> {
    /// Applies the writes that repeat these invalidations, and records which failed removes have deleted a value.
    pub(super) async fn write_repeats(
        &self,
        writes: &[Write<'_>],
        batch: &[&PendingInvalidation],
        options: &WriteOptions,
    ) -> Vec<Result<WriteOutcome, Error>> {
        let journal = &self.backend.shared().journal;
        let failed_removes = || (0..writes.len()).filter(|&index| batch[index].is_failed_remove());

        let sent_us = self.backend.now_us();
        journal.with_late_deletes(|deletes| {
            for index in failed_removes() {
                deletes.begin(writes[index].key.bytes(), sent_us);
            }
        });

        let results = self.backend.write_many(writes, options).await;

        let answered_us = self.backend.now_us();
        journal.with_late_deletes(|deletes| {
            for index in failed_removes() {
                let has_deleted = matches!(results.get(index), Some(Ok(outcome)) if outcome.newest && outcome.was_live);
                deletes.end(writes[index].key.bytes(), has_deleted, answered_us);
            }
        });
        results
    }

    /// Whether the journal has deleted this key's value for a failed remove, and no caller knows that yet.
    pub(super) async fn take_late_delete(&self, key: Key<'_>) -> bool {
        let journal = &self.backend.shared().journal;
        loop {
            match journal.with_late_deletes(|deletes| deletes.take(key.bytes())) {
                Some(LateDelete::Sent(sent_us)) if self.backend.now_us() < sent_us + REPLY_WAIT_US => {
                    Box::pin(self.backend.transport().sleep(1)).await;
                }
                state => return matches!(state, Some(LateDelete::Done(_))),
            }
        }
    }
}
