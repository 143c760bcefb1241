//! Runs many seeds of one simulator on all cores, and adds up their counts.

use std::num::NonZero;
use std::thread;

use crate::quality::Quality;
use crate::servers::{Workload, deployment, fleet};
use crate::{Counts, Options, Violation};
use dcc_core::system::lock::Mutex;
use dcc_core::system::workers;

/// What is simulated.
#[derive(Clone, Copy, Debug)]
pub enum Simulator {
    /// In-process nodes.
    Nodes(Options),
    /// Independent servers.
    Fleet(Workload),
    /// A single server, Sentinel or a Cluster.
    Deployment(Workload),
}

/// The result of many seeds. A seed that fails counts only in `seeds` and `violations`.
#[derive(Debug, Default, PartialEq)]
pub struct Report {
    /// Seeds that were run.
    pub seeds: u64,
    /// The totals of the seeds that passed, by name.
    pub totals: [(&'static str, u64); 14],
    /// The most gossip rounds that a seed needed to converge.
    pub rounds_max: u64,
    /// The misses and errors of fleets.
    pub quality: Quality,
    /// Each seed that failed, in order. Then each exceeded budget, with the seed that has used most of it.
    pub violations: Vec<(u64, Violation)>,
}

impl Simulator {
    /// Runs one seed.
    ///
    /// # Errors
    /// The first violated invariant.
    pub fn run(self, seed: u64) -> Result<Counts, Violation> {
        match self {
            Self::Nodes(options) => crate::swarm::run(seed, options),
            Self::Fleet(workload) => fleet::run(seed, workload),
            Self::Deployment(workload) => deployment::run(seed, workload),
        }
    }

    /// Runs these seeds, each on one thread. The report does not depend on the number of cores. A failed seed is
    /// also named on stderr at once, so that an interrupted run does not lose it.
    pub fn run_all(self, seeds: impl Iterator<Item = u64> + Send) -> Report {
        let seeds = Mutex::new(seeds);
        let next_seed = || seeds.lock().next();
        let report = Mutex::new(Report::default());
        let work = || {
            workers::keep_work_on_this_thread();
            while let Some(seed) = next_seed() {
                let result = self.run(seed);
                if let Err(violation) = &result {
                    eprintln!("{} is violated: {}", violation.invariant, self.replay_command(seed));
                }
                report.lock().add(seed, result);
            }
        };

        #[expect(clippy::disallowed_methods, reason = "no simulation forks")]
        thread::scope(|scope| {
            for _ in 0..thread::available_parallelism().map_or(1, NonZero::get) {
                scope.spawn(work);
            }
        });

        let mut report = std::mem::take(&mut *report.lock());
        report.violations.sort_by_key(|&(seed, _)| seed);
        let budgets = report.quality.budgets();
        let exceeded = budgets
            .iter()
            .filter_map(|budget| Some((budget.worst_seed, budget.violation()?)));
        report.violations.extend(exceeded);
        report
    }

    fn replay_command(self, seed: u64) -> String {
        let size = |name, size: Option<u8>| size.map(|size| format!(" --{name} {size}")).unwrap_or_default();
        let basic = |workload| {
            if matches!(workload, Workload::Basic) {
                " --basic"
            } else {
                ""
            }
        };
        let options = match self {
            Self::Nodes(options) => size("nodes", options.nodes) + &size("replicas", options.replicas),
            Self::Fleet(workload) => format!(" --fleet{}", basic(workload)),
            Self::Deployment(workload) => format!(" --deployment{}", basic(workload)),
        };
        format!("cargo simulate{options} --replay {seed}")
    }
}

impl Report {
    /// The totals, the budgets, and each violation with the command that replays it.
    pub fn describe(&self, simulator: Simulator) -> String {
        let totals = self.totals.iter().filter(|&&(_, count)| count > 0);
        let mut lines: Vec<_> = totals.map(|(name, count)| format!("{name}: {count}")).collect();
        lines.push(format!("most rounds to converge: {}", self.rounds_max));
        lines.extend(self.quality.budgets().iter().map(ToString::to_string));
        for (seed, violation) in &self.violations {
            lines.push(format!("seed {seed}: {violation}"));
            lines.push(format!("replay: {}", simulator.replay_command(*seed)));
        }
        lines.push(format!("seeds: {}, violations: {}", self.seeds, self.violations.len()));
        lines.join("\n")
    }

    fn add(&mut self, seed: u64, result: Result<Counts, Violation>) {
        self.seeds += 1;
        let counts = match result {
            Ok(counts) => counts,
            Err(violation) => return self.violations.push((seed, violation)),
        };

        let named = [
            ("events", counts.events),
            ("faults", counts.faults),
            ("writes", counts.writes),
            ("reads", counts.reads),
            ("hits", counts.hits),
            ("failed calls", counts.refused),
            ("evictions", counts.evictions),
            ("expired entries", counts.expired),
            ("lost markers", counts.markers_lost),
            ("recent keys of full nodes", counts.recent_keys),
            ("of those, lost", counts.recent_keys_lost),
            ("calm seeds", counts.calm_seeds),
            ("reads that could be stale", counts.reads_at_risk),
            ("of those, not judged", counts.reads_excused),
        ];
        for (total, (name, count)) in self.totals.iter_mut().zip(named) {
            *total = (name, total.1 + count);
        }
        self.rounds_max = self.rounds_max.max(counts.rounds);
        self.quality.add(seed, &counts.quality);
    }
}
