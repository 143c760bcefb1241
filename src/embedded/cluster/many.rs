//! Bulk reads: each node is locked once for all keys whose first owner it is, instead of once per key.
//! ```text
//!   keys  ->  keys of node 0 | keys of node 1 | ..   one visit each: nearly all are answered
//!                  the rest  ->  get.rs, one by one    a miss, an unsynced replica, a quorum above one
//! ```
//! Invariant: results, counters and LRU updates are the same as for that many single reads.

use super::Cluster;
use super::get::Get;
use crate::cluster::get::Answer;
use crate::protocol::Peer;
use crate::runtime::{Runtime, Unread, Wait};
use dcc_core::model::config::Quorum;
use dcc_core::model::ids::{NODES_MAX, NodeId};
use dcc_core::model::key::Key;
use dcc_core::model::known::{Known, Read};
use dcc_core::values::lent::BorrowedValue;

/// The end of a chain of keys.
const END: u32 = u32::MAX;

/// A linked list of the keys that have the same first owner.
#[derive(Clone, Copy)]
struct Chain {
    owner: Peer,
    /// The index of the first key; `next` links to the rest.
    head: u32,
}

impl<R: Runtime> Cluster<R> {
    /// Reads many keys, as [`Cluster::read`] reads one. For a hit, the last call of `visit` with the key's index
    /// received the value. Each read updates the LRU order.
    pub fn read_many(
        &self,
        keys: &[Key<'_>],
        quorum: Option<Quorum>,
        wait: Wait,
        visit: &mut dyn FnMut(usize, Read, BorrowedValue<'_>),
    ) -> Vec<Answer> {
        if self.is_closed() {
            return vec![Answer::Closed; keys.len()];
        }
        self.tell_time_without_tick();
        let epoch = self.routes().epoch();
        let quorum = quorum.unwrap_or(self.config().reads());
        let mut answers = vec![Answer::Miss; keys.len()];
        // The keys that need more than the first owner's reply, with that reply.
        let mut unsettled = Vec::new();
        let (chains, next) = self.chains(keys, &mut unsettled);
        for chain in chains {
            let visited = self.runtime().read_batch(chain.owner, wait, &mut |node| {
                for at in links(chain.head, &next) {
                    match node.get(keys[at], true, &mut |read, value| visit(at, read, value)) {
                        Read {
                            known: Known::Live(version),
                            synced: true,
                        } if quorum == Quorum::One && !version.lifetime.expires() => {
                            answers[at] = Answer::Hit(version.timestamp);
                        }
                        read => unsettled.push((at, Some((chain.owner.node, read)))),
                    }
                }
            });
            match visited {
                Ok(()) => {}
                Err(Unread::Busy) => links(chain.head, &next).for_each(|at| answers[at] = Answer::Busy),
                Err(Unread::Down) => unsettled.extend(links(chain.head, &next).map(|at| (at, None))),
            }
        }
        for (key, _) in keys
            .iter()
            .zip(&answers)
            .filter(|(_, answer)| matches!(answer, Answer::Hit(_)))
        {
            self.sample_if_hit(*key);
        }
        for (at, first) in unsettled {
            let get = Get::new(keys[at].hash().partition(self.routes().partitions()), quorum, epoch);
            answers[at] = self.read_more(get, first, keys[at], true, wait, &mut |read, value| {
                visit(at, read, value)
            });
        }
        answers
    }

    /// Groups the keys by first owner, keeping their order. A key with no owner, or whose owner has just been replaced,
    /// goes to `unsettled`.
    fn chains(&self, keys: &[Key<'_>], unsettled: &mut Vec<(usize, Option<(NodeId, Read)>)>) -> (Vec<Chain>, Vec<u32>) {
        let routes = self.routes();
        let mut chains = Vec::<Chain>::new();
        let mut next = vec![END; keys.len()];
        let mut chain_of = [u8::MAX; NODES_MAX as usize];
        for (at, key) in keys.iter().enumerate().rev() {
            let Some(owner) = routes.owner(key.hash().partition(routes.partitions()), 0) else {
                unsettled.push((at, None));
                continue;
            };
            let chain = &mut chain_of[usize::from(owner.node)];
            if *chain == u8::MAX {
                *chain = chains.len() as u8;
                chains.push(Chain { owner, head: END });
            }
            match &mut chains[usize::from(*chain)] {
                chain if chain.owner == owner => next[at] = std::mem::replace(&mut chain.head, at as u32),
                _ => unsettled.push((at, None)),
            }
        }
        (chains, next)
    }
}

/// The indexes of a chain's keys.
fn links(head: u32, next: &[u32]) -> impl Iterator<Item = usize> + '_ {
    std::iter::successors((head != END).then_some(head), |&at| {
        Some(next[at as usize]).filter(|&at| at != END)
    })
    .map(|at| at as usize)
}
