//! ```text
//!   beat: memory, what others missed  |  connection: version, round trip, what it refused      ->  ServerStatus
//!   no limit, noeviction  |  NOPERM .. 'set'  |  READONLY, MOVED, too old  ->  what to do, in words  ->  the log, once
//! ```
//! How a server is, for people: what it says of itself, and what is wrong with how it is set up.
//!
//! Promise: a process logs each advice once for each server, however often it is found.

use std::collections::BTreeSet;
use std::sync::Arc;

use arc_swap::ArcSwapOption;

use super::ask::{AHEAD_MAX_MS, Memory};
use super::document::Document;
use super::view::State;
use crate::model::ids::NodeId;
use crate::model::shown::Shown;
use crate::wire::{Health, Refusal, RefusalKind, Trouble, Unreached};

/// What is known of a server.
#[derive(Clone, Debug)]
pub struct ServerStatus {
    /// Its number in the ring document.
    pub id: NodeId,
    /// Where it is, without a password.
    pub address: String,
    /// The other name under which the fleet has it, if it does.
    pub same_as: Option<String>,
    /// What its word is worth.
    pub state: State,
    /// How it is reached, and what it says of itself.
    pub health: Option<Health>,
    /// What it said of its memory, if it did.
    pub memory: Option<Memory>,
    /// Writes that it missed, and that others keep for it; `None` when it is not known how many.
    pub missed: Option<u64>,
    /// How far its clock is ahead of the fleet's, in microseconds.
    pub ahead_us: i64,
}

impl ServerStatus {
    /// What it refused: to let us in, or something that was asked of it lately.
    fn refusals(&self) -> impl Iterator<Item = &Refusal> {
        let health = self.health.as_ref();
        let down = health.and_then(|health| match &health.down {
            Some((_, Unreached::Refused(refusal))) => Some(refusal),
            _ => None,
        });
        down.into_iter().chain(health.and_then(|health| health.refused.as_ref())).map(|refusal| &**refusal)
    }

    /// Whether it answers, and it makes no sense to ask it again.
    pub(super) fn is_of_no_use(&self) -> bool {
        self.refusals().any(|refusal| refusal.kind.trouble() == Trouble::Setup)
    }

    /// What is wrong with how it is set up, in words that say what to do.
    pub fn advice(&self) -> Vec<String> {
        let refusals = self.refusals().filter(|refusal| needs_somebody(refusal.kind)).map(Refusal::advice);
        let same = self.same_as.as_deref().map(same_as);
        let found = self.memory.as_ref().and_then(of_memory).into_iter().chain(of_clock(self.ahead_us));
        refusals.chain(same).chain(found.map(str::to_owned)).collect()
    }

    /// Whether it answered when it was last asked.
    pub fn is_up(&self) -> bool {
        self.state > State::Down
    }

    /// Why it is not there, in words; empty if it is.
    pub fn trouble(&self) -> String {
        match self.health.as_ref().and_then(|health| health.down.as_ref()) {
            Some((_, why)) => why.to_string(),
            None if self.state <= State::Unheard => {
                self.refusals().next().map_or_else(|| "it has not answered yet".to_owned(), Refusal::to_string)
            }
            None => String::new(),
        }
    }
}

/// What is wrong with one server that has two names.
pub(super) fn same_as(other: &str) -> String {
    format!("it is the same server as {}, so that two copies there are one: name each server once", Shown(other))
}

/// Whether somebody has to change something there.
const fn needs_somebody(kind: RefusalKind) -> bool {
    !matches!(kind, RefusalKind::Loading | RefusalKind::Busy | RefusalKind::NoScript | RefusalKind::Other)
}

fn of_memory(memory: &Memory) -> Option<&'static str> {
    match (memory.bytes_max, &*memory.policy) {
        (0, _) => Some("it has no memory limit: set maxmemory, and maxmemory-policy to allkeys-lru"),
        (_, "noeviction") => Some("it will refuse writes when it is full: set maxmemory-policy to allkeys-lru"),
        _ => None,
    }
}

fn of_clock(ahead_us: i64) -> Option<&'static str> {
    let behind = "its clock is more than 5 seconds behind the others: set the clocks of all servers";
    let ahead = "its clock is more than 5 seconds ahead of the others: set the clocks of all servers";
    (ahead_us.unsigned_abs() > AHEAD_MAX_MS * 1000).then_some(if ahead_us < 0 { behind } else { ahead })
}

/// Logs that a fleet which was there already has fewer servers or copies than this process asked for.
pub(super) fn tell_smaller(found: &Document, servers: u8, copies: u8) {
    if found.members.len() < usize::from(servers) || found.copies < copies {
        log::warn!(
            "a cache with this prefix is there already and stays as it is: servers {}, replicas {} (asked for: \
             {servers}, {copies}). add_server adds a server; for other replicas take a new prefix",
            found.members.len(),
            found.copies
        );
    }
}

/// Logs the advice that was not logged before.
pub(super) fn tell_advice(servers: &[ServerStatus]) {
    // Why one is down was logged when that was found.
    let is_there = |server: &&ServerStatus| server.health.as_ref().is_some_and(|health| health.down.is_none());
    for server in servers.iter().filter(is_there) {
        for advice in server.advice() {
            let line = format!("{}: {advice}", Shown(&server.address));
            if is_news(&line) {
                log::warn!("{line}");
            }
        }
    }
}

/// Whether this was not logged before in this process.
pub(super) fn is_news(line: &str) -> bool {
    static LOGGED: ArcSwapOption<BTreeSet<String>> = ArcSwapOption::const_empty();
    let before = LOGGED.rcu(|logged| {
        let mut logged = logged.as_deref().cloned().unwrap_or_default();
        logged.insert(line.to_owned());
        Some(Arc::new(logged))
    });
    before.is_none_or(|before| !before.contains(line))
}
