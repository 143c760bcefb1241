//! Deferred compression. While the nodes have plenty of room, the codec leaves values as they are, because compression
//! would only slow their writes and reads. A node that fills up ends that, and compresses those values itself.
//!
//! Each write pays for a part of a sweep over the slots, so none takes long.
//!
//! Invariant: a node evicts nothing for lack of bytes while it has a deferred value. A compressed value keeps its version,
//! so replicas may hold different forms of it.

use std::sync::Arc;

use super::Node;
use super::slot::SlotId;
use crate::protocol::item::Content;
use dcc_core::values::{ValueCodec, pack_deferred};
use dcc_model::value::Form;

/// A write sweeps up to this many times its own size. So a sweep has ended before the last quarter of a node is used.
const SWEEP_PACE: usize = 8;
/// The most values that are compressed for an estimate.
const SAMPLED_SLOTS: SlotId = 61;

impl Node {
    /// Sets the codec that defers the compression of values.
    pub fn set_codec(&mut self, codec: &Arc<ValueCodec>) {
        self.codec = Some(Arc::clone(codec));
    }

    /// Whether it has so much room that compression may be deferred again.
    pub const fn is_half_empty(&self) -> bool {
        self.memory.bytes_used() < self.bytes_max / 2
    }

    /// Estimates how many bytes the compression of its deferred values would free.
    pub fn deferred_gain(&self) -> usize {
        let slots = self.slots_to_compress.min(self.memory.len());
        let step = slots.div_ceil(SAMPLED_SLOTS).max(1) as usize;
        let sample = (0..slots).step_by(step).map(|slot_id| self.memory.content(slot_id));
        let gain = |value: &[u8]| Some(value.len() - pack_deferred(value)?.len());

        let deferred = sample.filter(|&content| is_deferred(content));
        step * deferred
            .filter_map(|content| gain(content.value_bytes()))
            .sum::<usize>()
    }

    const fn is_filling_up(&self) -> bool {
        self.fills_up_with(0)
    }

    const fn fills_up_with(&self, bytes: usize) -> bool {
        self.memory.bytes_used() + bytes > self.bytes_max - self.bytes_max / 4
    }

    /// Packs a deferred value from another node, if it might not fit as it is.
    pub(super) fn compress_received(&self, content: Content<'_>) -> Option<Vec<u8>> {
        let value = content.value_bytes();
        let is_due = is_deferred(content) && self.fills_up_with(value.len());
        self.codec.as_ref().filter(|_| is_due)?.compress_deferred(value)
    }

    /// Does the share of a slot that has just got this content.
    #[inline]
    pub(super) fn compress_after_write(&mut self, slot_id: SlotId, content: Content<'_>) {
        if is_deferred(content) && self.is_filling_up() {
            self.compress(slot_id);
        } else if is_deferred(content) {
            self.slots_to_compress = self.slots_to_compress.max(slot_id + 1);
        } else if self.slots_to_compress == 0 {
            return;
        }

        let mut bytes_left = SWEEP_PACE * self.memory.bytes_of(slot_id);
        while bytes_left > 0
            && self.is_filling_up()
            && let Some(bytes) = self.sweep_slot()
        {
            bytes_left = bytes_left.saturating_sub(bytes);
        }
    }

    /// Compresses the next slot's value if that is deferred. Returns the size that it had, or `None` after the last slot.
    #[inline]
    pub(super) fn sweep_slot(&mut self) -> Option<usize> {
        // From the end, because a slot only ever moves to a lower index.
        let slot_id = self.slots_to_compress.min(self.memory.len()).checked_sub(1)?;
        self.slots_to_compress = slot_id;

        let bytes = self.memory.bytes_of(slot_id);
        if is_deferred(self.memory.content(slot_id)) {
            self.compress(slot_id);
        }
        Some(bytes)
    }

    #[cold]
    fn compress(&mut self, slot_id: SlotId) {
        let value = self.memory.content(slot_id).value_bytes();
        let packed = self.codec.as_ref().and_then(|codec| codec.compress_deferred(value));

        let is_packed = packed.is_some_and(|packed| self.memory.set_value(slot_id, &packed));
        let form = if is_packed { Form::Packed } else { Form::Unframed };
        self.memory.slot_mut(slot_id).set_form(form);
    }
}

#[inline]
fn is_deferred(content: Content<'_>) -> bool {
    matches!(content, Content::Live(value) if value.form() == Form::Deferred)
}
