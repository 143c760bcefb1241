//! What is the same for all connections to a server, and what is known of them.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::connection_error::ConnectionError;
use super::server_error::ServerError;
use crate::resp::{List, REPLY_BYTES_MAX};

/// Of a long message, or a long answer, each so many bytes that went or came give the call its time anew: what is large may take
/// long, and what hangs is still found out in time.
pub const STEP_BYTES: usize = 256 * 1024;

/// Is told what a server says unasked, by whichever thread reads it. It must be quick and may not use the server: everybody
/// waits for it.
pub type OnPush = Arc<dyn Fn(List<'_>) + Send + Sync>;

/// How to connect to a server.
#[derive(Clone)]
pub struct Settings {
    /// What operators find these connections by, in `CLIENT LIST`. Without spaces.
    pub name: String,
    /// A connection is there, with TLS and all that is said first, within this time, or the server is down.
    pub connect_timeout: Duration,
    /// Scripts that the server is to know: loaded on each new connection.
    pub scripts: Vec<String>,
    /// A longer reply ends the connection. Nothing is allocated because a reply says that it will be long.
    pub reply_bytes_max: usize,
    /// Is told what the server says unasked.
    pub on_push: Option<OnPush>,
    /// What becomes of its connections is not logged: somebody else does that.
    pub is_quiet: bool,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            name: "dccache".to_owned(),
            connect_timeout: Duration::from_secs(1),
            scripts: Vec::new(),
            reply_bytes_max: REPLY_BYTES_MAX,
            on_push: None,
            is_quiet: false,
        }
    }
}

impl fmt::Debug for Settings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (name, scripts) = (&self.name, self.scripts.len());
        f.debug_struct("Settings").field("name", name).field("scripts", &scripts).finish_non_exhaustive()
    }
}

/// What a server says of itself when one connects.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServerInfo {
    /// `valkey` or `redis`.
    pub software: String,
    /// Such as `9.1.2`.
    pub version: String,
    /// Another one each time that the server is started. Nothing if the user may not ask for it (`INFO`).
    pub run_id: Option<String>,
    /// The connection's number there, as `CLIENT LIST` and `CLIENT TRACKING` know it.
    pub connection_id: i64,
    /// What each of [`Settings::scripts`] is called by `EVALSHA`.
    pub scripts: Vec<String>,
}

/// How a server is, as far as this process knows.
#[derive(Clone, Debug)]
pub struct Health {
    /// Since when it is down, and why.
    pub down: Option<(Instant, ConnectionError)>,
    /// What it refused in the last minute, though it is there.
    pub refused: Option<Arc<ServerError>>,
    /// What it said of itself last; nothing if it was never reached.
    pub facts: Option<Arc<ServerInfo>>,
    /// How long an answer took, measured now and then.
    pub round_trip: Option<Duration>,
    /// How many connections there were.
    pub connections: u64,
}
