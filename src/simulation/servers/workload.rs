//! The tasks of a client: its background loop, and the calls of its application, whose results go to the oracles.
//!
//! Invariant: each step on servers is a function of `Client`. This file only does what an application, or the Python layer, does.

use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use super::call::{Call, Change, MARKER, MARKER_TTL_MS, Row, Span, Started};
use super::listeners;
use super::network::{Network, SimulatedTransport, Site};
use dcc_core::model::config::Config;
use dcc_core::model::error::Error;
use dcc_core::model::key::Key;
use dcc_core::model::lifetime::Ttl;
use dcc_core::model::value::{Form, Value};
use dcc_core::model::version::{Timestamp, Version};
use dcc_core::model::write::{Condition, Write};
use dcc_core::store::fill::Computed;
use dcc_core::telemetry::counters::Miss;
use dcc_core::values::lent::OwnedValue;
use dcc_core::values::{ValueCodec, tags};
use dcc_remote::backend::Backend;
use dcc_remote::background::{EARLY_HEARTBEAT, heartbeat_pause};
use dcc_remote::client::Client;
use dcc_remote::client::edits::{NoDictionaries, Verb};
use dcc_remote::client::fill::Fill;

/// Where the end of the faults is planned, computations end this long after it, and every call must succeed from then on.
pub(super) const RECOVERY_US: u64 = 2_000_000;

/// The pickle of the integer 0.
const ZERO: &[u8] = b"\x80\x05K\0.";

/// The result of reading one key.
#[derive(Debug)]
pub(super) enum Seen {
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
pub(super) struct Ended {
    /// Whether it was applied.
    pub(super) result: Result<bool, Error>,
    /// The version that a put, a remove or a fill wrote or tried.
    pub(super) version: Option<Version>,
    /// How many servers hold a put or a remove.
    pub(super) reached: u8,
}

impl From<Result<bool, Error>> for Ended {
    fn from(result: Result<bool, Error>) -> Self {
        Self {
            result,
            version: None,
            reached: 0,
        }
    }
}

/// How a simulator's oracle learns of calls.
pub(super) trait Checked: Site {
    type Backend: Backend<Transport = SimulatedTransport<Self>>;

    fn begin_change(process: &Process<Self>, started: &Started);

    /// A fill is about to store its value.
    fn end_computation(process: &Process<Self>, started: &Started);

    fn end_change(process: &Process<Self>, started: &Started, ended: &Ended);

    fn check_read(process: &Process<Self>, span: Span, key: Key<'_>, seen: &Seen);

    /// A read of these keys from the servers has ended.
    fn check_duration(_network: &mut Network<Self>, _span: Span, _keys: &[&[u8]]) {}

    /// Whether the oracle lets a read return a value that only a fill has replaced.
    fn allows_refills() -> bool {
        false
    }

    /// Whether nothing has happened so far that may lose a write.
    fn is_undisturbed(network: &Network<Self>) -> bool;
}

/// What the tasks of one client share.
pub(super) struct Process<S: Checked> {
    pub(super) number: usize,
    pub(super) client: Client<S::Backend>,
    pub(super) network: Rc<RefCell<Network<S>>>,
    pub(super) codec: ValueCodec,
}

impl<S: Checked> Process<S> {
    pub(super) fn new(number: usize, backend: S::Backend, network: Rc<RefCell<Network<S>>>) -> Self {
        let codec = ValueCodec::new(&Config::new(1, None).expect("one node is valid"));
        Self {
            number,
            client: Client::new(backend),
            network,
            codec,
        }
    }

    pub(super) const fn backend(&self) -> &S::Backend {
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

    /// Lets a computation take its time, which ends with the recovery after the last fault at the latest.
    pub(super) async fn spend(&self, compute_us: u64) {
        let left_us = self
            .network
            .borrow()
            .faults_end_us
            .saturating_add(RECOVERY_US)
            .saturating_sub(self.now_us());
        self.backend().transport().wait(compute_us.min(left_us), || false).await;
    }

    /// Stands in for the background thread.
    pub(super) async fn run_background(&self) {
        let backend = self.backend();
        let mut last_repair_us = None;
        let pause_us = heartbeat_pause(&backend.shared().settings).as_micros() as u64;
        let early_us = pause_us.min(EARLY_HEARTBEAT.as_micros() as u64);
        let listen = || {
            listeners::follow(&self.network, self.number, backend);
            listeners::trust_near(&self.network, self.number, backend);
        };
        loop {
            self.client.tick(&mut last_repair_us, listen, || {}).await;
            backend.transport().wait(early_us, || false).await;
            backend
                .transport()
                .wait(pause_us - early_us, || backend.shared().take_heartbeat_request())
                .await;
        }
    }

    pub(super) async fn run_call(self: Rc<Self>, call: Call) {
        // Only a key or a value that is too long fails here, and plans have none.
        let _ = self.try_call(call).await;
    }

    async fn try_call(&self, call: Call) -> Result<(), Error> {
        match call {
            Call::Get { keys } => {
                self.get_many(&keys.iter().map(|key| Key::new(key)).collect::<Result<Vec<_>, _>>()?)
                    .await
            }
            Call::Put {
                key,
                value,
                timestamp,
                ttl_ms,
                if_absent,
            } => {
                let started = self.started(if if_absent { Change::Add } else { Change::Put }, Some(&key), ttl_ms);
                let started = self.begin(Started {
                    value: value.unwrap_or(started.value),
                    ..started
                });
                self.end(
                    &started,
                    self.put(Key::new(&key)?, &started, timestamp.and_then(Timestamp::new))
                        .await?,
                );
            }
            Call::Remove { key, timestamp } => {
                let started = self.begin(self.started(Change::Remove, Some(&key), None));
                self.end(
                    &started,
                    self.remove(Key::new(&key)?, timestamp.and_then(Timestamp::new)).await,
                );
            }
            Call::Touch { key, ttl_ms } => {
                let started = self.begin(self.started(Change::Touch, Some(&key), ttl_ms));
                self.end(&started, self.client.touch(Key::new(&key)?, ttl(ttl_ms)).await.into());
            }
            Call::Increment { key } => self.increment(Key::new(&key)?).await?,
            Call::Compute {
                key,
                compute_us,
                ttl_ms,
                is_tagged,
            } => {
                let key = Key::new(&key)?;
                if let Some(fill) = self.get_or_begin_fill(key, is_tagged).await? {
                    let marker = if is_tagged { self.marker().await? } else { None };
                    self.compute(key, fill, compute_us, ttl_ms, marker).await?;
                }
            }
            Call::Fill { key, compute_us } => {
                let key = Key::new(&key)?;
                if let Some(fill) = self.client.begin_fills(&[key]).await?.pop() {
                    self.compute(key, fill, compute_us, None, None).await?;
                }
            }
            Call::Nested(call) => _ = self.call_nested(&call, call.level).await?,
            Call::GetThenSet {
                key,
                compute_us,
                is_add,
            } => self.get_then_set(Key::new(&key)?, compute_us, is_add).await?,
            Call::Delete { key, deletion } => self.delete(Key::new(&key)?, deletion).await?,
            Call::Clear => {
                let started = self.begin(self.started(Change::Clear, None, None));
                self.end(&started, self.client.clear().await.map(|()| true).into());
            }
        }
        Ok(())
    }

    /// The next change, whose value is its number.
    fn started(&self, change: Change, key: Option<&[u8]>, ttl_ms: Option<u64>) -> Started {
        let number = self.network.borrow().counts.writes;
        let began_us = self.now_us();
        let client_ms = self.backend().now_ms();
        let key = key.map(<[u8]>::to_vec);
        let value = number.to_be_bytes().to_vec();
        Started {
            number,
            change,
            key,
            value,
            ttl_ms,
            marker: None,
            began_us,
            client_ms,
        }
    }

    fn begin(&self, started: Started) -> Started {
        S::begin_change(self, &started);
        let mut network = self.network.borrow_mut();
        network.counts.writes += 1;
        network.common_oracle.begin_change(&started);
        started
    }

    fn end(&self, started: &Started, ended: Ended) {
        S::end_change(self, started, &ended);
        let span = self.span_since(started.began_us);
        let client_ms = self.backend().now_ms();
        let Started {
            change, number, ttl_ms, ..
        } = started;
        let mut network = self.network.borrow_mut();
        network.counts.refused += u64::from(ended.result.is_err());
        network.common_oracle.end_change(started, client_ms);
        let name = started.key.as_deref().unwrap_or(b"all").escape_ascii();
        network.note(|| format!("{span:?} {change:?} {number} of {name}, TTL {ttl_ms:?}: {ended:?}"));
    }

    /// Runs a read, and also returns the earliest time that the client's clock showed meanwhile. That clock steps back when it
    /// follows another server.
    async fn watch_clock<T>(&self, read: impl Future<Output = T>) -> (T, u64) {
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
    fn report_read(&self, key: Key<'_>, seen: &Seen, began_us: u64, client_ms: u64) {
        let span = self.span_since(began_us);
        let mut marker = None;
        {
            let mut network = self.network.borrow_mut();
            network.counts.reads += 1;
            network.note(|| format!("{span:?} read {}: {seen:?}", key.bytes().escape_ascii()));
            if let Seen::Hit { value, .. } = seen {
                network.counts.hits += 1;
                network.common_oracle.check_hit(span, key.bytes(), value, client_ms);
                marker = network.common_oracle.marker_of(key.bytes(), value);
            }
        }
        S::check_read(self, span, key, seen);
        // A hit of a tagged value says that the tag's marker is unchanged. So it counts as a read of that marker.
        if let (Some((version, value)), Ok(key)) = (marker, Key::new(MARKER)) {
            S::check_read(self, span, key, &Seen::Hit { version, value });
        }
    }

    pub(super) fn hit(&self, key: Key<'_>, version: Version, stored: Value<'_>) -> Seen {
        match self.codec.unpack(key, version, stored, &NoDictionaries) {
            Ok((bytes, form)) => Seen::Hit {
                version,
                value: Value::stored(&bytes, form).whole().into_owned(),
            },
            // The oracles reject it as a value that was never put.
            Err(error) => Seen::Hit {
                version,
                value: error.to_string().into_bytes(),
            },
        }
    }

    async fn get_many(&self, keys: &[Key<'_>]) {
        let began_us = self.now_us();
        let mut misses = vec![None; keys.len()];
        // A tagged value in the near cache may still need its marker from a server.
        let is_remote = |key: &&Key<'_>| {
            let mut is_tagged = false;
            self.client
                .get_near(**key, false, true, &mut |_, lent| is_tagged = lent.tagged().is_some())
                .is_none()
                || is_tagged
        };
        let remote: Vec<_> = keys.iter().filter(is_remote).map(|key| key.bytes()).collect();
        let read = self
            .client
            .get_many_with_reasons::<OwnedValue>(keys, None, |at, why| misses[at] = Some(why));
        let (all, client_ms) = self.watch_clock(read).await;
        for ((&key, found), miss) in keys.iter().zip(all).zip(misses) {
            let seen = match (found, miss) {
                (Ok(Some((version, stored))), _) => self.hit(key, version, stored.value()),
                (Ok(None), Some(Miss::ServerDown)) => Seen::ServerDown,
                (Ok(None), _) => Seen::Miss {
                    is_near: !remote.contains(&key.bytes()),
                },
                (Err(_), _) => Seen::Error,
            };
            self.report_read(key, &seen, began_us, client_ms);
        }
        if !remote.is_empty() {
            let span = self.span_since(began_us);
            S::check_duration(&mut self.network.borrow_mut(), span, &remote);
        }
    }

    /// The version and the value of a key, if a read finds one.
    pub(super) async fn get(&self, key: Key<'_>) -> Option<(Version, Vec<u8>)> {
        let began_us = self.now_us();
        let (found, client_ms) = self.watch_clock(self.client.get::<OwnedValue>(key, true, None)).await;
        let (version, stored) = found.ok()??;
        let seen = self.hit(key, version, stored.value());
        self.report_read(key, &seen, began_us, client_ms);
        if let Seen::Hit { value, .. } = seen {
            Some((version, value))
        } else {
            None
        }
    }

    async fn put(&self, key: Key<'_>, started: &Started, timestamp: Option<Timestamp>) -> Result<Ended, Error> {
        let stamp = timestamp.unwrap_or_else(|| self.backend().stamp());
        let lifetime = self.client.lifetime_from_now(ttl(started.ttl_ms));
        let only = if started.change == Change::Add {
            Condition::IfAbsent
        } else {
            Condition::Always
        };
        let put = Write::put_expiring(key, stamp, Value::new(&started.value)?, lifetime)
            .only(only)
            .by_clock(timestamp.is_none());
        let last = self.client.put(&self.codec, put, &[], None).await.map(|(last, _)| last);
        let (timestamp, reached) = last
            .as_ref()
            .map_or((stamp, 0), |last| (last.timestamp, last.outcome.reached));
        Ok(Ended {
            result: last.map(|last| last.outcome.newest),
            version: Some(Version {
                timestamp,
                ..put.version
            }),
            reached,
        })
    }

    async fn remove(&self, key: Key<'_>, timestamp: Option<Timestamp>) -> Ended {
        let tried = Version::remove(timestamp.unwrap_or_else(|| self.backend().stamp()));
        let written = match timestamp {
            Some(_) => self
                .client
                .remove(key, timestamp, None)
                .await
                .map(|(last, _)| (tried, last.outcome)),
            // Unlike `remove`, which calls it, this returns the tombstone's version.
            None => self
                .client
                .remove_by_clock(key, None)
                .await
                .map(|outcome| (outcome.version, outcome.into())),
        };
        let (version, reached) = written
            .as_ref()
            .map_or((tried, 0), |(version, outcome)| (*version, outcome.reached));
        Ended {
            result: written.map(|(_, outcome)| outcome.newest),
            version: Some(version),
            reached,
        }
    }

    async fn increment(&self, key: Key<'_>) -> Result<(), Error> {
        let Some(increment) = self.network.borrow_mut().common_oracle.begin_increment(key.bytes()) else {
            return Ok(());
        };
        let started = self.begin(self.started(Change::Increment, Some(key.bytes()), None));
        let sum = self
            .client
            .increment(&self.codec, key, increment.amount, Some(Ttl::Forever), None)
            .await;
        self.end(&started, sum.clone().map(|sum| sum.is_some()).into());
        if let Some(sum) = sum?.flatten() {
            let span = self.span_since(started.began_us);
            let network = &mut *self.network.borrow_mut();
            let is_undisturbed = S::is_undisturbed(network);
            network.note(|| format!("  added {:#x}, and got {sum:#x}", increment.amount));
            network
                .common_oracle
                .check_sum(span, key.bytes(), increment, sum, is_undisturbed);
        } else {
            // A fleet's scripts create no counter. The next increment turns this integer into one.
            let zero = Write::put(key, self.backend().stamp(), Value::new(ZERO)?);
            self.client
                .put(&self.codec, zero.only(Condition::IfAbsent).by_clock(true), &[], None)
                .await?;
        }
        Ok(())
    }

    /// The first half of `get_or_compute`. Returns the fill if the key has no value and this client has got the lease.
    async fn get_or_begin_fill(&self, key: Key<'_>, is_tagged: bool) -> Result<Option<Fill>, Error> {
        let began_us = self.now_us();
        let markers = if is_tagged { vec![Key::new(MARKER)?] } else { Vec::new() };
        let (found, client_ms) = self.watch_clock(self.client.get_or_begin_fill(key, &markers)).await;
        match found? {
            Some((Some(record), _)) => {
                let seen = self.hit(
                    key,
                    record.header.version,
                    Value::stored(&record.value, record.header.form),
                );
                self.report_read(key, &seen, began_us, client_ms);
                Ok(None)
            }
            Some((None, Some(fill))) => {
                self.report_read(key, &Seen::Miss { is_near: false }, began_us, client_ms);
                Ok(Some(fill))
            }
            None if self.get(key).await.is_some() => Ok(None),
            _ => Ok(self
                .client
                .begin_fills(&[key])
                .await?
                .pop()
                .filter(|fill| fill.start.is_granted)),
        }
    }

    /// Reads the tag's marker, after creating it if there is none.
    async fn marker(&self) -> Result<Option<(Version, Vec<u8>)>, Error> {
        let key = Key::new(MARKER)?;
        if let Some(found) = self.get(key).await {
            return Ok(Some(found));
        }
        let started = self.begin(self.started(Change::Add, Some(MARKER), Some(MARKER_TTL_MS)));
        let add = Verb::Add(started.value.clone(), Form::Raw, ttl(started.ttl_ms));
        let ended = match self.client.read_and_apply(&self.codec, &[key], &add).await.transpose() {
            Some(all) => all.map(|all| all.iter().all(|met| met.is_done)).into(),
            None => self.put(key, &started, None).await?,
        };
        self.end(&started, ended);
        Ok(self.get(key).await)
    }

    /// Computes the value of a fill, and ends the fill. With the tag's `marker`, the value has that tag. Returns
    /// the version and the value if they were stored.
    pub(super) async fn compute(
        &self,
        key: Key<'_>,
        mut fill: Fill,
        compute_us: u64,
        ttl_ms: Option<u64>,
        marker: Option<(Version, Vec<u8>)>,
    ) -> Result<Option<Row>, Error> {
        let started = self.begin(Started {
            marker,
            ..self.started(Change::Fill, Some(key.bytes()), ttl_ms)
        });
        self.spend(compute_us).await;
        S::end_computation(self, &started);
        // The TTL counts from now, and the clock may step back before the value is stored.
        let started = Started {
            client_ms: started.client_ms.max(self.backend().now_ms()),
            ..started
        };
        if started.marker.is_some() {
            self.client.extend_marker(
                &mut fill,
                Key::new(MARKER)?,
                ttl(Some(2 * MARKER_TTL_MS)),
                ttl(Some(3 * MARKER_TTL_MS)),
            );
        }
        let computed = Computed {
            value: (started.value.clone(), Form::Raw),
            timestamp: fill.start.timestamp,
            lifetime: self.client.lifetime_from_now(ttl(ttl_ms)).of_result(),
            tags: tags::write(started.marker.iter().map(|(version, _)| (MARKER, version.timestamp))),
        };
        let version = Some(computed.pack(key, &self.codec)?.write().version);
        let results = self.client.end_fills(&self.codec, vec![(fill, Some(computed))]).await;
        let result = results.and_then(|mut results| results.remove(0));
        let stored = version
            .filter(|_| matches!(result, Ok(true)))
            .map(|version| (version, started.value.clone()));
        self.end(
            &started,
            Ended {
                result,
                version,
                reached: 0,
            },
        );
        Ok(stored)
    }
}

fn ttl(ms: Option<u64>) -> Ttl {
    ms.map_or(Ttl::Forever, |ms| Ttl::For(Duration::from_millis(ms)))
}
