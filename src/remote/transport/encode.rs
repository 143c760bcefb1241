//! Turns requests into commands. Consecutive puts share one script call, and reads one `MGET`, where the server allows
//! that.

use std::ops::Range;

use smallvec::SmallVec;

use super::plan::{Encoding, Plan};
use super::read_limits::{BULK_READS_MIN, ReadLimits};
use crate::protocol::edit::{Change, Claim, Edit, IfMissing};
use crate::protocol::keyspace::Keyspace;
use crate::protocol::record::{HEADER_BYTES, Header};
use crate::protocol::request::{LeaseKind, Request};
use crate::protocol::script::Script;
use crate::protocol::slot::slot_of;
use crate::protocol::transport::ServerBatch;
use dcc_resp::codec::Commands;

/// The most records in one script call. The server does nothing else meanwhile, for about half a millisecond.
pub(super) const RECORDS_MAX: usize = 100;

/// The page size of `SCAN`.
pub(super) const KEYS_PER_PAGE: i64 = 1_000;

/// The longest TTL that is sent to a server: 100 years.
const SERVER_TTL_MS_MAX: u64 = 100 * 366 * 24 * 3600 * 1000;

/// For each command of a pipeline, the requests that it carries. A framework's delete has four requests.
pub(super) type CommandRanges = SmallVec<Range<usize>, 4>;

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
    /// The server is known to hold large values, which no script may read.
    pub(super) has_large_values: bool,
    pub(super) plan: &'a Plan,
    pub(super) read_limits: &'a ReadLimits,
    pub(super) out: &'a mut Commands,
}

impl Encoder<'_> {
    /// Encodes the requests with the indexes `chosen`. For each command, pushes the part of `chosen` that it carries.
    pub(super) fn encode(mut self, batch: &ServerBatch<'_>, chosen: &[usize], commands: &mut CommandRanges) {
        let may_combine = !self.is_single_key && !batch.is_asking;
        let mut from = 0;
        self.set_no_touch(b"ON", commands);

        while let Some(&first) = chosen.get(from) {
            if batch.is_asking {
                self.out.command(b"ASKING", 0);
                commands.push(0..0);
            }

            let len = match &batch.requests[first] {
                Request::Put(put) if self.plan.encoding(first) != Encoding::Usual => {
                    let count = self.planned_put(put, self.plan.encoding(first));
                    commands.extend(std::iter::repeat_n(from..from + 1, count - 1));
                    1
                }
                Request::Put(put) => {
                    let next = if may_combine { &chosen[from + 1..] } else { &[] };
                    self.similar_puts(put, &batch.requests, next)
                }
                Request::Read(key) if self.read_limits.has_limits() => {
                    match self.read_limits.limit(first) {
                        Some(limit) => self.first_bytes(key, limit),
                        None => self.single_request(&batch.requests[first]),
                    }
                    1
                }
                Request::Read(_) if may_combine && batch.requests.len() >= BULK_READS_MIN => {
                    let keys = chosen[from..].iter().map_while(|&index| match &batch.requests[index] {
                        Request::Read(key) => Some(key),
                        _ => None,
                    });
                    let count = keys.clone().count().min(RECORDS_MAX);
                    self.out.command(b"MGET", count);
                    for key in keys.take(count) {
                        self.out.argument_of(&self.keyspace.name_parts(key));
                    }
                    count
                }
                Request::Delete(_) => {
                    let keys = chosen[from..].iter().map_while(|&index| match &batch.requests[index] {
                        Request::Delete(key) => Some(key),
                        _ => None,
                    });
                    let keys = keys.take(if may_combine { RECORDS_MAX } else { 1 });
                    let count = keys.clone().count();
                    self.out.command(b"DEL", count);
                    for key in keys {
                        self.out.argument_of(&self.keyspace.name_parts(key));
                    }
                    count
                }
                other => {
                    self.single_request(other);
                    1
                }
            };

            commands.push(from..from + len);
            from += len;
        }

        self.set_no_touch(b"OFF", commands);
    }

    /// The connection is shared with calls, so the mode is on only within one pipeline.
    fn set_no_touch(&mut self, mode: &[u8], commands: &mut CommandRanges) {
        if self.is_no_touch {
            self.out.command(b"CLIENT", 2).argument(b"NO-TOUCH").argument(mode);
            commands.push(0..0);
        }
    }

    /// Begins a script call. The caller adds this many arguments.
    pub(super) fn call_script(&mut self, script: Script, keys: &[&[u8]], arguments: usize) -> &mut Commands {
        self.begin_script(script, keys.len(), arguments);
        for key in keys {
            self.out.argument(key);
        }
        self.out
    }

    pub(super) fn begin_script(&mut self, script: Script, keys: usize, arguments: usize) {
        let name = self
            .scripts
            .get(script as usize)
            .map_or(&b""[..], |name| name.as_bytes());
        self.out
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
        self.out
            .argument(header.map(Header::to_bytes).as_ref().map_or(&[], |bytes| bytes));
    }

    /// Reads the bytes where a key's header would be.
    pub(super) fn head(&mut self, key: &[u8]) {
        self.first_bytes(key, HEADER_BYTES);
    }

    fn first_bytes(&mut self, key: &[u8], count: usize) {
        self.out
            .command(b"GETRANGE", 3)
            .argument_of(&self.keyspace.name_parts(key))
            .number(0)
            .number(count as i64 - 1);
    }

    /// A server-side TTL.
    pub(super) fn server_ttl(&mut self, server_ttl_ms: Option<u64>) {
        match server_ttl_ms {
            Some(ms) => self.out.number(ms.clamp(1, SERVER_TTL_MS_MAX) as i64),
            None => self.out.argument(b""),
        };
    }

    /// The name of a claim's separate lease, if its script may be given one.
    fn lease_of(&self, claim: &Claim) -> Option<Vec<u8>> {
        let slot = claim.slot.filter(|_| !self.omits_leases)?;
        let name = self.lease(LeaseKind::FillInSlot(claim.print, slot));

        // An open brace in the prefix defeats the lease's hash tag.
        (!self.is_single_key || slot_of(&[&name]) == slot).then_some(name)
    }

    fn edit(&mut self, key: &[u8], edit: &Edit) {
        let Edit {
            change,
            cleared,
            now_ms,
            mandate,
        } = edit;
        let (script, lease) = match change {
            Change::Claim(claim) => (Script::Claim, self.lease_of(claim)),
            Change::Touch { .. } => (Script::Touch, None),
            Change::Increment { .. } => (Script::Increment, None),
        };

        let mandates = usize::from(mandate.is_some());
        self.begin_script(script, 1 + usize::from(lease.is_some()) + mandates, 5 + mandates);
        self.out.argument_of(&self.keyspace.name_parts(key));
        if let Some(lease) = lease {
            self.out.argument(&lease);
        }
        if mandate.is_some() {
            self.out.argument(&self.keyspace.metadata(0));
        }
        self.header_or_none(*cleared);

        match change {
            Change::Claim(claim) => {
                if claim.is_only_for_miss {
                    self.out.number(*now_ms as i64)
                } else {
                    self.out.argument(b"")
                };
                self.out
                    .argument(claim.holder.to_string().as_bytes())
                    .number(claim.ms as i64);
                self.header_or_none(claim.placeholder);
            }
            Change::Touch {
                lifetime,
                tombstone_ms,
                before_ms,
            } => {
                self.out
                    .number(*now_ms as i64)
                    .number(lifetime.expires_at_ms() as i64)
                    .number(*tombstone_ms as i64);
                self.out.number(before_ms.min(&(1 << 48)).cast_signed());
            }
            Change::Increment {
                counter,
                if_missing,
                verified,
            } => {
                self.out
                    .number(*now_ms as i64)
                    .argument_of(&[&counter.header.to_bytes(), &counter.value]);
                match if_missing {
                    IfMissing::Create { server_ttl_ms } => self.server_ttl(*server_ttl_ms),
                    IfMissing::Skip => _ = self.out.argument(b"no"),
                }
                match verified {
                    Some((header, number)) => self.out.argument_of(&[&header.to_bytes(), &number.to_le_bytes()]),
                    None => self.out.argument(b""),
                };
            }
        }

        if let Some(mandate) = mandate {
            self.out.argument(mandate.to_string().as_bytes());
        }
    }

    fn single_request(&mut self, request: &Request<'_>) {
        let keyspace = self.keyspace;
        match request {
            Request::Read(key) => {
                self.out.command(b"GET", 1).argument_of(&keyspace.name_parts(key));
            }
            Request::Head(key) => self.head(key),
            Request::Edit(key, edit) => self.edit(key, edit),
            Request::Overwrite(key, overwrite) => self.overwrite(key, overwrite),
            Request::Renew {
                key,
                held,
                header,
                server_ttl_ms,
            } => {
                let command = self.call_script(Script::Renew, &[&keyspace.name_parts(key).concat()], 3);
                command.argument(&held.to_bytes()).argument(&header.to_bytes());
                self.server_ttl(*server_ttl_ms);
            }
            Request::Clear(number, header) => {
                self.call_script(Script::Clear, &[&keyspace.metadata(*number)], 1)
                    .argument(&header.to_bytes());
            }
            Request::Scan(cursor, pattern) => {
                let command = self.out.command(b"SCAN", 5).argument(cursor.to_string().as_bytes());
                command
                    .argument(b"MATCH")
                    .argument(&keyspace.pattern(pattern.as_deref().unwrap_or(b"*")))
                    .argument(b"COUNT")
                    .number(KEYS_PER_PAGE);
            }
            Request::Topology => {
                self.out.command(b"GET", 1).argument(&keyspace.membership_record());
            }
            Request::Lease { kind, holder, ms } => {
                let name = self.lease(*kind);
                let command = self
                    .call_script(Script::Lease, &[&name], 3)
                    .argument(holder.to_string().as_bytes());
                command
                    .number(*ms as i64)
                    .argument(if kind.is_fill() { b"1" } else { b"" });
            }
            Request::Fence(key, placeholder, cleared) => {
                self.call_script(Script::Fence, &[&keyspace.name_parts(key).concat()], 2)
                    .argument(&placeholder.to_bytes());
                self.header_or_none(*cleared);
            }
            Request::Replication => _ = self.out.command(b"INFO", 1).argument(b"replication"),
            Request::Persistence => _ = self.out.command(b"INFO", 1).argument(b"persistence"),
            Request::Evictions => _ = self.out.command(b"INFO", 1).argument(b"stats"),
            Request::KeysWithoutTtl | Request::KeyCount => _ = self.out.command(b"INFO", 1).argument(b"keyspace"),
            Request::ClientLimit => {
                _ = self
                    .out
                    .command(b"CONFIG", 2)
                    .argument(b"GET")
                    .argument(b"maxmemory-clients")
            }
            Request::Hello => _ = self.out.command(b"HELLO", 1).argument(b"3"),
            Request::Time => _ = self.out.command(b"TIME", 0),
            Request::Memory => _ = self.out.command(b"INFO", 1).argument(b"memory"),
            Request::Monitor(request) => self.for_monitoring(request),
            other => self.for_recovery(other),
        }
    }
}
