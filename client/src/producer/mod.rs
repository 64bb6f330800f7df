//! Producers.

mod admission;
mod builder;
mod check_backs;
mod completion;
mod create;
mod deadlines;
mod driver;
mod engine;
mod fences;
pub(crate) mod forward;
mod lane;
mod ledger;
mod order;
mod receipt;
mod select;
mod state;
mod traced;
mod transactions;
mod unrouted;
mod window;

pub use builder::ProducerBuilder;
pub use receipt::Delivery;

use crate::background::spawn_with_shutdown_hook;
use crate::client::Client;
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;
use crate::registration::ProducerOrConsumerRegistration;
use crate::route::TopicRoute;
use crate::telemetry::SendSpan;
use crate::types::{Queue, RecallHandle, SendReceipt};
use crate::{closing, deadline, pacing};
use check_backs::{CheckBackHandler, CheckBackTask};
pub(crate) use engine::estimate_record_bytes;
use engine::{AcceptResult, ProducerEngine, SendMode};
use ringmq_schema::limits;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tracing::Instrument;
use window::{SendWindow, WindowPermit};

/// Sends messages. Clones share one window. After the last clone is dropped, messages in flight are
/// still sent.
#[derive(Clone)]
pub struct Producer {
    inner: Arc<ProducerInner>,
}

struct ProducerInner {
    engine: Arc<ProducerEngine>,
    /// Keeps the client's connections open while something may be sent.
    client: Client,
    /// Responds to the brokers' transaction check-backs.
    check_backs: Option<CheckBackTask>,
    /// The registration that makes the producer visible to operators.
    _role: ProducerOrConsumerRegistration,
}

impl Drop for ProducerInner {
    fn drop(&mut self) {
        self.engine.stop_accepting();
    }
}

/// The space that a send takes in a send window.
#[derive(Clone, Copy)]
struct SendSize {
    messages: usize,
    bytes: usize,
}

impl Producer {
    fn new(
        client: Client,
        settings: builder::ProducerSettings,
        check: Option<Arc<CheckBackHandler>>,
    ) -> Producer {
        let engine = Arc::new(ProducerEngine::new(&client.inner, settings));
        client.inner.close_on_shutdown(&engine);
        let span = tracing::info_span!("producer", name = engine.settings.name);
        let orphan = Arc::clone(&engine);
        spawn_with_shutdown_hook(Arc::clone(&engine).drive().instrument(span), move || {
            orphan.fail_all(Error::runtime_ended);
            orphan.driver_done.send_replace(true);
        });
        let group = &engine.settings.name;
        let check_backs =
            check.map(|check| CheckBackTask::spawn(client.admin(), group.clone(), check));
        let _role = client.inner.pool().registrations.register_producer(group);
        Producer { inner: Arc::new(ProducerInner { engine, client, check_backs, _role }) }
    }

    /// Sends a message and waits for its acknowledgement. Failed attempts are retried under the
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
            let delivery = self.submit(&mut message, SendMode::Awaited).await?;
            // The batch has its own copy of the message.
            drop(message);
            delivery.await
        }
        .instrument(span)
        .await
    }

    /// Waits for space in the window, takes the message, and returns a future of its
    /// acknowledgement. A producer with [`fail_fast`](ProducerBuilder::fail_fast) does not wait for
    /// space, but fails at once. Messages that one task enqueues for one queue are stored in this
    /// order, unless one of them must be sent again.
    ///
    /// Messages of a message group always keep their order. If one fails, the later ones fail with
    /// [`ErrorKind::EarlierSendFailed`], and so do new sends until its [`Delivery`] has returned the
    /// error. If you have dropped that `Delivery`, only the next send fails.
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
        self.submit(&mut message, SendMode::Enqueued).await
    }

    /// Submits a message to the engine, with telemetry. Borrows it, because each `async fn` that
    /// owned it would copy it twice.
    async fn submit(&self, message: &mut Message, mode: SendMode) -> Result<Delivery> {
        let mut sending = SendSpan::begin(std::slice::from_mut(message));
        let mut result = self.accept(message, mode).await;
        match &mut result {
            Ok(delivery) => delivery.telemetry_span = sending,
            Err(_) => sending.end(&result),
        }
        result
    }

    async fn accept(&self, message: &mut Message, mode: SendMode) -> Result<Delivery> {
        // A loop that only enqueues must let the tasks of the connections run.
        tokio::task::coop::consume_budget().await;
        let engine = &self.inner.engine;
        let mut may_yield = mode == SendMode::Enqueued;
        if mode == SendMode::Enqueued && engine.is_congested() && !engine.settings.fail_fast {
            engine.wait_for_admission().await;
        }
        // Concurrent sends are admitted one by one, or they would flood the link together. An ordered
        // lane cannot flood it, because it has one batch in flight.
        if mode == SendMode::Awaited
            && engine.is_congested()
            && !engine.settings.fail_fast
            && message.group.is_none()
            && message.queue.is_none()
        {
            Box::pin(engine.wait_for_turn()).await;
        }
        let mut deadline =
            (mode == SendMode::Awaited).then(|| Instant::now() + engine.settings.timeout);
        engine.settings.compression.compress_body(message);
        let size = SendSize { messages: 1, bytes: estimate_record_bytes(message) };
        let topic = message.topic();
        let mut permit =
            Some(self.reserve_space(&engine.window, size, deadline.as_mut(), topic).await?);
        loop {
            match engine.accept(message, &mut permit, mode, deadline, may_yield) {
                Ok(AcceptResult::Accepted(delivery)) => return Ok(delivery),
                Ok(AcceptResult::NeedsYield) => pacing::yield_to_io().await,
                Ok(AcceptResult::NeedsRoute) => {
                    let deadline =
                        deadline.get_or_insert_with(|| Instant::now() + engine.settings.timeout);
                    self.resolve_topic(topic, deadline).await?;
                }
                Err(error) => {
                    drop(permit.take());
                    // `enqueue` waits for space without a timeout.
                    deadline = deadline.filter(|_| mode == SendMode::Awaited);
                    permit = Some(
                        self.reserve_when_broker_unblocks(error, size, deadline.as_mut(), topic)
                            .await?,
                    );
                }
            }
            may_yield = false;
        }
    }

    /// Reserves space in a window. Waits for it until the deadline, unless the producer fails fast.
    async fn reserve_space<'a>(
        &self,
        window: &'a SendWindow,
        SendSize { messages, bytes }: SendSize,
        deadline: Option<&mut Instant>,
        topic: &str,
    ) -> Result<WindowPermit<'a>> {
        let full = match window.try_acquire(messages, bytes) {
            Ok(permit) => return Ok(permit),
            Err(full) => full.on(topic),
        };
        if self.inner.engine.settings.fail_fast {
            return Err(full);
        }
        let Some(deadline) = deadline else { return Ok(window.acquire(messages, bytes).await) };
        let taking = pin!(window.acquire(messages, bytes));
        // Boxed, because every send would otherwise copy its size.
        match Box::pin(deadline::timeout_excluding_stalls(deadline, taking)).await {
            Ok(permit) => Ok(permit),
            Err(_) => {
                let text = "the send window had no space before the deadline";
                Err(Error::new(ErrorKind::Timeout, "send", text).on(topic).caused_by(full))
            }
        }
    }

    /// Reserves window space for messages that were rejected because too many others wait for the
    /// same broker. Waits until there are fewer. Returns any other error.
    async fn reserve_when_broker_unblocks(
        &self,
        error: Error,
        size: SendSize,
        mut deadline: Option<&mut Instant>,
        topic: &str,
    ) -> Result<WindowPermit<'_>> {
        let engine = &self.inner.engine;
        if error.kind() != ErrorKind::WindowFull || engine.settings.fail_fast {
            return Err(error);
        }
        drop(
            self.reserve_space(
                &engine.unresponsive_broker_window,
                size,
                deadline.as_deref_mut(),
                topic,
            )
            .await?,
        );
        self.reserve_space(&engine.window, size, deadline, topic).await
    }

    /// Sends a message without an acknowledgement. Fails if the window is full; later failures are
    /// reported only if they happen while the producer closes. It may be called on any thread.
    pub fn send_oneway(&self, mut message: Message) -> Result<()> {
        let engine = &self.inner.engine;
        SendSpan::begin(std::slice::from_mut(&mut message));
        engine.settings.compression.compress_body(&mut message);
        let bytes = estimate_record_bytes(&message);
        let mut permit = Some(engine.window.try_acquire(1, bytes)?);
        engine.accept(&message, &mut permit, SendMode::OneWay, None, false)?;
        // A batch has not taken over the space if the route is unknown.
        permit.map_or(Ok(()), |permit| engine.accept_unrouted(&self.inner.client, message, permit))
    }

    /// Sends messages of one topic to one queue as one batch of at most 4 MiB. Either all are
    /// stored, one after the other, or none.
    pub async fn send_batch(
        &self,
        messages: impl IntoIterator<Item = Message>,
    ) -> Result<Vec<SendReceipt>> {
        let mut messages: Vec<Message> = messages.into_iter().collect();
        let mut sending = SendSpan::begin(&mut messages);
        let sent = self.send_all(messages).await;
        sending.end(&sent);
        sent
    }

    async fn send_all(&self, mut messages: Vec<Message>) -> Result<Vec<SendReceipt>> {
        let engine = &self.inner.engine;
        messages.iter_mut().for_each(|message| engine.settings.compression.compress_body(message));
        let bytes = check_batch_and_estimate_bytes(&messages)?;
        if messages.is_empty() {
            return Ok(Vec::new());
        }
        let deadline = Instant::now() + engine.settings.timeout;
        let deliveries = self.submit_batch(&messages, bytes, deadline).await?;
        // The batch has a copy of the bodies. Their memory is still in the caches of the CPU, and the
        // next batch can use it.
        drop(messages);
        Delivery::await_batch(deliveries).await
    }

    /// Submits messages as a batch of their own.
    async fn submit_batch(
        &self,
        messages: &[Message],
        bytes: usize,
        mut deadline: Instant,
    ) -> Result<Vec<Delivery>> {
        let engine = &self.inner.engine;
        let size = SendSize { messages: messages.len(), bytes };
        let topic = messages[0].topic();
        let mut permit =
            Some(self.reserve_space(&engine.window, size, Some(&mut deadline), topic).await?);
        loop {
            match engine.accept_batch(messages, &mut permit, deadline) {
                Ok(Some(deliveries)) => return Ok(deliveries),
                Ok(None) => self.resolve_topic(topic, &mut deadline).await?,
                Err(error) => {
                    drop(permit.take());
                    permit = Some(
                        self.reserve_when_broker_unblocks(error, size, Some(&mut deadline), topic)
                            .await?,
                    );
                }
            }
        }
    }

    /// Recalls a delayed message. After `Ok` it will never be delivered. An error of kind
    /// [`ErrorKind::NotFound`] means that it was already delivered or recalled.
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
    pub(crate) async fn resolve_topic(&self, topic: &str, deadline: &mut Instant) -> Result<()> {
        create::resolve_for_send(
            &self.inner.client,
            topic,
            self.inner.engine.settings.auto_create_queues,
            deadline,
        )
        .await
    }

    /// Waits until a topic is known, as the first send to it does. If that creates the topic
    /// (`auto_create_topics`), it gets this many queues on each broker instead of 8.
    pub async fn prepare_topic(&self, topic: &str, queues: u32) -> Result<()> {
        let engine = &self.inner.engine;
        if engine.routes.cached_or_empty(topic).is_some_and(|route| !route.is_unknown()) {
            return Ok(());
        }
        ringmq_schema::names::check_topic(topic)
            .map_err(|error| Error::invalid("send", error).on(topic))?;
        let deadline = Instant::now() + engine.settings.timeout;
        create::resolve_or_create_topic(
            &self.inner.client,
            topic,
            crate::types::AutoCreateQueues::OnEachBroker(queues),
            deadline,
        )
        .await
    }

    /// The route that the next send to a topic uses.
    pub(crate) async fn route_for_send(&self, topic: &str) -> Result<Arc<TopicRoute>> {
        let engine = &self.inner.engine;
        let known = || engine.routes.cached_or_empty(topic).filter(|route| !route.is_unknown());
        let mut deadline = Instant::now() + engine.settings.timeout;
        loop {
            match known() {
                Some(route) => return Ok(route),
                None => self.resolve_topic(topic, &mut deadline).await?,
            }
        }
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
                && route
                    .master(queue.host())
                    .is_some_and(|on| queue.number_on_host() >= on.write_queues)
        };
        let here = select::writable_targets(&route)
            .into_iter()
            .filter(|it| it.is_online || arrives(&it.queue));
        Ok(here.map(|target| (*target.queue).clone()).collect())
    }

    /// Number and bytes of the messages that were accepted and are not acknowledged yet.
    pub fn in_flight(&self) -> (usize, usize) {
        self.inner.engine.window.in_use()
    }

    /// Sends every message accepted so far without [lingering](ProducerBuilder::linger), and waits
    /// until each is acknowledged or has failed. Other tasks can send meanwhile. Failures are
    /// returned by the [`Delivery`], or by [`close`](Producer::close).
    pub async fn flush(&self) {
        self.inner.engine.flush_accepted().await;
    }

    /// Accepts no more messages, and waits at most `timeout` for those in flight.
    ///
    /// Fails if the timeout expires first, or if a message from [`enqueue`](Producer::enqueue) has
    /// failed at any time and its [`Delivery`] has not returned the error. Each failure is reported
    /// once.
    pub async fn close(&self, timeout: Duration) -> Result<()> {
        if let Some(check_backs) = &self.inner.check_backs {
            check_backs.stop();
        }
        closing::close(
            Arc::<ProducerEngine>::clone(&self.inner.engine),
            timeout,
            closing::CloseMode::Graceful,
        )
        .await
    }
}

/// Checks whether the messages can be one batch. Returns their size, estimated.
fn check_batch_and_estimate_bytes(messages: &[Message]) -> Result<usize> {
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
    Ok(messages.iter().map(estimate_record_bytes).sum())
}

pub(crate) fn has_writable_queue(route: &TopicRoute) -> bool {
    !select::writable_targets(route).is_empty()
}
