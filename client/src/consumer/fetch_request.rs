//! Encodes a fetch and sends it, to a master or to a slave.

use super::feed::FetchPlan;
use super::fetch_path::FetchPath;
use super::reader::QueueConsumer;
use crate::connection::{Connection, RequestHeader, ResponseFrame};
use crate::error::Result;
use crate::filter::Filter;
use ringmq_schema::consume as wire;
use ringmq_schema::opcode::Opcode;
use std::sync::Arc;
use std::time::Duration;

/// Maximum number of records in a fetch response.
const FETCH_RECORDS_MAX: usize = 16_384;

/// Where a fetch goes, and on which connection.
pub(super) struct ShardFetch<'a> {
    pub(super) broker: &'a Arc<str>,
    pub(super) shard: u16,
    pub(super) path: FetchPath,
}

/// Sends a fetch to the master or to a slave.
pub(super) async fn send_fetch(
    reader: &QueueConsumer,
    connection: &Connection,
    fetch: &ShardFetch<'_>,
    plan: &FetchPlan,
    wait: Duration,
) -> Result<ResponseFrame> {
    let mut filters: Vec<&Filter> = Vec::new();
    let queues: Vec<wire::FetchQueue> = plan
        .queues
        .iter()
        .map(|entry| {
            let filter = intern_filter(&mut filters, &entry.filter);
            let topic = entry.topic_id;
            let queue = entry.queue;
            wire::FetchQueue::new(topic, queue, entry.offset, entry.generation, filter, 0)
        })
        .collect();
    let group = plan.queues.first().map_or(0, |entry| entry.group_id);
    let request = RequestHeader::new(Opcode::Fetch, "fetch").shard(fetch.shard);
    let timeout = wait + reader.rpc.timeout;
    connection
        .call(request, timeout, |fbb| {
            let tables: Vec<_> = filters
                .iter()
                .map(|filter| {
                    let hashes = filter.tag_hashes().map(|hashes| fbb.create_vector(&hashes));
                    let sql = filter.sql_text().map(|text| fbb.create_string(text));
                    wire::TagFilter::create(fbb, &wire::TagFilterArgs { hashes, sql })
                })
                .collect();
            let args = wire::FetchArgs {
                group,
                member: Some(&reader.member),
                wait_ms: wait.as_millis() as u32,
                min_bytes: 1,
                max_bytes: fetch.path.response_bytes_max(),
                max_records: plan.max_records.clamp(1, FETCH_RECORDS_MAX) as u32,
                queues: Some(fbb.create_vector(&queues)),
                filters: Some(fbb.create_vector(&tables)),
                checked: plan.verify_on_broker || fetch.path.is_shared(),
                unflushed: reader.buffer.reads_unflushed,
                ..Default::default()
            };
            wire::Fetch::create(fbb, &args)
        })
        .await
}

/// Returns 0 for a filter that selects everything, or the filter's index in the list, counted from
/// 1.
fn intern_filter<'a>(filters: &mut Vec<&'a Filter>, filter: &'a Filter) -> u16 {
    if filter.is_all() {
        return 0;
    }
    let at = filters.iter().position(|other| *other == filter).unwrap_or_else(|| {
        filters.push(filter);
        filters.len() - 1
    });
    at as u16 + 1
}
