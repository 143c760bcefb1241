//! A framework backend's pauses after a failed write, in virtual time. `Client::progress_of` decides what it sends again.

use std::cell::Cell;

use super::call::Change;
use super::process::{CallObserver, Process, RECOVERY_US};
use dcc_model::error::Error;
use dcc_model::key::Key;
use dcc_remote::backend::Backend;
use dcc_remote::client::failed_calls::Progress;
use dcc_remote::recovery::delivery::{CallKind, FailedCall};

/// How often a backend asks whether a failed write has arrived.
const POLL_US: u64 = 50_000;

impl<S: CallObserver> Process<S> {
    /// The oracles of reads go by versions, so they learn of each try. `decisions/` judges that a set is one write.
    pub(super) async fn backend_set(&self, key: Key<'_>) {
        let last_try = Cell::new(0);
        let send = async || {
            let started = self.report_start(self.next_change(Change::Put, Some(key.bytes()), None));
            last_try.set(started.number);
            let ended = self.put(key, &started, None).await?;
            let result = ended.result.clone();
            self.report_end(&started, ended);
            result
        };
        let confirm = || S::confirm_change(&mut self.network.borrow_mut(), last_try.get());
        self.set_until_stored(key, send, confirm).await;
    }

    /// Runs a set, of which `send` makes one try. Calls `confirm` if the journal has stored it. Returns whether the
    /// backend reports success.
    pub(super) async fn set_until_stored(
        &self,
        key: Key<'_>,
        send: impl AsyncFn() -> Result<bool, Error>,
        confirm: impl FnOnce(),
    ) -> bool {
        let mut call = FailedCall {
            kind: CallKind::Set,
            since_us: self.backend().now_us(),
            may_have_arrived: false,
        };
        loop {
            match send().await {
                Ok(is_stored) => return is_stored,
                Err(error) => call.may_have_arrived |= !matches!(error, Error::NoLiveNode | Error::Unreachable { .. }),
            }

            self.backend().transport().wait(POLL_US, || false).await;
            match self.wait_for_progress(&mut call, key).await {
                Progress::Undone => {}
                Progress::Applied => {
                    confirm();
                    return true;
                }
                progress => return progress == Progress::Settled,
            }
        }
    }

    pub(super) async fn backend_clear(&self) {
        let sent_us = self.backend().now_us();
        let Err(number) = self.clear().await else { return };

        let has_arrived = async || (!self.client.has_pending_clear()).then_some(());
        if self.poll(sent_us, has_arrived).await.is_some() {
            S::confirm_change(&mut self.network.borrow_mut(), number);
        }
    }

    /// Whether the journal applies a failed delete in time.
    pub(super) async fn wait_for_delete(&self, key: Key<'_>, since_us: u64) -> bool {
        let mut call = FailedCall {
            kind: CallKind::Delete,
            since_us,
            may_have_arrived: true,
        };
        let progress = self.wait_for_progress(&mut call, key).await;
        matches!(progress, Progress::Applied | Progress::Deleted)
    }

    /// A call is also in doubt if no replica tells in time.
    async fn wait_for_progress(&self, call: &mut FailedCall, key: Key<'_>) -> Progress {
        let sent_us = call.since_us;
        let progress = async || self.client.progress_of(call, &[key]).await.ok()??.pop();
        self.poll(sent_us, progress).await.unwrap_or(Progress::InDoubt)
    }

    async fn poll<T>(&self, sent_us: u64, mut result: impl AsyncFnMut() -> Option<T>) -> Option<T> {
        let backend = self.backend();
        while backend.now_us() < sent_us + RECOVERY_US {
            if let Some(result) = result().await {
                return Some(result);
            }
            backend.transport().wait(POLL_US, || false).await;
        }
        None
    }
}
