//! The seeds in which clients stop calling and become idle (`remote/backend/activity.rs`).
//!
//! A run lasts only seconds, so these clients are idle from the first tick without a call. In other runs none is idle.

use std::time::Duration;

use dcc_model::hash::point;

/// A client makes calls in half of the periods of this length. Near caches stop serving within one or two.
const PERIOD_US: u64 = 1_700_000;

/// When the clients of a run make no calls.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct IdlePeriods {
    seed: u64,
    /// 0 in a run without any.
    until_us: u64,
}

impl IdlePeriods {
    /// The periods of a seed, which end at `until_us`. Seeds 4,000 to 4,999 have some, and so on every 12,000.
    pub(super) const fn new(seed: u64, until_us: u64) -> Self {
        let has_periods = seed / 1_000 % 12 == 4;
        Self {
            seed,
            until_us: if has_periods { until_us } else { 0 },
        }
    }

    /// The clients' `Settings::idle_after`.
    pub(super) const fn idle_after(self) -> Duration {
        if self.until_us == 0 {
            Duration::MAX
        } else {
            Duration::ZERO
        }
    }

    /// Whether a client leaves out a call that was planned for this time.
    pub(super) fn skips_call(self, client: usize, at_us: u64) -> bool {
        // The first period is shorter, and fills the near caches and the journals.
        let period = (at_us + PERIOD_US / 2) / PERIOD_US;
        period > 0 && at_us < self.until_us && point(&[self.seed, client as u64, period]).is_multiple_of(2)
    }
}
