//! ```text
//!   beat: memory, what others missed  |  connection: version, round trip, what it refused      ->  ServerStatus
//!   no limit, noeviction  |  NOPERM .. 'set'  |  READONLY, MOVED, too old  ->  what to do, in words  ->  the log, once
//! ```
//! How a server is, for people: what it says of itself, and what is wrong with how it is set up.
//!
//! Promise: a process logs each advice once for each server, however often it is found.

use super::backend::Roster;
use super::protocol::member::State;
use super::protocol::request::{AHEAD_MAX_MS, Memory};
use crate::model::ids::NodeId;
use crate::model::shown::Shown;
use crate::system::warn_once::warn_once;
use crate::wire::{ConnectionError, Health, ServerError, ServerErrorKind, Trouble};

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
    fn refusals(&self) -> impl Iterator<Item = &ServerError> {
        let health = self.health.as_ref();
        let down = health.and_then(|health| match &health.down {
            Some((_, ConnectionError::Refused(refusal))) => Some(refusal),
            _ => None,
        });
        down.into_iter().chain(health.and_then(|health| health.refused.as_ref())).map(|refusal| &**refusal)
    }

    /// Whether it answers, and it makes no sense to ask it again.
    pub(super) fn is_misconfigured(&self) -> bool {
        self.refusals().any(|refusal| refusal.kind.trouble() == Trouble::Setup)
    }

    /// What is wrong with how it is set up, in words that say what to do.
    pub fn advice(&self) -> Vec<String> {
        let refusals = self.refusals().filter(|refusal| needs_somebody(refusal.kind)).map(ServerError::advice);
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
                self.refusals().next().map_or_else(|| "it has not answered yet".to_owned(), ServerError::to_string)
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
const fn needs_somebody(kind: ServerErrorKind) -> bool {
    !matches!(
        kind,
        ServerErrorKind::Loading | ServerErrorKind::Busy | ServerErrorKind::NoScript | ServerErrorKind::Other
    )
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

/// Warns if the existing fleet has fewer servers or replicas than this client asked for.
pub(super) fn warn_if_smaller(found: &Roster, servers: u8, replicas: u8) {
    if found.servers.len() < usize::from(servers) || found.replicas < replicas {
        log::warn!(
            "a cache with this prefix is there already and stays as it is: servers {}, replicas {} (asked for: \
             {servers}, {replicas}). add_server adds a server; for other replicas take a new prefix",
            found.servers.len(),
            found.replicas
        );
    }
}

/// Logs each piece of advice once per server and process.
pub(super) fn log_advice(servers: &[ServerStatus]) {
    // The connection has already logged why a server is down.
    let is_connected = |server: &&ServerStatus| server.health.as_ref().is_some_and(|health| health.down.is_none());
    for server in servers.iter().filter(is_connected) {
        for advice in server.advice() {
            warn_once(&format!("{}: {advice}", Shown(&server.address)));
        }
    }
}
