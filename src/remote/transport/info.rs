//! Parses sections of `INFO`. A missing or malformed field gives `None`.

use std::str::FromStr;

use crate::protocol::durability::{Persistence, Promotion, Replication};
use crate::protocol::request::{ClusterInfo, Memory};
use dcc_model::hash::digest;
use dcc_resp::wire::ServerInfo;

fn text<'i>(info: &'i str, name: &str) -> Option<&'i str> {
    info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))
}

fn number<T: FromStr>(info: &str, name: &str) -> Option<T> {
    text(info, name)?.parse().ok()
}

pub(super) fn memory(info: &str) -> Option<Memory> {
    let policy = text(info, "maxmemory_policy").unwrap_or_default().to_owned();
    Some(Memory {
        bytes_used: number(info, "used_memory")?,
        bytes_max: number(info, "maxmemory")?,
        policy,
    })
}

pub(super) fn replication(info: &str, handshake: &ServerInfo) -> Option<Replication> {
    let id = |name| text(info, name).map(|id| digest(id.as_bytes()));
    // `second_repl_offset` is -1 on a server that was never promoted.
    let promoted_from = id("master_replid2").zip(number(info, "second_repl_offset"));
    let promoted_from = promoted_from.map(|(primary_id, first_missing_offset)| Promotion {
        primary_id,
        first_missing_offset,
    });
    let offset = number(info, "master_repl_offset").unwrap_or(0);
    let online = || info.lines().filter(|line| line.contains("state=online"));

    // A promoted replica still has the backlog of its old primary. One that loads a snapshot begins a new one.
    let backlog_start = number(info, "repl_backlog_first_byte_offset");
    let is_reloaded = promoted_from.is_some_and(|promotion| backlog_start == Some(promotion.first_missing_offset));

    Some(Replication {
        id: id("master_replid")?,
        offset,
        replicas: online().count() as u64,
        replicated_offset: online().map(|line| count(line, "offset=")).min().flatten(),
        promoted_from,
        started_empty: handshake.started_empty,
        started_us: handshake.started_us,
        is_reloaded,
    })
}

pub(super) fn evictions(info: &str) -> Option<u64> {
    number(info, "evicted_keys")
}

pub(super) fn persistence(info: &str) -> Option<Persistence> {
    if text(info, "aof_enabled") == Some("1") && text(info, "aof_last_write_status") == Some("ok") {
        // The duration is -1 until the first rewrite has ended.
        let is_rewritten = number::<u64>(info, "aof_last_rewrite_time_sec").is_some()
            || text(info, "aof_rewrite_in_progress") == Some("1")
            || text(info, "aof_rewrite_scheduled") == Some("1");
        return Some(Persistence::AppendOnly { is_rewritten });
    }

    // A snapshot holds the data from when it began. Both times are rounded to seconds.
    let took_s = number(info, "rdb_last_bgsave_time_sec").map_or(0, |took_s: u64| took_s.saturating_add(1));
    let saved_s: u64 = number(info, "rdb_last_save_time")?;
    Some(Persistence::Snapshot(saved_s.saturating_sub(took_s)))
}

/// `CLUSTER INFO`.
pub(super) fn cluster(info: &str) -> Option<ClusterInfo> {
    let count = |name| number(info, name).unwrap_or(0);
    Some(ClusterInfo {
        is_ok: text(info, "cluster_state")? == "ok",
        config_epoch: count("cluster_current_epoch"),
        shards: count("cluster_size"),
        nodes: count("cluster_known_nodes"),
        slots: number(info, "cluster_slots_assigned")?,
    })
}

/// A number in a line such as `db0:keys=12,expires=7,avg_ttl=0`.
fn count(line: &str, name: &str) -> Option<u64> {
    line.split([':', ','])
        .find_map(|part| part.strip_prefix(name)?.parse().ok())
}

/// The keys of all databases.
pub(super) fn keys(info: &str) -> u64 {
    info.lines()
        .filter_map(|line| count(line, "keys="))
        .fold(0, u64::saturating_add)
}

/// The keys of all databases that have no TTL.
pub(super) fn keys_without_ttl(info: &str) -> u64 {
    info.lines()
        .filter_map(|line| count(line, "keys=")?.checked_sub(count(line, "expires=")?))
        .fold(0, u64::saturating_add)
}
