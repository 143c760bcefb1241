//! Converts Python arguments and settings to the core's types, and formats them for error messages.

pub(crate) mod connect;
pub(crate) mod convert;
pub(crate) mod credentials;
mod numbers;
pub(crate) mod repr;
pub(crate) mod settings;
pub(crate) mod stamp;
pub(crate) mod timestamps;
pub(crate) mod urls;
