//! Parses the replies that only a fleet's members send.

use std::str::from_utf8;

use super::{number, time_us};
use crate::protocol::keyspace::Keyspace;
use crate::protocol::mandate::StandInRequest;
use crate::protocol::member::{LATER_FORMAT, MemberId, Rank, has_later_format};
use crate::protocol::record::Header;
use crate::protocol::request::{Heartbeat, Lag, Memory, MissedWrites, Response};
use crate::transport::run_of;
use dcc_resp::codec::Reply;
use dcc_resp::wire::ServerInfo;

pub(super) fn stand_in_response(request: &StandInRequest, reply: &Reply<'_>) -> Response {
    match request {
        StandInRequest::Announce(..) if matches!(reply, Reply::Bytes(b"outdated")) => Response::Outdated,
        StandInRequest::Announce(..) => Response::Done,
        StandInRequest::Announced(_) => Response::Number(number(reply)),
    }
}

/// Keys and headers, as nested pairs or as a flat list.
pub(super) fn hint_pairs<'a>(keyspace: &Keyspace, hints: impl Iterator<Item = Reply<'a>>) -> Vec<(Vec<u8>, Header)> {
    let flat = hints.flat_map(|hint| match hint {
        Reply::List(pair) => pair.collect::<Vec<_>>(),
        other => vec![other],
    });
    let flat: Vec<_> = flat.collect();

    let pair = |pair: &[Reply<'_>]| {
        let key = keyspace.key(pair.first()?.bytes()?)?;
        let header = Header::parse(pair.get(1)?.bytes()?).ok()?;
        Some((key.to_vec(), header))
    };
    flat.chunks(2).filter_map(pair).collect()
}

/// The fields `hints`, `all` and `caught up` of each member.
pub(super) fn lags<'a>(mut fields: impl Iterator<Item = Reply<'a>>) -> Option<Vec<Lag>> {
    let mut lags = Vec::new();
    while let Some(hints) = fields.next() {
        let needs_resync = fields.next()?.bytes().is_some();
        lags.push(Lag {
            has_missed: needs_resync || number::<u64>(&hints) > Some(0),
            caught_up_ms: number(&fields.next()?).unwrap_or(0),
        });
    }
    Some(lags)
}

/// The result of the heartbeat script: see `heartbeat.lua`.
pub(super) fn heartbeat<'a>(mut fields: impl Iterator<Item = Reply<'a>>, info: &ServerInfo) -> Option<Heartbeat> {
    let time_us = time_us(&mut fields)?;
    let topology = fields.next()?;
    let topology_copy = fields.next()?;

    let sync_state = fields.next()?;
    let mut sync_state = from_utf8(sync_state.bytes()?).ok()?.split(' ');
    let synced = sync_state
        .next()
        .zip(sync_state.next())
        .and_then(|(run, member_id)| Some((run.parse().ok()?, member_id.parse().ok()?)));
    let synced_since_s = sync_state
        .next()
        .and_then(|since| since.parse().ok())
        .unwrap_or_default();
    let cleared = Header::parse(fields.next()?.bytes()?).ok();

    let bytes_used = fields.next()?;
    let bytes_max = fields.next()?;
    let policy = fields.next()?;
    let memory = number(&bytes_used)
        .zip(number(&bytes_max))
        .map(|(bytes_used, bytes_max)| {
            let policy = String::from_utf8_lossy(policy.bytes().unwrap_or_default()).into_owned();
            Memory {
                bytes_used,
                bytes_max,
                policy,
            }
        });

    let mut missed = Vec::new();
    let mut caught_up = Vec::new();
    while let Some(member) = fields.next() {
        let member_id: MemberId = from_utf8(member.bytes()?).ok()?.parse().ok()?;
        let keys = number(&fields.next()?);
        if keys != Some(0) {
            missed.push(MissedWrites { member_id, keys });
        }
        caught_up.extend(number(&fields.next()?).map(|at_ms: u64| (member_id, at_ms)));
    }

    Some(Heartbeat {
        time_us,
        run: run_of(info),
        caught_up,
        has_no_touch: info.has_no_touch,
        synced_as: synced,
        synced_since_s,
        missed,
        cleared,
        topology: rank(topology.bytes()?),
        topology_copy: rank(topology_copy.bytes()?),
        // Without INFO, assume that there is room.
        has_room: memory.as_ref().is_none_or(Memory::has_room),
        memory,
    })
}

/// The rank of a membership record, from its first line.
fn rank(text: &[u8]) -> Rank {
    if has_later_format(text) {
        return LATER_FORMAT;
    }

    let line = text.split(|&byte| byte == b'\n').next().unwrap_or_default();
    let parse = || {
        let numbers = from_utf8(line).ok()?.strip_prefix("dcc-fleet ")?;
        let numbers = numbers.strip_prefix(['1', '2'])?.strip_prefix(' ')?;
        let (number, digest) = numbers.split_once(' ')?;
        Some((number.parse().ok()?, digest.parse().ok()?))
    };
    parse().unwrap_or_default()
}
