//! A uniform sample of the keys of a stream of events, in bounded memory (Wegman's adaptive sampling).
//!
//! Each event has a ticket, which is its number spread over all 64 bits. The sample holds the events whose tickets are
//! at most a limit, and halves that limit whenever it is full.

/// The sample holds between half this many keys and this many, so a family with 1 % of the events is rarely missed.
pub(super) const SAMPLES_MAX: usize = 1024;

/// No key family has a longer prefix.
const KEY_BYTES_MAX: usize = 128;

/// The ticket of an event. Multiples of the golden ratio are spread evenly, also in every second or third event.
#[inline]
pub(super) const fn ticket(number: u64) -> u64 {
    number.wrapping_mul(0x9E37_79B9_7F4A_7C15)
}

/// The sampled keys.
#[derive(Debug, Default)]
pub(super) struct Sampler {
    halvings: u32,
    keys: Vec<(u64, Box<[u8]>)>,
}

impl Sampler {
    /// The highest ticket that is sampled now.
    pub(super) fn limit(&self) -> u64 {
        u64::MAX.checked_shr(self.halvings).unwrap_or(0)
    }

    /// Adds an event, if its ticket is within the limit.
    pub(super) fn offer(&mut self, ticket: u64, key: &[u8]) {
        if self.keys.len() == SAMPLES_MAX {
            self.halvings = self.halvings.saturating_add(1);
            let limit = self.limit();
            self.keys.retain(|(ticket, _)| *ticket <= limit);
        }

        if ticket <= self.limit() && self.keys.len() < SAMPLES_MAX {
            self.keys.push((ticket, key[..key.len().min(KEY_BYTES_MAX)].into()));
        }
    }

    /// Each key, and for how many of all `events` it stands.
    pub(super) fn weighted(&self, events: u64) -> impl Iterator<Item = (&[u8], f64)> {
        let weight = events as f64 / self.keys.len() as f64;
        self.keys.iter().map(move |(_, key)| (&key[..], weight))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sample_is_bounded_and_keeps_the_shares_of_a_periodic_stream() {
        for period in [2, 3, 8, 20] {
            let mut sampler = Sampler::default();
            for number in 0..240_000 {
                sampler.offer(ticket(number), if number % period == 0 { b"rare" } else { b"usual" });
            }

            let rare: f64 = sampler
                .weighted(240_000)
                .filter(|(key, _)| *key == b"rare")
                .map(|(_, count)| count)
                .sum();
            assert!((SAMPLES_MAX / 2 - 2..=SAMPLES_MAX).contains(&sampler.keys.len()));
            assert!(
                (rare * period as f64 / 240_000.0 - 1.0).abs() < 0.25,
                "{rare} for one in {period}"
            );
        }
    }
}
