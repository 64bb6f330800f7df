//! Queues: where they begin and end, and what is in them.

use super::super::offsets::queue_of;
use super::super::{Answered, Call};
use crate::codec::stored;
use crate::codec::tables::by_queue;
use crate::queue;
use ringmq::{ErrorKind, Queue};
use ringmq_gateway_base::time::unix_ms;
use ringmq_schema::names::RETRY_PREFIX;
use serde_json::{Value, json};

/// Most entries of a queue in one answer.
const ENTRIES_MAX: usize = 32;

/// Where each queue of a topic begins and ends on the broker that is asked.
pub(super) async fn stats(call: &Call) -> Answered {
    let (topic, broker) = (call.header.fields.text("topic")?, call.broker().await?);
    let row = |min: u64, max: u64, updated: i64| json!({ "lastUpdateTimestamp": updated, "maxOffset": max, "minOffset": min });
    let rows: Vec<(Queue, Value)> = match call.agent().admin.topic_stats(topic).await {
        Err(error) if error.kind() == ErrorKind::NotFound && topic.starts_with(RETRY_PREFIX) => {
            // No message failed yet. The queues are those of its route.
            let queues = 0..u32::from(call.place(&broker).await?.shards);
            queues.map(|id| (queue(topic, &broker, id), row(0, 0, 0))).collect()
        }
        stats => {
            let stats = stats?.into_iter().filter(|stats| stats.queue.broker == broker);
            let rows = stats.map(|stats| {
                let updated = stats.last_stored_at.map_or(0, unix_ms);
                (stats.queue, row(stats.min_offset, stats.max_offset, updated))
            });
            rows.collect()
        }
    };
    let table = by_queue(rows.iter().map(|(queue, row)| (queue, row)));
    Ok(format!("{{\"offsetTable\":{table}}}").into())
}

/// What is in a queue, from an offset on.
pub(super) async fn entries(call: &Call) -> Answered {
    let fields = &call.header.fields;
    let queue = queue_of(call).await?;
    let (begin, count): (i64, usize) = (fields.number("index")?, fields.number("count")?);
    let admin = &call.agent().admin;
    let pulled = admin.pull(&queue, begin.max(0) as u64, count.clamp(1, ENTRIES_MAX)).await?;
    let place =
        call.place(pulled.records.first().map_or(&queue.broker, |it| it.queue().host())).await?;
    let entry = |record: &ringmq::Record| {
        let mut written = Vec::new();
        stored::append(&mut written, record, &place);
        json!({
            "eval": false,
            "physicOffset": record.stored_id().number(place.shards),
            "physicSize": written.len(),
            "tagsCode": record.tag().map_or(0, hash),
        })
    };
    let entries: Vec<Value> = pulled.records.iter().map(entry).collect();
    let (min, max) = (pulled.min_offset, pulled.max_offset);
    Ok(json!({ "maxQueueIndex": max, "minQueueIndex": min, "queueData": entries }).into())
}

/// The hash of a text in Java, by which RocketMQ finds tags.
fn hash(text: &str) -> i32 {
    text.encode_utf16().fold(0, |hash: i32, unit| hash.wrapping_mul(31).wrapping_add(unit.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tags_have_the_hash_that_java_gives_them() {
        assert_eq!((hash("paid"), hash("refunded")), (3_433_164, -707_924_457));
        assert_eq!(hash(""), 0);
    }
}
