//! ```text
//!   Exchange: server 3, [Put a, Put b, Read c]  ->  EVALSHA put a b, GET c      one message, two commands (writer.rs)
//!                  [answer, answer, answer]     <-  [header, header], value     (reader.rs)
//! ```
//! Carries what the fleet asks to real servers: all messages are sent, then all answers are read. A thread waits for them, a task
//! of an event loop sleeps (way.rs).
//!
//! Promise: a call ends within two timeouts, and mostly within one. What a server did not do because it had forgotten a script
//! is sent again, and so is what may be done twice when the connection was lost before the answer came.

mod decode;
mod encode;
mod in_flight;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::Poll;
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;

use super::protocol::keyspace::Keyspace;
use super::protocol::member::Member;
use super::protocol::request::{BatchReply, Request, Response, ServerBatch, Transport, TransportError};
use super::protocol::script::TEXTS;
use crate::model::error::Error;
use crate::model::hash::{digest, point};
use crate::model::hybrid_clock;
use crate::model::ids::NodeId;
use crate::resp::{Commands, Reply};
use crate::system::warn_once::warn_once;
use crate::wire::{
    ConnectionError, Endpoint, EventLoop, Health, OnPush, STEP_BYTES, Server, ServerError, ServerErrorKind, ServerInfo,
    Settings, WrongUrl,
};
use in_flight::{InFlight, Missing};

thread_local! {
    /// What this thread sent last: its room is used again.
    static COMMANDS: Cell<Commands> = Cell::default();
}

/// Why a server is not asked that is none of this machine.
const NOT_LOCAL: &str = "it is asked over a network, and this cache reads pickles that nobody signed: give signing_key=, \
                         decode=\"plain\" or a serializer=, or say unsigned=True";

/// What may be done twice is sent again so often, when it is lost with its connection.
const LOST_MAX: u32 = 3;

/// That moment is this part of a timeout.
const GRACE_PART: u32 = 4;

/// A rest is taken in pieces of this length: so soon it can be ended.
const NAP: Duration = Duration::from_millis(50);

/// What a URL names.
///
/// # Errors
/// [`Error::Url`].
pub fn endpoint(url: impl AsRef<str>) -> Result<Endpoint, Error> {
    url.as_ref().parse().map_err(|why: WrongUrl| Error::Url { why: why.to_string() })
}

/// Real servers.
pub struct RespTransport {
    keyspace: Keyspace,
    timeout: Duration,
    settings: Settings,
    /// Those that the user named, with their passwords.
    named: Vec<Endpoint>,
    /// No others than those of this machine.
    only_local: bool,
    /// Nothing is sent, because a test says so.
    is_cut_off: AtomicBool,
    /// What the scripts are called, on every server alike: known since the first connection.
    scripts: OnceLock<Vec<String>>,
    servers: ArcSwap<BTreeMap<NodeId, Arc<Server>>>,
}

/// A message on its way.
struct Message {
    responses: Vec<Option<Response>>,
    /// The asks that are sent, and which of them each command is for.
    asked: Vec<usize>,
    commands: Vec<Range<usize>>,
    sent: Result<(Arc<Server>, InFlight), TransportError>,
    /// So often was it lost, with its connection.
    lost: u32,
    /// It has many bytes.
    is_long: bool,
}

impl RespTransport {
    /// Servers that are let in as these, for a cache whose keys begin with this prefix. Every call ends after `timeout`.
    pub fn new(named: Vec<Endpoint>, prefix: &str, timeout: Duration, settings: Settings) -> Self {
        let scripts = TEXTS.iter().map(|&text| text.to_owned()).collect();
        let settings = Settings { scripts, ..settings };
        Self {
            keyspace: Keyspace::new(prefix),
            timeout,
            settings,
            named,
            only_local: false,
            is_cut_off: AtomicBool::new(false),
            scripts: OnceLock::new(),
            servers: ArcSwap::default(),
        }
    }

    /// The same without servers that are asked over a network.
    pub fn only_local(self, only_local: bool) -> Self {
        Self { only_local, ..self }
    }

    /// How a server is, as far as this process knows.
    pub fn health(&self, id: NodeId) -> Option<Health> {
        self.servers.load().get(&id).map(|server| server.health())
    }

    /// Starts or ends a simulated outage, in which nothing is sent. Returns whether there was one before.
    pub(super) fn cut_off(&self, is_cut_off: bool) -> bool {
        self.is_cut_off.swap(is_cut_off, Ordering::Relaxed)
    }

    /// Gives the connections back, each as soon as nobody waits for it. A conversation that goes on finds no server.
    pub(super) fn disconnect(&self) {
        self.servers.store(Arc::default());
    }

    /// Connects to a server that may join, and says which run of it that is.
    ///
    /// # Errors
    /// When it cannot be reached or is of no use.
    pub fn reach(&self, address: &str) -> Result<u64, ConnectionError> {
        let server = self.server(address).ok_or_else(|| ConnectionError::Down(NOT_LOCAL.into()))?;
        server.connect(Instant::now() + self.settings.connect_timeout).map(|facts| run_of(&facts))
    }

    /// What keys are called there.
    pub(super) const fn keyspace(&self) -> &Keyspace {
        &self.keyspace
    }

    /// Another connection to a server that the ring document names, for what it says unasked.
    pub(super) fn listener(&self, address: &str, on_push: OnPush) -> Option<Server> {
        let name = format!("{}-near", self.settings.name);
        let settings =
            Settings { name, scripts: Vec::new(), on_push: Some(on_push), is_quiet: true, ..self.settings.clone() };
        Some(Server::new(self.endpoint(address)?, settings))
    }

    /// A server that the ring document names.
    fn server(&self, address: &str) -> Option<Arc<Server>> {
        let endpoint = self.endpoint(address)?;
        let known = self.servers.load().values().find(|server| *server.endpoint() == endpoint).cloned();
        known.or_else(|| Some(Arc::new(Server::new(endpoint, self.settings.clone()))))
    }

    /// Where it is, and with which password. One that the user did not name is let in as the first that was.
    fn endpoint(&self, address: &str) -> Option<Endpoint> {
        if let Some(endpoint) = self.named.iter().find(|endpoint| endpoint.to_string() == address) {
            return Some(endpoint.clone());
        }
        let endpoint = address.parse::<Endpoint>().ok()?.let_in_as(self.named.first()?);
        if self.only_local && !endpoint.is_local() {
            warn_once(&format!("{endpoint}: {NOT_LOCAL}"));
            return None;
        }
        Some(endpoint)
    }

    /// Sends the asks with these numbers, `again` if they may have arrived before; with `load`, the scripts before them.
    fn send(
        &self,
        batch: &ServerBatch<'_>,
        (asked, again): (Vec<usize>, bool),
        load: bool,
        deadline: Instant,
    ) -> Message {
        let responses = vec![None; batch.requests.len()];
        let mut commands = Vec::with_capacity(asked.len());
        let mut is_long = false;
        let mut send = || {
            let server = self.servers.load().get(&batch.server).cloned();
            let server = server.filter(|_| !self.is_cut_off.load(Ordering::Relaxed)).ok_or(TransportError::Down)?;
            let scripts = match self.scripts.get() {
                Some(scripts) => scripts,
                // No server was ever there, and a task does not wait for one: the beat in the background does.
                None if EventLoop::present().is_some() => return Err(TransportError::Down),
                None => {
                    let facts = server.connect(Instant::now() + self.settings.connect_timeout).map_err(unanswered)?;
                    self.scripts.get_or_init(|| facts.scripts.clone())
                }
            };
            let mut bytes = COMMANDS.take();
            bytes.clear();
            if load {
                for text in TEXTS {
                    bytes.command(b"SCRIPT", 2).argument(b"LOAD").argument(text.as_bytes());
                }
            }
            encode::write(&self.keyspace, scripts, &batch.requests, (&asked, again), &mut bytes, &mut commands);
            is_long = bytes.bytes().len() > STEP_BYTES;
            let sent = InFlight::send(&server, &bytes, deadline, self.timeout);
            COMMANDS.set(bytes);
            Ok((server, sent.map_err(unanswered)?))
        };
        let sent = send();
        Message { responses, asked, commands, sent, lost: 0, is_long }
    }

    /// Waits for the answers to a message.
    async fn receive(
        &self,
        batch: &ServerBatch<'_>,
        mut message: Message,
        deadline: Instant,
        began: Instant,
    ) -> Result<BatchReply, TransportError> {
        let mut loaded = false;
        loop {
            let Message { mut responses, asked, commands, sent, lost, .. } = message;
            let ((server, sent), skipped) = (sent?, if loaded { TEXTS.len() } else { 0 });
            let until = sent.until(deadline);
            let (mut refused, mut again) = (None, Vec::new());
            let read = |place: usize, reply: Reply<'_>, facts: &ServerInfo| {
                let Some(of) = place.checked_sub(skipped).and_then(|place| commands.get(place)) else { return };
                let of = &asked[of.clone()];
                match decode::read(&self.keyspace, &batch.requests, of, reply, run_of(facts), &mut responses) {
                    Err(refusal) if refusal.kind == ServerErrorKind::NoScript && !loaded => again.extend(of),
                    Err(refusal) => refused = Some(refusal),
                    Ok(()) => {}
                }
            };
            let facts = match sent.receive(&server, deadline, read).await {
                Ok(facts) => facts,
                Err(Missing { why, has_left }) => {
                    let is_lost =
                        matches!(why, ConnectionError::Lost(_)) && until.is_none_or(|until| Instant::now() < until);
                    if is_lost && lost < LOST_MAX && (!has_left || batch.requests.iter().all(Request::may_be_repeated))
                    {
                        message = Message {
                            responses,
                            lost: lost + 1,
                            ..self.send(batch, (asked, has_left || lost > 0), loaded, deadline)
                        };
                        continue;
                    }
                    return Err(if has_left { unanswered(why) } else { unanswered(why.before_sending()) });
                }
            };
            if refused.is_none() && !again.is_empty() {
                // Somebody made it forget all scripts. Whatever else was asked is done, and is not asked again.
                loaded = true;
                message = Message { responses, lost, ..self.send(batch, (again, lost > 0), true, deadline) };
                continue;
            }
            let link = point(&[run_of(&facts), facts.connection_id.cast_unsigned()]) | 1;
            let took_us = u64::try_from(began.elapsed().as_micros()).unwrap_or(u64::MAX);
            return match (refused.map(Arc::new), responses.into_iter().collect::<Option<Vec<_>>>()) {
                (Some(refusal), _) => {
                    server.refuse(Arc::clone(&refusal));
                    Err(TransportError::Refused(refusal))
                }
                (None, Some(responses)) => Ok(BatchReply { link, took_us, responses }),
                (None, None) => Err(TransportError::Silent),
            };
        }
    }
}

/// A number for a run of a server. 0 when the user may not ask for it: the beat says so.
fn run_of(facts: &ServerInfo) -> u64 {
    facts.run_id.as_ref().map_or(0, |run| digest(run.as_bytes()) | 1)
}

fn unanswered(why: ConnectionError) -> TransportError {
    match why {
        ConnectionError::Down(_) => TransportError::Down,
        ConnectionError::Refused(refusal) => TransportError::Refused(refusal),
        ConnectionError::Timeout | ConnectionError::Lost(_) => TransportError::Silent,
    }
}

impl Transport for RespTransport {
    async fn execute<'a>(&'a self, mut batches: Vec<ServerBatch<'a>>) -> Vec<ServerBatch<'a>> {
        let began = Instant::now();
        let mut deadline = began + self.timeout;
        let mut messages = Vec::with_capacity(batches.len());
        // Who waited in vain for one server has a moment left for each of the others: their answers may be there already.
        let with_grace = |deadline: Instant| {
            deadline.max((Instant::now() + self.timeout / GRACE_PART).min(began + 2 * self.timeout))
        };
        for batch in &batches {
            let message = self.send(batch, ((0..batch.requests.len()).collect(), false), false, with_grace(deadline));
            // A long request or reply, or connecting, takes none of the other servers' time.
            if message.is_long && message.sent.is_ok() || deadline < Instant::now() + self.timeout / 2 {
                deadline = Instant::now() + self.timeout;
            }
            messages.push(message);
        }
        for (batch, message) in batches.iter_mut().zip(messages) {
            batch.heard = self.receive(batch, message, with_grace(deadline), began).await;
            if matches!(&batch.heard, Ok(heard) if u128::from(heard.took_us) > self.timeout.as_micros()) {
                deadline = Instant::now() + self.timeout;
            }
        }
        if EventLoop::present().is_none() {
            turn().await;
        }
        batches
    }

    fn send_no_reply(&self, batches: Vec<ServerBatch<'_>>) {
        let deadline = Instant::now() + self.timeout;
        for batch in &batches {
            let all = (0..batch.requests.len()).collect();
            // Its replies are thrown away by whoever reads next.
            drop(self.send(batch, (all, false), false, deadline));
        }
    }

    fn set_members(&self, members: &[Member]) {
        let known = |member: &Member| Some((member.member_id.id, self.server(&member.address)?));
        self.servers.store(Arc::new(members.iter().filter_map(known).collect()));
    }

    async fn sleep(&self, ms: u64) {
        let until = Instant::now() + Duration::from_millis(ms);
        loop {
            let left = until.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return;
            }
            std::thread::sleep(left.min(NAP));
            turn().await;
        }
    }

    fn now_us(&self) -> u64 {
        hybrid_clock::steady_now_us()
    }

    fn ticket(&self) -> u64 {
        static LAST: AtomicU64 = AtomicU64::new(0);
        let words = [LAST.fetch_add(1, Ordering::Relaxed), std::process::id().into(), hybrid_clock::now().get()];
        point(&words) | 1
    }
}

/// Gives whoever waits a look before the conversation goes on.
async fn turn() {
    let mut was_looked_at = false;
    poll_fn(|_| if std::mem::replace(&mut was_looked_at, true) { Poll::Ready(()) } else { Poll::Pending }).await;
}

/// What a user lacks who may not ask a server for its run.
pub(super) fn no_run() -> ServerError {
    ServerError::of(
        b"NOPERM the user may not run the 'info' command, which tells a server that restarted from one that went on",
    )
}
