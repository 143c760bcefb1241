//! Starts the deferral of compression, and resumes it when every node has room again. `node/storage/compression.rs` ends it.

use std::sync::Arc;

use super::Cluster;
use super::view::{Member, View};
use crate::runtime::Runtime;
use dcc_core::values::ValueCodec;
use dcc_node::protocol::Peer;

/// A value above this part of the size limit is compressed at once, because it may fit only then.
const DEFERRED_DIVISOR: u64 = 8;

impl<R: Runtime> Cluster<R> {
    /// Lets a codec store values uncompressed while there is plenty of room. It must use LZ4, without a signature.
    pub fn defer_compression(&self, codec: &Arc<ValueCodec>) {
        self.deferring_codec.get_or_init(|| Arc::clone(codec));
        let view = self.view();
        view.members().for_each(|member| self.share_codec(member.peer));
        self.update_deferral(&view);
    }

    /// Estimates how many bytes the nodes would free if they needed the room.
    pub(super) fn deferred_gain(&self) -> u64 {
        let gain = |member: Member| self.with_node(member.peer, |node| node.deferred_gain()).ok();
        self.view().members().filter_map(gain).sum::<usize>() as u64
    }

    pub(super) fn share_codec(&self, node: Peer) {
        if let Some(codec) = self.deferring_codec.get() {
            // A node that has crashed gets it when it recovers.
            let _ = self.with_node(node, |node| node.set_codec(codec));
        }
    }

    pub(super) fn update_deferral(&self, view: &View) {
        let has_room = |member: Member| self.with_node(member.peer, |node| node.is_half_empty()) == Ok(true);
        if let Some(codec) = self.deferring_codec.get()
            && (codec.is_deferring() || view.members().all(has_room))
        {
            codec.defer_below((view.entry_bytes_max() / DEFERRED_DIVISOR) as usize);
        }
    }
}
