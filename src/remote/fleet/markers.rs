//! Looks for the markers of keys in the round trip that writes those keys. A marker has other owners than its key, and needs a
//! tombstone and hints like any entry. So the client removes it afterwards, and a key without dependents costs no second trip.

use super::Fleet;
use super::batch::{FanOut, ReplicaReply};
use super::view::View;
use crate::backend::{Backend, Unsettled, WriteOptions, writes};
use crate::protocol::member::State;
use crate::protocol::record::Header;
use crate::protocol::request::{Request, Response};
use crate::protocol::transport::Transport;
use dcc_core::model::key::Key;
use dcc_core::model::write::Write;

/// The search for one write's marker.
struct Sought {
    write: usize,
    marker: Vec<u8>,
    is_remove: bool,
    is_found: bool,
    /// How many of the marker's owners have not answered.
    silent: usize,
}

/// The search for the markers of a batch of writes.
#[derive(Default)]
pub(super) struct MarkerSearch(Vec<Sought>);

impl MarkerSearch {
    pub(super) fn on_reply(&mut self, index: usize, reply: &ReplicaReply) {
        if let Some(Response::Head(held)) = reply.response {
            self.0[index].silent -= 1;
            self.0[index].is_found |= held.is_some_and(|held| !held.is_remove());
        }
    }

    /// What is left to do. `replaced` gives the header that a write has replaced, or `None` if no owner accepted the write.
    pub(super) fn unsettled(self, replaced: impl Fn(usize) -> Option<Option<Header>>) -> Unsettled {
        let mut unsettled = Unsettled::default();
        for Sought {
            write,
            marker,
            is_remove,
            is_found,
            silent,
        } in self.0
        {
            let Some(before) = replaced(write) else { continue };
            let was_result = before.is_some_and(|before| before.version.lifetime.is_of_result());
            // A silent owner may have the only replica. Assuming so for every put would double the hints of an outage.
            if is_found || silent > 0 && (is_remove || was_result) {
                unsettled.markers.push(marker);
            } else if was_result {
                unsettled.results.push(write);
            }
        }
        unsettled
    }
}

impl<T: Transport> Fleet<T> {
    /// Queues the requests of a search. Their indexes follow those of the writes.
    pub(super) fn search_markers(
        &self,
        writes: &[Write<'_>],
        options: &WriteOptions,
        view: &View,
        fan_out: &mut FanOut<'_>,
    ) -> MarkerSearch {
        let mut all = Vec::new();
        for (index, write) in writes
            .iter()
            .enumerate()
            .filter(|(_, write)| writes::invalidates(write, options))
        {
            let marker = self.key_marker(write.key);
            let hash = Key::stored(&marker).hash();
            for server in view.owners(hash).filter(|&server| view.state(server) > State::Down) {
                fan_out.add(server, writes.len() + all.len(), Request::Head(marker.clone().into()));
            }
            let is_remove = write.value.is_none();
            let silent = view.owners(hash).count();
            all.push(Sought {
                write: index,
                marker,
                is_remove,
                is_found: false,
                silent,
            });
        }
        MarkerSearch(all)
    }
}
