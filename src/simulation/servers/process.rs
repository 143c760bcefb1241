//! One simulated client process: its background loop, and how it reports its calls to the oracles.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::task::Poll;

use super::call::{Change, GENERATION_KEY, PendingChange, Span};
use super::fresh_oracle::FreshLimits;
use super::listeners;
use super::network::{Network, ServerSet, SimulatedTransport};
use dcc_core::values::ValueCodec;
use dcc_model::config::Config;
use dcc_model::error::Error;
use dcc_model::key::Key;
use dcc_model::value::Value;
use dcc_model::version::Version;
use dcc_remote::backend::Backend;
use dcc_remote::background::{EARLY_HEARTBEAT, heartbeat_pause};
use dcc_remote::client::Client;
use dcc_remote::client::edits::NoDictionaries;
use dcc_remote::selection::SelectedBackend;

pub(super) type SimulatedClient<S> = Client<SelectedBackend<SimulatedTransport<S>>>;

/// Every call must succeed from this long after a fault.
pub(super) const RECOVERY_US: u64 = 2_000_000;

/// The result of reading one key.
#[derive(Debug)]
pub(super) enum ReadResult {
    Hit {
        version: Version,
        value: Vec<u8>,
    },
    Miss {
        is_near: bool,
    },
    /// A miss because no server answered, or because its answer is not trusted.
    ServerDown,
    Error,
}

/// The result of a change.
#[derive(Debug)]
pub(super) struct ChangeResult {
    /// Whether it was applied.
    pub(super) result: Result<bool, Error>,
    /// The version that a put, a remove or a fill wrote or tried.
    pub(super) version: Option<Version>,
}

impl From<Result<bool, Error>> for ChangeResult {
    fn from(result: Result<bool, Error>) -> Self {
        Self { result, version: None }
    }
}

/// How a simulator's oracle learns of calls.
pub(super) trait CallObserver: ServerSet {
    fn begin_change(process: &Process<Self>, started: &PendingChange);

    /// A fill is about to store its value.
    fn end_computation(process: &Process<Self>, started: &PendingChange);

    fn end_change(process: &Process<Self>, started: &PendingChange, ended: &ChangeResult);

    /// An `add`, an increment or a swap of `decisions/` has ended.
    fn end_decision(_network: &mut Network<Self>, _span: Span, _has_raised: bool) {}

    /// A guarded set has lost without a reason (S5). Returns whether that only counts against a budget.
    fn count_lost_set(_network: &mut Network<Self>, _span: Span) -> bool {
        false
    }

    fn check_read(process: &Process<Self>, span: Span, key: Key<'_>, seen: &ReadResult);

    /// The journal has delivered a failed write, for which a framework's backend has waited.
    fn confirm_change(_network: &mut Network<Self>, _number: u64) {}

    /// A read of these keys from the servers has ended.
    fn check_duration(_network: &mut Network<Self>, _span: Span, _keys: &[&[u8]]) {}

    /// Whether the oracle lets a read return a value that only a fill has replaced.
    fn allows_refills() -> bool {
        false
    }

    /// The events that limit what a fresh request sees of a key.
    fn fresh_limits(_network: &Network<Self>, _key: &[u8]) -> FreshLimits {
        FreshLimits::default()
    }

    /// Whether nothing has happened so far that may lose a write.
    fn is_undisturbed(network: &Network<Self>) -> bool;

    /// The time from which no write of a key can have been lost or hidden: 0 without a fault, and in the future until the
    /// clients have recovered from the last one. S3 to S5 judge the calls that began from then on.
    fn undisturbed_from_us(network: &Network<Self>, _key: &[u8]) -> u64 {
        if Self::is_undisturbed(network) { 0 } else { u64::MAX }
    }

    /// The same for S6: the time from which every client knows which servers have missed writes.
    fn fresh_from_us(network: &Network<Self>, key: &[u8]) -> u64 {
        Self::undisturbed_from_us(network, key)
    }
}

/// What the tasks of one client share.
pub(super) struct Process<S: CallObserver> {
    pub(super) number: usize,
    pub(super) client: SimulatedClient<S>,
    pub(super) network: Rc<RefCell<Network<S>>>,
    pub(super) codec: ValueCodec,
}

impl<S: CallObserver> Process<S> {
    pub(super) fn new(number: usize, client: SimulatedClient<S>, network: Rc<RefCell<Network<S>>>) -> Self {
        let codec = ValueCodec::new(&Config::new(1, None).expect("one node is valid"));
        Self {
            number,
            client,
            network,
            codec,
        }
    }

    pub(super) const fn backend(&self) -> &SelectedBackend<SimulatedTransport<S>> {
        &self.client.backend
    }

    pub(super) fn now_us(&self) -> u64 {
        self.network.borrow().events.now_us()
    }

    pub(super) fn span_since(&self, began_us: u64) -> Span {
        Span {
            client: self.number,
            began_us,
            ended_us: self.now_us(),
        }
    }

    /// Lets a computation take its time, which ends with the run's calls at the latest.
    pub(super) async fn compute_for(&self, compute_us: u64) {
        let left_us = self.network.borrow().calls_end_us.saturating_sub(self.now_us());
        self.backend().transport().wait(compute_us.min(left_us), || false).await;
    }

    /// Stands in for the background thread.
    pub(super) async fn run_background(&self) {
        let backend = self.backend();
        let mut last_repair_us = None;
        let listen = || {
            listeners::update_listeners(&self.network, self.number, backend);
            listeners::trust_near(&self.network, self.number, backend);
        };

        loop {
            self.tick(&mut last_repair_us, &listen).await;
            if backend.shared().activity.is_idle() {
                self.network
                    .borrow_mut()
                    .log(|| format!("client {} is idle", self.number));
            }
            self.pause().await;
        }
    }

    /// One round of background work. As on the real thread, heartbeats and retries go on during a long repair.
    async fn tick(&self, last_repair_us: &mut Option<u64>, listen: &impl Fn()) {
        let is_repairing = Cell::new(false);
        let mut tick = pin!(self.client.tick(last_repair_us, listen, || is_repairing.set(true)));

        loop {
            let mut pause = pin!(self.pause());
            let has_ended = poll_fn(|context| match tick.as_mut().poll(context) {
                Poll::Ready(()) => Poll::Ready(true),
                Poll::Pending if is_repairing.get() => pause.as_mut().poll(context).map(|()| false),
                Poll::Pending => Poll::Pending,
            });
            if has_ended.await {
                return;
            }
            Box::pin(self.client.upkeep(listen)).await;
        }
    }

    /// Waits until the next heartbeat is due.
    async fn pause(&self) {
        let backend = self.backend();
        let pause_us = heartbeat_pause(backend).as_micros() as u64;
        let early_us = pause_us.min(EARLY_HEARTBEAT.as_micros() as u64);
        backend.transport().wait(early_us, || false).await;
        let is_requested = || backend.shared().take_heartbeat_request();
        backend.transport().wait(pause_us - early_us, is_requested).await;
    }

    /// The next change, whose value is its number.
    pub(super) fn next_change(&self, change: Change, key: Option<&[u8]>, ttl_ms: Option<u64>) -> PendingChange {
        let number = self.network.borrow().counts.writes;
        let began_us = self.now_us();
        let client_ms = self.backend().now_ms();
        let key = key.map(<[u8]>::to_vec);
        let value = number.to_be_bytes().to_vec();
        PendingChange {
            number,
            change,
            key,
            value,
            ttl_ms,
            generation: None,
            began_us,
            client_ms,
        }
    }

    pub(super) fn report_start(&self, started: PendingChange) -> PendingChange {
        S::begin_change(self, &started);
        let mut network = self.network.borrow_mut();
        network.counts.writes += 1;
        network.common_oracle.begin_change(&started);
        started
    }

    pub(super) fn report_end(&self, started: &PendingChange, ended: ChangeResult) {
        S::end_change(self, started, &ended);
        let span = self.span_since(started.began_us);
        let client_ms = self.backend().now_ms();
        let PendingChange {
            change, number, ttl_ms, ..
        } = started;

        let mut network = self.network.borrow_mut();
        network.counts.refused += u64::from(ended.result.is_err());
        network.common_oracle.end_change(started, client_ms, span.ended_us);
        let fresh = &mut network.common_oracle.fresh;
        fresh.end_change(*number, ended.result == Ok(true), span.ended_us);
        let name = started.key.as_deref().unwrap_or(b"all").escape_ascii();
        network.log(|| format!("{span:?} {change:?} {number} of {name}, TTL {ttl_ms:?}: {ended:?}"));
    }

    /// Runs a read, and also returns the earliest time that the client's clock showed meanwhile. That clock steps back when it
    /// follows another server.
    pub(super) async fn watch_clock<T>(&self, read: impl Future<Output = T>) -> (T, u64) {
        let mut read = pin!(read);
        let mut client_ms = self.backend().now_ms();
        poll_fn(|context| {
            let polled = read.as_mut().poll(context);
            client_ms = client_ms.min(self.backend().now_ms());
            polled.map(|result| (result, client_ms))
        })
        .await
    }

    /// Reports a read that began at `began_us`. `client_ms` is from [`Process::watch_clock`].
    pub(super) fn report_read(&self, key: Key<'_>, seen: &ReadResult, began_us: u64, client_ms: u64) {
        let span = self.span_since(began_us);
        let mut generation = None;
        {
            let mut network = self.network.borrow_mut();
            network.counts.reads += 1;
            network.log(|| format!("{span:?} read {}: {seen:?}", key.bytes().escape_ascii()));
            if let ReadResult::Hit { value, .. } = seen {
                network.counts.hits += 1;
                network.common_oracle.check_hit(span, key.bytes(), value, client_ms);
                generation = network.common_oracle.generation_of(key.bytes(), value);
            }
        }

        S::check_read(self, span, key, seen);
        // A hit of a tagged value says that the tag's generation key is unchanged. So it counts as a read of that generation key.
        if let Some((version, value)) = generation
            && let Ok(key) = Key::new(GENERATION_KEY)
        {
            S::check_read(self, span, key, &ReadResult::Hit { version, value });
        }
    }

    pub(super) fn decode_hit(&self, key: Key<'_>, version: Version, stored: Value<'_>) -> ReadResult {
        match self.codec.unpack(key, version, stored, &NoDictionaries) {
            Ok((bytes, form)) => ReadResult::Hit {
                version,
                value: Value::stored(&bytes, form).original_bytes().into_owned(),
            },
            // The oracles reject it as a value that was never put.
            Err(error) => ReadResult::Hit {
                version,
                value: error.to_string().into_bytes(),
            },
        }
    }
}
