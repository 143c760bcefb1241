//! The settings and the state with which `summaries.rs` publishes a process's summary.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// How a process publishes its summary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reporting {
    /// The time between two summaries. It is rounded to heartbeats.
    pub interval: Duration,
    /// The summary may contain the text of keys, apart from their random tokens.
    pub shows_keys: bool,
}

/// The state of publishing. Only one thread at a time is expected to publish; a race repeats a summary.
pub(super) struct Publisher {
    pub(super) settings: Option<Reporting>,
    /// Identifies this process's summaries. 0 until the first heartbeat.
    pub(super) process: AtomicU64,
    pub(super) period: AtomicU64,
    /// When the last summary was due, and when the last one with new counts was, by this process's clock.
    pub(super) due_us: AtomicU64,
    pub(super) used_us: AtomicU64,
}

impl Publisher {
    pub(super) const fn new(settings: Option<Reporting>) -> Self {
        let [process, period, due_us, used_us] = [const { AtomicU64::new(0) }; 4];
        Self { settings, process, period, due_us, used_us }
    }

    /// Makes a forked child a process of its own.
    pub(super) fn in_child(&self) {
        [&self.process, &self.period, &self.due_us, &self.used_us].iter().for_each(|number| number.store(0, Relaxed));
    }
}
