//! Rows whose timestamps the caller chooses, each key in its own shape. Only their order within a key may matter.
//!
//! S13: the put of a row's next version is never rejected. In a calm run, the versions start again after a clear.
//! The oracle of the fleet or the deployment checks that these puts are kept, as it does for any other.

use super::call::Change;
use super::process::{CallObserver, Process};
use crate::Violation;
use dcc_model::error::Error;
use dcc_model::key::Key;
use dcc_model::version::Timestamp;

impl<S: CallObserver> Process<S> {
    /// Puts the next version of a row, unless the previous put is still running.
    pub(super) async fn put_dated(&self, key: Key<'_>, first_timestamp: u64) -> Result<(), Error> {
        let Some(version) = self.begin_version(key) else {
            return Ok(());
        };

        let started = self.report_start(self.next_change(Change::Put, Some(key.bytes()), None));
        let ended = self
            .put(key, &started, Timestamp::new(first_timestamp + version))
            .await?;
        let is_rejected = ended.result == Ok(false);
        let has_failed = ended.result.is_err();
        self.report_end(&started, ended);

        let at_us = self.now_us();
        let oracle = &mut self.network.borrow_mut().common_oracle;
        let row = oracle.dated_rows.entry(key.bytes().to_vec()).or_default();
        row.ended_us = at_us;
        row.has_failed |= has_failed;
        if is_rejected {
            let name = key.bytes().escape_ascii();
            oracle.violation.get_or_insert(Violation {
                invariant: "S13",
                at_us,
                what: format!("version {version} of {name} was rejected; its timestamps begin at {first_timestamp}"),
            });
        }
        Ok(())
    }

    fn begin_version(&self, key: Key<'_>) -> Option<u64> {
        let network = &mut *self.network.borrow_mut();
        let known_from_us = S::fresh_from_us(network, key.bytes());
        let oracle = &mut network.common_oracle;
        let row = oracle.dated_rows.entry(key.bytes().to_vec()).or_default();
        if row.ended_us == u64::MAX {
            return None;
        }

        // Other runs can lose a clear. A retry can pass a clear that its client has yet to learn of: see `src/limits.md`.
        // So can a new put, on a replica that the clear could not reach.
        let is_cleared = row.ended_us < oracle.acknowledged_clear_us && known_from_us <= oracle.acknowledged_clear_us;
        if network.is_calm && !row.has_failed && is_cleared {
            row.next_version = 0;
        }
        row.ended_us = u64::MAX;
        row.next_version += 1;
        Some(row.next_version - 1)
    }
}
