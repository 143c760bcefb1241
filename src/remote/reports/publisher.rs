//! The settings and the state with which `summaries.rs` publishes a process's summary.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use arc_swap::ArcSwap;

use crate::protocol::monitoring::Period;

/// How a process publishes its summary.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reporting {
    /// The time between two summaries. It is rounded to heartbeats.
    pub interval: Duration,
    /// The summary may contain the text of keys, apart from their random tokens.
    pub shows_keys: bool,
}

/// A summary as it is stored.
#[derive(Clone)]
pub(crate) struct PublishedSummary {
    pub(crate) period: Period,
    pub(crate) json: Vec<u8>,
}

/// The state of publishing. Only one thread at a time is expected to publish; a race repeats a summary.
pub(crate) struct Publisher {
    pub(crate) settings: Option<Reporting>,
    /// Identifies this process's summaries. 0 until the first heartbeat.
    pub(crate) process: AtomicU64,
    pub(crate) period: AtomicU64,
    /// When this process began to count, by the servers' clock.
    pub(crate) started_ms: AtomicU64,
    /// When the last summary was due, and when the last one with new counts was, by this process's clock.
    pub(crate) due_us: AtomicU64,
    pub(crate) used_us: AtomicU64,
    /// The last summary, and that of the period before it. The report reads both.
    pub(crate) kept: ArcSwap<Vec<PublishedSummary>>,
}

impl Publisher {
    pub(crate) fn new(settings: Option<Reporting>) -> Self {
        Self {
            settings,
            process: AtomicU64::new(0),
            period: AtomicU64::new(0),
            started_ms: AtomicU64::new(0),
            due_us: AtomicU64::new(0),
            used_us: AtomicU64::new(0),
            kept: ArcSwap::default(),
        }
    }

    /// Keeps a summary in place of an earlier one of its period.
    pub(crate) fn keep(&self, summary: PublishedSummary) {
        let kept = self.kept.load();
        let before = kept.iter().find(|kept| kept.period + 1 == summary.period).cloned();
        self.kept.store(Arc::new(before.into_iter().chain([summary]).collect()));
    }

    /// Makes a forked child a process of its own.
    pub(crate) fn in_child(&self) {
        for number in [
            &self.process,
            &self.period,
            &self.started_ms,
            &self.due_us,
            &self.used_us,
        ] {
            number.store(0, Relaxed);
        }
        self.kept.store(Arc::default());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn last_summary_of_the_previous_period_is_kept_too() {
        let publisher = Publisher::new(None);
        let keep = |period, json: u8| {
            publisher.keep(PublishedSummary {
                period,
                json: vec![json],
            });
            publisher
                .kept
                .load()
                .iter()
                .map(|kept| kept.json[0])
                .collect::<Vec<_>>()
        };

        assert_eq!([keep(7, 1), keep(7, 2)], [[1], [2]]);
        assert_eq!([keep(8, 3), keep(8, 4), keep(9, 5)], [[2, 3], [2, 4], [4, 5]]);
        assert_eq!(keep(11, 6), [6]);
    }
}
