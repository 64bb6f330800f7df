//! Results of sends.
//!
//! The messages of a batch share one outcome. The response resolves all their deliveries, without a
//! channel for each message.

use crate::error::{Error, ErrorKind, Result};
use crate::failures::SendFailures;
use crate::telemetry::SendSpan;
use crate::types::{MessageId, Queue, SendReceipt, SendStatus};
use ringmq_schema::record::NO_OFFSET;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::task::{Context, Poll, Waker};

/// A broker's acknowledgement of a batch: where it is stored.
#[derive(Debug, Clone)]
pub(super) struct BatchAck {
    pub(super) queue: Arc<Queue>,
    pub(super) base_offset: u64,
    /// Log position of the first record.
    pub(super) position: u64,
    /// The shard that has it, if the route still says so.
    pub(super) shard: Option<u16>,
    /// How far the clock for the batch's delivery times is ahead of ours, in ms.
    pub(super) broker_clock_ahead_ms: i64,
    pub(super) status: SendStatus,
}

impl BatchAck {
    /// The error for a batch that is stored but under-replicated or not flushed.
    pub(super) fn durability_error(&self) -> Error {
        let text = format!(
            "the message is stored, but is under-replicated or not flushed: {:?}",
            self.status
        );
        Error::new(ErrorKind::StoredWeaker, "send", text).on(self.queue.to_string())
    }
}

/// The result of a batch, once it is known.
#[derive(Default)]
pub(super) struct BatchOutcome {
    /// Whether `state` has the result.
    is_resolved: AtomicBool,
    state: Mutex<BatchOutcomeState>,
    /// Where its enqueued messages are counted, if they fail.
    pub(super) failures: OnceLock<Arc<SendFailures>>,
}

#[derive(Default)]
struct BatchOutcomeState {
    result: Option<Result<BatchAck>>,
    /// Waker of the first message, so that a lone one allocates nothing.
    first_waker: Option<Waker>,
    /// Wakers of the other messages, in batch order.
    wakers: Vec<Option<Waker>>,
    /// By index in the batch. Those beyond the end are held.
    deliveries: Vec<DeliveryState>,
}

/// What the application has done with the [`Delivery`] of an enqueued message of a message group.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum DeliveryState {
    Held,
    Dropped,
    ErrorSeen,
}

impl BatchOutcome {
    pub(super) fn delivery_state(&self, index: u32) -> DeliveryState {
        let state = self.state.lock().expect("nothing panics with it locked");
        state.deliveries.get(index as usize).copied().unwrap_or(DeliveryState::Held)
    }

    pub(super) fn set_delivery_state(&self, index: u32, new: DeliveryState) {
        let deliveries = &mut self.state.lock().expect("nothing panics with it locked").deliveries;
        let index = index as usize;
        if deliveries.len() <= index {
            deliveries.resize(index + 1, DeliveryState::Held);
        }
        deliveries[index] = new;
    }

    /// Sets the result of the batch, and wakes all tasks that wait for it.
    pub(super) fn resolve(&self, result: Result<BatchAck>) {
        let (first, others) = {
            let mut state = self.state.lock().expect("nothing panics with it locked");
            state.result = Some(result);
            self.is_resolved.store(true, Ordering::Release);
            (state.first_waker.take(), std::mem::take(&mut state.wakers))
        };
        first.into_iter().chain(others.into_iter().flatten()).for_each(Waker::wake);
    }

    #[inline]
    pub(super) fn is_resolved(&self) -> bool {
        self.is_resolved.load(Ordering::Acquire)
    }

    /// Passes the result of the batch to `read` if it is known. Otherwise registers the waker for
    /// the message at `index`.
    pub(super) fn poll<R>(
        &self,
        index: u32,
        context: &mut Context<'_>,
        read: impl FnOnce(&BatchAck) -> Result<R>,
    ) -> Poll<Result<R>> {
        let mut state = self.state.lock().expect("nothing panics with it locked");
        match &state.result {
            Some(Ok(stored)) => Poll::Ready(read(stored)),
            Some(Err(error)) => Poll::Ready(Err(error.clone())),
            None => {
                let index = index as usize;
                if state.wakers.len() < index {
                    state.wakers.resize(index, None);
                }
                let slot =
                    if index == 0 { &mut state.first_waker } else { &mut state.wakers[index - 1] };
                match slot {
                    Some(waker) => waker.clone_from(context.waker()),
                    empty => *empty = Some(context.waker().clone()),
                }
                Poll::Pending
            }
        }
    }
}

/// Future of the acknowledgement of an enqueued message.
#[must_use = "await it: only an acknowledged message is stored for sure"]
pub struct Delivery {
    pub(super) message_id: MessageId,
    pub(super) outcome: Arc<BatchOutcome>,
    /// Number of the message in its batch.
    pub(super) index: u32,
    /// Where its record starts in the batch.
    pub(super) byte_offset: u64,
    /// Delivery time in ms; 0: at once.
    pub(super) due_ms: i64,
    pub(super) accept_weaker: bool,
    /// [`SendFailures::delivery_error_count`] at its `enqueue`. `None` for other sends, and once it has
    /// returned its result.
    pub(super) error_count_at_enqueue: Option<u32>,
    /// Its failure stops its message group.
    pub(super) is_grouped: bool,
    /// Telemetry of the send, which ends with the future.
    pub(super) telemetry_span: SendSpan,
}

impl Delivery {
    /// Unique id of the message.
    pub fn message_id(&self) -> MessageId {
        self.message_id
    }

    /// Waits for all messages of one batch.
    pub(super) async fn await_batch(batch: Vec<Delivery>) -> Result<Vec<SendReceipt>> {
        let Some(first) = batch.first() else { return Ok(Vec::new()) };
        let receipts = |stored: &BatchAck| batch.iter().map(|sent| sent.receipt(stored)).collect();
        poll_fn(|context| first.outcome.poll(first.index, context, receipts)).await
    }

    /// The result, if it is known.
    pub(super) fn result(&self) -> Option<Result<SendReceipt>> {
        let state = self.outcome.state.lock().expect("nothing panics with it locked");
        let stored = state.result.as_ref()?.as_ref().map_err(Error::clone);
        Some(stored.and_then(|stored| self.receipt(stored)))
    }

    fn receipt(&self, stored: &BatchAck) -> Result<SendReceipt> {
        let is_deferred = stored.base_offset == NO_OFFSET;
        let position = stored.position + self.byte_offset;
        let receipt = SendReceipt {
            message_id: self.message_id,
            queue: Arc::clone(&stored.queue),
            offset: if is_deferred {
                NO_OFFSET
            } else {
                stored.base_offset + u64::from(self.index)
            },
            status: stored.status,
            due_ms_and_position: is_deferred
                .then_some((self.due_ms + stored.broker_clock_ahead_ms, position)),
            // The log has no message at position 0.
            shard_and_position: stored
                .shard
                .filter(|_| stored.position > 0)
                .map(|shard| (shard, position)),
        };
        if receipt.status == SendStatus::SendOk || self.accept_weaker {
            return Ok(receipt);
        }
        Err(stored.durability_error().with_receipt(receipt))
    }
}

impl Future for Delivery {
    type Output = Result<SendReceipt>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let polled = self.outcome.poll(self.index, context, |stored| self.receipt(stored));
        if let Poll::Ready(result) = &polled {
            self.telemetry_span.end(result);
            if self.error_count_at_enqueue.take().is_some()
                && result.is_err()
                && let Some(failures) = self.outcome.failures.get()
            {
                failures.count_error_returned();
                failures.subtract_reported(1);
                if self.is_grouped {
                    self.outcome.set_delivery_state(self.index, DeliveryState::ErrorSeen);
                }
            }
        }
        polled
    }
}

impl Drop for Delivery {
    #[inline]
    fn drop(&mut self) {
        if self.is_grouped
            && let Some(before) = self.error_count_at_enqueue
            && let Some(failures) = self.outcome.failures.get()
        {
            // An application that gives up its deliveries at the first error knows that they may have
            // failed, and can send them again.
            let has_seen_error = failures.delivery_error_count() != before;
            let state =
                if has_seen_error { DeliveryState::ErrorSeen } else { DeliveryState::Dropped };
            self.outcome.set_delivery_state(self.index, state);
        }
    }
}
