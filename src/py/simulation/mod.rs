//! The simulator for Python: ranges of seeds, and scenarios that users write.

pub(crate) mod fleet;
pub(crate) mod report;
pub(crate) mod scenario;
pub(crate) mod seeds;
