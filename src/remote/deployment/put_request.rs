//! Builds the requests of a deployment's writes: their headers, their TTLs, and which checks the script makes.

use std::borrow::Cow;

use super::Deployment;
use super::layout::Layout;
use crate::backend::tombstones::{self, TombstoneTtl};
use crate::backend::{Backend, WriteOptions, skew, writes};
use crate::protocol::record::{Header, Record};
use crate::protocol::request::PutRequest;
use crate::protocol::transport::Transport;
use dcc_core::model::write::{Condition, Write};
use dcc_core::system::warn_once::warn_once;

const BUDGET_WARNING: &str = "this process deletes more keys than the server has room to record. The keys are deleted, \
     but a concurrent get and set can store an old value again, as on plain Redis. If that matters, use get_or_set or \
     raise maxmemory";

/// What the requests of one round trip have in common.
pub(super) struct PutRound<'a> {
    pub(super) layout: &'a Layout,
    pub(super) options: &'a WriteOptions,
    pub(super) now_ms: u64,
    /// The budget allows the short-lived tombstones.
    pub(super) has_budget: bool,
    /// The scripts also delete the generation keys.
    pub(super) deletes_generation_keys: bool,
}

impl<T: Transport> Deployment<T> {
    /// Takes the memory of these writes' short-lived tombstones from the budget. Returns whether there was enough.
    pub(super) fn reserve_tombstones(&self, writes: &[Write<'_>], options: &WriteOptions) -> bool {
        let is_budgeted = |write: &&Write<'_>| matches!(self.tombstone_ttl(write, options), TombstoneTtl::Budgeted(_));
        let bytes: u64 = writes.iter().filter(is_budgeted).map(tombstones::bytes_of).sum();
        if bytes == 0 {
            return true;
        }

        // Keys spread evenly over the shards, so the fullest one decides.
        let layout = self.layout.load();
        let memories = layout.primaries.iter().filter_map(|primary| primary.memory.as_ref());
        let Some(smallest) = memories.filter_map(tombstones::budget_bytes).min() else {
            return true;
        };

        let budget_bytes = smallest.saturating_mul(layout.primaries.len() as u64);
        let has_budget = self.shared.tombstones.try_spend(bytes, budget_bytes, self.now_us());
        if !has_budget {
            warn_once(BUDGET_WARNING);
        }
        has_budget
    }

    #[inline]
    fn tombstone_ttl(&self, write: &Write<'_>, options: &WriteOptions) -> TombstoneTtl {
        match write.value {
            Some(_) => TombstoneTtl::Fixed(self.config.tombstone_ms),
            None => self.shared.tombstones.ttl_of(write, options, self.config.tombstone_ms),
        }
    }

    /// The request for a write. A fill has a guard.
    #[inline]
    pub(super) fn put_request<'a>(
        &self,
        write: Write<'a>,
        guard: Option<Header>,
        round: &PutRound<'_>,
    ) -> PutRequest<'a> {
        let PutRound {
            layout,
            options,
            now_ms,
            ..
        } = *round;
        let header = writes::header_of(&write, writes::written_ms(now_ms, layout.cleared, options));
        let server_ttl_ms = match self.tombstone_ttl(&write, options) {
            TombstoneTtl::Budgeted(_) if !round.has_budget => Some(0),
            TombstoneTtl::Budgeted(ms) | TombstoneTtl::Fixed(ms) => {
                header.server_ttl_ms(now_ms, ms).map(|ms| ms.max(1))
            }
        };

        // Only a write by the clock replaces a record from before the clock stepped back.
        let by_clock = write.by_clock || guard.is_some_and(|guard| guard.is_before_clock_step(self.time_us()));
        let is_owner_slow = || {
            let owner = layout.primary(self.first_owner(write.key));
            owner.is_some_and(|owner| skew::is_slow(owner.clock.skew_us(self.shared.clock.ahead_us())))
        };

        let is_copy = !write.only.is_conditional() && (options.as_copy || options.since_ms.is_some());
        let deletes_generation_key = round.deletes_generation_keys && writes::invalidates(&write, options);
        PutRequest {
            key: Cow::Borrowed(write.key.bytes()),
            record: Record {
                header,
                value: Cow::Borrowed(write.value.map_or(&[], |value| value.bytes())),
            },
            server_ttl_ms,
            only: if is_copy { Condition::Copy } else { write.only },
            guard,
            removes_current: options.removes_current && write.only != Condition::Copy,
            by_clock: by_clock && !is_owner_slow(),
            cleared: layout.cleared,
            uses_metadata: false,
            missed: Vec::new(),
            is_hint_only: false,
            generation_key_slot: deletes_generation_key.then(|| self.partition_of(write.key)),
        }
    }
}
