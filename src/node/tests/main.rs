//! Integration tests of this crate, one file per subject.

#[expect(unsafe_code, reason = "an allocator that counts")]
mod allocator;
mod lattice;
mod node_memory;
