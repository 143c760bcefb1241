//! What a framework backend needs to wait out a stall. `_backends/stalls.py` has the rules.

use std::time::Duration;

use super::backend::Backend;
use super::backend::fresh::Requests;
use super::engine::Servers;
use super::transport::Availability;
use dcc_model::key::Key;

impl Servers {
    /// From now on, a write that cannot be repeated waits for its reply through a stall, on a connection of its own.
    pub fn wait_for_first_replies(&self) {
        for transport in self.backend().transports() {
            transport.wait_for_first_replies(|| !Requests::call_fails_fast());
        }
    }

    /// The number of reads so far that have reported a miss because no trusted server answered.
    #[inline]
    pub fn failed_reads(&self) -> u64 {
        self.backend().shared().counts.failed_reads()
    }

    /// Whether it is worth waiting for any of the servers.
    pub fn availability(&self) -> Availability {
        self.backend().transport().availability(|_| true)
    }

    /// The time since the latest outage began: the shortest for which any server has not answered. Zero if all do.
    pub fn outage_duration(&self) -> Duration {
        let backend = self.backend();
        let roster = backend.roster();
        let servers = roster.servers.iter();
        let durations = servers.filter_map(|server| backend.transport().unanswered_for(server.id()));

        // A client that has found no primary yet knows only its Sentinels.
        let without_primary = || {
            backend
                .transport()
                .longest_unanswered()
                .filter(|_| roster.servers.is_empty())
        };
        durations.min().or_else(without_primary).unwrap_or_default()
    }

    /// Whether all servers of a key are stalled. Without a key: all servers of the cache.
    pub fn is_stalled(&self, key: Option<&[u8]>) -> bool {
        let backend = self.backend();
        let transport = backend.transport();
        if !transport.has_silent_server() {
            return false;
        }

        let servers = match key.and_then(|key| Key::new(key).ok()) {
            Some(key) => backend.owners_of(backend.partition_of(key)),
            None => backend.roster().servers.iter().map(|server| server.id()).collect(),
        };
        let is_stalled = |&server: &_| transport.availability(|id| id == server) == Availability::Stalled;
        !servers.is_empty() && servers.iter().all(is_stalled)
    }
}
