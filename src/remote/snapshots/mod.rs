//! Saves the servers' entries to a snapshot file, and restores them from one.

pub mod restore;
pub mod save;
