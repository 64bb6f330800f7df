//! Messages as RocketMQ stores them, read back: the reverse of `codec/stored.rs`.
//!
//! Invariant: whatever arrives, it is read within its bounds, or rejected.

use bytes::{Buf, Bytes};
use ringmq::gateway::lenient;
use ringmq::{Flush, Message, Queue, Record};
use ringmq_gateway_rocketmq::codec::batch::split_next_entry;
use ringmq_gateway_rocketmq::codec::compressed::decompress;
use ringmq_gateway_rocketmq::codec::properties as names;
use ringmq_gateway_rocketmq::codec::stored::MIRRORED;
use ringmq_schema::names::check_topic;
use std::borrow::Cow;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::{Duration, UNIX_EPOCH};

/// The magic number of a record. It tells whether the topic's length has one byte or two.
const MAGIC: u32 = 0xDAA3_20A7;
const MAGIC_LONG_TOPIC: u32 = 0xDAA3_20AB;
/// The host of the producer, or of the broker, is an IPv6 address.
const BORN_IPV6: i32 = 16;
const STORE_IPV6: i32 = 32;
/// With both flags, the body is a batch that consumers unpack. Topics with `queue.type=BatchCQ` have such records.
const INNER_BATCH: i32 = 64 | 128;

/// Properties of a message that RocketMQ holds back: where it goes, and when a timer is due.
pub(super) const REAL_TOPIC: &str = "REAL_TOPIC";
pub(super) const REAL_QUEUE: &str = "REAL_QID";
pub(super) const TIMER_OUT_MS: &str = "TIMER_OUT_MS";

/// A message as it is stored in the source cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SourceMessage {
    pub(super) queue: u32,
    pub(super) offset: u64,
    user_flag: i32,
    sys_flags: i32,
    born_ms: i64,
    born_host: SocketAddr,
    pub(super) stored_ms: u64,
    /// How often it was delivered before.
    pub(super) reconsume_times: u32,
    pub(super) body: Bytes,
    pub(super) topic: String,
    properties: String,
}

/// Reads all records, as the messages that a consumer gets.
pub(super) fn decode_messages(mut input: Bytes) -> Result<Vec<SourceMessage>, String> {
    let mut all = Vec::new();
    while let Some(record) = next_record(&mut input)? {
        match record.inner_messages() {
            Some(inner) => all.extend(inner),
            None => all.push(record),
        }
    }
    Ok(all)
}

/// Decodes the next record. `None` at the end of the input.
fn next_record(input: &mut Bytes) -> Result<Option<SourceMessage>, String> {
    if input.is_empty() {
        return Ok(None);
    }
    let truncated = || "a record is cut off".to_owned();
    let size = (&input[..]).try_get_u32().map_err(|_| truncated())? as usize;
    if size < 8 || size > input.len() {
        return Err(format!("a record of {size} bytes, where {} are left", input.len()));
    }
    let mut record = input.split_to(size);
    record.advance(4);
    decode_record(&mut record).ok_or_else(truncated)?.map(Some)
}

/// Decodes a record's fields after its size. `None` if the record is truncated.
fn decode_record(record: &mut Bytes) -> Option<Result<SourceMessage, String>> {
    let magic = record.try_get_u32().ok()?;
    if ![MAGIC, MAGIC_LONG_TOPIC].contains(&magic) {
        return Some(Err(format!("a record begins with {magic:08X}, which is unknown")));
    }
    let _crc = record.try_get_u32().ok()?;
    let queue = record.try_get_u32().ok()?;
    let flag = record.try_get_i32().ok()?;
    let offset = record.try_get_u64().ok()?;
    let _position = record.try_get_u64().ok()?;
    let flags = record.try_get_i32().ok()?;
    let born_ms = record.try_get_i64().ok()?;
    let born_host = read_host(record, flags & BORN_IPV6 != 0)?;
    let stored_ms = record.try_get_i64().ok()?.max(0).unsigned_abs();
    read_host(record, flags & STORE_IPV6 != 0)?;
    let attempts = record.try_get_u32().ok()?;
    let _prepared = record.try_get_u64().ok()?;
    let length = record.try_get_u32().ok()?;
    let body = read_bytes(record, length as usize)?;
    let length = match magic {
        MAGIC => record.try_get_u8().ok()?.into(),
        _ => record.try_get_u16().ok()?,
    };
    let topic = read_bytes(record, length.into())?;
    let length = record.try_get_u16().ok()?;
    let properties = read_bytes(record, length.into())?;
    let text = |bytes: Bytes| String::from_utf8(bytes.into());
    let (Ok(topic), Ok(properties)) = (text(topic), text(properties)) else {
        return Some(Err(format!(
            "message {offset} of queue {queue} has text that is not valid UTF-8"
        )));
    };
    Some(Ok(SourceMessage {
        queue,
        offset,
        user_flag: flag,
        sys_flags: flags,
        born_ms,
        born_host,
        stored_ms,
        reconsume_times: attempts,
        body,
        topic,
        properties,
    }))
}

fn read_bytes(record: &mut Bytes, length: usize) -> Option<Bytes> {
    (length <= record.len()).then(|| record.split_to(length))
}

fn read_host(record: &mut Bytes, is_ipv6: bool) -> Option<SocketAddr> {
    let ip: IpAddr = if is_ipv6 {
        Ipv6Addr::from(record.try_get_u128().ok()?).into()
    } else {
        Ipv4Addr::from(record.try_get_u32().ok()?).into()
    };
    Some(SocketAddr::new(ip, record.try_get_u32().ok()? as u16))
}

impl SourceMessage {
    fn is_batch(&self) -> bool {
        self.sys_flags & INNER_BATCH == INNER_BATCH
    }

    /// Unpacks a stored batch. `None` if this is not a valid batch with an offset for each message.
    fn inner_messages(&self) -> Option<Vec<SourceMessage>> {
        // If one message of a batch fails, RocketMQ stores the whole batch again, at one offset.
        if !self.is_batch() || self.reconsume_times > 0 || check_topic(&self.topic).is_err() {
            return None;
        }
        let mut rest = self.body.clone();
        let mut inner = Vec::new();
        while !rest.is_empty() {
            let (body, flag, properties) = split_next_entry(&mut rest)?;
            inner.push(SourceMessage {
                offset: self.offset.checked_add(inner.len() as u64)?,
                user_flag: flag,
                sys_flags: 0,
                body,
                topic: self.topic.clone(),
                properties: String::from_utf8(properties.into()).ok()?,
                ..*self
            });
        }
        Some(inner)
    }

    /// The approximate size of the message in a batch.
    pub(super) fn estimated_bytes(&self) -> usize {
        self.body.len() + self.properties.len() + 256
    }

    /// The last value of a property. RocketMQ appends the properties of a batch to those of each
    /// message, and its consumers take the last value. So all messages of a batch can have one ID.
    pub(super) fn property(&self, name: &str) -> Option<&str> {
        names::parse(&self.properties)
            .filter(|(key, _)| *key == name)
            .last()
            .map(|(_, value)| value)
    }

    /// Tells apart messages with one ID, and stays the same when RocketMQ moves the message.
    pub(super) fn body_checksum(&self) -> u32 {
        crc32fast::hash(&self.body)
    }

    /// The message ID. If its producer set none, one that stays the same when RocketMQ moves the
    /// message.
    pub(super) fn id(&self) -> Cow<'_, str> {
        let derived = || format!("{:016X}{:08X}", self.born_ms, self.body_checksum()).into();
        self.property(names::UNIQ_KEY).map_or_else(derived, Cow::from)
    }

    /// Whether RocketMQ held the message back before it got into its queue: it was delayed or
    /// transactional.
    pub(super) fn was_delayed_or_transactional(&self) -> bool {
        self.properties.contains(REAL_TOPIC) || self.properties.contains(TIMER_OUT_MS)
    }

    /// Whether a record has the ID and the body of this message.
    pub(super) fn matches_record(&self, record: &Record) -> bool {
        self.property(names::UNIQ_KEY).is_none_or(|id| record.id() == id)
            && decompress(self.sys_flags, self.body.clone()).is_ok_and(|body| body == record.body())
    }

    /// The same message for a queue of this cluster, without a delay and without these properties.
    pub(super) fn to_message(
        &self,
        to: &Queue,
        dropped_properties: &[&str],
    ) -> Result<Message, String> {
        if self.is_batch() {
            return Err("it is a batch that cannot be unpacked".to_owned());
        }
        let body = decompress(self.sys_flags, self.body.clone())?;
        let born = UNIX_EPOCH + Duration::from_millis(self.born_ms.max(0) as u64);
        let mut message = lenient(Message::new(to.topic.clone(), body))
            .queue(to.clone())
            .flag(self.user_flag)
            .born(born)
            .born_host(self.born_host.to_string());
        if self.property(names::UNIQ_KEY).is_none() {
            message = message.id(self.id());
        }
        // With `WAIT`, a copy could be acknowledged before it is durable.
        let is_kept =
            |key: &str| key != names::WAIT && key != MIRRORED && !dropped_properties.contains(&key);
        for (key, value) in names::parse(&self.properties).filter(|(key, _)| is_kept(key)) {
            message = names::add(message, key, value);
        }
        Ok(message.flush(Flush::Sync))
    }
}

#[cfg(test)]
pub(super) mod tests;
