//! Chooses the encoding of each put in a batch: the put script, or native commands with the same result.
//!
//! ```text
//!   an add          SET key record NX  +  GETRANGE key      decides if the key is missing or has a live value
//!   a fill          SET key record IFEQ fence               decides if the key still has its placeholder or tombstone
//!   a large value   SET staging record PX  +  the script    it gets only the header, and renames the staging key
//! ```
//!
//! A fill that overwrites its placeholder has also ended its lease, so the release is sent only if it has not.
//!
//! Invariant: a put's native command changes the key only where the script would have made the same change. If it does
//! not decide, it has changed nothing, and the script gets the request in the next pipeline.
//!
//! A framework's delete is no put, and has no plan. It is the one `SET` of a user's key that compares nothing: see
//! `deployment/delete.rs`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};

use crate::protocol::edit::{Change, Claim, Edited};
use crate::protocol::record::{Header, Record};
use crate::protocol::request::{AHEAD_MAX_MS, PutRequest, PutResult, Request, Response};
use dcc_model::hybrid_clock::steady_now_us;
use dcc_model::write::Condition;
use dcc_resp::codec::Reply;
use dcc_resp::wire::{ConnectionError, ErrorEffect, ServerError, ServerInfo};

/// From this size on, a value is staged. Lua copies and hashes each argument, which then costs more than the extra
/// commands.
const STAGED_BYTES_MIN: usize = 64 << 10;

/// After a server has rejected a command, it is not tried for this long.
const REJECTED_PAUSE_US: u64 = 600_000_000;

/// `SET NX` cannot replace a tombstone or an expired record, which is what a lock leaves. So it is used only after this
/// many adds in a row have met none: at first, and after one has. That bounds the extra round trips to one in 257 adds.
const SCRIPTED_ADDS_FIRST: u32 = 8;
const SCRIPTED_ADDS: u32 = 256;

/// How far the estimate of a server's clock may be off. Closer decisions are left to the script.
const CLOCK_MARGIN_US: u64 = 1_000_000;

/// How one request is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Encoding {
    /// As the request's one script or command.
    Usual,
    /// `SET NX`. A `GETRANGE` follows, unless the request before it reads the key.
    SetIfAbsent { follows_read: bool },
    /// `SET IFEQ` with the fence, and the ticket that a placeholder holds.
    SetIfEqual { holder: Option<u64> },
    /// `SET` of the staging key with this ticket, and the script.
    Staged { ticket: u64 },
    /// The script without the value, for which the server had no room.
    NoRoom,
    /// Not yet: it releases the lease of the fill at this index.
    Deferred { fill: usize },
}

/// What this process has learned about one server. It has no lock, so a fork at any moment is safe.
pub(super) struct PeerProfile {
    /// The server's clock minus [`steady_now_us`], wrapping. 0 if it is unknown.
    clock_offset_us: AtomicU64,
    /// How many more adds go to the script.
    scripted_adds: AtomicU32,
    /// Until when the native forms of `SET`, and staging, are not tried.
    native_paused_us: AtomicU64,
    staging_paused_us: AtomicU64,
    has_large_values: AtomicBool,
}

impl PeerProfile {
    pub(super) const fn new() -> Self {
        Self {
            clock_offset_us: AtomicU64::new(0),
            scripted_adds: AtomicU32::new(SCRIPTED_ADDS_FIRST),
            native_paused_us: AtomicU64::new(0),
            staging_paused_us: AtomicU64::new(0),
            has_large_values: AtomicBool::new(false),
        }
    }

    /// Records the server's reply to `TIME`.
    pub(super) fn note_time(&self, time_us: u64) {
        self.clock_offset_us
            .store(time_us.wrapping_sub(steady_now_us()) | 1, Ordering::Relaxed);
    }

    /// Records the size of a value that was read or written.
    #[inline]
    pub(super) fn note_value(&self, bytes: usize) {
        if bytes >= STAGED_BYTES_MIN {
            self.has_large_values.store(true, Ordering::Relaxed);
        }
    }

    /// Whether this process has read or written a value there that is too large to copy into Lua.
    pub(super) fn has_large_values(&self) -> bool {
        self.has_large_values.load(Ordering::Relaxed)
    }

    fn time_us(&self) -> Option<u64> {
        let offset_us = self.clock_offset_us.load(Ordering::Relaxed);
        (offset_us != 0).then(|| steady_now_us().wrapping_add(offset_us))
    }

    /// Whether the script is sure to let a put pass its checks of the clock and the clear, and to store it unchanged.
    fn is_ordinary(&self, put: &PutRequest<'_>) -> bool {
        let new = put.record.header;
        let is_in_time = |now_us: u64| new.version.timestamp.get() + CLOCK_MARGIN_US < now_us + AHEAD_MAX_MS * 1000;

        !put.uses_metadata
            && put.generation_key_slot.is_none()
            && put.deadline_us.is_none()
            && !new.is_remove()
            && put.passes_clear()
            && (!put.by_clock || self.time_us().is_some_and(is_in_time))
            && !is_paused(&self.native_paused_us)
    }

    /// The encoding of a put that the script must decide.
    fn scripted(&self, put: &PutRequest<'_>, ticket: &impl Fn(&[u8]) -> Option<u64>) -> Encoding {
        let is_staged = put.record.value.len() >= STAGED_BYTES_MIN && !is_paused(&self.staging_paused_us);
        is_staged
            .then(|| ticket(&put.key))
            .flatten()
            .map_or(Encoding::Usual, |ticket| Encoding::Staged { ticket })
    }
}

/// Whether the script takes a record for a value.
fn is_live(held: Header, put: &PutRequest<'_>) -> bool {
    !held.is_miss_at(put.now_ms) && put.cleared.is_none_or(|cleared| !cleared.clears(&held))
}

fn is_paused(until_us: &AtomicU64) -> bool {
    let until_us = until_us.load(Ordering::Relaxed);
    until_us != 0 && steady_now_us() < until_us
}

fn pause(until_us: &AtomicU64) {
    until_us.store(steady_now_us() + REJECTED_PAUSE_US, Ordering::Relaxed);
}

/// One reply to a put that is not sent as usual.
#[derive(Clone, Copy)]
pub(super) struct PutReply<'a> {
    pub(super) put: &'a PutRequest<'a>,
    /// The put's index in the batch.
    pub(super) index: usize,
    pub(super) reply: Reply<'a>,
    /// No more replies follow for this put.
    pub(super) is_last: bool,
}

/// The encodings of a batch's requests.
#[derive(Default)]
pub(super) struct Plan {
    /// Empty if all are usual.
    encodings: Vec<Encoding>,
    /// The puts that the current pipeline has left undecided, and their next encoding if it is already known.
    undecided: Vec<(usize, Option<Encoding>)>,
}

impl Plan {
    /// Whether a batch needs a plan.
    #[inline]
    pub(super) fn is_needed(requests: &[Request<'_>]) -> bool {
        requests.iter().any(|request| {
            let Request::Put(put) = request else { return false };
            put.fence.is_some() || matches!(put.only, Condition::IfAbsent) || put.record.value.len() >= STAGED_BYTES_MIN
        })
    }

    /// `ticket` names the staging key of a key, if it can have one.
    pub(super) fn new(
        requests: &[Request<'_>],
        profile: &PeerProfile,
        info: impl Fn() -> Option<Arc<ServerInfo>>,
        ticket: impl Fn(&[u8]) -> Option<u64>,
    ) -> Self {
        let mut encodings = vec![Encoding::Usual; requests.len()];
        // Releases come in the order of their fills.
        let mut releases = requests
            .iter()
            .enumerate()
            .filter_map(|(release_index, request)| Some((release_index, release(request)?)))
            .peekable();
        let mut has_set_if_equal = None;

        for (index, request) in requests.iter().enumerate() {
            let Request::Put(put) = request else { continue };
            profile.note_value(put.record.value.len());

            let release = releases
                .next_if(|&(release_index, (key, _))| release_index > index && put.fence.is_some() && *key == *put.key);
            let lease = release.filter(|_| put.fence.is_some_and(|fence| fence.is_placeholder()));
            if let Some((release_index, _)) = lease {
                encodings[release_index] = Encoding::Deferred { fill: index };
            }

            let holder = lease.map(|(_, (_, holder))| holder);
            let native = match (put.fence, put.only) {
                (None, Condition::IfAbsent) if profile.scripted_adds.load(Ordering::Relaxed) == 0 => {
                    let follows_read = matches!(&requests[..index], [.., Request::Read(key)] if *key == put.key);
                    Some(Encoding::SetIfAbsent { follows_read })
                }
                // `IFEQ` compares the whole record, and only these two are known from their header.
                (Some(fence), Condition::Always)
                    if (holder.is_some() || fence.is_remove())
                        && fence.version < put.record.header.version
                        && put.cleared.is_none_or(|cleared| !cleared.clears(&fence))
                        && *has_set_if_equal
                            .get_or_insert_with(|| info().is_some_and(|info| info.has_set_if_equal())) =>
                {
                    Some(Encoding::SetIfEqual { holder })
                }
                _ => None,
            };
            encodings[index] = native
                .filter(|_| profile.is_ordinary(put))
                .unwrap_or_else(|| profile.scripted(put, &ticket));
        }

        Self {
            encodings,
            undecided: Vec::new(),
        }
    }

    #[inline]
    pub(super) const fn is_usual(&self) -> bool {
        self.encodings.is_empty()
    }

    #[inline]
    pub(super) fn encoding(&self, index: usize) -> Encoding {
        if index < self.encodings.len() {
            self.encodings[index]
        } else {
            Encoding::Usual
        }
    }

    /// Reads a reply. Returns false if it must be decoded like the reply of the script.
    pub(super) fn read(
        &mut self,
        put_reply: &PutReply<'_>,
        profile: &PeerProfile,
        responses: &mut [Option<Response>],
    ) -> bool {
        match self.encoding(put_reply.index) {
            Encoding::Usual | Encoding::NoRoom | Encoding::Deferred { .. } => false,
            Encoding::Staged { .. } => self.read_staged(put_reply, profile, responses[put_reply.index].is_some()),
            Encoding::SetIfAbsent { .. } | Encoding::SetIfEqual { .. } => {
                self.read_native(put_reply, profile, responses)
            }
        }
    }

    fn read_native(
        &mut self,
        put_reply: &PutReply<'_>,
        profile: &PeerProfile,
        responses: &mut [Option<Response>],
    ) -> bool {
        let PutReply {
            put,
            index,
            reply,
            is_last,
        } = *put_reply;
        let encoding = self.encodings[put_reply.index];
        if responses[index].is_some() || self.is_undecided(index) {
            return true;
        }

        let is_header = is_last && encoding == Encoding::SetIfAbsent { follows_read: false };
        let held = match reply {
            Reply::Error(error) if error.starts_with(b"MOVED ") || error.starts_with(b"ASK ") => return false,
            Reply::Error(error) => {
                let kind = ServerError::of(error).kind;
                let codes = [&b"WRONGTYPE"[..], b"CLUSTERDOWN", b"TRYAGAIN"];
                let is_transient = matches!(kind.effect(), ErrorEffect::Writes | ErrorEffect::Transient)
                    || kind.is_authentication()
                    || codes.iter().any(|code| error.starts_with(code));
                if !is_transient {
                    pause(&profile.native_paused_us);
                }
                None
            }
            _ if is_header => reply.bytes().and_then(|bytes| Header::parse(bytes).ok()),
            _ if reply.bytes() == Some(b"OK") => {
                responses[index] = Some(Response::Put(PutResult::Before(put.fence)));
                return true;
            }
            _ if !is_last => return true,
            _ => match &responses[..index] {
                [.., Some(Response::Record(Some(record)))] if put.fence.is_none() => Some(record.header),
                _ => None,
            },
        };

        match held.filter(|&held| is_live(held, put)) {
            Some(held) => responses[index] = Some(Response::Put(PutResult::ConditionFailed(Some(held)))),
            None => self.undecided.push((index, None)),
        }
        true
    }

    fn read_staged(&mut self, put_reply: &PutReply<'_>, profile: &PeerProfile, is_answered: bool) -> bool {
        let next = match put_reply.reply {
            // The staging key and the key are not on one node, as while their slot migrates.
            Reply::Error(error) if [&b"ASK "[..], b"TRYAGAIN"].iter().any(|word| error.starts_with(word)) => {
                Encoding::Usual
            }
            Reply::Error(error) if ServerError::of(error).said.contains("CROSSSLOT") => Encoding::Usual,
            Reply::Error(error) if !put_reply.is_last && ServerError::of(error).says_full() => Encoding::NoRoom,
            Reply::Error(_) => return false,
            _ if !put_reply.is_last => return true,
            // The staging key was evicted, or was never set.
            Reply::Bytes(b"unstaged") => Encoding::Usual,
            Reply::Bytes(b"unmoved") => {
                pause(&profile.staging_paused_us);
                Encoding::Usual
            }
            _ => return false,
        };

        if !is_answered && !self.is_undecided(put_reply.index) {
            self.undecided.push((put_reply.index, Some(next)));
        }
        true
    }

    /// Replies arrive in order, so only the latest entry can be for the put that is being read.
    fn is_undecided(&self, index: usize) -> bool {
        self.undecided.last().is_some_and(|&(last, _)| last == index)
    }

    /// Moves on after a pipeline. Returns whether a request has got another encoding, and must be sent in that.
    pub(super) fn advance(
        &mut self,
        requests: &[Request<'_>],
        profile: &PeerProfile,
        ticket: impl Fn(&[u8]) -> Option<u64>,
        responses: &mut [Option<Response>],
    ) -> bool {
        let mut is_changed = false;
        for (index, next) in std::mem::take(&mut self.undecided) {
            let (Request::Put(put), None) = (&requests[index], &responses[index]) else {
                continue;
            };
            if matches!(self.encodings[index], Encoding::SetIfAbsent { .. }) {
                profile.scripted_adds.store(SCRIPTED_ADDS, Ordering::Relaxed);
            }
            self.encodings[index] = next.unwrap_or_else(|| profile.scripted(put, &ticket));
            is_changed = true;
        }

        for (index, encoding) in self.encodings.iter_mut().enumerate() {
            match (*encoding, &requests[index], &responses[index]) {
                (Encoding::Deferred { fill }, ..) => {
                    responses[index] = released_by(&requests[fill], responses[fill].as_ref());
                    *encoding = Encoding::Usual;
                    is_changed = is_changed || responses[index].is_none();
                }
                (_, Request::Put(put), Some(Response::Put(result))) if put.only == Condition::IfAbsent => {
                    let count_down = |remaining: u32| match result {
                        PutResult::Before(Some(_)) => Some(SCRIPTED_ADDS),
                        _ => remaining.checked_sub(1),
                    };
                    let _ = profile
                        .scripted_adds
                        .try_update(Ordering::Relaxed, Ordering::Relaxed, count_down);
                }
                _ => {}
            }
        }
        is_changed
    }

    /// Notes that a pipeline has failed. Some proxies close the connection on an option that they do not know.
    pub(super) fn note_failure(&mut self, why: &ConnectionError, profile: &PeerProfile) {
        self.undecided.clear();
        let is_new = |encoding: &Encoding| matches!(encoding, Encoding::SetIfEqual { .. });
        if matches!(why, ConnectionError::Lost(_)) && self.encodings.iter().any(is_new) {
            pause(&profile.native_paused_us);
        }
    }
}

/// The key and the holder, if a request releases the lease of a fill that has ended.
fn release<'a>(request: &'a Request<'_>) -> Option<(&'a [u8], u64)> {
    let Request::Edit(key, edit) = request else { return None };
    let Change::Claim(Claim {
        holder,
        ms: 0,
        placeholder: None,
        is_only_for_miss: false,
        ..
    }) = edit.change
    else {
        return None;
    };
    Some((key, holder))
}

/// The response to the release of a fill's lease, if the fill has overwritten its placeholder. The key has had that
/// placeholder since the fill began, so the holder has never taken a separate lease.
fn released_by(fill: &Request<'_>, response: Option<&Response>) -> Option<Response> {
    let (Request::Put(put), Some(Response::Put(PutResult::Before(Some(held))))) = (fill, response) else {
        return None;
    };

    let record = Some(Record::without_value(put.record.header));
    (held.version < put.record.header.version).then(|| Response::Edited(Box::new(Edited { is_done: true, record })))
}
