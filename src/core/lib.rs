//! What both engines are built from: keys and versions, the hash ring, value encoding, snapshots, statistics, and the
//! `Store` and `Observe` traits that they implement.

pub mod model;
pub mod observe;
pub mod ring;
pub mod snapshot;
pub mod store;
pub mod system;
pub mod telemetry;
pub mod values;
