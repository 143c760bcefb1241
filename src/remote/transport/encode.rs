//! Turns requests into commands. Consecutive puts share one script call, and reads one `MGET`, where the server allows that.

use std::ops::Range;

use smallvec::SmallVec;

use super::plan::{Encoding, Plan};
use crate::protocol::edit::{Change, Claim, Edit};
use crate::protocol::eviction::{KeyUsage, UsageMetric};
use crate::protocol::keyspace::Keyspace;
use crate::protocol::member::MemberId;
use crate::protocol::record::{HEADER_BYTES, Header};
use crate::protocol::request::{LeaseKind, Request, Subject};
use crate::protocol::script::Script;
use crate::protocol::slot::slot_of;
use crate::protocol::transport::ServerBatch;
use dcc_resp::codec::Commands;

/// The most records in one script call. The server does nothing else meanwhile, for about half a millisecond.
pub(super) const RECORDS_MAX: usize = 100;

/// A batch of this many requests reads with `MGET`, which takes a key of another type for a missing one.
const READS_MIN: usize = 32;

/// The page sizes of `SCAN` and of reading hints.
pub(super) const KEYS_PER_PAGE: i64 = 1_000;
const HINTS_PER_PAGE: i64 = 500;

/// The longest TTL that is sent to a server: 100 years.
const KEEP_MS_MAX: u64 = 100 * 366 * 24 * 3600 * 1000;

/// For each command of a pipeline, the requests that it carries. A put may have two commands.
pub(super) type Carried = SmallVec<[Range<usize>; 2]>;

/// Writes the commands of one pipeline.
pub(super) struct Encoder<'a> {
    pub(super) keyspace: &'a Keyspace,
    /// The scripts' digests.
    pub(super) scripts: &'a [String],
    /// The connection's database.
    pub(super) database: u32,
    /// The requests may have been applied before.
    pub(super) is_repeat: bool,
    /// Each put needs a script call of its own.
    pub(super) is_single_key: bool,
    /// The server is a proxy that enforces hash slots, by a rule of its own.
    pub(super) is_proxy: bool,
    /// No script gets a lease as its second key, because the proxy has refused that.
    pub(super) omits_leases: bool,
    /// The requests are wrapped in `CLIENT NO-TOUCH`.
    pub(super) is_no_touch: bool,
    pub(super) plan: &'a Plan,
    pub(super) into: &'a mut Commands,
}

impl Encoder<'_> {
    /// Encodes the requests with the indexes `chosen`. For each command, pushes the part of `chosen` that it carries.
    pub(super) fn encode(mut self, batch: &ServerBatch<'_>, chosen: &[usize], commands: &mut Carried) {
        let mut from = 0;
        self.set_no_touch(b"ON", commands);
        while let Some(&first) = chosen.get(from) {
            if batch.is_asking {
                self.into.command(b"ASKING", 0);
                commands.push(0..0);
            }
            let len = match &batch.requests[first] {
                Request::Put(put) if self.plan.encoding(first) != Encoding::Usual => {
                    let count = self.planned_put(put, self.plan.encoding(first));
                    commands.extend(std::iter::repeat_n(from..from + 1, count - 1));
                    1
                }
                Request::Put(put) => {
                    let next = if self.is_single_key || batch.is_asking {
                        &[]
                    } else {
                        &chosen[from + 1..]
                    };
                    self.similar_puts(put, &batch.requests, next)
                }
                Request::Read(_) if !self.is_single_key && !batch.is_asking && batch.requests.len() >= READS_MIN => {
                    let keys = chosen[from..].iter().map_while(|&index| match &batch.requests[index] {
                        Request::Read(key) => Some(key),
                        _ => None,
                    });
                    let count = keys.clone().count().min(RECORDS_MAX);
                    self.into.command(b"MGET", count);
                    keys.take(count)
                        .for_each(|key| _ = self.into.argument_of(&self.keyspace.of(key)));
                    count
                }
                Request::Delete(_) => {
                    let keys = chosen[from..].iter().map_while(|&index| match &batch.requests[index] {
                        Request::Delete(key) => Some(key),
                        _ => None,
                    });
                    let keys = keys.take(if self.is_single_key || batch.is_asking {
                        1
                    } else {
                        RECORDS_MAX
                    });
                    self.into.command(b"DEL", keys.clone().count());
                    keys.map(|key| _ = self.into.argument_of(&self.keyspace.of(key)))
                        .count()
                }
                other => {
                    self.one(other);
                    1
                }
            };
            commands.push(from..from + len);
            from += len;
        }
        self.set_no_touch(b"OFF", commands);
    }

    /// The connection is shared with calls, so the mode is on only within one pipeline.
    fn set_no_touch(&mut self, mode: &[u8], commands: &mut Carried) {
        if self.is_no_touch {
            self.into.command(b"CLIENT", 2).argument(b"NO-TOUCH").argument(mode);
            commands.push(0..0);
        }
    }

    /// Begins a script call. The caller adds this many arguments.
    fn call(&mut self, script: Script, keys: &[&[u8]], arguments: usize) -> &mut Commands {
        self.begin(script, keys.len(), arguments);
        for key in keys {
            self.into.argument(key);
        }
        self.into
    }

    pub(super) fn begin(&mut self, script: Script, keys: usize, arguments: usize) {
        let name = self
            .scripts
            .get(script as usize)
            .map_or(&b""[..], |name| name.as_bytes());
        self.into
            .command(b"EVALSHA", 2 + keys + arguments)
            .argument(name)
            .number(keys as i64);
    }

    fn lease(&self, kind: LeaseKind) -> Vec<u8> {
        if self.is_proxy {
            self.keyspace.lease_behind_proxy(kind)
        } else {
            self.keyspace.lease(kind)
        }
    }

    pub(super) fn header_or_none(&mut self, header: Option<Header>) {
        self.into
            .argument(header.map(Header::to_bytes).as_ref().map_or(&[], |bytes| bytes));
    }

    /// Reads the bytes where a key's header would be.
    pub(super) fn head(&mut self, key: &[u8]) {
        self.into
            .command(b"GETRANGE", 3)
            .argument_of(&self.keyspace.of(key))
            .number(0)
            .number(HEADER_BYTES as i64 - 1);
    }

    /// A server-side TTL.
    pub(super) fn keep(&mut self, keep_ms: Option<u64>) {
        match keep_ms {
            Some(ms) => self.into.number(ms.clamp(1, KEEP_MS_MAX) as i64),
            None => self.into.argument(b""),
        };
    }

    fn edit(
        &mut self,
        key: &[u8],
        Edit {
            change,
            cleared,
            now_ms,
        }: &Edit,
    ) {
        let (script, lease) = match change {
            Change::Claim(Claim {
                print,
                slot: Some(slot),
                ..
            }) => {
                // An open brace in the prefix defeats the lease's hash tag.
                let name = Some(self.lease(LeaseKind::FillInSlot(*print, *slot))).filter(|_| !self.omits_leases);
                (
                    Script::Claim,
                    name.filter(|name| !self.is_single_key || slot_of(&[name]) == *slot),
                )
            }
            Change::Claim(_) => (Script::Claim, None),
            Change::Touch { .. } => (Script::Touch, None),
            Change::Increment { .. } => (Script::Increment, None),
        };
        self.begin(script, 1 + usize::from(lease.is_some()), 5);
        self.into.argument_of(&self.keyspace.of(key));
        if let Some(lease) = lease {
            self.into.argument(&lease);
        }
        self.header_or_none(*cleared);
        match change {
            Change::Claim(claim) => {
                if claim.is_only_for_miss {
                    self.into.number(*now_ms as i64)
                } else {
                    self.into.argument(b"")
                };
                self.into
                    .argument(claim.holder.to_string().as_bytes())
                    .number(claim.ms as i64);
                self.header_or_none(claim.placeholder);
            }
            Change::Touch {
                lifetime,
                tombstone_ms,
                before_ms,
            } => {
                self.into
                    .number(*now_ms as i64)
                    .number(lifetime.expires_at_ms() as i64)
                    .number(*tombstone_ms as i64);
                self.into.number(before_ms.min(&(1 << 48)).cast_signed());
            }
            Change::Increment {
                counter,
                creates,
                verified,
            } => {
                self.into
                    .number(*now_ms as i64)
                    .argument_of(&[&counter.header.to_bytes(), &counter.value]);
                match creates {
                    Some(keep_ms) => self.keep(*keep_ms),
                    None => _ = self.into.argument(b"no"),
                }
                match verified {
                    Some((header, number)) => self.into.argument_of(&[&header.to_bytes(), &number.to_le_bytes()]),
                    None => self.into.argument(b""),
                };
            }
        }
    }

    fn one(&mut self, request: &Request<'_>) {
        let keyspace = self.keyspace;
        match request {
            Request::Read(key) => {
                self.into.command(b"GET", 1).argument_of(&keyspace.of(key));
            }
            Request::Head(key) => self.head(key),
            Request::Edit(key, edit) => self.edit(key, edit),
            Request::Renew {
                key,
                held,
                header,
                keep_ms,
            } => {
                let command = self.call(Script::Renew, &[&keyspace.of(key).concat()], 3);
                command.argument(&held.to_bytes()).argument(&header.to_bytes());
                self.keep(*keep_ms);
            }
            Request::Clear(number, header) => {
                self.call(Script::Clear, &[&keyspace.metadata(*number)], 1)
                    .argument(&header.to_bytes());
            }
            Request::Scan(from) => {
                let command = self.into.command(b"SCAN", 5).argument(from.to_string().as_bytes());
                command
                    .argument(b"MATCH")
                    .argument(&keyspace.pattern())
                    .argument(b"COUNT")
                    .number(KEYS_PER_PAGE);
            }
            Request::Topology => {
                self.into.command(b"GET", 1).argument(&keyspace.ring());
            }
            Request::Lease { kind, holder, ms } => {
                let name = self.lease(*kind);
                let command = self
                    .call(Script::Lease, &[&name], 3)
                    .argument(holder.to_string().as_bytes());
                command
                    .number(*ms as i64)
                    .argument(if kind.is_fill() { b"1" } else { b"" });
            }
            Request::Guard(key, placeholder, cleared) => {
                self.call(Script::Guard, &[&keyspace.of(key).concat()], 2)
                    .argument(&placeholder.to_bytes());
                self.header_or_none(*cleared);
            }
            Request::Replication => _ = self.into.command(b"INFO", 1).argument(b"replication"),
            Request::Persistence => _ = self.into.command(b"INFO", 1).argument(b"persistence"),
            Request::Evictions => _ = self.into.command(b"INFO", 1).argument(b"stats"),
            Request::KeysWithoutTtl | Request::KeyCount => _ = self.into.command(b"INFO", 1).argument(b"keyspace"),
            Request::ClientLimit => {
                _ = self
                    .into
                    .command(b"CONFIG", 2)
                    .argument(b"GET")
                    .argument(b"maxmemory-clients")
            }
            Request::Hello => _ = self.into.command(b"HELLO", 1).argument(b"3"),
            Request::Time => _ = self.into.command(b"TIME", 0),
            Request::Memory => _ = self.into.command(b"INFO", 1).argument(b"memory"),
            Request::Monitor(request) => self.for_monitoring(request),
            other => self.for_recovery(other),
        }
    }

    /// The requests with which clients notice and prevent losses.
    fn for_recovery(&mut self, request: &Request<'_>) {
        let keyspace = self.keyspace;
        match request {
            Request::ReadHistory(number) => {
                self.into
                    .command(b"HGET", 2)
                    .argument(&keyspace.metadata(*number))
                    .argument(b"history");
            }
            Request::SetHistory(number, id) => {
                let command = self.into.command(b"HSET", 3).argument(&keyspace.metadata(*number));
                command.argument(b"history").argument(id.to_string().as_bytes());
            }
            Request::ReadEpoch(number) => {
                let command = self.into.command(b"HMGET", 4).argument(&keyspace.metadata(*number));
                command
                    .argument(b"epoch")
                    .argument(b"watermark")
                    .argument(b"quarantine");
            }
            Request::SetEpoch(number, epoch, quarantined_us) => {
                let command = self.into.command(b"HSET", 5).argument(&keyspace.metadata(*number));
                let command = command
                    .argument(b"epoch")
                    .argument(epoch.in_database(self.database).text().as_bytes());
                command
                    .argument(b"quarantine")
                    .argument(quarantined_us.to_string().as_bytes());
            }
            Request::Mark(number) => {
                let command = self.into.command(b"HINCRBY", 3).argument(&keyspace.metadata(*number));
                command.argument(b"watermark").argument(b"1");
            }
            Request::Wait { replicas, ms } => {
                self.into
                    .command(b"WAIT", 2)
                    .argument(replicas.to_string().as_bytes())
                    .argument(ms.to_string().as_bytes());
            }
            other => self.for_deployment(other),
        }
    }

    /// The requests that only a deployment sends.
    fn for_deployment(&mut self, request: &Request<'_>) {
        let keyspace = self.keyspace;
        match request {
            Request::ReadClear(number) => {
                self.into
                    .command(b"HMGET", 3)
                    .argument(&keyspace.metadata(*number))
                    .argument(b"cleared")
                    .argument(b"sweep");
            }
            Request::ReadMarker(number) => {
                self.into
                    .command(b"HMGET", 2)
                    .argument(&keyspace.metadata(*number))
                    .argument(b"cleared");
            }
            Request::Purge(key, cleared) => {
                self.call(Script::Purge, &[&keyspace.of(key).concat()], 1)
                    .argument(&cleared.to_bytes());
            }
            Request::SetSweep(number, sweep) => {
                let command = self
                    .into
                    .command(b"HSET", 3)
                    .argument(&keyspace.metadata(*number))
                    .argument(b"sweep");
                // Earlier releases parse only two words. They must recognize a complete sweep.
                let run = if sweep.run == 0 {
                    String::new()
                } else {
                    format!(" {}", sweep.run)
                };
                command.argument(format!("{} {}{run}", sweep.cleared_ms, sweep.cursor).as_bytes());
            }
            Request::ProbeWrite(number) => {
                self.into
                    .command(b"HSETNX", 3)
                    .argument(&keyspace.metadata(*number))
                    .argument(b"sweep")
                    .argument(b"0 0");
            }
            Request::Slots => _ = self.into.command(b"CLUSTER", 1).argument(b"SLOTS"),
            Request::ClusterInfo => _ = self.into.command(b"CLUSTER", 1).argument(b"INFO"),
            Request::NodeName => _ = self.into.command(b"CLUSTER", 1).argument(b"MYID"),
            Request::PrimaryEpoch(service) => {
                _ = self
                    .into
                    .command(b"SENTINEL", 2)
                    .argument(b"MASTER")
                    .argument(service.as_bytes())
            }
            Request::PrimaryAddress(service) => {
                self.into
                    .command(b"SENTINEL", 2)
                    .argument(b"GET-MASTER-ADDR-BY-NAME")
                    .argument(service.as_bytes());
            }
            other => self.for_fleet(other),
        }
    }

    /// The requests that only a fleet sends.
    fn for_fleet(&mut self, request: &Request<'_>) {
        let keyspace = self.keyspace;
        match request {
            Request::Forget(key, upto) => {
                let keys = [&keyspace.metadata(0)[..], &keyspace.of(key).concat()];
                self.call(Script::Forget, &keys, 1).argument(&upto.to_bytes());
            }
            Request::Sweep(keys) => {
                self.begin(Script::Sweep, 1 + keys.len(), 0);
                self.into.argument(&keyspace.metadata(0));
                for key in keys {
                    self.into.argument_of(&keyspace.of(key));
                }
            }
            Request::Heartbeat(member_ids) => self.heartbeat(member_ids),
            Request::Hints(member_id) => {
                let command = self
                    .into
                    .command(b"HRANDFIELD", 3)
                    .argument(&keyspace.hints(*member_id));
                command.number(HINTS_PER_PAGE).argument(b"WITHVALUES");
            }
            Request::Brought(member_id, hints) => {
                let keys = [&keyspace.metadata(0)[..], &keyspace.hints(*member_id)];
                let command = self.call(Script::Delivered, &keys, 1 + 2 * hints.len());
                command.argument(member_id.to_string().as_bytes());
                for (key, header) in hints {
                    command.argument_of(&keyspace.of(key)).argument(&header.to_bytes());
                }
            }
            Request::Begin(subject, ticket) => self.resync(b"begin", *subject, *ticket),
            Request::End(subject, ticket) => self.resync(b"end", *subject, *ticket),
            Request::StoreTopology(text) => {
                self.call(Script::StoreTopology, &[&keyspace.ring()], 1)
                    .argument(text.as_bytes());
            }
            Request::Touch(keys) => {
                self.into.command(b"TOUCH", keys.len());
                for key in keys {
                    self.into.argument_of(&keyspace.of(key));
                }
            }
            Request::Usage(metric, key) => {
                self.into
                    .command(b"OBJECT", 2)
                    .argument(metric.keyword())
                    .argument_of(&keyspace.of(key));
            }
            Request::SetUsage(metric, usages) => self.set_usage(*metric, usages),
            other => debug_assert!(false, "{other:?} has no encoding"),
        }
    }

    fn set_usage(&mut self, metric: UsageMetric, usages: &[KeyUsage]) {
        self.begin(Script::SetUsage, 1 + usages.len(), 1 + 2 * usages.len());
        self.into.argument(&self.keyspace.metadata(0));
        for KeyUsage { key, .. } in usages {
            self.into.argument_of(&self.keyspace.of(key));
        }

        self.into.argument(metric.keyword());
        for KeyUsage { header, usage, .. } in usages {
            self.into.argument(&header.to_bytes()).number(usage.cast_signed());
        }
    }

    fn heartbeat(&mut self, member_ids: &[MemberId]) {
        let hints: Vec<_> = member_ids
            .iter()
            .map(|member_id| self.keyspace.hints(*member_id))
            .collect();
        let ours = [self.keyspace.metadata(0).into_owned(), self.keyspace.ring()];
        let keys: Vec<&[u8]> = ours.iter().chain(&hints).map(Vec::as_slice).collect();
        let command = self.call(Script::Heartbeat, &keys, member_ids.len());
        for member_id in member_ids {
            command.argument(member_id.to_string().as_bytes());
        }
    }

    fn resync(&mut self, step: &[u8], subject: Subject, ticket: u64) {
        let (whose, member_id, filled) = match subject {
            Subject::Own(run, member_id) => (&b"own"[..], member_id, format!("{run} {member_id}")),
            Subject::Other(member_id) => (&b"other"[..], member_id, String::new()),
        };
        let keys = [&self.keyspace.metadata(0)[..], &self.keyspace.hints(member_id)];
        let command = self.call(Script::Resync, &keys, 5).argument(step).argument(whose);
        command
            .argument(member_id.to_string().as_bytes())
            .argument(ticket.to_string().as_bytes())
            .argument(filled.as_bytes());
    }
}
