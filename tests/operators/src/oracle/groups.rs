//! Which messages each group must still receive, and which it must not receive again.

use super::knowledge::BrokerKnowledge;
use super::messages::MessageModel;
use super::{HistoryViolation, HistoryViolationKind, JournaledStep, violation_for};
use crate::driver::ClusterObservation;
use crate::step::{HistoryGroup, HistoryStep, HistoryTopic, MessageNumber, MetadataObject};
use ringmq_test_support::safety::{ExcuseCounts, SafetyException};
use std::collections::{BTreeMap, BTreeSet};

type MessageNumbers = BTreeSet<MessageNumber>;

/// What one group must and must not receive from one topic.
#[derive(Default)]
struct ExpectedSubscription {
    /// The step since which the group must receive every new message.
    started_at_step: Option<usize>,
    must_receive: MessageNumbers,
    /// Messages of a broker that may have started the group after them.
    maybe_before_start: MessageNumbers,
    /// Messages before the committed offsets.
    committed: MessageNumbers,
    redelivered_after_commit: MessageNumbers,
}

#[derive(Default)]
pub(super) struct GroupModel {
    subscriptions: BTreeMap<(HistoryGroup, HistoryTopic), ExpectedSubscription>,
    /// Dead letters that must still be unhandled.
    dead_letters: MessageNumbers,
    /// Unhandled dead letters that may be lost.
    excused_dead_letters: BTreeMap<MessageNumber, SafetyException>,
}

impl GroupModel {
    pub(super) fn apply(
        &mut self,
        event: &JournaledStep<'_>,
        knowledge: &BrokerKnowledge,
        messages: &MessageModel,
    ) {
        let is_stale = event
            .step
            .objects()
            .into_iter()
            .any(|object| knowledge.has_unpropagated_deletion(object));
        let is_certain = event.has_surely_applied && !is_stale;
        let sent_to =
            |topic| messages.sent.iter().filter(move |(_, message)| message.topic == topic);
        match *event.step {
            HistoryStep::Send(ref batch)
            | HistoryStep::RunOnEmptyDirectory { ref batch, .. }
            | HistoryStep::LoseFirstSite { ref batch, .. } => {
                for ((_, topic), subscription) in &mut self.subscriptions {
                    if *topic == batch.topic && subscription.started_at_step.is_some() {
                        subscription.must_receive.extend(event.message_numbers());
                    }
                }
            }
            HistoryStep::Consume { group, topic, reject, .. } => {
                let is_first = !self.subscriptions.contains_key(&(group, topic));
                let subscription = self.subscriptions.entry((group, topic)).or_default();
                if group != HistoryGroup::Latest && is_first {
                    subscription.must_receive.extend(sent_to(topic).map(|(number, _)| number));
                }
                if let Some(started_at) =
                    subscription.started_at_step.filter(|_| group == HistoryGroup::Latest)
                {
                    // A broker that cannot know the group starts it after its last message.
                    let unaware = knowledge.brokers_unaware_of_step(started_at);
                    let is_at_risk = |it: &_| !messages.sent[it].hosts.is_disjoint(&unaware);
                    let at_risk = subscription.must_receive.extract_if(.., is_at_risk);
                    subscription.maybe_before_start.extend(at_risk);
                }
                subscription.receive(event, is_certain, messages);
                self.dead_letters.extend(event.message_numbers().filter(|_| reject && is_certain));
            }
            HistoryStep::Reset { group, topic, to_last } => {
                let subscription = self.subscriptions.entry((group, topic)).or_default();
                let is_complete = is_certain && knowledge.all_online();
                let queued = sent_to(topic)
                    .filter(|(_, it)| is_complete && !it.may_be_delayed_or_half)
                    .map(|it| it.0);
                if to_last {
                    subscription.must_receive.clear();
                    // A short delay may still be pending.
                    subscription.committed.extend(queued.filter(|_| topic != HistoryTopic::Delay));
                } else {
                    subscription.committed.clear();
                    subscription.must_receive.extend(queued);
                }
                subscription.started_at_step =
                    subscription.started_at_step.or(is_complete.then_some(event.index));
            }
            HistoryStep::DeleteOffsets { group, topic } => {
                self.clear_subscriptions(|it| it == (group, topic))
            }
            HistoryStep::Delete { object: MetadataObject::Topic(topic), .. } => {
                self.clear_subscriptions(|it| it.1 == topic)
            }
            HistoryStep::Delete { object: MetadataObject::Group(group), .. } => {
                self.clear_subscriptions(|it| it.0 == group);
                self.dead_letters.retain(|_| group != HistoryGroup::Pop);
            }
            HistoryStep::RetryDeadLetters => {
                let is_complete = is_certain && knowledge.all_online();
                for number in
                    std::mem::take(&mut self.dead_letters).into_iter().filter(|_| is_complete)
                {
                    let Some(message) = messages.sent.get(&number) else { continue };
                    let subscription =
                        self.subscriptions.entry((HistoryGroup::Pop, message.topic)).or_default();
                    subscription.must_receive.extend(subscription.started_at_step.map(|_| number));
                }
            }
            HistoryStep::DiscardDeadLetters => self.dead_letters.clear(),
            HistoryStep::Salvage { .. } => {
                self.excuse_dead_letters(event.message_numbers(), SafetyException::DiskLoss)
            }
            // Dead letters move only in a retirement, which concerns all topics.
            HistoryStep::Restore(broker)
                if HistoryTopic::ALL.iter().all(|it| knowledge.has_missed_move(broker, *it)) =>
            {
                self.excuse_dead_letters(self.dead_letters.clone(), SafetyException::RestoredMove)
            }
            _ => {}
        }
    }

    fn excuse_dead_letters(
        &mut self,
        numbers: impl IntoIterator<Item = MessageNumber>,
        exception: SafetyException,
    ) {
        let taken = numbers.into_iter().filter_map(|number| self.dead_letters.take(&number));
        self.excused_dead_letters.extend(taken.map(|number| (number, exception)));
    }

    fn clear_subscriptions(&mut self, is_affected: impl Fn((HistoryGroup, HistoryTopic)) -> bool) {
        for (_, subscription) in self.subscriptions.iter_mut().filter(|(key, _)| is_affected(**key))
        {
            subscription.started_at_step = None;
            subscription.must_receive.clear();
            subscription.committed.clear();
        }
    }

    pub(super) fn check(
        &self,
        observation: &ClusterObservation,
        has_consumed: bool,
        excused: &mut ExcuseCounts,
    ) -> Vec<HistoryViolation> {
        let gone =
            self.excused_dead_letters.iter().filter(|it| !observation.dead_letters.contains(it.0));
        excused.extend(gone.map(|(_, exception)| *exception));
        let lost = self.dead_letters.difference(&observation.dead_letters).copied();
        let mut violations =
            Vec::from_iter(violation_for(HistoryViolationKind::Lost, "dead letters", lost));
        for ((group, topic), subscription) in &self.subscriptions {
            let unread = subscription.maybe_before_start.intersection(&observation.readable);
            excused.add(SafetyException::GroupStart, unread.count() as u64);
            let what = format!("{group} in {topic}");
            let skipped = subscription.must_receive.intersection(&observation.readable).copied();
            violations.extend(
                violation_for(HistoryViolationKind::Skipped, &what, skipped)
                    .filter(|_| has_consumed),
            );
            violations.extend(violation_for(
                HistoryViolationKind::Repeated,
                &what,
                subscription.redelivered_after_commit.iter().copied(),
            ));
        }
        violations
    }
}

impl ExpectedSubscription {
    fn receive(&mut self, event: &JournaledStep<'_>, is_certain: bool, messages: &MessageModel) {
        for number in event.message_numbers() {
            self.must_receive.remove(&number);
            self.maybe_before_start.remove(&number);
            let is_single = messages.sent.get(&number).is_some_and(|it| !it.has_duplicates);
            if is_single && self.committed.contains(&number) {
                self.redelivered_after_commit.insert(number);
            }
        }
        if is_certain {
            self.committed.extend(event.message_numbers());
            self.started_at_step.get_or_insert(event.index);
        }
    }
}
