//! The rules for a consumer group, whatever its instances are:
//!
//! - at lag 0, each message is processed or an unhandled dead letter;
//! - each dead letter began a call, and has failed for as long as its group allows;
//! - no message begins more calls than it has attempts, plus one for each unrelated fault;
//! - nothing that finished before a graceful close repeats;
//! - in a FIFO topic, a message waits until its predecessor is processed or a dead letter.
//!
//! A pair has stricter forms of the last three. Time is the index of a journal entry.

use super::{AppViolationKind, Findings, InputPosition};
use crate::deployment::{Deployment, Member, PoisonEffect, TagFilter};
use crate::journal::{AppEvent, HandlerOutcome, JournalEntry};
use crate::plan::{AMPLE_CLOSE_TIMEOUT_MS, AppKind, AppPlan};
use ringmq_test_support::safety::SafetyException;
use std::collections::{BTreeMap, BTreeSet};

/// How often a push consumer may crash in one queue before it isolates the suspect.
const CRASHES_BEFORE_ISOLATION: u64 = 2;

struct GroupOracle<'a> {
    plan: &'a AppPlan,
    positions: &'a [InputPosition],
    findings: &'a mut Findings,
    now: usize,
    consumers: BTreeMap<usize, Consumer>,
    messages: Vec<MessageHistory>,
    is_in_fault: bool,
    has_had_fault: bool,
    /// The fault, and each instance that was killed.
    faults: u64,
    crashes: u64,
    /// The last start or end of a consumer, or of the fault.
    rebalanced_at: usize,
    /// Some consumer may have lost a queue before it had committed what it had done.
    may_have_lost_commits: bool,
}

struct Consumer {
    member: Member,
    started_at: usize,
    closing_at: Option<usize>,
    exited_at: Option<usize>,
    /// It ran during the fault.
    has_had_fault: bool,
    /// It was killed, or has crashed.
    has_died: bool,
    is_interrupted: bool,
    /// The queue of a concurrent call that may have outlasted a rebalance.
    slow_queue: Option<usize>,
}

/// What has happened to a message since it was sent, or since `dlq retry`.
#[derive(Default, Clone)]
struct MessageHistory {
    is_tagged_new: bool,
    /// The instance and the time of each call.
    calls: Vec<(usize, usize)>,
    /// How often the count of its attempts may have begun anew.
    recounts: u64,
    has_failed: bool,
    /// An operator has taken one of its attempts.
    was_popped: bool,
    /// A failed call has put a copy into the retry topic.
    was_sent_back: bool,
    finish: Option<Finish>,
    is_dead: bool,
    was_retried: bool,
    /// It was among the dead letters twice.
    was_retried_twice: bool,
    /// A later message of its message group that began while it was unfinished.
    overtaken_by: Option<u64>,
}

/// The last call that processed a message.
#[derive(Clone, Copy)]
struct Finish {
    instance: usize,
    at: usize,
    /// When the brokers were known to have it.
    stored_at: Option<usize>,
    /// The group has had no lag since.
    is_drained: bool,
}

pub(super) fn check(
    plan: &AppPlan,
    positions: &[InputPosition],
    entries: &[JournalEntry],
    findings: &mut Findings,
) {
    let mut oracle = GroupOracle {
        plan,
        positions,
        findings,
        now: 0,
        consumers: BTreeMap::new(),
        messages: vec![MessageHistory::default(); plan.messages as usize],
        is_in_fault: false,
        has_had_fault: false,
        faults: 0,
        crashes: 0,
        rebalanced_at: 0,
        may_have_lost_commits: false,
    };
    for (at, (instance, event)) in entries.iter().enumerate() {
        oracle.now = at;
        oracle.apply_to_group(*instance, event);
        oracle.apply_to_consumer(*instance, event);
        if *event == AppEvent::Drained {
            oracle.on_drained(&outstanding_messages(plan, &entries[..at]));
        }
    }
}

/// The messages that are neither processed nor unhandled dead letters.
pub(crate) fn outstanding_messages(plan: &AppPlan, entries: &[JournalEntry]) -> Vec<u64> {
    let mut outstanding: BTreeSet<u64> = (0..plan.messages).collect();
    let mut sender = None;
    for (instance, event) in entries {
        match event {
            AppEvent::Started(member) if member.kind == AppKind::Sender => sender = Some(instance),
            AppEvent::Ended(..) if sender == Some(instance) => {}
            AppEvent::Ended(numbers, HandlerOutcome::Processed)
            | AppEvent::DeadLetters(numbers) => {
                numbers.iter().for_each(|it| _ = outstanding.remove(it))
            }
            AppEvent::Retrying(numbers) => outstanding.extend(numbers),
            _ => {}
        }
    }
    outstanding.into_iter().collect()
}

impl GroupOracle<'_> {
    fn apply_to_group(&mut self, instance: usize, event: &AppEvent) {
        match event {
            AppEvent::Started(member) if member.kind != AppKind::Sender => {
                self.rebalanced_at = self.now;
                let consumer = Consumer {
                    member: *member,
                    started_at: self.now,
                    closing_at: None,
                    exited_at: None,
                    has_had_fault: self.is_in_fault,
                    has_died: false,
                    is_interrupted: false,
                    slow_queue: None,
                };
                self.consumers.insert(instance, consumer);
            }
            AppEvent::TaggedNew(numbers) => {
                numbers.iter().for_each(|it| self.messages[*it as usize].is_tagged_new = true)
            }
            AppEvent::Popped(number) => self.messages[*number as usize].was_popped = true,
            AppEvent::FaultBegan => {
                (self.is_in_fault, self.has_had_fault, self.may_have_lost_commits) =
                    (true, true, true);
                self.faults += 1;
                self.rebalanced_at = self.now;
                self.consumers
                    .values_mut()
                    .for_each(|it| it.has_had_fault |= it.exited_at.is_none());
            }
            AppEvent::FaultEnding => (self.is_in_fault, self.rebalanced_at) = (false, self.now),
            AppEvent::Offsets(offsets) => {
                for (message, position) in self.messages.iter_mut().zip(self.positions) {
                    // These offsets say nothing of the retry topic.
                    let is_in_queue = !message.was_sent_back && !message.was_retried;
                    if is_in_queue && position.offset < offsets[position.queue] {
                        message.note_stored(self.now);
                    }
                }
            }
            AppEvent::DeadLetters(numbers) => {
                numbers.iter().for_each(|it| self.on_dead_letter(*it))
            }
            AppEvent::Retrying(numbers) => {
                for number in numbers {
                    let message = &mut self.messages[*number as usize];
                    *message = MessageHistory {
                        is_tagged_new: message.is_tagged_new,
                        was_retried: true,
                        was_retried_twice: message.was_retried,
                        ..MessageHistory::default()
                    };
                }
            }
            _ => {}
        }
    }

    fn apply_to_consumer(&mut self, instance: usize, event: &AppEvent) {
        let Some(consumer) = self.consumers.get_mut(&instance) else { return };
        let kind = consumer.member.kind;
        match event {
            AppEvent::Began(numbers) => numbers.iter().for_each(|it| self.on_call(instance, *it)),
            AppEvent::Ended(numbers, outcome) => {
                for number in numbers {
                    self.messages[*number as usize].end_call(instance, kind, *outcome, self.now);
                }
            }
            AppEvent::Acked(number) => self.messages[*number as usize].note_stored(self.now),
            AppEvent::Committed(numbers) => {
                numbers.iter().for_each(|it| self.messages[*it as usize].note_stored(self.now))
            }
            AppEvent::Lingers(numbers) if kind == AppKind::Concurrent => {
                consumer.slow_queue = self.positions.get(numbers[0] as usize).map(|it| it.queue);
                self.may_have_lost_commits = true;
            }
            AppEvent::Interrupted => consumer.is_interrupted = true,
            AppEvent::Closing => {
                consumer.closing_at.get_or_insert(self.now);
                self.rebalanced_at = self.now;
                self.may_have_lost_commits |= self.plan.limit_ms < AMPLE_CLOSE_TIMEOUT_MS;
            }
            AppEvent::Killing | AppEvent::Crashing if !consumer.has_died => {
                (consumer.has_died, self.may_have_lost_commits) = (true, true);
                *if *event == AppEvent::Killing { &mut self.faults } else { &mut self.crashes } +=
                    1;
            }
            AppEvent::Exited => {
                (consumer.exited_at, self.rebalanced_at) = (Some(self.now), self.now)
            }
            _ => {}
        }
    }

    fn on_drained(&mut self, outstanding: &[u64]) {
        if !outstanding.is_empty() {
            let detail = format!("the lag is 0, and messages {outstanding:?} are not processed");
            self.findings.report(AppViolationKind::Missing, detail);
        }
        for message in &mut self.messages {
            message.note_stored(self.now);
            message.finish.iter_mut().for_each(|it| it.is_drained = true);
        }
    }

    fn on_dead_letter(&mut self, number: u64) {
        let effect = self.poison_effect(number);
        let message = &mut self.messages[number as usize];
        if std::mem::replace(&mut message.is_dead, true) {
            return;
        }
        let calls = message.calls.len();
        let detail = format!("message {number} is a dead letter after {calls} calls");
        let has_had_its_time = if self.plan.has_defaults {
            // The default backoff outlasts a run, but crashes have none.
            effect == Some(PoisonEffect::Kills)
        } else {
            message.has_failed || message.was_popped || effect.is_some() || self.faults > 0
        };
        if calls == 0 {
            self.findings.report(AppViolationKind::UnseenDeadLetter, detail);
        } else if !has_had_its_time {
            self.findings.report(AppViolationKind::EarlyDeadLetter, detail);
        }
    }

    fn on_call(&mut self, instance: usize, number: u64) {
        if let Some(deployment) = self.plan.deployment {
            let Member { kind, filter, .. } = self.consumers[&instance].member;
            let call = format!("instance {instance} ({kind:?}) began message {number}");
            let message = &self.messages[number as usize];
            // Retries are not filtered.
            let may_be_retry = message.has_failed || message.was_retried;
            if message.is_tagged_new && filter == TagFilter::Narrow && !may_be_retry {
                self.findings.report(AppViolationKind::NotSubscribed, call.clone());
            }
            self.check_repeat(instance, number, &call);
            self.check_attempts(&deployment, instance, number, &call);
            self.check_order(instance, number, &call);
        }
        self.messages[number as usize].calls.push((instance, self.now));
    }

    fn poison_effect(&self, number: u64) -> Option<PoisonEffect> {
        self.plan.deployment?.poison.filter(|it| it.number == number).map(|it| it.effect)
    }

    fn kind(&self, instance: usize) -> AppKind {
        self.consumers[&instance].member.kind
    }

    /// How many remoting consumers have run since the message's first call. They hand over no queue, and
    /// commit only an offset.
    fn remoting_consumers_since_first_call(&self, number: u64) -> u64 {
        let since = self.messages[number as usize].calls.first().map_or(self.now, |it| it.1);
        let remoting = self.consumers.values().filter(|it| it.member.kind.is_remoting());
        remoting.filter(|it| it.exited_at.is_none_or(|at| at > since)).count() as u64
    }

    /// Whether a consumer that pops may have held a message for longer than a new owner waits.
    fn may_outlast_takeover(&self, instance: usize) -> bool {
        let Member { kind, poison, .. } = self.consumers[&instance].member;
        // A gRPC push consumer prefetches without regard to the time that its calls take.
        kind == AppKind::GrpcPush
            || kind.pops() && poison.is_some_and(|it| it.effect == PoisonEffect::Hangs)
    }

    /// Why a message may be in its queue and in the retry topic, each time with all its attempts.
    fn excuse_for_copy(&self, number: u64) -> Option<SafetyException> {
        let message = &self.messages[number as usize];
        if message.was_retried_twice || message.was_sent_back && self.may_have_lost_commits {
            Some(SafetyException::ConsumerFailure)
        } else if !message.was_sent_back {
            None
        } else if self.remoting_consumers_since_first_call(number) > 0 {
            Some(SafetyException::UnownedQueues)
        } else {
            let was_held = message.calls.iter().any(|(it, _)| self.may_outlast_takeover(*it));
            was_held.then_some(SafetyException::SlowCall)
        }
    }

    fn check_repeat(&mut self, instance: usize, number: u64, call: &str) {
        let Some(finish) = self.messages[number as usize].finish else { return };
        let exception = self
            .excuse_for_copy(number)
            .or_else(|| self.excuse_for_repeat(instance, number, finish));
        let other = finish.instance;
        let detail =
            format!("{call}, which instance {other} ({:?}) had processed", self.kind(other));
        self.findings.report_unless(exception, AppViolationKind::Repeated, detail);
    }

    fn excuse_for_repeat(
        &self,
        instance: usize,
        number: u64,
        finish: Finish,
    ) -> Option<SafetyException> {
        let (repeater, finisher) = (&self.consumers[&instance], &self.consumers[&finish.instance]);
        let kind = finisher.member.kind;
        // Until then, the repeater may have got the message without knowing better.
        let finished_at =
            if kind.pops() { finish.stored_at.unwrap_or(self.now) } else { finish.at };
        let may_have_had_it = repeater.started_at < finished_at;
        let is_cut_short = kind.is_foreign() || self.plan.limit_ms < AMPLE_CLOSE_TIMEOUT_MS;
        let was_closing = finisher.closing_at.is_some_and(|at| at < finish.at);
        let queue = self.positions.get(number as usize).map(|it| it.queue);
        if finish.is_drained {
            None
        } else if repeater.has_had_fault && may_have_had_it {
            Some(SafetyException::ConsumerFailure)
        } else if repeater.member.kind.pops() != kind.pops()
            && may_have_had_it
            && (self.may_outlast_takeover(instance) || self.may_outlast_takeover(finish.instance))
        {
            Some(SafetyException::SlowCall)
        } else if self.remoting_consumers_since_first_call(number) > 0 {
            Some(SafetyException::UnownedQueues)
        } else if finish.stored_at.is_some() {
            None
        } else if finisher.has_died
            || finisher.has_had_fault
            || kind.uses_gateway() && self.has_had_fault
        {
            Some(SafetyException::ConsumerFailure)
        } else if finisher.slow_queue.is_some() && finisher.slow_queue == queue {
            Some(SafetyException::SlowCall)
        } else {
            (was_closing && is_cut_short || finisher.is_interrupted)
                .then_some(SafetyException::UnfinishedClose)
        }
    }

    fn check_attempts(
        &mut self,
        deployment: &Deployment,
        instance: usize,
        number: u64,
        call: &str,
    ) {
        let kind = self.kind(instance);
        // A pull consumer's application decides how often it tries.
        if kind.is_pull() {
            return;
        }
        let message = &self.messages[number as usize];
        let counted = || message.calls.iter().filter(|(it, _)| !self.kind(*it).is_pull());
        let is_recount = counted().next_back().is_some_and(|&(previous, at)| {
            let previous = self.kind(previous);
            // A commit has the attempts of only the first unfinished message of a queue.
            let is_orderly = !kind.pops() && !kind.sends_back();
            (previous.pops(), previous.sends_back()) != (kind.pops(), kind.sends_back())
                || is_orderly && message.has_failed && self.may_have_moved(at, instance, number)
        });
        let calls = counted().count() as u64 + 1;
        let queues = self.plan.brokers as u64 * u64::from(self.plan.queues) + 1;
        let hangs = |instance: &usize| {
            let Member { kind, poison, .. } = self.consumers[instance].member;
            !kind.pops() && poison.is_some_and(|it| it.effect == PoisonEffect::Hangs)
        };
        let unrelated = self.faults
            + match self.poison_effect(number) {
                Some(PoisonEffect::Kills) if !self.plan.has_kind(AppKind::is_push) => 0,
                Some(PoisonEffect::Kills) => CRASHES_BEFORE_ISOLATION * queues,
                // A listener that hangs reports nothing, so the queue's next owner starts again.
                Some(PoisonEffect::Hangs) => counted().filter(|(it, _)| hangs(it)).count() as u64,
                _ => self.crashes,
            }
            + self.remoting_consumers_since_first_call(number).min(1)
                * 2
                * self.consumers.len() as u64;
        let exception = self.excuse_for_copy(number);
        let message = &mut self.messages[number as usize];
        message.recounts += u64::from(is_recount);
        let attempts = u64::from(deployment.attempts);
        if calls > attempts * (1 + message.recounts) + unrelated {
            let detail = format!("{call} for call {calls}, and it has {attempts} attempts");
            self.findings.report_unless(exception, AppViolationKind::TooManyCalls, detail);
        }
    }

    /// Whether the message's queue may have had another owner since its call at this time.
    fn may_have_moved(&self, since: usize, instance: usize, number: u64) -> bool {
        let previous = self.messages[number as usize].calls.last();
        since < self.rebalanced_at || previous.is_some_and(|(it, _)| *it != instance)
    }

    fn check_order(&mut self, instance: usize, number: u64, call: &str) {
        let Some(group) = self.plan.message_group(number) else { return };
        let message = &self.messages[number as usize];
        if message.was_retried {
            return;
        }
        if let Some(later) = message.overtaken_by.filter(|_| message.finish.is_none()) {
            // A dead letter that was not committed is repeated, and so is one that a pop has made
            // while a member had fetched it.
            let is_other_kind =
                |(it, _): &(usize, usize)| self.kind(*it).pops() != self.kind(instance).pops();
            let may_repeat = self.may_have_lost_commits
                || self.remoting_consumers_since_first_call(number) > 0
                || message.calls.iter().any(is_other_kind);
            let may_be_dead =
                !self.plan.has_defaults || self.poison_effect(number) == Some(PoisonEffect::Kills);
            let exception = (may_repeat && may_be_dead).then_some(SafetyException::ConsumerFailure);
            let detail = format!("{call} after {later}");
            self.findings.report_unless(exception, AppViolationKind::Reordered, detail);
        }
        // A message that a filter leaves to others does not hold up its message group.
        let is_new = message.is_tagged_new;
        let earlier = (0..number).rfind(|it| {
            self.plan.message_group(*it) == Some(group)
                && self.messages[*it as usize].is_tagged_new == is_new
        });
        let Some(earlier) = earlier else { return };
        let predecessor = &mut self.messages[earlier as usize];
        if predecessor.finish.is_some() || predecessor.was_retried {
            return;
        }
        predecessor.overtaken_by = Some(number);
        if predecessor.calls.is_empty() {
            let detail = format!("{call} before {earlier} was processed");
            self.findings.report(AppViolationKind::Reordered, detail);
        }
    }
}

impl MessageHistory {
    fn end_call(&mut self, instance: usize, kind: AppKind, outcome: HandlerOutcome, at: usize) {
        if outcome == HandlerOutcome::Processed {
            self.finish = Some(Finish { instance, at, stored_at: None, is_drained: false });
        } else {
            self.has_failed = true;
            self.was_sent_back |= kind.sends_back() || kind.is_remoting();
        }
    }

    fn note_stored(&mut self, at: usize) {
        self.finish.iter_mut().for_each(|it| _ = it.stored_at.get_or_insert(at));
    }
}

#[cfg(test)]
mod tests;
