//! Messages in both directions: those that producers send, and those that consumers get.
//!
//! Invariant: any message that can be read from the wire is accepted or rejected, and never panics.

use super::error::GrpcError;
use super::wire::{
    Code, Digest, DigestType, Encoding, Message, MessageType, Resource, SystemProperties,
};
use crate::codec::compressed::decompress_by_magic;
use crate::codec::properties as names;
use data_encoding::HEXUPPER;
use prost_types::Timestamp;
use ring::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use ringmq::Record;
use ringmq::gateway::lenient;
use ringmq_gateway_base::time::unix_ms;
use ringmq_schema::limits::PROPERTIES_MAX;
use ringmq_schema::names::{DEAD_LETTER_PREFIX, RETRY_PREFIX, SYSTEM_PREFIX};
use std::net::IpAddr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The type of a message for a lite topic.
const LITE_MESSAGE: i32 = 5;

/// A message as its producer sent it.
#[derive(Debug)]
pub(super) struct ProducedMessage {
    pub(super) message: ringmq::Message,
    pub(super) id: String,
    pub(super) kind: MessageType,
}

/// The name of a topic or group. A namespace is a part of it, as with the remoting protocol.
pub(super) fn resource_name(
    resource: Option<&Resource>,
    code_if_missing: Code,
) -> Result<String, GrpcError> {
    let Resource { resource_namespace, name } = resource.cloned().unwrap_or_default();
    if name.is_empty() {
        return Err(GrpcError::new(
            code_if_missing,
            "the request has no name of a topic or a group",
        ));
    }
    if resource_namespace.is_empty() {
        return Ok(name);
    }
    Ok(format!("{resource_namespace}%{name}"))
}

/// Decodes a message and reads it, for the fuzz target.
pub(crate) fn decode(bytes: &[u8]) -> Result<(), String> {
    let message = prost::Message::decode(bytes).map_err(|error| error.to_string())?;
    from_proto(message, std::net::Ipv4Addr::LOCALHOST.into()).map(drop).map_err(|error| error.text)
}

/// Reads a message from a producer at this address.
pub(super) fn from_proto(message: Message, peer: IpAddr) -> Result<ProducedMessage, GrpcError> {
    let topic = resource_name(message.topic.as_ref(), Code::IllegalTopic)?;
    let has_prefix = |prefix: &&str| topic.starts_with(prefix);
    if [RETRY_PREFIX, DEAD_LETTER_PREFIX, SYSTEM_PREFIX].iter().any(has_prefix) {
        let text = format!("the topic {topic} is written by brokers only");
        return Err(GrpcError::new(Code::IllegalTopic, text));
    }
    let system = message.system_properties.unwrap_or_default();
    let kind =
        MessageType::try_from(system.message_type).map_err(|_| match system.message_type {
            LITE_MESSAGE => GrpcError::lite_topics_unsupported(),
            other => {
                GrpcError::new(Code::BadRequest, format!("the message type {other} is unknown"))
            }
        })?;
    let body = if system.body_encoding() == Encoding::Gzip {
        let unpacked = decompress_by_magic(&message.body);
        unpacked.map_err(|error| GrpcError::new(Code::MessageCorrupted, error))?
    } else {
        message.body
    };
    if body.len() > ringmq::Message::BODY_BYTES_MAX {
        let max = ringmq::Message::BODY_BYTES_MAX;
        let text = format!("the body has {} bytes, and at most {max} are allowed", body.len());
        return Err(GrpcError::new(Code::MessageBodyTooLarge, text));
    }
    let SystemProperties { tag, keys, message_id, message_group, born_host, .. } = system;
    if message_id.is_empty() {
        return Err(GrpcError::new(Code::IllegalMessageId, "the message has no id"));
    }
    let mut sent = lenient(ringmq::Message::new(topic.clone(), body)).id(message_id.clone());
    if let Some(tag) = tag.filter(|tag| !tag.is_empty()) {
        if tag.trim().is_empty() || tag.contains('|') || !has_no_control_chars(&tag) {
            let text = format!("the tag {tag:?} is blank, or has | or control characters");
            return Err(GrpcError::new(Code::IllegalMessageTag, text));
        }
        sent = sent.tag(tag);
    }
    for key in keys {
        if key.trim().is_empty() || !has_no_control_chars(&key) {
            let text = format!("the key {key:?} is blank, or has control characters");
            return Err(GrpcError::new(Code::IllegalMessageKey, text));
        }
        sent = sent.key(key);
    }
    if message.user_properties.len() > PROPERTIES_MAX {
        let count = message.user_properties.len();
        let text =
            format!("the message has {count} properties, and at most {PROPERTIES_MAX} are allowed");
        return Err(GrpcError::new(Code::MessagePropertiesTooLarge, text));
    }
    for (key, value) in message.user_properties {
        if key.is_empty()
            || names::is_reserved(&key)
            || !has_no_control_chars(&key)
            || !has_no_control_chars(&value)
        {
            let text = format!("the property {key:?} is reserved, or has control characters");
            return Err(GrpcError::new(Code::IllegalMessagePropertyKey, text));
        }
        sent = sent.property(key, value);
    }
    if let Some(context) = system.trace_context.filter(|context| !context.is_empty()) {
        sent = sent.property(names::TRACE_CONTEXT, context);
    }
    if let Some(born) = system.born_timestamp {
        sent = sent.born(to_system_time(&born));
    }
    let host = if born_host.is_empty() { peer.to_string() } else { born_host };
    sent = sent.born_host(host);
    let conflict = |text| GrpcError::new(Code::MessagePropertyConflictWithType, text);
    match (kind, message_group.filter(|group| !group.is_empty())) {
        (MessageType::Fifo, None) => return Err(conflict("a FIFO message has a message group")),
        (_, Some(group)) => sent = sent.group(group),
        (_, None) => {}
    }
    match (kind, system.delivery_timestamp) {
        (MessageType::Delay, None) => return Err(conflict("a delayed message has a time")),
        // As in RocketMQ, a delivery time applies to any message type.
        (_, Some(at)) if kind == MessageType::Delay || at.seconds > 0 => {
            sent = sent.deliver_at(to_system_time(&at))
        }
        _ => {}
    }
    match (kind, system.priority.map(u32::try_from)) {
        (MessageType::Priority, Some(Ok(priority))) => sent = sent.priority(priority),
        (MessageType::Priority, _) => {
            return Err(conflict("a priority message has a priority from 0 on"));
        }
        _ => {}
    }
    if kind == MessageType::Transaction {
        // The topic's name serves as the producer group.
        sent = sent.property(names::TRANSACTION, "true").property(names::PRODUCER_GROUP, topic);
        if let Some(after) = system.orphaned_transaction_recovery_duration {
            sent = sent.check_after(to_duration(&after));
        }
    }
    Ok(ProducedMessage { message: sent, id: message_id, kind })
}

fn has_no_control_chars(text: &str) -> bool {
    !text.contains(char::is_control)
}

/// The message of a record, for a consumer.
pub(super) fn to_proto(record: &Record, topic: Resource) -> Message {
    let properties = record.properties();
    let own = |name: &str| properties.iter().find(|(key, _)| *key == name).map(|(_, text)| *text);
    let kind = if own(names::TRANSACTION).is_some() {
        MessageType::Transaction
    } else if record.group().is_some() {
        MessageType::Fifo
    } else if record.deliver_at().is_some() {
        MessageType::Delay
    } else if own(names::PRIORITY).is_some() {
        MessageType::Priority
    } else {
        MessageType::Normal
    };
    let text = |(key, value): &(&str, &str)| ((*key).to_owned(), (*value).to_owned());
    let body = record.body_bytes();
    let system = SystemProperties {
        tag: record.tag().map(str::to_owned),
        keys: record.keys().into_iter().map(str::to_owned).collect(),
        message_id: record.id(),
        // CRC-32 would be faster, but clients differ in how they write it.
        body_digest: Some(Digest { r#type: DigestType::Sha1.into(), checksum: sha1(&body) }),
        body_encoding: Encoding::Identity.into(),
        message_type: kind.into(),
        born_timestamp: Some(timestamp(record.born_at())),
        born_host: record.born_host().unwrap_or_default().to_owned(),
        store_timestamp: Some(timestamp(record.stored_at())),
        store_host: record.broker().to_owned(),
        delivery_timestamp: record.deliver_at().map(timestamp),
        queue_id: record.queue().id as i32,
        queue_offset: Some(record.offset() as i64),
        delivery_attempt: Some(record.delivery_attempt() as i32),
        message_group: record.group().map(str::to_owned),
        trace_context: own(names::TRACE_CONTEXT).map(str::to_owned),
        priority: own(names::PRIORITY).and_then(|priority| priority.parse().ok()),
        ..SystemProperties::default()
    };
    let user_properties = properties.iter().filter(|(key, _)| !names::is_reserved(key));
    Message {
        topic: Some(topic),
        user_properties: user_properties.map(text).collect(),
        system_properties: Some(system),
        body,
    }
}

fn sha1(body: &[u8]) -> String {
    HEXUPPER.encode(digest(&SHA1_FOR_LEGACY_USE_ONLY, body).as_ref())
}

/// Converts a protobuf timestamp, to the millisecond. It may hold any number.
pub(super) fn to_system_time(at: &Timestamp) -> SystemTime {
    let ms = at.seconds.saturating_mul(1000).saturating_add(i64::from(at.nanos) / 1_000_000);
    UNIX_EPOCH + Duration::from_millis(ms.max(0) as u64)
}

pub(super) fn timestamp(at: SystemTime) -> Timestamp {
    let ms = unix_ms(at);
    Timestamp { seconds: ms / 1000, nanos: (ms % 1000) as i32 * 1_000_000 }
}

/// Converts a protobuf duration. Negative parts count as zero.
pub(super) fn to_duration(time: &prost_types::Duration) -> Duration {
    let seconds = u64::try_from(time.seconds).unwrap_or(0);
    Duration::new(seconds, u32::try_from(time.nanos).unwrap_or(0).min(999_999_999))
}
