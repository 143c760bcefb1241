//! Runs a seed: chooses the kind of its plan, and adds the calls that all kinds share.

use super::defaults::has_defaults;
use super::outlines::outline_of;
use super::partitions;
use super::plan::{Plan, key_of, severity_of};
use crate::servers::call::Workload;
use crate::{Counts, Violation};
use dcc_embedded::runtime::simulated::Rng;

/// Runs one seed.
///
/// # Errors
/// The first violated invariant.
pub fn run(seed: u64, workload: Workload) -> Result<Counts, Violation> {
    Violation::or_panic(|| Plan::new(seed, workload)?.run())?
}

/// Like [`run`], and also returns the event log.
pub fn run_with_log(seed: u64, workload: Workload) -> (Result<Counts, Violation>, Vec<String>) {
    let mut plan = match Plan::new(seed, workload) {
        Ok(plan) => plan,
        Err(violation) => return (Err(violation), Vec::new()),
    };

    plan.scenario.0.network.borrow_mut().log = Some(Vec::new());
    let result = plan.run();
    let log = plan.scenario.0.network.borrow_mut().log.take();
    (result, log.unwrap_or_default())
}

impl Plan {
    /// Draws the sizes and all events.
    fn new(seed: u64, workload: Workload) -> Result<Self, Violation> {
        let has_operator = workload.is_calm(seed) || workload == Workload::Full && seed.is_multiple_of(10);
        let plan = if workload == Workload::Full && has_defaults(seed) {
            Self::with_defaults(seed)
        } else if let Some(outline) = outline_of(seed, workload) {
            Self::outlined(seed, outline)
        } else if partitions::cuts_zones_off(seed, workload) {
            Self::partitioned(seed)
        } else if has_operator || severity_of(seed, workload).is_some() {
            Self::stepwise(seed, workload)
        } else {
            let plan = Self::random(seed).and_then(|plan| plan.with_random_zones(&mut Rng::new(seed ^ 0x20E5)));
            plan.inspect(|plan| {
                plan.scenario.0.network.borrow_mut().nodes.interruptions = Some(Rng::new(seed ^ 0x5CA4))
            })
        };
        let plan = plan.map_err(|error| Violation {
            invariant: "F0",
            at_us: 0,
            what: error.to_string(),
        })?;

        plan.scenario.0.network.borrow_mut().calls_end_us = plan.ends_us + 3_000_000;
        let names: Vec<_> = (0..plan.keys).map(key_of).collect();
        for (at_us, client, call) in workload.calls(seed, plan.clients, &names, 100_000..plan.ends_us) {
            plan.scenario.call(at_us, client, call);
        }
        Ok(plan)
    }
}
