//! Turns a received record into a message that can be sent again.

use crate::message::Message;
use crate::record::Record;
use crate::types::unix_ms;
use ringmq_schema::limits;

impl Message {
    /// The message of a record, to send it again to its original topic. It keeps its message id,
    /// and has no delay.
    pub fn again(record: &Record) -> Message {
        let origin = record.origin();
        let topic = origin.as_ref().map_or(record.topic(), |origin| &*origin.queue.topic);
        let owned = |(key, value): (&str, &str)| (key.to_owned(), value.to_owned());
        Message {
            tag: record.tag().map(str::to_owned),
            keys: record.keys().into_iter().map(str::to_owned).collect(),
            properties: record.properties().into_iter().map(owned).collect(),
            group: record.group().map(str::to_owned),
            flag: record.flag(),
            id: Some(record.message_id()),
            born_ms: Some(unix_ms(record.born_at())),
            has_rocketmq_limits: record.keys().len() > limits::KEYS_MAX
                || record.properties().len() > limits::PROPERTIES_MAX,
            ..Message::new(topic, record.body_bytes())
        }
    }
}
