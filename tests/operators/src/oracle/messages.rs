//! Which acknowledged messages must be readable, and which must be gone.
//!
//! The trash counts only after a conflict or a restore. A restore brings back what its backup has,
//! even if a command has deleted that since.

use super::definitions::Definitions;
use super::knowledge::Knowledge;
use super::{Event, Rule, Violation, violation};
use crate::driver::{Observation, Status};
use crate::step::{Batch, Broker, Field, MessageNumber, Object, SHORT_RETENTION_S, Step, Topic};
use crate::topology::Brokers;
use std::collections::{BTreeMap, BTreeSet};

/// More than a record adds to its body.
const RECORD_OVERHEAD_BYTES: u64 = 300;
const SEGMENT_BYTES_MAX: u64 = 1 << 20;

/// From the strongest claim that a message exists to the claim that it does not.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Fate {
    Kept,
    KeptOrTrashed,
    Unknown,
    Removed,
}

pub(super) struct SentMessage {
    pub(super) topic: Topic,
    /// The brokers that may have it.
    pub(super) hosts: Brokers,
    /// It may not be in its queue yet.
    pub(super) is_pending: bool,
    /// It may be in its topic twice.
    pub(super) has_copies: bool,
    may_be_dead_letter: bool,
    key: u32,
    bytes: u64,
    fate: Fate,
    /// The brokers whose backups have it.
    backups: Brokers,
    /// More than a segment follows it in its queue.
    is_sealed: bool,
}

#[derive(Default)]
pub(super) struct Messages {
    pub(super) sent: BTreeMap<MessageNumber, SentMessage>,
    /// An upper bound of each topic's size.
    bytes: BTreeMap<Topic, u64>,
    /// The topics whose moves may go on.
    moving: BTreeSet<Topic>,
}

impl SentMessage {
    fn weaken(&mut self, fate: Fate) {
        self.fate = self.fate.max(fate);
    }

    /// Not even a restore has to bring it back.
    fn may_expire(&mut self) {
        self.weaken(Fate::Unknown);
        self.backups.clear();
    }

    fn restore(&mut self, broker: Broker) {
        if self.backups.remove(&broker) {
            let is_untouched = self.fate == Fate::Kept && self.hosts.len() == 1;
            self.fate = if is_untouched { Fate::Kept } else { Fate::KeptOrTrashed };
            self.hosts = Brokers::from([broker]);
            self.is_pending |= matches!(self.topic, Topic::Transaction | Topic::Delay);
        } else if self.hosts.contains(&broker) {
            self.fate = Fate::Unknown;
        }
    }
}

impl Messages {
    pub(super) fn apply(
        &mut self,
        event: &Event<'_>,
        knowledge: &Knowledge,
        definitions: &Definitions,
    ) {
        // A topic that outlives its deletion still delivers what was pending.
        for message in self.sent.values_mut().filter(|it| it.is_pending || it.topic == Topic::Delay)
        {
            if knowledge.is_stale(Object::Topic(message.topic)) {
                message.fate = message.fate.min(Fate::Unknown);
            }
        }
        let removed_if = |is_removed: bool| if is_removed { Fate::Removed } else { Fate::Unknown };
        match *event.step {
            Step::Send(ref batch) => self.send(batch, event, knowledge),
            Step::Delete { object: Object::Topic(topic), no_trash } => {
                for message in self.of(topic) {
                    message.weaken(removed_if(event.is_certain && !knowledge.has_skew()));
                    message.backups.retain(|_| !no_trash);
                }
            }
            Step::Purge(topic) => {
                // A short delay may still be pending.
                let is_whole = event.is_certain && knowledge.all_online() && topic != Topic::Delay;
                for message in self.of(topic) {
                    // A transaction whose commit has failed may be in its queue.
                    if !message.is_pending || topic == Topic::Transaction || knowledge.has_restored
                    {
                        message.weaken(removed_if(is_whole && !message.is_pending));
                    }
                }
                self.lose_trash(|message| message.topic == topic);
            }
            Step::EmptyTrash(topic) => self.lose_trash(|message| message.topic == topic),
            Step::Decommission(broker) => {
                self.lose_trash(|message| message.hosts.contains(&broker))
            }
            Step::Discard(_) => {
                // A restore reopens what has been delivered and has moved since.
                let fate = removed_if(
                    event.is_certain && (!knowledge.has_restored || knowledge.moved.is_empty()),
                );
                self.reported(event).for_each(|it| it.weaken(fate))
            }
            Step::Salvage { .. } => self.reported(event).for_each(|it| it.weaken(Fate::Unknown)),
            Step::Commit => self.reported(event).for_each(|it| it.is_pending &= !event.is_certain),
            Step::Consume { reject: true, .. } => {
                self.reported(event).for_each(|it| it.may_be_dead_letter = true)
            }
            Step::Resend(_) => self.copy(event.numbers().collect(), knowledge),
            Step::ResendDeadLetters | Step::RetryDeadLetters => {
                let letters = self.sent.iter().filter(|(_, it)| it.may_be_dead_letter);
                self.copy(letters.map(|(number, _)| *number).collect(), knowledge);
            }
            Step::Backup(broker) => {
                for message in self.sent.values_mut() {
                    message.backups.remove(&broker);
                    if message.fate == Fate::Kept && message.hosts.iter().eq([&broker]) {
                        message.backups.insert(broker);
                    }
                }
            }
            Step::Restore(broker) => {
                self.sent.values_mut().for_each(|message| message.restore(broker));
                for topic in Topic::ALL {
                    self.mark_conflict(topic, knowledge);
                }
            }
            Step::Rebalance { topic, wait } => self.move_queues(&[topic], wait, event, knowledge),
            Step::Retire { wait, .. } => self.move_queues(&Topic::ALL, wait, event, knowledge),
            _ => {}
        }
        self.lose_trash(|_| knowledge.topology.setup.full_disks);
        self.expire(knowledge, definitions);
    }

    fn of(&mut self, topic: Topic) -> impl Iterator<Item = &mut SentMessage> {
        self.sent.values_mut().filter(move |message| message.topic == topic)
    }

    fn reported(&mut self, event: &Event<'_>) -> impl Iterator<Item = &mut SentMessage> {
        let numbers: BTreeSet<MessageNumber> = event.numbers().collect();
        self.sent.iter_mut().filter_map(move |(number, it)| numbers.contains(number).then_some(it))
    }

    fn send(&mut self, batch: &Batch, event: &Event<'_>, knowledge: &Knowledge) {
        let topic = batch.topic;
        let bytes = u64::from(batch.body_bytes) + RECORD_OVERHEAD_BYTES;
        let receipts: BTreeMap<_, _> = event.outcome.messages.iter().copied().collect();
        for number in batch.numbers.clone() {
            let key = number % batch.keys;
            self.append(topic, key, bytes);
            let Some(host) = receipts.get(&number) else { continue };
            let host = host.filter(|_| !self.moving.contains(&topic));
            let following = u64::from(batch.numbers.end - number - 1) * u64::from(batch.body_bytes);
            let message = SentMessage {
                topic,
                hosts: host.map_or_else(|| knowledge.topology.existing(), |it| Brokers::from([it])),
                is_pending: batch.pending,
                has_copies: topic == Topic::Compacted,
                may_be_dead_letter: false,
                key,
                bytes,
                fate: if knowledge.is_in_conflict(topic) {
                    Fate::KeptOrTrashed
                } else {
                    Fate::Kept
                },
                backups: Brokers::new(),
                is_sealed: event.is_certain && batch.keys == 1 && following > SEGMENT_BYTES_MAX,
            };
            self.sent.insert(number, message);
        }
    }

    fn append(&mut self, topic: Topic, key: u32, bytes: u64) {
        *self.bytes.entry(topic).or_default() += bytes;
        if topic == Topic::Compacted {
            self.of(topic).filter(|it| it.key == key).for_each(SentMessage::may_expire);
        }
    }

    fn copy(&mut self, numbers: Vec<MessageNumber>, knowledge: &Knowledge) {
        for number in numbers {
            let Some(message) = self.sent.get_mut(&number) else { continue };
            message.has_copies = true;
            message.fate = message.fate.min(Fate::Unknown);
            message.hosts.extend(&knowledge.topology.online);
            let SentMessage { topic, key, bytes, .. } = *message;
            self.append(topic, key, bytes);
        }
    }

    fn move_queues(
        &mut self,
        topics: &[Topic],
        wait: bool,
        event: &Event<'_>,
        knowledge: &Knowledge,
    ) {
        for topic in topics {
            self.of(*topic).for_each(|message| message.hosts.extend(&knowledge.topology.online));
            self.mark_conflict(*topic, knowledge);
        }
        if !wait || event.outcome.status != Status::Done {
            self.moving.extend(topics);
        }
    }

    fn mark_conflict(&mut self, topic: Topic, knowledge: &Knowledge) {
        if knowledge.is_in_conflict(topic) {
            self.of(topic).for_each(|message| message.weaken(Fate::KeptOrTrashed));
        }
    }

    fn lose_trash(&mut self, is_affected: impl Fn(&SentMessage) -> bool) {
        for message in self.sent.values_mut() {
            if message.fate == Fate::KeptOrTrashed && is_affected(message) {
                message.fate = Fate::Unknown;
            }
        }
    }

    fn expire(&mut self, knowledge: &Knowledge, definitions: &Definitions) {
        for (topic, bytes) in self.bytes.clone() {
            let limit = |field| definitions.limit(topic, field, knowledge).unwrap_or(u64::MAX);
            if limit(Field::Retention) > SHORT_RETENTION_S && limit(Field::RetentionBytes) > bytes {
                continue;
            }
            for message in self.of(topic) {
                let is_not_due =
                    topic == Topic::Delay && message.is_pending && !knowledge.has_restored;
                let outlasts_retention = topic == Topic::Compacted || is_not_due;
                // The trash keeps a conflict for the topic's retention.
                if !outlasts_retention || message.fate != Fate::Kept {
                    message.may_expire();
                }
            }
        }
    }

    pub(super) fn judge(&self, seen: &Observation, definitions: &Definitions) -> Vec<Violation> {
        let mut broken: BTreeMap<(Rule, &str), Vec<MessageNumber>> = BTreeMap::new();
        for (number, message) in &self.sent {
            let is_there = seen.readable.contains(number)
                || message.is_pending && seen.pending.contains(number);
            let how = match message.fate {
                Fate::Kept if !is_there && seen.trash.contains(number) => {
                    (Rule::Lost, "only in the trash")
                }
                Fate::Kept if !is_there => (Rule::Lost, "not readable"),
                Fate::KeptOrTrashed if !is_there && !seen.trash.contains(number) => {
                    (Rule::Lost, "neither readable nor in the trash")
                }
                Fate::Removed if is_there => (Rule::Undeleted, "deleted messages"),
                _ if is_there && message.is_sealed && definitions.must_expire(message.topic) => {
                    (Rule::Undeleted, "expired messages")
                }
                _ => continue,
            };
            broken.entry(how).or_default().push(*number);
        }
        broken
            .into_iter()
            .filter_map(|((rule, what), it)| violation(rule, what, it.into_iter()))
            .collect()
    }
}
