//! Settings of a producer.

use super::check_backs::CheckBackHandler;
use super::{Producer, create};
use crate::boxed::BoxFuture;
use crate::client::Client;
use crate::compression::Compression;
use crate::error::Result;
use crate::record::Record;
use crate::transaction::Resolution;
use crate::types::{AutoCreateQueues, Flush};
use ringmq_schema::limits::BODY_BYTES_MAX;
use std::future::Future;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Settings of a [`Producer`].
#[derive(Clone)]
#[must_use]
pub struct ProducerBuilder {
    client: Client,
    pub(super) settings: ProducerSettings,
    topics_to_resolve: Vec<String>,
    check_back_handler: Option<Arc<CheckBackHandler>>,
}

#[derive(Debug, Clone)]
pub(super) struct ProducerSettings {
    pub(super) name: String,
    pub(super) timeout: Duration,
    pub(super) retries: u32,
    pub(super) max_in_flight: usize,
    pub(super) max_in_flight_bytes: usize,
    pub(super) fail_fast: bool,
    pub(super) linger: Duration,
    pub(super) batch_bytes: usize,
    pub(super) flush: Flush,
    pub(super) accept_weaker: bool,
    pub(super) compression: Compression,
    pub(super) idempotent: bool,
    pub(super) avoid_slow_brokers: bool,
    pub(super) skips_message_type_check: bool,
    /// See [`relaying`](crate::gateway::relaying).
    pub(super) is_relaying: bool,
    pub(super) auto_create_queues: AutoCreateQueues,
}

impl Client {
    /// Returns the builder of a producer. The name appears in logs and errors. For transactions, it
    /// is also the name of the producer group.
    pub fn producer(&self, name: impl Into<String>) -> ProducerBuilder {
        ProducerBuilder::new(self.clone(), name.into())
    }
}

impl ProducerBuilder {
    pub(crate) fn new(client: Client, name: String) -> ProducerBuilder {
        let settings = ProducerSettings {
            name,
            timeout: Duration::from_secs(3),
            retries: 2,
            max_in_flight: 65_536,
            max_in_flight_bytes: 64 << 20,
            fail_fast: false,
            linger: Duration::ZERO,
            batch_bytes: 128 << 10,
            flush: Flush::Default,
            accept_weaker: false,
            compression: Compression::default(),
            idempotent: false,
            avoid_slow_brokers: false,
            skips_message_type_check: false,
            is_relaying: false,
            auto_create_queues: AutoCreateQueues::OnEachBroker(
                ringmq_schema::limits::QUEUES_DEFAULT,
            ),
        };
        ProducerBuilder {
            client,
            settings,
            topics_to_resolve: Vec::new(),
            check_back_handler: None,
        }
    }

    /// Queries the route of this topic when the producer is built. If no broker has the topic, it is
    /// created where the brokers want that (`auto_create_topics`); otherwise building fails.
    pub fn topic(mut self, topic: impl Into<String>) -> ProducerBuilder {
        self.topics_to_resolve.push(topic.into());
        self
    }

    /// Timeout for a send with all its retries. It counts from the call of
    /// [`send`](Producer::send), or from when [`enqueue`](Producer::enqueue) has accepted the
    /// message. Default: 3 s.
    ///
    /// The timeout restarts whenever a message moves up behind earlier ones that its broker is
    /// receiving or acknowledging, so a slow link, a rate limit or a quota delays sends and does not
    /// fail them. It is also extended while the application blocks the runtime.
    pub fn timeout(mut self, timeout: Duration) -> ProducerBuilder {
        self.settings.timeout = crate::deadline::capped(timeout);
        self
    }

    /// How often a failed send is retried. Default: 2. A broker
    /// that cannot be reached, or that rejects messages for a while because it is busy or its disk
    /// is full, does not count as a retry: the producer tries again until the timeout. With 0
    /// retries, such an error is returned at once.
    pub fn retries(mut self, retries: u32) -> ProducerBuilder {
        self.settings.retries = retries;
        self
    }

    /// Size of the window in messages: at most this many are accepted and not acknowledged yet.
    /// Default: 65 536. Messages with a message group or a chosen queue take at most half of it
    /// while the broker of their queue does not respond, so that others can be sent meanwhile.
    pub fn max_in_flight(mut self, messages: usize) -> ProducerBuilder {
        self.settings.max_in_flight = messages.max(1);
        self
    }

    /// Size of the window in bytes. Default: 64 MiB. A larger message is sent alone.
    pub fn max_in_flight_bytes(mut self, bytes: usize) -> ProducerBuilder {
        self.settings.max_in_flight_bytes = bytes.max(1);
        self
    }

    /// With a full window, fail with [`ErrorKind::WindowFull`](crate::ErrorKind::WindowFull)
    /// instead of waiting. Default: off.
    pub fn fail_fast(mut self, fail_fast: bool) -> ProducerBuilder {
        self.settings.fail_fast = fail_fast;
        self
    }

    /// How long a message may wait for others to share its batch. Default: 0, which sends all
    /// waiting messages together at once. At most half of the timeout applies.
    pub fn linger(mut self, linger: Duration) -> ProducerBuilder {
        self.settings.linger = linger;
        self
    }

    /// Size at which a batch is sent without waiting for more messages, at most 4 MiB.
    /// Default: 128 KiB.
    pub fn batch_bytes(mut self, bytes: usize) -> ProducerBuilder {
        self.settings.batch_bytes = bytes.min(BODY_BYTES_MAX);
        self
    }

    /// When messages are acknowledged that have no [`flush`](crate::Message::flush) of their own.
    /// Default: as the topic is set.
    pub fn flush(mut self, flush: Flush) -> ProducerBuilder {
        self.settings.flush = flush;
        self
    }

    /// Returns `Ok` for messages that are stored but under-replicated or not flushed;
    /// [`SendReceipt::status`](crate::SendReceipt::status) says how. Default: off, they are errors
    /// of kind [`ErrorKind::StoredWeaker`](crate::ErrorKind::StoredWeaker).
    pub fn accept_weaker(mut self, accept: bool) -> ProducerBuilder {
        self.settings.accept_weaker = accept;
        self
    }

    /// How large bodies are compressed. Default: LZ4.
    pub fn compression(mut self, compression: Compression) -> ProducerBuilder {
        self.settings.compression = compression;
        self
    }

    /// Never stores a message in two queues. Default: off.
    ///
    /// With either setting, a queue recognises a batch that arrives again, also after a restart or a
    /// failover. So a message that may be stored is sent again to its own queue. By default, it goes to
    /// another broker if its own has not responded after half of the timeout, or after 5 s, and can then
    /// be stored twice. With this option it stays until the timeout, and the error is then of kind
    /// [`ErrorKind::Unknown`](crate::ErrorKind::Unknown). Delayed messages, and those with a message
    /// group or a chosen queue, always stay.
    pub fn idempotent(mut self, idempotent: bool) -> ProducerBuilder {
        self.settings.idempotent = idempotent || self.check_back_handler.is_some();
        self
    }

    /// Sends less to brokers that respond slowly. Default: off, which spreads messages evenly over
    /// the queues of all brokers that work.
    ///
    /// After a response that took at least 550 ms, a broker gets no new messages for 2 s; after 1.8
    /// s, 3 s, 5 s or 15 s, for 5 s, 6 s, 10 s or 30 s. If all brokers are avoided, the one that is
    /// free soonest gets them. Messages with a message group or a chosen queue keep their queue.
    ///
    /// A broker that failed, or does not respond, is avoided with either setting.
    pub fn avoid_slow_brokers(mut self, avoid: bool) -> ProducerBuilder {
        self.settings.avoid_slow_brokers = avoid;
        self
    }

    /// Lets the producer [begin](Producer::begin) transactions. Its name is the name of its producer
    /// group.
    ///
    /// `check` looks up how the local transaction of a message ended. A broker checks back when
    /// neither a commit nor a rollback came, for example because the producer crashed: first after
    /// 6 s, then each 30 s, 15 times, unless it is set otherwise. It asks any producer of the
    /// group, so `check` must also know the transactions of the others: look into the database that
    /// they share. A check that takes longer than a minute is cancelled, and the broker checks back
    /// again.
    ///
    /// Such a producer is also [idempotent](ProducerBuilder::idempotent).
    pub fn transactional<C, F>(mut self, check: C) -> ProducerBuilder
    where
        C: Fn(Record) -> F + Send + Sync + 'static,
        F: Future<Output = Resolution> + Send + 'static,
    {
        self.check_back_handler = Some(Arc::new(move |record| Box::pin(check(record))));
        // A half message that is sent again would be a second transaction, and be committed too.
        self.settings.idempotent = true;
        self
    }

    /// See [`ordered_topics`](crate::gateway::ordered_topics).
    pub(crate) fn auto_create_queues(mut self, queues: AutoCreateQueues) -> ProducerBuilder {
        self.settings.auto_create_queues = queues;
        self
    }

    /// See [`any_type`](crate::gateway::any_type).
    pub(crate) fn skip_message_type_check(mut self, any_type: bool) -> ProducerBuilder {
        self.settings.skips_message_type_check = any_type;
        self
    }

    /// See [`relaying`](crate::gateway::relaying).
    pub(crate) fn relaying(mut self) -> ProducerBuilder {
        self.settings.is_relaying = true;
        self
    }

    /// Builds the producer.
    pub async fn build(self) -> Result<Producer> {
        self.start().await
    }

    fn start(mut self) -> BoxFuture<'static, Result<Producer>> {
        Box::pin(async move {
            for topic in &self.topics_to_resolve {
                let deadline = Instant::now() + self.client.inner.request_timeout();
                create::resolve_or_create_topic(
                    &self.client,
                    topic,
                    self.settings.auto_create_queues,
                    deadline,
                )
                .await?;
                self.client.inner.routes().get(topic).await?;
            }
            self.settings.linger = self.settings.linger.min(self.settings.timeout / 2);
            Ok(Producer::new(self.client, self.settings, self.check_back_handler))
        })
    }
}
