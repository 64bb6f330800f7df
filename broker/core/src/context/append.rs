//! Appends validated messages, and the records that remove messages.
//!
//! Invariant: a record names the queue that it enters, because replay goes by its header.

use crate::config::FlushMode;
use crate::context::ShardContext;
use crate::discard::DiscardReason;
use crate::index::IndexEntry;
use crate::interface::{Now, Outbox};
use crate::log::RecordPlacement;
use crate::peer::{QueueId, TopicSettings};
use crate::queue::{ConsumerWaiter, Queue};
use crate::state::removals::MessageRemoval;
use ringmq_schema::produce::Flush;
use ringmq_schema::record::{self, RecordHeader, RecordKind};
use ringmq_schema::zerocopy::FromBytes;

impl ShardContext {
    /// Opens the staging ring once an ASYNC message or a pop waits for the device. A master that
    /// `awaits_slaves` gains nothing from it, but must replace the ring that it had without them.
    pub(crate) fn open_staging_ring_if_needed(&mut self, awaits_slaves: bool, out: &mut Outbox) {
        if (!awaits_slaves && self.deferred.gains_from_staging() || self.log.has_stale_ring())
            && self.log.may_open_ring(self.now)
            && !self.stopping
        {
            self.log.open_ring(out);
        }
    }

    /// Records that messages were purged or handled. Returns the end of the record.
    pub(crate) fn append_removals(&mut self, removals: &[MessageRemoval], out: &mut Outbox) -> u64 {
        let mut permit = self.metrics.discarded.permit(DiscardReason::Command);
        removals.iter().for_each(|removal| self.state.apply_removal(*removal, &mut permit));
        self.log.append_state(
            RecordKind::Removal,
            &MessageRemoval::write_all(removals),
            true,
            self.now,
            out,
        )
    }

    /// Appends a run of records to its queue. The caller has validated them, including payloads.
    /// Returns the position of the first record and the end of the last.
    pub(crate) fn append_messages(
        &mut self,
        slot: u32,
        run: &[u8],
        records: u32,
        durable: bool,
        out: &mut Outbox,
    ) -> (u64, u64) {
        let now = self.now;
        let queue = self.state.queues.at_mut(slot);
        let named = RecordHeader::ref_from_prefix(run)
            .map(|(header, _)| QueueId { topic: header.topic.get(), queue: header.queue.get() });
        assert_eq!(named.ok(), Some(queue.id), "a record names the queue that it enters");
        let touched = Some((slot, queue.next + u64::from(records)));
        let mut new_segment = None;
        let enter = offset_assigner(queue, &mut new_segment, now);
        let (position, end) = self.log.append(run, durable, touched, now, out, enter);
        self.finish_append(slot, new_segment, end, durable);
        (position, end)
    }

    /// Does the bookkeeping after records were appended with [`offset_assigner`].
    pub(crate) fn finish_append(
        &mut self,
        slot: u32,
        new_segment: Option<u32>,
        end: u64,
        durable: bool,
    ) {
        if let Some(segment) = new_segment {
            self.sealing.note_queue_in_segment(segment, slot);
        }
        if durable {
            self.unflushed_readers.require_flush_until(end);
        }
        self.notify_queue_waiters(slot, end, durable);
    }

    /// Updates the keys of a compacted topic after a held-back message was appended to its queue at
    /// this position.
    pub(crate) fn track_compacted_key(&mut self, position: u64, record: &[u8]) {
        if let Ok((_, Some(found))) = record::read_at(record, 0) {
            self.state.record_compacted_key(position, &found);
        }
    }

    /// Records of a queue were appended up to `end`. If a request waits for them, the log is synced
    /// up to there, and waiting pops are served at the end of the turn.
    fn notify_queue_waiters(&mut self, slot: u32, end: u64, durable: bool) {
        let waiting = &self.state.queues.at(slot).waiters;
        if waiting.is_empty() {
            return;
        }
        if !durable && !waiting.iter().all(|waiter| self.unflushed_readers.contains(waiter)) {
            self.log.request_sync(end);
        }
        let appended = &mut self.appended_pop_slots;
        if waiting.iter().any(|waiter| matches!(waiter, ConsumerWaiter::Pop(_)))
            && appended.last() != Some(&slot)
        {
            appended.push(slot);
        }
    }

    /// Returns the flush mode of a topic.
    pub(crate) fn flush_mode(&self, settings: &TopicSettings) -> FlushMode {
        match Flush(settings.flush) {
            Flush::Sync => FlushMode::Sync,
            Flush::Async => FlushMode::Async,
            _ => self.config.flush,
        }
    }
}

/// Returns a callback that assigns offsets to records and adds them to their queue. It sets
/// `new_segment` if they are the queue's first records in a segment.
pub(crate) fn offset_assigner<'a>(
    queue: &'a mut Queue,
    new_segment: &'a mut Option<u32>,
    now: Now,
) -> impl FnMut(&mut RecordHeader, u32, RecordPlacement) + use<'a> {
    move |header, segment, RecordPlacement { place_in_segment: place, log_order_row: row }| {
        header.offset = queue.next.into();
        header.store_ms = now.wall_ms.into();
        let bytes = header.prefix.length.get();
        let tag_hash = header.tag_hash.get();
        if queue.push(
            segment,
            IndexEntry {
                place_in_segment: place,
                log_order_row: row,
                bytes,
                tag_hash,
                max_store_ms: now.wall_ms,
            },
        ) {
            *new_segment = Some(segment);
        }
    }
}
