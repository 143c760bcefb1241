//! Coexistence with the interpreter: `fork`, shutdown, Ctrl-C, logging, small stacks, and calls into Python code.

pub(super) mod interpreter;
pub(super) mod interrupts;
pub(super) mod logging;
pub(super) mod native;
pub(super) mod once;
pub(super) mod process;
pub(super) mod refcounts;
pub(super) mod unwinding;
