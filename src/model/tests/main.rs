//! Integration tests of this crate, one file per subject.

mod nested_placement;
mod placement;
