//! What a canary group has left: counts it, and returns it to the stable group.
//!
//! Invariants (promise: canary):
//! - a queue that cannot be counted is an error, and never counts as empty;
//! - messages are counted and returned in the order in which they travel: topics, retries, dead letters;
//! - the canary gives up a message only when the stable group has it durably, so an interruption can
//!   duplicate messages, and loses none.

use super::canary::SplitSteps;
use super::count::{CountFilter, CountQuery};
use super::groups::GroupOnBroker;
use super::{Admin, GroupLag, LagBounds, QueueLag, ResetTo};
use crate::boxed::BoxFuture;
use crate::connection::RequestHeader;
use crate::consumer::GroupAccess;
use crate::error::{Error, ErrorKind, Result};
use crate::filter::Filter;
use crate::queues::PullRequest;
use crate::record::Record;
use crate::types::{Queue, RecallHandle, from_unix_ms};
use futures_util::future::try_join_all;
use ringmq_filter::{FilterExpression, KEYS, MESSAGE_GROUP, MessageProperties, TAGS, evaluate};
use ringmq_schema::consume as wire;
use ringmq_schema::error::Status;
use ringmq_schema::names;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::split::GroupSplit;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// Messages that are returned at the same time.
const BATCH_RECORDS: usize = 64;
/// Retries that are listed at once, of those that are not due yet.
const LISTED_RETRIES_MAX: usize = 10_000;
/// A retry that is due within this time could enter the retry topic before it is recalled, and would
/// be returned twice. A later pass finds it there.
const RECALL_MARGIN: Duration = Duration::from_secs(5);
/// How long a pull waits for a topic's rate limit.
const PULL_WAIT: Duration = Duration::from_secs(2);

impl Admin {
    /// Returns what the canary of `group` has not consumed: its `messages`, and those that are `retrying`.
    /// Unlike [`Admin::lag`], it fails unless it can count every queue.
    pub async fn canary_backlog(&self, group: &str) -> Result<GroupLag> {
        let steps = SplitSteps { admin: self, operation: "query canary", group };
        steps.backlog(&steps.current().await?).await
    }

    /// Redelivers the messages, retries and unhandled dead letters that a stopped canary has left to
    /// `group` alone, as far as its filter selects them, and all while its filters differ. Returns their number.
    /// It fails if `group` has only pull consumers.
    /// Repeat it while consumers of the canary run, until its [backlog](Admin::canary_backlog) is empty.
    pub async fn return_canary_backlog(&self, group: &str) -> Result<u64> {
        let steps = SplitSteps { admin: self, operation: "return canary messages", group };
        let split = steps.stopped().await?;
        let filters = steps.subscriptions_of(group).await?;
        let found = self.group_on_brokers(steps.operation, group).await?;
        let filters_differ = steps.stable_filters_differ(&found).await?;
        let has_only_pull_consumers = has_only_pull_consumers(group, &found);
        let stable = self.client.group_access(group);
        CanaryReturn { steps, split, filters, filters_differ, has_only_pull_consumers, stable }
            .run()
            .await
    }
}

/// Whether a group has members, and none of them subscribes to its retries.
fn has_only_pull_consumers(group: &str, found: &[GroupOnBroker]) -> bool {
    let members = found.iter().flat_map(|on| &on.members);
    let topics = BTreeSet::from_iter(members.flat_map(|it| &it.subscriptions).map(|it| &it.0));
    !topics.is_empty() && !topics.contains(&names::retry_topic(group))
}

/// Whether a group has something left in a queue, or may have.
fn has_backlog(lag: &QueueLag) -> bool {
    lag.messages + lag.unreadable > 0 || lag.at_least
}

/// An error that says that a topic does not exist means that it has no messages.
fn empty_if_no_topic<T: Default>(result: Result<T>) -> Result<T> {
    match result {
        Err(error) if error.status() == Some(Status::UnknownTopic) => Ok(T::default()),
        result => result,
    }
}

impl SplitSteps<'_> {
    async fn backlog(&self, split: &GroupSplit) -> Result<GroupLag> {
        let mut queues = self.lag_in_topics(split).await?;
        queues.extend(self.lag_in_retries(split).await?);
        queues.iter_mut().for_each(|lag| lag.messages += lag.unreadable);
        // A broker that has stopped meanwhile was left out.
        self.masters().await?;
        Ok(GroupLag::of(&split.canary_group, &queues))
    }

    /// Says what the canary has left, if anything.
    pub(super) async fn describe_backlog(&self, split: &GroupSplit) -> Result<Option<String>> {
        let GroupLag { messages, retrying, at_least, .. } = self.backlog(split).await?;
        Ok((messages + retrying > 0 || at_least).then(|| {
            format!(
                "{} has {}{messages} unconsumed and {retrying} retrying messages: let its consumers \
                 finish, or run `ringmq canary stop --return`",
                split.canary_group,
                if at_least { "at least " } else { "" }
            )
        }))
    }

    async fn lag_in_topics(&self, split: &GroupSplit) -> Result<Vec<QueueLag>> {
        let mut all = Vec::new();
        for topic in split.topics.iter().filter(|_| !split.bounds_ms.is_empty()) {
            let lag = self.admin.lag_in_topic(&split.canary_group, topic, LagBounds::default());
            let queues = empty_if_no_topic(lag.await)?;
            all.extend(queues.into_iter().filter(|lag| *lag.queue.topic == **topic));
        }
        Ok(all)
    }

    async fn lag_in_retries(&self, split: &GroupSplit) -> Result<Vec<QueueLag>> {
        let mut all = Vec::new();
        if split.bounds_ms.is_empty() {
            return Ok(all);
        }
        let topic = names::retry_topic(&split.canary_group);
        for on in self.admin.group_on_brokers(self.operation, &split.canary_group).await? {
            let found = self.admin.group_offsets_on(&on, &topic, Some(&topic)).await?;
            all.extend(self.admin.measure_lags(&on, found, LagBounds::default()).await?);
        }
        Ok(all)
    }

    /// Whether a shard knows several filters of the stable group. Each counts, even without a consumer.
    async fn stable_filters_differ(&self, found: &[GroupOnBroker]) -> Result<bool> {
        let (admin, operation) = (self.admin, self.operation);
        for on in found {
            for shard in 0..on.broker.shards {
                let request = RequestHeader::new(Opcode::QueryOffsets, operation).shard(shard);
                let group = on.group_id;
                let response = admin.call_broker(&on.broker.broker, request, |fbb| {
                    let queues = Some(fbb.create_vector::<wire::QueueRef>(&[]));
                    let args = wire::QueryOffsetsArgs { group, queues, read_to: None };
                    wire::QueryOffsets::create(fbb, &args)
                });
                let response = response.await?;
                if response.read::<wire::QueryOffsetsAnswer<'_>>(operation)?.filters_differ() {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// A queue in which the stable group has yet to skip a message of the canary, or may have.
    pub(super) async fn queue_that_stable_has_not_passed(
        &self,
        split: &GroupSplit,
    ) -> Result<Option<Queue>> {
        if split.bounds_ms.is_empty() {
            return Ok(None);
        }
        let admin = self.admin;
        // While a queue switches to another broker, neither broker reports it.
        let mut unreported = BTreeSet::new();
        for topic in &split.topics {
            let route = admin.route(topic).await.map(|route| route.queues());
            unreported.extend(empty_if_no_topic(route)?);
        }
        let canaries = admin.group_on_brokers(self.operation, &split.canary_group).await?;
        for on in admin.group_on_brokers(self.operation, self.group).await? {
            let Some(canary) = canaries.iter().find(|it| it.broker.broker == on.broker.broker)
            else {
                continue;
            };
            for topic in &split.topics {
                for found in admin.group_offsets_on(&on, "", Some(topic)).await? {
                    let query = CountQuery {
                        broker: found.queue.host(),
                        shard: found.shard,
                        topic_id: found.reported.topic(),
                        queue_id: found.reported.queue(),
                        filter: CountFilter::Filter(&Filter::all()),
                        split_group_id: canary.group_id,
                    };
                    // A pop examines a message once, but a fetch again until the commit has passed it.
                    let from = match found.reported.popped() {
                        0.. => found.first_undelivered_offset(),
                        _ => found.next_offset(),
                    };
                    let ahead = from..found.reported.max_offset();
                    let selected = admin.count_matching(&query, ahead, LagBounds::default()).await;
                    if selected.messages > 0 || selected.is_lower_bound {
                        return Ok(Some(found.queue));
                    }
                    unreported.remove(&found.queue);
                }
            }
        }
        Ok(unreported.pop_first())
    }
}

/// One pass over what a canary has left.
struct CanaryReturn<'a> {
    steps: SplitSteps<'a>,
    split: GroupSplit,
    /// The filters of the stable group's consumers, by topic. A retry topic is read without them.
    filters: BTreeMap<String, Vec<Filter>>,
    /// A consumer that is offline may want what `filters` reject.
    filters_differ: bool,
    has_only_pull_consumers: bool,
    stable: GroupAccess,
}

impl CanaryReturn<'_> {
    fn run(&self) -> BoxFuture<'_, Result<u64>> {
        Box::pin(async move {
            let mut returned = 0;
            for lag in self.steps.lag_in_topics(&self.split).await? {
                returned += self.return_queue(&lag).await?;
            }
            returned += self.return_waiting_retries().await?;
            for lag in self.steps.lag_in_retries(&self.split).await? {
                returned += self.return_queue(&lag).await?;
            }
            Ok(returned + self.return_dead_letters().await?)
        })
    }

    /// Returns the canary's unfinished messages of a queue, and moves its offset past them.
    async fn return_queue(&self, lag: &QueueLag) -> Result<u64> {
        if !has_backlog(lag) {
            return Ok(0);
        }
        let (admin, queue, all) = (self.steps.admin, &lag.queue, Filter::all());
        let canary = admin.client.group_access(self.split.canary_group.as_str());
        let mut returned = 0;
        let mut offset = lag.committed.unwrap_or(0).max(lag.min_offset);
        while offset < lag.max_offset {
            let pull = PullRequest {
                wait: PULL_WAIT,
                skips_finished: true,
                is_for_canary_return: true,
                ..PullRequest::new(queue, &all, offset, BATCH_RECORDS)
            };
            let next = match canary.pull_with(pull).await {
                Ok(pulled) => {
                    let skipped =
                        pulled.records.iter().filter(|it| self.may_stable_have_skipped(it));
                    returned += count(try_join_all(skipped.map(|it| self.hand_over(it))).await?);
                    pulled.next_offset
                }
                // No group can read them.
                Err(error) => error.corrupt_offsets().map(|offsets| offsets.end).ok_or(error)?,
            };
            if next <= offset {
                break;
            }
            offset = next;
        }
        let queues = std::slice::from_ref(queue);
        admin.reset_queues(&self.split.canary_group, queues, ResetTo::Offset(offset)).await?;
        Ok(returned)
    }

    fn may_stable_have_skipped(&self, record: &Record) -> bool {
        // A retry has its own store time.
        names::owning_group(&record.queue().topic).is_some()
            || self.split.may_stable_have_skipped(record.header().store_ms.get())
    }

    /// Returns the retries that are not due yet, and recalls them.
    async fn return_waiting_retries(&self) -> Result<u64> {
        let admin = self.steps.admin;
        let topic = names::retry_topic(&self.split.canary_group);
        let waiting = admin.pending_messages(Some(&topic), LISTED_RETRIES_MAX).await;
        let mut returned = 0;
        let mut waiting = empty_if_no_topic(waiting)?.messages;
        let soon = from_unix_ms(*self.steps.clocks_ms().await?.end()) + RECALL_MARGIN;
        waiting.retain(|it| it.handle.deliver_at() > soon);
        for batch in waiting.chunks(BATCH_RECORDS) {
            let handles = batch.iter().map(|it| self.return_waiting_retry(&it.handle));
            returned += count(try_join_all(handles).await?);
        }
        Ok(returned)
    }

    async fn return_waiting_retry(&self, handle: &RecallHandle) -> Result<bool> {
        let (admin, operation) = (self.steps.admin, self.steps.operation);
        let at = admin.rpc().locate_queue(&admin.routes(), &handle.queue).await?;
        let request = RequestHeader::new(Opcode::GetMessage, operation).shard(at.place.shard);
        let response = admin.call_broker(&at.place.broker, request, |fbb| {
            let (topic, position) = (at.topic_id, handle.position);
            let args =
                wire::GetMessageArgs { topic, position, delayed: true, ..Default::default() };
            wire::GetMessage::create(fbb, &args)
        });
        let bytes = match response.await {
            // Its record was copied, and the next pass finds that.
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(false),
            response => response?.records(),
        };
        let record = Record::verify(&Arc::new(at.queue), at.place.shard, bytes)
            .map_err(|reason| Error::new(ErrorKind::Corrupt, operation, reason))?;
        if record.message_id() != handle.message_id {
            return Ok(false);
        }
        let is_returned = self.hand_over(&record).await?;
        match admin.recall(handle).await {
            // It has become due, and is in the retry topic.
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(is_returned),
            recalled => recalled.map(|()| is_returned),
        }
    }

    /// Returns the unhandled dead letters of the split's topics, and marks those as handled.
    async fn return_dead_letters(&self) -> Result<u64> {
        let admin = self.steps.admin;
        let mut returned = 0;
        for letters in empty_if_no_topic(admin.dead_letters(&self.split.canary_group).await)? {
            let queue = &letters.stats.queue;
            for mut offsets in letters.unhandled {
                while !offsets.is_empty() {
                    let mut pulled = admin.pull(queue, offsets.start, BATCH_RECORDS).await?;
                    pulled.records.retain(|it| {
                        offsets.contains(&it.offset()) && self.split.topics.contains(&topic_of(it))
                    });
                    let records = pulled.records.iter().map(|record| self.hand_over(record));
                    let results = pulled.records.iter().zip(try_join_all(records).await?);
                    let handled = results.filter(|(_, is_returned)| *is_returned);
                    let handled =
                        Vec::from_iter(handled.map(|(it, _)| it.offset()..it.offset() + 1));
                    returned += admin.discard_dead_letters(queue, &handled).await?;
                    offsets.start = pulled.next_offset.max(offsets.start + 1);
                }
            }
        }
        Ok(returned)
    }

    /// Redelivers a message to the stable group, as `dlq retry` would. `false`: its filters reject it.
    async fn hand_over(&self, record: &Record) -> Result<bool> {
        let SplitSteps { admin, operation, group } = self.steps;
        let topic = topic_of(record);
        let Some(filters) = self.filters.get(&topic) else {
            let text =
                format!("it has no consumer of {topic}, so its filter is unknown: start one");
            return Err(Error::new(ErrorKind::Busy, operation, text).on(group));
        };
        if !self.filters_differ && !filters.iter().any(|filter| may_select(filter, record)) {
            return Ok(false);
        }
        if self.has_only_pull_consumers {
            return Err(self.steps.refusal(format!(
                "its consumers are pull consumers, which get no returned messages: run the stable \
                 version with the group {} until that has no lag",
                self.split.canary_group
            )));
        }
        let is_popped_again = match *record.queue().topic == *topic {
            true => admin.redeliver_in_place(group, record.queue(), record.offset()).await,
            false => empty_if_no_topic(admin.redeliver_original(group, record).await),
        };
        if !is_popped_again.map_err(|error| error.during(operation))? {
            self.stable.take_over_from_canary(record).await?;
        }
        Ok(true)
    }
}

fn count(results: Vec<bool>) -> u64 {
    results.into_iter().map(u64::from).sum()
}

/// The topic to which a message was sent.
fn topic_of(record: &Record) -> String {
    let here = &record.queue().topic;
    let origin = record.origin().filter(|_| names::owning_group(here).is_some());
    origin.map_or_else(|| here.to_string(), |origin| origin.queue.topic.to_string())
}

/// Whether a filter selects a record. Only brokers run functions, so their terms count as satisfied.
fn may_select(filter: &Filter, record: &Record) -> bool {
    let Some(text) = filter.sql_text() else { return filter.matches(record.tag()) };
    let view = FilteredRecord { record, keys: record.keys().join(" ") };
    FilterExpression::parse(text).map_or(true, |it| evaluate(&it, &view) == Some(true))
}

/// A record as expressions see it.
struct FilteredRecord<'a> {
    record: &'a Record,
    keys: String,
}

impl MessageProperties for FilteredRecord<'_> {
    fn get(&self, name: &str) -> Option<&str> {
        match name {
            TAGS => self.record.tag(),
            MESSAGE_GROUP => self.record.group(),
            KEYS => Some(&*self.keys).filter(|keys| !keys.is_empty()),
            _ => self.record.property(name),
        }
    }

    fn has_call_failed(&self) -> bool {
        true
    }
}
