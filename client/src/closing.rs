//! The closing sequence of clients, producers and consumers.
//!
//! Invariants:
//! - a stage begins only when the one before has ended for all components, or has timed out: so a
//!   listener can still send, and its messages are flushed before its offset is committed;
//! - a stage that hangs leaves time for the later ones;
//! - [`CloseMode::Graceful`] returns `Ok` only if all work of the component was done.

use crate::boxed::BoxFuture;
use crate::deadline;
use crate::error::Result;
use futures_util::future::join_all;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

/// The last stage has a fifth of the timeout reserved, and at most this.
const LAST_STAGE_RESERVE_MAX: Duration = Duration::from_secs(1);

/// A component of a client that has work to finish when it closes. Each stage may be repeated.
pub(crate) trait Closeable: Send + Sync {
    /// Stops delivering messages, and waits for those that the application is processing.
    fn drain(&self, _until: Instant) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }

    /// Stops accepting sends, and waits for the results of the accepted ones.
    fn flush(&self, _until: Instant) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }

    /// Commits, leaves groups, and fails if it has to give up work after `timeout`.
    fn close_within(self: Arc<Self>, timeout: Duration) -> BoxFuture<'static, Result<()>>;

    /// Reports sends that failed unnoticed, and messages that were neither acknowledged nor released.
    fn report_failures(&self) -> Result<()> {
        Ok(())
    }
}

/// What the application expects of the closing sequence.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum CloseMode {
    Graceful,
    /// Neither drains nor reports. A gateway's clients have their own results, and have disconnected.
    WithoutDrain,
}

/// Runs the closing sequence, in the caller's task.
pub(crate) async fn close(
    component: Arc<dyn Closeable>,
    timeout: Duration,
    mode: CloseMode,
) -> Result<()> {
    let until = deadline::after(timeout);
    if mode == CloseMode::Graceful {
        component.drain(drain_deadline(timeout)).await;
    }
    component.flush(until - last_stage_reserve(timeout)).await;
    let remaining = until.saturating_duration_since(Instant::now());
    let closed =
        Arc::clone(&component).close_within(remaining.max(last_stage_reserve(timeout))).await;
    if mode == CloseMode::Graceful { closed.and(component.report_failures()) } else { closed }
}

/// The deadline for draining, if the closing sequence starts now.
pub(crate) fn drain_deadline(timeout: Duration) -> Instant {
    deadline::after(timeout - last_stage_reserve(timeout) * 3 / 2)
}

fn last_stage_reserve(timeout: Duration) -> Duration {
    (timeout / 5).min(LAST_STAGE_RESERVE_MAX)
}

/// The open components of a client, which go through each closing stage together.
#[derive(Default)]
pub(crate) struct OpenComponents {
    open: Mutex<Vec<Weak<dyn Closeable>>>,
}

impl OpenComponents {
    pub(crate) fn add(&self, component: Weak<dyn Closeable>) {
        let mut open = self.open.lock().expect("nothing panics with it locked");
        open.retain(|other| other.strong_count() > 0);
        open.push(component);
    }

    /// The components that still exist. Called again for each stage, because a draining listener
    /// may build a producer.
    pub(crate) fn live_components(&self) -> Vec<Arc<dyn Closeable>> {
        let open = self.open.lock().expect("nothing panics with it locked");
        open.iter().filter_map(Weak::upgrade).collect()
    }

    pub(crate) async fn drain(&self, until: Instant) {
        join_all(self.live_components().iter().map(|component| component.drain(until))).await;
    }

    pub(crate) async fn flush(&self, until: Instant) {
        join_all(self.live_components().iter().map(|component| component.flush(until))).await;
    }

    /// Closes all components concurrently, and returns the first failure.
    pub(crate) async fn close_within(&self, timeout: Duration) -> Result<()> {
        let closing =
            self.live_components().into_iter().map(|component| component.close_within(timeout));
        join_all(closing).await.into_iter().collect()
    }

    /// Collects the reports of all components, and returns the first failure.
    pub(crate) fn report_failures(&self) -> Result<()> {
        let reports: Vec<_> =
            self.live_components().iter().map(|component| component.report_failures()).collect();
        reports.into_iter().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_timeout_leaves_time_for_the_last_stage() {
        assert_eq!(last_stage_reserve(Duration::from_secs(1)), Duration::from_millis(200));
        assert_eq!(last_stage_reserve(Duration::MAX), LAST_STAGE_RESERVE_MAX);
        for timeout in [Duration::ZERO, Duration::from_secs(1), Duration::from_secs(60)] {
            assert!(
                drain_deadline(timeout) + last_stage_reserve(timeout) <= deadline::after(timeout)
            );
        }
    }
}
