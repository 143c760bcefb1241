//! ```text
//!   Put a, Put b   ->  EVALSHA put .. a b        records that miss the same servers share a command
//!   Read c         ->  GET shop:c
//! ```
//! What is asked, as commands.

use std::ops::Range;

use crate::fleet::ask::{Ask, HINTS_MAX, Put, Subject};
use crate::fleet::document::Seat;
use crate::fleet::names::Names;
use crate::fleet::record::{HEADER_BYTES, MARK};
use crate::fleet::script::Script;
use crate::model::version::Timestamp;
use crate::model::write::Only;
use crate::resp::Commands;

/// So many records are put by one command: a server does nothing else meanwhile, half a millisecond at most.
const RECORDS_MAX: usize = 100;
/// So many keys come in one answer to a walk, and so many hints.
const KEYS_A_WALK: i64 = 1_000;
const HINTS_A_TIME: i64 = 500;

/// Writes the asks with these numbers, and which of the numbers each command is for. `again` says that they were sent before.
pub(super) fn write(
    names: &Names,
    scripts: &[String],
    asks: &[Ask<'_>],
    (asked, again): (&[usize], bool),
    into: &mut Commands,
    commands: &mut Vec<Range<usize>>,
) {
    let mut writer = Writer { names, scripts, again, into };
    let mut from = 0;
    while let Some(&first) = asked.get(from) {
        let len = match &asks[first] {
            Ask::Put(put) => {
                let same = |place: &&usize| match &asks[**place] {
                    Ask::Put(other) => {
                        (other.by_clock, other.cleared, &other.missed) == (put.by_clock, put.cleared, &put.missed)
                    }
                    _ => false,
                };
                let puts = asked[from..].iter().take(RECORDS_MAX).take_while(same).map(|&place| &asks[place]);
                let puts: Vec<_> =
                    puts.filter_map(|ask| if let Ask::Put(put) = ask { Some(put) } else { None }).collect();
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
    names: &'a Names,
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
    fn puts(&mut self, first: &Put<'_>, puts: &[&Put<'_>]) {
        let seats = &first.missed;
        self.begin(Script::Put, 1 + seats.len() + puts.len(), 4 + seats.len() + 3 * puts.len());
        self.into.argument(&self.names.ledger());
        for seat in seats {
            self.into.argument(&self.names.hints(*seat));
        }
        for put in puts {
            self.into.argument_of(&self.names.of(&put.key));
        }
        self.into.number(seats.len() as i64).number(HINTS_MAX as i64);
        self.into.argument(if first.by_clock { b"1" } else { b"" });
        match first.cleared {
            Some(cleared) => self.into.argument(&cleared.to_bytes()),
            None => self.into.argument(b""),
        };
        for seat in seats {
            self.into.argument(seat.to_string().as_bytes());
        }
        for put in puts {
            self.into.argument_of(&[&put.record.header.to_bytes(), &put.record.value]);
            match put.keep_ms {
                Some(ms) => self.into.number(ms.clamp(1, KEEP_MS_MAX) as i64),
                None => self.into.argument(b""),
            };
            match if self.again { put.only.again() } else { put.only } {
                Only::Always => self.into.argument(b""),
                Only::Copy => self.into.argument(b"copy"),
                Only::IfAbsent => self.into.argument(b"absent"),
                Only::IfAbsentAgain => self.into.argument(b"again absent"),
                Only::IfNothingSince(seen) => self.into.argument(&newest_of_puts(seen)),
                Only::IfNothingSinceAgain(seen) => self.into.argument_of(&[b"again ", &newest_of_puts(seen)]),
            };
        }
    }

    fn one(&mut self, ask: &Ask<'_>) {
        let names = self.names;
        match ask {
            Ask::Read(key) => {
                self.into.command(b"GET", 1).argument_of(&names.of(key));
            }
            Ask::Head(key) => {
                let command = self.into.command(b"GETRANGE", 3).argument_of(&names.of(key));
                command.number(0).number(HEADER_BYTES as i64 - 1);
            }
            Ask::Put(put) => self.puts(put, &[put]),
            Ask::Forget(key, upto) => {
                let keys = [&names.ledger()[..], &names.of(key).concat()];
                self.call(Script::Forget, &keys, 1).argument(&upto.to_bytes());
            }
            Ask::Renew { key, held, header, keep_ms } => {
                let command = self.call(Script::Renew, &[&names.of(key).concat()], 3);
                command.argument(&held.to_bytes()).argument(&header.to_bytes());
                match keep_ms {
                    Some(ms) => command.number((*ms).clamp(1, KEEP_MS_MAX) as i64),
                    None => command.argument(b""),
                };
            }
            Ask::Clear(header) => {
                self.call(Script::Clear, &[&names.ledger()], 1).argument(&header.to_bytes());
            }
            Ask::Sweep(keys) => {
                self.begin(Script::Sweep, 1 + keys.len(), 0);
                self.into.argument(&names.ledger());
                for key in keys {
                    self.into.argument_of(&names.of(key));
                }
            }
            Ask::Beat(seats) => self.beat(seats),
            Ask::Walk(from) => {
                let command = self.into.command(b"SCAN", 5).argument(from.to_string().as_bytes());
                command.argument(b"MATCH").argument(&names.pattern()).argument(b"COUNT").number(KEYS_A_WALK);
            }
            Ask::Hints(seat) => {
                let command = self.into.command(b"HRANDFIELD", 3).argument(&names.hints(*seat));
                command.number(HINTS_A_TIME).argument(b"WITHVALUES");
            }
            Ask::Brought(seat, hints) => {
                let keys = [&names.ledger()[..], &names.hints(*seat)];
                let command = self.call(Script::Brought, &keys, 1 + 2 * hints.len());
                command.argument(seat.to_string().as_bytes());
                for (key, header) in hints {
                    command.argument_of(&names.of(key)).argument(&header.to_bytes());
                }
            }
            Ask::Begin(subject, ticket) => self.mend(b"begin", *subject, *ticket),
            Ask::End(subject, ticket) => self.mend(b"end", *subject, *ticket),
            Ask::Document => {
                self.into.command(b"GET", 1).argument(&names.ring());
            }
            Ask::KeepDocument(text) => {
                self.call(Script::Keep, &[&names.ring()], 1).argument(text.as_bytes());
            }
            Ask::Lease { errand, holder, ms } => {
                let command =
                    self.call(Script::Lease, &[&names.lease(*errand)], 2).argument(holder.to_string().as_bytes());
                command.number(*ms as i64);
            }
        }
    }

    fn beat(&mut self, seats: &[Seat]) {
        let hints: Vec<_> = seats.iter().map(|seat| self.names.hints(*seat)).collect();
        let ours = [self.names.ledger(), self.names.ring()];
        let keys: Vec<&[u8]> = ours.iter().chain(&hints).map(Vec::as_slice).collect();
        let command = self.call(Script::Beat, &keys, seats.len());
        for seat in seats {
            command.argument(seat.to_string().as_bytes());
        }
    }

    fn mend(&mut self, step: &[u8], subject: Subject, ticket: u64) {
        let (whose, seat, filled) = match subject {
            Subject::Own(run, seat) => (&b"own"[..], seat, format!("{run} {seat}")),
            Subject::Other(seat) => (&b"other"[..], seat, String::new()),
        };
        let keys = [&self.names.ledger()[..], &self.names.hints(seat)];
        let command = self.call(Script::Mend, &keys, 5).argument(step).argument(whose);
        command
            .argument(seat.to_string().as_bytes())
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
