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

/// The unfinished turns, by queue and sequence number.
type Turns = BTreeMap<(QueueKey, u64), Option<Waker>>;

/// The sends on the general path that the producer has not accepted yet.
#[derive(Default)]
pub(super) struct SendOrder {
    turns: Arc<Mutex<Turns>>,
    issued: u64,
}

/// The position of a send among those for its queue. Dropping it ends it.
pub(crate) struct SendTurn {
    turns: Arc<Mutex<Turns>>,
    queue: QueueKey,
    sequence: u64,
}

fn lock(turns: &Mutex<Turns>) -> MutexGuard<'_, Turns> {
    turns.lock().expect("nothing panics with it locked")
}

impl SendOrder {
    pub(super) fn next(&mut self, queue: QueueKey) -> SendTurn {
        self.issued += 1;
        lock(&self.turns).insert((queue, self.issued), None);
        SendTurn { turns: Arc::clone(&self.turns), queue, sequence: self.issued }
    }

    /// Whether a new send for a queue would overtake none.
    pub(super) fn is_clear(&self, queue: impl FnOnce() -> QueueKey) -> bool {
        let turns = lock(&self.turns);
        turns.is_empty() || !has_earlier(&turns, queue(), u64::MAX)
    }
}

fn has_earlier(turns: &Turns, queue: QueueKey, sequence: u64) -> bool {
    turns.range((queue, 0)..(queue, sequence)).next().is_some()
}

impl SendTurn {
    /// Waits until all earlier turns of its queue have ended.
    pub(super) async fn wait(&self) {
        poll_fn(|context| {
            let mut turns = lock(&self.turns);
            let is_behind = has_earlier(&turns, self.queue, self.sequence);
            match turns.get_mut(&(self.queue, self.sequence)) {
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
    pub(super) fn end(&self) {
        let mut turns = lock(&self.turns);
        turns.remove(&(self.queue, self.sequence));
        let first = turns.range_mut((self.queue, 0)..(self.queue, u64::MAX)).next();
        let waker = first.and_then(|(_, waker)| waker.take());
        drop(turns);
        if let Some(waker) = waker {
            waker.wake();
        }
    }
}

impl Drop for SendTurn {
    fn drop(&mut self) {
        self.end();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt as _;

    #[test]
    fn a_send_that_fails_early_lets_none_overtake_those_before_it() {
        let mut order = SendOrder::default();
        let [first, failing, last, elsewhere] = [0, 0, 0, 1].map(|id| order.next((7, id)));
        let is_due = |turn: &SendTurn| turn.wait().now_or_never().is_some();
        drop(failing);
        assert!(is_due(&first) && is_due(&elsewhere) && !is_due(&last));
        first.end();
        assert!(is_due(&last) && !order.is_clear(|| (7, 0)));
        drop(last);
        assert!(order.is_clear(|| (7, 0)) && !order.is_clear(|| (7, 1)));
    }
}
