//! ```text
//!   key 1 of servers 4, 0  ┐      message to 4: key 1          ┐      (4, key 1, answer)
//!   key 2 of servers 0, 6  ┘  ->  message to 0: key 1, key 2   ┘  ->  (0, key 1, answer), (0, key 2, answer) ..
//!                                 message to 6: key 2
//! ```
//! One round of a conversation: whatever it is about, each server gets one message, all at once.

use super::Fleet;
use crate::model::ids::NodeId;
use crate::remote::protocol::member::State;
use crate::remote::protocol::request::{Request, Response, ServerBatch, Transport};

/// What is to be asked in one round.
#[derive(Default)]
pub(super) struct FanOut<'a> {
    batches: Vec<ServerBatch<'a>>,
    /// What each ask of each message is about.
    about: Vec<Vec<usize>>,
}

/// What a server told about one thing.
pub(super) struct ReplicaReply {
    pub(super) from: NodeId,
    /// The number that the ask had.
    pub(super) about: usize,
    /// What the server's word is worth.
    pub(super) state: State,
    /// Nothing when none came.
    pub(super) answer: Option<Response>,
}

impl<'a> FanOut<'a> {
    /// Asks a server about the thing with this number.
    pub(super) fn add(&mut self, server: NodeId, about: usize, ask: Request<'a>) {
        let place = self.batches.iter().position(|batch| batch.server == server);
        if let Some(place) = place {
            self.batches[place].requests.push(ask);
            self.about[place].push(about);
        } else {
            self.batches.push(ServerBatch::new(server, vec![ask]));
            self.about.push(vec![about]);
        }
    }

    /// Whether nobody is asked anything.
    pub(super) const fn is_empty(&self) -> bool {
        self.batches.is_empty()
    }
}

impl<T: Transport> Fleet<T> {
    /// Carries a round, and remembers who did not answer.
    pub(super) async fn execute<'a>(&'a self, fan_out: FanOut<'a>) -> Vec<ReplicaReply> {
        let FanOut { batches, about } = fan_out;
        let batches = self.transport.execute(batches).await;
        let mut told = Vec::with_capacity(batches.len());
        for (ServerBatch { server: from, requests, heard }, about) in batches.into_iter().zip(about) {
            // An answer is missing: nobody knows which.
            let heard = heard.ok().filter(|heard| heard.responses.len() == requests.len());
            self.learn(from, heard.as_ref());
            let view = self.view();
            let state = heard.as_ref().map_or(State::Down, |heard| view.state_on(from, heard.link));
            let responses = heard.map(|heard| heard.responses).unwrap_or_default();
            let mut responses = responses.into_iter().map(|answer| view.after_clear(answer));
            told.extend(about.into_iter().map(|about| ReplicaReply { from, about, state, answer: responses.next() }));
        }
        told
    }

    /// Has all these done, and waits for nobody.
    pub(super) fn send_no_reply(&self, fan_out: FanOut<'_>) {
        if !fan_out.is_empty() {
            self.transport.send_no_reply(fan_out.batches);
        }
    }
}
