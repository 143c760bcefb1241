//! The model of the scripts that read hints, delete them, and note a resync.

use std::collections::BTreeMap;

use super::{KEYS_MAX, Server};
use dcc_model::generation_key;
use dcc_remote::protocol::member::MemberId;
use dcc_remote::protocol::progress::ScanProgress;
use dcc_remote::protocol::record::Header;
use dcc_remote::protocol::request::{Hint, HintState, Response, ResyncTarget};

impl Server {
    pub(super) fn page_of_hints(&self, member_id: MemberId) -> Response {
        let hints = self.memory.hints.get(&member_id).into_iter().flatten();
        let page = hints.take(KEYS_MAX).map(|(key, header)| (key.clone(), *header));
        Response::Hints(page.collect())
    }

    /// The model of `hint.lua`.
    pub(super) fn hint(&self, member_id: MemberId, key: &[u8], now_ms: u64) -> HintState {
        let hints = self.memory.hints.get(&member_id);
        if let Some(&header) = hints.and_then(|hints| hints.get(key)) {
            return HintState::Missed(header);
        }
        let Some(metadata) = &self.memory.metadata else {
            return HintState::Lost { since_ms: now_ms };
        };

        let (count, resync) = metadata.missed.get(&member_id).copied().unwrap_or_default();
        let is_complete = metadata.lacking_generations.contains(&member_id) && generation_key::key_of(key).is_none();
        let is_lost = resync.is_some() && !is_complete || count != hints.map_or(0, BTreeMap::len) as u64;
        let since_ms = metadata.hinted_since_ms.get(&member_id).copied().unwrap_or(now_ms);
        if is_lost {
            HintState::Lost { since_ms }
        } else {
            HintState::Absent
        }
    }

    pub(super) fn remove_delivered_hints(
        &mut self,
        member_id: MemberId,
        delivered: Vec<Hint>,
        now_ms: u64,
    ) -> Response {
        let last = self.clear_record();
        let is_cleared = |header: &Header| last.is_some_and(|last| last.clears(header));

        if let Some(hints) = self.memory.hints.get_mut(&member_id)
            && let Some(metadata) = &mut self.memory.metadata
            && let Some((count, _)) = metadata.missed.get_mut(&member_id)
            && *count == hints.len() as u64
            && *count > 0
        {
            for (key, header) in delivered {
                let is_done = |known: &Header| !is_cleared(&header) && known.version <= header.version;
                if hints.get(&key).is_some_and(|known| is_done(known) || is_cleared(known)) {
                    hints.remove(&key);
                }
            }
            *count = hints.len() as u64;
            self.memory.metadata_mut(0).note_caught_up(member_id, now_ms);
        }
        Response::Done
    }

    pub(super) fn begin_resync(&mut self, subject: ResyncTarget, ticket: u64, now_ms: u64) -> Response {
        let metadata = self.memory.metadata.get_or_insert_default();
        match subject {
            ResyncTarget::Own(..) => metadata.resync_ticket = Some(ticket),
            ResyncTarget::Other(member_id) => {
                let held = self.memory.hints.get(&member_id).map_or(0, BTreeMap::len) as u64;
                let (count, resync) = metadata.missed.entry(member_id).or_default();
                *resync = Some(ticket);
                if metadata.lacking_generations.contains(&member_id) && *count == held {
                    return Response::Done;
                }

                *count = 0;
                metadata.lacking_generations.remove(&member_id);
                metadata.hinted_since_ms.entry(member_id).or_insert(now_ms);
                self.memory.hints.remove(&member_id);
            }
        }
        Response::Done
    }

    pub(super) fn has_ticket(&self, subject: ResyncTarget, ticket: u64) -> bool {
        let stored = self.memory.metadata(0).and_then(|metadata| match subject {
            ResyncTarget::Own(..) => metadata.resync_ticket,
            ResyncTarget::Other(member_id) => metadata.missed.get(&member_id)?.1,
        });
        stored == Some(ticket)
    }

    pub(super) fn store_progress(&mut self, progress: Box<ScanProgress>) -> Response {
        if let Some(metadata) = &mut self.memory.metadata {
            metadata.progress = Some(progress);
        }
        Response::Done
    }

    pub(super) fn end_resync(&mut self, subject: ResyncTarget, ticket: u64, now_ms: u64) -> Response {
        let Some(metadata) = &mut self.memory.metadata else {
            return Response::Done;
        };

        match subject {
            ResyncTarget::Own(run, member_id) if metadata.resync_ticket == Some(ticket) => {
                metadata.filled = Some((run, member_id));
                metadata.in_sync_since_s = now_ms / 1000;
            }
            ResyncTarget::Other(member_id) => {
                if let Some((_, resync)) = metadata.missed.get_mut(&member_id)
                    && *resync == Some(ticket)
                {
                    *resync = None;
                    metadata.lacking_generations.remove(&member_id);
                    metadata.note_caught_up(member_id, now_ms);
                }
            }
            ResyncTarget::Own(..) => {}
        }
        Response::Done
    }
}
