//! When a client checks that a member's name still leads to the server that it is connected to (rule 31).
//!
//! An empty server at a reused IP address looks like the restarted member, so it is admitted. Only the name can show the
//! mistake, once DNS has caught up.
//!
//! Invariant: the checks never end, so they assume nothing about how long DNS lags. Each pause is half the time for which
//! the server has been at the address, so an old server gets almost none.

use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use dcc_resp::wire::{Endpoint, ServerInfo};

/// Every client checks a restarted server, and a TLS handshake costs it about a millisecond.
const PAUSE_MIN_US: u64 = 2_000_000;

/// The schedule for one address. Times are by this process's clock.
#[derive(Default)]
pub(super) struct Rechecks {
    /// The server process that it is for, or 0.
    run: AtomicU64,
    /// When that process came to the address. 0 if it needs no checks.
    since_us: AtomicU64,
    checked_us: AtomicU64,
}

impl Rechecks {
    /// Whether a check is due for the server with this handshake. It then counts as made.
    pub(super) fn take_due(&self, endpoint: &Endpoint, info: &ServerInfo, now_us: u64) -> bool {
        let before = self.run.swap(info.run(), Relaxed);
        if before != info.run() {
            // A path or an IP address can be redirected too, but is in doubt only once its server has changed.
            let is_name = endpoint.host().is_some_and(|host| host.parse::<IpAddr>().is_err());
            let since_us = match before {
                0 if is_name => info.started_us,
                0 => 0,
                _ => now_us,
            };
            self.since_us.store(since_us, Relaxed);
            self.checked_us.store(now_us, Relaxed);
        }

        let since_us = self.since_us.load(Relaxed);
        let checked_us = self.checked_us.load(Relaxed);
        let pause_us = PAUSE_MIN_US.max(checked_us.saturating_sub(since_us) / 2);
        let is_due = since_us != 0 && now_us >= checked_us + pause_us;
        if is_due {
            self.checked_us.store(now_us, Relaxed);
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000;

    #[test]
    fn name_of_a_young_server_is_checked_ever_more_rarely() {
        let checks = |url: &str, age: u64| {
            let rechecks = Rechecks::default();
            let endpoint: Endpoint = url.parse().expect("a URL");
            let info = ServerInfo {
                run_id: Some("run".to_owned()),
                started_us: SECOND,
                ..ServerInfo::default()
            };
            let is_due = |second: &u64| rechecks.take_due(&endpoint, &info, (1 + age + second) * SECOND);
            (0..120).filter(is_due).collect::<Vec<_>>()
        };

        assert_eq!(checks("redis://cache.test", 0), [2, 4, 6, 9, 14, 21, 32, 48, 72, 108]);
        assert_eq!(checks("redis://cache.test", 200), [100]);
        assert!(checks("redis://127.0.0.1", 0).is_empty());
    }
}
