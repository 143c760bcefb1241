//! The simulator's histories of full nodes: they violate no invariant, and their checks are not empty.

use dcc_simulation::kept_copies;

#[test]
fn replicas_keep_every_copy_that_fits_and_overlapping_quorums_read_nothing_stale() {
    let run = |seed| kept_copies::run(seed).unwrap_or_else(|violation| panic!("seed {seed}: {violation}"));
    let runs: Vec<_> = (0..30).map(run).collect();

    assert!(runs.iter().map(|checked| checked.copies).sum::<u64>() > 50_000);
    assert!(runs.iter().map(|checked| checked.recent_copies).sum::<u64>() > 300);
    assert!(runs.iter().map(|checked| checked.hits).sum::<u64>() > 20_000);
}
