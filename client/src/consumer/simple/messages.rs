//! The messages of a simple consumer as a stream.
//!
//! Invariant: the stream holds no messages. Prefetched ones wait in the engine, which releases them
//! before their invisible time ends.

use super::{Received, SimpleConsumer};
use crate::error::{ErrorKind, Result};
use futures_util::stream::{FuturesUnordered, Stream, StreamExt};
use ringmq_schema::limits::POP_RECORDS_MAX;
use std::future::Future;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

/// Maximum number of concurrent requests under high throughput.
const CONCURRENCY_MAX: usize = 4;
/// A stream prefetches what the application takes in the invisible time divided by this.
const PREFETCH_DIVISOR: u32 = 20;
/// How long a request waits for messages.
const LONG_POLL_WAIT: Duration = Duration::from_secs(15);
/// Backoff when no broker responds.
const RETRY_BACKOFF: Duration = Duration::from_millis(200);

type ReceiveFuture = Pin<Box<dyn Future<Output = Result<Vec<Received>>> + Send>>;

/// Stream of messages. It ends when the consumer is closed. It waits for brokers that cannot be
/// reached.
#[must_use = "a stream does nothing unless it is polled"]
pub struct Messages {
    consumer: SimpleConsumer,
    demand: PrefetchEstimator,
    receiving: FuturesUnordered<ReceiveFuture>,
    /// Number of requests to keep in flight.
    concurrency: usize,
}

/// Counts the messages that the application takes in a window of time.
struct PrefetchEstimator {
    window: Duration,
    window_start: Instant,
    taken_in_window: usize,
    taken_in_previous_window: usize,
}

impl PrefetchEstimator {
    /// The number of messages to prefetch. It doubles with each request of a fast application.
    fn prefetch_count(&mut self, now: Instant) -> usize {
        let elapsed = now - self.window_start;
        if elapsed > self.window {
            let share = self.window.div_duration_f64(elapsed);
            self.taken_in_previous_window =
                (std::mem::take(&mut self.taken_in_window) as f64 * share) as usize;
            self.window_start = now;
        }
        self.taken_in_window.max(self.taken_in_previous_window).max(1)
    }
}

impl Messages {
    pub(super) fn new(consumer: SimpleConsumer) -> Messages {
        let demand = PrefetchEstimator {
            window: consumer.shared.engine.settings.invisible_time / PREFETCH_DIVISOR,
            window_start: Instant::now(),
            taken_in_window: 0,
            taken_in_previous_window: 0,
        };
        Messages { consumer, demand, receiving: FuturesUnordered::new(), concurrency: 1 }
    }

    /// Returns the next message, or `None` after the consumer was closed. Dropping the future loses
    /// nothing.
    pub async fn try_next(&mut self) -> Result<Option<Received>> {
        self.next().await.transpose()
    }

    fn start_receives(&mut self) {
        let prefetch = self.demand.prefetch_count(Instant::now());
        while self.receiving.len() < self.concurrency.min(prefetch.div_ceil(POP_RECORDS_MAX)) {
            let consumer = self.consumer.clone();
            self.receiving.push(Box::pin(async move {
                let engine = &consumer.shared.engine;
                engine.start_stale_prefetch_sweeper()?;
                let received =
                    engine.receive(1, prefetch.min(POP_RECORDS_MAX), LONG_POLL_WAIT).await;
                if let Err(error) = &received
                    && error.is_retryable()
                {
                    tracing::warn!(%error, "cannot receive messages; trying again");
                    tokio::time::sleep(error.retry_after().unwrap_or(RETRY_BACKOFF)).await;
                }
                received
            }));
        }
    }
}

impl Stream for Messages {
    type Item = Result<Received>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            if let Some(message) = self.consumer.shared.engine.take_prefetched_for_stream() {
                self.demand.taken_in_window += 1;
                return Poll::Ready(Some(Ok(message)));
            }
            self.start_receives();
            match self.receiving.poll_next_unpin(context) {
                Poll::Ready(Some(Ok(mut received))) => {
                    // Full responses: request more before these are used up. Empty ones: one
                    // request is enough.
                    self.concurrency =
                        match received.len() + self.consumer.shared.engine.prefetched_count() {
                            0 => 1,
                            POP_RECORDS_MAX.. => (self.concurrency + 1).min(CONCURRENCY_MAX),
                            _ => self.concurrency,
                        };
                    if let Some(message) = received.pop() {
                        self.demand.taken_in_window += 1;
                        return Poll::Ready(Some(Ok(message)));
                    }
                }
                Poll::Ready(Some(Err(error))) if error.kind() == ErrorKind::Closed => {
                    return Poll::Ready(None);
                }
                Poll::Ready(Some(Err(error))) if error.is_retryable() => self.concurrency = 1,
                Poll::Ready(Some(Err(error))) => return Poll::Ready(Some(Err(error))),
                Poll::Ready(None) => {}
                Poll::Pending => return Poll::Pending,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stream_prefetches_what_is_taken_in_one_window() {
        let window = Duration::from_secs(1);
        let since = Instant::now();
        for (count, windows, expected) in [(0, 0, 1), (8, 0, 8), (64, 2, 32), (32, 64, 1)] {
            let mut demand = PrefetchEstimator {
                window,
                window_start: since,
                taken_in_window: count,
                taken_in_previous_window: 0,
            };
            assert_eq!(demand.prefetch_count(since + window * windows), expected);
        }
    }
}
