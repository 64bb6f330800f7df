//! The order of a connection's sends to each queue.
//!
//! Sends are prepared concurrently, and some wait for a route or for a thread. The producer keeps the
//! order in which it accepts them.
//!
//! Invariant: a send is offered to the producer only when all earlier ones for its queue were accepted
//! or have failed.

use ringmq_schema::placement::fnv1a;
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Poll, Waker};

/// A hash of the topic, and the number of the queue. A collision only orders more sends.
pub(super) type QueueKey = (u64, i32);

pub(super) fn key_of(topic: &str, queue: i32) -> QueueKey {
    (fnv1a(topic.as_bytes()), queue)
}

/// The outstanding tickets, by queue and sequence number.
type OutstandingTickets = BTreeMap<(QueueKey, u64), Option<Waker>>;

/// The sends on the general path that the producer has not accepted yet.
#[derive(Default)]
pub(super) struct PerQueueSendOrder {
    tickets: Arc<Mutex<OutstandingTickets>>,
    issued: u64,
}

/// The position of a send among those for its queue. Dropping it lets later sends pass.
pub(crate) struct SendTicket {
    tickets: Arc<Mutex<OutstandingTickets>>,
    queue: QueueKey,
    sequence: u64,
}

fn lock(tickets: &Mutex<OutstandingTickets>) -> MutexGuard<'_, OutstandingTickets> {
    tickets.lock().expect("nothing panics with it locked")
}

impl PerQueueSendOrder {
    pub(super) fn next_ticket(&mut self, queue: QueueKey) -> SendTicket {
        self.issued += 1;
        lock(&self.tickets).insert((queue, self.issued), None);
        SendTicket { tickets: Arc::clone(&self.tickets), queue, sequence: self.issued }
    }

    /// Whether a new send for a queue would overtake none.
    pub(super) fn has_no_earlier_sends(&self, queue: impl FnOnce() -> QueueKey) -> bool {
        let tickets = lock(&self.tickets);
        tickets.is_empty() || !has_earlier(&tickets, queue(), u64::MAX)
    }
}

fn has_earlier(tickets: &OutstandingTickets, queue: QueueKey, sequence: u64) -> bool {
    tickets.range((queue, 0)..(queue, sequence)).next().is_some()
}

impl SendTicket {
    /// Waits until all earlier tickets for the same queue are released.
    pub(super) async fn wait(&self) {
        poll_fn(|context| {
            let mut tickets = lock(&self.tickets);
            let is_behind = has_earlier(&tickets, self.queue, self.sequence);
            match tickets.get_mut(&(self.queue, self.sequence)) {
                Some(waker) if is_behind => {
                    *waker = Some(context.waker().clone());
                    Poll::Pending
                }
                _ => Poll::Ready(()),
            }
        })
        .await;
    }

    /// Lets later sends pass.
    pub(super) fn release(&self) {
        let mut tickets = lock(&self.tickets);
        tickets.remove(&(self.queue, self.sequence));
        let first = tickets.range_mut((self.queue, 0)..(self.queue, u64::MAX)).next();
        let waker = first.and_then(|(_, waker)| waker.take());
        drop(tickets);
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

impl Drop for SendTicket {
    fn drop(&mut self) {
        self.release();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt as _;

    #[test]
    fn a_send_that_fails_early_lets_none_overtake_those_before_it() {
        let mut order = PerQueueSendOrder::default();
        let [first, failing, last, elsewhere] = [0, 0, 0, 1].map(|id| order.next_ticket((7, id)));
        let is_due = |ticket: &SendTicket| ticket.wait().now_or_never().is_some();
        drop(failing);
        assert!(is_due(&first) && is_due(&elsewhere) && !is_due(&last));
        first.release();
        assert!(is_due(&last) && !order.has_no_earlier_sends(|| (7, 0)));
        drop(last);
        assert!(order.has_no_earlier_sends(|| (7, 0)) && !order.has_no_earlier_sends(|| (7, 1)));
    }
}
