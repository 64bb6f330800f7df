//! Runtime statistics and settings of brokers.
//!
//! Everything here is what brokers tell their clients. Tools need more keys than that: without one of
//! them, they show nothing at all. Those keys have the value that RocketMQ gives for "none".

use super::super::{HandlerResult, RemotingCall};
use crate::codec::frame::VERSION;
use ringmq::{Message, ShardStatus, SlaveStatus};
use ringmq_gateway_base::time::unix_ms;
use ringmq_schema::names::TRACE_TOPIC;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::time::{Duration, Instant, SystemTime};

/// For how long messages are counted for a rate.
const RATE_WINDOW: Duration = Duration::from_millis(500);
/// What RocketMQ reports for a disk that it cannot measure.
const UNKNOWN_RATIO: &str = "-1.0";

/// Keys for components that RingMQ does not have: pools of threads, a page cache, a dispatcher, and
/// a second log for timers.
const ZERO_KEYS: [&str; 24] = [
    "sendThreadPoolQueueSize",
    "sendThreadPoolQueueCapacity",
    "sendThreadPoolQueueHeadWaitTimeMills",
    "pullThreadPoolQueueSize",
    "pullThreadPoolQueueCapacity",
    "pullThreadPoolQueueHeadWaitTimeMills",
    "queryThreadPoolQueueSize",
    "queryThreadPoolQueueCapacity",
    "queryThreadPoolQueueHeadWaitTimeMills",
    "ackThreadPoolQueueSize",
    "ackThreadPoolQueueHeadWaitTimeMills",
    "EndTransactionQueueSize",
    "EndTransactionThreadPoolQueueCapacity",
    "dispatchBehindBytes",
    "dispatchMaxBuffer",
    "getMessageEntireTimeMax",
    "pageCacheLockTimeMills",
    "putMessageEntireTimeMax",
    "remainTransientStoreBufferNumbs",
    "timerCongestNum",
    "timerDequeueTps",
    "timerEnqueueTps",
    "timerOffsetBehind",
    "timerReadBehind",
];

/// Sums over the shards of a broker.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
struct BrokerTotals {
    messages_in: u64,
    messages_out: u64,
    bytes_in: u64,
    appended: u64,
    flushed: u64,
    log_bytes: u64,
    /// The size of the disk with the least free space.
    disk_bytes: u64,
    disk_free_bytes: u64,
    uptime: Duration,
    is_active: bool,
}

impl BrokerTotals {
    fn from_shards(shards: &[ShardStatus]) -> BrokerTotals {
        let sum = |field: fn(&ShardStatus) -> u64| shards.iter().map(field).sum();
        let measured = shards.iter().filter(|shard| shard.disk_bytes > 0);
        let fullest = measured.min_by_key(|shard| shard.disk_free_bytes);
        BrokerTotals {
            messages_in: sum(|shard| shard.messages_in),
            messages_out: sum(|shard| shard.messages_out),
            bytes_in: sum(|shard| shard.bytes_in),
            appended: sum(|shard| shard.appended),
            flushed: sum(|shard| shard.flushed),
            log_bytes: sum(|shard| shard.log_bytes),
            disk_bytes: fullest.map_or(0, |shard| shard.disk_bytes),
            disk_free_bytes: fullest.map_or(0, |shard| shard.disk_free_bytes),
            uptime: shards.iter().map(|shard| shard.uptime).max().unwrap_or_default(),
            is_active: shards.iter().all(|shard| shard.failed.is_none()),
        }
    }
}

/// RocketMQ's runtime statistics, from two samples and the time between them.
fn runtime_table(
    before: &BrokerTotals,
    now: &BrokerTotals,
    between: Duration,
) -> BTreeMap<&'static str, String> {
    let mut table: BTreeMap<&'static str, String> =
        ZERO_KEYS.into_iter().map(|key| (key, "0".to_owned())).collect();
    let mut put = |key, value: String| drop(table.insert(key, value));
    // RocketMQ has a rate each for the last 10 s, minute and 10 minutes.
    let rate = |before: u64, now: u64| {
        let rate = now.saturating_sub(before) as f64 / between.as_secs_f64().max(0.001);
        [format!("{rate:.2}").as_str(); 3].join(" ")
    };
    put("putTps", rate(before.messages_in, now.messages_in));
    let out = rate(before.messages_out, now.messages_out);
    // The second name is that of older releases.
    for key in ["getTransferredTps", "getTransferedTps", "getFoundTps", "getTotalTps"] {
        put(key, out.clone());
    }
    put("getMissTps", rate(0, 0));
    // Brokers count from their start, and not from midnight.
    put("msgPutTotalTodayNow", now.messages_in.to_string());
    put("msgGetTotalTodayNow", now.messages_out.to_string());
    for key in [
        "msgPutTotalTodayMorning",
        "msgGetTotalTodayMorning",
        "msgPutTotalYesterdayMorning",
        "msgGetTotalYesterdayMorning",
    ] {
        put(key, "0".to_owned());
    }
    put("putMessageTimesTotal", now.messages_in.to_string());
    put("putMessageSizeTotal", now.bytes_in.to_string());
    let average = now.bytes_in as f64 / now.messages_in.max(1) as f64;
    put("putMessageAverageSize", format!("{average:.2}"));
    put("commitLogMaxOffset", now.appended.to_string());
    put("commitLogMinOffset", now.appended.saturating_sub(now.log_bytes).to_string());
    put("remainHowManyDataToFlush", format!("{} B", now.appended.saturating_sub(now.flushed)));
    let clock = SystemTime::now();
    let started = unix_ms(clock - now.uptime).to_string();
    put("startAcceptSendRequestTimeStamp", started.clone());
    put("bootTimestamp", started);
    // Brokers do not report when the oldest message was stored: its age is shown as 0 hours.
    put("earliestMessageTimeStamp", unix_ms(clock).to_string());
    let seconds = now.uptime.as_secs();
    let days = seconds / 86_400;
    let hours = seconds / 3600 % 24;
    let minutes = seconds / 60 % 60;
    let seconds = seconds % 60;
    put("runtime", format!("[ {days} days, {hours} hours, {minutes} minutes, {seconds} seconds ]"));
    put("brokerActive", now.is_active.to_string());
    put("brokerVersion", VERSION.to_string());
    put("brokerVersionDesc", "RingMQ".to_owned());
    let disk = now.disk_bytes;
    let free = now.disk_free_bytes;
    let ratio = match disk {
        0 => UNKNOWN_RATIO.to_owned(),
        _ => format!("{:.4}", disk.saturating_sub(free) as f64 / disk as f64),
    };
    put("commitLogDiskRatio", ratio.clone());
    put("consumeQueueDiskRatio", ratio);
    put("commitLogDirCapacity", format!("Total : {disk} B, Free : {free} B."));
    // RocketMQ says this until it has measured. With some buckets only, the exporter fails.
    put("putMessageDistributeTime", "null".to_owned());
    table
}

pub(super) async fn runtime_info(call: &RemotingCall) -> HandlerResult {
    let broker = call.target_broker().await?;
    let admin = &call.user_client().admin;
    let before = BrokerTotals::from_shards(&admin.shards(&broker).await?);
    let started = Instant::now();
    tokio::time::sleep(RATE_WINDOW).await;
    let now = BrokerTotals::from_shards(&admin.shards(&broker).await?);
    Ok(json!({ "table": runtime_table(&before, &now, started.elapsed()) }).into())
}

/// What is known of a broker's settings, under the names of RocketMQ.
pub(super) async fn broker_config(call: &RemotingCall) -> HandlerResult {
    let broker = call.target_broker().await?;
    let admin = &call.user_client().admin;
    let storing = call.storing_broker(&broker).await?;
    let shards = admin.shards(&broker).await?;
    let has_in_sync_slave =
        shards.iter().flat_map(|shard| &shard.slaves).any(|slave| slave.is_in_sync);
    let settings = [
        ("autoCreateSubscriptionGroup", "true".to_owned()),
        ("autoCreateTopicEnable", admin.brokers_want_topics().await?.to_string()),
        ("brokerClusterName", storing.cluster.to_string()),
        ("brokerId", "0".to_owned()),
        ("brokerName", broker.to_string()),
        ("brokerRole", if has_in_sync_slave { "SYNC_MASTER" } else { "ASYNC_MASTER" }.to_owned()),
        // Retention is per topic, and brokers do not report their default.
        ("fileReservedTime", String::new()),
        ("filterServerNums", "0".to_owned()),
        ("flushDiskType", String::new()),
        ("listenPort", storing.host.port().to_string()),
        ("maxMessageSize", Message::BODY_BYTES_MAX.to_string()),
        ("messageDelayLevel", call.rocketmq.config.delay_levels.to_string()),
        ("msgTraceTopicName", TRACE_TOPIC.to_owned()),
        ("slaveReadEnable", "false".to_owned()),
        ("traceOn", "true".to_owned()),
        ("traceTopicEnable", "true".to_owned()),
        ("useTLS", "false".to_owned()),
    ];
    Ok(settings.map(|(key, value)| format!("{key}={value}\n")).concat().into())
}

/// The replication state of a broker's slaves, summed over all shards.
pub(super) async fn ha_status(call: &RemotingCall) -> HandlerResult {
    let shards = call.user_client().admin.shards(&call.target_broker().await?).await?;
    let mut slaves: BTreeMap<u32, Vec<&SlaveStatus>> = BTreeMap::new();
    for slave in shards.iter().flat_map(|shard| &shard.slaves) {
        slaves.entry(slave.number).or_default().push(slave);
    }
    let end = BrokerTotals::from_shards(&shards).appended;
    let mut in_sync = 0;
    let mut connections = Vec::new();
    for parts in slaves.values() {
        let lag_bytes: u64 = parts.iter().map(|part| part.lacks).sum();
        let is_in_sync = parts.iter().all(|part| part.is_in_sync);
        in_sync += u32::from(is_in_sync);
        connections.push(json!({
            "addr": parts[0].address,
            "diff": lag_bytes,
            "inSync": is_in_sync,
            "slaveAckOffset": end.saturating_sub(lag_bytes),
        }));
    }
    let body = json!({
        "haConnectionInfo": Value::from(connections),
        "inSyncSlaveNums": in_sync,
        "master": true,
        "masterCommitLogMaxOffset": end,
    });
    Ok(body.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn statistics_have_the_form_that_the_exporter_reads() {
        let before = BrokerTotals { messages_in: 100, messages_out: 10, ..BrokerTotals::default() };
        let now = BrokerTotals {
            messages_in: 150,
            messages_out: 30,
            bytes_in: 300,
            appended: 5000,
            flushed: 4000,
            log_bytes: 2000,
            disk_bytes: 8000,
            disk_free_bytes: 6000,
            uptime: Duration::from_secs(86_400 + 3 * 3600 + 125),
            is_active: true,
        };
        let table = runtime_table(&before, &now, Duration::from_millis(500));
        for (key, value) in [
            ("putTps", "100.00 100.00 100.00"),
            ("getTransferedTps", "40.00 40.00 40.00"),
            ("msgPutTotalTodayNow", "150"),
            ("putMessageAverageSize", "2.00"),
            ("commitLogMinOffset", "3000"),
            ("commitLogDiskRatio", "0.2500"),
            ("remainHowManyDataToFlush", "1000 B"),
            ("runtime", "[ 1 days, 3 hours, 2 minutes, 5 seconds ]"),
        ] {
            assert_eq!(table[key], value, "{key}");
        }
        // The exporter splits this value at spaces.
        let words: Vec<&str> = table["commitLogDirCapacity"].split(' ').collect();
        assert_eq!((words[2], words[6]), ("8000", "6000"));
    }
}
