//! Converts between AMQP messages and RingMQ messages, without I/O.
//!
//! A string or binary body is stored as is, so that every client can read it. Application
//! properties become message properties, and JMS headers are stored under their selector names.
//! AMQP-only fields have the prefix `amqp.`.

use super::codec;
use super::error::{AmqpCondition, AmqpError};
use super::properties;
use super::sections::{MessageBody, MessageSections, ValueMap};
use super::temporary::TEMPORARY_TOPIC;
use super::value::{AmqpValueExt, Value};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use fe2o3_amqp_types::messaging::{Header, Priority, Properties};
use fe2o3_amqp_types::primitives::{Symbol, Timestamp};
use ringmq::{Flush, Message, Record};
use ringmq_gateway_base::expressions::ID_PROPERTY;
use ringmq_gateway_base::time::unix_ms;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Prefix of properties that only gateways write.
const AMQP_PREFIX: &str = "amqp.";
/// Prefix of properties that belong to the cluster.
const SYSTEM_PREFIX: &str = "RMQ_SYS_";

pub(super) const CORRELATION: &str = "JMSCorrelationID";
const REPLY_TO: &str = "JMSReplyTo";
pub(super) const PRIORITY: &str = ringmq_schema::priority::JMS_PROPERTY;
const TIMESTAMP: &str = "JMSTimestamp";
pub(super) const DELIVERY_MODE: &str = "JMSDeliveryMode";
pub(super) const GROUP: &str = "JMSXGroupID";
const GROUP_SEQUENCE: &str = "JMSXGroupSeq";
const USER: &str = "JMSXUserID";
/// Property names that are reserved for JMS.
const JMS_RESERVED: [&str; 8] =
    [CORRELATION, REPLY_TO, PRIORITY, TIMESTAMP, DELIVERY_MODE, GROUP, GROUP_SEQUENCE, USER];

/// How the body is stored: `text`, `data`, `none` or `sections`.
const BODY_FORMAT: &str = "amqp.body";
/// The type of a JMS message, unless it follows from its body.
const JMS_TYPE: &str = "amqp.type";
/// Types of properties that are not strings.
const PROPERTY_TYPES: &str = "amqp.types";
/// Precedes the name of a property that is null, so that filters do not find it. A stored message can have
/// an empty string with a type instead.
const NULL_PREFIX: &str = "amqp.null.";
/// A user-id that is not UTF-8, in Base64.
const BINARY_USER: &str = "amqp.user-id";
/// Types of ids that are not strings.
pub(super) const ID_TYPE: &str = "amqp.id";
pub(super) const CORRELATION_TYPE: &str = "amqp.correlation";
/// The kind of the reply-to destination, unless it is a queue.
const REPLY_TYPE: &str = "amqp.reply-to";
/// The type that an application gave the message, if it is empty or the tag is something else.
pub(super) const SUBJECT: &str = "amqp.subject";
const CONTENT_TYPE: &str = "amqp.content-type";
const CONTENT_ENCODING: &str = "amqp.content-encoding";
/// Expiry time of the message, in ms since 1970.
pub(super) const EXPIRES: &str = "amqp.expires";
/// Annotations that the gateway does not know.
const ANNOTATIONS: &str = "amqp.annotations";
const FOOTER: &str = "amqp.footer";
const TO: &str = "amqp.to";
/// The kind of the `to` destination, if the sender specified it.
const TO_TYPE: &str = "amqp.to-type";
const REPLY_GROUP: &str = "amqp.reply-to-group-id";
/// Fields that the sender left out, and that every record has: `id`, `created` and `expires`.
const ABSENT_FIELDS: &str = "amqp.absent";
/// Container id of the connection that sent the message.
pub(super) const CONTAINER: &str = "amqp.container";

/// Types of JMS messages, in the order of their numbers.
const TYPE_NAMES: [&str; 6] = ["message", "object", "map", "bytes", "stream", "text"];
/// Types of destinations, in the order of their numbers.
const DESTINATION_KINDS: [&str; 4] = ["queue", "topic", "temporary-queue", "temporary-topic"];

const MESSAGE_TYPE: &str = "x-opt-jms-msg-type";
const DESTINATION: &str = "x-opt-jms-dest";
const REPLY_DESTINATION: &str = "x-opt-jms-reply-to";
const DELIVERY_TIME: &str = "x-opt-delivery-time";
const DELIVERY_DELAY: &str = "x-opt-delivery-delay";

/// The sender and destination of a message that is being stored.
pub(super) struct MessageOrigin<'a> {
    pub(super) container_id: &'a str,
    /// The default message group, which keeps a session's messages in order.
    pub(super) default_message_group: &'a str,
    /// Chooses the queue of messages without a group of their own.
    pub(super) queue_selection_key: Arc<str>,
    /// The authenticated user, which a message's user-id must match; empty without access control.
    pub(super) user: &'a str,
    /// The tag of a temporary destination. It replaces the message's subject as the tag.
    pub(super) temporary_destination_tag: Option<&'a str>,
}

/// The `to` address of a message, for producers without a fixed destination.
pub(super) fn destination_address(sections: &MessageSections) -> Option<&str> {
    sections.properties.to.as_deref()
}

/// An annotation that is a number, and not negative.
fn unsigned_annotation(annotations: &ValueMap, name: &str) -> Option<u64> {
    let (_, value) = annotations.iter().find(|(key, _)| key.text() == Some(name))?;
    u64::try_from(value.integer()?).ok()
}

/// When a message is to be delivered, if that is later than now.
pub(super) fn due_ms(annotations: &ValueMap, now_ms: u64) -> Option<u64> {
    let delayed = || Some(now_ms.saturating_add(unsigned_annotation(annotations, DELIVERY_DELAY)?));
    unsigned_annotation(annotations, DELIVERY_TIME).or_else(delayed).filter(|at| *at > now_ms)
}

/// Whether a JMS client has sent this message to a queue.
pub(super) fn is_for_jms_queue(sections: &MessageSections) -> bool {
    destination_kind(&sections.annotations, DESTINATION) == Some(DESTINATION_KINDS[0])
}

fn destination_kind(annotations: &ValueMap, name: &str) -> Option<&'static str> {
    let number = unsigned_annotation(annotations, name)?;
    DESTINATION_KINDS.get(usize::try_from(number).ok()?).copied()
}

/// A time in ms since 1970. Clients write 0 for none.
fn timestamp_ms(time: Option<Timestamp>) -> Option<u64> {
    u64::try_from(time?.milliseconds()).ok().filter(|ms| *ms > 0)
}

fn system_time(ms: u64) -> SystemTime {
    UNIX_EPOCH.checked_add(Duration::from_millis(ms)).unwrap_or(UNIX_EPOCH)
}

/// Converts a client's AMQP message to the message to store.
pub(super) fn from_amqp(
    sections: MessageSections,
    topic: &Arc<str>,
    origin: &MessageOrigin<'_>,
    now_ms: u64,
) -> Result<Message, AmqpError> {
    let header = sections.header;
    let fields = sections.properties;
    let annotations = &sections.annotations;
    let kind = unsigned_annotation(annotations, MESSAGE_TYPE);
    let kind = kind.and_then(|kind| TYPE_NAMES.get(usize::try_from(kind).ok()?).copied());
    let (body, form, default_type) = match sections.body {
        MessageBody::None => (Bytes::new(), "none", "message"),
        MessageBody::Text(text) => (text, "text", "text"),
        MessageBody::Data(bytes) => (bytes, "data", "bytes"),
        MessageBody::Other(bytes) => (bytes, "sections", ""),
    };
    let mut message = Message::new(Arc::clone(topic), body);
    let mut reserved: Vec<(&str, Option<String>)> = Vec::with_capacity(16);
    reserved.push((BODY_FORMAT, Some(form.to_owned())));
    reserved.push((JMS_TYPE, kind.filter(|kind| *kind != default_type).map(str::to_owned)));
    reserved.push((CONTAINER, Some(origin.container_id.to_owned())));

    let is_durable = header.durable;
    if !is_durable {
        message = message.flush(Flush::Async);
    }
    let mode = if is_durable { "PERSISTENT" } else { "NON_PERSISTENT" };
    reserved.push((DELIVERY_MODE, Some(mode.to_owned())));
    reserved.push((PRIORITY, Some(header.priority.0.to_string())));

    let absent = [
        fields.message_id.is_none().then_some("id"),
        fields.creation_time.is_none().then_some("created"),
        (fields.absolute_expiry_time.is_none() && header.ttl.is_some()).then_some("expires"),
    ];
    let absent = absent.into_iter().flatten().collect::<Vec<_>>().join(" ");
    reserved.push((ABSENT_FIELDS, Some(absent).filter(|absent| !absent.is_empty())));
    reserved.push((TO, fields.to));
    reserved.push((TO_TYPE, destination_kind(annotations, DESTINATION).map(str::to_owned)));
    reserved.push((REPLY_GROUP, fields.reply_to_group_id));
    if let Some((id, kind)) = fields.message_id.map(properties::format_id) {
        // `Message::id` keeps a UUID only in the record's header, where filters do not look.
        let is_uuid = id.len() == 36 && ringmq::MessageId::of(&id).to_string() == id;
        reserved.push((ID_PROPERTY, is_uuid.then(|| id.clone())));
        message = message.id(id);
        reserved.push((ID_TYPE, kind.map(str::to_owned)));
    }
    // Consumers trust the user-id. Some clients always send the field, and leave it empty.
    let claimed = fields.user_id.as_deref().filter(|user| !user.is_empty());
    if !origin.user.is_empty() && claimed.is_some_and(|user| user != origin.user.as_bytes()) {
        let text = format!("the user-id of the message is not its sender, {}", origin.user);
        return Err(AmqpError::new(AmqpCondition::Unauthorized, text));
    }
    reserved.extend(fields.user_id.map(|user| match String::from_utf8(user.into_vec()) {
        Ok(user) => (USER, Some(user)),
        Err(error) => (BINARY_USER, Some(URL_SAFE_NO_PAD.encode(error.as_bytes()))),
    }));
    if let Some(subject) = fields.subject {
        match origin.temporary_destination_tag {
            None if !subject.is_empty() => message = message.tag(subject),
            _ => reserved.push((SUBJECT, Some(subject))),
        }
    }
    if let Some(tag) = origin.temporary_destination_tag {
        message = message.tag(tag);
    }
    reserved.push((REPLY_TO, fields.reply_to));
    let reply = destination_kind(annotations, REPLY_DESTINATION)
        .filter(|place| *place != DESTINATION_KINDS[0]);
    reserved.push((REPLY_TYPE, reply.map(str::to_owned)));
    if let Some((id, kind)) = fields.correlation_id.map(properties::format_id) {
        reserved.push((CORRELATION, Some(id)));
        reserved.push((CORRELATION_TYPE, kind.map(str::to_owned)));
    }
    reserved.push((CONTENT_TYPE, fields.content_type.map(Symbol::into_inner)));
    reserved.push((CONTENT_ENCODING, fields.content_encoding.map(Symbol::into_inner)));
    let ttl_ms = header.ttl.map(u64::from).filter(|ms| *ms > 0);
    let expires = timestamp_ms(fields.absolute_expiry_time);
    let expires = expires.or_else(|| ttl_ms.map(|ms| now_ms.saturating_add(ms)));
    reserved.push((EXPIRES, expires.map(|ms| ms.to_string())));
    let born_ms = timestamp_ms(fields.creation_time).unwrap_or(now_ms);
    message = message.born(system_time(born_ms));
    reserved.push((TIMESTAMP, Some(born_ms.to_string())));
    let group = fields.group_id;
    message = message.group(group.as_deref().unwrap_or(origin.default_message_group));
    if group.is_none() {
        message = ringmq::gateway::placed_by(message, Arc::clone(&origin.queue_selection_key));
    }
    reserved.push((GROUP, group));
    reserved.push((GROUP_SEQUENCE, fields.group_sequence.map(|number| number.to_string())));
    if let Some(at) = due_ms(annotations, now_ms) {
        message = message.deliver_at(system_time(at));
    }
    let known = [MESSAGE_TYPE, DESTINATION, REPLY_DESTINATION, DELIVERY_TIME];
    let is_known = |key: &Value| key.text().is_some_and(|key| known.contains(&key));
    let others: ValueMap =
        sections.annotations.into_iter().filter(|(key, _)| !is_known(key)).collect();
    reserved.push((ANNOTATIONS, map_to_base64(others)));
    reserved.push((FOOTER, map_to_base64(sections.footer)));
    for (key, value) in reserved {
        if let Some(value) = value {
            message = message.property(key, value);
        }
    }
    add_application_properties(message, &sections.application_properties)
}

/// Encodes a map as a property value. `None` if the map is empty.
fn map_to_base64(pairs: ValueMap) -> Option<String> {
    (!pairs.is_empty()).then(|| URL_SAFE_NO_PAD.encode(Value::Map(pairs).encode()))
}

fn map_from_base64(text: Option<&&str>) -> ValueMap {
    let bytes = text.and_then(|text| URL_SAFE_NO_PAD.decode(text).ok());
    bytes.and_then(|bytes| codec::decode(&bytes).ok()).unwrap_or_default()
}

fn add_application_properties(mut message: Message, all: &ValueMap) -> Result<Message, AmqpError> {
    let mut types = Vec::new();
    for (key, value) in all {
        let key = key.text().unwrap_or_default();
        if key.is_empty()
            || key.starts_with(AMQP_PREFIX)
            || key.starts_with(SYSTEM_PREFIX)
            || JMS_RESERVED.contains(&key)
        {
            let text = format!("property {key:?}: this name does not belong to applications");
            return Err(AmqpError::new(AmqpCondition::InvalidField, text));
        }
        if *value == Value::Null {
            message = message.property(format!("{NULL_PREFIX}{key}"), "");
            continue;
        }
        let (value, kind) = properties::to_text_and_type_letter(value);
        types.extend(kind.map(|kind| (key, kind)));
        message = message.property(key, value);
    }
    if !types.is_empty() {
        message = message.property(PROPERTY_TYPES, properties::format_types(types.into_iter()));
    }
    Ok(message)
}

/// Expiry time of the message, in ms since 1970.
pub(super) fn expires_ms(record: &Record) -> Option<u64> {
    record.property(EXPIRES)?.parse().ok()
}

/// Encodes a record as an AMQP message. `attempts` is the number of earlier deliveries. Returns
/// `None` if the message has expired.
pub(super) fn to_amqp(record: &Record, attempts: u32, now_ms: u64) -> Option<Bytes> {
    let all: Vec<(&str, &str)> = record.properties();
    let by_name: HashMap<&str, &str> = all.iter().copied().collect();
    let text = |key: &str| by_name.get(key).map(|text| (*text).to_owned());
    let symbol = |key: &str| by_name.get(key).map(|text| Symbol::from(*text));
    let number = |key: &str| by_name.get(key).and_then(|text| text.parse::<u64>().ok());
    let expires = number(EXPIRES);
    let ttl_ms = match expires {
        Some(expires) => Some(expires.checked_sub(now_ms).filter(|ttl_ms| *ttl_ms > 0)?),
        None => None,
    };
    let priority = ringmq_schema::priority::from_properties(|name| by_name.get(name).copied());
    let header = Header {
        durable: by_name.get(DELIVERY_MODE) != Some(&"NON_PERSISTENT"),
        priority: Priority(priority.map_or(4, |it| u8::try_from(it).unwrap_or(u8::MAX))),
        ttl: ttl_ms.map(|ms| u32::try_from(ms).unwrap_or(u32::MAX)),
        first_acquirer: false,
        delivery_count: attempts,
    };
    let (body, default_type) = amqp_body_and_jms_type(record, by_name.get(BODY_FORMAT).copied());
    let index_of = |names: &[&str], name: &str| names.iter().position(|known| *known == name);
    let kind = index_of(&TYPE_NAMES, by_name.get(JMS_TYPE).copied().unwrap_or(default_type));
    let mut annotations = vec![(MESSAGE_TYPE, kind)];
    annotations.push((
        DESTINATION,
        by_name.get(TO_TYPE).and_then(|place| index_of(&DESTINATION_KINDS, place)),
    ));
    if by_name.contains_key(REPLY_TO) {
        let place = index_of(
            &DESTINATION_KINDS,
            by_name.get(REPLY_TYPE).copied().unwrap_or(DESTINATION_KINDS[0]),
        );
        annotations.push((REPLY_DESTINATION, place));
    }
    let byte =
        |(key, at): (&str, Option<usize>)| Some((Value::symbol(key), Value::Byte(at? as i8)));
    let mut annotations: ValueMap = annotations.into_iter().filter_map(byte).collect();
    if let Some(at) = record.deliver_at() {
        annotations.insert(Value::symbol(DELIVERY_TIME), Value::Long(unix_ms(at)));
    }
    annotations.as_inner_mut().extend(map_from_base64(by_name.get(ANNOTATIONS)));
    let has = |field| {
        by_name.get(ABSENT_FIELDS).is_none_or(|absent| absent.split(' ').all(|it| it != field))
    };
    let correlation = by_name.get(CORRELATION_TYPE).copied();
    // In the topic of temporary destinations, the tag is the destination.
    let tag = record.tag().filter(|_| record.topic() != TEMPORARY_TOPIC);
    let binary_user = || URL_SAFE_NO_PAD.decode(by_name.get(BINARY_USER)?).ok();
    let properties = Properties {
        message_id: has("id")
            .then(|| properties::parse_id(&record.id(), by_name.get(ID_TYPE).copied())),
        user_id: text(USER).map(String::into_bytes).or_else(binary_user).map(Into::into),
        to: text(TO),
        subject: tag.map(str::to_owned).or_else(|| text(SUBJECT)),
        reply_to: text(REPLY_TO),
        correlation_id: by_name.get(CORRELATION).map(|id| properties::parse_id(id, correlation)),
        content_type: symbol(CONTENT_TYPE),
        content_encoding: symbol(CONTENT_ENCODING),
        absolute_expiry_time: expires
            .filter(|_| has("expires"))
            .map(|ms| i64::try_from(ms).unwrap_or(i64::MAX).into()),
        creation_time: has("created").then(|| unix_ms(record.born_at()).into()),
        group_id: text(GROUP),
        group_sequence: number(GROUP_SEQUENCE).map(|number| number as u32),
        reply_to_group_id: text(REPLY_GROUP),
    };
    let types = by_name.get(PROPERTY_TYPES).copied().unwrap_or_default();
    let is_reserved = |key: &str| {
        key.starts_with(AMQP_PREFIX)
            || key.starts_with(SYSTEM_PREFIX)
            || JMS_RESERVED.contains(&key)
    };
    let application = all.iter().filter_map(|(key, text)| match key.strip_prefix(NULL_PREFIX) {
        Some(key) => Some((Value::string(key), Value::Null)),
        None if is_reserved(key) => None,
        None => Some((
            Value::string(key),
            properties::parse_value(text, properties::find_type_letter(types, key)),
        )),
    });
    let application = application.collect();
    let footer = map_from_base64(by_name.get(FOOTER));
    Some(
        MessageSections {
            header,
            annotations,
            properties,
            application_properties: application,
            body,
            footer,
        }
        .encode(),
    )
}

/// The AMQP body of a record, and the default JMS message type for such a body.
fn amqp_body_and_jms_type(record: &Record, form: Option<&str>) -> (MessageBody, &'static str) {
    let bytes = record.body_bytes();
    match form {
        Some("none") if bytes.is_empty() => (MessageBody::None, "message"),
        Some("sections") => (MessageBody::Other(bytes), "message"),
        Some("data") => (MessageBody::Data(bytes), "bytes"),
        Some("text") => (MessageBody::Text(bytes), "text"),
        // Messages from other protocols have no body format, so it is guessed.
        _ if is_text(&bytes) => (MessageBody::Text(bytes), "text"),
        _ => (MessageBody::Data(bytes), "bytes"),
    }
}

fn is_text(bytes: &[u8]) -> bool {
    let is_printable = |letter: char| !letter.is_control() || letter.is_whitespace();
    std::str::from_utf8(bytes).is_ok_and(|text| text.chars().all(is_printable))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_authenticated_sender_cannot_name_another_user() {
        let send = |user, claimed: &[u8]| {
            let mut payload = b"\0\x53\x73\xc0".to_vec();
            let length = claimed.len() as u8;
            payload.extend([length + 4, 2, 0x40, 0xa0, length]);
            payload.extend([claimed, b"\0\x53\x77\x40"].concat());
            let origin = MessageOrigin {
                container_id: "c",
                default_message_group: "g",
                queue_selection_key: "s".into(),
                user,
                temporary_destination_tag: None,
            };
            let sections = MessageSections::decode(payload.into()).unwrap();
            from_amqp(sections, &"t".into(), &origin, 1).err().map(|error| error.condition)
        };
        assert_eq!(send("shop", b"root"), Some(AmqpCondition::Unauthorized));
        assert_eq!([send("shop", b"shop"), send("shop", b""), send("", b"root")], [None; 3]);
    }

    #[test]
    fn a_delay_applies_unless_the_message_has_a_delivery_time() {
        let due = |all: &[(&str, i64)]| {
            let all = all.iter().map(|(name, ms)| (Value::symbol(name), Value::Long(*ms)));
            due_ms(&all.collect(), 100)
        };
        assert_eq!([due(&[(DELIVERY_DELAY, 5)]), due(&[(DELIVERY_DELAY, 0)])], [Some(105), None]);
        assert_eq!(due(&[(DELIVERY_DELAY, 5), (DELIVERY_TIME, 90)]), None);
    }
}
