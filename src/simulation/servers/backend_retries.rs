//! A framework backend's set and clear, as `contrib/_retries.py` makes them. After a failure, the backend waits for the
//! journal's retry, and sends only what that has left undone.

use super::call::Change;
use super::process::{CallObserver, Process, RECOVERY_US};
use dcc_core::model::error::Error;
use dcc_core::model::key::Key;
use dcc_remote::backend::Backend;
use dcc_remote::recovery::delivery::{Delivery, FailedCall};

/// How often a backend asks whether a failed write has arrived.
const POLL_US: u64 = 50_000;

impl<S: CallObserver> Process<S> {
    /// Each try is a put of its own to the oracles.
    pub(super) async fn backend_set(&self, key: Key<'_>) -> Result<(), Error> {
        let sent_us = self.backend().now_us();
        let mut call = FailedCall {
            since_us: sent_us,
            may_have_arrived: false,
        };
        loop {
            let started = self.report_start(self.next_change(Change::Put, Some(key.bytes()), None));
            let ended = self.put(key, &started, None).await?;
            let has_failed = ended.result.is_err();
            call.may_have_arrived |= !matches!(ended.result, Err(Error::NoLiveNode));
            self.report_end(&started, ended);
            if !has_failed {
                return Ok(());
            }

            self.backend().transport().wait(POLL_US, || false).await;
            let delivery = self.wait_for_delivery(key, sent_us).await;
            if delivery == Some(Delivery::Stored) {
                S::confirm_change(&mut self.network.borrow_mut(), started.number);
            }
            if matches!(delivery, None | Some(Delivery::Stored)) || !self.must_send_again(key, call).await {
                return Ok(());
            }
        }
    }

    /// Whether a failed set is not settled. False if no replica tells in time.
    async fn must_send_again(&self, key: Key<'_>, call: FailedCall) -> bool {
        let backend = self.backend();
        while backend.now_us() < call.since_us + RECOVERY_US {
            if let Ok(settled) = self.client.are_settled(&[key], call).await {
                return settled == [false];
            }
            backend.transport().wait(POLL_US, || false).await;
        }
        false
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
