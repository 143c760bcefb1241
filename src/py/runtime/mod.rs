//! Coexistence with the interpreter: `fork`, shutdown, Ctrl-C, logging, small stacks, and calls into Python code.

pub(crate) mod exit_hooks;
pub(crate) mod gil;
pub(crate) mod interpreter;
pub(crate) mod interrupts;
pub(crate) mod logging;
pub(crate) mod native;
pub(crate) mod once;
pub(crate) mod own_threads;
pub(crate) mod package;
pub(crate) mod process;
pub(crate) mod refcounts;
pub(crate) mod requests;
pub(crate) mod uncounted;
pub(crate) mod unwinding;
