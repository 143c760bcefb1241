//! The client's part in the memory budgets of tombstones, which keep mass deletes from evicting live entries.
//!
//! The servers keep the accounts (`protocol/budget.rs`), so the number of processes does not matter. A process runs up a
//! small debt, and pays that in one extra round trip before it exceeds a limit. If the server refuses, the process
//! keeps fewer tombstones for a second: see `backend/tombstones.rs`.
//!
//! Only a tombstone rejects a result that is computed later from an older snapshot of the database. So a delete that
//! keeps none first writes its key's overflow record, which such results are checked against. Those records are a table
//! of fixed size, and a collision costs a miss.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use super::Client;
use crate::backend::tombstones::{TombstoneTtl, warn_of_spent_budget};
use crate::backend::{Allowance, Backend, Replica, ServerState, WriteOptions};
use crate::protocol::budget::{Reservation, Term};
use crate::protocol::request::{Memory, Request, Response};
use dcc_core::store::guarded_set::{Overflow, is_delete_record, overflow_name, record_writes};
use dcc_model::key::Key;
use dcc_model::write::Write;

/// The server memory of a tombstone, without its key.
const TOMBSTONE_BYTES: u64 = 120;

/// Each budget is this fraction of a server's free memory.
const FREE_MEMORY_DIVISOR: u64 = 8;

/// On a full server, it is this fraction of all memory.
const FULL_MEMORY_DIVISOR: u64 = 100;

/// The budget on a server that does not report its limit. That is 2 % of the smallest hosted plans.
const UNKNOWN_MEMORY_BUDGET_BYTES: u64 = 512 << 10;

/// A process may owe this fraction of a budget. The budget shrinks with the free memory, so processes that end with a
/// debt do not fill a server either.
const DEBT_DIVISOR: u64 = 256;

/// How long a refusal holds, and the size of the budget is not computed again.
const RECHECK_US: u64 = 1_000_000;

/// What a process owes to one budget. Races between threads only make it slightly inexact.
#[derive(Debug, Default)]
struct Account {
    debt_bytes: AtomicU64,
    /// By then, the tombstones of the debt have expired.
    forgiven_at_us: AtomicU64,
    refused_until_us: AtomicU64,
}

/// A process's accounts.
#[derive(Debug, Default)]
pub(crate) struct Budgets {
    brief: Account,
    short: Account,
    long: Account,
    /// The size of each budget on the fullest server, divided by the number of replicas.
    bytes: AtomicU64,
    bytes_until_us: AtomicU64,
}

fn budget_bytes(memory: &Memory) -> u64 {
    if memory.bytes_max == 0 {
        return u64::MAX;
    }

    let free_bytes = memory.bytes_max.saturating_sub(memory.bytes_used);
    (free_bytes / FREE_MEMORY_DIVISOR).max(memory.bytes_max / FULL_MEMORY_DIVISOR)
}

impl<B: Backend> Client<B> {
    pub(super) fn tombstone_ttl(&self, write: &Write<'_>, options: &WriteOptions) -> TombstoneTtl {
        let is_fleet = !self.backend.decides_on_server();
        self.tombstones().ttl_of(write, options, is_fleet)
    }

    /// The options with which these writes stay within the budgets. `None` if they need no change.
    pub(super) async fn within_budget(&self, writes: &[Write<'_>], options: &WriteOptions) -> Option<WriteOptions> {
        let allowance = self.allowance(writes, options).await;
        self.with_allowance(writes, options, allowance).await
    }

    /// Takes the memory of these writes' tombstones from the budgets.
    pub(super) async fn allowance(&self, writes: &[Write<'_>], options: &WriteOptions) -> Allowance {
        let mut short_bytes = 0;
        let mut brief_bytes = 0;
        let mut long_bytes = 0;
        for write in writes {
            let bytes = TOMBSTONE_BYTES + write.key.bytes().len() as u64;
            match self.tombstone_ttl(write, options).term() {
                Some(Term::Short) => short_bytes += bytes,
                Some(Term::Long) => long_bytes += bytes,
                Some(Term::Brief) | None => continue,
            }
            if !is_delete_record(write.key.bytes()) {
                brief_bytes += bytes;
            }
        }

        let mut allowance = Allowance::Full;
        if long_bytes > 0 && !self.spend(Term::Long, long_bytes, writes[0].key).await {
            allowance = Allowance::Short;
            short_bytes += long_bytes;
        }
        if short_bytes > 0 && !self.spend(Term::Short, short_bytes, writes[0].key).await {
            warn_of_spent_budget();
            allowance = Allowance::OnlyReplacing;

            // 10,000 released locks a second would otherwise hold 4 MB, where plain Redis holds nothing.
            let may_drop = brief_bytes > 0 && self.backend.decides_on_server();
            if may_drop && !self.spend(Term::Brief, brief_bytes, writes[0].key).await {
                allowance = Allowance::Momentary;
            }
        }
        allowance
    }

    /// The options for an allowance, after writing the overflow records that it needs. `None` if they need no change.
    pub(super) async fn with_allowance(
        &self,
        writes: &[Write<'_>],
        options: &WriteOptions,
        allowance: Allowance,
    ) -> Option<WriteOptions> {
        let is_limited = allowance != Allowance::Full && Box::pin(self.record_overflow(writes, options)).await;
        is_limited.then(|| WriteOptions {
            allowance,
            ..options.clone()
        })
    }

    /// Writes the overflow records of removes. Returns whether the servers have them all. They come first, because a
    /// fill checks them after it has stored its placeholder: so it sees the record, or the remove sees the placeholder.
    async fn record_overflow(&self, writes: &[Write<'_>], options: &WriteOptions) -> bool {
        let is_budgeted = |write: &&Write<'_>| self.tombstone_ttl(write, options).term().is_some();
        let keys = writes.iter().filter(is_budgeted).map(|write| write.key);
        let keys = keys.filter(|key| !is_delete_record(key.bytes()));
        let names: BTreeSet<_> = keys.map(|key| overflow_name(key, Overflow::Compared)).collect();

        let names = Vec::from_iter(names);
        let Ok(records) = record_writes(&names, self.backend.next_timestamp()) else {
            return false;
        };
        let results = self.backend.write_many(&records, &WriteOptions::default()).await;
        results.iter().all(Result::is_ok)
    }

    /// Writes the overflow records of keys whose delete records were refused since this time, unless their tombstones
    /// are beyond the budget too and so do that. Without either record, a release looks like an invalidation.
    pub(super) async fn record_refused_deletes(&self, keys: &[Key<'_>], since_us: u64) {
        let is_refused = |account: &Account, at_us: u64| at_us < account.refused_until_us.load(Relaxed);
        if is_refused(&self.budgets.short, since_us) && !is_refused(&self.budgets.long, self.backend.now_us()) {
            let timestamp = self.backend.next_timestamp();
            let removes: Vec<_> = keys.iter().map(|&key| Write::remove(key, timestamp)).collect();
            Box::pin(self.record_overflow(&removes, &WriteOptions::default())).await;
        }
    }

    /// The replicas of each key's overflow record in a fleet, which makes no native deletes and so has only one kind.
    pub(super) async fn inspect_overflow_records(&self, keys: &[Key<'_>]) -> Vec<Vec<Replica>> {
        let names: Vec<_> = keys.iter().map(|&key| overflow_name(key, Overflow::Compared)).collect();
        let records: Vec<_> = names.iter().map(|name| Key::stored(name)).collect();
        self.backend.inspect(&records).await
    }

    /// Takes memory from a budget. Returns whether there was enough.
    async fn spend(&self, term: Term, bytes: u64, key: Key<'_>) -> bool {
        let now_us = self.backend.now_us();
        let account = match term {
            Term::Brief => &self.budgets.brief,
            Term::Short => &self.budgets.short,
            Term::Long => &self.budgets.long,
        };
        if now_us < account.refused_until_us.load(Relaxed) {
            return false;
        }
        if now_us >= account.forgiven_at_us.load(Relaxed) {
            account.forgiven_at_us.store(now_us + term.period_us(), Relaxed);
            account.debt_bytes.store(0, Relaxed);
        }

        let budget_bytes = self.budget_bytes(now_us);
        let debt_bytes_max = budget_bytes / DEBT_DIVISOR;
        if account.debt_bytes.fetch_add(bytes, Relaxed) + bytes <= debt_bytes_max {
            return true;
        }

        let debt_bytes = account.debt_bytes.swap(0, Relaxed).max(bytes);
        let reservation = Reservation::new(term, debt_bytes, budget_bytes, self.backend.time_us());
        let answer = Box::pin(self.reserve(reservation, key)).await;
        // No server grants more than the whole budget. If this one has failed, the others would still get the tombstones.
        let is_granted = if debt_bytes > budget_bytes { Some(false) } else { answer };
        if is_granted != Some(true) {
            // The next delete must ask again, instead of running up a new debt.
            account.debt_bytes.store(debt_bytes_max, Relaxed);
        }
        if is_granted == Some(false) {
            account.refused_until_us.store(now_us + RECHECK_US, Relaxed);
        }
        is_granted != Some(false)
    }

    /// Asks the server of a key, so that no other shard delays the call. Over many calls, each server is charged its
    /// share. `None` without an answer.
    async fn reserve(&self, reservation: Reservation, key: Key<'_>) -> Option<bool> {
        let owner = self.backend.first_owner(key);
        let roster = self.backend.roster();
        let servers = roster
            .confirmed()
            .filter_map(|server| Some((server.id(), server.metadata?)));
        let (server, metadata) = servers.min_by_key(|&(server, _)| server != owner)?;

        match self.request(server, Request::Reserve(metadata, reservation)).await? {
            Response::Number(Some(granted)) => Some(granted == 1),
            _ => None,
        }
    }

    fn budget_bytes(&self, now_us: u64) -> u64 {
        let budgets = &self.budgets;
        if now_us < budgets.bytes_until_us.load(Relaxed) {
            return budgets.bytes.load(Relaxed);
        }

        // Keys spread evenly over the servers, so the fullest one decides.
        let roster = self.backend.roster();
        let budget_of = |server: &ServerState| server.memory.as_ref().map_or(UNKNOWN_MEMORY_BUDGET_BYTES, budget_bytes);
        let Some(bytes) = roster.confirmed().map(budget_of).min() else {
            return u64::MAX;
        };

        let bytes = bytes / u64::from(roster.replicas.max(roster.next_replicas));
        budgets.bytes.store(bytes, Relaxed);
        budgets.bytes_until_us.store(now_us + RECHECK_US, Relaxed);
        bytes
    }
}
