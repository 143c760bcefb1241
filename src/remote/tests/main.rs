//! Integration tests of this crate, one file per subject.

mod near;
