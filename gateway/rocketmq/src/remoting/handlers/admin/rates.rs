//! How many messages and bytes came and went lately, on the broker that is asked.
//!
//! What a topic took follows from the offsets of that time. Other rates come from samples, so the first
//! question gets 0. Bytes are counts times the average size of the topic's stored messages.

use super::super::{Answered, Call, Refusal};
use super::progress::look;
use crate::codec::codes::answer;
use crate::remoting::samples::Rate;
use futures_util::future::try_join_all;
use ringmq::{ErrorKind, Queue, QueuePosition, QueueStats, SeekTo, ShardStatus};
use ringmq_schema::names::retry_topic;
use serde_json::json;
use std::collections::BTreeSet;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::time::{Duration, Instant, SystemTime};

/// A minute, an hour and a day.
const SPANS: [u64; 3] = [60, 3600, 86_400];

pub(super) async fn numbers(call: &Call) -> Answered {
    let fields = &call.header.fields;
    let (name, key) = (fields.text("statsName")?, fields.text("statsKey")?);
    let (topic, group) = key.split_once('@').unwrap_or((key, ""));
    let mut rates = match name {
        "TOPIC_PUT_NUMS" | "TOPIC_PUT_SIZE" => stored(call, topic).await?,
        "SNDBCK_PUT_NUMS" => stored(call, &retry_topic(group)).await?,
        "GROUP_GET_NUMS" | "GROUP_GET_SIZE" => {
            [consumed(call, (group, Some(topic)), &look(call, group, Some(topic)).await?).await?; 3]
        }
        "BROKER_PUT_NUMS" => [of_broker(call, name, |shard| shard.messages_in).await?; 3],
        "BROKER_GET_NUMS" => [of_broker(call, name, |shard| shard.messages_out).await?; 3],
        _ => {
            return Err(unknown(format!(
                "brokers do not collect {name}: see /metrics for their statistics"
            )));
        }
    };
    if name.ends_with("_SIZE") {
        let queues = queues(call, topic).await?;
        let messages: u64 =
            queues.iter().map(|it| it.max_offset.saturating_sub(it.min_offset)).sum();
        let size = queues.iter().map(|it| it.bytes).sum::<u64>() / messages.max(1);
        rates = rates.map(|Rate { sum, tps }| Rate {
            sum: sum.saturating_mul(size),
            tps: tps * size as f64,
        });
    }
    let [minute, hour, day] = rates.map(|Rate { sum, tps }| json!({ "sum": sum, "tps": tps }));
    Ok(json!({ "statsDay": day, "statsHour": hour, "statsMinute": minute }).into())
}

/// Tools take this as 0.
fn unknown(text: String) -> Refusal {
    Refusal::new(answer::SYSTEM_ERROR, text)
}

async fn queues(call: &Call, topic: &str) -> Result<Vec<QueueStats>, Refusal> {
    let broker = call.broker().await?;
    match call.agent().admin.topic_stats(topic).await {
        Err(error) if error.kind() == ErrorKind::NotFound => Err(unknown(error.to_string())),
        stats => Ok(stats?.into_iter().filter(|stats| stats.queue.broker == broker).collect()),
    }
}

/// The messages that a topic took in each of [`SPANS`].
async fn stored(call: &Call, topic: &str) -> Result<[Rate; 3], Refusal> {
    let (queues, admin) = (queues(call, topic).await?, &call.agent().admin);
    let mut rates = [Rate::default(); 3];
    for (rate, seconds) in rates.iter_mut().zip(SPANS) {
        let begin = SeekTo::Time(SystemTime::now() - Duration::from_secs(seconds));
        let begins =
            try_join_all(queues.iter().map(|it| admin.find_offset(&it.queue, begin))).await?;
        let sum: u64 =
            queues.iter().zip(begins).map(|(it, begin)| it.max_offset.saturating_sub(begin)).sum();
        *rate = Rate { sum, tps: sum as f64 / seconds as f64 };
    }
    Ok(rates)
}

/// How fast a group moves in these queues, of one topic or of all.
pub(super) async fn consumed(
    call: &Call,
    (group, topic): (&str, Option<&str>),
    progress: &[QueuePosition],
) -> Result<Rate, Refusal> {
    // A queue that comes or goes begins a new series: its offset is not consumption.
    let queues: BTreeSet<&Queue> =
        progress.iter().map(|one| &one.queue).filter(|it| it.broker != *it.host()).collect();
    let moved = BuildHasherDefault::<DefaultHasher>::default().hash_one((progress.len(), queues));
    let name = format!("{}@{group} {moved}", topic.unwrap_or_default());
    sampled(call, &name, progress.iter().map(|one| one.next_offset).sum()).await
}

async fn of_broker(
    call: &Call,
    name: &str,
    count: fn(&ShardStatus) -> u64,
) -> Result<Rate, Refusal> {
    let shards = call.agent().admin.shards(&call.broker().await?).await?;
    sampled(call, name, shards.iter().map(count).sum()).await
}

async fn sampled(call: &Call, name: &str, value: u64) -> Result<Rate, Refusal> {
    let (name, rocketmq) = (format!("{} {name}", call.broker().await?), &call.rocketmq);
    Ok(rocketmq.samples.rate(name, (Instant::now(), value), rocketmq.config.groups_max))
}
