//! Compiles the `#[inline(never)]` generic functions of the hot path in this crate.
//!
//! rustc links a caller to the first crate that has instantiated such a function. Without this list, that would be the
//! simulators' crate, which is barely optimised. `tools/check-hot-path` finds a function that is missing here.

use std::hint::black_box;

use super::Cluster;
use crate::runtime::embedded::Embedded;

/// Never called. It is public so that the compiler keeps it.
#[inline(never)]
pub fn instantiate() {
    black_box(Cluster::<Embedded>::check_packed as *const ());
    black_box(Cluster::<Embedded>::confirm_hit as *const ());
    black_box(Cluster::<Embedded>::mirror_reads_if_evicting as *const ());
}
