#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

pub mod api;
#[cfg(feature = "fleet")]
pub mod fleet;
// Hidden modules are internal. They are public only for the binding, the tests and the examples.
#[cfg(feature = "monitor")]
#[doc(hidden)]
pub mod monitor;

pub use api::Cache;
pub use dcc_core::model::config::{Compression, Config, Quorum, SigningKey};
pub use dcc_core::model::error::Error;
pub use dcc_core::model::ids::NodeId;
#[doc(hidden)]
pub use dcc_core::snapshot;
pub use dcc_core::{model, observe, ring, store, system, telemetry, values};
#[doc(inline)]
pub use dcc_embedded as embedded;
#[cfg(feature = "fleet")]
#[doc(hidden)]
pub use dcc_remote as remote;
#[cfg(feature = "fleet")]
pub use dcc_remote::near;
#[cfg(feature = "fleet")]
pub use dcc_resp::{codec as resp, wire};
#[doc(inline)]
pub use dcc_simulation as simulation;
