//! The fixed seeds of each simulator, which `make test` runs.

use dcc_simulation::Options;
use dcc_simulation::seeds::{Report, Simulator};
use dcc_simulation::servers::Workload;

fn passing(simulator: Simulator, seeds: impl Iterator<Item = u64> + Send) -> Report {
    let report = simulator.run_all(seeds);
    assert!(report.violations.is_empty(), "{}", report.describe(simulator));
    report
}

fn assert_counted(report: &Report, names: &[&str]) {
    for name in names {
        let is_counted = report.totals.iter().any(|total| total.0 == *name && total.1 > 0);
        assert!(is_counted, "no {name}: {report:?}");
    }
}

fn nodes() -> Simulator {
    Simulator::Nodes(Options::default())
}

#[test]
fn seeds_of_nodes_keep_every_invariant() {
    let report = passing(nodes(), 0..200);
    assert_eq!(report.seeds, 200);
    assert_counted(&report, &["faults", "writes", "hits", "failed calls", "evictions"]);
}

#[test]
fn seeds_of_fleets_keep_every_invariant() {
    let report = passing(Simulator::Fleet(Workload::Full), 0..50);
    assert_eq!((report.seeds, report.rounds_max), (50, 1));
    assert_counted(&report, &["faults", "writes", "hits", "failed calls"]);
}

#[test]
fn seeds_of_deployments_keep_every_invariant() {
    let report = passing(Simulator::Deployment(Workload::Full), 0..200);
    assert_eq!(report.seeds, 200);
    assert_counted(&report, &["faults", "writes", "hits", "failed calls"]);
}

#[test]
fn clusters_of_a_given_size_keep_every_invariant() {
    for (nodes, replicas) in [(1, 1), (3, 3), (5, 3), (8, 8)] {
        let options = Options {
            nodes: Some(nodes),
            replicas: Some(replicas),
        };
        passing(Simulator::Nodes(options), 1000..1010);
    }
}

#[test]
fn backfill_replaces_an_outdated_value_that_a_former_replica_offered_first() {
    passing(nodes(), [4_100_006_527].into_iter());
}

#[test]
fn snapshot_leaves_out_only_values_that_a_lost_marker_may_have_replaced() {
    passing(nodes(), [4_100_003_935, 4_100_011_592].into_iter());
}
