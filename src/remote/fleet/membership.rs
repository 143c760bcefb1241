//! ```text
//!   all servers that answer say: it is your turn  ->  the next ring document, on most of them  ->  the turn is over
//!   add, remove  ->  a document with two rings  ->  repair hands the keys over  ->  the one with the new ring alone
//! ```
//! Changes of who the servers are.
//!
//! Promise: nobody goes by a document that another one of its number wins over: documents are made one after the other, by
//! whoever has the turn on every server that answers, and on most of those that stay.

use std::sync::Arc;

use super::Fleet;
use super::batch::{FanOut, ReplicaReply};
use super::topology::Topology;
use crate::model::error::Error;
use crate::model::ids::NodeId;
use crate::model::node_set::NodeSet;
use crate::remote::backend::Backend;
use crate::remote::protocol::member::{Part, State};
use crate::remote::protocol::request::{LeaseKind, Request, Response, Transport};

/// A change that is not its turn is tried again so often, after a pause that grows.
const TRIES_MAX: u64 = 12;
const PAUSE_MS: u64 = 50;
/// For so long it is the turn of one that died in the middle of it. What it takes is some messages.
const TURN_MS: u64 = 3_000;

impl<T: Transport> Fleet<T> {
    /// A server joins. Keys are handed to it in the background, or by [`Backend::sync`].
    ///
    /// # Errors
    /// [`Error::Invalid`] for no address, and [`Error::Quorum`] when too few servers heard of it; then it may still happen.
    pub async fn add_server(&self, address: &str, weight: u32) -> Result<(), Error> {
        let is_done = |topology: &Topology| {
            topology.members.iter().any(|member| member.address == address && member.part != Part::Leaves)
        };
        self.change(is_done, |topology| topology.with(address, weight)).await
    }

    /// A server leaves, also one that is gone. What it has is handed over in the background, or by [`Backend::sync`].
    ///
    /// # Errors
    /// [`Error::NoSuchNode`], [`Error::Invalid`] for the last one, and [`Error::Quorum`] as for [`Fleet::add_server`].
    pub async fn remove_server(&self, id: NodeId) -> Result<(), Error> {
        let Some(member_id) = self.view().topology.member_id(id) else {
            return self.view().topology.without(id).map(|_| ());
        };
        let is_done = |topology: &Topology| {
            topology.members.iter().all(|member| member.member_id != member_id || member.part == Part::Leaves)
        };
        self.change(is_done, |topology| topology.without(id)).await
    }

    /// Makes a change, unless it is done already, when it is this process's turn.
    pub(super) async fn change(
        &self,
        is_done: impl Fn(&Topology) -> bool,
        make: impl Fn(&Topology) -> Result<Topology, Error>,
    ) -> Result<(), Error> {
        let mut ended = Err(Error::NoLiveNode);
        for tries in 1..=TRIES_MAX {
            self.ready().await?;
            ended = self.succeed(|now| (!is_done(now)).then(|| make(now))).await;
            if !matches!(ended, Err(Error::Quorum { .. } | Error::NoLiveNode)) {
                return ended;
            }
            // Not as long as whoever tries the same.
            self.transport.sleep(tries * PAUSE_MS + self.transport.ticket() % PAUSE_MS).await;
        }
        ended
    }

    /// Makes the next document of the newest one, if one is to be made, while nobody else makes one.
    async fn succeed(&self, make: impl Fn(&Topology) -> Option<Result<Topology, Error>>) -> Result<(), Error> {
        let agree = self.take_turn(TURN_MS).await;
        let ended = match agree {
            Some(agree) => self.make_next(agree, make).await,
            None => Err(Error::NoLiveNode),
        };
        self.take_turn(0).await;
        ended
    }

    async fn make_next(
        &self,
        agree: NodeSet,
        make: impl Fn(&Topology) -> Option<Result<Topology, Error>>,
    ) -> Result<(), Error> {
        // Who had the turn before may have made one.
        self.heartbeat().await;
        let now = Arc::clone(&self.view().topology);
        if now.number == 0 {
            return Err(Error::NoLiveNode);
        }
        let Some(next) = make(&now) else { return Ok(()) };
        let next = next?;
        let staying = next.members.iter().filter(|member| member.part == Part::Stays).map(|member| member.member_id.id);
        let (required, reached) = (staying.clone().count() / 2 + 1, staying.filter(|id| agree.contains(*id)).count());
        if reached < required {
            return Err(Error::Quorum { required, reached });
        }
        let (rank, reached) = (next.rank(), self.publish(next).await);
        if reached >= required && self.view().topology.rank() == rank {
            Ok(())
        } else {
            Err(Error::Quorum { required, reached })
        }
    }

    /// Asks every server that is up for the turn, or gives it back; who gave it, if nobody refused.
    async fn take_turn(&self, ms: u64) -> Option<NodeSet> {
        let (view, mut fan_out) = (self.view(), FanOut::default());
        for of in view.members().iter().filter(|of| of.state > State::Down) {
            fan_out.add(of.member_id.id, 0, Request::Lease { kind: LeaseKind::Change, holder: self.ticket(), ms });
        }
        let told = self.execute(fan_out).await;
        let gave = |gives: bool| {
            let is_so =
                move |told: &&ReplicaReply| matches!(told.answer, Some(Response::Lease(given)) if given == gives);
            told.iter().filter(is_so).map(|told| told.from).collect::<NodeSet>()
        };
        (gave(false).is_empty() && !gave(true).is_empty()).then(|| gave(true))
    }
}
