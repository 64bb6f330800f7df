//! Messages as a producer sends them.
//!
//! A [`Message`] is checked against the protocol's limits when it is sent. The record builder of
//! the schema does that.

use crate::types::{Flush, ID_PROPERTY, MessageId, Queue, ReplyAddress, unix_ms};
use bytes::Bytes;
use ringmq_schema::build::MessageSpec;
use ringmq_schema::limits::{self, DELAY_LEVELS_MS};
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// A message to send.
///
/// ```
/// # use ringmq::Message;
/// let message = Message::new("orders", "hello").tag("paid").key("42").property("region", "eu");
/// assert_eq!(message.topic(), "orders");
/// ```
#[derive(Clone)]
#[must_use]
pub struct Message {
    pub(crate) topic: Arc<str>,
    pub(crate) body: Bytes,
    /// How the body is compressed, as a flag of the record.
    pub(crate) compression_flag: u16,
    pub(crate) tag: Option<String>,
    pub(crate) keys: Vec<String>,
    pub(crate) properties: Vec<(String, String)>,
    pub(crate) group: Option<String>,
    /// Chooses the queue instead of `group`, unless the topic depends on that.
    pub(crate) queue_selection_key: Option<Arc<str>>,
    pub(crate) fence: Option<Arc<crate::fence::Fence>>,
    pub(crate) flag: i32,
    pub(crate) deliver_ms: i64,
    /// `deliver_ms` was calculated from a delay, which passes by the broker's clock.
    pub(crate) is_relative_delay: bool,
    pub(crate) flush: Flush,
    /// Producer group of a half message, which belongs to a transaction.
    pub(crate) transaction_group: Option<Arc<str>>,
    /// Delay before the first check-back for a half message.
    pub(crate) check_after: Option<Duration>,
    pub(crate) queue: Option<Queue>,
    /// The id that the sender chose. By default the producer makes one.
    pub(crate) id: Option<MessageId>,
    /// The born timestamp that the sender gave. By default it is the time of the send.
    pub(crate) born_ms: Option<i64>,
    /// The host that the sender named.
    pub(crate) born_host: Option<String>,
    /// For a request, where its reply goes. For a reply, its destination.
    pub(crate) reply_address: Option<Arc<ReplyAddress>>,
    /// The message has the higher limits of keys and properties that messages from RocketMQ's
    /// clients have.
    pub(crate) has_rocketmq_limits: bool,
    /// The message's producer would not learn of an error, so no rate limit may reject it.
    pub(crate) skips_rate_limit_rejection: bool,
}

impl Message {
    /// Longest body in bytes, before compression: 4 MiB.
    pub const BODY_BYTES_MAX: usize = limits::BODY_BYTES_MAX;

    /// A message for a topic. Pass an `Arc<str>` and `Bytes` to avoid copies.
    pub fn new(topic: impl Into<Arc<str>>, body: impl Into<Bytes>) -> Message {
        Message {
            topic: topic.into(),
            body: body.into(),
            compression_flag: 0,
            tag: None,
            keys: Vec::new(),
            properties: Vec::new(),
            group: None,
            queue_selection_key: None,
            fence: None,
            flag: 0,
            deliver_ms: 0,
            is_relative_delay: false,
            flush: Flush::Default,
            transaction_group: None,
            check_after: None,
            queue: None,
            id: None,
            born_ms: None,
            born_host: None,
            reply_address: None,
            has_rocketmq_limits: false,
            skips_rate_limit_rejection: false,
        }
    }

    /// Sets the id; by default the producer makes one. Gateways and mirrors keep the ids of other
    /// systems with it. The id can be any text, and nothing checks that it is unique.
    /// [`Record::id`](crate::Record::id) returns it, and [`Admin::message`](crate::Admin::message)
    /// finds the message by it. Unless the text is a UUID in its usual form, it counts as a
    /// property.
    ///
    /// ```
    /// # use ringmq::{Message, MessageRef};
    /// let copy = Message::new("orders", "hello").id("ID:mainframe-414d51:17");
    /// let find_it: MessageRef = "ID:mainframe-414d51:17".parse()?;
    /// # Ok::<(), ringmq::Error>(())
    /// ```
    pub fn id(mut self, id: impl Into<String>) -> Message {
        let text = id.into();
        self.properties.retain(|(key, _)| key != ID_PROPERTY);
        let id = MessageId::of(&text);
        if !id.is_canonical_text(&text) {
            self.properties.push((ID_PROPERTY.to_owned(), text));
        }
        self.id = Some(id);
        self
    }

    /// Sets the born timestamp, to the millisecond. Default: the time of the send.
    pub fn born(mut self, at: SystemTime) -> Message {
        self.born_ms = Some(unix_ms(at));
        self
    }

    /// Names the host that produced the message. Gateways set it to the client that sent the
    /// message; see [`Record::born_host`](crate::Record::born_host).
    pub fn born_host(mut self, host: impl Into<String>) -> Message {
        self.born_host = Some(host.into());
        self
    }

    /// Sets the tag. Consumers can filter by it.
    pub fn tag(mut self, tag: impl Into<String>) -> Message {
        self.tag = Some(tag.into()).filter(|tag| !tag.is_empty());
        self
    }

    /// Adds a key. [`Admin::find_messages`](crate::Admin::find_messages) finds messages by key.
    pub fn key(mut self, key: impl Into<String>) -> Message {
        self.keys.push(key.into());
        self
    }

    /// Adds several keys.
    pub fn keys<K: Into<String>>(mut self, keys: impl IntoIterator<Item = K>) -> Message {
        self.keys.extend(keys.into_iter().map(Into::into));
        self
    }

    /// Adds a property.
    pub fn property(mut self, key: impl Into<String>, value: impl Into<String>) -> Message {
        self.properties.push((key.into(), value.into()));
        self
    }

    /// Sets the message group. Messages of one group go to one queue and stay in order.
    pub fn group(mut self, group: impl Into<String>) -> Message {
        self.group = Some(group.into());
        self
    }

    /// Sets the priority, from 0 (the lowest) on. It applies in a [priority
    /// topic](crate::MessageType::Priority), whose last queue takes all higher priorities. A
    /// message without one has priority 0 there. It is stored as the property `_SYS_MSG_PRIORITY_`.
    pub fn priority(mut self, priority: u32) -> Message {
        self.properties.retain(|(key, _)| key != ringmq_schema::priority::PROPERTY);
        self.property(ringmq_schema::priority::PROPERTY, priority.to_string())
    }

    pub(crate) fn given_priority(&self) -> Option<u32> {
        let value_of = |name: &str| self.properties.iter().find(|(key, _)| key == name);
        ringmq_schema::priority::from_properties(|name| {
            value_of(name).map(|(_, value)| value.as_str())
        })
    }

    /// Sets a number that only the application interprets.
    pub fn flag(mut self, flag: i32) -> Message {
        self.flag = flag;
        self
    }

    /// Delays the message: it is not delivered before this time, which is at most 40 days ahead
    /// unless the broker allows more. The broker stores the message at once, and puts it into the
    /// queue when the time has come. Until then [`Producer::recall`](crate::Producer::recall) takes
    /// it back. Topics of type [`Delay`](crate::MessageType::Delay) and
    /// [`Unspecified`](crate::MessageType::Unspecified) take delayed messages.
    pub fn deliver_at(mut self, at: SystemTime) -> Message {
        (self.deliver_ms, self.is_relative_delay) = (unix_ms(at).max(1), false);
        self
    }

    /// Delays the message by this time. Client and broker may have different clocks.
    pub fn deliver_after(self, delay: Duration) -> Message {
        let at = SystemTime::now().checked_add(delay);
        // Beyond the range of `SystemTime`: a time that every broker rejects as too late.
        let at = at.unwrap_or(UNIX_EPOCH + Duration::from_millis(i64::MAX as u64));
        Message { is_relative_delay: true, ..self.deliver_at(at) }
    }

    /// Delays the message by one of RocketMQ's levels: 1 to 18 stand for 1 s, 5 s, 10 s, 30 s, 1 to
    /// 10 min, 20 min, 30 min, 1 h and 2 h. Level 0 means no delay, and levels above 18 count as
    /// 18, as in RocketMQ.
    pub fn delay_level(self, level: u8) -> Message {
        match usize::from(level).min(DELAY_LEVELS_MS.len()).checked_sub(1) {
            Some(at) => self.deliver_after(Duration::from_millis(DELAY_LEVELS_MS[at])),
            None => Message { deliver_ms: 0, is_relative_delay: false, ..self },
        }
    }

    /// When this message is acknowledged. This setting overrides those of the producer and the
    /// topic.
    pub fn flush(mut self, flush: Flush) -> Message {
        self.flush = flush;
        self
    }

    /// Sets when the broker first checks back on the transaction of this message, if neither a
    /// commit nor a rollback came. Default: the broker's setting, 6 s. Only
    /// [`Producer::begin`](crate::Producer::begin) uses it.
    pub fn check_after(mut self, time: Duration) -> Message {
        self.check_after = Some(time);
        self
    }

    /// Sends the message to this queue and no other. [`Producer::queues`](crate::Producer::queues)
    /// lists them.
    pub fn queue(mut self, queue: Queue) -> Message {
        self.queue = Some(queue);
        self
    }

    /// Its topic.
    pub fn topic(&self) -> &str {
        &self.topic
    }

    /// Its body.
    pub fn body(&self) -> &Bytes {
        &self.body
    }

    /// Passes this message to `use_spec`, in the form that the record builder takes.
    pub(crate) fn with_spec<R>(
        &self,
        message_id: [u8; 16],
        born_ms: i64,
        flush: Flush,
        use_spec: impl FnOnce(&MessageSpec<'_>) -> R,
    ) -> R {
        // Nothing is allocated for messages without keys and properties.
        let keys: Vec<&str> = self.keys.iter().map(String::as_str).collect();
        let properties: Vec<(&str, &str)> =
            self.properties.iter().map(|(k, v)| (k.as_str(), v.as_str())).collect();
        use_spec(&MessageSpec {
            body: &self.body,
            compression: self.compression_flag,
            tag: self.tag.as_deref(),
            keys: &keys,
            properties: &properties,
            message_group: self.group.as_deref(),
            flag: self.flag,
            born_host: self.born_host.as_deref(),
            born_ms,
            deliver_ms: self.deliver_ms,
            message_id,
            flush: flush.code(),
            producer_group: self.transaction_group.as_deref(),
            reply: self.reply_address.as_deref().map(ReplyAddress::as_reply_to),
            has_lenient_limits: self.has_rocketmq_limits,
            ..MessageSpec::default()
        })
    }
}

impl fmt::Debug for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Message")
            .field("topic", &self.topic)
            .field("body_bytes", &self.body.len())
            .field("tag", &self.tag)
            .field("keys", &self.keys)
            .field("group", &self.group)
            .finish_non_exhaustive()
    }
}
