//! Replies, and how a consumer sends one.

use crate::compression::Compression;
use crate::connection::RequestHeader;
use crate::error::{Error, Result};
use crate::message::Message;
use crate::pool::{ConnectionKey, ConnectionPurpose};
use crate::record::Record;
use crate::retry::RetryDeadline;
use crate::rpc::BrokerRpc;
use crate::types::{Flush, MessageId, ReplyAddress, unix_ms};
use bytes::Bytes;
use ringmq_schema::build::RecordBuilder;
use ringmq_schema::error::Status;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::reply as wire;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::SystemTime;

const REPLY: &str = "reply";
const REQUESTER_GONE: &str = "no requester is waiting for replies: it has disconnected";

/// What a consumer replied to a request.
#[derive(Debug, Clone)]
pub struct Reply {
    record: Record,
}

impl Reply {
    pub(super) fn new(record: Record) -> Reply {
        Reply { record }
    }

    /// The body.
    pub fn body(&self) -> &[u8] {
        self.record.body()
    }

    /// The body, to keep: shares the received bytes.
    pub fn body_bytes(&self) -> Bytes {
        self.record.body_bytes()
    }

    /// The tag.
    pub fn tag(&self) -> Option<&str> {
        self.record.tag()
    }

    /// Its keys.
    pub fn keys(&self) -> Vec<&str> {
        self.record.keys()
    }

    /// The value of a property.
    pub fn property(&self, key: &str) -> Option<&str> {
        self.record.property(key)
    }

    /// Its properties, in the consumer's order.
    pub fn properties(&self) -> Vec<(&str, &str)> {
        self.record.properties()
    }

    /// The flag, a number that only the application interprets.
    pub fn flag(&self) -> i32 {
        self.record.flag()
    }

    /// The reply's message id, assigned by the consumer.
    pub fn message_id(&self) -> MessageId {
        self.record.message_id()
    }
}

impl Record {
    /// Sends a reply to the producer, which waits for one if [`Record::wants_reply`]. Replies are not stored.
    ///
    /// An error of kind [`NotFound`](crate::ErrorKind::NotFound) says that the producer has gone. A reply that comes after the producer
    /// has given up, or is not the first, is dropped without an error.
    /// If a listener fails with the text of that error, the request becomes a dead letter at once.
    ///
    /// ```no_run
    /// # async fn example(client: ringmq::Client) -> ringmq::Result<()> {
    /// # use ringmq::{Filter, Record};
    /// let prices = client.push_consumer("prices").subscribe("prices", Filter::all());
    /// let prices = prices.listen(|question: Record| async move {
    ///     if question.wants_reply() { question.reply("12 EUR").await } else { Ok(()) }
    /// });
    /// # prices.await?; Ok(()) }
    /// ```
    pub async fn reply(&self, body: impl Into<Bytes>) -> Result<()> {
        self.reply_with(Message::new("", body)).await
    }

    /// Like [`Record::reply`], with tag, keys, properties and flag. The topic of `message` is
    /// ignored, as are its queue, message group and delivery time.
    pub async fn reply_with(&self, message: Message) -> Result<()> {
        let Some(address) = self.reply_address() else {
            let text = "the message is not a request: its producer does not expect a reply";
            return Err(Error::invalid(REPLY, text).on(self.topic()));
        };
        let Some(route) = self.reply_route() else {
            let text = "the record was not received by a consumer";
            return Err(Error::invalid(REPLY, text).on(self.topic()));
        };
        let sent = send_reply_to(&route.rpc, &address, self.topic(), message).await;
        if sent.as_ref().is_err_and(|error| error.status() == Some(Status::NotFound)) {
            route.is_requester_gone.store(true, Ordering::Relaxed);
        }
        sent
    }
}

/// Sends the reply to a request of this topic.
pub(crate) async fn send_reply_to(
    rpc: &BrokerRpc,
    address: &ReplyAddress,
    topic: &str,
    mut message: Message,
) -> Result<()> {
    let Some((broker, shard, name)) = parse_inbox(&address.inbox) else {
        let text = format!("{:?} is not a reply inbox", address.inbox);
        return Err(Error::protocol(REPLY, text).on(topic));
    };
    Compression::default().compress_body(&mut message);
    (message.deliver_ms, message.group) = (0, None);
    message.reply_address = Some(Arc::new(address.clone()));
    let id = uuid::Uuid::now_v7().into_bytes();
    let mut records = Vec::new();
    let built = message.with_spec(id, unix_ms(SystemTime::now()), Flush::Default, |spec| {
        RecordBuilder::new().append(&mut records, 0, 0, spec)
    });
    built.map_err(|error| Error::invalid(REPLY, error).on(topic))?;
    send_with_retry(
        rpc,
        &ConnectionKey::broker(&broker.into(), shard, ConnectionPurpose::Produce),
        name,
        &records.into(),
    )
    .await
}

/// Sends a reply, and retries within the request timeout. The requester drops duplicates.
async fn send_with_retry(
    rpc: &BrokerRpc,
    key: &ConnectionKey,
    inbox: &str,
    records: &Bytes,
) -> Result<()> {
    let mut retry = RetryDeadline::new(rpc.timeout);
    loop {
        let timeout = retry.remaining();
        let sent = async {
            let connection = rpc.pool.get(key).await?;
            let request = RequestHeader::new(Opcode::Reply, REPLY).shard(key.shard);
            let sent = connection.call_with_records(request, timeout, records, |fbb| {
                let inbox = Some(fbb.create_string(inbox));
                wire::Reply::create(fbb, &wire::ReplyArgs { inbox })
            });
            sent.await.map_err(Error::mark_never_sent)
        };
        let error = match tokio::time::timeout(timeout, sent).await {
            Ok(Ok(_)) => return Ok(()),
            Ok(Err(mut error)) if error.status() == Some(Status::NotFound) => {
                error.set_message(REQUESTER_GONE);
                error.on(inbox)
            }
            Ok(Err(error)) => error,
            Err(_) => retry.timeout_error(REPLY, &key.broker),
        };
        retry.back_off(error.during(REPLY)).await?;
    }
}

/// Broker, shard and name of an inbox.
pub(crate) fn parse_inbox(inbox: &str) -> Option<(&str, u16, &str)> {
    let (place, name) = inbox.rsplit_once('/')?;
    let (broker, shard) = place.rsplit_once('/')?;
    Some((broker, shard.parse().ok()?, name))
}
