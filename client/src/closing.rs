//! The closing sequence of clients, producers and consumers.
//!
//! Invariants:
//! - a stage begins only when the one before has ended for all parts, or its time is over: so a
//!   listener can still send, and its messages are flushed before its offset is committed;
//! - a stage that hangs leaves time for the later ones;
//! - [`Mode::Graceful`] returns `Ok` only if all work of the part was done.

use crate::boxed::BoxFuture;
use crate::deadline;
use crate::error::Result;
use futures_util::future::join_all;
use std::sync::{Arc, Mutex, Weak};
use std::time::{Duration, Instant};

/// The last stage has a fifth of the limit reserved, and at most this.
const RESERVE_MAX: Duration = Duration::from_secs(1);

/// A part of a client that has work to finish. Each stage may be repeated.
pub(crate) trait Closing: Send + Sync {
    /// Stops delivering messages, and waits for those that the application is processing.
    fn drain(&self, _until: Instant) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }

    /// Stops accepting sends, and waits for the results of the accepted ones.
    fn flush(&self, _until: Instant) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }

    /// Commits, leaves groups, and fails if it has to give up work after `limit`.
    fn close_within(self: Arc<Self>, limit: Duration) -> BoxFuture<'static, Result<()>>;

    /// Reports sends that failed unnoticed, and messages that were neither acknowledged nor released.
    fn report(&self) -> Result<()> {
        Ok(())
    }
}

/// What the application expects of the closing sequence.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    Graceful,
    /// Neither drains nor reports. A gateway's clients have their own results, and have disconnected.
    Detached,
}

/// Runs the closing sequence, in the caller's task.
pub(crate) async fn close(part: Arc<dyn Closing>, limit: Duration, mode: Mode) -> Result<()> {
    let until = deadline::after(limit);
    if mode == Mode::Graceful {
        part.drain(drain_until(limit)).await;
    }
    part.flush(until - reserve(limit)).await;
    let left = until.saturating_duration_since(Instant::now());
    let closed = Arc::clone(&part).close_within(left.max(reserve(limit))).await;
    if mode == Mode::Graceful { closed.and(part.report()) } else { closed }
}

/// The deadline for draining, if the closing sequence starts now.
pub(crate) fn drain_until(limit: Duration) -> Instant {
    deadline::after(limit - reserve(limit) * 3 / 2)
}

fn reserve(limit: Duration) -> Duration {
    (limit / 5).min(RESERVE_MAX)
}

/// The parts of a client, which go through each stage together.
#[derive(Default)]
pub(crate) struct Parts {
    open: Mutex<Vec<Weak<dyn Closing>>>,
}

impl Parts {
    pub(crate) fn add(&self, part: Weak<dyn Closing>) {
        let mut open = self.open.lock().expect("nothing panics with it locked");
        open.retain(|other| other.strong_count() > 0);
        open.push(part);
    }

    /// Read for each stage, because a draining listener may build a producer.
    pub(crate) fn open(&self) -> Vec<Arc<dyn Closing>> {
        let open = self.open.lock().expect("nothing panics with it locked");
        open.iter().filter_map(Weak::upgrade).collect()
    }

    pub(crate) async fn drain(&self, until: Instant) {
        join_all(self.open().iter().map(|part| part.drain(until))).await;
    }

    pub(crate) async fn flush(&self, until: Instant) {
        join_all(self.open().iter().map(|part| part.flush(until))).await;
    }

    /// Returns the first failure.
    pub(crate) async fn close_within(&self, limit: Duration) -> Result<()> {
        let closing = self.open().into_iter().map(|part| part.close_within(limit));
        join_all(closing).await.into_iter().collect()
    }

    /// Returns the first failure.
    pub(crate) fn report(&self) -> Result<()> {
        let reports: Vec<_> = self.open().iter().map(|part| part.report()).collect();
        reports.into_iter().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_limit_leaves_time_for_the_last_stage() {
        assert_eq!(reserve(Duration::from_secs(1)), Duration::from_millis(200));
        assert_eq!(reserve(Duration::MAX), RESERVE_MAX);
        for limit in [Duration::ZERO, Duration::from_secs(1), Duration::from_secs(60)] {
            assert!(drain_until(limit) + reserve(limit) <= deadline::after(limit));
        }
    }
}
