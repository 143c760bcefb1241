//! The options of a cache on servers, and their defaults.

use std::time::Duration;

use super::Purpose;
use crate::backend::{OnDataLoss, WritePolicy};
use crate::near;
use crate::reports::publisher::Reporting;
use dcc_model::config::Quorum;
use dcc_model::error::Error;
use dcc_model::hybrid_clock::ManualClock;
use dcc_resp::wire::{Endpoint, Target};

/// The options of a cache on servers.
#[derive(Clone, Debug)]
pub struct Options {
    /// Replicas of each entry in a fleet, from 1 to the number of servers. `None` means 3, if there are that many.
    /// An existing fleet keeps its own number.
    pub replicas: Option<u8>,
    /// The prefix of all keys on the servers. Clients with the same prefix share one cache.
    pub prefix: String,
    /// How long a call waits for a server. `None` means 0.25 s, or 1 s in a fleet whose writes may need several
    /// replicas.
    pub timeout: Option<Duration>,
    /// How long `connect` tries to reach a server. With `None` it succeeds without one.
    pub connect_timeout: Option<Duration>,
    /// How many replicas must have a write before it is acknowledged. [`Quorum::All`] means every reachable replica,
    /// and [`Quorum::Count`] requires a number. `None` means a majority of three or more replicas. With two, only a
    /// conditional write needs both, unless one is stopped.
    pub write_quorum: Option<Quorum>,
    /// How many replicas must answer a read. [`Quorum::All`] means every reachable replica, and
    /// [`Quorum::Count`] requires a number.
    pub read_quorum: Quorum,
    /// How long a tombstone rejects older puts. An existing fleet keeps its own time.
    pub remember_removes: Duration,
    /// The TTL of values that are put without one.
    pub default_ttl: Option<Duration>,
    /// For inspection: creates no cache where there is none, and runs no background repair.
    pub only_looks: bool,
    /// Refuses servers that are reached over a network, even if the member list names them. For unsigned pickles, which
    /// are safe only while just this machine's users can write them.
    pub only_local: bool,
    /// The servers are those of `local://`. No partition divides them, so by default a plain write needs only one.
    pub is_local_cache: bool,
    /// Replaces the servers' time for TTLs, in tests.
    pub clock: Option<ManualClock>,
    /// The near cache's settings. `None` disables it.
    pub near: Option<near::Settings>,
    /// What to do when a server may have lost writes.
    pub on_data_loss: OnDataLoss,
    /// Publishes a summary for `dccache report`.
    pub reporting: Option<Reporting>,
}

pub(super) const TIMEOUT: Duration = Duration::from_millis(250);

/// The default timeout where writes need a majority. Two short stalls in turn would otherwise mark two servers down.
pub const MAJORITY_TIMEOUT: Duration = Duration::from_secs(1);

/// The replicas of a new fleet with this many servers.
pub fn default_replicas(servers: usize) -> u8 {
    servers.clamp(1, 3) as u8
}

impl Default for Options {
    fn default() -> Self {
        Self {
            replicas: None,
            prefix: "dcc:".to_owned(),
            timeout: None,
            connect_timeout: Some(Duration::from_secs(5)),
            write_quorum: None,
            read_quorum: Quorum::One,
            remember_removes: Duration::from_secs(3600),
            default_ttl: None,
            only_looks: false,
            only_local: false,
            is_local_cache: false,
            clock: None,
            near: Some(near::Settings::default()),
            on_data_loss: OnDataLoss::Replay,
            reporting: None,
        }
    }
}

impl Options {
    /// Takes `replicas` and `write_quorum` from the URLs that have them.
    ///
    /// # Errors
    /// [`Error::Url`] if the URLs contradict each other or these options.
    pub fn merge_urls(&mut self, targets: &[Target], purpose: Purpose) -> Result<(), Error> {
        let endpoints = || targets.iter().map(Target::data_node);
        let quorums = endpoints().filter_map(Endpoint::write_quorum);
        self.write_quorum = only_value("write_quorum", quorums.chain(self.write_quorum))?;

        // A tool founds no fleet, and may be given only one of its URLs.
        let replicas = only_value("replicas", endpoints().filter_map(Endpoint::replicas))?;
        if purpose == Purpose::Application {
            self.replicas = only_value("replicas", replicas.into_iter().chain(self.replicas))?;
        }
        Ok(())
    }

    pub(crate) const fn write_policy(&self) -> WritePolicy {
        match self.write_quorum {
            Some(quorum) => WritePolicy::Chosen(quorum),
            None if self.is_local_cache => WritePolicy::OneHost,
            None => WritePolicy::Network,
        }
    }
}

fn only_value<T: Copy + PartialEq>(name: &str, mut values: impl Iterator<Item = T>) -> Result<Option<T>, Error> {
    let first = values.next();
    if values.any(|other| Some(other) != first) {
        let why = format!("the URLs and options have conflicting values for {name}: give it only once");
        return Err(Error::Url { why });
    }
    Ok(first)
}
