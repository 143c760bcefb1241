//! The settings of a server's connections, and what is known about the server.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::connection_error::ConnectionError;
use super::server_error::ServerError;
use crate::codec::{Commands, List, REPLY_BYTES_MAX};
use dcc_model::hash::digest;

/// A long request or reply is transferred in steps of this many bytes, each with a deadline of its own. So a large value may take
/// long, and a stalled transfer is still detected.
pub const STEP_BYTES: usize = 256 * 1024;

/// This many bytes show that the server is not silent. It is the smallest socket buffer in use, so a server that had to wait
/// for a busy client has always transferred as much.
pub(super) const PROGRESS_BYTES: usize = 8 * 1024;

/// How many more timeouts the reply to a request of this length may take: one for each 16 MiB. The server may have to copy the
/// request for its replicas or for a script, and to evict for it.
pub(super) fn extra_timeouts(request_bytes: usize) -> u32 {
    u32::try_from(request_bytes / (16 << 20)).unwrap_or(u32::MAX)
}

/// Receives push messages, on the thread that reads them. It must be quick and must not use the server: other calls wait for it.
pub type OnPush = Arc<dyn Fn(List<'_>) + Send + Sync>;

/// Sends commands on a connection that is being opened, and returns their replies as text. That of an error is empty.
pub type Ask<'a> = &'a mut dyn FnMut(&Commands) -> Result<Vec<String>, ConnectionError>;

/// Decides whether a new connection may be used.
pub type Admit = Arc<dyn Fn(&ServerInfo, Ask<'_>) -> Result<(), ConnectionError> + Send + Sync>;

/// The kinds of server that a handshake accepts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Accepts {
    /// A standalone primary: a member of a fleet.
    #[default]
    Standalone,
    /// A standalone primary, or a cluster node of any role.
    Deployment,
    /// A Sentinel. The handshake sends no scripts, `SELECT` or `CONFIG`.
    Sentinel,
}

/// The mode that a server runs in.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Mode {
    /// A single server, or a proxy that looks like one.
    #[default]
    Standalone,
    /// A node of a cluster.
    Cluster,
    /// A Sentinel.
    Sentinel,
}

/// How to connect to a server.
#[derive(Clone)]
pub struct Settings {
    /// The connections' name in `CLIENT LIST`. It must not contain spaces.
    pub name: String,
    /// The time for DNS, TCP, TLS and the handshake together. It does not count against a call's deadline.
    pub connect_timeout: Duration,
    /// Scripts to load on each new connection.
    pub scripts: Vec<String>,
    /// A longer reply ends the connection. An announced length alone allocates nothing.
    pub reply_bytes_max: usize,
    /// Receives push messages.
    pub on_push: Option<OnPush>,
    /// Turns off the logging of lost and restored connections.
    pub is_quiet: bool,
    /// Any other kind of server is refused.
    pub accepts: Accepts,
    /// Unless this is 0, a server process with another [`ServerInfo::run`] is refused.
    pub run: u64,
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
            accepts: Accepts::default(),
            run: 0,
        }
    }
}

impl fmt::Debug for Settings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = &self.name;
        let scripts = self.scripts.len();
        f.debug_struct("Settings")
            .field("name", name)
            .field("scripts", &scripts)
            .finish_non_exhaustive()
    }
}

/// What a server reports in the handshake.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServerInfo {
    /// `valkey` or `redis`.
    pub software: String,
    /// Such as `9.1.2`.
    pub version: String,
    /// Changes at each restart. `None` if `INFO` is refused or has no `run_id`.
    pub run_id: Option<String>,
    /// The connection's `CLIENT ID`.
    pub connection_id: i64,
    /// The SHA-1 digest of each of [`Settings::scripts`], for `EVALSHA`.
    pub scripts: Vec<String>,
    /// Standalone, cluster node or Sentinel.
    pub mode: Mode,
    /// The smaller of `proto-max-bulk-len` and `client-query-buffer-limit`. `None` if `CONFIG GET` is refused.
    pub value_bytes_max: Option<u64>,
    /// It accepts `CLIENT NO-TOUCH`, which came with Redis 7.2.
    pub has_no_touch: bool,
    /// It is known to have loaded no data when it started.
    pub started_empty: bool,
    /// It started after this time of this process's steady clock. 0 if that is unknown.
    pub started_us: u64,
    /// The user is known to lack the permission for `CLUSTER INFO` or `CLUSTER MYID`, as with the rule of earlier releases.
    pub denies_cluster_info: bool,
    /// Whether I/O threads run beside its main thread. `None` if it does not say.
    pub has_io_threads: Option<bool>,
}

impl ServerInfo {
    /// A hash of its `run_id`, or 0 if it has none.
    pub fn run(&self) -> u64 {
        self.run_id.as_ref().map_or(0, |run| digest(run.as_bytes()) | 1)
    }

    /// Its major and minor version. A part that is not a number is 0.
    pub fn release(&self) -> (u32, u32) {
        let mut numbers = self.version.split('.').map(|number| number.parse().unwrap_or(0));
        (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0))
    }

    /// Whether it may answer a `PING` before it pushes the invalidation of a write that it has already acknowledged.
    /// The I/O threads of Redis and Valkey can since version 8, when they began to run beside the main thread.
    pub fn may_delay_pushes(&self) -> bool {
        let has_concurrent_threads = matches!(self.software.as_str(), "redis" | "valkey") && self.release().0 >= 8;
        self.has_io_threads.unwrap_or(has_concurrent_threads)
    }

    /// Whether it has `SET IFEQ`. Other software is not tried, because it might ignore the condition.
    pub fn has_set_if_equal(&self) -> bool {
        match self.software.as_str() {
            "valkey" => self.release() >= (8, 1),
            "redis" => self.release() >= (8, 4),
            _ => false,
        }
    }
}

/// A reading of the server's clock in a handshake. All times are microseconds since 1970.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HandshakeTime {
    /// The server's time.
    pub time_us: u64,
    /// This process's steady clock before the request.
    pub sent_us: u64,
    /// This process's steady clock after the reply.
    pub received_us: u64,
}

/// A server's state as this process knows it.
#[derive(Clone, Debug)]
pub struct Health {
    /// Since when the breaker is open, and why.
    pub down: Option<(Instant, ConnectionError)>,
    /// The latest error reply within the last minute that did not open the breaker.
    pub refused: Option<Arc<ServerError>>,
    /// The information from the last handshake; `None` if there was none.
    pub facts: Option<Arc<ServerInfo>>,
    /// A recent sample of the round-trip time.
    pub round_trip: Option<Duration>,
    /// How many shared connections were opened.
    pub connections: u64,
}
