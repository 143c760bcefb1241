//! Decides which keys a near cache listens to. A server pushes each write to every listener, so a process with few hits
//! costs more than it saves. Time, counts, samples and randomness are arguments.
//!
//! ```text
//!   all keys  -- a window's pushes outweigh its hits -->  the families that pay, or none
//!             <-- a random time, or enough lost hits --
//! ```
//!
//! A *window* ends after a number of pushes, so a quiet cache is never judged. A *lost hit* is a read from a server
//! that found the same version as the last one. The wait and the lost hits double with each try that fails.
//!
//! Invariant: the scope only shrinks, or returns to all keys. Any scope is correct, so a wrong decision only costs
//! time.

use super::sampler::{SAMPLES_MAX, Sampler};
use super::scope::{Scope, most_pushed};

/// A prefix must gain this share of a window's pushes: the server compares each written key with it.
const PREFIX_COST: f64 = 0.0025;

/// A wider scope starts without the new keys, so hits count up to this many times in its first windows.
const WARM_UP: [f64; 2] = [4.0, 2.0];

/// The wait and the lost hits before a new try double at most this often.
const DOUBLINGS_MAX: u32 = 3;

/// How quickly a near cache adapts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pace {
    /// A window has at least this many pushes.
    pub window_pushes: u64,
    /// A window lasts at least this long, so that one burst of writes is weighed against the reads around it.
    pub window_us: u64,
    /// A window with too few pushes is discarded after this time. The first new try follows after one to two times it.
    pub retry_us: u64,
}

impl Default for Pace {
    fn default() -> Self {
        Self {
            window_pushes: 1000,
            window_us: 2_000_000,
            retry_us: 60_000_000,
        }
    }
}

/// What has happened since the last window ended.
pub(super) struct Window<'s> {
    /// How many pushes one hit pays for.
    pub(super) hit_worth: f64,
    pub(super) hits: u64,
    pub(super) server_reads: u64,
    pub(super) pushes: u64,
    pub(super) hit_keys: &'s Sampler,
    pub(super) pushed_keys: &'s Sampler,
}

impl Window<'_> {
    /// How many times its hits count, after this many earlier windows. A warm cache has at most one hit for each read.
    fn warm_up_factor(&self, earlier_windows: usize) -> f64 {
        let reads_per_hit = 1.0 + self.server_reads as f64 / self.hits.max(1) as f64;
        WARM_UP
            .get(earlier_windows)
            .map_or(1.0, |factor| factor.min(reads_per_hit))
    }
}

/// The result of a review.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ScopeDecision {
    /// The window goes on.
    Wait,
    /// A new window begins, with the same scope.
    Keep,
    /// A new window begins, with this scope.
    Change(Scope),
}

/// The window that made a near cache shrink its scope.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct ShrinkCause {
    pub(super) hits: u64,
    pub(super) pushes: u64,
    pub(super) window_us: u64,
    pub(super) most_pushed: Box<[u8]>,
    /// When all keys are tried again, at the latest.
    pub(super) retry_at_us: u64,
    /// The count of lost hits at that time.
    lost_hits: u64,
    /// All keys are tried earlier when the hits that were lost since are worth this many pushes.
    retry_at_worth: u64,
}

/// The most pushes of a window between two reviews.
#[derive(Debug, Default)]
struct LargestBurst {
    pushes: u64,
    /// The window's pushes and its age at the last review.
    reviewed_pushes: u64,
    reviewed_us: u64,
}

impl LargestBurst {
    fn note_review(&mut self, pace: Pace, window_pushes: u64, window_us: u64) {
        if window_us.saturating_sub(self.reviewed_us) < pace.window_us {
            self.pushes = self.pushes.max(window_pushes.saturating_sub(self.reviewed_pushes));
        }
        self.reviewed_pushes = window_pushes;
        self.reviewed_us = window_us;
    }
}

/// The state between reviews.
#[derive(Debug, Default)]
pub(super) struct Policy {
    window_began_us: Option<u64>,
    burst: LargestBurst,
    /// The windows since the scope became all keys.
    windows: usize,
    /// How often in a row listening to all keys has not paid.
    failures: u32,
    /// The scope after the last shrink.
    kept: Scope,
    /// `None` while the scope is all keys.
    pub(super) cause: Option<ShrinkCause>,
}

impl Policy {
    /// Reviews the scope. `lost_hits` counts from the start of the process. Call it about once a second.
    pub(super) fn review(
        &mut self,
        pace: Pace,
        scope: &Scope,
        window: &Window<'_>,
        lost_hits: u64,
        now_us: u64,
        random: impl FnOnce() -> u64,
    ) -> ScopeDecision {
        let is_retry_due = |cause: &mut ShrinkCause| {
            let lost_worth = lost_hits.saturating_sub(cause.lost_hits) as f64 * window.hit_worth;
            now_us >= cause.retry_at_us || lost_worth >= cause.retry_at_worth as f64
        };
        if self.cause.take_if(is_retry_due).is_some() {
            // The window begins when the listeners have followed.
            self.window_began_us = None;
            self.burst = LargestBurst::default();
            self.windows = 0;
            return ScopeDecision::Change(Scope::all());
        }

        let window_us = now_us.saturating_sub(*self.window_began_us.get_or_insert(now_us));
        self.burst.note_review(pace, window.pushes, window_us);

        // One burst, such as an import, says nothing about the pushes to come.
        let other_pushes = window.pushes.saturating_sub(self.burst.pushes);
        let is_full = window.pushes >= pace.window_pushes && other_pushes >= pace.window_pushes / 3;
        let shortest_us = if is_full { pace.window_us } else { pace.retry_us };
        if window_us < shortest_us {
            return ScopeDecision::Wait;
        }
        self.window_began_us = Some(now_us);
        self.burst = LargestBurst::default();

        let hit_worth = window.hit_worth * window.warm_up_factor(self.windows);
        let hits = window
            .hit_keys
            .weighted(window.hits)
            .map(|(key, count)| (key, count * hit_worth));
        let pushes = window
            .pushed_keys
            .weighted(window.pushes)
            .map(|(key, count)| (key, -count));
        let samples: Vec<_> = if is_full {
            hits.chain(pushes).collect()
        } else {
            Vec::new()
        };
        let best = scope.best_part(&samples, window.pushes as f64 * PREFIX_COST, &self.kept);

        // A change drops any new family whose hits the sample has missed.
        let unsampled = window.hits as f64 * window.hit_worth / (SAMPLES_MAX / 2) as f64;
        let gain = best.worth(&samples) - scope.worth(&samples);
        if gain <= window.pushes as f64 / 4.0 + unsampled {
            self.windows += 1;
            if self.cause.is_none() && self.windows > WARM_UP.len() {
                self.failures = 0;
            }
            return ScopeDecision::Keep;
        }

        let factor = 1 << self.failures.min(DOUBLINGS_MAX);
        self.cause = Some(ShrinkCause {
            hits: window.hits,
            pushes: window.pushes,
            window_us,
            most_pushed: most_pushed(&samples).into(),
            // Random, so that the processes of a site do not all listen at once.
            retry_at_us: now_us + factor * pace.retry_us + random() % (factor * pace.retry_us).max(1),
            lost_hits,
            // A try that fails costs about this window's pushes, which is half of what these hits are worth.
            retry_at_worth: 2 * factor * window.pushes,
        });
        self.windows += 1;
        self.kept = best.clone();
        self.failures = self.failures.saturating_add(1);
        ScopeDecision::Change(best)
    }
}

#[cfg(test)]
mod tests {
    use super::super::sampler::ticket;
    use super::*;

    const SECOND: u64 = 1_000_000;

    /// A process whose window has lasted since second 0.
    struct Process {
        policy: Policy,
        scope: Scope,
        now_us: u64,
        lost_hits: u64,
        random: u64,
        server_reads: u64,
    }

    impl Process {
        fn new() -> Self {
            let policy = Policy {
                window_began_us: Some(0),
                ..Policy::default()
            };
            Self {
                policy,
                scope: Scope::all(),
                now_us: 0,
                lost_hits: 0,
                random: 0,
                server_reads: 1000,
            }
        }

        /// Lets time pass, and reviews a window with this many hits and pushes under these prefixes.
        fn after(&mut self, seconds: u64, hits: (&str, u64), pushes: (&str, u64)) -> &Scope {
            let [hit_keys, pushed_keys] = &[hits, pushes].map(|(prefix, count)| {
                let mut sampler = Sampler::default();
                (0..count.min(2000))
                    .for_each(|number| sampler.offer(ticket(number), format!("{prefix}{number}").as_bytes()));
                sampler
            });

            self.now_us += seconds * SECOND;
            let window = Window {
                hit_worth: 2.0,
                hits: hits.1,
                server_reads: self.server_reads,
                pushes: pushes.1,
                hit_keys,
                pushed_keys,
            };

            let random = self.random;
            let verdict = self.policy.review(
                Pace::default(),
                &self.scope,
                &window,
                self.lost_hits,
                self.now_us,
                || random,
            );
            if let ScopeDecision::Change(scope) = verdict {
                self.scope = scope;
                self.policy.window_began_us = Some(self.now_us);
            }
            &self.scope
        }

        fn fail(&mut self) {
            assert!(self.after(2, ("k", 0), ("k", 1000)).is_empty());
        }

        fn seconds_until_it_listens(&mut self) -> usize {
            (1..=2000)
                .find(|_| self.after(1, ("k", 0), ("k", 0)).is_all())
                .expect("it tries again")
        }
    }

    #[test]
    fn short_burst_and_rare_writes_are_not_judged() {
        assert!(Process::new().after(1, ("k", 0), ("k", 1_000_000)).is_all());
        let mut quiet = Process::new();
        assert!((0..10).all(|_| quiet.after(60, ("k", 0), ("k", 999)).is_all()));
    }

    #[test]
    fn one_burst_of_writes_drops_no_keys_but_a_second_does() {
        let mut process = Process::new();
        assert!((0..10).all(|second| process.after(1, ("k", 0), ("k", 5000 + second)).is_all()));
        assert!(process.after(1, ("k", 0), ("k", 10_000)).is_empty());
    }

    #[test]
    fn cold_cache_gets_time_to_warm_up() {
        let windows_kept = |hits| {
            let mut process = Process::new();
            (0..10)
                .take_while(|_| process.after(2, ("k", hits), ("k", 1000)).is_all())
                .count()
        };
        assert_eq!([50, 150, 300, 500].map(windows_kept), [0, 1, 2, 10]);
    }

    #[test]
    fn cache_gets_no_time_to_warm_up_if_all_its_reads_would_not_pay() {
        let is_kept = |server_reads| {
            let mut process = Process {
                server_reads,
                ..Process::new()
            };
            process.after(2, ("k", 150), ("k", 1000)).is_all()
        };
        assert_eq!([100, 400].map(is_kept), [false, true]);
    }

    #[test]
    fn family_that_pays_is_kept_unless_the_pushes_hardly_matter() {
        let mut process = Process::new();
        let scope = process.after(2, ("page:", 10_000), ("session:", 1000));
        assert!(scope.contains(b"page:1") && !scope.contains(b"session:1"));
        assert_eq!(
            *process.policy.cause.as_ref().expect("it shrank").most_pushed,
            *b"session:"
        );
        assert!(process.after(2, ("page:", 10), ("page:", 1000)).is_empty());
        assert!(
            Process::new()
                .after(2, ("page:", 1_000_000), ("session:", 1000))
                .is_all()
        );
    }

    #[test]
    fn kept_family_survives_a_retry_in_which_it_is_not_read() {
        let mut process = Process::new();
        let kept = process.after(2, ("page:", 1000), ("session:", 1000)).clone();
        process.seconds_until_it_listens();
        assert_eq!(*process.after(2, ("page:", 0), ("session:", 1000)), kept);
    }

    #[test]
    fn wait_is_random_and_doubles_until_a_try_succeeds() {
        let mut process = Process::new();
        let wait = |process: &mut Process| {
            process.fail();
            process.seconds_until_it_listens()
        };
        assert_eq!([(); 5].map(|()| wait(&mut process)), [60, 120, 240, 480, 480]);
        assert!((0..3).all(|_| process.after(2, ("k", 5000), ("k", 1000)).is_all()));
        process.random = 77 * SECOND;
        assert_eq!(wait(&mut process), 60 + 17);
    }

    #[test]
    fn lost_hits_end_the_wait_once_they_outweigh_a_try() {
        let mut process = Process::new();
        for lost_hits in [1000, 2000] {
            process.fail();
            process.lost_hits += lost_hits - 1;
            assert!(process.after(1, ("k", 0), ("k", 0)).is_empty());
            process.lost_hits += 1;
            assert_eq!(process.seconds_until_it_listens(), 1);
        }
    }
}
