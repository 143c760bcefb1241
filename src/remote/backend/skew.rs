//! Estimates how far the servers' clocks are ahead of this process's, from the times in heartbeat replies (Cristian, 1989).

use crate::remote::protocol::request::AHEAD_MAX_MS;

/// A reply within this time always gives a good enough estimate.
const PROMPT_US: u64 = 1_000;

/// One server's clock, compared with this process's.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClockOffset {
    /// How far the server's clock is ahead. `None` before its first heartbeat.
    pub ahead_us: Option<i64>,
    /// A moving average of the heartbeats' round-trip times.
    round_trip_us: u64,
}

impl ClockOffset {
    /// Adds a sample: the server reported `time_us` for a request that was sent at `sent_us` and took `took_us`.
    pub fn update(&mut self, time_us: u64, sent_us: u64, took_us: u64) {
        let is_first = self.ahead_us.is_none();
        // A slow reply, perhaps delayed by another server, says little about the time.
        if is_first || took_us <= 4 * self.round_trip_us.max(PROMPT_US) {
            self.ahead_us = Some(time_us.cast_signed().wrapping_sub((sent_us + took_us / 2).cast_signed()));
        }
        self.round_trip_us = if is_first { took_us } else { (3 * self.round_trip_us + took_us) / 4 };
    }

    /// How far the server's clock is ahead of the common offset of all servers. 0 if unknown.
    pub fn skew_us(&self, common_us: i64) -> i64 {
        self.ahead_us.map_or(0, |ahead_us| ahead_us.saturating_sub(common_us))
    }
}

/// The common offset of all servers: the median, so that one wrong clock changes nothing. 0 if none is known.
pub fn common_offset_us(offsets: impl Iterator<Item = ClockOffset>) -> i64 {
    let mut ahead: Vec<i64> = offsets.filter_map(|offset| offset.ahead_us).collect();
    ahead.sort_unstable();
    let [low, high] = [ahead.len().saturating_sub(1), ahead.len()].map(|end| *ahead.get(end / 2).unwrap_or(&0));
    // If the two in the middle are far apart, this process's own clock decides.
    let is_low_wrong = low.abs_diff(high) > AHEAD_MAX_MS * 1000 && high.unsigned_abs() < low.unsigned_abs();
    if is_low_wrong { high } else { low }
}

/// Whether a server's clock is so far behind the others that it would reject correct timestamps as too far ahead.
pub const fn is_slow(skew_us: i64) -> bool {
    skew_us < -(AHEAD_MAX_MS * 1000 / 2).cast_signed()
}
