//! Stored messages as a consumer receives them, in the bytes that came from the socket.
//!
//! Invariants:
//! - a `Record` exists only after its header checksum, payload checksum and flatbuffer were
//!   verified;
//! - body and tag are ranges of `bytes`, so nothing is copied until the user asks for it.

use crate::compression;
use crate::error::Error;
use crate::message::Message;
use crate::rpc::BrokerRpc;
use crate::types::{
    Flush, ID_PROPERTY, MessageId, Queue, ReplyAddress, StoredMessageId, from_unix_ms, unix_ms,
};
use bytes::Bytes;
use ringmq_schema::build::{MessageSpec, RecordBuilder};
use ringmq_schema::fields::MessageFields;
use ringmq_schema::message::Message as Field;
use ringmq_schema::names::RETRY_PREFIX;
use ringmq_schema::record::{self, RecordHeader, RecordRef};
use ringmq_schema::zerocopy::FromBytes;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::SystemTime;

/// A message of a queue. Clones share its bytes. A record keeps the bytes of its whole fetch in
/// memory, about 1 MiB.
#[derive(Clone)]
pub struct Record {
    queue: Arc<Queue>,
    shard: u16,
    bytes: Bytes,
    /// The body as it is stored, perhaps compressed.
    body: Range<u32>,
    /// The decompressed body, if the stored one is compressed. Boxed, because records are moved
    /// several times on their way to the user, and most have none.
    decompressed: Option<Box<Bytes>>,
    tag: Range<u32>,
    origin_topic: Range<u32>,
    attempt: u32,
    wants_reply: bool,
    /// For a half message in a check-back: the number of check-backs so far.
    pub(crate) check_backs: u8,
    /// Used to send a reply. Set only in request messages that a consumer received.
    reply_route: Option<Arc<ReplyRoute>>,
}

/// What the clones of a request share.
pub(crate) struct ReplyRoute {
    pub(crate) rpc: BrokerRpc,
    /// A reply has failed because nobody waits for it.
    pub(crate) is_requester_gone: AtomicBool,
}

/// Where a message was stored before it first failed and went to another topic.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Origin {
    /// The queue.
    pub queue: Queue,
    /// Its offset in that queue; `u64::MAX` if that is not known.
    pub offset: u64,
}

impl Record {
    /// The record that a consumer would get for `message`, to test a listener without a broker.
    ///
    /// It is a first delivery, stored at the time of this call at offset 0 of the
    /// [message's queue](Message::queue), or of queue 0 of the broker `test`. A message that exceeds
    /// a limit of its body, tag, keys or properties fails with [`Invalid`](crate::ErrorKind::Invalid).
    ///
    /// ```
    /// # use ringmq::{Message, Record};
    /// let record = Record::from_message(Message::new("orders", "a book").tag("paid"))?;
    /// assert_eq!(record.tag(), Some("paid"));
    /// # Ok::<(), ringmq::Error>(())
    /// ```
    pub fn from_message(message: Message) -> Result<Record, Error> {
        let invalid = |reason: String| Error::invalid("build a record", reason).on(message.topic());
        let queue = message.queue.clone().unwrap_or_else(|| Queue::new(message.topic(), "test", 0));
        let id = message.id.map_or_else(|| uuid::Uuid::now_v7().into_bytes(), |id| id.0);
        let now_ms = unix_ms(SystemTime::now());
        let mut bytes = Vec::new();
        let built =
            message.with_spec(id, message.born_ms.unwrap_or(now_ms), message.flush, |spec| {
                RecordBuilder::new().append(&mut bytes, 0, queue.id, spec)
            });
        built.map_err(|error| invalid(error.to_string()))?;
        let (header, _) = RecordHeader::mut_from_prefix(&mut bytes).expect("it was just built");
        header.store_ms = now_ms.into();
        header.update_checksum();
        Record::verify(&Arc::new(queue), 0, bytes.into()).map_err(invalid)
    }

    /// Verifies the one record that fills `bytes`.
    pub(crate) fn verify(queue: &Arc<Queue>, shard: u16, bytes: Bytes) -> Result<Record, String> {
        let (_, found) = record::read_at(&bytes, 0).map_err(|error| error.to_string())?;
        let Some(found) = found else { return Err("a control record".to_owned()) };
        found.check_header().map_err(|error| error.to_string())?;
        Record::verify_payload(Arc::clone(queue), shard, bytes).map_err(|(reason, _)| reason)
    }

    /// Like [`Record::verify`], for a record whose header was verified before. Returns the bytes of
    /// one that cannot be read.
    pub(crate) fn verify_payload(
        queue: Arc<Queue>,
        shard: u16,
        bytes: Bytes,
    ) -> Result<Record, (String, Bytes)> {
        match ParsedPayload::parse(&bytes) {
            Ok(ParsedPayload { body, decompressed, tag, origin_topic, attempt, wants_reply }) => {
                Ok(Record {
                    queue,
                    shard,
                    bytes,
                    body,
                    decompressed,
                    tag,
                    origin_topic,
                    attempt,
                    wants_reply,
                    check_backs: 0,
                    reply_route: None,
                })
            }
            Err(reason) => Err((reason, bytes)),
        }
    }

    /// Attaches the means to send a reply, if the record expects one.
    #[inline]
    pub(crate) fn with_reply_rpc(mut self, rpc: &BrokerRpc) -> Record {
        if self.wants_reply && self.reply_route.is_none() {
            let route = ReplyRoute { rpc: rpc.clone(), is_requester_gone: AtomicBool::new(false) };
            self.reply_route = Some(Arc::new(route));
        }
        self
    }

    pub(crate) fn reply_route(&self) -> Option<&ReplyRoute> {
        self.reply_route.as_deref()
    }

    /// Whether a reply to this delivery has failed because nobody waits for it.
    pub(crate) fn is_requester_gone(&self) -> bool {
        self.reply_route().is_some_and(|route| route.is_requester_gone.load(Ordering::Relaxed))
    }

    /// Where a reply goes.
    pub(crate) fn reply_address(&self) -> Option<ReplyAddress> {
        let correlation = self.fields().string_field(Field::VT_CORRELATION).unwrap_or_default();
        Some(ReplyAddress::new(self.fields().string_field(Field::VT_REPLY_TO)?, correlation))
    }

    /// Whether its producer waits for a reply ([`crate::Producer::request`]), or did when it sent the message.
    pub fn wants_reply(&self) -> bool {
        self.wants_reply
    }

    /// Sets the number of the delivery attempt, as the broker counted it.
    pub(crate) fn with_attempt(mut self, attempt: u32) -> Record {
        self.attempt = attempt;
        self
    }

    pub(crate) fn next_attempt(mut self) -> Record {
        self.attempt += 1;
        self
    }

    pub(crate) fn topic_id(&self) -> u32 {
        self.header().topic.get()
    }

    pub(crate) fn header(&self) -> &RecordHeader {
        let (header, _) =
            RecordHeader::ref_from_prefix(&self.bytes).expect("verified when it was made");
        header
    }

    fn fields(&self) -> MessageFields<'_> {
        MessageFields::parse(&self.bytes[record::HEADER_BYTES..])
            .expect("verified when it was made")
    }

    /// The queue it was read from.
    pub fn queue(&self) -> &Queue {
        &self.queue
    }

    /// Its topic. For a message from a group's retry topic, this is the original topic.
    pub fn topic(&self) -> &str {
        match self.text(&self.origin_topic) {
            Some(origin) if self.queue.topic.starts_with(RETRY_PREFIX) => origin,
            _ => &self.queue.topic,
        }
    }

    /// Its original queue and offset, if it comes from a retry topic or a dead-letter topic.
    pub fn origin(&self) -> Option<Origin> {
        let topic = self.text(&self.origin_topic)?;
        let id = u32::from_le_bytes(self.fields().scalar_field(Field::VT_ORIGIN_QUEUE));
        let offset = u64::from_le_bytes(self.fields().scalar_field(Field::VT_ORIGIN_OFFSET));
        Some(Origin { queue: Queue::new(topic, Arc::clone(&self.queue.broker), id), offset })
    }

    /// The error of its last failed attempt, if it comes from a retry topic or a dead-letter topic.
    pub fn last_error(&self) -> Option<&str> {
        self.fields().string_field(Field::VT_LAST_ERROR)
    }

    /// Name of the broker that stores it.
    pub fn broker(&self) -> &str {
        self.queue.host()
    }

    /// Its offset in the queue.
    pub fn offset(&self) -> u64 {
        self.header().offset.get()
    }

    /// Its position in the log of its shard.
    pub fn position(&self) -> u64 {
        self.header().position.get()
    }

    /// Its stored id, which says where it is stored. [`Admin::message`](crate::Admin::message)
    /// finds it by this id.
    pub fn stored_id(&self) -> StoredMessageId {
        StoredMessageId::new(Arc::clone(self.queue.host()), self.shard, self.position())
    }

    /// Its unique id, given by the producer.
    pub fn message_id(&self) -> MessageId {
        MessageId(self.header().message_id)
    }

    /// Its id as its sender wrote it, see [`Message::id`](crate::Message::id).
    pub fn id(&self) -> String {
        // A property of that name that does not belong to the id is the sender's own.
        let written = self.property(ID_PROPERTY);
        let written = written.filter(|text| MessageId::of(text) == self.message_id());
        written.map_or_else(|| self.message_id().to_string(), str::to_owned)
    }

    /// How often the message was delivered, including this time.
    pub fn delivery_attempt(&self) -> u32 {
        self.attempt
    }

    /// The body.
    pub fn body(&self) -> &[u8] {
        match &self.decompressed {
            Some(body) => body,
            None => self.stored_body(),
        }
    }

    /// The body without a copy: it shares the received bytes, unless it was compressed.
    pub fn body_bytes(&self) -> Bytes {
        let stored = || self.bytes.slice(self.body.start as usize..self.body.end as usize);
        self.decompressed.as_deref().cloned().unwrap_or_else(stored)
    }

    fn stored_body(&self) -> &[u8] {
        &self.bytes[self.body.start as usize..self.body.end as usize]
    }

    /// The tag.
    pub fn tag(&self) -> Option<&str> {
        self.text(&self.tag)
    }

    /// A string in the record; `None` if it is empty.
    fn text(&self, range: &Range<u32>) -> Option<&str> {
        let bytes = &self.bytes[range.start as usize..range.end as usize];
        (!bytes.is_empty())
            .then(|| std::str::from_utf8(bytes).expect("strings were verified with the message"))
    }

    /// Its keys.
    pub fn keys(&self) -> Vec<&str> {
        self.fields().keys()
    }

    /// The value of a property.
    pub fn property(&self, key: &str) -> Option<&str> {
        self.fields().property(key)
    }

    /// Its properties, in the producer's order.
    pub fn properties(&self) -> Vec<(&str, &str)> {
        self.fields().properties()
    }

    /// Its [priority](crate::Message::priority), or its `JMSPriority`.
    pub fn priority(&self) -> Option<u32> {
        ringmq_schema::priority::from_properties(|name| self.property(name))
    }

    /// Its message group.
    pub fn group(&self) -> Option<&str> {
        self.fields().string_field(Field::VT_GROUP)
    }

    /// The number that the application set with [`Message::flag`](crate::Message::flag).
    pub fn flag(&self) -> i32 {
        i32::from_le_bytes(self.fields().scalar_field(Field::VT_FLAG))
    }

    /// When the producer created it, by the producer's clock.
    pub fn born_at(&self) -> SystemTime {
        from_unix_ms(self.header().born_ms.get())
    }

    /// The host of its producer, if the message names it.
    pub fn born_host(&self) -> Option<&str> {
        self.fields().string_field(Field::VT_BORN_HOST)
    }

    /// When the broker stored it, by the broker's clock.
    pub fn stored_at(&self) -> SystemTime {
        from_unix_ms(self.header().store_ms.get())
    }

    /// The earliest time of delivery, if the message was delayed.
    pub fn deliver_at(&self) -> Option<SystemTime> {
        let due_ms = self.header().deliver_ms.get();
        (due_ms != 0).then(|| from_unix_ms(due_ms))
    }

    /// The durability that the producer asked for.
    pub fn flush(&self) -> Flush {
        Flush::from_code((self.header().flags.get() & record::FLAG_FLUSH_MASK) as u8)
    }

    /// Passes the message to `use_spec`, in the form that the record builder takes, to store it
    /// again. It keeps its id and born timestamp, and has no delivery time.
    pub(crate) fn with_spec<R>(&self, use_spec: impl FnOnce(MessageSpec<'_>) -> R) -> R {
        let keys = self.keys();
        let properties = self.properties();
        let reply = self.reply_address();
        use_spec(MessageSpec {
            // The body stays as it is stored: compressing it again would waste time.
            body: self.stored_body(),
            compression: self.header().flags.get(),
            tag: self.tag(),
            keys: &keys,
            properties: &properties,
            message_group: self.group(),
            flag: self.flag(),
            born_host: self.born_host(),
            born_ms: self.header().born_ms.get(),
            message_id: self.header().message_id,
            reply: reply.as_ref().map(ReplyAddress::as_reply_to),
            // A broker has already accepted the message, so the higher limits apply.
            has_lenient_limits: true,
            ..MessageSpec::default()
        })
    }

    /// Its length in the log, with header and padding.
    pub fn stored_bytes(&self) -> usize {
        self.bytes.len()
    }
}

/// The fields that are extracted when a record's payload is verified.
struct ParsedPayload {
    body: Range<u32>,
    decompressed: Option<Box<Bytes>>,
    tag: Range<u32>,
    origin_topic: Range<u32>,
    attempt: u32,
    wants_reply: bool,
}

impl ParsedPayload {
    fn parse(bytes: &[u8]) -> Result<ParsedPayload, String> {
        let (_, found) = record::read_at(bytes, 0).map_err(|error| error.to_string())?;
        let Some(found) = found else { return Err("a control record".to_owned()) };
        found.check_payload().map_err(|error| error.to_string())?;
        let (stored, tag, origin, wants_reply) = match found.body_if_only_field() {
            Some(body) => (body, None, None, false),
            None => {
                let message = found.message().map_err(|error| error.to_string())?;
                let stored = message.body().map(|body| body.bytes()).unwrap_or_default();
                let wants_reply = message.reply_to().is_some();
                (stored, message.tag(), message.origin_topic(), wants_reply)
            }
        };
        let decompressed = compression::decompress_body(found.header.flags.get(), stored)?;
        let body = if stored.is_empty() { 0..0 } else { range_in(&found, stored) };
        let tag = tag.map_or(0..0, |tag| range_in(&found, tag.as_bytes()));
        let origin_topic = origin.map_or(0..0, |topic| range_in(&found, topic.as_bytes()));
        let attempt = u32::from(found.header.attempts.get()) + 1;
        let decompressed = decompressed.map(Box::new);
        Ok(ParsedPayload { body, decompressed, tag, origin_topic, attempt, wants_reply })
    }
}

/// Range of `part` in the record, found by comparing addresses: both are slices of the same bytes.
fn range_in(record: &RecordRef<'_>, part: &[u8]) -> Range<u32> {
    let start = part.as_ptr() as usize - record.bytes.as_ptr() as usize;
    start as u32..(start + part.len()) as u32
}

impl fmt::Debug for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Record")
            .field("queue", &self.queue)
            .field("offset", &self.offset())
            .field("message_id", &self.message_id())
            .field("tag", &self.tag())
            .field("body_bytes", &self.body().len())
            .field("attempt", &self.attempt)
            .finish_non_exhaustive()
    }
}
