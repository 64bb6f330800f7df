//! Which acknowledged messages must be readable, and which must be gone.
//!
//! The trash counts only after a conflict or a restore. A restore brings back what its backup has,
//! even if a command has deleted that since.

mod reports;

use super::default_retention::DefaultRetention;
use super::definitions::ExpectedDefinitions;
use super::knowledge::BrokerKnowledge;
use super::{HistoryViolation, HistoryViolationKind, JournaledStep, violation_for};
use crate::driver::{ClusterObservation, StepStatus, TrafficReceipt};
use crate::step::{
    HistoryBatch, HistoryBroker, HistoryGroup, HistoryStep, HistoryTopic, LONG_WEEKEND_MS,
    MessageNumber, MetadataObject, ObjectField, SHORT_RETENTION_S, TRAFFIC_NUMBER_BASE,
    TRAFFIC_TOPIC,
};
use crate::topology::HistoryBrokers;
use ringmq_test_support::safety::{ExcuseCounts, SafetyException};
use std::collections::{BTreeMap, BTreeSet};

/// An upper bound of the bytes that a record adds to its body.
const RECORD_OVERHEAD_BYTES: u64 = 300;
const MAX_SEGMENT_BYTES: u64 = 1 << 20;

/// Where a message must be, ordered from the strongest claim that it exists to the claim that it
/// does not. A claim weaker than `Kept` names the exception that has weakened it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum ExpectedPresence {
    Kept,
    KeptOrTrashed(SafetyException),
    Unknown(SafetyException),
    Removed,
}

/// A command has deleted the message, or may have.
const MAYBE_DELETED: ExpectedPresence = ExpectedPresence::Unknown(SafetyException::Deletion);

pub(super) struct SentMessage {
    pub(super) topic: HistoryTopic,
    /// The brokers that may have the message.
    pub(super) hosts: HistoryBrokers,
    /// The message may not be in its queue yet.
    pub(super) may_be_delayed_or_half: bool,
    /// The message is delayed until long after the history.
    is_never_due: bool,
    /// A broker that may have the message was restored since.
    has_restored_host: bool,
    /// The message may be in its topic twice.
    pub(super) has_duplicates: bool,
    may_be_dead_letter: bool,
    /// Some group has received the message.
    is_received: bool,
    key: u32,
    bytes: u64,
    expected: ExpectedPresence,
    /// The brokers whose backups have the message.
    backups: HistoryBrokers,
    /// The brokers whose backups have the message if they had it. It may have been on another one.
    backups_if_host: HistoryBrokers,
    /// The receiver, if its backup is younger than the message. That backup has the message, or says
    /// where it has moved, so a restore of the topic from it brings the message back or fails.
    saved_by_receiver: Option<HistoryBroker>,
    /// More than a segment follows the message in its queue.
    is_in_sealed_segment: bool,
    /// The broker that has acknowledged the message, while it has the disk of that time.
    pub(super) intact_receiver: Option<HistoryBroker>,
    /// Why the message may be in a log that does not continue as its queue's.
    pub(super) stray_under: Option<SafetyException>,
}

#[derive(Default)]
pub(super) struct MessageModel {
    pub(super) sent: BTreeMap<MessageNumber, SentMessage>,
    /// An upper bound of each topic's size.
    max_bytes_by_topic: BTreeMap<HistoryTopic, u64>,
    /// The topics in which a group has chosen to pass over messages.
    topics_with_skips: BTreeSet<HistoryTopic>,
    /// All messages are older than the default retention, so each expires as soon as it is read.
    is_past_default_retention: bool,
    default_retention: DefaultRetention,
}

impl ExpectedPresence {
    /// The exception under which the message may be missing.
    fn excuse(self) -> Option<SafetyException> {
        match self {
            ExpectedPresence::Kept => None,
            ExpectedPresence::KeptOrTrashed(it) | ExpectedPresence::Unknown(it) => Some(it),
            ExpectedPresence::Removed => Some(SafetyException::Deletion),
        }
    }
}

impl SentMessage {
    /// A message that `receiver` has acknowledged during a step.
    fn new(
        topic: HistoryTopic,
        receiver: Option<HistoryBroker>,
        event: &JournaledStep<'_>,
        knowledge: &BrokerKnowledge,
    ) -> SentMessage {
        let host = receiver.filter(|_| !knowledge.moving_topics.contains(&topic));
        let risk = knowledge.risk_of_new_writes(topic);
        let mut message = SentMessage {
            topic,
            hosts: host
                .map_or_else(|| knowledge.topology.existing(), |it| HistoryBrokers::from([it])),
            may_be_delayed_or_half: false,
            is_never_due: false,
            has_restored_host: false,
            has_duplicates: topic == HistoryTopic::Compacted,
            may_be_dead_letter: false,
            is_received: false,
            key: 0,
            bytes: 0,
            expected: risk.map_or(ExpectedPresence::Kept, ExpectedPresence::KeptOrTrashed),
            backups: HistoryBrokers::new(),
            backups_if_host: HistoryBrokers::new(),
            saved_by_receiver: None,
            is_in_sealed_segment: false,
            intact_receiver: receiver,
            stray_under: None,
        };
        if event.outcome.failed_over.is_some_and(|it| message.hosts.contains(&it)) {
            message.allow_loss(SafetyException::AsyncFailover);
            message.stray_under = Some(SafetyException::AsyncFailover);
        }
        message
    }

    fn weaken_expectation(&mut self, expected: ExpectedPresence) {
        self.expected = self.expected.max(expected);
    }

    fn allow_loss(&mut self, exception: SafetyException) {
        let exception = self.expected.excuse().map_or(exception, |it| it.max(exception));
        self.weaken_expectation(ExpectedPresence::Unknown(exception));
    }

    /// Lets the message expire. Not even a restore has to bring it back.
    fn allow_expiry(&mut self, exception: SafetyException) {
        self.allow_loss(exception);
        self.backups.clear();
        self.saved_by_receiver = None;
    }

    fn back_up(&mut self, broker: HistoryBroker) {
        self.backups.remove(&broker);
        self.backups_if_host.remove(&broker);
        // A restore may prefer this backup, in which the message can be deleted.
        if self.expected != ExpectedPresence::Kept || self.saved_by_receiver == Some(broker) {
            self.saved_by_receiver = None;
        }
        if self.expected == ExpectedPresence::Kept && self.intact_receiver == Some(broker) {
            self.saved_by_receiver = Some(broker);
        }
        if self.expected == ExpectedPresence::Kept && self.hosts.contains(&broker) {
            let backups =
                if self.hosts.len() == 1 { &mut self.backups } else { &mut self.backups_if_host };
            backups.insert(broker);
        }
    }

    fn restore(&mut self, broker: HistoryBroker, has_missed_move: bool) {
        let excuse =
            self.expected.excuse().max(has_missed_move.then_some(SafetyException::RestoredMove));
        let is_as_before = self.backups_if_host.remove(&broker) && excuse.is_none();
        self.has_restored_host |= self.hosts.contains(&broker);
        if self.backups.remove(&broker) {
            self.expected = excuse.map_or(ExpectedPresence::Kept, ExpectedPresence::KeptOrTrashed);
            self.hosts = HistoryBrokers::from([broker]);
        } else if !is_as_before {
            if self.hosts.contains(&broker) {
                self.expected =
                    ExpectedPresence::Unknown(excuse.unwrap_or(SafetyException::Restore));
            }
            return;
        }
        self.may_be_delayed_or_half |=
            matches!(self.topic, HistoryTopic::Transaction | HistoryTopic::Delay);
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
                message.expected = message.expected.min(MAYBE_DELETED);
            }
        }
        let removed_if = |is_removed: bool| {
            if is_removed { ExpectedPresence::Removed } else { MAYBE_DELETED }
        };
        match *event.step {
            HistoryStep::Send(ref batch)
            | HistoryStep::RunOnEmptyDirectory { ref batch, .. }
            | HistoryStep::LoseFirstSite { ref batch, .. } => {
                self.record_send(batch, event, knowledge)
            }
            HistoryStep::Delete { object: MetadataObject::Topic(topic), no_trash } => {
                for message in self.in_topic(topic) {
                    message.weaken_expectation(removed_if(
                        event.has_surely_applied && !knowledge.has_skew(),
                    ));
                    message.backups.retain(|_| !no_trash);
                }
            }
            HistoryStep::RestoreTopic { topic, ref from } => {
                let is_done = event.outcome.status == StepStatus::Done;
                for message in self.in_topic(topic) {
                    let is_saved = from.iter().any(|it| {
                        message.backups.contains(it) || message.saved_by_receiver == Some(*it)
                    });
                    message.expected = message.expected.min(if is_done && is_saved {
                        ExpectedPresence::Kept
                    } else {
                        MAYBE_DELETED
                    });
                }
            }
            HistoryStep::Purge(topic) => {
                // A short delay may still be pending.
                let is_complete = event.has_surely_applied
                    && knowledge.all_online()
                    && topic != HistoryTopic::Delay;
                // A transaction whose commit has failed may be in its queue.
                for message in self.in_topic(topic).filter(|it| !it.is_never_due) {
                    message.weaken_expectation(removed_if(
                        is_complete && !message.may_be_delayed_or_half,
                    ));
                }
                self.allow_trash_loss(SafetyException::Deletion, |it| it.topic == topic);
            }
            HistoryStep::EmptyTrash(topic) => {
                self.allow_trash_loss(SafetyException::Deletion, |it| it.topic == topic)
            }
            HistoryStep::Decommission(broker) => {
                self.allow_trash_loss(SafetyException::TrashFreed, |it| it.hosts.contains(&broker))
            }
            HistoryStep::Discard(topic) => {
                // A restore reopens what has been delivered and has moved since.
                let has_moved = knowledge.maybe_moved_topics.contains(&topic);
                for message in self.reported_by(event) {
                    let may_be_delivered = has_moved && message.has_restored_host;
                    message.weaken_expectation(removed_if(
                        event.has_surely_applied && !may_be_delivered,
                    ));
                }
            }
            HistoryStep::Salvage { .. } => {
                self.reported_by(event).for_each(|it| it.allow_loss(SafetyException::DiskLoss))
            }
            HistoryStep::Commit => self
                .reported_by(event)
                .for_each(|it| it.may_be_delayed_or_half &= !event.has_surely_applied),
            HistoryStep::Consume { group, topic, reject, .. } => {
                self.topics_with_skips.extend((group == HistoryGroup::Latest).then_some(topic));
                for message in self.reported_by(event) {
                    message.is_received = true;
                    message.may_be_dead_letter |= reject;
                }
            }
            HistoryStep::Reset { topic, to_last: true, .. } => {
                self.topics_with_skips.insert(topic);
            }
            HistoryStep::Wait { ms: LONG_WEEKEND_MS } => self.is_past_default_retention = true,
            HistoryStep::Resend(_) => {
                self.record_resend(event.message_numbers().collect(), knowledge)
            }
            HistoryStep::ResendDeadLetters | HistoryStep::RetryDeadLetters => {
                let dead_letters = self.sent.iter().filter(|(_, it)| it.may_be_dead_letter);
                self.record_resend(dead_letters.map(|(number, _)| *number).collect(), knowledge);
            }
            HistoryStep::Backup(broker) => self.sent.values_mut().for_each(|it| it.back_up(broker)),
            HistoryStep::Restore(broker) => {
                // With one lost disk and all others online, a queue's host or a trash has what they took.
                let has_all_others =
                    knowledge.lost_disks == 1 && knowledge.topology.stopped.len() == 1;
                for (number, message) in &mut self.sent {
                    let is_elsewhere = message.intact_receiver.is_some_and(|it| it != broker);
                    if has_all_others && is_elsewhere && *number >= TRAFFIC_NUMBER_BASE {
                        continue;
                    }
                    message.restore(broker, knowledge.has_missed_move(broker, message.topic));
                }
                for topic in HistoryTopic::ALL {
                    self.allow_trash_if_conflicting(topic, knowledge);
                }
            }
            HistoryStep::Rebalance { topic, .. } => self.move_queues(&[topic], knowledge),
            HistoryStep::Retire { .. } => self.move_queues(&HistoryTopic::ALL, knowledge),
            _ => {}
        }
        self.record_traffic(event, knowledge);
        if let HistoryStep::Restore(broker)
        | HistoryStep::Salvage { broker, .. }
        | HistoryStep::Decommission(broker) = *event.step
        {
            self.sent
                .values_mut()
                .for_each(|it| _ = it.intact_receiver.take_if(|it| *it == broker));
        }
        if matches!(event.step, HistoryStep::LoseFirstSite { .. }) {
            for (number, message) in &mut self.sent {
                message.intact_receiver = None;
                if event.outcome.after_printed_time.contains(number) {
                    message.allow_loss(SafetyException::LearnerLag);
                }
            }
        }
        self.default_retention.apply(event);
        let short = self.default_retention.short_on(knowledge);
        for message in self.sent.values_mut().filter(|it| !it.hosts.is_disjoint(&short)) {
            message.allow_expiry(SafetyException::StaleRetention);
        }
        // A restore can bring a deleted message into the trash, and a full disk frees it there.
        self.allow_trash_loss(SafetyException::Deletion, |it| {
            it.expected == ExpectedPresence::KeptOrTrashed(SafetyException::Deletion)
                && !it.hosts.is_disjoint(&event.outcome.full_disks)
        });
        if self.is_past_default_retention {
            self.apply_default_retention(definitions);
        }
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
            let following = u64::from(batch.numbers.end - number - 1) * u64::from(batch.body_bytes);
            let message = SentMessage {
                may_be_delayed_or_half: batch.pending,
                is_never_due: batch.pending && topic == HistoryTopic::Delay,
                key,
                bytes,
                is_in_sealed_segment: event.has_surely_applied
                    && batch.keys == 1
                    && following > MAX_SEGMENT_BYTES,
                ..SentMessage::new(topic, *host, event, knowledge)
            };
            self.sent.insert(number, message);
        }
    }

    /// A step's backup need not have these messages, and its moves may have taken them along.
    fn record_traffic(&mut self, event: &JournaledStep<'_>, knowledge: &BrokerKnowledge) {
        let moves =
            matches!(event.step, HistoryStep::Rebalance { .. } | HistoryStep::Retire { .. });
        for &TrafficReceipt { number, host, .. } in &event.outcome.traffic.acknowledged {
            let mut message = SentMessage::new(TRAFFIC_TOPIC, Some(host), event, knowledge);
            message.hosts.extend(knowledge.topology.online.iter().filter(|_| moves));
            self.sent.insert(number, message);
        }
    }

    fn append(&mut self, topic: HistoryTopic, key: u32, bytes: u64) {
        *self.max_bytes_by_topic.entry(topic).or_default() += bytes;
        if topic == HistoryTopic::Compacted {
            let replaced = self.in_topic(topic).filter(|it| it.key == key);
            replaced.for_each(|it| it.allow_expiry(SafetyException::Retention));
        }
    }

    fn record_resend(&mut self, numbers: Vec<MessageNumber>, knowledge: &BrokerKnowledge) {
        for number in numbers {
            let Some(message) = self.sent.get_mut(&number) else { continue };
            message.has_duplicates = true;
            message.expected = message.expected.min(MAYBE_DELETED);
            message.hosts.extend(&knowledge.topology.online);
            let SentMessage { topic, key, bytes, .. } = *message;
            self.append(topic, key, bytes);
        }
    }

    fn move_queues(&mut self, topics: &[HistoryTopic], knowledge: &BrokerKnowledge) {
        for topic in topics {
            self.in_topic(*topic)
                .for_each(|message| message.hosts.extend(&knowledge.topology.online));
            self.allow_trash_if_conflicting(*topic, knowledge);
        }
    }

    fn allow_trash_if_conflicting(&mut self, topic: HistoryTopic, knowledge: &BrokerKnowledge) {
        if let Some(exception) = knowledge.risk_of_move(topic) {
            let expected = ExpectedPresence::KeptOrTrashed(exception);
            self.in_topic(topic).for_each(|message| message.weaken_expectation(expected));
        }
    }

    fn allow_trash_loss(
        &mut self,
        exception: SafetyException,
        is_affected: impl Fn(&SentMessage) -> bool,
    ) {
        for message in self.sent.values_mut() {
            if matches!(message.expected, ExpectedPresence::KeptOrTrashed(_))
                && is_affected(message)
            {
                message.allow_loss(exception);
            }
        }
    }

    /// The default retention ends, and spares what is unread. The trash has no readers, and every
    /// delayed message falls due.
    fn apply_default_retention(&mut self, definitions: &ExpectedDefinitions) {
        self.allow_trash_loss(SafetyException::Retention, |_| true);
        for message in self.sent.values_mut() {
            message.is_never_due = false;
            let topic = message.topic;
            let fields = definitions.fields_with_known_value(MetadataObject::Topic(topic));
            let may_be_default = fields.iter().all(|it| it.0 != ObjectField::Retention);
            if may_be_default && (message.is_received || self.topics_with_skips.contains(&topic)) {
                message.allow_expiry(SafetyException::Retention);
            }
        }
    }

    fn apply_retention(&mut self, knowledge: &BrokerKnowledge, definitions: &ExpectedDefinitions) {
        for (topic, bytes) in self.max_bytes_by_topic.clone() {
            let expires_by =
                |limit: fn(&ExpectedDefinitions, HistoryTopic, ObjectField) -> Option<u64>| {
                    limit(definitions, topic, ObjectField::Retention)
                        .is_some_and(|it| it <= SHORT_RETENTION_S)
                        || limit(definitions, topic, ObjectField::RetentionBytes)
                            .is_some_and(|it| it <= bytes)
                };
            let is_requested = expires_by(ExpectedDefinitions::lowest_current_limit);
            if !is_requested && !expires_by(ExpectedDefinitions::lowest_former_limit) {
                continue;
            }
            let stale = &definitions.stale_brokers(topic, knowledge)
                & &knowledge.brokers_not_waiting_for_peers();
            for message in self.in_topic(topic) {
                // The trash keeps the messages of a conflict for the topic's retention.
                let outlasts_retention = (topic == HistoryTopic::Compacted || message.is_never_due)
                    && message.expected == ExpectedPresence::Kept;
                if outlasts_retention {
                    continue;
                }
                if is_requested {
                    message.allow_expiry(SafetyException::Retention);
                } else if !message.hosts.is_disjoint(&stale) {
                    message.allow_expiry(SafetyException::StaleRetention);
                }
            }
        }
    }

    pub(super) fn check(
        &self,
        observation: &ClusterObservation,
        definitions: &ExpectedDefinitions,
        excused: &mut ExcuseCounts,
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
                ExpectedPresence::KeptOrTrashed(_)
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
                expected => {
                    excused.extend(expected.excuse().filter(|_| !is_there));
                    continue;
                }
            };
            broken.entry(reason).or_default().push(*number);
        }
        broken
            .into_iter()
            .filter_map(|((rule, what), it)| violation_for(rule, what, it.into_iter()))
            .collect()
    }
}
