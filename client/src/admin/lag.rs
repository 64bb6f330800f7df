//! Computes the lag of consumer groups.

use super::Admin;
use super::count::{CountFilter, CountQuery, MessageCount};
use super::groups::{GroupOnBroker, format_member_id};
use super::types::{LagBounds, QueueLag};
use crate::boxed::BoxFuture;
use crate::clock::ServerClock;
use crate::error::{Error, ErrorKind, Result};
use crate::filter::Filter;
use crate::route::read_places;
use crate::types::{Queue, from_unix_ms};
use futures_util::stream::{self, StreamExt};
use ringmq_schema::admin as wire;
use ringmq_schema::consume as offsets;
use ringmq_schema::error::Status;
use ringmq_schema::jumps::OffsetJumps;
use ringmq_schema::limits::QUEUES_PER_REQUEST_MAX;
use ringmq_schema::names;
use ringmq_schema::placement;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

/// Queues that are counted at the same time.
const CONCURRENT_COUNTS: usize = 8;

/// A consumer group's offsets in one queue, as the broker reports them.
pub(super) struct GroupQueueOffsets {
    pub(super) queue: Queue,
    pub(super) reported: offsets::QueueLag,
    pub(super) jumps: OffsetJumps,
    /// The group's start offset, if the broker recorded one. It applies until the first commit.
    start_offset: Option<u64>,
    /// Whether the group consumes this queue: members subscribe to its topic, or the group has a
    /// start offset or a commit in it, or has owned it.
    pub(super) is_used_by_group: bool,
    filter: Filter,
    pub(super) shard: u16,
    group_id: u32,
    /// A split may give messages of the queue to another group.
    is_split: bool,
}

impl GroupQueueOffsets {
    /// The next offset that the group consumes.
    pub(super) fn next_offset(&self) -> u64 {
        let min = self.reported.min_offset();
        let max = self.reported.max_offset();
        let committed = u64::try_from(self.reported.committed()).ok();
        committed.or(self.start_offset).unwrap_or(0).clamp(min, max.max(min))
    }

    /// Number of messages after [`GroupQueueOffsets::next_offset`] that were popped and are fully
    /// consumed.
    pub(super) fn acked_out_of_order_count(&self) -> u64 {
        if self.reported.popped() < 0 {
            return 0;
        }
        let open = u64::from(self.reported.in_flight()) + u64::from(self.reported.back());
        self.jumps.count(self.next_offset()..self.first_undelivered_offset()).saturating_sub(open)
    }

    /// No message from this offset on was delivered.
    pub(super) fn first_undelivered_offset(&self) -> u64 {
        let popped = self.reported.popped();
        let begin = self.next_offset();
        let handed_out = if popped >= 0 { popped } else { self.reported.fetched() };
        let handed_out = u64::try_from(handed_out).unwrap_or(0);
        handed_out.clamp(begin, self.reported.max_offset().max(begin))
    }
}

impl Admin {
    /// Returns the lag of a group in each queue of the topics that it consumes. These are the
    /// topics that its members subscribe to, those where it committed, popped or owned a queue, on
    /// any broker, and its retry topic. The brokers count, and send no messages for it.
    /// [`GroupLag::of`](super::GroupLag::of) adds up the queues.
    pub async fn lag(&self, group: &str) -> Result<Vec<QueueLag>> {
        self.lag_within(group, LagBounds::default()).await
    }

    /// Like [`Admin::lag`], with your own limits for counting with an SQL filter.
    pub async fn lag_within(
        &self,
        group: &str,
        counting_limits: LagBounds,
    ) -> Result<Vec<QueueLag>> {
        let mut all = Vec::new();
        let mut topics = BTreeSet::new();
        let mut brokers = Vec::new();
        let retry_topic = names::retry_topic(group);
        for on in self.group_on_brokers("query lag", group).await? {
            let mut found = self.group_offsets_on(&on, &retry_topic, None).await?;
            let counted = found.iter().filter(|found| found.is_used_by_group);
            topics.extend(counted.map(|found| Arc::clone(&found.queue.topic)));
            found.retain(|found| {
                found.is_used_by_group || found.reported.max_offset() > found.reported.min_offset()
            });
            brokers.push((on, found));
        }
        for (on, mut found) in brokers {
            // The group may not have read these topics here yet.
            found.retain(|found| topics.contains(&found.queue.topic));
            all.extend(self.measure_lags(&on, found, counting_limits).await?);
        }
        all.sort_by(|a, b| a.queue.cmp(&b.queue));
        Ok(all)
    }

    pub(crate) async fn lag_in_topic(
        &self,
        group: &str,
        topic: &str,
        counting_limits: LagBounds,
    ) -> Result<Vec<QueueLag>> {
        let operation = "query lag";
        let route = self.route_with_online_queues(operation, topic).await?;
        let retry_topic = names::retry_topic(group);
        let mut all = Vec::new();
        for on in self.group_on_brokers(operation, group).await? {
            for name in BTreeSet::from([topic, &retry_topic]) {
                let found = self.group_offsets_on(&on, &retry_topic, Some(name)).await?;
                all.extend(self.measure_lags(&on, found, counting_limits).await?);
            }
        }
        let counted: BTreeSet<_> = all.iter().map(|lag| &lag.queue).collect();
        if let Some(queue) = route.queues().iter().find(|queue| !counted.contains(queue)) {
            let text = "its broker is offline, or does not know the group yet";
            return Err(Error::new(ErrorKind::Unreachable, operation, text).on(queue.to_string()));
        }
        Ok(all)
    }

    pub(super) async fn measure_lags(
        &self,
        on: &GroupOnBroker,
        found: Vec<GroupQueueOffsets>,
        counting_limits: LagBounds,
    ) -> Result<Vec<QueueLag>> {
        let clock = self.rpc().clock(&on.broker.broker.as_str().into()).await?;
        let lags = found
            .into_iter()
            .map(async |found| self.measure_queue_lag(found, counting_limits, clock).await);
        Ok(stream::iter(lags).buffer_unordered(CONCURRENT_COUNTS).collect().await)
    }

    /// The topics that a group consumes.
    pub(super) async fn consumed_topics(&self, group: &str) -> Result<BTreeSet<Arc<str>>> {
        let retry_topic = names::retry_topic(group);
        let mut topics = BTreeSet::new();
        for on in self.group_on_brokers("reset offsets", group).await? {
            let mut found = self.group_offsets_on(&on, &retry_topic, None).await?;
            found.retain(|found| found.is_used_by_group);
            topics.extend(found.into_iter().map(|found| Arc::clone(&found.queue.topic)));
        }
        Ok(topics)
    }

    /// The group's offsets in a broker's queues of one topic, or of all topics.
    pub(super) fn group_offsets_on<'a>(
        &'a self,
        on: &'a GroupOnBroker,
        retry_topic: &'a str,
        topic: Option<&'a str>,
    ) -> BoxFuture<'a, Result<Vec<GroupQueueOffsets>>> {
        Box::pin(async move {
            let operation = "query lag";
            let broker: Arc<str> = on.broker.broker.as_str().into();
            let response = self.list_topics(operation, &broker, topic.unwrap_or_default()).await?;
            let table = response.read::<wire::ListTopicsAnswer<'_>>(operation)?;
            let mut variants: Vec<_> = on.members.iter().map(|it| &it.subscriptions).collect();
            variants.dedup();
            let subscribed = |topic: &str| {
                let all = variants.iter().copied().flatten();
                let mut filters = all.filter(|(name, _)| name == topic).map(|(_, filter)| filter);
                // While the members' filters differ, every message counts.
                let found = filters.next().map(|first| {
                    if filters.all(|it| it == first) { first.clone() } else { Filter::all() }
                });
                found.or_else(|| (topic == retry_topic).then(Filter::all))
            };
            let mut topics = HashMap::new();
            let mut by_shard: HashMap<u16, Vec<(u32, u32)>> = HashMap::new();
            let is_requested = |name: &str| topic.is_none_or(|requested| requested == name);
            for topic in
                table.topics().into_iter().flatten().filter(|topic| is_requested(topic.name()))
            {
                let places = read_places(topic.places(), topic.name())?;
                topics.insert(
                    topic.id(),
                    (Arc::from(topic.name()), subscribed(topic.name()), places),
                );
                for queue in 0..topic.read_queues() {
                    let shard = placement::shard_of_queue(topic.id(), queue, on.broker.shards);
                    by_shard.entry(shard).or_default().push((topic.id(), queue));
                }
            }
            let mut found = Vec::new();
            for (shard, mut queues) in by_shard {
                while !queues.is_empty() {
                    let count = queues.len().min(QUEUES_PER_REQUEST_MAX);
                    let part: Vec<_> = queues.drain(..count).collect();
                    for (reported, start, jumps) in
                        self.rpc().query_lag(&broker, shard, on.group_id, &part).await?
                    {
                        // The broker could not handle all queues in one request: query this one
                        // again.
                        if reported.status() == Status::Busy.code() {
                            queues.push((reported.topic(), reported.queue()));
                            continue;
                        }
                        let Some((topic, subscribed, places)) = topics.get(&reported.topic())
                        else {
                            continue;
                        };
                        let is_consumed = subscribed.is_some()
                            || reported.committed() >= 0
                            || reported.generation() > 0
                            || start.is_some();
                        let queue = Queue::from_host_number(
                            places,
                            topic,
                            &broker,
                            u32::MAX,
                            reported.queue(),
                        );
                        if let Some(queue) = queue.filter(|_| reported.status() == 0) {
                            found.push(GroupQueueOffsets {
                                queue,
                                reported,
                                jumps,
                                start_offset: start,
                                is_used_by_group: is_consumed,
                                filter: subscribed.clone().unwrap_or_else(Filter::all),
                                shard,
                                group_id: on.group_id,
                                is_split: on.split.is_some() && **topic != *retry_topic,
                            });
                        }
                    }
                }
            }
            Ok(found)
        })
    }

    /// Counts the messages of a queue that the group has not consumed.
    async fn measure_queue_lag(
        &self,
        found: GroupQueueOffsets,
        counting_limits: LagBounds,
        clock: ServerClock,
    ) -> QueueLag {
        let GroupQueueOffsets { reported, .. } = &found;
        // The gaps of a member's commit are reported like popped messages.
        let has_popped = reported.popped() >= 0;
        let has_pop_filter = has_popped && found.filter.is_all();
        let query = CountQuery {
            broker: found.queue.host(),
            shard: found.shard,
            topic_id: reported.topic(),
            queue_id: reported.queue(),
            filter: if has_pop_filter {
                CountFilter::LastPopFilterOfGroup(found.group_id)
            } else {
                CountFilter::Filter(&found.filter)
            },
            split_group_id: if found.is_split { found.group_id } else { 0 },
        };
        let max = reported.max_offset();
        let begin = found.next_offset();
        let delivered_end = found.first_undelivered_offset();
        let undelivered = self.count_matching(&query, delivered_end..max, counting_limits).await;
        let mut lag = read_lag(found.queue.clone(), reported, found.jumps.clone());
        let delivered = if has_popped {
            // Expired and purged messages stay in flight until the broker sweeps them.
            let messages = (u64::from(reported.in_flight()) + u64::from(reported.back()))
                .min(found.jumps.count(begin..delivered_end));
            let all = Filter::all();
            let first =
                CountQuery { filter: CountFilter::Filter(&all), split_group_id: 0, ..query };
            // The first unconsumed message is in flight, or came back unacknowledged.
            let end = if messages > 0 { begin + 1 } else { begin };
            MessageCount {
                messages,
                ..self.count_matching(&first, begin..end, counting_limits).await
            }
        } else {
            self.count_matching(&query, begin..delivered_end, counting_limits).await
        };
        lag.in_flight = if has_popped {
            delivered.messages.min(reported.in_flight().into())
        } else {
            delivered.messages
        };
        lag.messages = undelivered.messages + delivered.messages;
        lag.ready = lag.messages - lag.in_flight;
        lag.unreadable = undelivered.unreadable + delivered.unreadable;
        lag.at_least = undelivered.is_lower_bound || delivered.is_lower_bound;
        lag.filter = if has_pop_filter {
            undelivered.pop_filter_text
        } else {
            (!found.filter.is_all()).then(|| found.filter.expression())
        };
        let firsts = [delivered.first_stored_ms, undelivered.first_stored_ms];
        lag.age = firsts.into_iter().find(|ms| *ms > 0).map(|ms| clock.age(ms));
        lag
    }
}

fn read_lag(queue: Queue, reported: &offsets::QueueLag, jumps: OffsetJumps) -> QueueLag {
    let owner = reported.owner();
    let id = u128::from(owner.high()) << 64 | u128::from(owner.low());
    QueueLag {
        queue,
        committed: u64::try_from(reported.committed()).ok(),
        min_offset: reported.min_offset(),
        max_offset: reported.max_offset(),
        jumps,
        messages: 0,
        ready: 0,
        in_flight: 0,
        delayed: reported.delayed(),
        unreadable: 0,
        at_least: false,
        filter: None,
        age: None,
        committed_at: (reported.committed_ms() > 0).then(|| from_unix_ms(reported.committed_ms())),
        owner: (id != 0 && id != placement::PAUSED_OWNER)
            .then(|| format_member_id(owner.high(), owner.low())),
    }
}
