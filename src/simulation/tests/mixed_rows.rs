//! The simulator's rows that mix versions with ties, `set`, `delete` and fills.

use dcc_simulation::mixed_rows;

#[test]
fn no_mix_of_writes_leaves_an_old_value_on_nodes() {
    let run = |seed| mixed_rows::run(seed).unwrap_or_else(|violation| panic!("seed {seed}: {violation}"));
    assert!((0..40).map(run).sum::<u64>() > 4_000);
}
