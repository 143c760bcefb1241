//! A framework backend's set and clear, as `contrib/_retries.py` makes them. After a failure, the backend waits for the
//! journal's retry, and sends only what that has left undone.

use std::cell::Cell;

use super::call::Change;
use super::process::{CallObserver, Process, RECOVERY_US};
use dcc_core::model::error::Error;
use dcc_core::model::key::Key;
use dcc_remote::backend::Backend;
use dcc_remote::recovery::delivery::{CallKind, Delivery, FailedCall, Settlement};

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
        let sent_us = self.backend().now_us();
        let mut call = FailedCall {
            kind: CallKind::Set,
            since_us: sent_us,
            may_have_arrived: false,
        };
        loop {
            match send().await {
                Ok(is_stored) => return is_stored,
                Err(error) => call.may_have_arrived |= !matches!(error, Error::NoLiveNode | Error::Unreachable { .. }),
            }

            self.backend().transport().wait(POLL_US, || false).await;
            let Some(delivery) = self.wait_for_delivery(key, sent_us).await else {
                return false;
            };
            if delivery == Delivery::Stored {
                confirm();
                return true;
            }
            match self.settlement(key, call).await {
                Settlement::Unsettled => {}
                Settlement::Settled => return true,
                Settlement::InDoubt => return false,
            }
        }
    }

    /// Whether a failed set need not be sent again. That is also in doubt if no replica tells in time.
    async fn settlement(&self, key: Key<'_>, call: FailedCall) -> Settlement {
        let backend = self.backend();
        while backend.now_us() < call.since_us + RECOVERY_US {
            if let Ok(settled) = self.client.are_settled(&[key], call).await {
                return settled[0];
            }
            backend.transport().wait(POLL_US, || false).await;
        }
        Settlement::InDoubt
    }

    pub(super) async fn backend_clear(&self) {
        let sent_us = self.backend().now_us();
        let Err(number) = self.clear().await else { return };

        let has_arrived = || (!self.client.has_pending_clear()).then_some(());
        if self.poll(sent_us, has_arrived).await.is_some() {
            S::confirm_change(&mut self.network.borrow_mut(), number);
        }
    }

    /// What the journal does with a failed write. `None` if that takes too long.
    pub(super) async fn wait_for_delivery(&self, key: Key<'_>, sent_us: u64) -> Option<Delivery> {
        self.poll(sent_us, || self.client.deliveries(&[key], sent_us)?.pop())
            .await
    }

    async fn poll<T>(&self, sent_us: u64, result: impl Fn() -> Option<T>) -> Option<T> {
        let backend = self.backend();
        while backend.now_us() < sent_us + RECOVERY_US {
            if let Some(result) = result() {
                return Some(result);
            }
            backend.transport().wait(POLL_US, || false).await;
        }
        None
    }
}
