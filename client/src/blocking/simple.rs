//! The blocking simple consumer: it receives messages one by one, each with its own
//! acknowledgement.

use super::macros::{immediate, settings, waiting};
use super::runtime::{BlockingRuntime, run_blocking};
use crate::error::Result;
use crate::{ConsumeFrom, Filter, Missed, Record};
use std::fmt;
use std::ops::Deref;
use std::sync::Arc;
use std::time::Duration;

/// A consumer that receives messages one by one, each with its own acknowledgement. Clones share
/// it. When the last clone is dropped, it stops.
#[derive(Clone)]
pub struct SimpleConsumer {
    inner: crate::SimpleConsumer,
    runtime: Arc<BlockingRuntime>,
}

/// Settings of a [`SimpleConsumer`].
#[derive(Clone)]
#[must_use]
pub struct SimpleConsumerBuilder {
    pub(super) inner: crate::SimpleConsumerBuilder,
    pub(super) runtime: Arc<BlockingRuntime>,
}

/// A message with the right to acknowledge it, see [`ringmq::Received`](crate::Received).
#[must_use = "a message that is not acknowledged is redelivered"]
pub struct Received {
    inner: crate::Received,
    runtime: Arc<BlockingRuntime>,
}

/// Iterator over messages: `next` waits for the next one. It ends when the consumer is closed.
#[must_use = "it does nothing unless it is asked"]
pub struct Messages {
    inner: crate::Messages,
    runtime: Arc<BlockingRuntime>,
}

settings! { SimpleConsumerBuilder {
    fn subscribe(topic: impl Into<String>, filter: Filter);
    fn invisible_for(time: Duration);
    fn keep_unwanted(keep: bool);
    fn from(from: ConsumeFrom);
    fn on_missed(listener: impl Fn(&Missed) + Send + Sync + 'static);
} }

impl SimpleConsumerBuilder {
    /// See [`ringmq::SimpleConsumerBuilder::build`](crate::SimpleConsumerBuilder::build).
    pub fn build(self) -> Result<SimpleConsumer> {
        let inner = self.runtime.wait(self.inner.build())?;
        Ok(SimpleConsumer { inner, runtime: self.runtime })
    }
}

impl SimpleConsumer {
    /// See [`ringmq::SimpleConsumer::receive`](crate::SimpleConsumer::receive).
    pub fn receive(&self, max: usize, wait: Duration) -> Result<Vec<Received>> {
        let received = self.runtime.wait(self.inner.receive(max, wait))?;
        let runtime = &self.runtime;
        let with_runtime = |inner| Received { inner, runtime: Arc::clone(runtime) };
        Ok(received.into_iter().map(with_runtime).collect())
    }

    /// Calls the listener on threads of the client. See
    /// [`ringmq::SimpleConsumer::listen`](crate::SimpleConsumer::listen).
    pub fn listen<L, E>(&self, concurrency: usize, listener: L) -> Result<()>
    where
        L: Fn(Record) -> Result<(), E> + Send + Sync + 'static,
        E: fmt::Display + Send + 'static,
    {
        let listener = Arc::new(listener);
        self.runtime.wait(self.inner.listen(concurrency, move |record| {
            let listener = Arc::clone(&listener);
            run_blocking(move || listener(record))
        }))
    }

    /// The messages as an iterator. See
    /// [`ringmq::SimpleConsumer::messages`](crate::SimpleConsumer::messages).
    pub fn messages(&self) -> Messages {
        Messages { inner: self.inner.messages(), runtime: Arc::clone(&self.runtime) }
    }

    /// Acknowledges several messages. Returns a result for each, in the same order.
    #[must_use = "a message that was not acknowledged is redelivered"]
    pub fn ack_batch(&self, messages: impl IntoIterator<Item = Received>) -> Vec<Result<()>> {
        let messages: Vec<_> = messages.into_iter().map(|message| message.inner).collect();
        let count = messages.len();
        let acknowledged = self.runtime.wait(async { Ok(self.inner.ack_batch(messages).await) });
        acknowledged.unwrap_or_else(|error| vec![Err(error); count])
    }

    /// Releases messages as if you had never received them. See
    /// [`ringmq::SimpleConsumer::give_back`](crate::SimpleConsumer::give_back).
    #[must_use = "a message that was not released is redelivered when its invisible time is over"]
    pub fn give_back(&self, messages: impl IntoIterator<Item = Received>) -> Vec<Result<()>> {
        let messages: Vec<_> = messages.into_iter().map(|message| message.inner).collect();
        let count = messages.len();
        let released = self.runtime.wait(async { Ok(self.inner.give_back(messages).await) });
        released.unwrap_or_else(|error| vec![Err(error); count])
    }

    /// Releases prefetched messages to the other members. See
    /// [`ringmq::SimpleConsumer::rest`](crate::SimpleConsumer::rest).
    pub fn rest(&self) -> Result<()> {
        self.runtime.wait(async {
            self.inner.rest().await;
            Ok(())
        })
    }
}

waiting! { SimpleConsumer {
    fn close(self: Self, timeout: Duration) -> Result<()>;
} }

waiting! { Received {
    fn ack(self: Self) -> Result<()>;
    fn extend(self: &mut Self, time: Duration) -> Result<()>;
    fn retry_after(self: Self, time: Duration) -> Result<()>;
    fn dead_letter(self: Self, reason: &str) -> Result<()>;
    fn give_back(self: Self) -> Result<()>;
} }

immediate! { Received {
    fn record(self: &Self) -> &Record;
    fn time_left(self: &Self) -> Duration;
} }

impl Deref for Received {
    type Target = Record;

    fn deref(&self) -> &Record {
        &self.inner
    }
}

impl fmt::Debug for Received {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.fmt(f)
    }
}

impl Messages {
    /// Returns the next message, or `None` after the consumer was closed.
    pub fn try_next(&mut self) -> Result<Option<Received>> {
        let next = self.runtime.wait(self.inner.try_next())?;
        Ok(next.map(|inner| Received { inner, runtime: Arc::clone(&self.runtime) }))
    }
}

impl Iterator for Messages {
    type Item = Result<Received>;

    fn next(&mut self) -> Option<Result<Received>> {
        self.try_next().transpose()
    }
}
