//! How an [`Exchange`] waits in `read_queue.rs`, and shares its replies with the calls that have joined it there.

use std::sync::Arc;
use std::time::Instant;

use super::Exchange;
use crate::protocol::transport::ServerBatch;
use crate::transport::RespTransport;
use crate::transport::read_limits::Waited;
use crate::transport::read_queue::SharedReplies;
use dcc_resp::wire::ServerInfo;

impl Exchange {
    /// Whether its next pipeline must wait for a turn.
    #[inline]
    pub(in crate::transport) const fn is_held_back(&self) -> bool {
        self.read_limits.is_held_back()
    }

    /// Sends the pipeline that is held back when its turn has come. If another call has read the same keys, it takes
    /// those responses, and returns their link.
    pub(super) async fn wait_for_turn(&mut self, transport: &RespTransport, batch: &ServerBatch<'_>) -> Option<u64> {
        let mut link = None;
        while self.is_held_back() {
            let waited = self.read_limits.wait().await;
            // The wait says nothing about the server's speed.
            self.began = Instant::now();

            match waited {
                Waited::ForTurn => {
                    self.pipeline = self.start_pipeline(transport, batch, transport.peers.get(batch.server));
                }
                Waited::ForReplies(replies) => {
                    for (&index, response) in self.sent.iter().zip(&replies.responses) {
                        self.responses[index] = Some(response.clone());
                    }
                    self.began = replies.began;
                    link = Some(transport.peers.link_of(batch, self.kind, Arc::clone(&replies.info)));
                    if self.missing() > 0 {
                        self.send(transport, batch);
                    }
                }
                Waited::InVain => self.send(transport, batch),
            }
        }
        link
    }

    /// Ends the turn of the current pipeline, if it had one. `info` is from its connection, if it has got its replies.
    #[inline]
    pub(super) fn end_turn(&mut self, info: Option<&Arc<ServerInfo>>) {
        let Some(turn) = self.read_limits.take_turn() else {
            return;
        };
        turn.share(|| {
            let responses = self.sent.iter().map(|&index| self.responses[index].clone());
            Some(SharedReplies {
                info: Arc::clone(info?),
                responses: responses.collect::<Option<_>>()?,
                began: self.began,
            })
        });
    }
}
