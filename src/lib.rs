#![doc = include_str!("README.md")]

// Hidden modules are internal. They are public only for the tests, benchmarks and examples.
pub mod api;
pub mod embedded;
#[cfg(feature = "fleet")]
pub mod fleet;
pub mod model;
#[cfg(feature = "monitor")]
#[doc(hidden)]
pub mod monitor;
#[cfg(feature = "fleet")]
pub mod near;
pub mod observe;
#[cfg(feature = "python")]
mod py;
#[cfg(feature = "fleet")]
#[doc(hidden)]
pub mod remote;
#[cfg(feature = "fleet")]
pub mod resp;
pub mod ring;
pub mod simulation;
#[doc(hidden)]
pub mod snapshot;
pub mod store;
pub mod system;
pub mod telemetry;
pub mod values;
#[cfg(feature = "fleet")]
pub mod wire;

pub use api::Cache;
pub use model::config::{Compression, Config, Quorum, SigningKey};
pub use model::error::Error;
pub use model::ids::NodeId;

/// The extension module's allocator.
#[cfg(feature = "python")]
#[global_allocator]
static ALLOCATOR: system::shortage::WithReserve = system::shortage::WithReserve;
