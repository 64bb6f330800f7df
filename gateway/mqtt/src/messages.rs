//! Converts messages between MQTT and RingMQ, without I/O.
//!
//! Each MQTT-specific attribute becomes a property whose name begins with `mqtt.`. The others are
//! the user properties of version 5.

use super::packet::{MqttRejection, PublishPacket, PublishProperties, ReasonCode};
use super::topic_mapping::{MappedTopic, TOPIC_PROPERTY};
use super::topic_names::{is_exact, is_valid_text};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ringmq::{Flush, Message, Queue, Record};
use ringmq_schema::limits::PROPERTIES_MAX;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;

/// Prefix of properties that only gateways write.
const MQTT_PREFIX: &str = "mqtt.";
/// Prefix of properties that belong to the cluster.
const SYSTEM_PREFIX: &str = "RMQ_SYS_";
/// The QoS, if it is not 1.
const QOS: &str = "mqtt.qos";
/// The retain flag of the PUBLISH.
pub(crate) const RETAIN: &str = "mqtt.retain";
/// Id of the client that published the message.
const CLIENT: &str = "mqtt.client";
/// When the message expires, in ms since 1970.
const EXPIRES: &str = "mqtt.expires";
/// Indexes of the user properties whose real names look like renamed duplicates (`k#2`), as in `0
/// 3`.
const LITERAL_KEYS: &str = "mqtt.literal";
const TEXT: &str = "mqtt.utf8";
const CONTENT_TYPE: &str = "mqtt.content-type";
const RESPONSE_TOPIC: &str = "mqtt.response-topic";
/// Correlation data, in URL-safe base64 without padding.
const CORRELATION: &str = "mqtt.correlation";

/// The message to store for what a client published.
pub(crate) fn to_message(
    publish: PublishPacket,
    target: &MappedTopic<'_>,
    client: &str,
    now_ms: u64,
) -> Result<Message, MqttRejection> {
    let PublishPacket { mqtt_topic: name, qos, retain, body, properties, .. } = publish;
    let mut message = Message::new(Arc::clone(target.topic), body);
    if let Some(tag) = target.tag {
        message = message.tag(tag);
    }
    if target.needs_mqtt_topic_property {
        message = message.property(TOPIC_PROPERTY, &*name);
    }
    if qos != 1 {
        message = message.property(QOS, qos.to_string());
    }
    if qos == 0 {
        message = message.flush(Flush::Async);
    }
    if retain {
        message = message.property(RETAIN, "1");
    }
    message = message.property(CLIENT, client);
    if properties != PublishProperties::default() {
        for (key, value) in encode_properties(properties, now_ms)? {
            message = message.property(key, value);
        }
    }
    // Messages of a message group stay in order.
    Ok(message.group(name))
}

/// Validates properties before any work is done for them.
pub(crate) fn check_properties(properties: &PublishProperties) -> Result<(), MqttRejection> {
    let PublishProperties { content_type, response_topic, user, .. } = properties;
    let reject = |text: String| Err(MqttRejection::new(ReasonCode::BadFormat, text));
    if user.len() > PROPERTIES_MAX {
        return reject(format!("at most {PROPERTIES_MAX} user properties are allowed"));
    }
    let pairs = user.iter().flat_map(|(key, value)| [key, value]);
    if !pairs.chain(content_type).chain(response_topic).all(|text| is_valid_text(text)) {
        return reject("a property has a control character".to_owned());
    }
    match user
        .iter()
        .find(|(key, _)| key.starts_with(MQTT_PREFIX) || key.starts_with(SYSTEM_PREFIX))
    {
        Some((key, _)) => reject(format!(
            "user property {key}: names do not begin with {MQTT_PREFIX} or {SYSTEM_PREFIX}"
        )),
        None => Ok(()),
    }
}

/// Converts MQTT properties to RingMQ message properties.
fn encode_properties(
    properties: PublishProperties,
    now_ms: u64,
) -> Result<Vec<(String, String)>, MqttRejection> {
    check_properties(&properties)?;
    let PublishProperties { expiry, is_text, content_type, response_topic, correlation, user } =
        properties;
    let expires = expiry.map(|seconds| (now_ms + u64::from(seconds) * 1_000).to_string());
    let own = [
        (EXPIRES, expires),
        (TEXT, is_text.then(|| "1".to_owned())),
        (CONTENT_TYPE, content_type),
        (RESPONSE_TOPIC, response_topic),
        (CORRELATION, correlation.map(|bytes| URL_SAFE_NO_PAD.encode(bytes))),
    ];
    let own = own.into_iter().filter_map(|(key, value)| Some((key.to_owned(), value?)));
    let mut all: Vec<(String, String)> = own.collect();
    let mut names = HashSet::new();
    let mut counts = HashMap::new();
    let mut literal = Vec::new();
    for (number, (key, value)) in user.into_iter().enumerate() {
        // Names may repeat in MQTT, and not in RingMQ.
        let mut unused = key.clone();
        let count = counts.entry(key.clone()).or_insert(1);
        while !names.insert(unused.clone()) {
            *count += 1;
            unused = format!("{key}#{count}");
        }
        if *count == 1 && strip_duplicate_suffix(&key).is_some() {
            literal.push(number.to_string());
        }
        all.push((unused, value));
    }
    if !literal.is_empty() {
        all.push((LITERAL_KEYS.to_owned(), literal.join(" ")));
    }
    Ok(all)
}

/// A stored message, converted for MQTT subscribers.
#[derive(Debug)]
pub(crate) struct MqttDelivery {
    pub(crate) queue: Queue,
    pub(crate) offset: u64,
    /// When it was stored, by the gateway's clock. Only for messages that are read for subscriptions.
    pub(crate) stored_ms: u64,
    pub(crate) mqtt_topic: String,
    pub(crate) body: Arc<[u8]>,
    /// The QoS with which the message was published.
    pub(crate) qos: u8,
    /// The message was published with the retain flag.
    pub(crate) retain: bool,
    pub(crate) properties: PublishProperties,
    /// Id of the client that published it, if one did.
    pub(crate) publisher_client_id: Option<String>,
    expires_ms: Option<u64>,
}

impl MqttDelivery {
    /// `name`: the MQTT topic that the record maps to.
    pub(crate) fn from_record(record: &Record, name: String) -> MqttDelivery {
        let queue = record.queue().clone();
        let mut delivery =
            MqttDelivery::without_properties(queue, record.offset(), name, record.body(), None);
        delivery.read_properties(&record.properties());
        if delivery.publisher_client_id.is_none() {
            // For messages from other protocols, the subscriber chooses the QoS.
            delivery.qos = 2;
        }
        delivery
    }

    /// The message's packet id with QoS 2: the same on each connection, so that a client which got
    /// the message from one gateway recognizes it when another one sends it. The connection chooses
    /// smaller ids for other messages.
    pub(crate) fn qos2_packet_id(&self) -> u16 {
        const FIRST: u16 = 1 << 15;
        let slot = u64::from(crc32fast::hash(self.queue.to_string().as_bytes())) + self.offset;
        FIRST | (slot % u64::from(FIRST)) as u16
    }

    /// A message without properties.
    pub(crate) fn without_properties(
        queue: Queue,
        offset: u64,
        name: String,
        body: &[u8],
        publisher: Option<String>,
    ) -> MqttDelivery {
        MqttDelivery {
            queue,
            offset,
            stored_ms: 0,
            mqtt_topic: name,
            body: body.into(),
            qos: 1,
            retain: false,
            properties: PublishProperties::default(),
            publisher_client_id: publisher,
            expires_ms: None,
        }
    }

    fn read_properties(&mut self, all: &[(&str, &str)]) {
        let known = &mut self.properties;
        let literal =
            all.iter().find(|(key, _)| *key == LITERAL_KEYS).map_or("", |(_, numbers)| numbers);
        let is_literal = |number| literal.split(' ').any(|one| one.parse() == Ok(number));
        for (key, value) in all {
            let text = || Some((*value).to_owned());
            match *key {
                QOS => self.qos = value.parse().unwrap_or(1).min(2),
                RETAIN => self.retain = *value == "1",
                CLIENT => self.publisher_client_id = text(),
                EXPIRES => self.expires_ms = value.parse().ok(),
                TEXT => known.is_text = true,
                // Other protocols allow what would end a subscriber's connection.
                _ if !is_valid_text(key) || !is_valid_text(value) => {}
                RESPONSE_TOPIC if !is_exact(value) => {}
                CONTENT_TYPE => known.content_type = text(),
                RESPONSE_TOPIC => known.response_topic = text(),
                CORRELATION => known.correlation = URL_SAFE_NO_PAD.decode(value).ok(),
                key if key.starts_with(MQTT_PREFIX) || key.starts_with(SYSTEM_PREFIX) => {}
                key if is_literal(known.user.len()) => {
                    known.user.push((key.to_owned(), (*value).to_owned()));
                }
                key => known.user.push((original_key(key, all).to_owned(), (*value).to_owned())),
            }
        }
    }

    /// The properties, with the remaining expiry interval. `None`: the message has expired.
    pub(crate) fn properties_unless_expired(&self, now_ms: u64) -> Option<PublishProperties> {
        let mut properties = self.properties.clone();
        if let Some(expires_ms) = self.expires_ms {
            let left_ms = expires_ms.checked_sub(now_ms).filter(|left| *left > 0)?;
            properties.expiry = Some(u32::try_from(left_ms.div_ceil(1_000)).unwrap_or(u32::MAX));
        }
        Some(properties)
    }

    pub(crate) fn is_expired(&self, now_ms: u64) -> bool {
        self.expires_ms.is_some_and(|expires_ms| expires_ms <= now_ms)
    }

    /// Approximate size in memory.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.body.len() + self.mqtt_topic.len() + size_of::<MqttDelivery>()
    }
}

/// The original name of a duplicate user property: `k` for `k#2`, if there is a `k`.
fn original_key<'a>(key: &'a str, all: &[(&str, &str)]) -> &'a str {
    strip_duplicate_suffix(key).filter(|name| all.iter().any(|(key, _)| key == name)).unwrap_or(key)
}

/// `k`, for a name like `k#2`.
fn strip_duplicate_suffix(key: &str) -> Option<&str> {
    let (name, count) = key.rsplit_once('#')?;
    count.parse::<u16>().is_ok_and(|count| count > 1).then_some(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pair(key: &str, value: &str) -> (String, String) {
        (key.to_owned(), value.to_owned())
    }

    #[test]
    fn properties_come_back_as_they_were() {
        let sent = PublishProperties {
            expiry: Some(7),
            is_text: true,
            content_type: Some("text/plain".to_owned()),
            response_topic: Some("answers".to_owned()),
            correlation: Some(vec![0, 255, 1]),
            user: vec![
                pair("k", "1"),
                pair("region", "eu"),
                pair("k", "2"),
                pair("a#b", "3"),
                pair("k#3", "4"),
                pair("k#2", "5"),
                pair("k", "6"),
            ],
        };
        let mut written = encode_properties(sent.clone(), 5_000).unwrap();
        written.extend([pair(QOS, "0"), pair(CLIENT, "c"), pair("RMQ_SYS_ID", "x")]);
        assert!(written.contains(&pair("k#2", "2")), "{written:?}");
        let borrowed: Vec<_> = written.iter().map(|(k, v)| (&**k, &**v)).collect();
        let queue = Queue::new("mqtt", "a", 0);
        let mut delivery = MqttDelivery::without_properties(queue, 0, "a".to_owned(), b"", None);
        delivery.read_properties(&borrowed);
        assert_eq!((delivery.qos, delivery.publisher_client_id.as_deref()), (0, Some("c")));
        assert_eq!(delivery.properties_unless_expired(5_000), Some(sent.clone()));
        // A second later, one second less is left.
        let later = PublishProperties { expiry: Some(6), ..sent };
        assert_eq!(delivery.properties_unless_expired(6_000), Some(later));
        assert_eq!(delivery.properties_unless_expired(12_000), None);
    }

    #[test]
    fn a_message_has_the_same_packet_id_at_each_gateway() {
        let id = |number, offset| {
            let queue = Queue::new("mqtt", "a", number);
            MqttDelivery::without_properties(queue, offset, "a".to_owned(), b"", None)
                .qos2_packet_id()
        };
        // Gateways of several versions work side by side.
        assert_eq!((id(0, 0), id(1, 70_000)), (44_794, 45_020));
        assert_eq!(id(0, 1), (id(0, 0) + 1) | (1 << 15));
    }

    #[test]
    fn reserved_property_names_are_rejected() {
        for key in ["mqtt.qos", "RMQ_SYS_ID"] {
            let properties =
                PublishProperties { user: vec![pair(key, "1")], ..PublishProperties::default() };
            let rejection = encode_properties(properties, 0).unwrap_err();
            assert!(
                rejection.reason == ReasonCode::BadFormat && rejection.text.contains(key),
                "{rejection}"
            );
        }
    }
}
