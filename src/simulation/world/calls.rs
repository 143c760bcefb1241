//! Runs the calls of clients and nodes in a simulated cluster, message by message.
//! ```text
//!   a put, get, remove, touch or gossip    ->  its next message  ->  network  ->  node  ->  network  ->  its next message
//!                                                   |  lost: a timeout
//! ```

use std::time::Duration;

use super::messages::{Answered, Carried, Operation, changed_by, owned};
use super::{Event, World, observe};
use crate::oracle::{Cause, KeyNumber, Where};
use dcc_core::model::ids::NodeId;
use dcc_core::model::key::Key;
use dcc_core::model::known::{Known, Read};
use dcc_core::model::lifetime::Lifetime;
use dcc_core::model::value::Value;
use dcc_core::model::version::{Timestamp, Version};
use dcc_core::model::write::Write;
use dcc_core::store::Outcome;
use dcc_core::values::lent::BorrowedValue;
use dcc_embedded::cluster::anti_entropy::AntiEntropy;
use dcc_embedded::cluster::get::Answer;
use dcc_embedded::cluster::get::Get;
use dcc_embedded::cluster::{Turn, Writing};
use dcc_embedded::node::Node;
use dcc_embedded::protocol::{Peer, Reply, Request, Written};
use dcc_embedded::runtime::{Runtime, Unreached, Wait};

/// A caller's timeout for a message, in microseconds of virtual time.
const TIMEOUT_US: u64 = 500_000;
/// A membership change takes an unknown time, so a call that meets one retries after this pause.
const PAUSE_US: u64 = 1_000;

/// A call or an anti-entropy exchange in progress.
pub(super) struct Call<'w> {
    home: NodeId,
    pub(super) turn: u32,
    kind: Kind<'w>,
}

/// The kind and state of a call.
enum Kind<'w> {
    Write {
        writing: Writing<'w>,
        key: Key<'w>,
        version: Version,
        promised: Option<Version>,
    },
    Read {
        get: Get,
        key: Key<'w>,
        best: Option<Best>,
        heard: Vec<Read>,
        promised: Option<Version>,
        /// For a touch: the new TTL of the value found.
        touch: Option<Option<Duration>>,
    },
    AntiEntropy(AntiEntropy),
}

/// A read's best result so far.
struct Best {
    version: Version,
    /// The value matches its version's digest.
    is_right: bool,
    heard_us: u64,
}

impl<'w> World<'w> {
    /// Starts a client's operation.
    pub(super) fn start(&mut self, home: NodeId, operation: Operation<'w>) {
        if self.is_quiet {
            return;
        }
        self.use_clock_of(home);
        let (key, touch, write) = match operation {
            Operation::Get { key } => (key, None, None),
            Operation::Touch { key, ttl } => (key, Some(ttl), None),
            Operation::Remove { key, timestamp } => (key, None, Some((timestamp, None, None))),
            Operation::Put {
                key,
                value,
                timestamp,
                ttl,
            } => (key, None, Some((timestamp, Some(value), ttl))),
        };
        let Ok(key) = Key::new(key) else { return };
        let number = self.oracle.number(key.bytes());
        let Some((timestamp, value, ttl)) = write else {
            self.counts.reads += 1;
            self.read_keys.insert(key.bytes(), key);
            let get = self.cluster.begin_read(key, None);
            let promised = self.oracle.promised(number);
            return self.begin(
                home,
                Kind::Read {
                    get,
                    key,
                    best: None,
                    heard: Vec::new(),
                    promised,
                    touch,
                },
            );
        };
        let Some(timestamp) = Timestamp::new(timestamp) else {
            return;
        };
        let write = match value.map(Value::new) {
            None => Write::remove(key, timestamp),
            Some(Ok(value)) => {
                self.values.insert(value.digest(), value);
                let lifetime = ttl.map_or(Lifetime::NONE, |ttl| Lifetime::new(self.clock_ms(home), Some(ttl)));
                Write::put_expiring(key, timestamp, value, lifetime)
            }
            Some(Err(_)) => return,
        };
        self.counts.writes += 1;
        self.write(home, number, write, ttl);
    }

    /// Starts a client's write, whose value expires after `ttl`.
    fn write(&mut self, home: NodeId, number: KeyNumber, write: Write<'w>, ttl: Option<Duration>) {
        let key = write.key;
        match self.cluster.begin(write, None, None) {
            Ok(writing) => {
                let ends_us = ttl.map(|ttl| self.network.now_us() + ttl.as_micros() as u64);
                self.oracle.issue(number, write.version, ends_us);
                let promised = self.oracle.promised(number);
                self.begin(
                    home,
                    Kind::Write {
                        writing,
                        key,
                        version: write.version,
                        promised,
                    },
                );
            }
            Err(_) => self.counts.refused += 1,
        }
    }

    /// Handles calls in progress after a clear. Writes may land after it. Reads may return data from before it, so they
    /// are dropped unchecked.
    pub(super) fn go_on_after_clear(&mut self) {
        for call in &mut self.calls {
            match call.as_mut().map(|call| &mut call.kind) {
                Some(Kind::Write {
                    writing, key, promised, ..
                }) => {
                    let key = self.oracle.number(key.bytes());
                    self.oracle.issue(key, writing.version(), None);
                    *promised = None;
                }
                Some(Kind::Read { .. }) => *call = None,
                _ => {}
            }
        }
    }

    fn begin(&mut self, home: NodeId, kind: Kind<'w>) {
        self.calls.push(Some(Box::new(Call { home, turn: 0, kind })));
        self.advance(self.calls.len() - 1);
    }

    /// Runs a node's gossip round, and schedules its next one.
    pub(super) fn gossip_tick(&mut self, node: NodeId) {
        if self.is_quiet {
            return;
        }
        let wait = self.gossip_us * 3 / 4 + self.network.chance.below(self.gossip_us / 2);
        self.network.after(wait, Event::Gossip { node });
        self.gossip(node);
        if node == 0 {
            let before = self.cluster.view().epoch();
            self.release_handed_over();
            self.counts.outgrown += u64::from(self.cluster.mind_outgrown());
            if self.cluster.view().epoch() != before {
                self.observe_all();
            }
        }
    }

    pub(super) fn gossip(&mut self, node: NodeId) {
        let round = self.rounds[usize::from(node)];
        self.rounds[usize::from(node)] += 1;
        self.use_clock_of(node);
        if self.cluster.runtime().incarnation(node).is_some() && self.cluster.view().live().contains(node) {
            let exchanges = self.cluster.exchanges_of(node, round);
            // Expired entries have been reclaimed.
            self.observe(node, Cause::Repair, &Where::Condition(Vec::new()));
            self.send_touches(node);
            for exchange in exchanges {
                let exchange = match self.chunk_bytes {
                    Some(bytes) => exchange.in_chunks_of(bytes),
                    None => exchange,
                };
                self.begin(node, Kind::AntiEntropy(exchange));
            }
        }
    }

    /// Sends a call's next message, or finishes the call.
    pub(super) fn advance(&mut self, number: usize) {
        let Some(mut call) = self.calls[number].take() else {
            return;
        };
        call.turn += 1;
        let home = call.home;
        let turn = call.turn;
        // The home of an exchange between nodes is the node that asks.
        self.use_clock_of(home);
        let (to, source, request) = match &mut call.kind {
            Kind::Write {
                writing,
                key,
                version,
                promised,
            } => match self.cluster.turn(writing) {
                Ok(Turn::Send(to, request)) => {
                    let source = if let Request::Update { from, .. } = &request {
                        from.node
                    } else {
                        home
                    };
                    (to, source, Carried::Request(request))
                }
                Ok(Turn::Pause(_)) => {
                    self.calls[number] = Some(call);
                    return self.network.after(PAUSE_US, Event::Resume { call: number });
                }
                Ok(Turn::Done(outcome)) => {
                    if outcome.newest {
                        let key = self.oracle.number(key.bytes());
                        self.oracle.keeps_promise(key, *promised, Some(*version), false);
                        self.acknowledged(key, *version, outcome);
                    }
                    return;
                }
                Err(_) => {
                    self.counts.refused += 1;
                    return;
                }
            },
            Kind::Read {
                get,
                key,
                best,
                heard,
                promised,
                touch,
            } => match get.next(self.cluster.routes()) {
                Some(owner) => (owner, home, Carried::Read(*key)),
                None => match get.answer(self.cluster.routes()) {
                    Some(answer) => {
                        let found = best.take().filter(|_| matches!(answer, Answer::Hit(_)));
                        return self.found(home, *key, *promised, found, heard, *touch);
                    }
                    None => {
                        *best = None;
                        heard.clear();
                        self.calls[number] = Some(call);
                        return self.network.after(PAUSE_US, Event::Resume { call: number });
                    }
                },
            },
            Kind::AntiEntropy(exchange) => {
                let asker = exchange.asker();
                loop {
                    let Some((to, request)) = exchange.next() else {
                        let moved = exchange.moved();
                        self.moved = (self.moved.0 + moved.items, self.moved.1 + moved.bytes);
                        return;
                    };
                    if to != asker {
                        break (to, asker.node, Carried::Request(owned(request)));
                    }
                    // A node's request to itself bypasses the network.
                    let place = if self.is_large {
                        changed_by(&request, &self.cluster)
                    } else {
                        Where::All
                    };
                    let reply = self.cluster.runtime().carry(to, &request, Wait::Blocking);
                    exchange.reply(reply);
                    observe(&mut self.oracle, &self.cluster, asker.node, Cause::Repair, &place);
                }
            }
        };
        self.calls[number] = Some(call);
        let event = || Event::Request {
            call: number,
            turn,
            home: source,
            to,
            request: request.clone(),
        };
        self.network.send(source, to.node, event);
        self.network.after(TIMEOUT_US, Event::Timeout { call: number, turn });
    }

    /// Checks that enough owners have seen an acknowledged write.
    fn acknowledged(&mut self, key: KeyNumber, version: Version, outcome: Outcome) {
        let view = self.cluster.view();
        self.oracle
            .acknowledge(key, version, view.live().iter().map(|node| view.peer(node)));
        let owners = view.owners(self.oracle.partition(key, view.partitions()));
        let mut seen = 0;
        let mut all_there = true;
        for &owner in owners {
            let oracle = &self.oracle;
            let look = &mut |node: &mut Node| seen += u8::from(oracle.has_seen(key, version, node));
            all_there &= self
                .cluster
                .runtime()
                .visit(view.peer(owner), Wait::Blocking, look)
                .is_ok();
        }
        // An owner that has just crashed, undetected, may have seen it.
        if all_there && seen < outcome.reached {
            self.oracle.fail("I9", || {
                format!("{outcome:?} for {version:?} of key {key}, which {seen} owners have seen")
            });
        }
    }

    /// Checks the result of a finished read.
    fn found(
        &mut self,
        home: NodeId,
        key: Key<'w>,
        promised: Option<Version>,
        found: Option<Best>,
        heard: &[Read],
        touch: Option<Option<Duration>>,
    ) {
        let number = self.oracle.number(key.bytes());
        self.oracle
            .keeps_promise(number, promised, found.as_ref().map(|best| best.version), true);
        let Some(Best {
            version,
            is_right,
            heard_us,
        }) = found
        else {
            return;
        };
        self.counts.hits += 1;
        self.oracle.read(number, version, is_right, heard_us);
        self.oracle.read_heard(number, version, heard);
        if let Some(ttl) = touch {
            self.touch(home, number, key, version, ttl);
        }
    }

    /// Rewrites the value that a touch found, with its new TTL.
    fn touch(&mut self, home: NodeId, number: KeyNumber, key: Key<'w>, found: Version, ttl: Option<Duration>) {
        self.use_clock_of(home);
        let Some(&value) = self.values.get(&found.digest) else {
            return;
        };
        let Some(lifetime) = Lifetime::new(self.clock_ms(home), ttl).after(found.lifetime) else {
            return;
        };
        self.write(
            home,
            number,
            Write::new(key, found.with_expiry(lifetime), Some(value)),
            ttl,
        );
    }

    /// Delivers a message to a node, which may have stopped.
    pub(super) fn arrive(&mut self, call: usize, turn: u32, home: NodeId, to: Peer, request: Carried<'w>) -> u64 {
        let node = to.node;
        let Some(life) = self.cluster.runtime().incarnation(node) else {
            return 8 << 32;
        };
        self.use_clock_of(node);
        let reply = match &request {
            Carried::Read(key) => {
                let mut is_right = true;
                let read = self
                    .cluster
                    .runtime()
                    .read(to, *key, true, Wait::Blocking, &mut |read, borrowed| {
                        let Known::Live(version) = read.known else { return };
                        is_right = match borrowed {
                            BorrowedValue::Now(value) => value.digest() == version.digest,
                            BorrowedValue::Shared(share) => share.value().digest() == version.digest,
                        };
                    });
                read.map_or(Answered::Reply(Err(Unreached::Down)), |read| {
                    Answered::Read(read, is_right)
                })
            }
            Carried::Request(request) => {
                let place = if self.is_large {
                    changed_by(request, &self.cluster)
                } else {
                    Where::All
                };
                if self.is_large && matches!(request, Request::Write { .. }) {
                    // Record the state that the write is checked against.
                    self.observe(node, Cause::Repair, &place);
                }
                let reply = self.cluster.runtime().carry(to, request, Wait::Blocking);
                let is_write = matches!(request, Request::Write { .. } | Request::Update { .. });
                if let (Request::Write { write, force, .. }, Ok(Reply::Written(Written::Accepted { dot, .. }))) =
                    (request, &reply)
                {
                    let key = self.oracle.number(write.key.bytes());
                    let oracle = &mut self.oracle;
                    // The node has just replied, so it is running.
                    let _ = self.cluster.runtime().visit(to, Wait::Blocking, &mut |node| {
                        oracle.accepted(key, write.version, *dot, node);
                        let partition = oracle.partition(key, node.partitions_in_all());
                        if !force && node.vector(partition).is_none_or(|(_, synced)| !synced) {
                            oracle.fail("I5", || format!("{to:?} is not synced, and accepted a write unforced"));
                        }
                    });
                }
                if let (Request::Write { write, .. }, Ok(Reply::Written(Written::Superseded))) = (request, &reply) {
                    let number = self.oracle.number(write.key.bytes());
                    let by = self
                        .cluster
                        .runtime()
                        .read(to, write.key, false, Wait::Blocking, &mut |_, _| {});
                    self.oracle
                        .superseded(number, write.version, by.ok().and_then(|read| read.known.version()));
                }
                self.observe(node, if is_write { Cause::Write } else { Cause::Repair }, &place);
                Answered::Reply(reply)
            }
        };
        self.network.send(node, home, || Event::Reply {
            call,
            turn,
            from: to,
            reply: reply.clone(),
        });
        let prints = life.0;
        9 << 32 ^ prints << 8 ^ u64::from(node)
    }

    /// Delivers a reply or a timeout. A late or duplicate reply is ignored.
    pub(super) fn reply(&mut self, number: usize, turn: u32, from: Peer, answered: Answered) {
        let now_us = self.network.now_us();
        let home = self.calls[number].as_ref().map_or(0, |call| call.home);
        let clock_ms = self.clock_ms(home);
        let Some(call) = self.calls[number].as_mut().filter(|call| call.turn == turn) else {
            return;
        };
        let ended = match (&mut call.kind, answered) {
            (
                Kind::Write {
                    writing, key, version, ..
                },
                Answered::Reply(reply),
            ) => {
                let ended = writing.reply(from, reply).is_err();
                if writing.version() != *version {
                    let number = self.oracle.number(key.bytes());
                    self.oracle.issue_again(number, *version, writing.version());
                    *version = writing.version();
                }
                ended
            }
            (Kind::Write { writing, .. }, _) => writing.reply(from, Err(Unreached::Timeout)).is_err(),
            (Kind::AntiEntropy(exchange), Answered::Reply(reply)) => {
                exchange.reply(reply);
                false
            }
            (Kind::AntiEntropy(exchange), _) => {
                exchange.reply(Err(Unreached::Timeout));
                false
            }
            (Kind::Read { get, best, heard, .. }, Answered::Read(read, is_right)) => {
                // Record the reply unchanged: applying expiry is the job of the cluster's code.
                heard.push(read);
                let read = read.at(clock_ms);
                if let Known::Live(version) = read.known
                    && get.improves(read)
                {
                    *best = Some(Best {
                        version,
                        is_right,
                        heard_us: now_us,
                    });
                }
                get.hear(from.node, read);
                false
            }
            (Kind::Read { .. }, _) => false,
        };
        if ended {
            self.calls[number] = None;
            self.counts.refused += 1;
            return;
        }
        self.advance(number);
    }
}
