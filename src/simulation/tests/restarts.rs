//! The simulator's restarts of caches whose data fits.

use dcc_simulation::restarts;

#[test]
fn data_that_fits_survives_restarts_with_fewer_nodes_down_than_replicas() {
    let run = |seed| restarts::run(seed).unwrap_or_else(|violation| panic!("seed {seed}: {violation}"));
    assert!((0..30).map(run).sum::<u64>() > 100_000);
}
