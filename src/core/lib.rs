//! What both engines are built from: keys and versions, the hash ring, value encoding, snapshots, statistics, and the
//! [`Store`](store::Store) and [`Observe`](observe::Observe) traits that they implement.
//!
//! Start at [`model::version`], which decides which write wins. Unsafe code is confined to [`system`] and to two clock
//! readings in [`model::hybrid_clock`].

#![cfg_attr(
    test,
    allow(clippy::disallowed_methods, reason = "only the product must survive a fork")
)]

pub mod model;
pub mod observe;
pub mod ring;
pub mod snapshot;
pub mod store;
pub mod system;
pub mod telemetry;
pub mod values;
