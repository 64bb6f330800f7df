//! Finds the retries and dead letters of a group in the source, for copying and for checking.

use super::cluster::{SourceBroker, SourceCluster};
use super::pending::{PendingMessages, PoppedMessage};
use super::records::SourceMessage;
use super::source::SourceConnection;
use ringmq::Queue;
use ringmq_gateway_rocketmq::codec::properties as names;
use ringmq_schema::names::{dead_letter_topic, retry_topic};
use std::collections::{BTreeSet, HashMap};

/// A retry, an unacknowledged popped message or a dead letter of a group in the source.
#[derive(Debug)]
pub(super) struct FailedMessage {
    pub(super) original: SourceMessage,
    /// The source queue that holds the message.
    pub(super) source_queue: Queue,
    /// The topic that it was sent to, if that is known.
    pub(super) topic: Option<String>,
    /// The number of deliveries so far.
    pub(super) delivery_attempts: u32,
    pub(super) kind: FailureKind,
}

impl FailedMessage {
    /// Identifies the message in every stage. The ID alone does not: see [`SourceMessage::property`].
    pub(super) fn deduplication_key(&self) -> String {
        let topic = self.topic.as_deref().unwrap_or_default();
        format!("{topic}/{:08X}/{}", self.original.body_checksum(), self.original.id())
    }
}

/// What happens next to a failed message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FailureKind {
    /// Redelivered through the group's retry topic at this time.
    RetryDueAtMs(u64),
    /// Can be popped again at this time.
    PopVisibleAtMs(u64),
    DeadLetter,
}

/// A callback for each failed message. It returns `false` to visit the message again later.
pub(super) trait FailedMessageVisitor:
    AsyncFnMut(FailedMessage) -> anyhow::Result<bool>
{
}
impl<F: AsyncFnMut(FailedMessage) -> anyhow::Result<bool>> FailedMessageVisitor for F {}

/// Scans one source broker for failed messages, and remembers those that need no further visit.
#[derive(Debug, Default)]
pub(super) struct FailedMessageScanner {
    /// The offsets up to which queues were visited.
    visited_offsets: HashMap<Queue, u64>,
    visited_pops: BTreeSet<PoppedMessage>,
}

/// A group on a broker of the source.
#[derive(Clone, Copy)]
pub(super) struct SourceGroup<'a> {
    pub(super) name: &'a str,
    pub(super) cluster: &'a SourceCluster,
    pub(super) broker: &'a SourceBroker,
    pub(super) connection: &'a SourceConnection,
}

impl SourceGroup<'_> {
    /// The topic whose popped messages are retried in this one.
    fn original_topic_of_pop_retry<'a>(&self, pop_retry_topic: &'a str) -> Option<&'a str> {
        pop_retry_topic.strip_prefix(&retry_topic(self.name))?.strip_prefix(['_', '+'])
    }

    fn failed_message(
        &self,
        source_queue: &Queue,
        original: SourceMessage,
        attempts: u32,
        kind: FailureKind,
    ) -> FailedMessage {
        let named = match kind {
            FailureKind::PopVisibleAtMs(_) => Some(&*source_queue.topic),
            _ => original.property(names::RETRY_TOPIC),
        };
        let named = named.map(|topic| self.original_topic_of_pop_retry(topic).unwrap_or(topic));
        // Some clients leave out the namespace, which the group has too.
        let namespace =
            self.name.split_inclusive('%').next().filter(|it| it.ends_with('%')).unwrap_or("");
        let candidates =
            named.into_iter().flat_map(|topic| [format!("{namespace}{topic}"), topic.to_owned()]);
        let topic =
            candidates.into_iter().find(|topic| self.cluster.topic_configs(topic).next().is_some());
        FailedMessage {
            original,
            source_queue: source_queue.clone(),
            topic,
            delivery_attempts: attempts,
            kind,
        }
    }
}

impl FailedMessageScanner {
    /// Visits the messages that the source would deliver to a group again. One that moves from a stage to the next
    /// meanwhile is visited twice, with the same ID and attempts.
    pub(super) async fn visit_retries(
        &mut self,
        group: SourceGroup<'_>,
        pending: &mut PendingMessages,
        mut visit: impl FailedMessageVisitor,
    ) -> anyhow::Result<()> {
        let group_retry_topic = retry_topic(group.name);
        let link = group.connection;
        for (due, held) in pending
            .delayed
            .iter_mut()
            .filter(|(due, held)| !held.needs_no_copy && *due.topic == group_retry_topic)
        {
            let Some(original) = link.message_at(&held.internal_queue, held.offset).await? else {
                continue;
            };
            let attempts = original.reconsume_times;
            held.needs_no_copy = visit(group.failed_message(
                &held.internal_queue,
                original,
                attempts,
                FailureKind::RetryDueAtMs(due.due_ms),
            ))
            .await?;
        }
        self.visited_pops.retain(|popped| pending.unacked_pops.contains_key(popped));
        for (popped, (visible_ms, _)) in
            pending.unacked_pops.iter().filter(|(popped, _)| popped.group == group.name)
        {
            if self.visited_pops.contains(popped) {
                continue;
            }
            let source_queue = Queue::new(&*popped.topic, &*group.broker.name, popped.queue);
            let Some(original) = link.message_at(&source_queue, popped.offset).await? else {
                continue;
            };
            let kind = if popped.topic == group_retry_topic {
                FailureKind::RetryDueAtMs(*visible_ms)
            } else {
                FailureKind::PopVisibleAtMs(*visible_ms)
            };
            let attempts = original.reconsume_times + 1;
            if visit(group.failed_message(&source_queue, original, attempts, kind)).await? {
                self.visited_pops.insert(popped.clone());
            }
        }
        // The name of a retry topic for POP can also be that of another group's; a committed offset
        // shows whose it is.
        let popped = pending.committed_offsets.offset_sums_by_group_topic().filter(
            |(offset_group, topic, _)| {
                *offset_group == group.name && group.original_topic_of_pop_retry(topic).is_some()
            },
        );
        for (topic, kind) in popped
            .map(|(_, topic, _)| (topic, FailureKind::PopVisibleAtMs(0)))
            .chain([(&*group_retry_topic, FailureKind::RetryDueAtMs(0))])
        {
            for queue in group.broker.queues(topic) {
                let committed = pending.committed_offsets.get(group.name, &queue).unwrap_or(0);
                self.scan(group, queue, committed, kind, &mut visit).await?;
            }
        }
        Ok(())
    }

    /// Visits the dead letters of a group.
    pub(super) async fn visit_dead_letters(
        &mut self,
        group: SourceGroup<'_>,
        mut visit: impl FailedMessageVisitor,
    ) -> anyhow::Result<()> {
        for queue in group.broker.queues(&dead_letter_topic(group.name)) {
            self.scan(group, queue, 0, FailureKind::DeadLetter, &mut visit).await?;
        }
        Ok(())
    }

    async fn scan(
        &mut self,
        group: SourceGroup<'_>,
        queue: Queue,
        from: u64,
        kind: FailureKind,
        visit: &mut impl FailedMessageVisitor,
    ) -> anyhow::Result<()> {
        let from = self.visited_offsets.get(&queue).map_or(from, |read| from.max(*read));
        let mut revisit_from = None;
        let visiting = group.connection.scan(&queue, from, async |original| {
            let offset = original.offset;
            let attempts = original.reconsume_times;
            if !visit(group.failed_message(&queue, original, attempts, kind)).await? {
                revisit_from.get_or_insert(offset);
            }
            Ok(())
        });
        let end = visiting.await?;
        self.visited_offsets.insert(queue, revisit_from.unwrap_or(end));
        Ok(())
    }
}
