//! A deployment's leases, touches and counters. A script decides each from the stored record, in one round trip.

use std::borrow::Cow;

use super::Deployment;
use super::route::{Mode, Reply};
use super::write::failure;
use crate::backend::leases::{LeaseRequest, Leased};
use crate::backend::{Backend, Reads, writes};
use crate::protocol::edit::{Change, Claim, Edit, Edited};
use crate::protocol::record::{Header, Record};
use crate::protocol::request::{LeaseKind, Request, Response};
use crate::protocol::transport::Transport;
use dcc_core::model::error::Error;
use dcc_core::model::hash::KeyPrint;
use dcc_core::model::key::Key;
use dcc_core::model::lifetime::Lifetime;
use dcc_core::model::write::Write;

impl<T: Transport> Deployment<T> {
    fn edit<'a>(&self, key: Key<'a>, cleared: Option<Header>, change: Change) -> Request<'a> {
        Request::Edit(
            Cow::Borrowed(key.bytes()),
            Box::new(Edit {
                change,
                cleared,
                now_ms: self.now_ms(),
            }),
        )
    }

    /// Reads keys and then sends a request, in one pipeline per primary.
    async fn after_reads(&self, keys: &[Key<'_>], request: Request<'_>) -> (Reads, Reply) {
        let reads = keys.iter().map(|key| Request::Read(Cow::Borrowed(key.bytes())));
        let mut replies = self.route(reads.chain([request]).collect(), Mode::ReadsClear).await;
        let last = replies.swap_remove(keys.len());
        (self.read_outcomes(keys, replies), last)
    }

    pub(super) fn touch_request<'a>(&self, key: Key<'a>, lifetime: Lifetime, before_ms: u64) -> Request<'a> {
        self.edit(
            key,
            self.last_clear(),
            Change::Touch {
                lifetime,
                tombstone_ms: self.config.tombstone_ms,
                before_ms,
            },
        )
    }

    pub(super) fn claim<'a>(&self, lease: LeaseRequest<'a>, is_only_for_miss: bool) -> Request<'a> {
        let LeaseRequest {
            key,
            holder,
            ms,
            guards,
        } = lease;
        let cleared = self.last_clear();
        let placeholder = guards.then(|| self.placeholder(self.transport.ticket(), cleared));
        let print = KeyPrint::of(key.bytes());
        let slot = Some(self.partition_of(key));
        self.edit(
            key,
            cleared,
            Change::Claim(Claim {
                print,
                slot,
                holder,
                ms,
                placeholder,
                is_only_for_miss,
            }),
        )
    }

    fn leased(&self, lease: &LeaseRequest<'_>, reply: &Reply) -> Leased {
        let (is_taken, header) = match &reply.response {
            Ok(Response::Edited(edited)) => (!edited.is_done, edited.record.as_ref().map(|record| record.header)),
            Ok(Response::Head(header)) => (false, *header),
            _ => (false, None),
        };
        let is_cleared = |header: &Header| self.last_clear().is_some_and(|cleared| cleared.clears(header));
        Leased {
            is_taken,
            held: header.filter(|header| !header.is_placeholder() && !is_cleared(header)),
            guard: header
                .filter(|_| lease.guards)
                .map(|header| (reply.server, header))
                .into_iter()
                .collect(),
        }
    }

    pub(super) async fn lease_keys(&self, leases: &[LeaseRequest<'_>]) -> Vec<Leased> {
        // A lease without a guard is a lock of any duration, which leaves the key alone.
        let is_lock = |lease: &LeaseRequest<'_>| !lease.guards && lease.ms > 0;
        let mut requests = Vec::with_capacity(leases.len());
        for &lease in leases {
            if is_lock(&lease) {
                let kind = LeaseKind::FillInSlot(KeyPrint::of(lease.key.bytes()), self.partition_of(lease.key));
                // In this order: the previous holder stores its value before it releases the lease.
                requests.push(Request::Lease {
                    kind,
                    holder: lease.holder,
                    ms: lease.ms,
                });
                requests.push(Request::Head(Cow::Borrowed(lease.key.bytes())));
            } else {
                requests.push(self.claim(lease, false));
            }
        }
        let mode = if leases.iter().any(|lease| lease.guards) {
            Mode::ReadsClear
        } else {
            Mode::Plain
        };
        let mut replies = self.route(requests, mode).await.into_iter();
        let leased = |lease: &LeaseRequest<'_>| {
            let is_locked = is_lock(lease) && matches!(replies.next()?.response, Ok(Response::Lease(false)));
            let leased = self.leased(lease, &replies.next()?);
            Some(Leased {
                is_taken: leased.is_taken || is_locked,
                ..leased
            })
        };
        leases.iter().map(leased).map(Option::unwrap_or_default).collect()
    }

    /// Reads keys, and takes a lease and a guard if its key has no value. `None` if the server did not run that script.
    pub(super) async fn claim_after_reads(&self, keys: &[Key<'_>], lease: LeaseRequest<'_>) -> Option<(Reads, Leased)> {
        let (reads, reply) = self.after_reads(keys, self.claim(lease, true)).await;
        reply.response.is_ok().then(|| (reads, self.leased(&lease, &reply)))
    }

    /// Reads keys, and then gives a value a new expiry time. The result is `None` if the script could not decide.
    pub(super) async fn touch_after_reads(
        &self,
        keys: &[Key<'_>],
        key: Key<'_>,
        lifetime: Lifetime,
    ) -> (Reads, Option<bool>) {
        let (reads, reply) = self
            .after_reads(keys, self.touch_request(key, lifetime, u64::MAX))
            .await;
        let Ok(Response::Edited(edited)) = reply.response else {
            return (reads, None);
        };
        let is_cleared = |record: &Record<'_>| self.last_clear().is_some_and(|cleared| cleared.clears(&record.header));
        let is_touched = match edited.record.filter(|record| !is_cleared(record)) {
            Some(_) => edited.is_done.then_some(true),
            None => Some(false),
        };
        (reads, is_touched)
    }

    /// Adds to a counter: see [`writes::increment`].
    pub(super) async fn add_to_counter(
        &self,
        counter: &Write<'_>,
        creates: bool,
        verified: Option<(Header, i64)>,
    ) -> Result<Edited, Error> {
        let creates = creates.then_some(self.config.tombstone_ms);
        let request = writes::increment(counter, (self.now_ms(), self.last_clear()), creates, verified);
        let requests = vec![request, Request::Delete(self.key_marker(counter.key).into())];
        let Reply { server, response, .. } = self.route(requests, Mode::ReadsClear).await.swap_remove(0);
        match response {
            Ok(Response::Edited(edited)) => Ok(*edited),
            Ok(Response::Failed(error)) if error.says_full() => Err(writes::no_room(server, counter.key)),
            other => Err(failure(server, counter, other)),
        }
    }
}
