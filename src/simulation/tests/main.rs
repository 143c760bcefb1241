//! Integration tests of this crate, one file per subject.

#[cfg(feature = "fleet")]
mod dependencies;
mod deployment;
#[cfg(feature = "fleet")]
mod idle;
#[cfg(feature = "fleet")]
mod recovery;
mod simulation;
