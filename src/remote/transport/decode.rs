//! ```text
//!   "" nothing | 31 bytes: a header | 'room', 'ahead', 'foreign', 'unmet', 'cleared' and a header      ->  Answer
//! ```
//! What servers answer, in the fleet's words.
//!
//! Promise: what was not asked for is a refusal, never an answer, and never a panic.

use std::str::{FromStr, from_utf8};
use std::sync::Arc;

use super::no_run;
use crate::remote::protocol::keyspace::Keyspace;
use crate::remote::protocol::member::{MemberId, Rank};
use crate::remote::protocol::record::{Header, Record};
use crate::remote::protocol::request::{Heartbeat, Memory, Missed, PutResult, Request, Response};
use crate::resp::Reply;
use crate::wire::ServerError;

/// Reads the reply to the command for these asks, and puts the answers in their places.
pub(super) fn read(
    keyspace: &Keyspace,
    requests: &[Request<'_>],
    of: &[usize],
    reply: Reply<'_>,
    run: u64,
    responses: &mut [Option<Response>],
) -> Result<(), ServerError> {
    if let Reply::Error(error) = reply {
        // Only a key that somebody else uses has another type.
        if !error.starts_with(b"WRONGTYPE") {
            return Err(ServerError::of(error));
        }
        of.iter().for_each(|&place| responses[place] = Some(Response::NotOurs));
        return Ok(());
    }
    if let (Some(Request::Put(_)), Reply::List(replies)) = (of.first().map(|&place| &requests[place]), reply) {
        for (&place, reply) in of.iter().zip(replies) {
            if let Reply::Error(error) = reply {
                return Err(ServerError::of(error));
            }
            responses[place] = Some(reply.bytes().and_then(kept).ok_or_else(strange)?);
        }
        return Ok(());
    }
    if let [place] = *of {
        responses[place] = Some(one(keyspace, &requests[place], reply, run)?.ok_or_else(strange)?);
    }
    Ok(())
}

fn strange() -> ServerError {
    ServerError::of(b"ERR what it answers was not asked for: is a proxy or another kind of server between?")
}

/// What became of a record.
fn kept(said: &[u8]) -> Option<Response> {
    let held = |header: &[u8]| if header.is_empty() { Some(None) } else { Header::parse(header).ok().map(Some) };
    Some(match said {
        b"foreign" => Response::NotOurs,
        b"room" => Response::Put(PutResult::NoRoom),
        b"ahead" => Response::Put(PutResult::Ahead),
        _ => match (said.strip_prefix(b"unmet"), said.strip_prefix(b"cleared")) {
            (Some(header), _) => Response::Put(PutResult::Unmet(held(header)?)),
            (_, Some(header)) => Response::Put(PutResult::Cleared(Header::parse(header).ok()?)),
            _ => Response::Put(PutResult::Before(held(said)?)),
        },
    })
}

/// The answer to any other ask; nothing when the reply is of another kind.
fn one(keyspace: &Keyspace, ask: &Request<'_>, reply: Reply<'_>, run: u64) -> Result<Option<Response>, ServerError> {
    let text = |reply: &Reply<'_>| from_utf8(reply.bytes()?).ok().map(Arc::<str>::from);
    Ok(match (ask, reply) {
        (Request::Read(_), Reply::Null) => Some(Response::Record(None)),
        (Request::Read(_), Reply::Bytes(bytes)) => Some(match Record::parse(bytes) {
            Ok(record) => Response::Record(Some(record.into_owned())),
            Err(_) => Response::NotOurs,
        }),
        (Request::Head(_), Reply::Bytes(b"")) => Some(Response::Head(None)),
        (Request::Head(_), Reply::Bytes(bytes)) => {
            Some(Header::parse(bytes).map_or(Response::NotOurs, |header| Response::Head(Some(header))))
        }
        (Request::Forget(..), Reply::Bytes(b"foreign")) => Some(Response::NotOurs),
        (Request::Clear(_), Reply::Bytes(bytes)) => Header::parse(bytes).ok().map(Response::Cleared),
        (Request::Sweep(_) | Request::Forget(..) | Request::Brought(..) | Request::Begin(..) | Request::End(..), _) => {
            Some(Response::Done)
        }
        (Request::Heartbeat(_), _) if run == 0 => return Err(no_run()),
        (Request::Heartbeat(member_ids), Reply::List(facts)) => {
            heartbeat(member_ids, facts, run).map(|heartbeat| Response::Heartbeat(Box::new(heartbeat)))
        }
        (Request::Scan(_), Reply::List(mut reply)) => reply.next().zip(reply.next()).and_then(|(next, keys)| {
            let Reply::List(keys) = keys else { return None };
            let keys = keys.filter_map(|key| Some(keyspace.key(key.bytes()?)?.to_vec()));
            Some(Response::Keys(keys.collect(), number(&next)?))
        }),
        (Request::Hints(_), Reply::List(hints)) => Some(Response::Hints(pairs(keyspace, hints))),
        (Request::Hints(_), Reply::Null) => Some(Response::Hints(Vec::new())),
        (Request::Topology | Request::StoreTopology(_), reply) => Some(Response::Topology(text(&reply))),
        (Request::Renew { .. }, Reply::Number(has)) => Some(Response::Renewed(has == 1)),
        (Request::Lease { .. }, Reply::Number(has)) => Some(Response::Lease(has == 1)),
        _ => None,
    })
}

fn number<T: FromStr>(reply: &Reply<'_>) -> Option<T> {
    from_utf8(reply.bytes()?).ok()?.parse().ok()
}

/// Keys and headers, in pairs or one after the other.
fn pairs<'a>(keyspace: &Keyspace, hints: impl Iterator<Item = Reply<'a>>) -> Vec<(Vec<u8>, Header)> {
    let flat = hints.flat_map(|hint| match hint {
        Reply::List(pair) => pair.collect::<Vec<_>>(),
        other => vec![other],
    });
    let flat: Vec<_> = flat.collect();
    let pair = |pair: &[Reply<'_>]| {
        Some((keyspace.key(pair.first()?.bytes()?)?.to_vec(), Header::parse(pair.get(1)?.bytes()?).ok()?))
    };
    flat.chunks(2).filter_map(pair).collect()
}

/// Seconds, microseconds, the first line of the ring document, in which run and seat it was whole, the last clear, three facts of
/// its memory, and how many hints there are for each seat.
fn heartbeat<'a>(member_ids: &[MemberId], mut facts: impl Iterator<Item = Reply<'a>>, run: u64) -> Option<Heartbeat> {
    let [seconds, micros] = [number::<u64>(&facts.next()?)?, number(&facts.next()?)?];
    let (topology, filled) = (facts.next()?, facts.next()?);
    let mut filled = from_utf8(filled.bytes()?).ok()?.split(' ');
    let whole = filled
        .next()
        .zip(filled.next())
        .and_then(|(run, member_id)| Some((run.parse().ok()?, member_id.parse().ok()?)));
    let whole_since_s = filled.next().and_then(|since| since.parse().ok()).unwrap_or_default();
    let cleared = Header::parse(facts.next()?.bytes()?).ok();
    let [bytes_used, bytes_max, policy] = [facts.next()?, facts.next()?, facts.next()?];
    let memory = number(&bytes_used).zip(number(&bytes_max)).map(|(bytes_used, bytes_max)| {
        let policy = String::from_utf8_lossy(policy.bytes().unwrap_or_default()).into_owned();
        Memory { bytes_used, bytes_max, policy }
    });
    let missed = member_ids.iter().zip(facts).filter_map(|(&member_id, count)| match count {
        Reply::Number(0) => None,
        Reply::Number(count) => Some(Missed { member_id, keys: u64::try_from(count).ok() }),
        _ => Some(Missed { member_id, keys: None }),
    });
    let missed = missed.collect();
    Some(Heartbeat {
        time_us: seconds * 1_000_000 + micros,
        run,
        filled: whole,
        whole_since_s,
        missed,
        cleared,
        topology: rank(topology.bytes()?),
        // Who may not ask for it is not full, as far as anybody knows.
        has_room: memory.as_ref().is_none_or(Memory::has_room),
        memory,
    })
}

/// The rank of a ring document, from its beginning.
fn rank(text: &[u8]) -> Rank {
    let line = text.split(|&byte| byte == b'\n').next().unwrap_or_default();
    let words =
        from_utf8(line).ok().and_then(|line| line.strip_prefix("dcc-fleet 1 ")).and_then(|rest| rest.split_once(' '));
    words.and_then(|(number, digest)| Some((number.parse().ok()?, digest.parse().ok()?))).unwrap_or_default()
}
