//! Detects that this process was suspended: frozen between two requests of a cloud function, stopped by a signal, or asleep
//! with its machine. Meanwhile a NAT or a load balancer may have dropped its connections without notice, so they are replaced.
//!
//! A running cache sends a heartbeat every second. A longer gap between any two requests of the whole process therefore means
//! a suspension, however long a single connection was idle. A false alarm costs one reconnect and fails no call.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use dcc_model::hybrid_clock::steady_now_us;

/// Two heartbeat intervals.
const GAP_MAX_US: u64 = 2_000_000;

/// Activity is recorded at most this often, so that threads rarely write to the shared cache line.
const RESOLUTION_US: u64 = 50_000;

/// A wait that ends this long after its deadline was interrupted by a suspension.
const OVERSHOOT_MAX: Duration = Duration::from_secs(1);

static ACTIVE_US: AtomicU64 = AtomicU64::new(0);
static RESUMED_US: AtomicU64 = AtomicU64::new(0);

/// Records activity, and returns a number that changes with each suspension.
pub(super) fn last_resume() -> u64 {
    let now_us = steady_now_us();
    let active_us = ACTIVE_US.load(Ordering::Acquire);
    let gap_us = now_us.saturating_sub(active_us);

    if gap_us >= RESOLUTION_US {
        if gap_us >= GAP_MAX_US {
            // Threads that resume together store the same number, before any other thread can see the new activity.
            RESUMED_US.fetch_max(active_us, Ordering::AcqRel);
        }
        ACTIVE_US.fetch_max(now_us, Ordering::AcqRel);
    }
    RESUMED_US.load(Ordering::Acquire)
}

/// Whether a wait missed `deadline` by so much that the timeout says nothing about the server.
pub(super) fn overslept(deadline: Instant) -> bool {
    Instant::now().saturating_duration_since(deadline) > OVERSHOOT_MAX
}
