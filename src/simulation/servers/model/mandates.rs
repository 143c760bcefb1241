//! The model of `lib/mandate.lua` and `announce.lua`, and of the metadata fields that they read.

use super::Server;
use dcc_model::version::Timestamp;
use dcc_remote::protocol::mandate::{KeyGroup, Mandate, StandInRequest};
use dcc_remote::protocol::member::MemberId;
use dcc_remote::protocol::record::Header;
use dcc_remote::protocol::request::{Lag, PLACEHOLDER_MS, Request, Response};

/// The mandate under which a request is sent.
fn mandate_of<'r>(request: &'r Request<'_>) -> Option<&'r Mandate> {
    match request {
        Request::Put(put) => put.mandate.as_deref(),
        Request::Edit(_, edit) => edit.mandate.as_deref(),
        Request::Discard(_, _, mandate) | Request::StandIn(StandInRequest::Announce(_, _, mandate)) => Some(mandate),
        _ => None,
    }
}

impl Server {
    pub(super) fn lag_of(&self, member_id: MemberId) -> Lag {
        let Some(metadata) = &self.memory.metadata else {
            return Lag::default();
        };
        Lag {
            has_missed: metadata
                .missed
                .get(&member_id)
                .is_some_and(|&missed| missed != (0, None)),
            caught_up_ms: metadata.caught_up.get(&member_id).copied().unwrap_or(0),
        }
    }

    /// Whether it refuses a request because of its mandate.
    pub(super) fn refuses(&mut self, request: &Request<'_>, now_us: u64) -> bool {
        let Some(mandate) = mandate_of(request) else {
            return false;
        };

        // The script stores the client's clear record even if it then refuses the put.
        if let Request::Put(put) = request
            && let Some(cleared) = put.cleared
        {
            self.clear(0, cleared);
        }
        self.is_outdated(mandate, now_us)
    }

    pub(super) fn answer_as_stand_in(&mut self, request: &StandInRequest, now_us: u64) -> Response {
        match *request {
            StandInRequest::Announced(group) => Response::Number(self.announced(group, now_us).map(Timestamp::get)),
            StandInRequest::Announce(group, timestamp, _) => {
                if self.announced(group, now_us) < Some(timestamp) && !self.is_full {
                    let until_us = now_us + PLACEHOLDER_MS * 1000;
                    self.memory.announcements.insert(group, (timestamp, until_us));
                }
                Response::Done
            }
        }
    }

    fn announced(&self, group: KeyGroup, now_us: u64) -> Option<Timestamp> {
        let &(timestamp, until_us) = self.memory.announcements.get(&group)?;
        (now_us < until_us).then_some(timestamp)
    }

    /// Deletes a record if it has this very version.
    pub(super) fn discard(&mut self, key: &[u8], header: Header, now_us: u64) -> Response {
        match self.held(key, now_us) {
            Some(held) if held.header.version == header.version => self.delete_up_to(key, header, now_us),
            _ => Response::Done,
        }
    }

    /// Whether it refuses a mandate. If not, it stores the times of the juniors.
    fn is_outdated(&mut self, mandate: &Mandate, now_us: u64) -> bool {
        let is_late = mandate.deadline_us.is_some_and(|us| self.clock_us(now_us) > us);
        let lag = self.lag_of(mandate.source.member_id);
        let Some(metadata) = &mut self.memory.metadata else {
            return is_late;
        };

        let ring = metadata.topology_copy.as_ref().map(|((number, _), _)| *number);
        let has_other_ring = mandate.ring != 0 && ring.is_some_and(|ring| ring != mandate.ring);
        let is_demoted = lag.caught_up_ms > mandate.source.since_ms;
        if is_late || has_other_ring || is_demoted || mandate.is_complete && lag.has_missed {
            return true;
        }

        if metadata.filled.is_some() && !self.is_full {
            for junior in mandate.juniors.iter().filter(|junior| junior.since_ms > 0) {
                metadata.note_caught_up(junior.member_id, junior.since_ms);
            }
        }
        false
    }
}
