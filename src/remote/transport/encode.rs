//! ```text
//!   Put a, Put b   ->  EVALSHA put .. a b        records that miss the same servers share a command
//!   Read c         ->  GET shop:c
//! ```
//! What is asked, as commands.

use std::ops::Range;

use crate::model::version::Timestamp;
use crate::model::write::Condition;
use crate::remote::protocol::keyspace::Keyspace;
use crate::remote::protocol::member::MemberId;
use crate::remote::protocol::record::{HEADER_BYTES, MARK};
use crate::remote::protocol::request::{HINTS_MAX, PutRequest, Request, Subject};
use crate::remote::protocol::script::Script;
use crate::resp::Commands;

/// So many records are put by one command: a server does nothing else meanwhile, half a millisecond at most.
const RECORDS_MAX: usize = 100;
/// So many keys come in one answer to a walk, and so many hints.
const KEYS_A_WALK: i64 = 1_000;
const HINTS_A_TIME: i64 = 500;

/// Writes the asks with these numbers, and which of the numbers each command is for. `again` says that they were sent before.
pub(super) fn write(
    keyspace: &Keyspace,
    scripts: &[String],
    requests: &[Request<'_>],
    (asked, again): (&[usize], bool),
    into: &mut Commands,
    commands: &mut Vec<Range<usize>>,
) {
    let mut writer = Writer { keyspace, scripts, again, into };
    let mut from = 0;
    while let Some(&first) = asked.get(from) {
        let len = match &requests[first] {
            Request::Put(put) => {
                let same = |place: &&usize| match &requests[**place] {
                    Request::Put(other) => {
                        (other.by_clock, other.cleared, &other.missed) == (put.by_clock, put.cleared, &put.missed)
                    }
                    _ => false,
                };
                let puts = asked[from..].iter().take(RECORDS_MAX).take_while(same).map(|&place| &requests[place]);
                let puts: Vec<_> =
                    puts.filter_map(|ask| if let Request::Put(put) = ask { Some(put) } else { None }).collect();
                writer.puts(put, &puts);
                puts.len()
            }
            other => {
                writer.one(other);
                1
            }
        };
        commands.push(from..from + len);
        from += len;
    }
}

struct Writer<'a> {
    keyspace: &'a Keyspace,
    scripts: &'a [String],
    again: bool,
    into: &'a mut Commands,
}

impl Writer<'_> {
    /// Calls a script with these keys; so many arguments follow.
    fn call(&mut self, script: Script, keys: &[&[u8]], arguments: usize) -> &mut Commands {
        self.begin(script, keys.len(), arguments);
        for key in keys {
            self.into.argument(key);
        }
        self.into
    }

    fn begin(&mut self, script: Script, keys: usize, arguments: usize) {
        let name = self.scripts.get(script as usize).map_or(&b""[..], |name| name.as_bytes());
        self.into.command(b"EVALSHA", 2 + keys + arguments).argument(name).number(keys as i64);
    }

    /// Records that miss the same servers.
    fn puts(&mut self, first: &PutRequest<'_>, puts: &[&PutRequest<'_>]) {
        let member_ids = &first.missed;
        self.begin(Script::Put, 1 + member_ids.len() + puts.len(), 4 + member_ids.len() + 3 * puts.len());
        self.into.argument(&self.keyspace.metadata());
        for member_id in member_ids {
            self.into.argument(&self.keyspace.hints(*member_id));
        }
        for put in puts {
            self.into.argument_of(&self.keyspace.of(&put.key));
        }
        self.into.number(member_ids.len() as i64).number(HINTS_MAX as i64);
        self.into.argument(if first.by_clock { b"1" } else { b"" });
        match first.cleared {
            Some(cleared) => self.into.argument(&cleared.to_bytes()),
            None => self.into.argument(b""),
        };
        for member_id in member_ids {
            self.into.argument(member_id.to_string().as_bytes());
        }
        for put in puts {
            self.into.argument_of(&[&put.record.header.to_bytes(), &put.record.value]);
            match put.keep_ms {
                Some(ms) => self.into.number(ms.clamp(1, KEEP_MS_MAX) as i64),
                None => self.into.argument(b""),
            };
            match if self.again { put.only.again() } else { put.only } {
                Condition::Always => self.into.argument(b""),
                Condition::Copy => self.into.argument(b"copy"),
                Condition::IfAbsent => self.into.argument(b"absent"),
                Condition::IfAbsentAgain => self.into.argument(b"again absent"),
                Condition::IfNothingSince(seen) => self.into.argument(&newest_of_puts(seen)),
                Condition::IfNothingSinceAgain(seen) => self.into.argument_of(&[b"again ", &newest_of_puts(seen)]),
            };
        }
    }

    fn one(&mut self, ask: &Request<'_>) {
        let keyspace = self.keyspace;
        match ask {
            Request::Read(key) => {
                self.into.command(b"GET", 1).argument_of(&keyspace.of(key));
            }
            Request::Head(key) => {
                let command = self.into.command(b"GETRANGE", 3).argument_of(&keyspace.of(key));
                command.number(0).number(HEADER_BYTES as i64 - 1);
            }
            Request::Put(put) => self.puts(put, &[put]),
            Request::Forget(key, upto) => {
                let keys = [&keyspace.metadata()[..], &keyspace.of(key).concat()];
                self.call(Script::Forget, &keys, 1).argument(&upto.to_bytes());
            }
            Request::Renew { key, held, header, keep_ms } => {
                let command = self.call(Script::Renew, &[&keyspace.of(key).concat()], 3);
                command.argument(&held.to_bytes()).argument(&header.to_bytes());
                match keep_ms {
                    Some(ms) => command.number((*ms).clamp(1, KEEP_MS_MAX) as i64),
                    None => command.argument(b""),
                };
            }
            Request::Clear(header) => {
                self.call(Script::Clear, &[&keyspace.metadata()], 1).argument(&header.to_bytes());
            }
            Request::Sweep(keys) => {
                self.begin(Script::Sweep, 1 + keys.len(), 0);
                self.into.argument(&keyspace.metadata());
                for key in keys {
                    self.into.argument_of(&keyspace.of(key));
                }
            }
            Request::Heartbeat(member_ids) => self.heartbeat(member_ids),
            Request::Scan(from) => {
                let command = self.into.command(b"SCAN", 5).argument(from.to_string().as_bytes());
                command.argument(b"MATCH").argument(&keyspace.pattern()).argument(b"COUNT").number(KEYS_A_WALK);
            }
            Request::Hints(member_id) => {
                let command = self.into.command(b"HRANDFIELD", 3).argument(&keyspace.hints(*member_id));
                command.number(HINTS_A_TIME).argument(b"WITHVALUES");
            }
            Request::Brought(member_id, hints) => {
                let keys = [&keyspace.metadata()[..], &keyspace.hints(*member_id)];
                let command = self.call(Script::Brought, &keys, 1 + 2 * hints.len());
                command.argument(member_id.to_string().as_bytes());
                for (key, header) in hints {
                    command.argument_of(&keyspace.of(key)).argument(&header.to_bytes());
                }
            }
            Request::Begin(subject, ticket) => self.mend(b"begin", *subject, *ticket),
            Request::End(subject, ticket) => self.mend(b"end", *subject, *ticket),
            Request::Topology => {
                self.into.command(b"GET", 1).argument(&keyspace.ring());
            }
            Request::StoreTopology(text) => {
                self.call(Script::Keep, &[&keyspace.ring()], 1).argument(text.as_bytes());
            }
            Request::Lease { kind, holder, ms } => {
                let command =
                    self.call(Script::Lease, &[&keyspace.lease(*kind)], 2).argument(holder.to_string().as_bytes());
                command.number(*ms as i64);
            }
        }
    }

    fn heartbeat(&mut self, member_ids: &[MemberId]) {
        let hints: Vec<_> = member_ids.iter().map(|member_id| self.keyspace.hints(*member_id)).collect();
        let ours = [self.keyspace.metadata(), self.keyspace.ring()];
        let keys: Vec<&[u8]> = ours.iter().chain(&hints).map(Vec::as_slice).collect();
        let command = self.call(Script::Heartbeat, &keys, member_ids.len());
        for member_id in member_ids {
            command.argument(member_id.to_string().as_bytes());
        }
    }

    fn mend(&mut self, step: &[u8], subject: Subject, ticket: u64) {
        let (whose, member_id, filled) = match subject {
            Subject::Own(run, member_id) => (&b"own"[..], member_id, format!("{run} {member_id}")),
            Subject::Other(member_id) => (&b"other"[..], member_id, String::new()),
        };
        let keys = [&self.keyspace.metadata()[..], &self.keyspace.hints(member_id)];
        let command = self.call(Script::Mend, &keys, 5).argument(step).argument(whose);
        command
            .argument(member_id.to_string().as_bytes())
            .argument(ticket.to_string().as_bytes())
            .argument(filled.as_bytes());
    }
}

/// What no version of a put with this timestamp is above, as a header begins.
fn newest_of_puts(timestamp: Timestamp) -> [u8; 24] {
    let mut bytes = [0xFF; 24];
    bytes[..2].copy_from_slice(&MARK);
    bytes[2..10].copy_from_slice(&(timestamp.get() << 1).to_be_bytes());
    bytes
}

/// A server takes no longer time to live: 100 years.
const KEEP_MS_MAX: u64 = 100 * 366 * 24 * 3600 * 1000;
