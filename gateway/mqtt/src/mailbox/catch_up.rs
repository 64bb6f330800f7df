//! The mailbox of a client that is behind the shared reader, and catches up from the log.

use super::{ClientMailbox, EnqueueOutcome, ReadPosition, ResumedQueue};
use crate::messages::MqttDelivery;
use ringmq::Queue;
use ringmq_gateway_base::time::now_ms;
use std::ops::{Bound, Range};
use std::sync::Arc;
use std::time::Duration;

impl ClientMailbox {
    /// The next queue and offset at which the client must catch up from the log, once half of the
    /// mailbox is free.
    pub(crate) fn next_catch_up_position(&self) -> Option<(Queue, u64)> {
        let mut inner = self.lock();
        if inner.send_queue.len() > self.limits.messages / 2
            || inner.queued_bytes > self.limits.bytes / 2
        {
            return None;
        }
        let behind = |(queue, at): (&Queue, &ReadPosition)| match at {
            ReadPosition::BehindSharedReader(offset)
                if !inner.paused_brokers.contains(&queue.broker) =>
            {
                Some((queue.clone(), *offset))
            }
            _ => None,
        };
        // Round robin: a long backlog holds up no other queue.
        let after = inner.last_read_queue.as_ref().map_or(Bound::Unbounded, Bound::Excluded);
        let later = inner.positions.range((after, Bound::Unbounded)).find_map(behind);
        let next = later.or_else(|| inner.positions.iter().find_map(behind))?;
        inner.last_read_queue = Some(next.0.clone());
        Some(next)
    }

    /// Leaves the queues of one broker out of [`ClientMailbox::next_catch_up_position`] for a time.
    pub(crate) fn pause_catch_up_from_broker(self: &Arc<Self>, broker: &Arc<str>, time: Duration) {
        self.lock().paused_brokers.insert(Arc::clone(broker));
        let mailbox = Arc::downgrade(self);
        let broker = Arc::clone(broker);
        tokio::spawn(async move {
            tokio::time::sleep(time).await;
            let Some(mailbox) = mailbox.upgrade() else { return };
            mailbox.lock().paused_brokers.remove(&broker);
            mailbox.wakeup.notify_one();
        });
    }

    /// The filters with which a resumed session looks up what it has missed in a queue. `None`: it
    /// is not resuming there.
    pub(crate) fn filters_if_resuming(&self, queue: &Queue) -> Option<Vec<String>> {
        let is_resuming = self.lock().resumed.get(queue).is_some_and(|it| !it.is_lagging);
        is_resuming.then(|| self.filters())
    }

    /// Stops expecting acknowledgements for offsets that no subscription matches, or that the log
    /// no longer has.
    pub(crate) fn forget_unacked_offsets(&self, queue: &Queue, offsets: Range<u64>) {
        if let Some(owed) = self.lock().unacked.get_mut(queue) {
            owed.retain(|offset, _| !offsets.contains(offset));
        }
    }

    /// Forgets the client's position in a queue that no longer exists, or that it no longer reads.
    pub(crate) fn remove_queue(&self, queue: &Queue) {
        let mut inner = self.lock();
        inner.positions.remove(queue);
        inner.unacked.remove(queue);
        inner.resumed.remove(queue);
    }

    /// The topic id that the session's offsets in a queue refer to, if it may differ from that of
    /// the shared reader.
    pub(crate) fn topic_id(&self, queue: &Queue) -> Option<u32> {
        self.lock().topic_ids.get(queue).copied()
    }

    /// Restarts the session at offset 0 of a queue whose topic was recreated. `reader_offset`: the next
    /// offset of the shared reader, which must not read meanwhile.
    pub(crate) fn restart_recreated_queue(&self, queue: &Queue, topic_id: u32, reader_offset: u64) {
        let mut inner = self.lock();
        if inner.topic_ids.insert(queue.clone(), topic_id) == Some(topic_id) {
            return;
        }
        inner.unacked.remove(queue);
        inner
            .subscriptions
            .iter_mut()
            .for_each(|subscription| subscription.start.clear_offset(queue));
        if let Some(resumed) = inner.resumed.get_mut(queue) {
            *resumed = ResumedQueue {
                resume_offset: 0,
                offline_end_offset: reader_offset,
                is_lagging: false,
            };
        }
        if let Some(at) = inner.positions.get_mut(queue) {
            *at = ReadPosition::BehindSharedReader(0);
        }
        inner.needs_session_save |= inner.is_persistent;
        self.wakeup.notify_one();
    }

    /// Takes messages that were read from the log. `next`: the offset after them. `reader_offset`: the next offset
    /// of the shared reader, which must not read meanwhile. Returns how many were dropped for the client's lag.
    pub(crate) fn enqueue_backlog(
        &self,
        queue: &Queue,
        read: impl IntoIterator<Item = Arc<MqttDelivery>>,
        next: u64,
        reader_offset: u64,
    ) -> u64 {
        let mut inner = self.lock();
        // The client may have ended its subscriptions.
        if !matches!(inner.positions.get(queue), Some(ReadPosition::BehindSharedReader(_))) {
            return 0;
        }
        let limit_ms = now_ms().saturating_sub(self.limits.qos0_lag_max_ms);
        // A burst of old messages, as after an outage, does not make a client slow.
        let is_slow = *inner.lagging_since_ms.get_or_insert_with(now_ms) <= limit_ms;
        let stale_ms = if is_slow { limit_ms } else { 0 };
        let mut dropped = 0;
        let full = read.into_iter().find(|delivery| {
            let offered = inner.enqueue(delivery, &self.client_id, self.limits, stale_ms);
            dropped += u64::from(offered == EnqueueOutcome::StaleQos0);
            offered == EnqueueOutcome::Full
        });
        let next =
            full.as_ref().map_or_else(|| inner.next_needed_offset(queue, next), |one| one.offset);
        if full.is_some() || next < reader_offset {
            inner.positions.insert(queue.clone(), ReadPosition::BehindSharedReader(next));
        } else if next > reader_offset {
            inner.positions.insert(queue.clone(), ReadPosition::AheadOfSharedReader(next));
        } else {
            inner.positions.remove(queue);
        }
        self.wakeup.notify_one();
        dropped
    }
}
