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

/// Most requests at the same time, while many messages come.
const AHEAD_MAX: usize = 4;
/// A stream prefetches what the application takes in the invisible time divided by this.
const PREFETCH_DIVISOR: u32 = 20;
/// How long a request waits for messages.
const WAIT: Duration = Duration::from_secs(15);
/// Pause when no broker answers.
const PAUSE: Duration = Duration::from_millis(200);

type Receiving = Pin<Box<dyn Future<Output = Result<Vec<Received>>> + Send>>;

/// Stream of messages. It ends when the consumer is closed. It waits for brokers that cannot be
/// reached.
#[must_use = "a stream does nothing unless it is polled"]
pub struct Messages {
    consumer: SimpleConsumer,
    demand: Demand,
    receiving: FuturesUnordered<Receiving>,
    /// Number of requests to keep open.
    ahead: usize,
}

/// Counts the messages that the application takes in a window of time.
struct Demand {
    window: Duration,
    since: Instant,
    count: usize,
    previous_count: usize,
}

impl Demand {
    /// The number of messages to prefetch. It doubles with each request of a fast application.
    fn estimate(&mut self, now: Instant) -> usize {
        let elapsed = now - self.since;
        if elapsed > self.window {
            let share = self.window.div_duration_f64(elapsed);
            self.previous_count = (std::mem::take(&mut self.count) as f64 * share) as usize;
            self.since = now;
        }
        self.count.max(self.previous_count).max(1)
    }
}

impl Messages {
    pub(super) fn new(consumer: SimpleConsumer) -> Messages {
        let window = consumer.shared.engine.settings.invisible / PREFETCH_DIVISOR;
        let demand = Demand { window, since: Instant::now(), count: 0, previous_count: 0 };
        Messages { consumer, demand, receiving: FuturesUnordered::new(), ahead: 1 }
    }

    /// Returns the next message, or `None` after the consumer was closed. Dropping the future loses
    /// nothing.
    pub async fn try_next(&mut self) -> Result<Option<Received>> {
        self.next().await.transpose()
    }

    fn begin(&mut self) {
        let wanted = self.demand.estimate(Instant::now());
        while self.receiving.len() < self.ahead.min(wanted.div_ceil(POP_RECORDS_MAX)) {
            let consumer = self.consumer.clone();
            self.receiving.push(Box::pin(async move {
                let engine = &consumer.shared.engine;
                engine.start_sweeper()?;
                let received = engine.receive(1, wanted.min(POP_RECORDS_MAX), WAIT).await;
                if let Err(error) = &received
                    && error.is_retryable()
                {
                    tracing::warn!(%error, "cannot receive messages; trying again");
                    tokio::time::sleep(error.retry_after().unwrap_or(PAUSE)).await;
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
            if let Some(message) = self.consumer.shared.engine.take(1).pop() {
                self.demand.count += 1;
                return Poll::Ready(Some(Ok(message)));
            }
            self.begin();
            match self.receiving.poll_next_unpin(context) {
                Poll::Ready(Some(Ok(mut received))) => {
                    // Full answers: request more before these are used up. Empty ones: one request
                    // is enough.
                    self.ahead =
                        match received.len() + self.consumer.shared.engine.prefetched_count() {
                            0 => 1,
                            POP_RECORDS_MAX.. => (self.ahead + 1).min(AHEAD_MAX),
                            _ => self.ahead,
                        };
                    if let Some(message) = received.pop() {
                        self.demand.count += 1;
                        return Poll::Ready(Some(Ok(message)));
                    }
                }
                Poll::Ready(Some(Err(error))) if error.kind() == ErrorKind::Closed => {
                    return Poll::Ready(None);
                }
                Poll::Ready(Some(Err(error))) if error.is_retryable() => self.ahead = 1,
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
            let mut demand = Demand { window, since, count, previous_count: 0 };
            assert_eq!(demand.estimate(since + window * windows), expected);
        }
    }
}
