//! The model of `TOUCH`, `OBJECT` and `set_usage.lua`. A modelled server evicts any key, so it keeps no eviction order.

use super::Server;
use dcc_remote::protocol::eviction::KeyUsage;
use dcc_remote::protocol::record::HEADER_BYTES;
use dcc_remote::protocol::request::{Memory, Response};

impl Server {
    pub(crate) fn reported_memory(&self) -> Option<Memory> {
        if self.is_full {
            return Some(Memory {
                bytes_used: 1,
                bytes_max: 1,
                policy: "noeviction".into(),
            });
        }

        let usual_bytes = (self.is_evicting && self.reports_lru).then_some(1 << 30);
        self.full_bytes.or(usual_bytes).map(|bytes| Memory {
            bytes_used: bytes,
            bytes_max: bytes,
            policy: "allkeys-lru".into(),
        })
    }

    pub(super) fn count_existing(&self, keys: &[Vec<u8>], now_us: u64) -> Response {
        let existing = keys.iter().filter(|key| self.held(key, now_us).is_some());
        Response::Number(Some(existing.count() as u64))
    }

    /// The age of a record stands in for its idle time.
    pub(super) fn usage(&self, key: &[u8], now_us: u64) -> Response {
        let now_ms = self.clock_us(now_us) / 1000;
        let record = self.held(key, now_us);
        Response::Number(record.map(|record| now_ms.saturating_sub(record.header.written_ms) / 1000))
    }

    /// `STRLEN`.
    pub(super) fn record_bytes(&self, key: &[u8], now_us: u64) -> Response {
        let bytes = self
            .held(key, now_us)
            .map_or(0, |record| HEADER_BYTES + record.value.len());
        Response::Strings(vec![bytes.to_string().into_bytes()])
    }

    /// `RESTORE` leaves a record as it is, but invalidates its key.
    pub(super) fn set_usage(&mut self, usages: Vec<KeyUsage>, now_us: u64) -> Response {
        for KeyUsage { key, header, .. } in usages {
            if self.held(&key, now_us).is_some_and(|record| record.header == header) {
                self.changed.keys.push(key);
            }
        }
        Response::Number(Some(1))
    }
}
