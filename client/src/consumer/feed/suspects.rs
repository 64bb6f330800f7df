//! The buffer's part in finding a message that ends its process; see `consumer::suspects`.

use super::FetchBuffer;
use crate::consumer::queue_buffer::{DeliveryTicket, QueueBuffer};
use std::sync::atomic::Ordering;
use std::time::Instant;

impl FetchBuffer {
    /// Whether attempts are committed before their calls.
    pub(in crate::consumer) fn has_suspects(&self) -> bool {
        self.has_suspects.load(Ordering::Relaxed)
    }

    pub(in crate::consumer) fn end_suspicion(&self) {
        self.has_suspects.store(false, Ordering::Relaxed);
    }

    pub(in crate::consumer) fn end_suspicion_if_passed(&self) {
        let state = self.lock();
        if !state.assigned_queues.values().any(QueueBuffer::has_suspects) {
            self.end_suspicion();
        }
    }

    /// Whether a record that was taken a while ago may still go to the listener.
    pub(in crate::consumer) fn may_begin_call(
        &self,
        ticket: &DeliveryTicket,
        now: Instant,
    ) -> bool {
        // promise: one-owner
        self.lock().assigned_queues.get(&ticket.assignment_id).is_some_and(|held| {
            held.will_deliver(ticket.offset)
                && held.assignment.lease.is_none_or(|lease| lease.is_valid(now))
        })
    }

    /// Sets the attempts that the next commit has for a record.
    pub(in crate::consumer) fn count_ahead(&self, ticket: &DeliveryTicket, attempts: u32) {
        if let Some(held) = self.lock().assigned_queues.get_mut(&ticket.assignment_id) {
            held.attempts_ahead.insert(ticket.offset, u16::try_from(attempts).unwrap_or(u16::MAX));
        }
    }
}
