//! `cargo simulate`: runs seeds of a simulator, or replays one in detail.

use std::io::{self, Write};
use std::process::ExitCode;

use clap::error::ErrorKind;
use clap::{CommandFactory, Parser, value_parser};

use dcc_simulation::seeds::Simulator;
use dcc_simulation::servers::{Workload, deployment, fleet};
use dcc_simulation::{Options, shrink};

/// Runs the real replication code under seeded faults, and checks every invariant. By default it simulates in-process
/// nodes. A seed gives the same run on every machine. The exit code is 1 if an invariant was violated.
#[derive(Parser)]
#[command(bin_name = "cargo simulate")]
struct Arguments {
    /// The number of seeds
    #[arg(long, default_value_t = 1000, value_parser = value_parser!(u32).range(1..))]
    seeds: u32,
    /// The first seed
    #[arg(long, default_value_t = 0, value_name = "SEED")]
    first_seed: u64,
    /// Run one seed, and show the event log of servers, or the fewest faults with which nodes still fail
    #[arg(long, value_name = "SEED", conflicts_with_all = ["seeds", "first_seed", "defaults"])]
    replay: Option<u64>,
    /// Nodes per cluster, 1 to 16 [default: by seed]
    #[arg(long, conflicts_with = "servers", value_parser = value_parser!(u8).range(1..=16))]
    nodes: Option<u8>,
    /// Replicas per entry, 1 to NODES [default: by seed]
    #[arg(long, requires = "nodes", conflicts_with = "servers", value_parser = value_parser!(u8).range(1..=16))]
    replicas: Option<u8>,
    /// Simulate a fleet of independent servers
    #[arg(long, group = "servers")]
    fleet: bool,
    /// Simulate a single server, Sentinel or a Cluster
    #[arg(long, group = "servers")]
    deployment: bool,
    /// Use the smaller workload of the servers' regression tests
    #[arg(long, requires = "servers")]
    basic: bool,
    /// Run and count only the seeds of the default fleet
    #[arg(long, requires = "fleet", conflicts_with_all = ["deployment", "nodes"])]
    defaults: bool,
}

impl Arguments {
    fn simulator(&self) -> Simulator {
        let workload = if self.basic { Workload::Basic } else { Workload::Full };
        if self.fleet {
            return Simulator::Fleet(workload);
        }
        if self.deployment {
            return Simulator::Deployment(workload);
        }

        let Self { nodes, replicas, .. } = *self;
        if replicas > nodes {
            let message = "--replicas must be at most --nodes";
            Self::command().error(ErrorKind::ValueValidation, message).exit();
        }
        Simulator::Nodes(Options { nodes, replicas })
    }
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let simulator = arguments.simulator();

    let mut lines = Vec::new();
    let report = if let Some(seed) = arguments.replay {
        lines = details(simulator, seed);
        simulator.run_all(seed..=seed)
    } else {
        let seeds = (arguments.first_seed..=u64::MAX).filter(|&seed| !arguments.defaults || fleet::has_defaults(seed));
        simulator.run_all(seeds.take(arguments.seeds as usize))
    };

    lines.push(report.describe(simulator));
    // A reader such as `head` may have left.
    let _ = writeln!(io::stdout(), "{}", lines.join("\n"));
    ExitCode::from(u8::from(!report.violations.is_empty()))
}

fn details(simulator: Simulator, seed: u64) -> Vec<String> {
    match simulator {
        Simulator::Fleet(workload) => fleet::run_with_log(seed, workload).1,
        Simulator::Deployment(workload) => deployment::run_with_log(seed, workload).1,
        Simulator::Nodes(options) => {
            let faults = shrink(seed, options).into_iter().flat_map(|(trial, _)| trial.faults);
            faults
                .map(|(at_us, fault)| format!("needs the fault at {at_us} us: {fault}"))
                .collect()
        }
    }
}
