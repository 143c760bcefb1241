//! Logs a warning at most once per process, for conditions that a background thread finds again and again.

use std::collections::BTreeSet;
use std::sync::Arc;

use arc_swap::ArcSwapOption;

const LOG_TARGET: &str = "distributed_consistent_cache::system::warn_once";

/// Logs `line` as a warning, unless this process has logged the same text before. Takes no lock, so it is safe across
/// `fork`.
pub fn warn_once(line: &str) {
    log_once(log::Level::Warn, line);
}

/// Logs `line` at this level, unless this process has logged the same text before.
pub fn log_once(level: log::Level, line: &str) {
    static LOGGED: ArcSwapOption<BTreeSet<String>> = ArcSwapOption::const_empty();

    let before = LOGGED.rcu(|logged| {
        let mut logged = logged.as_deref().cloned().unwrap_or_default();
        logged.insert(line.to_owned());
        Some(Arc::new(logged))
    });

    if before.is_none_or(|before| !before.contains(line)) {
        log::log!(target: LOG_TARGET, level, "{line}");
    }
}
