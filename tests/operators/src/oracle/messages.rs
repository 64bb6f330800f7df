//! Which acknowledged messages must be readable, and which must be gone.
//!
//! The trash counts only after a conflict or a restore. A restore brings back what its backup has,
//! even if a command has deleted that since.

use super::definitions::ExpectedDefinitions;
use super::knowledge::BrokerKnowledge;
use super::{HistoryViolation, HistoryViolationKind, JournaledStep, violation_for};
use crate::driver::{ClusterObservation, StepStatus};
use crate::step::{
    HistoryBatch, HistoryBroker, HistoryStep, HistoryTopic, MessageNumber, MetadataObject,
    ObjectField, SHORT_RETENTION_S,
};
use crate::topology::HistoryBrokers;
use std::collections::{BTreeMap, BTreeSet};

/// An upper bound of the bytes that a record adds to its body.
const RECORD_OVERHEAD_BYTES: u64 = 300;
const MAX_SEGMENT_BYTES: u64 = 1 << 20;

/// Where a message must be, ordered from the strongest claim that it exists to the claim that it
/// does not.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ExpectedPresence {
    Kept,
    KeptOrTrashed,
    Unknown,
    Removed,
}

pub(super) struct SentMessage {
    pub(super) topic: HistoryTopic,
    /// The brokers that may have the message.
    pub(super) hosts: HistoryBrokers,
    /// The message may not be in its queue yet.
    pub(super) may_be_delayed_or_half: bool,
    /// The message may be in its topic twice.
    pub(super) has_duplicates: bool,
    may_be_dead_letter: bool,
    key: u32,
    bytes: u64,
    expected: ExpectedPresence,
    /// The brokers whose backups have the message.
    backups: HistoryBrokers,
    /// More than a segment follows the message in its queue.
    is_in_sealed_segment: bool,
}

#[derive(Default)]
pub(super) struct MessageModel {
    pub(super) sent: BTreeMap<MessageNumber, SentMessage>,
    /// An upper bound of each topic's size.
    max_bytes_by_topic: BTreeMap<HistoryTopic, u64>,
    /// The topics whose moves may still be in progress.
    moving: BTreeSet<HistoryTopic>,
}

impl SentMessage {
    fn weaken_expectation(&mut self, expected: ExpectedPresence) {
        self.expected = self.expected.max(expected);
    }

    /// Lets the message expire. Not even a restore has to bring it back.
    fn allow_expiry(&mut self) {
        self.weaken_expectation(ExpectedPresence::Unknown);
        self.backups.clear();
    }

    fn restore(&mut self, broker: HistoryBroker) {
        if self.backups.remove(&broker) {
            let is_untouched = self.expected == ExpectedPresence::Kept && self.hosts.len() == 1;
            self.expected =
                if is_untouched { ExpectedPresence::Kept } else { ExpectedPresence::KeptOrTrashed };
            self.hosts = HistoryBrokers::from([broker]);
            self.may_be_delayed_or_half |=
                matches!(self.topic, HistoryTopic::Transaction | HistoryTopic::Delay);
        } else if self.hosts.contains(&broker) {
            self.expected = ExpectedPresence::Unknown;
        }
    }
}

impl MessageModel {
    pub(super) fn apply(
        &mut self,
        event: &JournaledStep<'_>,
        knowledge: &BrokerKnowledge,
        definitions: &ExpectedDefinitions,
    ) {
        // A topic that outlives its deletion still delivers what was pending.
        for message in self
            .sent
            .values_mut()
            .filter(|it| it.may_be_delayed_or_half || it.topic == HistoryTopic::Delay)
        {
            if knowledge.has_unpropagated_deletion(MetadataObject::Topic(message.topic)) {
                message.expected = message.expected.min(ExpectedPresence::Unknown);
            }
        }
        let removed_if = |is_removed: bool| {
            if is_removed { ExpectedPresence::Removed } else { ExpectedPresence::Unknown }
        };
        match *event.step {
            HistoryStep::Send(ref batch) => self.record_send(batch, event, knowledge),
            HistoryStep::Delete { object: MetadataObject::Topic(topic), no_trash } => {
                for message in self.in_topic(topic) {
                    message.weaken_expectation(removed_if(
                        event.has_surely_applied && !knowledge.has_skew(),
                    ));
                    message.backups.retain(|_| !no_trash);
                }
            }
            HistoryStep::Purge(topic) => {
                // A short delay may still be pending.
                let is_complete = event.has_surely_applied
                    && knowledge.all_online()
                    && topic != HistoryTopic::Delay;
                for message in self.in_topic(topic) {
                    // A transaction whose commit has failed may be in its queue.
                    if !message.may_be_delayed_or_half
                        || topic == HistoryTopic::Transaction
                        || knowledge.has_restored
                    {
                        message.weaken_expectation(removed_if(
                            is_complete && !message.may_be_delayed_or_half,
                        ));
                    }
                }
                self.allow_trash_loss(|message| message.topic == topic);
            }
            HistoryStep::EmptyTrash(topic) => {
                self.allow_trash_loss(|message| message.topic == topic)
            }
            HistoryStep::Decommission(broker) => {
                self.allow_trash_loss(|message| message.hosts.contains(&broker))
            }
            HistoryStep::Discard(_) => {
                // A restore reopens what has been delivered and has moved since.
                let expected = removed_if(
                    event.has_surely_applied
                        && (!knowledge.has_restored || knowledge.maybe_moved_topics.is_empty()),
                );
                self.reported_by(event).for_each(|it| it.weaken_expectation(expected))
            }
            HistoryStep::Salvage { .. } => self
                .reported_by(event)
                .for_each(|it| it.weaken_expectation(ExpectedPresence::Unknown)),
            HistoryStep::Commit => self
                .reported_by(event)
                .for_each(|it| it.may_be_delayed_or_half &= !event.has_surely_applied),
            HistoryStep::Consume { reject: true, .. } => {
                self.reported_by(event).for_each(|it| it.may_be_dead_letter = true)
            }
            HistoryStep::Resend(_) => {
                self.record_resend(event.message_numbers().collect(), knowledge)
            }
            HistoryStep::ResendDeadLetters | HistoryStep::RetryDeadLetters => {
                let dead_letters = self.sent.iter().filter(|(_, it)| it.may_be_dead_letter);
                self.record_resend(dead_letters.map(|(number, _)| *number).collect(), knowledge);
            }
            HistoryStep::Backup(broker) => {
                for message in self.sent.values_mut() {
                    message.backups.remove(&broker);
                    if message.expected == ExpectedPresence::Kept
                        && message.hosts.iter().eq([&broker])
                    {
                        message.backups.insert(broker);
                    }
                }
            }
            HistoryStep::Restore(broker) => {
                self.sent.values_mut().for_each(|message| message.restore(broker));
                for topic in HistoryTopic::ALL {
                    self.allow_trash_if_conflicting(topic, knowledge);
                }
            }
            HistoryStep::Rebalance { topic, wait } => {
                self.move_queues(&[topic], wait, event, knowledge)
            }
            HistoryStep::Retire { wait, .. } => {
                self.move_queues(&HistoryTopic::ALL, wait, event, knowledge)
            }
            _ => {}
        }
        self.allow_trash_loss(|_| knowledge.topology.setup.full_disks);
        self.apply_retention(knowledge, definitions);
    }

    fn in_topic(&mut self, topic: HistoryTopic) -> impl Iterator<Item = &mut SentMessage> {
        self.sent.values_mut().filter(move |message| message.topic == topic)
    }

    fn reported_by(&mut self, event: &JournaledStep<'_>) -> impl Iterator<Item = &mut SentMessage> {
        let numbers: BTreeSet<MessageNumber> = event.message_numbers().collect();
        self.sent.iter_mut().filter_map(move |(number, it)| numbers.contains(number).then_some(it))
    }

    fn record_send(
        &mut self,
        batch: &HistoryBatch,
        event: &JournaledStep<'_>,
        knowledge: &BrokerKnowledge,
    ) {
        let topic = batch.topic;
        let bytes = u64::from(batch.body_bytes) + RECORD_OVERHEAD_BYTES;
        let receipts: BTreeMap<_, _> = event.outcome.reported_messages.iter().copied().collect();
        for number in batch.numbers.clone() {
            let key = number % batch.keys;
            self.append(topic, key, bytes);
            let Some(host) = receipts.get(&number) else { continue };
            let host = host.filter(|_| !self.moving.contains(&topic));
            let following = u64::from(batch.numbers.end - number - 1) * u64::from(batch.body_bytes);
            let message = SentMessage {
                topic,
                hosts: host
                    .map_or_else(|| knowledge.topology.existing(), |it| HistoryBrokers::from([it])),
                may_be_delayed_or_half: batch.pending,
                has_duplicates: topic == HistoryTopic::Compacted,
                may_be_dead_letter: false,
                key,
                bytes,
                expected: if knowledge.may_drop_new_writes(topic) {
                    ExpectedPresence::KeptOrTrashed
                } else {
                    ExpectedPresence::Kept
                },
                backups: HistoryBrokers::new(),
                is_in_sealed_segment: event.has_surely_applied
                    && batch.keys == 1
                    && following > MAX_SEGMENT_BYTES,
            };
            self.sent.insert(number, message);
        }
    }

    fn append(&mut self, topic: HistoryTopic, key: u32, bytes: u64) {
        *self.max_bytes_by_topic.entry(topic).or_default() += bytes;
        if topic == HistoryTopic::Compacted {
            self.in_topic(topic).filter(|it| it.key == key).for_each(SentMessage::allow_expiry);
        }
    }

    fn record_resend(&mut self, numbers: Vec<MessageNumber>, knowledge: &BrokerKnowledge) {
        for number in numbers {
            let Some(message) = self.sent.get_mut(&number) else { continue };
            message.has_duplicates = true;
            message.expected = message.expected.min(ExpectedPresence::Unknown);
            message.hosts.extend(&knowledge.topology.online);
            let SentMessage { topic, key, bytes, .. } = *message;
            self.append(topic, key, bytes);
        }
    }

    fn move_queues(
        &mut self,
        topics: &[HistoryTopic],
        wait: bool,
        event: &JournaledStep<'_>,
        knowledge: &BrokerKnowledge,
    ) {
        for topic in topics {
            self.in_topic(*topic)
                .for_each(|message| message.hosts.extend(&knowledge.topology.online));
            self.allow_trash_if_conflicting(*topic, knowledge);
        }
        if !wait || event.outcome.status != StepStatus::Done {
            self.moving.extend(topics);
        }
    }

    fn allow_trash_if_conflicting(&mut self, topic: HistoryTopic, knowledge: &BrokerKnowledge) {
        if knowledge.may_drop_new_writes(topic) {
            self.in_topic(topic)
                .for_each(|message| message.weaken_expectation(ExpectedPresence::KeptOrTrashed));
        }
    }

    fn allow_trash_loss(&mut self, is_affected: impl Fn(&SentMessage) -> bool) {
        for message in self.sent.values_mut() {
            if message.expected == ExpectedPresence::KeptOrTrashed && is_affected(message) {
                message.expected = ExpectedPresence::Unknown;
            }
        }
    }

    fn apply_retention(&mut self, knowledge: &BrokerKnowledge, definitions: &ExpectedDefinitions) {
        for (topic, bytes) in self.max_bytes_by_topic.clone() {
            let limit = |field| {
                definitions.lowest_possible_limit(topic, field, knowledge).unwrap_or(u64::MAX)
            };
            if limit(ObjectField::Retention) > SHORT_RETENTION_S
                && limit(ObjectField::RetentionBytes) > bytes
            {
                continue;
            }
            for message in self.in_topic(topic) {
                let is_not_due = topic == HistoryTopic::Delay
                    && message.may_be_delayed_or_half
                    && !knowledge.has_restored;
                let outlasts_retention = topic == HistoryTopic::Compacted || is_not_due;
                // The trash keeps the messages of a conflict for the topic's retention.
                if !outlasts_retention || message.expected != ExpectedPresence::Kept {
                    message.allow_expiry();
                }
            }
        }
    }

    pub(super) fn check(
        &self,
        observation: &ClusterObservation,
        definitions: &ExpectedDefinitions,
    ) -> Vec<HistoryViolation> {
        let mut broken: BTreeMap<(HistoryViolationKind, &str), Vec<MessageNumber>> =
            BTreeMap::new();
        for (number, message) in &self.sent {
            let is_there = observation.readable.contains(number)
                || message.may_be_delayed_or_half && observation.delayed_or_half.contains(number);
            let reason = match message.expected {
                ExpectedPresence::Kept if !is_there && observation.trash.contains(number) => {
                    (HistoryViolationKind::Lost, "only in the trash")
                }
                ExpectedPresence::Kept if !is_there => (HistoryViolationKind::Lost, "not readable"),
                ExpectedPresence::KeptOrTrashed
                    if !is_there && !observation.trash.contains(number) =>
                {
                    (HistoryViolationKind::Lost, "neither readable nor in the trash")
                }
                ExpectedPresence::Removed if is_there => {
                    (HistoryViolationKind::Undeleted, "deleted messages")
                }
                _ if is_there
                    && message.is_in_sealed_segment
                    && definitions.must_expire(message.topic) =>
                {
                    (HistoryViolationKind::Undeleted, "expired messages")
                }
                _ => continue,
            };
            broken.entry(reason).or_default().push(*number);
        }
        broken
            .into_iter()
            .filter_map(|((rule, what), it)| violation_for(rule, what, it.into_iter()))
            .collect()
    }
}
