//! The blocking push and pull consumers, to which their group assigns queues.

use super::macros::{immediate, settings, waiting};
use super::runtime::{BlockingRuntime, run_blocking};
use crate::boxed::BoxFuture;
use crate::closing::Closeable;
use crate::consumer::with_listener_context;
use crate::error::Result;
use crate::{ConsumeFrom, Filter, Missed, Pulled, Queue, Record, SeekTo};
use std::fmt::Display;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// A running push consumer. Clones share it. When the last clone is dropped, it is closed within
/// the client's [`drop_timeout`](super::ClientBuilder::drop_timeout), and the drop waits for that.
#[derive(Clone)]
#[must_use = "a consumer stops when it is dropped"]
pub struct PushConsumer {
    /// Dropped before `inner`, which would close with a timeout of its own.
    _closing: Arc<CloseOnDrop>,
    inner: crate::PushConsumer,
    runtime: Arc<BlockingRuntime>,
}

/// Closes a consumer on drop, and waits until it has closed.
struct CloseOnDrop {
    consumer: Arc<dyn Closeable>,
    runtime: Arc<BlockingRuntime>,
}

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        self.runtime.close_on_drop(|timeout| Arc::clone(&self.consumer).close_within(timeout));
    }
}

/// Settings of a [`PushConsumer`].
#[derive(Clone)]
#[must_use]
pub struct PushConsumerBuilder {
    pub(super) inner: crate::PushConsumerBuilder,
    pub(super) runtime: Arc<BlockingRuntime>,
}

/// A pull consumer. You poll it for records, and decide when it commits its position.
pub struct PullConsumer {
    inner: crate::PullConsumer,
    /// Dropped after `inner`, which releases the records of the last poll.
    _closing: CloseOnDrop,
    runtime: Arc<BlockingRuntime>,
}

/// Settings of a [`PullConsumer`].
#[derive(Clone)]
#[must_use]
pub struct PullConsumerBuilder {
    pub(super) inner: crate::PullConsumerBuilder,
    pub(super) runtime: Arc<BlockingRuntime>,
}

settings! { PushConsumerBuilder {
    fn subscribe(topic: impl Into<String>, filter: Filter);
    fn from(from: ConsumeFrom);
    fn concurrency(calls: usize);
    fn max_waiting(messages: usize);
    fn max_waiting_bytes(bytes: usize);
    fn memory_budget(bytes: usize);
    fn max_batch(messages: usize);
    fn orderly_pause(pause: Duration);
    fn listener_timeout(timeout: Duration);
    fn commit_interval(interval: Duration);
    fn session_timeout(timeout: Duration);
    fn broadcasting();
    fn instance(name: impl Into<String>);
    fn offsets_file(path: impl Into<PathBuf>);
    fn read_unflushed();
    fn on_missed(listener: impl Fn(&Missed) + Send + Sync + 'static);
    fn release_timeout(timeout: Duration);
    fn on_assigned(callback: impl Fn(&Queue) + Send + Sync + 'static);
    fn on_revoked(callback: impl Fn(&Queue) + Send + Sync + 'static);
} }

impl PushConsumerBuilder {
    /// Starts the consumer. It calls the listener on threads of the client, where the listener may
    /// use the client. A call that takes longer than [`PushConsumerBuilder::listener_timeout`] has
    /// failed, but counts towards the concurrency and blocks its message group until it returns. At
    /// most 512 calls of a client run at the same time. Closing waits for a call that has timed out
    /// only if it is orderly, and otherwise fails while that call runs.
    /// See [`ringmq::PushConsumerBuilder::listen`](crate::PushConsumerBuilder::listen).
    pub fn listen<L, E>(self, listener: L) -> Result<PushConsumer>
    where
        L: Fn(Record) -> Result<(), E> + Send + Sync + 'static,
        E: Display + Send + 'static,
    {
        let inner = self
            .runtime
            .wait(self.inner.with_blocking_listener().listen(to_async_listener(listener)))?;
        Ok(PushConsumer::new(inner, self.runtime))
    }

    /// Like [`PushConsumerBuilder::listen`], in the order of each queue. See
    /// [`ringmq::PushConsumerBuilder::listen_orderly`](crate::PushConsumerBuilder::listen_orderly).
    pub fn listen_orderly<L, E>(self, listener: L) -> Result<PushConsumer>
    where
        L: Fn(Record) -> Result<(), E> + Send + Sync + 'static,
        E: Display + Send + 'static,
    {
        let inner = self.runtime.wait(
            self.inner.with_blocking_listener().listen_orderly(to_async_listener(listener)),
        )?;
        Ok(PushConsumer::new(inner, self.runtime))
    }

    /// Like [`PushConsumerBuilder::listen`], with batches. See
    /// [`ringmq::PushConsumerBuilder::listen_batch`](crate::PushConsumerBuilder::listen_batch).
    pub fn listen_batch<L, E>(self, listener: L) -> Result<PushConsumer>
    where
        L: Fn(Vec<Record>) -> Result<(), E> + Send + Sync + 'static,
        E: Display + Send + 'static,
    {
        let inner = self
            .runtime
            .wait(self.inner.with_blocking_listener().listen_batch(to_async_listener(listener)))?;
        Ok(PushConsumer::new(inner, self.runtime))
    }

    /// Like [`PushConsumerBuilder::listen_orderly`], with batches. See
    /// [`ringmq::PushConsumerBuilder::listen_orderly_batch`](crate::PushConsumerBuilder::listen_orderly_batch).
    pub fn listen_orderly_batch<L, E>(self, listener: L) -> Result<PushConsumer>
    where
        L: Fn(Vec<Record>) -> Result<(), E> + Send + Sync + 'static,
        E: Display + Send + 'static,
    {
        let inner = self.runtime.wait(
            self.inner.with_blocking_listener().listen_orderly_batch(to_async_listener(listener)),
        )?;
        Ok(PushConsumer::new(inner, self.runtime))
    }
}

/// Turns a blocking listener into an async one.
fn to_async_listener<I: Send + 'static, T: Send + 'static>(
    listener: impl Fn(I) -> T + Send + Sync + 'static,
) -> impl Fn(I) -> BoxFuture<'static, T> {
    let listener = Arc::new(listener);
    move |input| {
        let listener = Arc::clone(&listener);
        Box::pin(run_blocking(with_listener_context(move || listener(input))))
    }
}

impl PushConsumer {
    fn new(inner: crate::PushConsumer, runtime: Arc<BlockingRuntime>) -> PushConsumer {
        let closing = CloseOnDrop { consumer: inner.as_closeable(), runtime: Arc::clone(&runtime) };
        PushConsumer { _closing: Arc::new(closing), inner, runtime }
    }
}

immediate! { PushConsumer {
    fn queues(self: &Self) -> Vec<Queue>;
    fn positions(self: &Self) -> Vec<(Queue, u64)>;
} }

waiting! { PushConsumer {
    fn commit(self: &Self) -> Result<()>;
    fn close(self: &Self, timeout: Duration) -> Result<()>;
} }

settings! { PullConsumerBuilder {
    fn subscribe(topic: impl Into<String>, filter: Filter);
    fn assign(queue: Queue, filter: Filter);
    fn assign_topic(topic: impl Into<Arc<str>>, filter: Filter);
    fn from(from: ConsumeFrom);
    fn max_records(records: usize);
    fn max_waiting(messages: usize);
    fn max_waiting_bytes(bytes: usize);
    fn memory_budget(bytes: usize);
    fn max_poll_interval(interval: Duration);
    fn auto_commit(interval: Duration);
    fn commit_before_release();
    fn require_same_subscriptions();
    fn read_unflushed();
    fn on_missed(listener: impl Fn(&Missed) + Send + Sync + 'static);
    fn release_timeout(timeout: Duration);
    fn on_assigned(callback: impl Fn(&Queue) + Send + Sync + 'static);
    fn on_revoked(callback: impl Fn(&Queue) + Send + Sync + 'static);
} }

impl PullConsumerBuilder {
    /// See [`ringmq::PullConsumerBuilder::build`](crate::PullConsumerBuilder::build).
    pub fn build(self) -> Result<PullConsumer> {
        let inner = self.runtime.wait(self.inner.build())?;
        let _closing =
            CloseOnDrop { consumer: inner.as_closeable(), runtime: Arc::clone(&self.runtime) };
        Ok(PullConsumer { inner, _closing, runtime: self.runtime })
    }
}

waiting! { PullConsumer {
    fn poll(self: &mut Self, timeout: Duration) -> Result<Vec<Record>>;
    fn pull(self: &Self, queue: &Queue, offset: u64, max: usize) -> Result<Pulled>;
    fn seek(self: &mut Self, queue: &Queue, to: SeekTo) -> Result<()>;
    fn commit(self: &mut Self) -> Result<()>;
    fn commit_up_to(self: &mut Self, record: &Record) -> Result<()>;
    fn close(self: Self, timeout: Duration) -> Result<()>;
} }

immediate! { PullConsumer {
    fn commit_async(self: &mut Self) -> Result<()>;
    fn is_commit_due(self: &Self) -> bool;
    fn member_id(self: &Self) -> String;
    fn positions(self: &Self) -> Vec<(Queue, u64)>;
    fn pause(self: &mut Self, queue: &Queue) -> ();
    fn resume(self: &mut Self, queue: &Queue) -> ();
} }
