//! Estimates how far the servers' clocks are ahead of this process's, from the times in heartbeat replies (Marzullo,
//! 1984).

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicI64, AtomicU64};

use crate::protocol::request::{AHEAD_MAX_MS, Request, Response};
use crate::protocol::transport::{ServerBatch, Transport};
use dcc_model::ids::NodeId;

/// A server's clock counts for the [`ClockSpread`] for at least this long. Its timestamps are in the past by then.
const PERIOD_US: u64 = 2 * AHEAD_MAX_MS * 1000;

/// An error up to this size is that of a usual round trip, and is not corrected.
const TOLERATED_ERROR_US: u64 = 10_000;

/// One server's clock, compared with this process's.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClockOffset {
    /// How far the server's clock is ahead. `None` before its first heartbeat.
    pub ahead_us: Option<i64>,
    /// How much further ahead it may be, given the time that the replies took.
    pub error_us: u64,
}

impl ClockOffset {
    /// Adds a sample: the server read `time_us` between `sent_us` and `received_us` by this process's clock.
    ///
    /// The estimate moves only as far as the sample proves it wrong. A slow reply therefore never makes it worse, and
    /// its error stays below the fastest round trip. A wrong clock starts from the lowest possible offset, because the
    /// retry of a later invalidation would spare a record that is dated ahead.
    pub fn update(&mut self, time_us: u64, sent_us: u64, received_us: u64) {
        let offset_at = |own_us: u64| time_us.cast_signed().wrapping_sub(own_us.cast_signed());
        let lowest_us = offset_at(received_us);
        let highest_us = offset_at(sent_us);

        let first_us = if highest_us < 0 { lowest_us } else { 0 };
        let ahead_us = self.ahead_us.unwrap_or(first_us).max(lowest_us).min(highest_us);
        let limit_us = self.ahead_us.map_or(highest_us, |previous_us| {
            previous_us.saturating_add_unsigned(self.error_us).min(highest_us)
        });

        *self = Self {
            ahead_us: Some(ahead_us),
            error_us: limit_us.max(ahead_us).abs_diff(ahead_us),
        };
    }

    /// Replaces an imprecise estimate with an offset that lies within its error. The first sample of a new primary can
    /// span a pause of this process, and its clock would then seem to be that much slower.
    pub(super) fn refined_by(self, known_us: i64) -> Self {
        let gap_us = self
            .ahead_us
            .and_then(|ahead_us| u64::try_from(known_us.saturating_sub(ahead_us)).ok());
        match gap_us {
            Some(gap_us) if (TOLERATED_ERROR_US..=self.error_us).contains(&gap_us) => Self {
                ahead_us: Some(known_us),
                error_us: self.error_us - gap_us,
            },
            _ => self,
        }
    }

    /// How far the server's clock is ahead of the common offset of all servers. 0 if unknown.
    pub fn skew_us(&self, common_us: i64) -> i64 {
        let ahead_us = self.refined_by(common_us).ahead_us;
        ahead_us.map_or(0, |ahead_us| ahead_us.saturating_sub(common_us))
    }
}

/// What a heartbeat has learned about one server's clock.
pub(crate) struct ClockSample {
    pub(crate) server: NodeId,
    /// The estimate from before the heartbeat.
    pub(crate) estimate: ClockOffset,
    /// The server's time, if it answered.
    pub(crate) time_us: Option<u64>,
}

/// Asks for the time again where a heartbeat would leave an estimate far behind. Returns the new estimate, if any, of
/// each server.
///
/// A heartbeat ends with its last reply, so one silent server makes the times of all others a timeout old. A client
/// without an earlier estimate would date its writes that much too early. The same holds if its process was paused
/// during its first heartbeat, or connecting was slow, so a slow first sample is never the only one.
pub(crate) async fn resample(
    transport: &impl Transport,
    samples: Vec<ClockSample>,
    sent_us: u64,
    received_us: u64,
) -> Vec<Option<ClockOffset>> {
    let has_silent = samples.iter().any(|sample| sample.time_us.is_none());
    let round_trip_us = received_us.saturating_sub(sent_us);
    let error_max_us = TOLERATED_ERROR_US.max(round_trip_us / 2);

    let mut clocks = vec![None; samples.len()];
    let mut imprecise = Vec::new();
    for (index, sample) in samples.iter().enumerate() {
        let Some(time_us) = sample.time_us else { continue };
        let is_slow_first = sample.estimate.ahead_us.is_none() && round_trip_us > TOLERATED_ERROR_US;
        let handshake = transport
            .handshake_time(sample.server)
            .filter(|handshake| is_slow_first && handshake.sent_us >= sent_us && handshake.time_us <= time_us);

        let mut clock = sample.estimate;
        if let Some(handshake) = handshake {
            // The heartbeat has waited for this handshake, which is a second sample.
            clock.update(handshake.time_us, handshake.sent_us, handshake.received_us);
            clock.update(time_us, handshake.received_us, received_us);
            clocks[index] = Some(clock);
        } else {
            clock.update(time_us, sent_us, received_us);
        }

        // If all have answered, another round trip would be as slow.
        let is_delayed = has_silent && clock.error_us > error_max_us;
        if is_delayed || (is_slow_first && handshake.is_none()) {
            clocks[index] = Some(clock);
            imprecise.push(index);
        }
    }

    let batch = |&index: &usize| ServerBatch::new(samples[index].server, vec![Request::Time]);
    let batches: Vec<_> = imprecise.iter().map(batch).collect();
    if batches.is_empty() {
        return clocks;
    }

    let sent_us = transport.now_us();
    let batches = Box::pin(transport.execute(batches)).await;
    for (index, batch) in imprecise.into_iter().zip(batches) {
        if let Some(Response::Time(time_us)) = batch.into_last_response()
            && let Some(clock) = &mut clocks[index]
        {
            clock.update(time_us, sent_us, transport.now_us());
        }
    }
    clocks
}

/// The distance between the fastest and the slowest server clock that heartbeats have shown recently.
#[derive(Debug, Default)]
pub(super) struct ClockSpread {
    /// The lowest and the highest offset, in the current period and in the one before.
    periods: [[AtomicI64; 2]; 2],
    /// When the current period ends. 0 before the first.
    until_us: AtomicU64,
}

impl ClockSpread {
    /// Adds the servers' offsets. Those far from the common one are ignored, as clients ignore those clocks.
    pub(super) fn update(&self, offsets: impl Iterator<Item = ClockOffset>, common_us: i64, now_us: u64) {
        let [current, before] = &self.periods;
        let until_us = self.until_us.load(Relaxed);
        if now_us >= until_us {
            for (current, before) in current.iter().zip(before) {
                let last_us = current.swap(common_us, Relaxed);
                before.store(if until_us == 0 { common_us } else { last_us }, Relaxed);
            }
            self.until_us.store(now_us + PERIOD_US, Relaxed);
        }

        let [lowest, highest] = current;
        let known = offsets.filter_map(|offset| offset.ahead_us);
        for ahead_us in known.filter(|ahead_us| ahead_us.abs_diff(common_us) <= AHEAD_MAX_MS * 1000) {
            lowest.fetch_min(ahead_us, Relaxed);
            highest.fetch_max(ahead_us, Relaxed);
        }
    }

    /// The distance, up to [`AHEAD_MAX_MS`].
    pub(super) fn us(&self) -> u64 {
        let [[lowest, highest], [lowest_before, highest_before]] = &self.periods;
        let lowest_us = lowest.load(Relaxed).min(lowest_before.load(Relaxed));
        let highest_us = highest.load(Relaxed).max(highest_before.load(Relaxed));
        highest_us.abs_diff(lowest_us).min(AHEAD_MAX_MS * 1000)
    }
}

/// The common offset of all servers: the median, so that one wrong clock changes nothing. 0 if none is known.
pub(crate) fn common_offset_us(offsets: impl Iterator<Item = ClockOffset>) -> i64 {
    let mut known: Vec<_> = offsets
        .filter_map(|offset| Some((offset.ahead_us?, offset.error_us)))
        .collect();
    known.sort_unstable();

    // A server that is down keeps its imprecise estimate. Another server's that lies within its error is closer.
    let refined = |&(ahead_us, error_us): &(i64, u64)| {
        let limit_us = ahead_us.saturating_add_unsigned(if error_us > TOLERATED_ERROR_US { error_us } else { 0 });
        known
            .iter()
            .map(|&(other_us, _)| other_us)
            .rfind(|&other_us| other_us <= limit_us)
            .unwrap_or(ahead_us)
    };
    let low = known.get(known.len().saturating_sub(1) / 2).map_or(0, refined);
    let high = known.get(known.len() / 2).map_or(0, refined);

    // If the two in the middle are far apart, this process's own clock decides.
    let is_low_wrong = low.abs_diff(high) > AHEAD_MAX_MS * 1000 && high.unsigned_abs() < low.unsigned_abs();
    if is_low_wrong { high } else { low }
}

/// Whether a server's clock is so far behind the others that it would reject correct timestamps as too far ahead.
pub(crate) const fn is_slow(skew_us: i64) -> bool {
    skew_us < -(AHEAD_MAX_MS * 1000 / 2).cast_signed()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spread_remembers_a_replaced_clock_through_an_outage_and_then_forgets_it() {
        let spread = ClockSpread::default();
        let after = |second: u64, offsets: &[i64]| {
            spread.update(
                offsets.iter().map(|&us| ClockOffset {
                    ahead_us: Some(us),
                    error_us: 0,
                }),
                offsets[0],
                second * 1_000_000,
            );
            spread.us()
        };

        assert_eq!(after(1, &[7_000, 7_500, 3_600_000_000]), 500);
        assert_eq!(
            [after(100, &[5_000]), after(105, &[5_000]), after(110, &[5_000])],
            [2_500, 2_500, 0]
        );
    }

    #[test]
    fn slow_replies_of_a_busy_server_do_not_move_the_estimate() {
        let mut offset = ClockOffset::default();
        for sent_us in (0..20).map(|second| second * 1_000_000) {
            offset.update(sent_us + 199_900, sent_us, sent_us + 200_000);
        }
        assert_eq!(offset.ahead_us, Some(0));
        offset.update(37_000_050, 30_000_000, 30_000_100);
        assert_eq!(offset.ahead_us, Some(6_999_950), "a clock that was set is followed");
    }

    #[test]
    fn imprecise_median_yields_only_to_an_estimate_within_its_error() {
        let common = |other_us| {
            let offsets = [(750_000, 251_000), (other_us, 100)];
            common_offset_us(
                offsets
                    .map(|(us, error_us)| ClockOffset {
                        ahead_us: Some(us),
                        error_us,
                    })
                    .into_iter(),
            )
        };
        assert_eq!([common(1_000_000), common(2_000_000)], [1_000_000, 750_000]);
    }

    #[test]
    fn slow_first_reply_does_not_put_a_wrong_clock_ahead() {
        for true_us in [-300_000_i64, 300_000] {
            let mut offset = ClockOffset::default();
            offset.update(1_100_000_u64.saturating_add_signed(true_us), 1_000_000, 1_101_000);
            assert_eq!(
                offset,
                ClockOffset {
                    ahead_us: Some(true_us - 1_000),
                    error_us: 101_000
                }
            );
        }
    }
}
