//! Copies dead letters, and hands a group's retries over once its consumers have left the source.
//!
//! Invariant: retries are copied only after the group's offsets. A popped message is redelivered from its copy,
//! and a later offset would skip that.

use super::cluster::SourceBroker;
use super::context::MirrorContext;
use super::copies::{self, PAGE_MESSAGES};
use super::failures::{FailedMessage, FailedMessageScanner, FailureKind, SourceGroup};
use super::groups::{self, GroupCopier};
use super::ledger::{CopyOutcome, LedgerKey, QueueMapping};
use super::pending::PendingMessages;
use super::progress::MirrorProgress;
use super::records::{REAL_QUEUE, REAL_TOPIC};
use super::source::SourceConnection;
use super::targets::{TargetKind, TargetTopicOrGroup};
use anyhow::Context as _;
use ringmq::gateway::{Foreign, Holder, Return};
use ringmq::{ConsumeFrom, ErrorKind, Filter, MessageId, Queue, Record};
use ringmq_gateway_base::time::now_ms;
use ringmq_gateway_rocketmq::codec::properties as names;
use ringmq_schema::names::dead_letter_topic;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::time::{Duration, Instant};

/// A group whose consumers are connected here has left the source after this time without a commit there.
/// Consumers behind a proxy are connected to no broker, so only their commits show them.
const QUIET_PERIOD: Duration = Duration::from_secs(3);
/// The last error that is recorded in a copied retry or dead letter.
const LAST_ERROR: &str = "it failed in RocketMQ";
/// Properties that describe a delivery, and not the message.
const DELIVERY_PROPERTIES: [&str; 6] = [
    names::DELAY,
    names::RETRY_TOPIC,
    names::ORIGIN_MESSAGE_ID,
    REAL_TOPIC,
    REAL_QUEUE,
    "1ST_POP_TIME",
];
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The key under which the ledger records that a failed message has been copied.
pub(super) fn ledger_key<'a>(
    group: &'a str,
    name: &'a str,
    failure: &'a FailedMessage,
) -> LedgerKey<'a> {
    match failure.kind {
        FailureKind::DeadLetter => LedgerKey::DeadLetter(
            &failure.source_queue,
            failure.original.offset,
            failure.original.stored_ms,
        ),
        FailureKind::RetryDueAtMs(_) | FailureKind::PopVisibleAtMs(_) => {
            LedgerKey::Retry(group, name, failure.delivery_attempts)
        }
    }
}

/// Copies the retries and dead letters of one source broker.
#[derive(Debug, Default)]
pub(super) struct RetryHandover {
    scanner: FailedMessageScanner,
    /// By group: the sum of its offsets, and when it was last seen active.
    source_activity_by_group: HashMap<String, (i64, Instant)>,
    /// Groups and topics that this run has switched to pop consumption.
    switched_to_pop: HashSet<(String, String)>,
    /// Groups of which this run has copied a dead letter.
    groups_with_dead_letters: HashSet<String>,
}

impl RetryHandover {
    pub(super) async fn copy_retries_and_dead_letters(
        &mut self,
        cx: &MirrorContext,
        progress: &MirrorProgress,
        group_copier: &GroupCopier,
        broker: &SourceBroker,
        link: &SourceConnection,
        pending: &mut PendingMessages,
    ) -> anyhow::Result<()> {
        let cluster = cx.source_cluster();
        let topics = cluster.chosen_topics(&cx.options.topics);
        let mut sums = HashMap::<String, i64>::new();
        for (group, _, sum) in pending.committed_offsets.offset_sums_by_group_topic() {
            let all = sums.entry(group.to_owned()).or_default();
            *all = all.wrapping_add(sum);
        }
        let offsets = [(&*broker.name, &pending.committed_offsets)].into();
        let consumed = groups::topics_by_group(cx, &cluster, &offsets);
        let mut connected = None;
        for (name, consumed) in consumed {
            let group = SourceGroup { name, cluster: &cluster, broker, connection: link };
            let mut queues = consumed.iter().flat_map(|topic| broker.queues(topic));
            let is_current = queues.all(|from| {
                group_copier.is_offset_translated(name, &from, &pending.committed_offsets)
            });
            let has_left =
                self.has_left_source(cx, group, sums.get(name).copied(), &mut connected).await?;
            let RetryHandover {
                scanner: failures,
                switched_to_pop: popping,
                groups_with_dead_letters: dead_lettered,
                ..
            } = self;
            let mut copy = async |failure: FailedMessage| {
                let mut copier = FailedMessageCopier {
                    cx,
                    progress,
                    group: name,
                    switched_to_pop: &mut *popping,
                    groups_with_dead_letters: &mut *dead_lettered,
                };
                copier
                    .try_copy(&failure, &topics)
                    .await
                    .with_context(|| format!("copying a failed message of group {name}"))
            };
            failures.visit_dead_letters(group, &mut copy).await?;
            if has_left && is_current {
                failures.visit_retries(group, pending, &mut copy).await?;
            }
        }
        Ok(())
    }

    /// Whether a group no longer consumes from this broker. `offset_sum` is the sum of its offsets there.
    async fn has_left_source(
        &mut self,
        cx: &MirrorContext,
        group: SourceGroup<'_>,
        offset_sum: Option<i64>,
        connected: &mut Option<HashSet<String>>,
    ) -> anyhow::Result<bool> {
        // A group that has just begun on this broker has no offsets there yet.
        let offset_sum = offset_sum.unwrap_or(0);
        let (known, since) = self
            .source_activity_by_group
            .entry(group.name.to_owned())
            .or_insert((offset_sum, Instant::now()));
        if *known != offset_sum || group.connection.has_consumers(group.name).await? {
            (*known, *since) = (offset_sum, Instant::now());
            return Ok(false);
        }
        if cx.options.stop_at_initial_end || since.elapsed() >= cx.options.group_idle_timeout {
            return Ok(true);
        }
        if connected.is_none() && since.elapsed() >= QUIET_PERIOD {
            *connected = Some(groups::groups_connected_to_target(cx).await?);
        }
        Ok(since.elapsed() >= QUIET_PERIOD
            && connected.as_ref().is_some_and(|all| all.contains(group.name)))
    }
}

/// Copies the retries and dead letters of one group.
struct FailedMessageCopier<'a> {
    cx: &'a MirrorContext,
    progress: &'a MirrorProgress,
    group: &'a str,
    switched_to_pop: &'a mut HashSet<(String, String)>,
    groups_with_dead_letters: &'a mut HashSet<String>,
}

impl FailedMessageCopier<'_> {
    /// Copies one failed message. Returns `false` if its topic is not copied far enough yet.
    async fn try_copy(
        &mut self,
        failure: &FailedMessage,
        topics: &BTreeSet<&str>,
    ) -> anyhow::Result<bool> {
        let cx = self.cx;
        let id = failure.original.id();
        let name = failure.deduplication_key();
        let key = ledger_key(self.group, &name, failure);
        let Some(topic) = failure.topic.as_deref().filter(|topic| topics.contains(topic)) else {
            return Ok(true);
        };
        if cx.is_copied(key).await?.is_some() {
            return Ok(true);
        }
        let queues = cx.source_cluster().queues(topic);
        let position = |from: &Queue| {
            self.progress.queue_progress(from).filter(|it| it.last_request_succeeded)
        };
        let Some(from) = queues.iter().find(|from| position(from).is_some()) else {
            return Ok(false);
        };
        let original = find_copy(cx, topic, failure).await?;
        // A dead letter can be retried from its original, so it waits for a backlog.
        let is_behind = |from: &Queue| position(from).is_none_or(|it| it.lag_messages > 0);
        if original.is_none()
            && queues
                .iter()
                .filter(|from| from.broker == failure.source_queue.broker)
                .any(is_behind)
        {
            return Ok(false);
        }
        let to = cx
            .ledger
            .get::<QueueMapping>(LedgerKey::QueueMapping(from))?
            .context("a queue has no assignment")?;
        let queue =
            original.as_ref().map_or_else(|| to.target_queue(from), |it| it.queue().clone());
        match self.store_and_track(failure, &queue, original.as_ref()).await {
            Err(error) if error.downcast_ref::<UncopyableMessage>().is_some() => {
                let text = format!("message {id} cannot be copied: {error:#}");
                cx.skip_or_fail(&text)?;
                self.progress.update_topic(&queue.topic, |counts| counts.missed += 1);
                cx.ledger.put(key, &CopyOutcome::Final(false)).await?;
            }
            delivered => {
                let targets = delivered?;
                let is_dead = failure.kind == FailureKind::DeadLetter;
                self.progress.update_topic(&queue.topic, |counts| {
                    *(if is_dead {
                        &mut counts.copied_dead_letters
                    } else {
                        &mut counts.copied_retries
                    }) += 1
                });
                cx.ledger.put(key, &CopyOutcome::CopiedTo(targets)).await?;
            }
        }
        Ok(true)
    }

    /// Stores the copy, and returns the topic and group that hold it.
    async fn store_and_track(
        &mut self,
        failure: &FailedMessage,
        queue: &Queue,
        original: Option<&Record>,
    ) -> anyhow::Result<Vec<TargetTopicOrGroup>> {
        let targets = &self.cx.targets;
        let broker = &*queue.broker;
        if failure.kind == FailureKind::DeadLetter {
            self.store(failure, queue, original).await?;
            // The first dead letter creates the topic. After an error, the next attempt looks for
            // the dead letter.
            let letters =
                targets.track(broker, TargetKind::Topic, &dead_letter_topic(self.group)).await;
            return Ok(vec![
                letters.inspect_err(|_| _ = self.groups_with_dead_letters.remove(self.group))?,
            ]);
        }
        let group = targets.track(broker, TargetKind::Group, self.group).await?;
        let topic = targets.track(broker, TargetKind::Topic, &queue.topic).await?;
        self.store(failure, queue, original).await?;
        Ok(vec![group, topic])
    }

    async fn store(
        &mut self,
        failure: &FailedMessage,
        queue: &Queue,
        original: Option<&Record>,
    ) -> anyhow::Result<()> {
        let cx = self.cx;
        let group = self.group;
        let foreign = Foreign::new(cx.client.group_access(group), Holder::default());
        let until = |due_ms: u64| Duration::from_millis(due_ms.saturating_sub(now_ms()).max(1));
        let delay = match (failure.kind, original) {
            (FailureKind::PopVisibleAtMs(due_ms), Some(original)) => {
                self.switch_to_pop(&queue.topic).await?;
                let again =
                    foreign.pop_again(original, failure.delivery_attempts, until(due_ms)).await;
                // A broker that was offline has not switched the group to pop consumption yet.
                return Ok(again.inspect_err(|_| self.switched_to_pop.clear())?);
            }
            (FailureKind::PopVisibleAtMs(_), None) => {
                let id = failure.original.id();
                tracing::warn!(
                    "the retry of message {id} becomes a dead letter of group {group}: its original has expired"
                );
                None
            }
            (FailureKind::RetryDueAtMs(due_ms), _) => Some(until(due_ms)),
            (FailureKind::DeadLetter, _) => {
                // The last run may have ended between this dead letter and its entry in the ledger.
                let is_first = self.groups_with_dead_letters.insert(group.to_owned());
                if is_first && find_copy(cx, &dead_letter_topic(group), failure).await?.is_some() {
                    return Ok(());
                }
                None
            }
        };
        let copy =
            failure.original.to_message(queue, &DELIVERY_PROPERTIES).map_err(UncopyableMessage)?;
        let how = Return { pause: delay, is_dead: Some(delay.is_none()), error: LAST_ERROR };
        match foreign
            .return_copy(
                (&copy, failure.delivery_attempts),
                (queue, original.map(Record::offset)),
                how,
            )
            .await
        {
            Err(error) if error.kind() == ErrorKind::Invalid => {
                Err(UncopyableMessage(error.to_string()).into())
            }
            returned => Ok(returned.map(drop)?),
        }
    }

    /// Switches the group to pop consumption from its committed offsets, by opening and closing a
    /// simple consumer.
    async fn switch_to_pop(&mut self, topic: &str) -> anyhow::Result<()> {
        let key = (self.group.to_owned(), topic.to_owned());
        if self.switched_to_pop.contains(&key) {
            return Ok(());
        }
        let consumer = self.cx.client.simple_consumer(self.group).subscribe(topic, Filter::all());
        consumer.from(ConsumeFrom::First).build().await?.close(CLOSE_TIMEOUT).await?;
        self.switched_to_pop.insert(key);
        Ok(())
    }
}

/// A source message that cannot be unpacked, or that exceeds the limits of this cluster.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct UncopyableMessage(String);

/// The message in a target topic with the ID and the body of a failed message.
async fn find_copy(
    cx: &MirrorContext,
    topic: &str,
    failure: &FailedMessage,
) -> anyhow::Result<Option<Record>> {
    let found = match cx.admin.message(Some(topic), MessageId::of(&failure.original.id())).await {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        found => found?,
    };
    if failure.original.matches_record(&found) {
        return Ok(Some(found));
    }
    // The other messages of a batch are next to it, unless a page of others lies between them.
    for is_forward in [true, false] {
        let mut at = found.offset();
        loop {
            let from = if is_forward { at + 1 } else { at.saturating_sub(PAGE_MESSAGES) };
            let mut page = copies::read_range(
                &cx.admin,
                found.queue(),
                from..if is_forward { from + PAGE_MESSAGES } else { at },
            )
            .await?;
            page.retain(|record| record.id() == found.id());
            let next = if is_forward { page.last() } else { page.first() };
            let Some(next) = next.map(Record::offset) else { break };
            if let Some(same) =
                page.into_iter().find(|record| failure.original.matches_record(record))
            {
                return Ok(Some(same));
            }
            at = next;
        }
    }
    Ok(None)
}
