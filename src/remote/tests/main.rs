//! Integration tests of this crate, one file per subject.

#![allow(clippy::disallowed_methods, reason = "only the product must survive a fork")]

mod near;
