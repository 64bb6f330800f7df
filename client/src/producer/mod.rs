//! Producers.

mod admission;
mod builder;
mod checks;
mod create;
mod deadlines;
mod driver;
mod engine;
mod fences;
pub(crate) mod forward;
mod lane;
mod ledger;
mod receipt;
mod select;
mod settle;
mod state;
mod traced;
mod transactions;
mod unrouted;
mod window;

pub use builder::ProducerBuilder;
pub use receipt::Delivery;

use crate::background::spawn_guarded;
use crate::client::Client;
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;
use crate::registration::Role;
use crate::telemetry::Sending;
use crate::types::{Queue, RecallHandle, SendReceipt};
use crate::{closing, deadline, pacing};
use checks::{Check, Checking};
pub(crate) use engine::estimate;
use engine::{Engine, Mode, Offer};
use ringmq_schema::limits;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tracing::Instrument;
use window::{Taken, Window};

/// Sends messages. Clones share one window. After the last clone is dropped, messages in flight are
/// still sent.
#[derive(Clone)]
pub struct Producer {
    inner: Arc<Handle>,
}

struct Handle {
    engine: Arc<Engine>,
    /// Keeps the client's connections open while something may be sent.
    client: Client,
    /// Answers brokers that ask for transactions.
    checking: Option<Checking>,
    /// Lets operators see the producer.
    _role: Role,
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.engine.stop_accepting();
    }
}

impl Producer {
    fn new(client: Client, settings: builder::Settings, check: Option<Arc<Check>>) -> Producer {
        let engine = Arc::new(Engine::new(&client.inner, settings));
        client.inner.register(&engine);
        let span = tracing::info_span!("producer", name = engine.settings.name);
        let orphan = Arc::clone(&engine);
        spawn_guarded(Arc::clone(&engine).drive().instrument(span), move || {
            orphan.abandon(Error::runtime_ended);
            orphan.driven.send_replace(true);
        });
        let group = &engine.settings.name;
        let checking = check.map(|check| Checking::begin(client.admin(), group.clone(), check));
        let _role = client.inner.pool().registrations.produces(group);
        Producer { inner: Arc::new(Handle { engine, client, checking, _role }) }
    }

    /// Sends a message and waits for its acknowledgement. Failed attempts are repeated under the
    /// same message id, until the [timeout](ProducerBuilder::timeout), which includes waiting for
    /// space in the window.
    ///
    /// # Cancel safety
    ///
    /// If you drop the future, the message may or may not be stored. It is discarded if the call
    /// was still waiting for space in the window or for the topic's route. Otherwise it is sent and
    /// retried as usual, so sending it again can create a duplicate. To tell these cases apart, use
    /// [`enqueue`](Producer::enqueue).
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use ringmq::Message;
    /// # async fn example(producer: ringmq::Producer) -> ringmq::Result<()> {
    /// let receipt = producer.send(Message::new("orders", "a book").key("42")).await?;
    /// println!("stored at offset {} of {}", receipt.offset, receipt.queue);
    /// # Ok(()) }
    /// ```
    pub async fn send(&self, mut message: Message) -> Result<SendReceipt> {
        let span = tracing::debug_span!("send", topic = %message.topic);
        async {
            let delivery = self.take(&mut message, Mode::Awaited).await?;
            // Its batch has a copy.
            drop(message);
            delivery.await
        }
        .instrument(span)
        .await
    }

    /// Waits for space in the window, takes the message, and returns a future of its
    /// acknowledgement. A producer with [`fail_fast`](ProducerBuilder::fail_fast) does not wait for
    /// space, but fails at once. Messages that one task enqueues for one queue are stored in this
    /// order, unless one of them must be sent again. Messages of a message group always keep their
    /// order.
    ///
    /// Without `fail_fast`, it also waits while the window holds more than 512 KiB plus what
    /// brokers acknowledge in half a second. So a loop runs at the speed of the link, and leaves
    /// little to flush.
    ///
    /// # Cancel safety
    ///
    /// If you drop this future before it completes, the message is discarded and never sent. If you
    /// drop the [`Delivery`], the message is sent and retried as usual, and
    /// [`close`](Producer::close) or [`Client::shutdown`] reports a failure.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use ringmq::Message;
    /// # async fn example(producer: ringmq::Producer) -> ringmq::Result<()> {
    /// let mut deliveries = Vec::new();
    /// for item in ["a book", "a pen"] {
    ///     deliveries.push(producer.enqueue(Message::new("orders", item)).await?);
    /// }
    /// for delivery in deliveries {
    ///     println!("stored at offset {}", delivery.await?.offset);
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn enqueue(&self, mut message: Message) -> Result<Delivery> {
        self.take(&mut message, Mode::Enqueued).await
    }

    /// Borrows the message, because each `async fn` that owned it would copy it twice.
    async fn take(&self, message: &mut Message, mode: Mode) -> Result<Delivery> {
        let mut sending = Sending::begin(std::slice::from_mut(message));
        let mut taken = self.accept(message, mode).await;
        match &mut taken {
            Ok(delivery) => delivery.sending = sending,
            Err(_) => sending.end(&taken),
        }
        taken
    }

    async fn accept(&self, message: &mut Message, mode: Mode) -> Result<Delivery> {
        // A loop that only enqueues must let the tasks of the connections run.
        tokio::task::coop::consume_budget().await;
        let engine = &self.inner.engine;
        let mut may_yield = mode == Mode::Enqueued;
        if mode == Mode::Enqueued && engine.is_congested() && !engine.settings.fail_fast {
            engine.wait_for_admission().await;
        }
        let mut deadline =
            (mode == Mode::Awaited).then(|| Instant::now() + engine.settings.timeout);
        engine.settings.compression.apply(message);
        let (size, topic) = ((1, estimate(message)), message.topic());
        let mut taken = Some(self.room(&engine.window, size, deadline.as_mut(), topic).await?);
        loop {
            match engine.accept(message, &mut taken, mode, deadline, may_yield) {
                Ok(Offer::Accepted(delivery)) => return Ok(delivery),
                Ok(Offer::NeedsYield) => pacing::yield_to_io().await,
                Ok(Offer::NeedsRoute) => {
                    let deadline =
                        deadline.get_or_insert_with(|| Instant::now() + engine.settings.timeout);
                    self.find_topic(topic, deadline).await?;
                }
                Err(error) => {
                    drop(taken.take());
                    // `enqueue` waits for space without a limit.
                    deadline = deadline.filter(|_| mode == Mode::Awaited);
                    taken = Some(self.room_later(error, size, deadline.as_mut(), topic).await?);
                }
            }
            may_yield = false;
        }
    }

    /// Takes room in a window. Waits for it until the deadline, unless the producer fails fast.
    async fn room<'a>(
        &self,
        window: &'a Window,
        (messages, bytes): (usize, usize),
        deadline: Option<&mut Instant>,
        topic: &str,
    ) -> Result<Taken<'a>> {
        let full = match window.try_take(messages, bytes) {
            Ok(taken) => return Ok(taken),
            Err(full) => full.on(topic),
        };
        if self.inner.engine.settings.fail_fast {
            return Err(full);
        }
        let Some(deadline) = deadline else { return Ok(window.take(messages, bytes).await) };
        let taking = pin!(window.take(messages, bytes));
        // Boxed, because every send would otherwise copy its size.
        match Box::pin(deadline::within(deadline, taking)).await {
            Ok(taken) => Ok(taken),
            Err(_) => {
                let text = "the send window had no space before the deadline";
                Err(Error::new(ErrorKind::Timeout, "send", text).on(topic).because(full))
            }
        }
    }

    /// Takes room in the window for messages that were not taken, because too many others wait for
    /// the same broker. Waits until there are fewer. Returns any other error.
    async fn room_later(
        &self,
        error: Error,
        size: (usize, usize),
        mut deadline: Option<&mut Instant>,
        topic: &str,
    ) -> Result<Taken<'_>> {
        let engine = &self.inner.engine;
        if error.kind() != ErrorKind::WindowFull || engine.settings.fail_fast {
            return Err(error);
        }
        drop(self.room(&engine.stalled, size, deadline.as_deref_mut(), topic).await?);
        self.room(&engine.window, size, deadline, topic).await
    }

    /// Sends a message without an acknowledgement. Fails if the window is full; later failures are
    /// reported only if they happen while the producer closes. It may be called on any thread.
    pub fn send_oneway(&self, mut message: Message) -> Result<()> {
        let engine = &self.inner.engine;
        Sending::begin(std::slice::from_mut(&mut message));
        engine.settings.compression.apply(&mut message);
        let bytes = estimate(&message);
        let mut taken = Some(engine.window.try_take(1, bytes)?);
        engine.accept(&message, &mut taken, Mode::OneWay, None, false)?;
        // A batch has not taken over the space if the route is unknown.
        taken.map_or(Ok(()), |taken| engine.accept_unrouted(&self.inner.client, message, taken))
    }

    /// Sends messages of one topic to one queue as one batch of at most 4 MiB. Either all are
    /// stored, one after the other, or none.
    pub async fn send_batch(
        &self,
        messages: impl IntoIterator<Item = Message>,
    ) -> Result<Vec<SendReceipt>> {
        let mut messages: Vec<Message> = messages.into_iter().collect();
        let mut sending = Sending::begin(&mut messages);
        let sent = self.send_all(messages).await;
        sending.end(&sent);
        sent
    }

    async fn send_all(&self, mut messages: Vec<Message>) -> Result<Vec<SendReceipt>> {
        let engine = &self.inner.engine;
        messages.iter_mut().for_each(|message| engine.settings.compression.apply(message));
        let bytes = check_batch(&messages)?;
        if messages.is_empty() {
            return Ok(Vec::new());
        }
        let deadline = Instant::now() + engine.settings.timeout;
        let deliveries = self.take_batch(&messages, bytes, deadline).await?;
        // The batch has a copy of the bodies. Their memory is still in the caches of the CPU, and the
        // next batch can use it.
        drop(messages);
        Delivery::all(deliveries).await
    }

    /// Takes messages as a batch of their own.
    async fn take_batch(
        &self,
        messages: &[Message],
        bytes: usize,
        mut deadline: Instant,
    ) -> Result<Vec<Delivery>> {
        let engine = &self.inner.engine;
        let (size, topic) = ((messages.len(), bytes), messages[0].topic());
        let mut taken = Some(self.room(&engine.window, size, Some(&mut deadline), topic).await?);
        loop {
            match engine.accept_batch(messages, &mut taken, deadline) {
                Ok(Some(deliveries)) => return Ok(deliveries),
                Ok(None) => self.find_topic(topic, &mut deadline).await?,
                Err(error) => {
                    drop(taken.take());
                    taken = Some(self.room_later(error, size, Some(&mut deadline), topic).await?);
                }
            }
        }
    }

    /// Takes a delayed message back. After `Ok` it will never be delivered. An error of kind
    /// [`ErrorKind::NotFound`] means that it was already delivered or taken back.
    ///
    /// ```no_run
    /// # use ringmq::{Message, Producer};
    /// # use std::time::Duration;
    /// # async fn example(producer: Producer) -> ringmq::Result<()> {
    /// let reminder = Message::new("reminders", "pay").deliver_after(Duration::from_secs(3600));
    /// let receipt = producer.send(reminder).await?;
    /// if let Some(handle) = receipt.recall_handle() {
    ///     producer.recall(&handle).await?;
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn recall(&self, handle: &RecallHandle) -> Result<()> {
        self.inner.client.admin().recall(handle).await
    }

    /// Waits until the topic is known, as a send does, which may create it.
    pub(crate) async fn find_topic(&self, topic: &str, deadline: &mut Instant) -> Result<()> {
        create::find_for_send(
            &self.inner.client,
            topic,
            self.inner.engine.settings.new_queues,
            deadline,
        )
        .await
    }

    /// Waits until a topic is known, as the first send to it does. If that creates the topic
    /// (`auto_create_topics`), it gets this many queues on each broker instead of 8.
    pub async fn prepare_topic(&self, topic: &str, queues: u32) -> Result<()> {
        let engine = &self.inner.engine;
        if engine.routes.known_or_empty(topic).is_some_and(|route| !route.is_unknown()) {
            return Ok(());
        }
        ringmq_schema::names::check_topic(topic)
            .map_err(|error| Error::invalid("send", error).on(topic))?;
        let deadline = Instant::now() + engine.settings.timeout;
        create::find(
            &self.inner.client,
            topic,
            crate::admin::NewQueues::OnEachBroker(queues),
            deadline,
        )
        .await
    }

    pub(crate) fn client(&self) -> &Client {
        &self.inner.client
    }

    /// The queues of a topic that take messages at the moment, for [`Message::queue`]. The list
    /// changes during an outage: for order, use [`Message::group`] instead of hashing over it.
    pub async fn queues(&self, topic: &str) -> Result<Vec<Queue>> {
        let route = self.inner.engine.routes.get(topic).await?;
        // The new broker of a queue opens it a moment after the old one has given it up.
        let arrives = |queue: &Queue| {
            queue.has_moved()
                && route.master(queue.host()).is_some_and(|on| queue.number() >= on.write_queues)
        };
        let here =
            select::targets(&route).into_iter().filter(|it| it.is_here || arrives(&it.queue));
        Ok(here.map(|target| (*target.queue).clone()).collect())
    }

    /// Number and bytes of the messages that were taken and are not acknowledged yet.
    pub fn in_flight(&self) -> (usize, usize) {
        self.inner.engine.window.in_use()
    }

    /// Sends every message taken so far without [lingering](ProducerBuilder::linger), and waits until
    /// each is acknowledged or has failed. Other tasks can send meanwhile. Failures are returned by
    /// the [`Delivery`], or by [`close`](Producer::close).
    pub async fn flush(&self) {
        self.inner.engine.flush_accepted().await;
    }

    /// Takes no more messages, and waits at most `limit` for those in flight.
    ///
    /// Fails if the limit ends first, or if a message from [`enqueue`](Producer::enqueue) has failed
    /// at any time and its [`Delivery`] has not returned the error. Each failure is reported once.
    /// An error from a `Delivery` also stands for the deliveries that you hold at that moment and
    /// drop afterwards, as `delivery.await?` in a loop does.
    pub async fn close(&self, limit: Duration) -> Result<()> {
        if let Some(checking) = &self.inner.checking {
            checking.stop();
        }
        closing::close(Arc::<Engine>::clone(&self.inner.engine), limit, closing::Mode::Graceful)
            .await
    }
}

/// Checks whether the messages can be one batch. Returns their size, estimated.
fn check_batch(messages: &[Message]) -> Result<usize> {
    let Some(first) = messages.first() else { return Ok(0) };
    let alike = |message: &Message| {
        message.topic == first.topic
            // A message group only chooses the queue.
            && (message.group == first.group || first.queue.is_some())
            && message.queue == first.queue
            && message.flush == first.flush
            && (message.deliver_ms != 0) == (first.deliver_ms != 0)
    };
    if !messages.iter().all(alike) {
        let text = "all messages of a batch need the same topic, message group, queue and flush, and \
                    either all or none of them are delayed";
        return Err(Error::invalid("send", text).on(first.topic()));
    }
    let max = limits::BATCH_RECORDS_MAX;
    if messages.len() > max {
        let text = format!("the batch has {} messages; at most {max} are allowed", messages.len());
        return Err(Error::invalid("send", text).on(first.topic()));
    }
    Ok(messages.iter().map(estimate).sum())
}
