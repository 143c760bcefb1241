//! Divides the copies of a batch into parts. One large transfer would fill this process's memory, and delay the
//! servers' other clients.
//!
//! Invariant: a part is bounded by the sizes of its own values. Only a single value may exceed the bound.

use std::sync::atomic::Ordering;

use super::{BATCH_KEYS_MAX, Reconciliation};
use crate::backend::Backend;
use crate::fleet::Fleet;
use crate::fleet::batch::FanOut;
use crate::fleet::view::View;
use crate::protocol::monitoring::Monitoring;
use crate::protocol::request::{Request, Response};
use crate::protocol::transport::Transport;
use dcc_model::ids::NodeId;

const PART_BYTES_MAX: u64 = 4 << 20;

/// A part is at most a server's memory limit divided by this, because a full server evicts entries to buffer it.
const MEMORY_DIVISOR: u64 = 256;

impl<T: Transport> Fleet<T> {
    /// Asks for the size of each value that is to be copied, if there are several.
    pub(super) async fn read_sizes(&self, items: &mut [Reconciliation], view: &View) {
        let mut fan_out = FanOut::new(true);
        let copies = self.copies_among(items, view);
        if copies.clone().nth(1).is_none() {
            return;
        }
        for (index, holder) in copies {
            fan_out.add(
                holder,
                index,
                Request::Monitor(Monitoring::RecordBytes(items[index].key.clone())),
            );
        }

        for reply in self.execute(fan_out).await {
            if let Some(Response::Strings(words)) = reply.response {
                items[reply.index].bytes = String::from_utf8_lossy(&words.concat()).parse().ok();
            }
        }
    }

    /// How many of these items the next part takes. Parts start small and double, because a link may be slow.
    pub(super) fn next_part(&self, items: &[Reconciliation], view: &View) -> usize {
        let limits = view.up().filter_map(|id| Some(view.memory(id)?.bytes_max));
        let shares = limits.filter(|&limit| limit > 0).map(|limit| limit / MEMORY_DIVISOR);
        let bytes_max = shares.fold(PART_BYTES_MAX, u64::min);
        let count_max = self.values_per_copy.load(Ordering::Relaxed);

        let mut bytes = 0_u64;
        for (count, (index, _)) in self.copies_among(items, view).enumerate() {
            bytes = bytes.saturating_add(items[index].bytes.unwrap_or(bytes_max));
            if count == 0 {
                self.values_per_copy
                    .store(BATCH_KEYS_MAX.min(2 * count_max), Ordering::Relaxed);
            } else if count == count_max || bytes > bytes_max {
                return index;
            }
        }
        items.len()
    }

    /// The index and the source of each item whose value is to be copied.
    fn copies_among(&self, items: &[Reconciliation], view: &View) -> impl Iterator<Item = (usize, NodeId)> + Clone {
        let now_ms = self.now_ms();
        items
            .iter()
            .enumerate()
            .filter_map(move |(index, item)| Some((index, item.source(view, now_ms)?)))
    }
}
