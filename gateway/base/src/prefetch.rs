//! Releases the prefetched messages of an idle consumer, so that others in its group get them.

use ringmq::SimpleConsumer;
use std::time::Duration;
use tokio::sync::watch;

/// If a client accepts no pushed message for this long, its prefetched messages are released.
const BUSY_CLIENT_TIMEOUT: Duration = Duration::from_millis(100);
/// A shared consumer that is not polled for this long releases its prefetched messages.
const IDLE_TIMEOUT: Duration = Duration::from_millis(500);

/// Waits until a client accepts messages. If that takes long, its consumer releases what it has
/// prefetched.
pub async fn wait_releasing_prefetch<F: Future>(
    consumer: Option<&SimpleConsumer>,
    waiting: F,
) -> F::Output {
    tokio::pin!(waiting);
    if let Ok(done) = tokio::time::timeout(BUSY_CLIENT_TIMEOUT, &mut waiting).await {
        return done;
    }
    if let Some(consumer) = consumer {
        consumer.rest().await;
    }
    waiting.await
}

/// Releases a shared consumer's prefetched messages whenever it is idle. `calls` counts its receive
/// calls in flight. Ends when all its handles are dropped.
pub(crate) async fn release_when_idle(consumer: SimpleConsumer, mut calls: watch::Receiver<usize>) {
    while calls.changed().await.is_ok() {
        // A busy consumer wakes this task once per idle timeout, and not for each request.
        tokio::time::sleep(IDLE_TIMEOUT).await;
        if calls.has_changed().unwrap_or(true) || *calls.borrow() > 0 {
            continue;
        }
        tokio::select! {
            () = consumer.rest() => {}
            _ = calls.changed() => calls.mark_changed(),
        }
    }
}
