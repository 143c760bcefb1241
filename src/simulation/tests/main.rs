//! Integration tests of this crate, one file per subject.

#[cfg(feature = "fleet")]
mod deployment;
mod simulation;
