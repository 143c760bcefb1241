//! Refuses a new connection whose address has led to another fleet, or to another member of ours (rule 31).
//!
//! A call can use a connection before any heartbeat has, so the handshake checks. A refusal counts as an outage, in which
//! the name is resolved again and again. `fleet/identity.rs` judges the connections that are open.
//!
//! Invariant: a connection to the server process that its address has led to before takes no extra round trip.

use std::collections::BTreeMap;
use std::sync::Arc;

use arc_swap::ArcSwap;

use crate::protocol::keyspace::Keyspace;
use crate::protocol::member::{Member, MemberId, WrongServer, listed_addresses};
use dcc_resp::codec::Commands;
use dcc_resp::wire::{Admit, Ask, ConnectionError, ServerError, ServerErrorKind};

/// What the handshakes at one address have found.
#[derive(Clone, Default)]
struct Found {
    /// The last server process that was admitted, or 0.
    run: u64,
    /// The addresses in the last membership record, if none of them is ours.
    strangers: Vec<String>,
    /// Another member's address has led to the same process.
    is_shared: bool,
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
    pub(super) fn check_for(self: &Arc<Self>, address: &str) -> Admit {
        let admission = Arc::clone(self);
        let address = address.to_owned();
        Arc::new(move |run: u64, ask: Ask<'_>| admission.check(&address, run, ask))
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

    fn check(&self, address: &str, run: u64, ask: Ask<'_>) -> Result<(), ConnectionError> {
        if run == 0 || run == self.found_at(address).run {
            return Ok(());
        }

        let is_member = self.members.load().contains_key(address);
        if is_member && let Some(wrong) = self.objection(address, run, &ask(&self.questions())?) {
            return Err(ConnectionError::from(ServerError {
                kind: ServerErrorKind::OtherProcess,
                said: wrong.to_string(),
            }));
        }
        self.update(address, |found| found.run = run);
        Ok(())
    }

    /// Reads the membership record, its copy and the sync state.
    fn questions(&self) -> Commands {
        let mut commands = Commands::default();
        commands.command(b"GET", 1).argument(&self.keyspace.membership_record());
        for field in [&b"ring"[..], b"filled"] {
            commands
                .command(b"HGET", 2)
                .argument(&self.keyspace.metadata(0))
                .argument(field);
        }
        commands
    }

    fn objection(&self, address: &str, run: u64, answers: &[String]) -> Option<WrongServer> {
        let [record, copy, sync_state] = answers else {
            return None;
        };
        let mut words = sync_state.split(' ');
        let is_in_sync = words.next()?.parse() == Ok(run);
        // A restored backup has the sync state of another run. `fleet/discovery.rs` judges its record.
        if !is_in_sync && !sync_state.is_empty() {
            return None;
        }

        let members = self.members.load();
        let mut strangers = listed_addresses(if record.is_empty() && is_in_sync { copy } else { record });
        if members.values().any(|member| strangers.contains(&member.address)) {
            strangers.clear();
        }
        self.update(address, |found| found.strangers.clone_from(&strangers));

        if strangers.is_empty() {
            let synced_as: MemberId = words.next()?.parse().ok()?;
            let (other, _) = members.iter().find(|(_, member)| member.member_id == synced_as)?;
            if other == address || self.found_at(other).run != run {
                return None;
            }
            self.update(other, |found| found.is_shared = true);
            return Some(WrongServer::OtherMember(other.clone()));
        }

        // A single server is no majority for a fleet. Its own record may spell its address differently.
        let holders = members
            .keys()
            .filter(|address| self.found_at(address).strangers == strangers);
        let has_moved = holders.count() > members.len() / 2 && (members.len() > 1 || strangers.len() == 1);
        (!has_moved).then_some(WrongServer::OtherFleet(strangers))
    }
}
