//! Admin requests for the offset ranges and entries of queues.

use super::super::offsets::requested_queue;
use super::super::{HandlerResult, RemotingCall};
use crate::codec::queue_maps::format_queue_keyed_map;
use crate::codec::stored;
use crate::queue;
use ringmq::{ErrorKind, Queue};
use ringmq_gateway_base::time::unix_ms;
use ringmq_schema::names::RETRY_PREFIX;
use serde_json::{Value, json};

/// Maximum number of a queue's entries in one response.
const ENTRIES_MAX: usize = 32;

/// The minimum and maximum offset of each of a topic's queues on the target broker.
pub(super) async fn topic_stats(call: &RemotingCall) -> HandlerResult {
    let topic = call.header.fields.required("topic")?;
    let broker = call.target_broker().await?;
    let row = |min: u64, max: u64, updated: i64| json!({ "lastUpdateTimestamp": updated, "maxOffset": max, "minOffset": min });
    let rows: Vec<(Queue, Value)> = match call.user_client().admin.topic_stats(topic).await {
        Err(error) if error.kind() == ErrorKind::NotFound && topic.starts_with(RETRY_PREFIX) => {
            // No message failed yet. The queues are those of its route.
            let queues = 0..u32::from(call.storing_broker(&broker).await?.shard_count);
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
    let table = format_queue_keyed_map(rows.iter().map(|(queue, row)| (queue, row)));
    Ok(format!("{{\"offsetTable\":{table}}}").into())
}

/// The consume queue entries of a queue, from an offset on.
pub(super) async fn query_consume_queue(call: &RemotingCall) -> HandlerResult {
    let fields = &call.header.fields;
    let queue = requested_queue(call).await?;
    let begin: i64 = fields.number("index")?;
    let count: usize = fields.number("count")?;
    let admin = &call.user_client().admin;
    let pulled = admin.pull(&queue, begin.max(0) as u64, count.clamp(1, ENTRIES_MAX)).await?;
    let storing = call
        .storing_broker(pulled.records.first().map_or(&queue.broker, |it| it.queue().host()))
        .await?;
    let entry = |record: &ringmq::Record| {
        let mut encoded = Vec::new();
        stored::append(&mut encoded, record, &storing);
        json!({
            "eval": false,
            "physicOffset": record.stored_id().number(storing.shard_count),
            "physicSize": encoded.len(),
            "tagsCode": record.tag().map_or(0, java_hash_code),
        })
    };
    let entries: Vec<Value> = pulled.records.iter().map(entry).collect();
    let min = pulled.min_offset;
    let max = pulled.max_offset;
    Ok(json!({ "maxQueueIndex": max, "minQueueIndex": min, "queueData": entries }).into())
}

/// Java's `String.hashCode`, by which RocketMQ finds tags.
fn java_hash_code(text: &str) -> i32 {
    text.encode_utf16().fold(0, |hash: i32, unit| hash.wrapping_mul(31).wrapping_add(unit.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tags_have_the_hash_that_java_gives_them() {
        assert_eq!((java_hash_code("paid"), java_hash_code("refunded")), (3_433_164, -707_924_457));
        assert_eq!(java_hash_code(""), 0);
    }
}
