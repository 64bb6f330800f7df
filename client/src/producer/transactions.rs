//! Producers begin transactions.

use super::Producer;
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;
use crate::telemetry::SendSpan;
use crate::transaction::{Transaction, TransactionLocation};
use crate::types::unix_ms;
use ringmq_schema::placement::shard_of_queue;
use ringmq_schema::stored_id::StoredId;
use std::sync::Arc;
use std::time::{Instant, SystemTime};

const BEGIN: &str = "begin a transaction";

impl Producer {
    /// Stores a half message, which is not delivered until its transaction is committed. The
    /// producer must be built with [`transactional`](crate::ProducerBuilder::transactional).
    ///
    /// The message can have no delivery time and no message group: it enters its queue at the commit,
    /// which a check-back can make long after those of later messages.
    ///
    /// ```no_run
    /// # use ringmq::{Client, Message, Resolution};
    /// # async fn pay() -> Result<(), std::io::Error> { Ok(()) }
    /// # async fn is_paid(order: &str) -> bool { true }
    /// # async fn example(client: Client) -> ringmq::Result<()> {
    /// let orders = client
    ///     .producer("order-service")
    ///     .transactional(|message| async move {
    ///         let order = message.keys().first().map_or("", |key| *key).to_owned();
    ///         if is_paid(&order).await { Resolution::Commit } else { Resolution::Unknown }
    ///     })
    ///     .build()
    ///     .await?;
    /// let transaction = orders.begin(Message::new("orders", "paid").key("42")).await?;
    /// match pay().await {
    ///     Ok(()) => drop(transaction.commit().await?),
    ///     Err(_) => transaction.rollback().await?,
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn begin(&self, message: Message) -> Result<Transaction> {
        let engine = &self.inner.engine;
        let invalid = |text: &str| Error::invalid(BEGIN, text).on(message.topic());
        if self.inner.check_backs.is_none() {
            let text = "the producer has no handler for transaction check-backs: build it with \
                        `transactional`";
            return Err(invalid(text));
        }
        if message.deliver_ms != 0 {
            return Err(invalid("a message is either delayed or part of a transaction"));
        }
        if message.group.is_some() && !engine.settings.is_relaying {
            return Err(invalid(
                "a message of a transaction cannot have a message group: it enters its queue at the \
                 commit, so later messages could overtake it. Use a key instead, or send it to a FIFO \
                 topic after your own transaction has committed",
            ));
        }
        let mut half = message;
        let mut sending = SendSpan::begin(std::slice::from_mut(&mut half));
        engine.settings.compression.compress_body(&mut half);
        half.transaction_group = Some(engine.settings.name.as_str().into());
        if let Some(after) = half.check_after {
            let born_ms = half.born_ms.unwrap_or_else(|| unix_ms(SystemTime::now()));
            let after_ms = i64::try_from(after.as_millis()).unwrap_or(i64::MAX).max(1);
            half.deliver_ms = born_ms.saturating_add(after_ms);
        }
        let deadline = Instant::now() + engine.settings.timeout;
        let bytes = super::estimate_record_bytes(&half);
        let half = [half];
        let topic = &half[0].topic;
        let deliveries = self.submit_batch(&half, bytes, deadline).await?;
        let Some(delivery) = deliveries.into_iter().next() else {
            return Err(Error::protocol(BEGIN, "the message was not taken"));
        };
        let sent = delivery.await;
        sending.end(&sent);
        let receipt = sent.map_err(|error| error.during(BEGIN))?;
        let route = engine.routes.get(topic).await?;
        let broker = receipt.queue.host();
        let queue = &receipt.queue;
        // A broker that has just returned may respond before the route lists it again.
        let mut known = route.brokers.iter().chain(&route.away);
        let Some(master) = known.find(|known| known.broker == *broker) else {
            let text = "the topic's route does not name the broker at the moment";
            return Err(Error::new(ErrorKind::Unreachable, BEGIN, text).on(&**broker));
        };
        let Some((_, position)) = receipt.due_ms_and_position else {
            return Err(Error::protocol(BEGIN, "the broker delivered the message at once"));
        };
        let shard = shard_of_queue(master.topic_id, queue.number_on_host(), master.shards);
        Ok(Transaction {
            rpc: self.inner.client.admin().rpc(),
            location: TransactionLocation {
                broker: Arc::clone(broker),
                broker_shard_count: master.shards,
                half_message_id: StoredId { shard, position },
                message_id: Some(receipt.message_id),
            },
            queue: Arc::clone(queue),
            message_id: receipt.message_id,
        })
    }
}
