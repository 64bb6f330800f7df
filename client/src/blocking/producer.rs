//! The blocking producer.

use super::macros::{immediate, settings, waiting};
use super::runtime::{BlockingRuntime, run_blocking};
use crate::error::Result;
use crate::{
    Compression, Flush, Message, MessageId, Queue, RecallHandle, Record, Reply, Resolution,
    SendReceipt, StoredMessageId,
};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

/// The handler of check-backs. The client's tasks hold it only during a call: it may own a handle of
/// the client, and the application must drop the last one, to wait for the flush.
type CheckBackHandler = Arc<dyn Fn(Record) -> Resolution + Send + Sync>;

/// Sends messages. Clones share one window.
#[derive(Clone)]
pub struct Producer {
    inner: crate::Producer,
    _check_back_handler: Option<CheckBackHandler>,
    runtime: Arc<BlockingRuntime>,
}

/// Settings of a [`Producer`].
#[derive(Clone)]
#[must_use]
pub struct ProducerBuilder {
    pub(super) inner: crate::ProducerBuilder,
    pub(super) check_back_handler: Option<CheckBackHandler>,
    pub(super) runtime: Arc<BlockingRuntime>,
}

/// An enqueued message, see [`Producer::enqueue`].
#[must_use = "wait for it: the message is safe only when it was acknowledged"]
pub struct Delivery {
    inner: crate::Delivery,
    runtime: Arc<BlockingRuntime>,
}

/// A half message, which is stored but not delivered yet, see
/// [`ringmq::Transaction`](crate::Transaction).
#[must_use = "commit it or roll it back: until then the message is not delivered"]
pub struct Transaction {
    inner: crate::Transaction,
    runtime: Arc<BlockingRuntime>,
}

settings! { ProducerBuilder {
    fn topic(topic: impl Into<String>);
    fn timeout(timeout: Duration);
    fn retries(retries: u32);
    fn max_in_flight(messages: usize);
    fn max_in_flight_bytes(bytes: usize);
    fn fail_fast(fail_fast: bool);
    fn linger(linger: Duration);
    fn batch_bytes(bytes: usize);
    fn flush(flush: Flush);
    fn accept_weaker(accept: bool);
    fn idempotent(idempotent: bool);
    fn avoid_slow_brokers(avoid: bool);
    fn compression(compression: Compression);
} }

impl ProducerBuilder {
    /// `check` is called on a thread of the client, where it may use the client. See
    /// [`ringmq::ProducerBuilder::transactional`](crate::ProducerBuilder::transactional).
    pub fn transactional(
        mut self,
        check: impl Fn(Record) -> Resolution + Send + Sync + 'static,
    ) -> ProducerBuilder {
        let check = Arc::downgrade(self.check_back_handler.insert(Arc::new(check)));
        self.inner = self.inner.transactional(move |record| {
            let check = check.clone();
            run_blocking(move || check.upgrade().map_or(Resolution::Unknown, |check| check(record)))
        });
        self
    }

    /// See [`ringmq::ProducerBuilder::build`](crate::ProducerBuilder::build).
    pub fn build(self) -> Result<Producer> {
        let inner = self.runtime.wait(self.inner.build())?;
        Ok(Producer { inner, _check_back_handler: self.check_back_handler, runtime: self.runtime })
    }
}

waiting! { Producer {
    fn send(self: &Self, message: Message) -> Result<SendReceipt>;
    fn send_batch(
        self: &Self, messages: impl IntoIterator<Item = Message>
    ) -> Result<Vec<SendReceipt>>;
    fn request(self: &Self, message: Message, timeout: Duration) -> Result<Reply>;
    fn recall(self: &Self, handle: &RecallHandle) -> Result<()>;
    fn queues(self: &Self, topic: &str) -> Result<Vec<Queue>>;
    fn prepare_topic(self: &Self, topic: &str, queues: u32) -> Result<()>;
    fn close(self: &Self, timeout: Duration) -> Result<()>;
} }

immediate! { Producer {
    fn send_oneway(self: &Self, message: Message) -> Result<()>;
    fn in_flight(self: &Self) -> (usize, usize);
} }

impl Producer {
    /// Waits for space in the window only; [`Delivery::wait`] waits for the acknowledgement. See
    /// [`ringmq::Producer::enqueue`](crate::Producer::enqueue).
    pub fn enqueue(&self, message: Message) -> Result<Delivery> {
        let inner = self.runtime.wait(self.inner.enqueue(message))?;
        Ok(Delivery { inner, runtime: Arc::clone(&self.runtime) })
    }

    /// See [`ringmq::Producer::begin`](crate::Producer::begin).
    pub fn begin(&self, message: Message) -> Result<Transaction> {
        let inner = self.runtime.wait(self.inner.begin(message))?;
        Ok(Transaction { inner, runtime: Arc::clone(&self.runtime) })
    }

    /// See [`ringmq::Producer::flush`](crate::Producer::flush).
    pub fn flush(&self) -> Result<()> {
        self.runtime.wait(async {
            self.inner.flush().await;
            Ok(())
        })
    }
}

immediate! { Transaction {
    fn id(self: &Self) -> StoredMessageId;
    fn message_id(self: &Self) -> MessageId;
} }

waiting! { Transaction {
    fn commit(self: &Self) -> Result<SendReceipt>;
    fn rollback(self: &Self) -> Result<()>;
} }

immediate! { Delivery {
    fn message_id(self: &Self) -> MessageId;
} }

impl Delivery {
    /// Waits for the acknowledgement.
    pub fn wait(self) -> Result<SendReceipt> {
        self.runtime.wait(self.inner)
    }
}

impl fmt::Debug for Transaction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.fmt(f)
    }
}
