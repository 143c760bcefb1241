//! Fuzzes message sequences on two or three nodes, with the scenarios of `src/embedded/tests/node_operations.rs`. `make test`
//! runs 200 random ones; here they are guided by coverage.

#![no_main]

use libfuzzer_sys::fuzz_target;

#[path = "../../src/embedded/tests/node_operations.rs"]
mod operations;

fuzz_target!(|bytes: &[u8]| operations::run(bytes));
