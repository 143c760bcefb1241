//! Requests that share a round trip with the values of fills: the release of their leases, and *extensions* of their
//! generation keys' TTLs. `write/rounds.rs` adds them to its first round.
//!
//! Invariant: on each server, a release follows the values. An extension that any replica may lack is handed back to
//! the client, which reads the generation key and repeats the extension as a write, with hints.

use super::Fleet;
use super::batch::{FanOut, ReplicaReply};
use super::view::View;
use crate::backend::leases::TtlExtension;
use crate::backend::{Backend, WriteOptions};
use crate::protocol::edit::{Change, Edit};
use crate::protocol::member::State;
use crate::protocol::record::Header;
use crate::protocol::request::{LeaseKind, Request, Response};
use crate::protocol::transport::Transport;
use dcc_model::hash::KeyFingerprint;
use dcc_model::key::Key;
use dcc_model::version::Version;
use dcc_model::write::Write;

/// The index of the first extension's requests. It is above those of all writes.
const EXTENSIONS_INDEX: usize = usize::MAX / 2;

const RELEASE_INDEX: usize = usize::MAX;

/// What the owners have answered for one extension.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Answers {
    None,
    /// Each had this version, which now lives long enough.
    Agree(Version),
    /// An owner has failed, differs from the others, or has a generation key that still expires too soon.
    Unfinished,
}

/// The releases and extensions of a batch of writes.
pub(super) struct FillEnding<'a> {
    writes: &'a [Write<'a>],
    options: &'a WriteOptions,
    /// The answers for each extension. `None` until the requests are queued.
    answers: Option<Vec<Answers>>,
}

impl<'a> FillEnding<'a> {
    pub(super) const fn new(writes: &'a [Write<'a>], options: &'a WriteOptions) -> Self {
        Self {
            writes,
            options,
            answers: None,
        }
    }

    /// Records a reply, and returns whether it was to one of these requests.
    pub(super) fn takes(&mut self, reply: &ReplicaReply) -> bool {
        let Some(index) = reply.index.checked_sub(EXTENSIONS_INDEX) else {
            return false;
        };
        let Some(answers) = self.answers.as_mut().and_then(|answers| answers.get_mut(index)) else {
            // This is the reply to a lease's release. A failure needs no retry, because the lease expires.
            return true;
        };

        let (is_extended, held) = match &reply.response {
            Some(Response::Edited(edited)) => (edited.is_done, edited.record.as_ref().map(|record| record.header)),
            Some(Response::Head(held)) => (false, *held),
            _ => (false, None),
        };
        let before_ms = self.options.extensions[index].before_ms;
        let lasts = |held: &Header| is_extended || held.version.lifetime.expires_at_ms() >= before_ms;

        let lasting = held.filter(|held| reply.state == State::Live && lasts(held));
        *answers = match lasting.map(|held| Answers::Agree(held.version)) {
            Some(answer) if *answers == Answers::None || *answers == answer => answer,
            _ => Answers::Unfinished,
        };
        true
    }

    /// The extensions that some replica may lack. The client finishes them with separate requests.
    pub(super) fn unfinished(self) -> Vec<TtlExtension> {
        let mut unfinished = Vec::new();
        for (extension, answers) in self.options.extensions.iter().zip(self.answers.unwrap_or_default()) {
            let before_ms = match answers {
                Answers::Agree(_) => continue,
                // Some replicas may have the new TTL already. If the client reads one of those, it must still extend
                // the others.
                Answers::Unfinished if extension.is_due => extension.lifetime.expires_at_ms() + 1,
                _ => extension.before_ms,
            };
            unfinished.push(TtlExtension {
                before_ms,
                ..extension.clone()
            });
        }
        unfinished
    }
}

impl<T: Transport> Fleet<T> {
    /// Queues the lease releases and TTL extensions of `ending`, unless an earlier round has sent them.
    pub(super) fn queue_fill_ending(&self, ending: &mut FillEnding<'_>, view: &View, fan_out: &mut FanOut<'_>) {
        if ending.answers.is_some() {
            return;
        }
        let options = ending.options;
        ending.answers = Some(vec![Answers::None; options.extensions.len()]);

        for (index, extension) in options.extensions.iter().enumerate() {
            self.queue_extension(extension, EXTENSIONS_INDEX + index, view, fan_out);
        }

        for (write, &holder) in ending.writes.iter().zip(&options.releases) {
            if let Some(server) = view.owners(write.key.hash()).find(|&id| view.state(id) > State::Down) {
                let kind = LeaseKind::Fill(KeyFingerprint::of(write.key.bytes()));
                fan_out.add(server, RELEASE_INDEX, Request::Lease { kind, holder, ms: 0 });
            }
        }
    }

    /// Extends a generation key on all its owners if it is known to expire too soon. Otherwise only reads its header
    /// from one owner, which is cheaper.
    fn queue_extension(&self, extension: &TtlExtension, index: usize, view: &View, fan_out: &mut FanOut<'_>) {
        let hash = Key::stored(&extension.key).hash();
        if view.owners(hash).any(|id| view.state(id) != State::Live) {
            return;
        }

        let key = || extension.key.clone().into();
        if !extension.is_due {
            let slow = self.slow_owners(hash, view);
            if let Some(server) = view.owners(hash).find(|&id| !slow.contains(id)) {
                fan_out.add(server, index, Request::Head(key()));
            }
            return;
        }

        let touch = Edit {
            change: Change::Touch {
                lifetime: extension.lifetime,
                tombstone_ms: view.topology.tombstone_ms,
                before_ms: extension.before_ms,
            },
            cleared: view.cleared,
            now_ms: self.now_ms(),
            mandate: None,
        };
        for server in view.owners(hash) {
            fan_out.add(server, index, Request::Edit(key(), Box::new(touch.clone())));
        }
    }
}
