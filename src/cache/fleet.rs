//! The released paths of the items that a Rust program needs for a cache on servers. They are defined in `remote`.

/// Connecting to Valkey or Redis servers.
pub mod servers {
    #[doc(inline)]
    pub use dcc_remote::backend::{FailureMargins, OnDataLoss};
    #[doc(inline)]
    pub use dcc_remote::connect::Options;
    #[doc(inline)]
    pub use dcc_remote::engine::{ServerStatus, Servers};
    #[doc(inline)]
    pub use dcc_remote::placement::{Forecast, Preview, ServerLoad, Zones};
    #[doc(inline)]
    pub use dcc_remote::reports::publisher::Reporting;
}

/// The result of [`Servers::check`](servers::Servers::check).
pub mod check {
    #[doc(inline)]
    pub use dcc_remote::client::check::{Checked, Copies};
}

/// A server's memory, as in [`ServerStatus`](servers::ServerStatus).
pub mod ask {
    #[doc(inline)]
    pub use dcc_remote::protocol::request::Memory;
}

/// A server's state, as in [`ServerStatus`](servers::ServerStatus).
pub mod view {
    #[doc(inline)]
    pub use dcc_remote::protocol::member::State;
}
