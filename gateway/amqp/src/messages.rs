//! Messages in both directions, without I/O.
//!
//! A text, or plain bytes, become the body, so that every client can read them. Properties of an
//! application are properties here too, and those that JMS itself has are called as in selectors. What only
//! AMQP knows has a name that begins with `amqp.`.

use super::codec;
use super::properties;
use super::refusal::{Condition, Refusal};
use super::sections::{Body, Pairs, Sections};
use super::temporary::TOPIC;
use super::value::{Value, ValueExt};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use fe2o3_amqp_types::messaging::{Header, Priority, Properties};
use fe2o3_amqp_types::primitives::{Symbol, Timestamp};
use ringmq::{Flush, Message, Record};
use ringmq_gateway_base::expressions::ID;
use ringmq_gateway_base::time::unix_ms;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Begins the names of properties that only gateways write.
const OWN: &str = "amqp.";
/// Begins the names of properties that belong to the cluster.
const SYSTEM: &str = "RMQ_SYS_";

pub(super) const CORRELATION: &str = "JMSCorrelationID";
const REPLY_TO: &str = "JMSReplyTo";
pub(super) const PRIORITY: &str = ringmq_schema::priority::JMS_PROPERTY;
const TIMESTAMP: &str = "JMSTimestamp";
pub(super) const DELIVERY_MODE: &str = "JMSDeliveryMode";
pub(super) const GROUP: &str = "JMSXGroupID";
const GROUP_SEQUENCE: &str = "JMSXGroupSeq";
const USER: &str = "JMSXUserID";
/// Names that belong to JMS, and not to applications.
const JMS: [&str; 8] =
    [CORRELATION, REPLY_TO, PRIORITY, TIMESTAMP, DELIVERY_MODE, GROUP, GROUP_SEQUENCE, USER];

/// How the body is kept: `text`, `data`, `none` or `sections`.
const BODY: &str = "amqp.body";
/// The type of a JMS message, unless it follows from its body.
const TYPE: &str = "amqp.type";
/// Types of properties that are no texts.
const TYPES: &str = "amqp.types";
/// Precedes the name of a property that is null, so that filters do not find it. Gateways of 0.2.0
/// stored an empty text with a type instead.
const NULL: &str = "amqp.null.";
/// A user-id that is not UTF-8, in Base64.
const BINARY_USER: &str = "amqp.user-id";
/// Types of ids that are no texts.
pub(super) const ID_TYPE: &str = "amqp.id";
pub(super) const CORRELATION_TYPE: &str = "amqp.correlation";
/// What the answer goes to, unless it is a queue.
const REPLY_TYPE: &str = "amqp.reply-to";
/// The type that an application gave the message, if it is empty or the tag is something else.
pub(super) const SUBJECT: &str = "amqp.subject";
const CONTENT_TYPE: &str = "amqp.content-type";
const CONTENT_ENCODING: &str = "amqp.content-encoding";
/// When nobody wants the message any more, in ms since 1970.
pub(super) const EXPIRES: &str = "amqp.expires";
/// Annotations that the gateway does not know.
const ANNOTATIONS: &str = "amqp.annotations";
const FOOTER: &str = "amqp.footer";
const TO: &str = "amqp.to";
/// What that is, if the sender said it.
const TO_TYPE: &str = "amqp.to-type";
const REPLY_GROUP: &str = "amqp.reply-to-group-id";
/// Fields that the sender left out, and that every record has: `id`, `created` and `expires`.
const ABSENT: &str = "amqp.absent";
/// The connection that sent the message.
pub(super) const CONTAINER: &str = "amqp.container";

/// Types of JMS messages, in the order of their numbers.
const TYPE_NAMES: [&str; 6] = ["message", "object", "map", "bytes", "stream", "text"];
/// Types of destinations, in the order of their numbers.
const PLACES: [&str; 4] = ["queue", "topic", "temporary-queue", "temporary-topic"];

const MESSAGE_TYPE: &str = "x-opt-jms-msg-type";
const DESTINATION: &str = "x-opt-jms-dest";
const REPLY_DESTINATION: &str = "x-opt-jms-reply-to";
const DELIVERY_TIME: &str = "x-opt-delivery-time";
const DELIVERY_DELAY: &str = "x-opt-delivery-delay";

/// Who sends a message, and where to.
pub(super) struct Origin<'a> {
    pub(super) container: &'a str,
    /// Its messages stay in order.
    pub(super) group: &'a str,
    /// Chooses the queue of messages without a group of their own.
    pub(super) sender: Arc<str>,
    /// Who may say who the user is; empty without access control.
    pub(super) user: &'a str,
    /// The tag belongs to the destination, and is not the type that the application gave the message.
    pub(super) tag: Option<&'a str>,
}

/// The address that a message names: its producer has no destination of its own.
pub(super) fn address(sections: &Sections) -> Option<&str> {
    sections.properties.to.as_deref()
}

/// An annotation that is a number, and not negative.
fn annotation(annotations: &Pairs, name: &str) -> Option<u64> {
    let (_, value) = annotations.iter().find(|(key, _)| key.text() == Some(name))?;
    u64::try_from(value.integer()?).ok()
}

/// When a message is to be delivered, if that is later than now.
pub(super) fn due_ms(annotations: &Pairs, now_ms: u64) -> Option<u64> {
    let delayed = || Some(now_ms.saturating_add(annotation(annotations, DELIVERY_DELAY)?));
    annotation(annotations, DELIVERY_TIME).or_else(delayed).filter(|at| *at > now_ms)
}

fn place(annotations: &Pairs, name: &str) -> Option<&'static str> {
    let number = annotation(annotations, name)?;
    PLACES.get(usize::try_from(number).ok()?).copied()
}

/// A time in ms since 1970. Clients write 0 for none.
fn given_ms(time: Option<Timestamp>) -> Option<u64> {
    u64::try_from(time?.milliseconds()).ok().filter(|ms| *ms > 0)
}

fn time(ms: u64) -> SystemTime {
    UNIX_EPOCH.checked_add(Duration::from_millis(ms)).unwrap_or(UNIX_EPOCH)
}

/// The message to store for what a client sent.
pub(super) fn stored(
    sections: Sections,
    topic: &Arc<str>,
    origin: &Origin<'_>,
    now_ms: u64,
) -> Result<Message, Refusal> {
    let (header, fields) = (sections.header, sections.properties);
    let annotations = &sections.annotations;
    let kind = annotation(annotations, MESSAGE_TYPE);
    let kind = kind.and_then(|kind| TYPE_NAMES.get(usize::try_from(kind).ok()?).copied());
    let (body, form, usual) = match sections.body {
        Body::None => (Bytes::new(), "none", "message"),
        Body::Text(text) => (text, "text", "text"),
        Body::Data(bytes) => (bytes, "data", "bytes"),
        Body::Other(bytes) => (bytes, "sections", ""),
    };
    let mut message = Message::new(Arc::clone(topic), body);
    let mut own: Vec<(&str, Option<String>)> = Vec::with_capacity(16);
    own.push((BODY, Some(form.to_owned())));
    own.push((TYPE, kind.filter(|kind| *kind != usual).map(str::to_owned)));
    own.push((CONTAINER, Some(origin.container.to_owned())));

    let is_lasting = header.durable;
    if !is_lasting {
        message = message.flush(Flush::Async);
    }
    let mode = if is_lasting { "PERSISTENT" } else { "NON_PERSISTENT" };
    own.push((DELIVERY_MODE, Some(mode.to_owned())));
    own.push((PRIORITY, Some(header.priority.0.to_string())));

    let absent = [
        fields.message_id.is_none().then_some("id"),
        fields.creation_time.is_none().then_some("created"),
        (fields.absolute_expiry_time.is_none() && header.ttl.is_some()).then_some("expires"),
    ];
    let absent = absent.into_iter().flatten().collect::<Vec<_>>().join(" ");
    own.push((ABSENT, Some(absent).filter(|absent| !absent.is_empty())));
    own.push((TO, fields.to));
    own.push((TO_TYPE, place(annotations, DESTINATION).map(str::to_owned)));
    own.push((REPLY_GROUP, fields.reply_to_group_id));
    if let Some((id, kind)) = fields.message_id.map(properties::written_id) {
        // `Message::id` keeps a UUID only in the record's header, where filters do not look.
        let is_uuid = id.len() == 36 && ringmq::MessageId::of(&id).to_string() == id;
        own.push((ID, is_uuid.then(|| id.clone())));
        message = message.id(id);
        own.push((ID_TYPE, kind.map(str::to_owned)));
    }
    // Consumers trust it. Some clients always send the field, and leave it empty.
    let claimed = fields.user_id.as_deref().filter(|user| !user.is_empty());
    if !origin.user.is_empty() && claimed.is_some_and(|user| user != origin.user.as_bytes()) {
        let text = format!("the user-id of the message is not its sender, {}", origin.user);
        return Err(Refusal::new(Condition::Unauthorized, text));
    }
    own.extend(fields.user_id.map(|user| match String::from_utf8(user.into_vec()) {
        Ok(user) => (USER, Some(user)),
        Err(error) => (BINARY_USER, Some(URL_SAFE_NO_PAD.encode(error.as_bytes()))),
    }));
    if let Some(subject) = fields.subject {
        match origin.tag {
            None if !subject.is_empty() => message = message.tag(subject),
            _ => own.push((SUBJECT, Some(subject))),
        }
    }
    if let Some(tag) = origin.tag {
        message = message.tag(tag);
    }
    own.push((REPLY_TO, fields.reply_to));
    let reply = place(annotations, REPLY_DESTINATION).filter(|place| *place != PLACES[0]);
    own.push((REPLY_TYPE, reply.map(str::to_owned)));
    if let Some((id, kind)) = fields.correlation_id.map(properties::written_id) {
        own.push((CORRELATION, Some(id)));
        own.push((CORRELATION_TYPE, kind.map(str::to_owned)));
    }
    own.push((CONTENT_TYPE, fields.content_type.map(Symbol::into_inner)));
    own.push((CONTENT_ENCODING, fields.content_encoding.map(Symbol::into_inner)));
    let lives_for = header.ttl.map(u64::from).filter(|ms| *ms > 0);
    let expires = given_ms(fields.absolute_expiry_time);
    let expires = expires.or_else(|| lives_for.map(|ms| now_ms.saturating_add(ms)));
    own.push((EXPIRES, expires.map(|ms| ms.to_string())));
    let born_ms = given_ms(fields.creation_time).unwrap_or(now_ms);
    message = message.born(time(born_ms));
    own.push((TIMESTAMP, Some(born_ms.to_string())));
    let group = fields.group_id;
    message = message.group(group.as_deref().unwrap_or(origin.group));
    if group.is_none() {
        message = ringmq::gateway::placed_by(message, Arc::clone(&origin.sender));
    }
    own.push((GROUP, group));
    own.push((GROUP_SEQUENCE, fields.group_sequence.map(|number| number.to_string())));
    if let Some(at) = due_ms(annotations, now_ms) {
        message = message.deliver_at(time(at));
    }
    let known = [MESSAGE_TYPE, DESTINATION, REPLY_DESTINATION, DELIVERY_TIME];
    let is_known = |key: &Value| key.text().is_some_and(|key| known.contains(&key));
    let others: Pairs =
        sections.annotations.into_iter().filter(|(key, _)| !is_known(key)).collect();
    own.push((ANNOTATIONS, encoded(others)));
    own.push((FOOTER, encoded(sections.footer)));
    for (key, value) in own {
        if let Some(value) = value {
            message = message.property(key, value);
        }
    }
    add_application(message, &sections.application)
}

/// A map as the text of a property. `None`: it is empty.
fn encoded(pairs: Pairs) -> Option<String> {
    (!pairs.is_empty()).then(|| URL_SAFE_NO_PAD.encode(Value::Map(pairs).bytes()))
}

fn decoded(text: Option<&&str>) -> Pairs {
    let bytes = text.and_then(|text| URL_SAFE_NO_PAD.decode(text).ok());
    bytes.and_then(|bytes| codec::read(&bytes).ok()).unwrap_or_default()
}

/// Adds the properties of an application.
fn add_application(mut message: Message, all: &Pairs) -> Result<Message, Refusal> {
    let mut types = Vec::new();
    for (key, value) in all {
        let key = key.text().unwrap_or_default();
        if key.is_empty() || key.starts_with(OWN) || key.starts_with(SYSTEM) || JMS.contains(&key) {
            let text = format!("property {key:?}: this name does not belong to applications");
            return Err(Refusal::new(Condition::InvalidField, text));
        }
        if *value == Value::Null {
            message = message.property(format!("{NULL}{key}"), "");
            continue;
        }
        let (value, kind) = properties::written(value);
        types.extend(kind.map(|kind| (key, kind)));
        message = message.property(key, value);
    }
    if !types.is_empty() {
        message = message.property(TYPES, properties::write_types(types.into_iter()));
    }
    Ok(message)
}

/// When nobody wants the message any more, in ms since 1970.
pub(super) fn expires_ms(record: &Record) -> Option<u64> {
    record.property(EXPIRES)?.parse().ok()
}

/// A message for a client, to which it was delivered this often before. `None`: nobody wants it any more.
pub(super) fn delivered(record: &Record, attempts: u32, now_ms: u64) -> Option<Bytes> {
    let all: Vec<(&str, &str)> = record.properties();
    let own: HashMap<&str, &str> = all.iter().copied().collect();
    let text = |key: &str| own.get(key).map(|text| (*text).to_owned());
    let symbol = |key: &str| own.get(key).map(|text| Symbol::from(*text));
    let number = |key: &str| own.get(key).and_then(|text| text.parse::<u64>().ok());
    let expires = number(EXPIRES);
    let left = match expires {
        Some(expires) => Some(expires.checked_sub(now_ms).filter(|left| *left > 0)?),
        None => None,
    };
    let priority = ringmq_schema::priority::of(|name| own.get(name).copied());
    let header = Header {
        durable: own.get(DELIVERY_MODE) != Some(&"NON_PERSISTENT"),
        priority: Priority(priority.map_or(4, |it| u8::try_from(it).unwrap_or(u8::MAX))),
        ttl: left.map(|ms| u32::try_from(ms).unwrap_or(u32::MAX)),
        first_acquirer: false,
        delivery_count: attempts,
    };
    let (body, usual) = body(record, own.get(BODY).copied());
    let of = |names: &[&str], name: &str| names.iter().position(|known| *known == name);
    let kind = of(&TYPE_NAMES, own.get(TYPE).copied().unwrap_or(usual));
    let mut annotations = vec![(MESSAGE_TYPE, kind)];
    annotations.push((DESTINATION, own.get(TO_TYPE).and_then(|place| of(&PLACES, place))));
    if own.contains_key(REPLY_TO) {
        let place = of(&PLACES, own.get(REPLY_TYPE).copied().unwrap_or(PLACES[0]));
        annotations.push((REPLY_DESTINATION, place));
    }
    let byte =
        |(key, at): (&str, Option<usize>)| Some((Value::symbol(key), Value::Byte(at? as i8)));
    let mut annotations: Pairs = annotations.into_iter().filter_map(byte).collect();
    if let Some(at) = record.deliver_at() {
        annotations.insert(Value::symbol(DELIVERY_TIME), Value::Long(unix_ms(at)));
    }
    annotations.as_inner_mut().extend(decoded(own.get(ANNOTATIONS)));
    let has = |field| own.get(ABSENT).is_none_or(|absent| absent.split(' ').all(|it| it != field));
    let correlation = own.get(CORRELATION_TYPE).copied();
    // In this topic, the tag is the destination.
    let tag = record.tag().filter(|_| record.topic() != TOPIC);
    let binary_user = || URL_SAFE_NO_PAD.decode(own.get(BINARY_USER)?).ok();
    let properties = Properties {
        message_id: has("id").then(|| properties::read_id(&record.id(), own.get(ID_TYPE).copied())),
        user_id: text(USER).map(String::into_bytes).or_else(binary_user).map(Into::into),
        to: text(TO),
        subject: tag.map(str::to_owned).or_else(|| text(SUBJECT)),
        reply_to: text(REPLY_TO),
        correlation_id: own.get(CORRELATION).map(|id| properties::read_id(id, correlation)),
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
    let types = own.get(TYPES).copied().unwrap_or_default();
    let is_own = |key: &str| key.starts_with(OWN) || key.starts_with(SYSTEM) || JMS.contains(&key);
    let application = all.iter().filter_map(|(key, text)| match key.strip_prefix(NULL) {
        Some(key) => Some((Value::string(key), Value::Null)),
        None if is_own(key) => None,
        None => Some((Value::string(key), properties::read(text, properties::type_of(types, key)))),
    });
    let application = application.collect();
    let footer = decoded(own.get(FOOTER));
    Some(Sections { header, annotations, properties, application, body, footer }.bytes())
}

/// The body, and the type of JMS messages that have such a one.
fn body(record: &Record, form: Option<&str>) -> (Body, &'static str) {
    let bytes = record.body_bytes();
    match form {
        Some("none") if bytes.is_empty() => (Body::None, "message"),
        Some("sections") => (Body::Other(bytes), "message"),
        Some("data") => (Body::Data(bytes), "bytes"),
        Some("text") => (Body::Text(bytes), "text"),
        // Other clients do not say what their messages are.
        _ if is_text(&bytes) => (Body::Text(bytes), "text"),
        _ => (Body::Data(bytes), "bytes"),
    }
}

fn is_text(bytes: &[u8]) -> bool {
    let is_printed = |letter: char| !letter.is_control() || letter.is_whitespace();
    std::str::from_utf8(bytes).is_ok_and(|text| text.chars().all(is_printed))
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
            let origin = Origin { container: "c", group: "g", sender: "s".into(), user, tag: None };
            let sections = Sections::read(payload.into()).unwrap();
            stored(sections, &"t".into(), &origin, 1).err().map(|refusal| refusal.condition)
        };
        assert_eq!(send("shop", b"root"), Some(Condition::Unauthorized));
        assert_eq!([send("shop", b"shop"), send("shop", b""), send("", b"root")], [None; 3]);
    }

    #[test]
    fn a_delay_counts_unless_the_message_has_a_delivery_time() {
        let due = |all: &[(&str, i64)]| {
            let all = all.iter().map(|(name, ms)| (Value::symbol(name), Value::Long(*ms)));
            due_ms(&all.collect(), 100)
        };
        assert_eq!([due(&[(DELIVERY_DELAY, 5)]), due(&[(DELIVERY_DELAY, 0)])], [Some(105), None]);
        assert_eq!(due(&[(DELIVERY_DELAY, 5), (DELIVERY_TIME, 90)]), None);
    }
}
