//! Bulk reads: each node is locked once for all keys whose first owner it is, instead of once per key.
//! ```text
//!   keys  ->  keys of node 0 | keys of node 1 | ..   one visit each: nearly all are answered
//!                  the rest  ->  get.rs, one by one    a miss, an unsynced replica, a quorum above one
//! ```
//! Invariant: results, counters and LRU updates are the same as for that many single reads.

use super::Cluster;
use super::get::Get;
use crate::cluster::get::ReadResult;
use crate::protocol::Peer;
use crate::runtime::{ReadError, Runtime, Wait};
use dcc_core::model::config::Quorum;
use dcc_core::model::ids::{NODES_MAX, NodeId};
use dcc_core::model::key::Key;
use dcc_core::model::known::{Known, Read};
use dcc_core::telemetry::counters::Usage;
use dcc_core::values::borrowed::BorrowedValue;

/// The end of a chain of keys.
const END: u32 = u32::MAX;

/// A linked list of the keys that have the same first owner.
#[derive(Clone, Copy)]
struct Chain {
    owner: Peer,
    /// The index of the first key; `next` links to the rest.
    head: u32,
}

/// A key that needs more than its first owner's reply.
struct Unresolved {
    index: usize,
    /// That owner and its reply, if it gave one.
    first: Option<(NodeId, Read)>,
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
    ) -> Vec<ReadResult> {
        if self.is_closed() {
            return vec![ReadResult::Closed; keys.len()];
        }

        if self.routes().is_mirrored() {
            return self.read_in_order(keys, quorum, wait, visit);
        }

        self.update_time_if_no_ticker();
        let sequence = self.routes().epoch();
        let quorum = quorum.unwrap_or(self.config().reads());
        let mut answers = vec![ReadResult::Miss; keys.len()];

        let mut unresolved = Vec::new();
        let (chains, next) = self.group_by_owner(keys, &mut unresolved);

        for chain in chains {
            let visited = self.runtime().read_batch(chain.owner, wait, &mut |node| {
                for index in links(chain.head, &next) {
                    match node.get(keys[index], true, &mut |read, value| visit(index, read, value)) {
                        Read {
                            known: Known::Live(version),
                            synced: true,
                        } if quorum == Quorum::One && !version.lifetime.expires() => {
                            answers[index] = ReadResult::Hit(version.timestamp);
                        }
                        read => unresolved.push(Unresolved {
                            index,
                            first: Some((chain.owner.node, read)),
                        }),
                    }
                }
            });
            match visited {
                Ok(()) => {}
                Err(ReadError::Busy) => links(chain.head, &next).for_each(|index| answers[index] = ReadResult::Busy),
                Err(ReadError::Down) => {
                    unresolved.extend(links(chain.head, &next).map(|index| Unresolved { index, first: None }))
                }
            }
        }

        for (&key, answer) in keys.iter().zip(&answers) {
            if matches!(answer, ReadResult::Hit(_)) {
                self.sample_if_hit(key);
            }
        }

        for Unresolved { index, first } in unresolved {
            let key = keys[index];
            let get = Get::new(key.hash().partition(self.routes().partitions()), quorum, sequence);
            answers[index] = self.finish_read(get, first, key, Usage::Counted, wait, &mut |read, value| {
                visit(index, read, value)
            });
        }
        answers
    }

    /// Reads keys one by one, because nodes that share one LRU order would record the order of their groups. The keys
    /// after a busy node count as busy too.
    fn read_in_order(
        &self,
        keys: &[Key<'_>],
        quorum: Option<Quorum>,
        wait: Wait,
        visit: &mut dyn FnMut(usize, Read, BorrowedValue<'_>),
    ) -> Vec<ReadResult> {
        let mut answers = vec![ReadResult::Busy; keys.len()];
        let now_ms = || self.runtime().now_ms();

        for (index, (&key, answer)) in keys.iter().zip(&mut answers).enumerate() {
            let visit_key = |read, value: BorrowedValue<'_>| visit(index, read, value);
            *answer = self.read_as_of(key, true, quorum, wait, now_ms, visit_key);
            if *answer == ReadResult::Busy {
                break;
            }
        }
        answers
    }

    /// Groups the keys by first owner, keeping their order. A key with no owner, or whose owner has just been replaced,
    /// goes to `unresolved`.
    fn group_by_owner(&self, keys: &[Key<'_>], unresolved: &mut Vec<Unresolved>) -> (Vec<Chain>, Vec<u32>) {
        let routes = self.routes();
        let mut chains = Vec::<Chain>::new();
        let mut next = vec![END; keys.len()];
        let mut chain_of = [u8::MAX; NODES_MAX as usize];

        for (index, key) in keys.iter().enumerate().rev() {
            let Some(owner) = routes.owner(key.hash().partition(routes.partitions()), 0) else {
                unresolved.push(Unresolved { index, first: None });
                continue;
            };

            let chain = &mut chain_of[usize::from(owner.node)];
            if *chain == u8::MAX {
                *chain = chains.len() as u8;
                chains.push(Chain { owner, head: END });
            }
            match &mut chains[usize::from(*chain)] {
                chain if chain.owner == owner => next[index] = std::mem::replace(&mut chain.head, index as u32),
                _ => unresolved.push(Unresolved { index, first: None }),
            }
        }
        (chains, next)
    }
}

/// The indexes of a chain's keys.
fn links(head: u32, next: &[u32]) -> impl Iterator<Item = usize> + '_ {
    let follow = |link: u32| (link != END).then_some(link as usize);
    std::iter::successors(follow(head), move |&index| follow(next[index]))
}
