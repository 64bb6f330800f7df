//! Long polls. Each shard with held queues has a loop for them.
//!
//! The next fetch is sent before the records of the last one are processed. Queues that need
//! records while a poll waits at the broker get a poll of their own. When that returns, they join
//! the others.

use super::feed::{HeldId, Plan};
use super::reader::Reader;
use super::slaves::Found;
use crate::connection::{Answer, Connection, Request};
use crate::error::{ErrorKind, Result};
use crate::filter::Filter;
use crate::queues::BrokerShard;
use futures_util::stream::{FuturesUnordered, StreamExt};
use ringmq_schema::consume as wire;
use ringmq_schema::opcode::Opcode;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// Pause after a denial. The right may return, and each denial is a line in the audit log.
const DENIED_PAUSE: Duration = Duration::from_secs(1);
/// How long a poll waits at the broker.
const POLL: Duration = Duration::from_secs(15);
/// With this many waiting polls at a shard, new ones are short, so that their queues soon share a
/// poll again.
const PARKED_MANY: usize = 4;
/// Length of such a poll.
const POLL_SHORT: Duration = Duration::from_secs(1);
/// Most waiting polls at a shard.
const PARKED_MAX: usize = 16;
/// Bytes of an answer.
const FETCH_BYTES: u32 = 1 << 20;
/// Most records of an answer.
const FETCH_RECORDS_MAX: usize = 16_384;
/// Pause after a fetch that failed.
const PAUSE: Duration = Duration::from_millis(200);

/// Fetches from the held queues of a shard until the consumer stops.
pub(super) async fn keep_fetching(
    reader: Arc<Reader>,
    broker: Arc<str>,
    shard: u16,
    wake: Arc<Notify>,
) {
    let mut polls = FuturesUnordered::new();
    loop {
        let mut later = None;
        if polls.len() < PARKED_MAX {
            match reader.feed.plan(&broker, shard) {
                Ok(plan) => {
                    let wait = if polls.len() < PARKED_MANY { POLL } else { POLL_SHORT };
                    polls.push(poll(&reader, &broker, shard, plan, wait));
                    continue;
                }
                Err(at) => later = at,
            }
        }
        tokio::select! {
            Some((plan, answer)) = polls.next(), if !polls.is_empty() => {
                take(&reader, &broker, shard, &plan, answer);
            }
            () = wake.notified() => {}
            () = sleep_until(later) => {}
            () = reader.wait_stopping() => return,
        }
    }
}

async fn sleep_until(at: Option<Instant>) {
    match at {
        Some(at) => tokio::time::sleep_until(at.into()).await,
        None => std::future::pending().await,
    }
}

fn take(reader: &Reader, broker: &Arc<str>, shard: u16, plan: &Plan, answer: Result<Answer>) {
    let taken = answer.and_then(|answer| reader.feed.answered(plan, &answer));
    match taken {
        Ok(fenced) => {
            let place = BrokerShard { broker: Arc::clone(broker), shard };
            fenced.into_iter().for_each(|id: HeldId| reader.fenced(id, &place));
        }
        Err(error) => {
            reader.feed.unask(plan);
            if matches!(error.kind(), ErrorKind::Invalid | ErrorKind::BadFilter | ErrorKind::Denied)
            {
                tracing::error!(%error, %broker, shard, "the broker permanently refuses a fetch");
                reader.feed.refuse(error);
            } else {
                tracing::debug!(%error, %broker, shard, "fetch failed");
            }
        }
    }
}

async fn poll(
    reader: &Arc<Reader>,
    broker: &Arc<str>,
    shard: u16,
    plan: Plan,
    wait: Duration,
) -> (Plan, Result<Answer>) {
    let answer = ask(reader, broker, shard, &plan, wait).await;
    if let Err(error) = &answer {
        let least = if error.kind() == ErrorKind::Denied { DENIED_PAUSE } else { PAUSE };
        tokio::time::sleep(error.retry_after().unwrap_or(least).max(least)).await;
    }
    (plan, answer)
}

async fn ask(
    reader: &Reader,
    broker: &Arc<str>,
    shard: u16,
    plan: &Plan,
    wait: Duration,
) -> Result<Answer> {
    let connection = match reader.find(broker, shard, plan).await? {
        Found::Master(connection) => connection,
        Found::Answer(answer) => return Ok(answer),
    };
    let answer = send(reader, &connection, shard, plan, wait).await?;
    reader.note_master(broker, shard, &answer);
    Ok(answer)
}

/// Sends a fetch to the master or to a slave.
pub(super) async fn send(
    reader: &Reader,
    connection: &Connection,
    shard: u16,
    plan: &Plan,
    wait: Duration,
) -> Result<Answer> {
    let mut filters: Vec<&Filter> = Vec::new();
    let queues: Vec<wire::FetchQueue> = plan
        .asks
        .iter()
        .map(|ask| {
            let filter = filter_number(&mut filters, &ask.filter);
            let (topic, queue) = (ask.topic_id, ask.queue);
            wire::FetchQueue::new(topic, queue, ask.offset, ask.generation, filter, 0)
        })
        .collect();
    let group = plan.asks.first().map_or(0, |ask| ask.group_id);
    let request = Request::new(Opcode::Fetch, "fetch").shard(shard);
    let limit = wait + reader.asker.limit;
    connection
        .call(request, limit, |fbb| {
            let tables: Vec<_> = filters
                .iter()
                .map(|filter| {
                    let hashes = filter.hashes().map(|hashes| fbb.create_vector(&hashes));
                    let sql = filter.sql_text().map(|text| fbb.create_string(text));
                    wire::TagFilter::create(fbb, &wire::TagFilterArgs { hashes, sql })
                })
                .collect();
            let args = wire::FetchArgs {
                group,
                member: Some(&reader.member),
                wait_ms: wait.as_millis() as u32,
                min_bytes: 1,
                max_bytes: FETCH_BYTES,
                max_records: plan.max_records.clamp(1, FETCH_RECORDS_MAX) as u32,
                queues: Some(fbb.create_vector(&queues)),
                filters: Some(fbb.create_vector(&tables)),
                checked: plan.checked,
                unowned: false,
                ..Default::default()
            };
            wire::Fetch::create(fbb, &args)
        })
        .await
}

/// Returns 0 for a filter that selects everything, or the filter's place in the list, counted from
/// 1.
fn filter_number<'a>(filters: &mut Vec<&'a Filter>, filter: &'a Filter) -> u16 {
    if filter.is_all() {
        return 0;
    }
    let at = filters.iter().position(|other| *other == filter).unwrap_or_else(|| {
        filters.push(filter);
        filters.len() - 1
    });
    at as u16 + 1
}
