//! Runs conditional writes as an application does, and records them in the history.

use std::pin::pin;

use super::history::CallId;
use super::order::{Content, Effect};
use super::plan::{Decision, Release, Subject};
use crate::servers::call::Span;
use crate::servers::process::{CallObserver, Process, ReadResult};
use dcc_core::store::compare;
use dcc_core::store::guarded_set::Deletion;
use dcc_core::store::operations::AddOptions;
use dcc_core::store::operations::IncrementOutcome;
use dcc_core::values::borrowed::OwnedValue;
use dcc_core::values::counter;
use dcc_model::config::Quorum;
use dcc_model::error::Error;
use dcc_model::key::Key;
use dcc_model::lifetime::Ttl;
use dcc_model::value::Value;
use dcc_model::version::{Timestamp, Version};
use dcc_model::write::{Condition, Write};
use dcc_remote::backend::Backend;
use dcc_remote::backend::fresh::Requests;

/// The key whose value the lock guards.
const GUARDED_KEY: &str = "balance";

/// How often `incr` is tried after conflicts before it raises.
const INCREMENT_TRIES: u32 = 20;

/// How long a holder keeps its lock, at most.
const HOLD_US_MAX: u64 = 150_000;

/// The calls of one [`Decision`].
struct Caller<'a, S: CallObserver> {
    process: &'a Process<S>,
    /// The write quorum.
    quorum: Option<Quorum>,
}

impl<S: CallObserver> Process<S> {
    /// Does nothing while a clear may be on its way.
    pub(in crate::servers) async fn decide(&self, decision: Decision, quorum: Option<Quorum>) {
        let caller = Caller { process: self, quorum };
        caller.run(decision).await;
    }
}

impl<S: CallObserver> Caller<'_, S> {
    async fn run(&self, decision: Decision) -> Option<()> {
        let name = self.key(decision.key_name())?;
        let key = Key::stored(&name);

        match decision {
            Decision::Increment(_) => self.increment(key).await,
            Decision::Add(_) => _ = self.add(key, self.next_number()).await,
            Decision::Swap(_, read_quorum) => self.swap(key, read_quorum).await?,
            Decision::Put(_) => self.put(key).await,
            Decision::PutMany => self.put_many().await?,
            Decision::BackendSet(_) => self.backend_set(key).await,
            Decision::Delete(_) | Decision::BreakLock => self.delete(key).await,
            Decision::Lock(release) => self.lock(key, release).await?,
            Decision::TokenLock(usage) => self.process.use_lock(decision.key_name(), key, usage).await.ok()?,
        }
        Some(())
    }

    async fn increment(&self, key: Key<'_>) {
        let call = self.begin(key, "incr", Effect::Increment(None));
        let sum = self.try_increment(key).await.ok().flatten();
        self.end(call, sum.map(|sum| Effect::Increment(Some(sum))));
    }

    /// The sum, or `None` after too many conflicts.
    async fn try_increment(&self, key: Key<'_>) -> Result<Option<i64>, Error> {
        let Process { client, codec, .. } = self.process;
        for _ in 0..INCREMENT_TRIES {
            let outcome = client.increment(codec, key, 1, Some(Ttl::Forever), self.quorum).await?;
            if let IncrementOutcome::Sum(sum) = outcome {
                return Ok(Some(sum));
            }
        }
        Ok(None)
    }

    /// Whether it has won. `None` if it raised.
    async fn add(&self, key: Key<'_>, number: i64) -> Option<bool> {
        let call = self.begin(key, "add", Effect::Add(number));
        let has_won = self.try_add(key, number).await.ok();
        let effect = |has_won| {
            if has_won {
                Effect::Add(number)
            } else {
                Effect::AddRefused
            }
        };
        self.end(call, has_won.map(effect));
        has_won
    }

    async fn try_add(&self, key: Key<'_>, number: i64) -> Result<bool, Error> {
        let Process { client, codec, .. } = self.process;
        let options = AddOptions {
            quorum: self.quorum,
            ..AddOptions::default()
        };
        let outcome = client.add(codec, key, Value::new(&pickle(number))?, options).await?;
        Ok(outcome.is_stored())
    }

    async fn swap(&self, key: Key<'_>, read_quorum: Quorum) -> Option<()> {
        let read_us = self.process.now_us();
        let (seen, from) = self.read(key, Some(read_quorum)).await.ok()??;

        let number = self.next_number();
        let swap = Effect::Swap { from, to: Some(number) };
        // The read may have found a write early, so a refusal can be due to what the key held then.
        let call = self.begin_at(key, "compare_and_put", swap, read_us);
        let result = self.write(key, number, Condition::IfNothingSince(seen)).await;
        let effect = |has_won| if has_won { swap } else { Effect::SwapRefused(from) };
        self.end(call, result.ok().map(effect));
        Some(())
    }

    /// A put that returns false has lost to an overlapping write. A replica may have had it before that.
    async fn put(&self, key: Key<'_>) {
        let number = self.next_number();
        let call = self.begin(key, "put", Effect::Set(number));
        let result = self.write(key, number, Condition::Always).await;
        self.end(call, (result == Ok(true)).then_some(Effect::Set(number)));
    }

    async fn put_many(&self) -> Option<()> {
        let Process { client, codec, .. } = self.process;
        let mut items = Vec::new();
        for subject in Subject::ALL {
            let number = self.next_number();
            items.push((self.key(subject.name())?, pickle(number), Effect::Set(number)));
        }

        let mut calls = Vec::new();
        let mut puts = Vec::new();
        for (name, value, effect) in &items {
            let key = Key::stored(name);
            calls.push((self.begin(key, "put_many", *effect), *effect));
            puts.push(Write::put(key, client.backend.next_timestamp(), Value::new(value).ok()?).by_clock(true));
        }

        let results = client.put_many(codec, &puts, self.quorum).await;
        for ((call, effect), result) in calls.into_iter().zip(results) {
            let is_stored = result.is_ok_and(|(attempt, _)| attempt.outcome.newest);
            self.end(call, is_stored.then_some(effect));
        }
        Some(())
    }

    async fn backend_set(&self, key: Key<'_>) {
        let number = self.next_number();
        let call = self.begin(key, "a backend's set", Effect::Set(number));
        let caller = Caller { quorum: None, ..*self };
        let send = async || caller.write(key, number, Condition::Always).await;
        let is_stored = self.process.set_until_stored(key, send, || {}).await;
        self.end(call, is_stored.then_some(Effect::Set(number)));
    }

    async fn delete(&self, key: Key<'_>) {
        let call = self.begin(key, "delete", Effect::Delete);
        let result = self.process.client.remove(key, None, self.quorum).await;
        self.end(call, result.is_ok().then_some(Effect::Delete));
    }

    async fn backend_delete(&self, key: Key<'_>) {
        let process = self.process;
        let call = self.begin(key, "a backend's delete", Effect::Delete);
        let sent_us = process.backend().now_us();
        let is_deleted = process.send_delete(key, Deletion::Release).await.result.is_ok()
            || process.wait_for_delete(key, sent_us).await;
        self.end(call, is_deleted.then_some(Effect::Delete));
    }

    async fn lock(&self, key: Key<'_>, release: Release) -> Option<()> {
        let guarded = self.key(GUARDED_KEY)?;
        let token = self.next_number();
        let has_won = self.add(key, token).await;
        if has_won == Some(false) {
            return None;
        }

        if has_won == Some(true) {
            self.read_as_holder(Key::stored(&guarded)).await;
            self.put(Key::stored(&guarded)).await;
        }
        let hold_us = self.process.network.borrow_mut().events.rng.below(HOLD_US_MAX);
        self.process.compute_for(hold_us).await;

        match (has_won, release) {
            (None, _) | (_, Release::ByToken) => self.release_by_token(key, token).await?,
            (_, Release::Delete) => self.delete(key).await,
            (_, Release::BackendDelete) => self.backend_delete(key).await,
        }
        Some(())
    }

    /// Taking a lock begins a fresh request.
    async fn read_as_holder(&self, key: Key<'_>) {
        let process = self.process;
        let backend = process.backend();
        let began_us = process.now_us();
        backend.shared().freshness.note_lock();
        let mut requests = Requests::default().with_new(&backend.shared().freshness, Some(backend.now_us()));
        requests.locked = Some([backend.shared().freshness.clone()].into());

        let read = pin!(process.client.get::<OwnedValue>(key, true, None));
        let Ok(found) = requests.run(read).await else { return };

        let content: Content = found.map(|(version, stored)| self.number_in(key, version, &stored));
        let call = self.begin_at(key, "the holder's get", Effect::Read(content), began_us);
        self.end(call, Some(Effect::Read(content)));
    }

    async fn release_by_token(&self, key: Key<'_>, token: i64) -> Option<()> {
        let read_us = self.process.now_us();
        let found = self.read(key, Some(Quorum::One)).await.ok()?;
        let (seen, from) = found.filter(|&(_, number)| number == token)?;

        let release = Effect::Swap { from, to: None };
        let call = self.begin_at(key, "release", release, read_us);
        let only = Condition::IfNothingSince(seen);
        let result = self.process.client.remove_if(key, only, None).await;
        let effect = |has_won| if has_won { release } else { Effect::SwapRefused(from) };
        self.end(call, result.ok().map(|outcome| effect(outcome.newest)));
        Some(())
    }

    /// The timestamp and the number of a key.
    async fn read(&self, key: Key<'_>, quorum: Option<Quorum>) -> Result<Option<(Timestamp, i64)>, Error> {
        let found = self.process.client.get::<OwnedValue>(key, true, quorum).await?;
        Ok(found.map(|(version, stored)| (version.timestamp, self.number_in(key, version, &stored))))
    }

    fn number_in(&self, key: Key<'_>, version: Version, stored: &OwnedValue) -> i64 {
        let number = match self.process.decode_hit(key, version, stored.value()) {
            ReadResult::Hit { value, .. } => counter::integer_of(&value),
            _ => None,
        };
        number.expect("every write of this key stores a number")
    }

    /// `put` or `compare_and_put`. Returns whether it has stored the number.
    async fn write(&self, key: Key<'_>, number: i64, only: Condition) -> Result<bool, Error> {
        let Process { client, codec, .. } = self.process;
        let (by_clock, timestamp) = compare::put_timestamp(only, || client.backend.next_timestamp());
        let value = pickle(number);
        let put = Write::put(key, timestamp, Value::new(&value)?);
        let put = put.only(only).by_clock(by_clock);

        let (attempt, _) = if only.seen().is_some() {
            client.swap(codec, put, self.quorum).await?
        } else {
            client.put(codec, put, &[], self.quorum).await?
        };
        Ok(attempt.outcome.newest)
    }

    fn key(&self, name: &str) -> Option<Vec<u8>> {
        self.process.network.borrow().common_oracle.decisions.key(name)
    }

    fn next_number(&self) -> i64 {
        self.process.network.borrow_mut().common_oracle.decisions.next_number()
    }

    fn begin(&self, key: Key<'_>, name: &'static str, effect: Effect) -> CallId {
        self.begin_at(key, name, effect, self.process.now_us())
    }

    fn begin_at(&self, key: Key<'_>, name: &'static str, effect: Effect, began_us: u64) -> CallId {
        let history = &mut self.process.network.borrow_mut().common_oracle.decisions;
        history.begin(key.bytes(), self.process.number, name, effect, began_us)
    }

    /// Records what a call has done, or with `None` that this is unknown.
    fn end(&self, call: CallId, effect: Option<Effect>) {
        let network = &mut *self.process.network.borrow_mut();
        if let Some(began_us) = network.common_oracle.decisions.start_of_decision(call) {
            let span = Span {
                client: self.process.number,
                began_us,
                ended_us: network.events.now_us(),
            };
            S::end_decision(network, span, effect.is_none());
        }

        let history = &mut network.common_oracle.decisions;
        history.end(call, effect, network.events.now_us());

        if network.log.is_some() {
            let line = history.describe(call);
            network.log(|| line);
        }
    }
}

/// The pickle of an integer, as Python writes it.
fn pickle(number: i64) -> Vec<u8> {
    let number = i32::try_from(number).expect("a run has few writes");
    [&b"\x80\x05J"[..], &number.to_le_bytes(), b"."].concat()
}
