//! The model of `claim.lua`. Simulated clients send no other edit.

use super::Server;
use crate::remote::protocol::edit::{Change, Claim, Edit, Edited};
use crate::remote::protocol::record::{Header, Record};
use crate::remote::protocol::request::{FILL_LEASE_MS, LeaseKind, PLACEHOLDER_MS, Request, Response};

impl Server {
    pub(super) fn edit(&mut self, key: &[u8], edit: &Edit, now_us: u64) -> Edited {
        let Change::Claim(claim) = edit.change else { unreachable!("{edit:?} has no model") };
        let is_cleared = |header: &Header| edit.cleared.is_some_and(|cleared| cleared.clears(header));
        let held = self.held(key, now_us).map(|record| record.header).filter(|header| !is_cleared(header));
        let (is_done, header) = match held {
            Some(held) if claim.is_only_for_miss && !held.is_over(edit.now_ms) => (false, Some(held)),
            _ => self.claim(key, held, claim, now_us),
        };
        Edited { is_done, record: header.map(Record::without_value) }
    }

    fn claim(&mut self, key: &[u8], mut held: Option<Header>, claim: Claim, now_us: u64) -> (bool, Option<Header>) {
        let ticket = claim.holder.to_string().into_bytes();
        if held.is_none_or(|held| held.is_placeholder()) {
            let stored = self.memory.records.get(key).filter(|_| held.is_some());
            let (other, until_us) = stored.map_or((&[][..], None), |(record, until_us)| (&record.value, *until_us));
            let is_renewed = until_us > Some(now_us + (PLACEHOLDER_MS - FILL_LEASE_MS) * 1000);
            if !other.is_empty() && other != ticket && is_renewed {
                return (false, held);
            }
            if let Some(header) = held.or(claim.placeholder).filter(|_| claim.placeholder.is_some() || other == ticket)
            {
                let value = if claim.ms == 0 { Vec::new() } else { ticket };
                let entry = (Record { header, value: value.into() }, Some(now_us + PLACEHOLDER_MS * 1000));
                self.memory.records.insert(key.to_vec(), entry);
                self.changed.1.push(key.to_vec());
                held = Some(header);
                if claim.ms > 0 {
                    return (true, held);
                }
            }
        } else if let Some(placeholder) = claim.placeholder {
            self.guard(key, placeholder, None, now_us);
        }
        let Some(slot) = claim.slot else { return (true, held) };
        let lease =
            Request::Lease { kind: LeaseKind::FillInSlot(claim.print, slot), holder: claim.holder, ms: claim.ms };
        (matches!(self.answer(lease, now_us), Response::Lease(true)), held)
    }
}
