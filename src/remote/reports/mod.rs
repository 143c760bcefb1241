//! What a cache on servers reports: server status and advice, statistics, events, explanations, and the summaries
//! that `dccache report` shows.

mod audit;
mod disagreements;
pub(crate) mod events;
mod explain;
pub mod hidden_keys;
pub mod identity;
mod observe;
pub mod publisher;
pub(crate) mod shared_hosts;
pub mod shortfalls;
pub(crate) mod status;
mod summaries;
pub mod survey;
