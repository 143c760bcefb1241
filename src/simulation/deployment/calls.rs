//! The tasks of a client: its background loop, and the calls of its application, whose results go to the oracle.

use std::cell::RefCell;
use std::ops::Range;
use std::rc::Rc;

use super::event::Call;
use super::history::{Change, Found, Outcome, Span};
use super::listeners;
use super::network::{Client, Network};
use super::plan::RECOVERY_US;
use crate::model::key::Key;
use crate::model::value::Value;
use crate::model::write::Write;
use crate::remote::backend::{Backend, HEARTBEAT_MS, Lookup};
use crate::remote::background::{EARLY_HEARTBEAT, heartbeat_pause};
use crate::simulation::client::{fill, read_near, write_as_users_do};
use crate::telemetry::counters::Miss;

/// What the tasks of one client share.
pub(super) struct Process {
    pub(super) number: usize,
    pub(super) client: Client,
    pub(super) network: Rc<RefCell<Network>>,
    pub(super) keys: Rc<[Vec<u8>]>,
}

impl Process {
    fn now_us(&self) -> u64 {
        self.network.borrow().events.now_us()
    }

    fn span_since(&self, began_us: u64) -> Span {
        Span { client: self.number, began_us, ended_us: self.now_us() }
    }

    /// The loop of `remote::background`. The world polls it after each of the client's other tasks, so that it sees their
    /// requests for an early heartbeat.
    pub(super) async fn run_background(self: Rc<Self>) {
        let (backend, mut last_repair_us) = (&self.client.backend, None);
        let pause_us = heartbeat_pause(&backend.shared().settings).as_micros() as u64;
        let early_us = pause_us.min(EARLY_HEARTBEAT.as_micros() as u64);
        loop {
            backend.shared().take_heartbeat_request();
            backend.heartbeat().await;
            self.network.borrow_mut().oracle.connect(self.number);
            listeners::follow(&self.network, self.number, &self.client);
            listeners::trust_near(&self.network, self.number, &self.client);
            self.client.recover().await;
            self.client.renew_fills().await;
            let is_recovering = backend.shared().history.has_suspects(backend.now_us());
            if is_recovering || last_repair_us.is_none_or(|at_us| self.now_us() >= at_us + HEARTBEAT_MS * 1000) {
                backend.repair_tick().await;
                last_repair_us = Some(self.now_us());
            }
            let roster = backend.roster();
            if roster.up().count() < roster.servers.len() {
                backend.shared().request_heartbeat();
            }
            backend.transport().wait(early_us, || false).await;
            backend.transport().wait(pause_us - early_us, || backend.shared().take_heartbeat_request()).await;
        }
    }

    pub(super) async fn run_call(self: Rc<Self>, call: Call) {
        match call {
            Call::Get(keys) => self.get(keys).await,
            Call::Put(key) => self.change(Change::Put, Some(key)).await,
            Call::Remove(key) => self.change(Change::Remove, Some(key)).await,
            Call::Clear => self.change(Change::Clear, None).await,
            Call::Fill(key, compute_us) => self.fill(&self.keys[key], compute_us).await,
        }
    }

    /// A guarded fill. Its entry in the oracle's history begins with its computation, which reads the database.
    async fn fill(&self, name: &[u8], compute_us: u64) {
        let (Ok(key), mut begun) = (Key::new(name), None) else { return };
        let compute = async || {
            let began_us = self.now_us();
            let number = self.network.borrow_mut().oracle.begin_change(self.number, Change::Fill, Some(name), began_us);
            let left_us = (self.network.borrow().faults_end_us + RECOVERY_US).saturating_sub(began_us);
            self.client.backend.transport().wait(compute_us.min(left_us), || false).await;
            let span = self.span_since(began_us);
            self.network.borrow_mut().oracle.end_computation(number, span);
            begun = Some((number, span));
            number.to_be_bytes().to_vec()
        };
        let result = fill(&self.client, key, compute).await.map(|outcome| outcome.newest);
        let mut network = self.network.borrow_mut();
        network.counts.writes += 1;
        if let Some((number, _)) = begun {
            let now_us = network.events.now_us();
            network.oracle.end_fill(number, now_us);
        }
        network.note(|| format!("{begun:?} Fill of {}: {result:?}", name.escape_ascii()));
    }

    async fn get(&self, indexes: Range<usize>) {
        let (began_us, mut remote) = (self.now_us(), Vec::new());
        for key in self.keys[indexes].iter().filter_map(|name| Key::new(name).ok()) {
            match read_near(&self.client, key) {
                Some(lookup) => self.report_read(key, Some(lookup), true, began_us),
                None => remote.push(key),
            }
        }
        if remote.is_empty() {
            return;
        }
        let mut lookups = self.client.read_many(&remote, None).await.unwrap_or_default().into_iter();
        remote.iter().for_each(|&key| self.report_read(key, lookups.next().and_then(Result::ok), false, began_us));
        let names: Vec<_> = remote.iter().map(|key| key.bytes()).collect();
        let span = self.span_since(began_us);
        self.network.borrow_mut().oracle.check_duration(span, &names);
    }

    fn report_read(&self, key: Key<'_>, lookup: Option<Lookup>, is_near: bool, began_us: u64) {
        let backend = &self.client.backend;
        let found = match lookup {
            Some(Lookup::Hit(record)) => {
                Found::Value(Value::stored(&record.value, record.header.form).whole().into_owned())
            }
            Some(Lookup::Miss(Miss::ServerDown)) if backend.shared().history.has_suspects(backend.now_us()) => {
                Found::Quarantined
            }
            Some(Lookup::Miss(Miss::ServerDown)) | None => Found::Failure,
            Some(Lookup::Miss(_)) => Found::Miss { is_near },
        };
        let (span, mut network) = (self.span_since(began_us), self.network.borrow_mut());
        network.counts.reads += 1;
        network.counts.hits += u64::from(matches!(found, Found::Value(_)));
        network.counts.refused += u64::from(found == Found::Failure);
        network.note(|| format!("{span:?} read {}: {found:?}, near: {is_near}", key.bytes().escape_ascii()));
        network.oracle.check_read(span, key.bytes(), &found);
    }

    /// Puts or removes a key, or clears the cache. The value of a put is its number in the oracle's history.
    async fn change(&self, change: Change, index: Option<usize>) {
        let (began_us, name) = (self.now_us(), index.map(|index| &self.keys[index][..]));
        let number = self.network.borrow_mut().oracle.begin_change(self.number, change, name, began_us);
        let value = number.to_be_bytes();
        let result = match (change, name.map(Key::new), Value::new(&value)) {
            (Change::Put, Some(Ok(key)), Ok(value)) => {
                let write = Write::put(key, self.client.backend.stamp(), value).by_clock(true);
                write_as_users_do(&self.client, write).await.map(|outcome| outcome.newest)
            }
            (_, Some(Ok(key)), _) => self.client.remove_by_clock(key, None).await.map(|outcome| outcome.newest),
            _ => self.client.clear().await.map(|()| true),
        };
        let (span, mut network) = (self.span_since(began_us), self.network.borrow_mut());
        network.counts.writes += 1;
        network.counts.refused += u64::from(result.is_err());
        network
            .note(|| format!("{span:?} {change:?} {number} of {}: {result:?}", name.unwrap_or(b"all").escape_ascii()));
        let outcome = match result {
            Ok(true) => Outcome::Acknowledged,
            Ok(false) => Outcome::Rejected,
            Err(_) => Outcome::Failed,
        };
        network.oracle.end_change(number, span, outcome);
    }
}
