//! Which messages each group must still receive, and which it must not receive again.

use super::knowledge::Knowledge;
use super::messages::Messages;
use super::{Event, Rule, Violation, violation};
use crate::driver::Observation;
use crate::step::{Group, MessageNumber, Object, Step, Topic};
use std::collections::{BTreeMap, BTreeSet};

type Numbers = BTreeSet<MessageNumber>;

/// A group in a topic.
#[derive(Default)]
struct Subscription {
    /// The step since which every new message is owed.
    begun: Option<usize>,
    owed: Numbers,
    /// Before the committed offsets.
    passed: Numbers,
    repeated: Numbers,
}

#[derive(Default)]
pub(super) struct Groups {
    subscriptions: BTreeMap<(Group, Topic), Subscription>,
    /// Those that must be unhandled.
    dead_letters: Numbers,
}

impl Groups {
    pub(super) fn apply(&mut self, event: &Event<'_>, knowledge: &Knowledge, messages: &Messages) {
        let is_stale = event.step.objects().into_iter().any(|object| knowledge.is_stale(object));
        let is_certain = event.is_certain && !is_stale;
        let of = |topic| messages.sent.iter().filter(move |(_, message)| message.topic == topic);
        match *event.step {
            Step::Send(ref batch) => {
                for ((_, topic), subscription) in &mut self.subscriptions {
                    if *topic == batch.topic && subscription.begun.is_some() {
                        subscription.owed.extend(event.numbers());
                    }
                }
            }
            Step::Consume { group, topic, reject, .. } => {
                let is_first = !self.subscriptions.contains_key(&(group, topic));
                let subscription = self.subscriptions.entry((group, topic)).or_default();
                if group == Group::Earliest && is_first {
                    subscription.owed.extend(of(topic).map(|(number, _)| number));
                }
                if let Some(begun) = subscription.begun.filter(|_| group != Group::Earliest) {
                    // A broker that cannot know the group starts it after its last message.
                    let unaware = knowledge.unaware_of(begun);
                    subscription.owed.retain(|it| messages.sent[it].hosts.is_disjoint(&unaware));
                }
                subscription.receive(event, is_certain, messages);
                self.dead_letters.extend(event.numbers().filter(|_| reject && is_certain));
            }
            Step::Reset { group, topic, to_last } => {
                let subscription = self.subscriptions.entry((group, topic)).or_default();
                let is_whole =
                    is_certain && knowledge.all_online() && !knowledge.topology.is_mixed();
                let queued = of(topic).filter(|(_, it)| is_whole && !it.is_pending).map(|it| it.0);
                if to_last {
                    subscription.owed.clear();
                    // A short delay may still be pending.
                    subscription.passed.extend(queued.filter(|_| topic != Topic::Delay));
                } else {
                    subscription.passed.clear();
                    subscription.owed.extend(queued);
                }
                subscription.begun = subscription.begun.or(is_whole.then_some(event.index));
            }
            Step::DeleteOffsets { group, topic } => self.end(|it| it == (group, topic)),
            Step::Delete { object: Object::Topic(topic), .. } => self.end(|it| it.1 == topic),
            Step::Delete { object: Object::Group(group), .. } => {
                self.end(|it| it.0 == group);
                self.dead_letters.retain(|_| group != Group::Pop);
            }
            Step::RetryDeadLetters => {
                let is_whole = is_certain && knowledge.all_online();
                for number in
                    std::mem::take(&mut self.dead_letters).into_iter().filter(|_| is_whole)
                {
                    let Some(message) = messages.sent.get(&number) else { continue };
                    let subscription =
                        self.subscriptions.entry((Group::Pop, message.topic)).or_default();
                    subscription.owed.extend(subscription.begun.map(|_| number));
                }
            }
            Step::DiscardDeadLetters => self.dead_letters.clear(),
            Step::Salvage { .. } => {
                for number in event.numbers() {
                    self.dead_letters.remove(&number);
                }
            }
            // The last release leaves the groups of empty topics behind.
            Step::Retire { .. } if knowledge.topology.is_mixed() => {
                self.subscriptions.values_mut().for_each(|it| it.begun = None);
            }
            // Dead letters may have moved to this broker since its backup.
            Step::Restore(_) if !knowledge.moved.is_empty() => self.dead_letters.clear(),
            _ => {}
        }
    }

    fn end(&mut self, is_named: impl Fn((Group, Topic)) -> bool) {
        for (_, subscription) in self.subscriptions.iter_mut().filter(|(key, _)| is_named(**key)) {
            subscription.begun = None;
            subscription.owed.clear();
            subscription.passed.clear();
        }
    }

    pub(super) fn judge(&self, seen: &Observation, has_consumed: bool) -> Vec<Violation> {
        let lost = self.dead_letters.difference(&seen.dead_letters).copied();
        let mut violations = Vec::from_iter(violation(Rule::Lost, "dead letters", lost));
        for ((group, topic), subscription) in &self.subscriptions {
            let what = format!("{group} in {topic}");
            let skipped = subscription.owed.intersection(&seen.readable).copied();
            violations.extend(violation(Rule::Skipped, &what, skipped).filter(|_| has_consumed));
            violations.extend(violation(
                Rule::Repeated,
                &what,
                subscription.repeated.iter().copied(),
            ));
        }
        violations
    }
}

impl Subscription {
    fn receive(&mut self, event: &Event<'_>, is_certain: bool, messages: &Messages) {
        for number in event.numbers() {
            self.owed.remove(&number);
            let is_single = messages.sent.get(&number).is_some_and(|it| !it.has_copies);
            if is_single && self.passed.contains(&number) {
                self.repeated.insert(number);
            }
        }
        if is_certain {
            self.passed.extend(event.numbers());
            self.begun.get_or_insert(event.index);
        }
    }
}
