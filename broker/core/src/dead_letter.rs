//! Builds dead letters: copies of undeliverable messages, for topics where an operator finds them.

use crate::peer::QueueId;
use ringmq_schema::build::{MessageOrigin, MessageSpec, RecordBuilder};
use ringmq_schema::record::RecordRef;

/// Copies a message for another queue, with its original topic, queue and offset, and the last
/// error. `None`: the message does not verify.
pub(crate) fn build_dead_letter(
    record: &RecordRef<'_>,
    origin: MessageOrigin<'_>,
    error: &str,
    to: QueueId,
) -> Option<Vec<u8>> {
    let message = record.message().ok()?;
    let keys: Vec<&str> = message.keys().into_iter().flatten().collect();
    let properties: Vec<(&str, &str)> =
        message.properties().into_iter().flatten().map(|p| (p.key(), p.value())).collect();
    let first = message.origin_topic().map(|topic| MessageOrigin {
        topic,
        queue: message.origin_queue(),
        offset: message.origin_offset(),
    });
    let spec = MessageSpec {
        body: message.body().map_or(&[], |body| body.bytes()),
        tag: message.tag(),
        keys: &keys,
        properties: &properties,
        message_group: message.group(),
        flag: message.flag(),
        born_host: message.born_host(),
        born_ms: record.header.born_ms.get(),
        message_id: record.header.message_id,
        origin: Some(first.unwrap_or(origin)),
        last_error: Some(error),
        ..MessageSpec::default()
    };
    let mut letter = Vec::new();
    RecordBuilder::new().append(&mut letter, to.topic, to.queue, &spec).ok()?;
    Some(letter)
}
