//! Refuses a new connection whose address has led to another fleet, or to another member of ours (rule 31).
//!
//! A call can use a connection before any heartbeat has, so the handshake checks. A refusal counts as an outage, in which
//! the name is resolved again and again. `fleet/membership/identity.rs` judges the connections that are open.
//!
//! Invariant: a connection to the server process that its address has led to before takes no extra round trip.

use std::collections::BTreeMap;
use std::sync::Arc;

use arc_swap::ArcSwap;

use super::silence::Silence;
use crate::protocol::keyspace::Keyspace;
use crate::protocol::member::{Member, MemberId, WrongServer, listed_addresses};
use dcc_model::hybrid_clock::steady_now_us;
use dcc_resp::codec::Commands;
use dcc_resp::wire::{Admit, Ask, ConnectionError, ServerError, ServerErrorKind, ServerInfo};

/// What an address has led to counts for this long. Each answer or attempt renews it, so a refusal lasts however long DNS
/// lags. Only a process that no longer answers at its own address is then taken to have moved. If that was wrong,
/// `rechecks.rs` leads the client back. The time exceeds Kubernetes' 30 s of DNS caching, which saves those resyncs.
const SIGHTING_US: u64 = 35_000_000;

/// A server reports its uptime in whole seconds.
const UPTIME_ERROR_US: u64 = 2_000_000;

/// What the handshakes at one address have found.
#[derive(Clone, Default)]
struct Found {
    /// The last server process that was admitted, or 0.
    run: u64,
    /// The addresses in the last membership record, if none of them is ours.
    strangers: Vec<String>,
    /// When that record was read.
    read_us: u64,
    /// Knows when the admitted process last answered.
    silence: Arc<Silence>,
    /// Another member's address has led to the same process.
    is_shared: bool,
    /// The admitted process was running while another one took this client's writes.
    was_bypassed: bool,
}

/// The servers that one transport expects. It has no lock, so a fork at any moment is safe.
pub(super) struct Admission {
    keyspace: Keyspace,
    /// By the address that is dialled, which may be an alias. Empty until the members are known.
    members: ArcSwap<BTreeMap<String, Member>>,
    found: ArcSwap<BTreeMap<String, Found>>,
}

impl Admission {
    pub(super) fn new(keyspace: Keyspace) -> Arc<Self> {
        Arc::new(Self {
            keyspace,
            members: ArcSwap::default(),
            found: ArcSwap::default(),
        })
    }

    pub(super) fn expect(&self, members: BTreeMap<String, Member>) {
        self.members.store(Arc::new(members));
    }

    pub(super) fn is_member(&self, address: &str) -> bool {
        self.members.load().contains_key(address)
    }

    /// Drops what was found at an address that is no longer dialled.
    pub(super) fn remove(&self, address: &str) {
        self.found.rcu(|all| {
            let mut all = BTreeMap::clone(all);
            all.remove(address);
            all
        });
    }

    /// Records that an address no longer leads to another fleet.
    pub(super) fn clear_strangers(&self, address: &str) {
        if !self.found_at(address).strangers.is_empty() {
            self.update(address, |found| found.strangers.clear());
        }
    }

    pub(super) fn note_bypassed(&self, address: &str) {
        self.update(address, |found| found.was_bypassed = true);
    }

    /// See `Transport::take_bypassed`.
    pub(super) fn take_bypassed(&self, address: &str) -> bool {
        let was_bypassed = self.found_at(address).was_bypassed;
        if was_bypassed {
            self.update(address, |found| found.was_bypassed = false);
        }
        was_bypassed
    }

    /// Has the next connection to this address checked, whichever process it reaches.
    pub(super) fn distrust(&self, address: &str) {
        self.update(address, |found| found.run = 0);
    }

    /// Whether another member's address has led to the server at this one since the last call. This one is then dialled
    /// again too: it may be the wrong one, and the server may have been resynced under it.
    pub(super) fn take_shared(&self, address: &str) -> bool {
        let is_shared = self.found_at(address).is_shared;
        if is_shared {
            self.update(address, |found| found.is_shared = false);
        }
        is_shared
    }

    /// The check for the handshakes at an address.
    pub(super) fn check_for(self: &Arc<Self>, address: &str, silence: &Arc<Silence>) -> Admit {
        self.update(address, |found| found.silence = Arc::clone(silence));
        let admission = Arc::clone(self);
        let address = address.to_owned();
        Arc::new(move |info: &ServerInfo, ask: Ask<'_>| admission.check(&address, info, ask))
    }

    fn update(&self, address: &str, change: impl Fn(&mut Found)) {
        self.found.rcu(|all| {
            let mut all = BTreeMap::clone(all);
            change(all.entry(address.to_owned()).or_default());
            all
        });
    }

    fn found_at(&self, address: &str) -> Found {
        self.found.load().get(address).cloned().unwrap_or_default()
    }

    fn check(&self, address: &str, info: &ServerInfo, ask: Ask<'_>) -> Result<(), ConnectionError> {
        let run = info.run();
        if run == self.found_at(address).run {
            self.clear_strangers(address);
            return Ok(());
        }

        if self.is_member(address)
            && let Some(wrong) = self.objection(address, info, &ask(&self.questions())?)
        {
            return Err(ConnectionError::from(ServerError {
                kind: ServerErrorKind::OtherProcess,
                said: wrong.to_string(),
            }));
        }
        self.update(address, |found| found.run = run);
        Ok(())
    }

    /// Reads the membership record, its copy, the sync state, and the field that only a single server's clients store.
    fn questions(&self) -> Commands {
        let mut commands = Commands::default();
        commands.command(b"GET", 1).argument(&self.keyspace.membership_record());
        for field in [&b"ring"[..], b"filled", b"swept"] {
            commands
                .command(b"HGET", 2)
                .argument(&self.keyspace.metadata(0))
                .argument(field);
        }
        commands
    }

    fn objection(&self, address: &str, info: &ServerInfo, answers: &[String]) -> Option<WrongServer> {
        let [record, copy, sync_state, sweep] = answers else {
            return None;
        };
        let mut words = sync_state.split(' ');
        let is_in_sync = words.next()?.parse() == Ok(info.run());
        let listed = listed_addresses(if record.is_empty() && is_in_sync { copy } else { record });

        let members = self.members.load();
        let is_ours = members.values().any(|member| listed.contains(&member.address));
        self.update(address, |found| {
            found.strangers = if is_ours { Vec::new() } else { listed.clone() };
            found.read_us = steady_now_us();
        });

        let has_run_beside = info.started_us + UPTIME_ERROR_US < self.found_at(address).silence.answered_us();
        if is_ours {
            let synced_as = words.next().filter(|_| is_in_sync)?.parse().ok()?;
            if has_run_beside && members.get(address)?.member_id == synced_as {
                self.note_bypassed(address);
            }
            self.other_member(address, info.run(), synced_as)
        } else if listed.is_empty() {
            // A client with one URL may take our restarted member for a single server. But this one ran beside it.
            (members.len() > 1 && !sweep.is_empty() && has_run_beside).then_some(WrongServer::SingleServer)
        } else {
            (!self.has_moved_to(&listed)).then_some(WrongServer::OtherFleet(listed))
        }
    }

    /// The objection to a process that is in sync as this member, if that member's own address leads to it.
    fn other_member(&self, address: &str, run: u64, synced_as: MemberId) -> Option<WrongServer> {
        let members = self.members.load();
        let (other, _) = members.iter().find(|(_, member)| member.member_id == synced_as)?;
        let found = self.found_at(other);
        if other == address || found.run != run || !is_recent(found.silence.answered_us()) {
            return None;
        }

        self.update(other, |found| found.is_shared = true);
        Some(WrongServer::OtherMember(other.clone()))
    }

    /// Whether most of our addresses lead to the fleet that has these. A single server is no majority for a fleet, but its
    /// own record may spell its address differently.
    fn has_moved_to(&self, listed: &[String]) -> bool {
        let members = self.members.load();
        let sightings = members.keys().map(|address| self.found_at(address));
        let holders = sightings.filter(|found| found.strangers == listed && is_recent(found.read_us));
        holders.count() > members.len() / 2 && (members.len() > 1 || listed.len() == 1)
    }
}

fn is_recent(at_us: u64) -> bool {
    steady_now_us() < at_us + SIGHTING_US
}
