//! Messages in both directions, without I/O.
//!
//! What only MQTT knows of a message becomes a property whose name begins with `mqtt.`. The others are the
//! user properties of version 5.

use super::names::{is_exact, is_text};
use super::packet::{Properties, Publish, Reason, Refusal};
use super::rules::{NAME, Place};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use ringmq::{Flush, Message, Queue, Record};
use ringmq_schema::limits::PROPERTIES_MAX;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;

/// Begins the names of properties that only gateways write.
const OWN: &str = "mqtt.";
/// Begins the names of properties that belong to the cluster.
const SYSTEM: &str = "RMQ_SYS_";
/// Quality of service, if it is not 1.
const QOS: &str = "mqtt.qos";
/// The publisher wants that the message is kept for later subscribers.
pub(crate) const RETAIN: &str = "mqtt.retain";
/// Id of the client that published the message.
const CLIENT: &str = "mqtt.client";
/// When nobody wants the message any more, in ms since 1970.
const EXPIRES: &str = "mqtt.expires";
/// Numbers of the user properties whose own names look like those of repeated ones, as in `0 3`.
const LITERAL: &str = "mqtt.literal";
const TEXT: &str = "mqtt.utf8";
const CONTENT_TYPE: &str = "mqtt.content-type";
const RESPONSE_TOPIC: &str = "mqtt.response-topic";
/// In base64 for addresses, without padding.
const CORRELATION: &str = "mqtt.correlation";

/// The message to store for what a client published.
pub(crate) fn stored(
    publish: Publish,
    place: &Place<'_>,
    client: &str,
    now_ms: u64,
) -> Result<Message, Refusal> {
    let Publish { name, qos, retain, body, properties, .. } = publish;
    let mut message = Message::new(Arc::clone(place.topic), body);
    if let Some(tag) = place.tag {
        message = message.tag(tag);
    }
    if place.is_ambiguous {
        message = message.property(NAME, &*name);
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
    if properties != Properties::default() {
        for (key, value) in written(properties, now_ms)? {
            message = message.property(key, value);
        }
    }
    // Messages of a group stay in order.
    Ok(message.group(name))
}

/// Refuses properties before any work is done for them.
pub(crate) fn check(properties: &Properties) -> Result<(), Refusal> {
    let Properties { content_type, response_topic, user, .. } = properties;
    let refused = |text: String| Err(Refusal::new(Reason::BadFormat, text));
    if user.len() > PROPERTIES_MAX {
        return refused(format!("at most {PROPERTIES_MAX} user properties are allowed"));
    }
    let pairs = user.iter().flat_map(|(key, value)| [key, value]);
    if !pairs.chain(content_type).chain(response_topic).all(|text| is_text(text)) {
        return refused("a property has a control character".to_owned());
    }
    match user.iter().find(|(key, _)| key.starts_with(OWN) || key.starts_with(SYSTEM)) {
        Some((key, _)) => {
            refused(format!("user property {key}: names do not begin with {OWN} or {SYSTEM}"))
        }
        None => Ok(()),
    }
}

/// Properties as the cluster keeps them.
fn written(properties: Properties, now_ms: u64) -> Result<Vec<(String, String)>, Refusal> {
    check(&properties)?;
    let Properties { expiry, is_text, content_type, response_topic, correlation, user } =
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
    let (mut names, mut counts, mut literal) = (HashSet::new(), HashMap::new(), Vec::new());
    for (number, (key, value)) in user.into_iter().enumerate() {
        // Names may repeat in MQTT, and not in RingMQ.
        let mut unused = key.clone();
        let count = counts.entry(key.clone()).or_insert(1);
        while !names.insert(unused.clone()) {
            *count += 1;
            unused = format!("{key}#{count}");
        }
        if *count == 1 && repeated(&key).is_some() {
            literal.push(number.to_string());
        }
        all.push((unused, value));
    }
    if !literal.is_empty() {
        all.push((LITERAL.to_owned(), literal.join(" ")));
    }
    Ok(all)
}

/// A message of the cluster, as clients of MQTT get it.
#[derive(Debug)]
pub(crate) struct Delivery {
    pub(crate) queue: Queue,
    pub(crate) offset: u64,
    /// When it was stored, by the gateway's clock. Only for messages that are read for subscriptions.
    pub(crate) stored_ms: u64,
    pub(crate) name: String,
    pub(crate) body: Arc<[u8]>,
    /// Quality of service of its publisher.
    pub(crate) qos: u8,
    /// Its publisher wants that it is kept for later subscribers.
    pub(crate) retain: bool,
    pub(crate) properties: Properties,
    /// Id of the client that published it, if one did.
    pub(crate) publisher: Option<String>,
    expires_ms: Option<u64>,
}

impl Delivery {
    /// `name`: what the rules call the record.
    pub(crate) fn read(record: &Record, name: String) -> Delivery {
        let queue = record.queue().clone();
        let mut delivery = Delivery::plain(queue, record.offset(), name, record.body(), None);
        delivery.read_properties(&record.properties());
        if delivery.publisher.is_none() {
            // Services leave the quality of service to the subscriber.
            delivery.qos = 2;
        }
        delivery
    }

    /// Its packet id with quality of service 2: the same on each connection, so that a client which got the
    /// message from one gateway knows it when another one sends it. The connection chooses smaller ids for
    /// other messages.
    pub(crate) fn packet_id(&self) -> u16 {
        const FIRST: u16 = 1 << 15;
        let place = u64::from(crc32fast::hash(self.queue.to_string().as_bytes())) + self.offset;
        FIRST | (place % u64::from(FIRST)) as u16
    }

    /// A message without properties.
    pub(crate) fn plain(
        queue: Queue,
        offset: u64,
        name: String,
        body: &[u8],
        publisher: Option<String>,
    ) -> Delivery {
        let (body, properties, expires_ms) = (body.into(), Properties::default(), None);
        let (qos, retain) = (1, false);
        Delivery {
            queue,
            offset,
            stored_ms: 0,
            name,
            body,
            qos,
            retain,
            properties,
            publisher,
            expires_ms,
        }
    }

    fn read_properties(&mut self, all: &[(&str, &str)]) {
        let known = &mut self.properties;
        let literal =
            all.iter().find(|(key, _)| *key == LITERAL).map_or("", |(_, numbers)| numbers);
        let is_literal = |number| literal.split(' ').any(|one| one.parse() == Ok(number));
        for (key, value) in all {
            let text = || Some((*value).to_owned());
            match *key {
                QOS => self.qos = value.parse().unwrap_or(1).min(2),
                RETAIN => self.retain = *value == "1",
                CLIENT => self.publisher = text(),
                EXPIRES => self.expires_ms = value.parse().ok(),
                TEXT => known.is_text = true,
                // Other protocols allow what would end a subscriber's connection.
                _ if !is_text(key) || !is_text(value) => {}
                RESPONSE_TOPIC if !is_exact(value) => {}
                CONTENT_TYPE => known.content_type = text(),
                RESPONSE_TOPIC => known.response_topic = text(),
                CORRELATION => known.correlation = URL_SAFE_NO_PAD.decode(value).ok(),
                key if key.starts_with(OWN) || key.starts_with(SYSTEM) => {}
                key if is_literal(known.user.len()) => {
                    known.user.push((key.to_owned(), (*value).to_owned()));
                }
                key => known.user.push((unrepeated(key, all).to_owned(), (*value).to_owned())),
            }
        }
    }

    /// Its properties, with the time that is left. `None`: nobody wants it any more.
    pub(crate) fn properties_at(&self, now_ms: u64) -> Option<Properties> {
        let mut properties = self.properties.clone();
        if let Some(expires_ms) = self.expires_ms {
            let left_ms = expires_ms.checked_sub(now_ms).filter(|left| *left > 0)?;
            properties.expiry = Some(u32::try_from(left_ms.div_ceil(1_000)).unwrap_or(u32::MAX));
        }
        Some(properties)
    }

    /// Whether nobody wants it any more.
    pub(crate) fn is_expired(&self, now_ms: u64) -> bool {
        self.expires_ms.is_some_and(|expires_ms| expires_ms <= now_ms)
    }

    /// Its size in memory, about.
    pub(crate) fn bytes(&self) -> usize {
        self.body.len() + self.name.len() + size_of::<Delivery>()
    }
}

/// The name that was repeated: `k#2` follows a `k`.
fn unrepeated<'a>(key: &'a str, all: &[(&str, &str)]) -> &'a str {
    repeated(key).filter(|name| all.iter().any(|(key, _)| key == name)).unwrap_or(key)
}

/// `k`, for a name like `k#2`.
fn repeated(key: &str) -> Option<&str> {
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
        let sent = Properties {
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
        let mut written = written(sent.clone(), 5_000).unwrap();
        written.extend([pair(QOS, "0"), pair(CLIENT, "c"), pair("RMQ_SYS_ID", "x")]);
        assert!(written.contains(&pair("k#2", "2")), "{written:?}");
        let borrowed: Vec<_> = written.iter().map(|(k, v)| (&**k, &**v)).collect();
        let queue = Queue::new("mqtt", "a", 0);
        let mut delivery = Delivery::plain(queue, 0, "a".to_owned(), b"", None);
        delivery.read_properties(&borrowed);
        assert_eq!((delivery.qos, delivery.publisher.as_deref()), (0, Some("c")));
        assert_eq!(delivery.properties_at(5_000), Some(sent.clone()));
        // A second later, one second less is left.
        let later = Properties { expiry: Some(6), ..sent };
        assert_eq!(delivery.properties_at(6_000), Some(later));
        assert_eq!(delivery.properties_at(12_000), None);
    }

    #[test]
    fn a_message_has_the_same_packet_id_at_each_gateway() {
        let id = |number, offset| {
            let queue = Queue::new("mqtt", "a", number);
            Delivery::plain(queue, offset, "a".to_owned(), b"", None).packet_id()
        };
        // Gateways of several versions work side by side.
        assert_eq!((id(0, 0), id(1, 70_000)), (44_794, 45_020));
        assert_eq!(id(0, 1), (id(0, 0) + 1) | (1 << 15));
    }

    #[test]
    fn names_that_only_gateways_write_are_refused() {
        for key in ["mqtt.qos", "RMQ_SYS_ID"] {
            let properties = Properties { user: vec![pair(key, "1")], ..Properties::default() };
            let refusal = written(properties, 0).unwrap_err();
            assert!(refusal.reason == Reason::BadFormat && refusal.text.contains(key), "{refusal}");
        }
    }
}
