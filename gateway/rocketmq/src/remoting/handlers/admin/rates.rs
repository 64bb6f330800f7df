//! Recent message and byte rates of the target broker.
//!
//! A topic's incoming rate follows from its offsets by time. Other rates come from samples, so the
//! first query gets 0. Bytes are counts times the average size of the topic's stored messages.

use super::super::{HandlerResult, RemotingCall, RemotingError};
use super::progress::group_positions_on_broker;
use crate::codec::codes::response;
use crate::remoting::samples::CounterRate;
use futures_util::future::try_join_all;
use ringmq::{ErrorKind, Queue, QueuePosition, QueueStats, SeekTo, ShardStatus};
use ringmq_schema::names::retry_topic;
use serde_json::json;
use std::collections::BTreeSet;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::time::{Duration, Instant, SystemTime};

/// A minute, an hour and a day.
const WINDOWS_SECS: [u64; 3] = [60, 3600, 86_400];

pub(super) async fn view_broker_stats(call: &RemotingCall) -> HandlerResult {
    let fields = &call.header.fields;
    let name = fields.required("statsName")?;
    let key = fields.required("statsKey")?;
    let (topic, group) = key.split_once('@').unwrap_or((key, ""));
    let mut rates = match name {
        "TOPIC_PUT_NUMS" | "TOPIC_PUT_SIZE" => produce_rates(call, topic).await?,
        "SNDBCK_PUT_NUMS" => produce_rates(call, &retry_topic(group)).await?,
        "GROUP_GET_NUMS" | "GROUP_GET_SIZE" => {
            [consume_rate(
                call,
                group,
                Some(topic),
                &group_positions_on_broker(call, group, Some(topic)).await?,
            )
            .await?; 3]
        }
        "BROKER_PUT_NUMS" => [broker_rate(call, name, |shard| shard.messages_in).await?; 3],
        "BROKER_GET_NUMS" => [broker_rate(call, name, |shard| shard.messages_out).await?; 3],
        _ => {
            return Err(no_stats_error(format!(
                "brokers do not collect {name}: see /metrics for their statistics"
            )));
        }
    };
    if name.ends_with("_SIZE") {
        let queues = queue_stats(call, topic).await?;
        let messages: u64 = queues.iter().map(QueueStats::messages).sum();
        let size = queues.iter().map(|it| it.bytes).sum::<u64>() / messages.max(1);
        rates = rates.map(|CounterRate { increase: sum, tps }| CounterRate {
            increase: sum.saturating_mul(size),
            tps: tps * size as f64,
        });
    }
    let [minute, hour, day] =
        rates.map(|CounterRate { increase: sum, tps }| json!({ "sum": sum, "tps": tps }));
    Ok(json!({ "statsDay": day, "statsHour": hour, "statsMinute": minute }).into())
}

/// The error for a missing statistic. Tools show it as 0.
fn no_stats_error(text: String) -> RemotingError {
    RemotingError::new(response::SYSTEM_ERROR, text)
}

async fn queue_stats(call: &RemotingCall, topic: &str) -> Result<Vec<QueueStats>, RemotingError> {
    let broker = call.target_broker().await?;
    match call.user_client().admin.topic_stats(topic).await {
        Err(error) if error.kind() == ErrorKind::NotFound => Err(no_stats_error(error.to_string())),
        stats => Ok(stats?.into_iter().filter(|stats| stats.queue.broker == broker).collect()),
    }
}

/// The messages that a topic received in each of [`WINDOWS_SECS`].
async fn produce_rates(
    call: &RemotingCall,
    topic: &str,
) -> Result<[CounterRate; 3], RemotingError> {
    let queues = queue_stats(call, topic).await?;
    let admin = &call.user_client().admin;
    let mut rates = [CounterRate::default(); 3];
    for (rate, seconds) in rates.iter_mut().zip(WINDOWS_SECS) {
        let begin = SeekTo::Time(SystemTime::now() - Duration::from_secs(seconds));
        let begins =
            try_join_all(queues.iter().map(|it| admin.find_offset(&it.queue, begin))).await?;
        let sum: u64 =
            queues.iter().zip(begins).map(|(it, begin)| it.jumps.count(begin..it.max_offset)).sum();
        *rate = CounterRate { increase: sum, tps: sum as f64 / seconds as f64 };
    }
    Ok(rates)
}

/// A group's consumption rate in these queues, of one topic or of all.
pub(super) async fn consume_rate(
    call: &RemotingCall,
    group: &str,
    topic: Option<&str>,
    progress: &[QueuePosition],
) -> Result<CounterRate, RemotingError> {
    // A queue that comes or goes begins a new series: its offset is not consumption.
    let queues: BTreeSet<&Queue> =
        progress.iter().map(|one| &one.queue).filter(|it| it.broker != *it.host()).collect();
    let moved = BuildHasherDefault::<DefaultHasher>::default().hash_one((progress.len(), queues));
    let name = format!("{}@{group} {moved}", topic.unwrap_or_default());
    sample_rate(call, &name, progress.iter().map(|one| one.next_offset).sum()).await
}

async fn broker_rate(
    call: &RemotingCall,
    name: &str,
    count: fn(&ShardStatus) -> u64,
) -> Result<CounterRate, RemotingError> {
    let shards = call.user_client().admin.shards(&call.target_broker().await?).await?;
    sample_rate(call, name, shards.iter().map(count).sum()).await
}

async fn sample_rate(
    call: &RemotingCall,
    name: &str,
    value: u64,
) -> Result<CounterRate, RemotingError> {
    let name = format!("{} {name}", call.target_broker().await?);
    let rocketmq = &call.rocketmq;
    Ok(rocketmq.rate_samples.record_and_get_rate(
        name,
        Instant::now(),
        value,
        rocketmq.config.groups_max,
    ))
}
