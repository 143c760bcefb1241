//! A deployment's writes: one put-if-newer script on the key's primary.
//!
//! The script names only the record's key, so it cannot see the server's clear marker. The client passes the latest clear that
//! it knows, and reads the marker in the same pipeline. If that reveals a newer clear, the write is dated after it and repeated.

use std::borrow::Cow;

use smallvec::SmallVec;

use super::Deployment;
use super::layout::Layout;
use super::route::{Mode, Reply};
use crate::backend::invalidation::Invalidation;
use crate::backend::leases::{Extension, LeaseRequest};
use crate::backend::writes::{self, RETRIES_MAX};
use crate::backend::{Backend, ReadOutcome, WriteOptions, WriteOutcome, foreign_key, skew};
use crate::protocol::record::{Header, Record};
use crate::protocol::request::{PutRequest, PutResult, Request, Response};
use crate::protocol::transport::{Transport, TransportError};
use dcc_core::model::error::Error;
use dcc_core::model::ids::NodeId;
use dcc_core::model::key::Key;
use dcc_core::model::write::{Condition, Write};

/// The error for a write that got this instead of its script's result.
pub(super) fn failure(server: NodeId, write: &Write<'_>, response: Result<Response, TransportError>) -> Error {
    match response {
        Ok(Response::NotOurs) => foreign_key(server, write.key),
        Ok(Response::Failed(error)) => writes::rejected(server, write, &error),
        Err(TransportError::Down | TransportError::Refused(_)) => Error::NoLiveNode,
        // It may have been applied.
        Ok(_) | Err(TransportError::Silent) => Error::Quorum {
            required: 1,
            reached: 0,
        },
    }
}

/// A write in progress.
struct Writing<'a> {
    write: Write<'a>,
    /// The header of the last try.
    header: Header,
    guard: Option<Header>,
    tries: u32,
    result: Option<Result<WriteOutcome, Error>>,
}

impl Writing<'_> {
    const fn rejected(&self, was_live: bool) -> WriteOutcome {
        WriteOutcome {
            version: self.write.version,
            newest: false,
            was_live,
            was_numbered: false,
            reached: 0,
        }
    }

    /// The write's result, or `None` if it must be sent again.
    fn judge(
        &mut self,
        reply: Reply,
        layout: &Layout,
        now_ms: u64,
        options: &WriteOptions,
    ) -> Option<Result<WriteOutcome, Error>> {
        let server = reply.server;
        let key = self.write.key;
        // A clear that reached the primary after the write is no reason to repeat it. Otherwise frequent clears starve writers.
        let cleared = reply.marker.unwrap_or(layout.cleared);
        let result = match reply.response {
            Ok(Response::Put(result)) => result,
            other => return Some(Err(failure(server, &self.write, other))),
        };
        self.tries += 1;
        let may_retry = self.tries <= RETRIES_MAX;
        let stored = match result {
            PutResult::NoRoom => return Some(Err(writes::no_room(server, key))),
            PutResult::Ahead => return Some(Err(writes::clock_behind(server))),
            // The script judged by an older clear, and what it stored counts as cleared.
            _ if cleared.is_some_and(|cleared| cleared.clears(&self.header)) => {
                let is_retried = may_retry && !writes::follows_read(&self.write, options);
                return (!is_retried).then(|| Ok(self.rejected(false)));
            }
            PutResult::Cleared(_) => return Some(Ok(self.rejected(false))),
            PutResult::Unmet(held) => return Some(Ok(self.rejected(held.is_some()))),
            PutResult::Before(stored) => stored,
        };
        let version = if options.removes_current {
            self.header.removing(stored).version
        } else {
            self.write.version
        };
        if let Some(newer) = stored.filter(|stored| stored.version > version) {
            let is_retried = may_retry && writes::outrank(&mut self.write, newer, options);
            return (!is_retried).then(|| Ok(self.rejected(!newer.is_over(now_ms))));
        }
        // Clocks that have gone back count up from the same timestamp. A tag is cleared only if the timestamp of its marker changes,
        // so the caller must repeat this put with a new one.
        let is_plain_put = self.write.value.is_some() && self.write.only == Condition::Always && self.guard.is_none();
        let is_tied = |stored: Header| stored.version.timestamp == version.timestamp && stored.version != version;
        if self.write.by_clock && is_plain_put && stored.is_some_and(is_tied) {
            return Some(Ok(self.rejected(true)));
        }
        let was_live = stored.is_some_and(|stored| stored.version < version && !stored.is_over(now_ms));
        let was_numbered = stored.is_some_and(|stored| stored.has_version_number());
        Some(Ok(WriteOutcome {
            version,
            newest: true,
            was_live,
            was_numbered,
            reached: 1,
        }))
    }
}

impl<T: Transport> Deployment<T> {
    /// Reads keys and then applies writes, in one pipeline per primary.
    pub(super) async fn write_after_reads<'a>(
        &self,
        keys: &[Key<'a>],
        writes: &[Write<'a>],
        options: &'a WriteOptions,
    ) -> (Vec<Result<ReadOutcome, Error>>, Vec<Result<WriteOutcome, Error>>) {
        let now_ms = self.now_ms();
        let mut all = SmallVec::<[Writing<'_>; 1]>::with_capacity(writes.len());
        for (index, &write) in writes.iter().enumerate() {
            let guard = options
                .guards
                .get(index)
                .map(|guard| guard.first().map(|&(_, header)| header));
            let mut writing = Writing {
                write,
                header: writes::header_of(&write, now_ms),
                guard: guard.flatten(),
                tries: 0,
                result: None,
            };
            // The second case is a fill that could not be guarded.
            if self.is_misdated(&write) || guard == Some(None) {
                writing.result = Some(Ok(writing.rejected(false)));
            }
            all.push(writing);
        }
        let mut unread = keys;
        let mut reads = Vec::new();
        let mut ending = self.end_of_fills(writes, options);
        let mut late = Vec::new();
        while all.iter().any(|writing| writing.result.is_none()) || !unread.is_empty() || !ending.is_empty() {
            let mut requests = Vec::with_capacity(unread.len() + all.len() + ending.len());
            for key in unread {
                requests.push(Request::Read(Cow::Borrowed(key.bytes())));
            }
            let deletes_markers = self.add_puts(&mut requests, &mut all, now_ms, options);
            let puts = requests.len() - unread.len();
            if !deletes_markers {
                let open = all.iter().filter(|writing| writing.result.is_none());
                requests.extend(open.filter_map(|writing| self.marker_deletion(&writing.write, options)));
            }
            requests.append(&mut ending);
            let mut replies = self.route(requests, Mode::ReadsClear).await;
            if !unread.is_empty() {
                reads = self.read_outcomes(unread, replies.drain(..unread.len()).collect());
                unread = &[];
            }
            let layout = self.layout.load();
            let mut deletions = replies.split_off(puts).into_iter();
            for (writing, reply) in all.iter_mut().filter(|writing| writing.result.is_none()).zip(replies) {
                let has_deletion = !deletes_markers && writes::invalidates(&writing.write, options);
                let deletion = has_deletion.then(|| deletions.next()).flatten();
                // A redirect may have delayed the write until after the deletion.
                if deletion.is_some_and(|of| reply.is_migrating || reply.response.is_ok() && of.response.is_err()) {
                    late.extend(self.marker_deletion(&writing.write, options));
                }
                // Routing may have sent the first heartbeat.
                let is_ahead = matches!(reply.response, Ok(Response::Put(PutResult::Ahead)));
                writing.result = match is_ahead && self.is_misdated(&writing.write) {
                    true => Some(Ok(writing.rejected(false))),
                    false => writing.judge(reply, &layout, now_ms, options),
                };
                self.shared.counts.retried(writing.result.is_none().into());
            }
        }
        if !late.is_empty() {
            Box::pin(self.delete_again(late)).await;
        }
        (
            reads,
            all.iter_mut().filter_map(|writing| writing.result.take()).collect(),
        )
    }

    /// Whether a write's timestamp is from before a heartbeat corrected the clock. Its caller then retries with a new one.
    fn is_misdated(&self, write: &Write<'_>) -> bool {
        write.by_clock && self.is_ahead(write.version.timestamp)
    }

    /// The request that invalidates the results that have used a write's key. It must follow the write.
    fn marker_deletion(&self, write: &Write<'_>, options: &WriteOptions) -> Option<Request<'static>> {
        writes::invalidates(write, options).then(|| Request::Delete(self.key_marker(write.key).into()))
    }

    /// Repeats the deletions of markers, and leaves those that fail to the journal.
    async fn delete_again(&self, deletions: Vec<Request<'_>>) {
        let replies = self.route(deletions.clone(), Mode::Plain).await;
        for (deletion, reply) in deletions.iter().zip(replies) {
            if let (Request::Delete(marker), Err(_)) = (deletion, reply.response) {
                let invalidation = Invalidation::REMOVE_ANY;
                self.shared.journal.failed(marker, invalidation, None);
            }
        }
    }

    /// The requests that follow the values of fills. If one fails, a marker expires early, or a lease late.
    fn end_of_fills<'a>(&self, writes: &[Write<'a>], options: &'a WriteOptions) -> Vec<Request<'a>> {
        let extend = |of: &'a Extension| Some(self.touch_request(Key::new(&of.key).ok()?, of.lifetime, of.before_ms));
        let release = |(write, &holder): (&Write<'a>, &u64)| {
            self.claim(
                LeaseRequest {
                    key: write.key,
                    holder,
                    ms: 0,
                    guards: false,
                },
                false,
            )
        };
        options
            .extensions
            .iter()
            .filter_map(extend)
            .chain(writes.iter().zip(&options.releases).map(release))
            .collect()
    }

    /// Adds the requests for the writes that have no result yet. Returns whether they delete the markers of their keys. In a cluster
    /// they cannot, because a script may name only one key of a migrating slot.
    fn add_puts<'a>(
        &self,
        requests: &mut Vec<Request<'a>>,
        all: &mut [Writing<'a>],
        now_ms: u64,
        options: &WriteOptions,
    ) -> bool {
        let layout = self.layout.load();
        let deletes_markers = !layout.is_cluster && self.transport.ignores_slots();
        let written_ms = writes::written_ms(now_ms, layout.cleared, options);
        let is_slow = |key| {
            let owner = layout.primary(self.first_owner(key));
            owner.is_some_and(|owner| skew::is_slow(owner.clock.skew_us(self.shared.clock.ahead_us())))
        };
        for writing in all.iter_mut().filter(|writing| writing.result.is_none()) {
            let write = writing.write;
            let header = writes::header_of(&writing.write, written_ms);
            writing.header = header;
            let tombstone_ms = writes::tombstone_ms(write.key, self.config.tombstone_ms);
            let is_copy = !write.only.is_condition() && (options.as_copy || options.since_ms.is_some());
            let has_marker = deletes_markers && writes::invalidates(&write, options);
            requests.push(Request::Put(PutRequest {
                key: Cow::Borrowed(write.key.bytes()),
                record: Record {
                    header,
                    value: Cow::Borrowed(write.value.map_or(&[], |value| value.bytes())),
                },
                keep_ms: header.keep_ms(now_ms, tombstone_ms).map(|ms| ms.max(1)),
                only: if is_copy { Condition::Copy } else { write.only },
                guard: writing.guard,
                removes_current: options.removes_current && write.only != Condition::Copy,
                by_clock: write.by_clock && !is_slow(write.key),
                cleared: layout.cleared,
                uses_metadata: false,
                missed: Vec::new(),
                marker: has_marker.then(|| self.partition_of(write.key)),
            }));
        }
        deletes_markers
    }

    pub(super) async fn touch_key(&self, key: Key<'_>, held: Header, header: Header) -> bool {
        let keep_ms = header.keep_ms(self.now_ms(), self.config.tombstone_ms);
        let renew = Request::Renew {
            key: Cow::Borrowed(key.bytes()),
            held,
            header,
            keep_ms,
        };
        keep_ms != Some(0)
            && matches!(
                self.route(vec![renew], Mode::Plain).await[0].response,
                Ok(Response::Renewed(true))
            )
    }
}
