//! Conditional writes: counters, swaps and locks. The calls of each key must be linearizable: they have one order that
//! agrees with their times, and explains every result. A call that raised may have counted or not.
//!
//! | | |
//! |---|---|
//! | S8 | One order explains the writes that succeeded. So none is lost or counted twice, and no `add` has two winners. |
//! | S9 | It also explains the refusals: an `add` fails only on a value, and a swap or a release only after a change. |
//! | S10 | The holder of a lock reads what the previous holder wrote. |
//!
//! ```text
//!   plan.rs      the calls of a seed
//!   calls.rs     how a client runs them
//!   history.rs   records them, and describes a violation
//!   locks.rs     `Cache.lock`, which has its own invariants, S11 and S12
//!   order.rs     what each call means, and the search for an order
//! ```
//!
//! These calls have keys of their own, which the other oracles do not see. To add a call, give it a [`Decision`], a
//! weight in `plan.rs`, and steps in `calls.rs`. A new kind of write also needs an `Effect` in `order.rs`.

mod calls;
mod history;
mod locks;
mod order;
mod plan;
#[cfg(test)]
mod tests;

pub(super) use history::History;
pub(super) use locks::Turns;
pub use locks::Usage;
pub(super) use plan::draw_decisions;
pub use plan::{Decision, Release, Subject};
