//! What a near-cache hit is worth, in pushes. It saves CPU time, and on a network also the wait for a reply.
//!
//! Invariant: a busy server never raises that worth. Otherwise its slow replies would attract still more listeners.

use dcc_model::ids::NodeId;

/// A hit saves the server and the process about as much CPU time as two pushes cost them.
const PUSHES_PER_HIT: f64 = 2.0;

/// Up to this time a round trip is work on one machine, which `PUSHES_PER_HIT` counts already.
const LOCAL_ROUND_TRIP_US: u64 = 200;

/// The time that a push takes from the process that receives it.
const PUSH_US: f64 = 10.0;

/// Waiting counts in full while the servers use at most the first share of a core, and not at all from the second.
const IDLE_LOAD: f64 = 0.25;
const BUSY_LOAD: f64 = 0.6;

/// Assumed for servers that do not report their CPU time.
const UNKNOWN_LOAD: f64 = 0.5;

/// The measurements that decide what a hit is worth.
#[derive(Debug, Default)]
pub(super) struct Prices {
    /// The fastest recent read from a server. Queueing hardly affects it.
    pub(super) round_trip_us: u64,
    /// The share of a core that the busiest server uses.
    load: Option<f64>,
    cpu_us: Vec<(NodeId, u64)>,
    cpu_read_us: u64,
}

impl Prices {
    /// Records the CPU time that each server has used since it started.
    pub(super) fn note_cpu(&mut self, cpu_us: Vec<(NodeId, u64)>, now_us: u64) {
        let elapsed_us = now_us.saturating_sub(self.cpu_read_us).max(1);
        let used_us = cpu_us.iter().filter_map(|(server, total_us)| {
            let (_, before_us) = self.cpu_us.iter().find(|(known, _)| known == server)?;
            total_us.checked_sub(*before_us)
        });

        self.load = used_us.max().map(|used_us| used_us as f64 / elapsed_us as f64);
        self.cpu_us = cpu_us;
        self.cpu_read_us = now_us;
    }

    /// How many pushes one hit pays for.
    pub(super) fn hit_worth(&self) -> f64 {
        let wait_us = self.round_trip_us.saturating_sub(LOCAL_ROUND_TRIP_US) as f64;
        let headroom = (BUSY_LOAD - self.load.unwrap_or(UNKNOWN_LOAD)) / (BUSY_LOAD - IDLE_LOAD);
        PUSHES_PER_HIT + headroom.clamp(0.0, 1.0) * wait_us / PUSH_US
    }
}

/// The CPU time in a reply to `INFO cpu`: that of the main thread, which sends the pushes, or else that of all threads.
pub(crate) fn cpu_us(info: &str) -> Option<u64> {
    let field = |name| {
        info.lines()
            .find_map(|line| line.strip_prefix(name)?.parse::<f64>().ok())
    };
    let system = field("used_cpu_sys_main_thread:").or_else(|| field("used_cpu_sys:"))?;
    let user = field("used_cpu_user_main_thread:").or_else(|| field("used_cpu_user:"))?;
    Some(((system + user) * 1e6) as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn waiting_counts_only_while_every_server_has_time_to_spare() {
        let worth = |round_trip_us, percent_busy: u64| {
            let mut prices = Prices {
                round_trip_us,
                ..Prices::default()
            };
            prices.note_cpu(vec![(0, 500), (1, 700)], 1000);
            prices.note_cpu(vec![(0, 501), (1, 700 + percent_busy)], 1100);
            prices.hit_worth().round() as u64
        };

        assert_eq!(
            [worth(100, 2), worth(1000, 2), worth(1000, 50), worth(1000, 90)],
            [2, 82, 25, 2]
        );
    }

    #[test]
    fn cpu_time_is_that_of_the_main_thread_if_it_is_reported() {
        let total = "used_cpu_sys:4.5\r\nused_cpu_user:2.0\r\n";
        let both = format!("{total}used_cpu_sys_main_thread:1.0\r\nused_cpu_user_main_thread:0.25\r\n");
        assert_eq!([total, &both, ""].map(cpu_us), [Some(6_500_000), Some(1_250_000), None]);
    }
}
