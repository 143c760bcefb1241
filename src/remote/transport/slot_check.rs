//! Hash slots in the transport: finds out whether a server that looks standalone is a proxy that enforces them, and
//! keeps staging keys in the slots of their keys.

use std::sync::atomic::Ordering;

use super::RespTransport;
use super::peers::Peer;
use crate::protocol::request::Request;
use crate::protocol::slot::slot_of;
use crate::protocol::transport::Transport;
use dcc_resp::codec::{Commands, Reply};
use dcc_resp::wire::{ErrorEffect, Mode, ServerError, ServerInfo};

/// Sent with two keys of different slots, it shows whether a server that looks standalone is a proxy that enforces
/// slots. The flag lets it run while writes pause.
const SLOT_CHECK: &[u8] = b"#!lua flags=no-writes\nreturn 0";

impl RespTransport {
    /// Adds [`SLOT_CHECK`] to the first heartbeat of each connection. Returns whether it did.
    #[inline]
    pub(super) fn check_slots(&self, requests: &[Request<'_>], peer: &Peer, commands: &mut Commands) -> bool {
        let is_due = matches!(requests, [Request::Hello, ..])
            && self.peers.deployment.is_some()
            && peer.slots_checked.load(Ordering::Relaxed) != peer.main.era()
            && peer.main.facts().is_some_and(|info| info.mode == Mode::Standalone);

        if is_due {
            let [one, other] = self.keyspace.in_two_slots();
            commands
                .command(b"EVAL", 4)
                .argument(SLOT_CHECK)
                .number(2)
                .argument(&one)
                .argument(&other);
        }
        is_due
    }

    /// A ticket for a staging key. `None` if that would be in another slot than `key`, as an open brace in the prefix
    /// can cause.
    pub(super) fn staging_ticket(&self, key: &[u8]) -> Option<u64> {
        let is_in_slot = |ticket: &u64| slot_of(&[&self.keyspace.staging(key, *ticket)]) == self.keyspace.slot(key);
        Some(self.ticket()).filter(|ticket| !self.enforces_slots() || is_in_slot(ticket))
    }

    pub(super) fn note_cross_slot(&self, info: &ServerInfo) {
        self.is_single_key.store(true, Ordering::Relaxed);
        self.is_proxy.store(info.mode == Mode::Standalone, Ordering::Relaxed);
    }

    /// Reads the reply to [`SLOT_CHECK`]. Any other error says nothing about slots.
    pub(super) fn note_slot_check(&self, reply: Reply<'_>, peer: &Peer, info: &ServerInfo) {
        match reply {
            Reply::Error(error) if ServerError::of(error).said.contains("CROSSSLOT") => self.note_cross_slot(info),
            Reply::Error(error) if ServerError::of(error).kind.effect() == ErrorEffect::Transient => return,
            Reply::Error(_) => {}
            _ => {
                self.is_single_key.store(false, Ordering::Relaxed);
                self.is_proxy.store(false, Ordering::Relaxed);
            }
        }
        peer.slots_checked.store(peer.main.era(), Ordering::Relaxed);
    }
}
