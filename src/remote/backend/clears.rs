//! The date of a clear. A clear record covers every record whose write time is up to its own.
//!
//! ```text
//!   clear() begins      its date      clear() returns
//!   ------|----- lead -----|---------------|------------>  server time
//!     covered                                 not covered, even if the writer has not learned of the clear
//! ```
//!
//! The lead covers earlier writes of clients whose clocks are a little ahead. The call then waits until its date has
//! passed, like the commit wait of Spanner (Corbett et al., 2012). A client that knows the clear dates its writes after
//! it. One that does not may still act on a covered record, so what it derives from a read is dated back: see
//! [`origin_ms`](super::writes::origin_ms), [`Header::swapping`], and `increment.lua` for a sum. So a clear also covers
//! those if it arrives late.
//!
//! Invariant: a clear covers every write that began before it, and none that began after it returned.

use super::Backend;
use crate::protocol::record::{Header, OFFSET_JITTER_US};
use crate::protocol::transport::Transport;
use dcc_model::version::Timestamp;

/// How often a clear is repeated when it loses to a concurrent clear.
pub(crate) const TRIES: u32 = 4;

/// How far ahead a clear is dated: twice the error that a client tolerates in its write times.
pub(crate) const LEAD_MS: u64 = 2 * OFFSET_JITTER_US / 1000;

/// The date for a clear that the application called `late_us` ago, unless an earlier clear is dated later.
fn date_ms(backend: &impl Backend, late_us: u64) -> u64 {
    let clock = &backend.shared().clock;
    let fastest_us = (backend.time_us() + clock.uncertainty_us()).saturating_sub(late_us);
    let lifetime_ms = backend.now_ms().saturating_sub(late_us / 1000);
    let reached_us = clock.reached_us(backend.now_us().saturating_sub(late_us));
    (fastest_us.max(reached_us) / 1000 + LEAD_MS).max(lifetime_ms)
}

/// The date up to which the retry of a clear will cover records. The call began at `failed_us`.
pub(crate) fn date_of_retry_ms(backend: &impl Backend, failed_us: u64) -> u64 {
    let after_known_ms = backend.last_clear().map_or(0, |known| known.written_ms + 1);
    date_ms(backend, backend.now_us().saturating_sub(failed_us)).max(after_known_ms)
}

/// The record for a clear that the application called `late_us` ago. Only a retry is late.
pub(crate) fn next_record(backend: &impl Backend, late_us: u64) -> Header {
    let time_us = backend.time_us();
    let written_ms = date_ms(backend, late_us);

    let known = backend.last_clear();
    let has_begun_since = |known: &Header| (written_ms * 1000..=time_us).contains(&known.version.timestamp.get());
    if let Some(later) = known.filter(has_begun_since) {
        return later;
    }

    let mut timestamp_us = backend.next_timestamp().get();
    if timestamp_us > time_us + 1_000 {
        // The clock has gone back, so all clients count up from the same timestamp. Two clears must not get one record.
        timestamp_us += backend.transport().ticket() % 1_000;
    }
    let timestamp = Timestamp::new(timestamp_us.saturating_sub(late_us)).unwrap_or(Timestamp::MAX);

    let after_known_ms = known.map_or(0, |known| known.written_ms + 1);
    Header::clear(timestamp, written_ms.max(after_known_ms))
}

/// How long it takes until every client dates its writes after the clear that was just stored.
///
/// A date that is further ahead than the lead is not waited for. Writers then learn of the clear from their first
/// write, and repeat that.
pub(crate) fn wait_us(backend: &impl Backend) -> u64 {
    let date_us = backend
        .last_clear()
        .map_or(0, |cleared| (cleared.written_ms + 1) * 1000);
    let lead_max_us = backend.shared().clock.uncertainty_us() + (LEAD_MS + 1) * 1000;
    let remaining_us = (date_us + OFFSET_JITTER_US).saturating_sub(backend.time_us());

    remaining_us.min(lead_max_us + OFFSET_JITTER_US)
}

/// The argument of [`Request::Purge`](crate::protocol::request::Request::Purge) for a clear: its date, and the time.
pub(crate) fn for_purge(backend: &impl Backend, cleared: Header) -> Header {
    let now = Timestamp::new(backend.time_us()).unwrap_or(Timestamp::MAX);
    Header::clear(now, cleared.written_ms)
}
