//! All queues of a shard that have or had messages, by slot.

use crate::discard::DiscardPermit;
use crate::hash_map::IntMap;
use crate::index::DirectoryRowSummary;
use crate::peer::QueueId;
use crate::queue::{ConsumerWaiter, IndexedOffsetRange, Queue};
use ringmq_schema::consume::OffsetRange;
use ringmq_schema::jumps::OffsetJumps;
use std::collections::BTreeSet;

/// The queues of a shard, by id and by slot, a dense index that is never reused.
#[derive(Debug, Default)]
pub(crate) struct QueueTable {
    slots: Vec<Queue>,
    by_id: IntMap<u64, u32>,
    by_topic: IntMap<u32, Vec<u32>>,
    /// By slot: the end of each queue when the shard was opened.
    end_offsets_at_open: Vec<u64>,
    /// Queues that lost messages: a consumer or a group was beyond their end at open.
    truncated: BTreeSet<QueueId>,
}

fn key(id: QueueId) -> u64 {
    (u64::from(id.topic) << 32) | u64::from(id.queue)
}

impl QueueTable {
    pub(crate) fn slot(&self, id: QueueId) -> Option<u32> {
        self.by_id.get(&key(id)).copied()
    }

    /// Like [`QueueTable::slot`], but quick if the queue has the slot after `previous_slot`, as most do in a
    /// request that names many. It may return the slot of a deleted topic, which is empty.
    pub(crate) fn slot_with_hint(&self, previous_slot: u32, id: QueueId) -> Option<u32> {
        let next = previous_slot.wrapping_add(1);
        match self.slots.get(next as usize) {
            Some(queue) if queue.id == id => Some(next),
            _ => self.slot(id),
        }
    }

    /// Returns the queue's slot, and makes one if there is none.
    pub(crate) fn slot_or_new(&mut self, id: QueueId) -> u32 {
        if let Some(slot) = self.slot(id) {
            return slot;
        }
        let slot = self.slots.len() as u32;
        self.slots.push(Queue::new(id));
        self.by_id.insert(key(id), slot);
        self.by_topic.entry(id.topic).or_default().push(slot);
        slot
    }

    pub(crate) fn at(&self, slot: u32) -> &Queue {
        &self.slots[slot as usize]
    }

    pub(crate) fn at_mut(&mut self, slot: u32) -> &mut Queue {
        &mut self.slots[slot as usize]
    }

    pub(crate) fn get(&self, id: QueueId) -> Option<&Queue> {
        self.slot(id).map(|slot| self.at(slot))
    }

    /// The offsets that a queue has jumped over.
    pub(crate) fn jumps(&self, id: QueueId) -> &OffsetJumps {
        self.get(id).map_or(OffsetJumps::NONE, Queue::jumps)
    }

    /// The jumps of these queues, for a response.
    pub(crate) fn jump_ranges(&self, ids: impl Iterator<Item = QueueId>) -> Vec<OffsetRange> {
        let of_queue = |id: QueueId| {
            self.jumps(id)
                .iter()
                .map(move |it| OffsetRange::new(id.topic, id.queue, it.start, it.end))
        };
        ids.flat_map(of_queue).collect()
    }

    /// Number of queues.
    pub(crate) fn len(&self) -> usize {
        self.by_id.len()
    }

    /// Number of slots, including those of deleted topics.
    pub(crate) fn slot_count(&self) -> u32 {
        self.slots.len() as u32
    }

    /// Whether the slot's queue exists, and its topic was not deleted.
    pub(crate) fn is_live(&self, slot: u32) -> bool {
        self.slot(self.at(slot).id) == Some(slot)
    }

    /// The index of a segment is on disk: these stretches, all of one queue, replace its entries.
    pub(crate) fn switch_to_disk_index(&mut self, segment: u32, stretches: &[DirectoryRowSummary]) {
        let Some(first) = stretches.first() else { return };
        let queue = self.at_mut(first.slot);
        // The topic was deleted meanwhile.
        if queue.memory_chunks.is_empty() {
            return;
        }
        let stretches = stretches.iter().map(|row| IndexedOffsetRange::from_row(segment, row));
        queue.switch_to_disk_index(segment, stretches);
    }

    /// Makes all records visible after recovery, which made them durable.
    pub(crate) fn make_all_visible(&mut self) {
        for queue in &mut self.slots {
            queue.visible_end = queue.next;
        }
        self.end_offsets_at_open = self.slots.iter().map(|queue| queue.next).collect();
    }

    /// The end of a queue when the shard was opened.
    pub(crate) fn end_at_open(&self, id: QueueId) -> u64 {
        let ended = self.slot(id).and_then(|slot| self.end_offsets_at_open.get(slot as usize));
        ended.copied().unwrap_or(0)
    }

    /// Records that a consumer or a group had messages of this queue after its end when the shard
    /// was opened. Returns whether this was not known yet.
    pub(crate) fn mark_truncated(&mut self, id: QueueId) -> bool {
        self.truncated.insert(id)
    }

    /// Topics that have queues here.
    pub(crate) fn topics(&self) -> impl Iterator<Item = u32> {
        self.by_topic.keys().copied()
    }

    /// Slots of a topic's queues.
    pub(crate) fn slots_of(&self, topic: u32) -> &[u32] {
        self.by_topic.get(&topic).map_or(&[], Vec::as_slice)
    }

    /// Forgets the queues of a deleted topic, and returns their waiters. The slots stay, empty,
    /// because units in flight and fetches refer to them.
    pub(crate) fn forget_topic(
        &mut self,
        topic: u32,
        permit: &mut DiscardPermit<'_>,
    ) -> Vec<ConsumerWaiter> {
        let mut waiting = Vec::new();
        for slot in self.by_topic.remove(&topic).unwrap_or_default() {
            let queue = self.at_mut(slot);
            let id = queue.id;
            waiting.append(&mut queue.waiters);
            permit.count_discarded(queue.messages_between(queue.min_offset, queue.next));
            *queue = Queue::new(id);
            self.by_id.remove(&key(id));
        }
        waiting
    }
}
