//! The mirror's requests to a RocketMQ broker. None of them changes a message or an offset there.

use super::errors::response_code;
use super::fastjson;
use super::records::{self, SourceMessage};
use super::source::SourceConnection;
use super::system::CLIENT_PRODUCER_GROUP;
use anyhow::{Context, anyhow};
use ringmq::Queue;
use ringmq_gateway_rocketmq::codec::codes::{request, response};
use ringmq_gateway_rocketmq::codec::fields::HeaderFields;
use ringmq_gateway_rocketmq::codec::frame::RemotingFrame;
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

/// Flags of a pull: it may long-poll, and it carries a filter.
const MAY_WAIT: u32 = 2;
const HAS_FILTER: u32 = 4;
/// Longest wait for new messages.
const LONG_POLL_MS: u64 = 15_000;
/// Messages of one pull. RocketMQ returns at most 32 unless it is set otherwise.
pub(super) const PULL_MESSAGES_MAX: u32 = 1024;
/// With ACLs, RocketMQ 5.5.1 rejects a pull from another group's retry topic with this remark.
const FOREIGN_RETRY_TOPIC: &str = "retry topic does not match consumer group";
/// Messages that are looked up in place of one pull. Each takes a request.
const LOOKUP_MESSAGES_MAX: u32 = 32;
/// Replaces a long poll where messages are looked up.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(1);
/// The version code of RocketMQ 4.9.4. Earlier releases may never respond to a request that they do
/// not know.
const VERSION_4_9_4: i32 = 401;

/// The response to a pull.
#[derive(Debug)]
pub(super) struct SourcePullResult {
    pub(super) messages: Vec<SourceMessage>,
    pub(super) next_offset: u64,
    pub(super) max_offset: u64,
}

/// The committed offsets on one broker: by `topic@group`, by queue.
#[derive(Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct CommittedOffsets {
    offset_table: BTreeMap<String, BTreeMap<u32, i64>>,
}

impl CommittedOffsets {
    /// Reads a gateway's statistics of all groups.
    fn from_gateway_stats(body: &[u8]) -> serde_json::Result<CommittedOffsets> {
        #[derive(Deserialize)]
        #[serde(rename_all = "camelCase")]
        struct BrokerStats {
            consume_stats_list: Vec<BTreeMap<String, Vec<TopicStats>>>,
        }
        #[derive(Deserialize)]
        #[serde(rename_all = "camelCase")]
        struct TopicStats {
            offset_table: BTreeMap<String, QueueStats>,
        }
        #[derive(Deserialize)]
        #[serde(rename_all = "camelCase")]
        struct QueueKey {
            topic: String,
            queue_id: u32,
        }
        #[derive(Deserialize)]
        #[serde(rename_all = "camelCase")]
        struct QueueStats {
            consumer_offset: i64,
        }
        let stats: BrokerStats = fastjson::parse(body)?;
        let mut offsets = CommittedOffsets::default();
        for (group, topics) in stats.consume_stats_list.into_iter().flatten() {
            for (key, queue) in topics.into_iter().flat_map(|topic| topic.offset_table) {
                let QueueKey { topic, queue_id } = serde_json::from_str(&key)?;
                let queues = offsets.offset_table.entry(format!("{topic}@{group}")).or_default();
                queues.insert(queue_id, queue.consumer_offset);
            }
        }
        Ok(offsets)
    }

    pub(super) fn get(&self, group: &str, queue: &Queue) -> Option<u64> {
        let offset = self.offset_table.get(&format!("{}@{group}", queue.topic))?.get(&queue.id)?;
        u64::try_from(*offset).ok()
    }

    /// Each group with a topic that it consumes, and the sum of its offsets there.
    pub(super) fn offset_sums_by_group_topic(&self) -> impl Iterator<Item = (&str, &str, i64)> {
        self.offset_table.iter().filter_map(|(key, queues)| {
            let (topic, group) = key.split_once('@')?;
            Some((group, topic, queues.values().fold(0_i64, |sum, it| sum.wrapping_add(*it))))
        })
    }
}

impl SourceConnection {
    /// Sends a request without fields, and parses the JSON body of the response.
    pub(super) async fn call_json<T: DeserializeOwned>(&self, code: i32) -> anyhow::Result<T> {
        self.call_json_with(code, HeaderFields::default()).await
    }

    async fn call_json_with<T: DeserializeOwned>(
        &self,
        code: i32,
        fields: HeaderFields,
    ) -> anyhow::Result<T> {
        let read = fastjson::parse(&self.call(code, fields, &[]).await?.body);
        read.with_context(|| format!("the response of {} to request {code}", self.address))
    }

    /// Like `call_json`, but returns `None` if the server does not know the request.
    async fn json_if_supported<T: DeserializeOwned>(&self, code: i32) -> anyhow::Result<Option<T>> {
        match self.call_json(code).await {
            Err(error) if response_code(&error) == Some(response::REQUEST_CODE_NOT_SUPPORTED) => {
                Ok(None)
            }
            response => response.map(Some),
        }
    }

    fn is_before_4_9_4(&self) -> bool {
        self.version.get().is_some_and(|version| (1..VERSION_4_9_4).contains(&version))
    }

    pub(super) async fn committed_offsets(&self) -> anyhow::Result<CommittedOffsets> {
        if !self.is_gateway.get()
            && let Some(offsets) = self.json_if_supported(request::GET_ALL_CONSUMER_OFFSET).await?
        {
            return Ok(offsets);
        }
        // Every release of RocketMQ knows that request, so this server is a gateway.
        self.is_gateway.set(true);
        let response =
            self.call(request::GET_BROKER_CONSUME_STATS, HeaderFields::default(), &[]).await?;
        CommittedOffsets::from_gateway_stats(&response.body)
            .with_context(|| format!("the offsets of {}", self.address))
    }

    /// By delay level, from 1 on: the offset up to which its messages are delivered.
    pub(super) async fn delay_offsets(&self) -> anyhow::Result<BTreeMap<u32, u64>> {
        #[derive(Deserialize)]
        #[serde(rename_all = "camelCase")]
        struct DelayOffsets {
            offset_table: BTreeMap<u32, u64>,
        }
        if self.is_gateway.get() {
            return Ok(BTreeMap::new());
        }
        let response =
            self.json_if_supported::<DelayOffsets>(request::GET_ALL_DELAY_OFFSET).await?;
        Ok(response.map(|it| it.offset_table).unwrap_or_default())
    }

    /// The timers in the wheel, and those that are about to enter it.
    pub(super) async fn timer_count(&self) -> anyhow::Result<u64> {
        #[derive(Deserialize)]
        struct RuntimeStats {
            table: BTreeMap<String, String>,
        }
        let table = self.call_json::<RuntimeStats>(request::GET_BROKER_RUNTIME_INFO).await?.table;
        let count = |key: &str| {
            let number = table.get(key).and_then(|text| text.parse::<i64>().ok());
            number
                .map(|it| it.max(0).unsigned_abs())
                .with_context(|| format!("RocketMQ at {} does not report {key}", self.address))
        };
        Ok(count("timerOffsetBehind")? + count("timerCongestNum")?)
    }

    pub(super) async fn timers_by_topic(&self) -> anyhow::Result<BTreeMap<String, u64>> {
        #[derive(Deserialize)]
        #[serde(rename_all = "camelCase")]
        struct TimerMetrics {
            timing_count: BTreeMap<String, TimerMetric>,
        }
        #[derive(Deserialize)]
        struct TimerMetric {
            count: i64,
        }
        let topics = self.call_json::<TimerMetrics>(request::GET_TIMER_METRICS).await?.timing_count;
        Ok(topics.into_iter().map(|(topic, it)| (topic, it.count.max(0).unsigned_abs())).collect())
    }

    /// The addresses of the connected producers by group, if the broker lists them.
    pub(super) async fn producers(&self) -> anyhow::Result<Option<BTreeMap<String, Vec<String>>>> {
        #[derive(Deserialize)]
        struct ProducerTable {
            data: BTreeMap<String, Vec<ProducerEntry>>,
        }
        #[derive(Deserialize)]
        struct ProducerEntry {
            #[serde(rename = "remoteIP")]
            address: String,
        }
        if self.is_before_4_9_4() {
            return Ok(None);
        }
        let table = self.json_if_supported::<ProducerTable>(request::GET_ALL_PRODUCERS).await?;
        let address = |entry: &ProducerEntry| entry.address.trim_start_matches('/').to_owned();
        Ok(table.map(|mut table| {
            table.data.remove(CLIENT_PRODUCER_GROUP);
            table
                .data
                .into_iter()
                .map(|(group, all)| (group, all.iter().map(address).collect()))
                .collect()
        }))
    }

    /// How many users the broker lists. Without ACLs 2.0 it responds with an error.
    pub(super) async fn user_count(&self) -> u64 {
        if self.is_before_4_9_4() {
            return 0;
        }
        self.call_json::<Vec<IgnoredAny>>(request::LIST_USERS)
            .await
            .map_or(0, |all| all.len() as u64)
    }

    /// The settings of the broker.
    pub(super) async fn settings(&self) -> anyhow::Result<BTreeMap<String, String>> {
        let response = self.call(request::GET_BROKER_CONFIG, HeaderFields::default(), &[]).await?;
        let text = String::from_utf8_lossy(&response.body);
        let pairs = text.lines().filter_map(|line| line.split_once('='));
        Ok(pairs.map(|(key, value)| (key.to_owned(), value.to_owned())).collect())
    }

    /// Whether consumers of a group are connected.
    pub(super) async fn has_consumers(&self, group: &str) -> anyhow::Result<bool> {
        let fields = HeaderFields::default().with("consumerGroup", group);
        let offline = response::CONSUMER_NOT_ONLINE;
        let response = self.call(request::GET_CONSUMER_CONNECTIONS, fields, &[offline]).await?;
        // A group can outlast its last connection.
        Ok(String::from_utf8_lossy(&response.body).contains("\"clientId\""))
    }

    /// Whether any queue of a topic has ever had a message.
    pub(super) async fn has_had_messages(&self, topic: &str) -> anyhow::Result<bool> {
        #[derive(Deserialize)]
        #[serde(rename_all = "camelCase")]
        struct TopicStats {
            offset_table: BTreeMap<String, QueueStats>,
        }
        #[derive(Deserialize)]
        #[serde(rename_all = "camelCase")]
        struct QueueStats {
            max_offset: i64,
        }
        let fields = HeaderFields::default().with("topic", topic);
        let stats: TopicStats = self.call_json_with(request::GET_TOPIC_STATS, fields).await?;
        Ok(stats.offset_table.values().any(|queue| queue.max_offset > 0))
    }

    /// The offset of the next message of a queue.
    pub(super) async fn max_offset(&self, queue: &Queue) -> anyhow::Result<u64> {
        self.query_offset(request::GET_MAX_OFFSET, queue_fields(queue)).await
    }

    /// The offsets that a queue has.
    pub(super) async fn offset_range(&self, queue: &Queue) -> anyhow::Result<Range<u64>> {
        Ok(self.query_offset(request::GET_MIN_OFFSET, queue_fields(queue)).await?
            ..self.max_offset(queue).await?)
    }

    /// The first offset that was stored at this time or later.
    pub(super) async fn offset_at_time(&self, queue: &Queue, ms: i64) -> anyhow::Result<u64> {
        self.query_offset(
            request::SEARCH_OFFSET_BY_TIMESTAMP,
            queue_fields(queue).with("timestamp", ms),
        )
        .await
    }

    async fn query_offset(&self, code: i32, fields: HeaderFields) -> anyhow::Result<u64> {
        offset_field(&self.call(code, fields, &[]).await?, "offset")
    }

    pub(super) async fn pull(
        &self,
        queue: &Queue,
        offset: u64,
        max_messages: u32,
        long_poll: bool,
    ) -> anyhow::Result<SourcePullResult> {
        if !self.foreign_retry_topics.borrow().contains(&*queue.topic) {
            match self.request_pull(queue, offset, max_messages, long_poll).await {
                Err(error) if error.to_string().contains(FOREIGN_RETRY_TOPIC) => {
                    self.foreign_retry_topics.borrow_mut().insert(queue.topic.to_string());
                }
                result => return result,
            }
        }
        let found = self.look_up(queue, offset, max_messages).await?;
        if long_poll && found.messages.is_empty() {
            tokio::time::sleep(LOOKUP_INTERVAL).await;
        }
        Ok(found)
    }

    async fn request_pull(
        &self,
        queue: &Queue,
        offset: u64,
        max_messages: u32,
        long_poll: bool,
    ) -> anyhow::Result<SourcePullResult> {
        let fields = queue_fields(queue)
            .with("consumerGroup", &*self.source.group)
            .with("queueOffset", offset)
            .with("maxMsgNums", max_messages)
            .with("sysFlag", HAS_FILTER | if long_poll { MAY_WAIT } else { 0 })
            .with("commitOffset", 0)
            .with("suspendTimeoutMillis", LONG_POLL_MS)
            .with("subscription", "*")
            .with("expressionType", "TAG")
            .with("subVersion", 0);
        let accepted_codes = [
            response::PULL_NOT_FOUND,
            response::PULL_RETRY_IMMEDIATELY,
            response::PULL_OFFSET_MOVED,
        ];
        let response = self.call(request::PULL_MESSAGE, fields, &accepted_codes).await?;
        let next = offset_field(&response, "nextBeginOffset")?;
        let max = offset_field(&response, "maxOffset")?;
        let mut originals =
            records::decode_messages(response.body).map_err(|error| anyhow!(error))?;
        // RocketMQ may begin with a batch that was read in part.
        originals.retain(|original| original.offset >= offset);
        Ok(SourcePullResult { messages: originals, next_offset: next, max_offset: max })
    }

    /// Reads what a pull would return, with the requests of `mqadmin`, which need no group. A pull in
    /// the name of the topic's group would take that group's pending reset of its offset.
    async fn look_up(
        &self,
        queue: &Queue,
        offset: u64,
        max_messages: u32,
    ) -> anyhow::Result<SourcePullResult> {
        #[derive(Deserialize)]
        #[serde(rename_all = "camelCase")]
        struct QueueIndex {
            queue_data: Vec<IndexEntry>,
        }
        #[derive(Deserialize)]
        #[serde(rename_all = "camelCase")]
        struct IndexEntry {
            physic_offset: u64,
        }
        let stored = self.offset_range(queue).await?;
        let mut messages = Vec::new();
        let mut next_offset = offset.max(stored.start).min(stored.end);
        if stored.contains(&offset) {
            let count = max_messages.min(LOOKUP_MESSAGES_MAX);
            let fields = queue_fields(queue).with("index", offset).with("count", count);
            let index: QueueIndex =
                self.call_json_with(request::QUERY_CONSUME_QUEUE, fields).await?;
            for entry in index.queue_data {
                let fields = HeaderFields::default()
                    .with("topic", &*queue.topic)
                    .with("offset", entry.physic_offset);
                let body = self.call(request::VIEW_MESSAGE_BY_ID, fields, &[]).await?.body;
                messages.extend(records::decode_messages(body).map_err(|error| anyhow!(error))?);
                next_offset += 1;
            }
        }
        Ok(SourcePullResult { messages, next_offset, max_offset: stored.end.max(next_offset) })
    }

    /// The message at an offset, unless it was deleted.
    pub(super) async fn message_at(
        &self,
        queue: &Queue,
        offset: u64,
    ) -> anyhow::Result<Option<SourceMessage>> {
        let pulled = self.pull(queue, offset, 1, false).await?;
        Ok(pulled.messages.into_iter().find(|original| original.offset == offset))
    }

    /// Visits the messages from an offset up to the present end of their queue. Returns that end, which is
    /// before `from` if the queue has lost messages.
    pub(super) async fn scan(
        &self,
        queue: &Queue,
        from: u64,
        mut visit: impl AsyncFnMut(SourceMessage) -> anyhow::Result<()>,
    ) -> anyhow::Result<u64> {
        let mut at = from;
        let end = self.max_offset(queue).await?;
        while at < end {
            let pulled = self.pull(queue, at, PULL_MESSAGES_MAX, false).await?;
            anyhow::ensure!(
                pulled.next_offset > at,
                "{queue} of the source cannot be read at offset {at}"
            );
            at = pulled.next_offset;
            for original in pulled.messages.into_iter().filter(|original| original.offset < end) {
                visit(original).await?;
            }
        }
        Ok(end)
    }
}

fn queue_fields(queue: &Queue) -> HeaderFields {
    HeaderFields::default().with("topic", &*queue.topic).with("queueId", queue.id)
}

/// An offset in a response. RocketMQ says -1 for a queue that never had a message.
fn offset_field(response: &RemotingFrame, name: &str) -> anyhow::Result<u64> {
    let number = response.header.fields.number::<i64>(name);
    let number =
        number.map_err(|error| anyhow!("invalid response of RocketMQ: {}", error.remark))?;
    Ok(number.max(0).unsigned_abs())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_negative_offset_is_none() {
        let text = br#"{"dataVersion":{},"offsetTable":{"t@g":{0:5,1:-1}}}"#;
        let offsets: CommittedOffsets = fastjson::parse(text).unwrap();
        let offset_of = |id| offsets.get("g", &Queue::new("t", "b", id));
        assert_eq!([offset_of(0), offset_of(1), offset_of(2)], [Some(5), None, None]);
    }
}
