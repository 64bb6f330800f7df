//! The rules for a canary release:
//!
//! - each acknowledged message is processed, or an unhandled dead letter, in one of the two groups;
//! - only one group gets it, unless a command has failed or warned around its time, or the canary has left it;
//! - the canary gets only messages that the split selects, between a `start` and a confirmed `stop`;
//! - the stable group gets none of those between a confirmed `start` and the next `stop`, unless
//!   they are returned;
//! - a percentage sends all messages with one key to the same group.
//!
//! A message that is stored while a clock is wrong may go to either group, and must reach one.
//! Each group by itself also keeps the rules of `group`. Time is the index of a journal entry.

use super::{AppViolationKind, Findings, group};
use crate::canary::{CanaryCommand, CanaryRelease};
use crate::journal::{AppEvent, HandlerOutcome, JournalEntry};
use crate::plan::{AppKind, AppPlan, InstanceFault};
use ringmq_test_support::safety::SafetyException;
use std::collections::BTreeMap;
use std::ops::Range;

const NEVER: usize = usize::MAX;

/// Where the messages of a run have gone.
#[derive(Default)]
pub(crate) struct CanaryOutcome {
    /// The acknowledged messages that a group has yet to finish.
    pub(crate) outstanding: Vec<u64>,
    pub(crate) acknowledged: u64,
    pub(crate) reached_canary: u64,
    pub(crate) returned: u64,
    /// Both groups got them, because a command had failed.
    pub(crate) reached_both: u64,
}

/// What the operator knows of the split.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SplitState {
    Stopped,
    Started,
    /// A `start` or `stop` has begun, and none has succeeded since. A wrong clock has the same effect
    /// on messages, because their store times decide.
    Changing {
        has_failure: bool,
    },
}

/// What a journal says.
struct ReleaseHistory<'a> {
    plan: &'a AppPlan,
    release: CanaryRelease,
    /// Each state, and when it held.
    periods: Vec<(SplitState, Range<usize>)>,
    wrong_clock_periods: Vec<(SplitState, Range<usize>)>,
    /// When each `stop --return` began.
    returns: Vec<usize>,
    consumers: BTreeMap<usize, Consumer>,
    messages: BTreeMap<u64, MessageHistory>,
    is_in_fault: bool,
}

struct Consumer {
    kind: AppKind,
    is_canary: bool,
    has_failed: bool,
    exited_at: usize,
}

struct MessageHistory {
    /// It has entered its queue in this time.
    stored: Range<usize>,
    is_acknowledged: bool,
    /// When the first call of the stable group began.
    stable_call: Option<usize>,
    has_canary_call: bool,
    /// The instance of the canary that has processed it.
    canary_finisher: Option<usize>,
    is_finished: bool,
}

pub(super) fn check(plan: &AppPlan, entries: &[JournalEntry], findings: &mut Findings) {
    let history = ReleaseHistory::read(plan, entries);
    for (number, message) in &history.messages {
        history.check_message(*number, message, findings);
    }
    history.check_keys(findings);
    let outstanding = history.outcome().outstanding;
    if !outstanding.is_empty() && entries.iter().any(|(_, it)| *it == AppEvent::Drained) {
        let detail = format!("the lag is 0, and no group has processed messages {outstanding:?}");
        findings.report(AppViolationKind::Missing, detail);
    }
    for is_canary in [false, true] {
        group::check(plan, &[], &history.journal_of_group(is_canary, entries), findings);
    }
}

pub(crate) fn canary_outcome(plan: &AppPlan, entries: &[JournalEntry]) -> CanaryOutcome {
    ReleaseHistory::read(plan, entries).outcome()
}

impl<'a> ReleaseHistory<'a> {
    fn read(plan: &'a AppPlan, entries: &[JournalEntry]) -> ReleaseHistory<'a> {
        let mut history = ReleaseHistory {
            plan,
            release: plan.canary.unwrap(),
            periods: vec![(SplitState::Stopped, 0..NEVER)],
            wrong_clock_periods: Vec::new(),
            returns: Vec::new(),
            consumers: BTreeMap::new(),
            messages: BTreeMap::new(),
            is_in_fault: false,
        };
        for (now, (instance, event)) in entries.iter().enumerate() {
            history.apply_to_split(now, event);
            history.apply_to_consumers(now, *instance, event);
            history.apply_to_messages(now, *instance, event);
        }
        history
    }

    fn apply_to_split(&mut self, now: usize, event: &AppEvent) {
        use CanaryCommand::{Return, Start, Stop};
        use SplitState::{Changing, Started, Stopped};
        match event {
            AppEvent::FaultBegan if self.plan.fault.hits_server() => self.is_in_fault = true,
            AppEvent::FaultEnding => self.is_in_fault = false,
            AppEvent::CanaryBegan(Return) => self.returns.push(now),
            _ => {}
        }
        if self.plan.fault == InstanceFault::ClockJump {
            match (event, self.wrong_clock_periods.last_mut()) {
                (AppEvent::FaultBegan, _) => {
                    self.wrong_clock_periods.push((Changing { has_failure: true }, now..NEVER))
                }
                (AppEvent::FaultEnding, Some((_, time))) => time.end = now,
                _ => {}
            }
        }
        let (state, time) = self.periods.last_mut().unwrap();
        let next = match (state, event) {
            (Stopped, AppEvent::CanaryBegan(Start))
            | (Started, AppEvent::CanaryBegan(Stop | Return)) => {
                Changing { has_failure: self.is_in_fault }
            }
            (Changing { .. }, AppEvent::CanaryEnded(Start, true)) => Started,
            (Changing { .. }, AppEvent::CanaryEnded(Stop | Return, true)) => Stopped,
            (Changing { has_failure }, _) => {
                *has_failure |= self.is_in_fault
                    || matches!(
                        event,
                        AppEvent::CanaryEnded(_, false) | AppEvent::CanaryOverlapped
                    );
                return;
            }
            _ => return,
        };
        time.end = now;
        self.periods.push((next, now..NEVER));
    }

    fn apply_to_consumers(&mut self, now: usize, instance: usize, event: &AppEvent) {
        match event {
            AppEvent::Started(member) => {
                let consumer = Consumer {
                    kind: member.kind,
                    is_canary: member.is_canary,
                    has_failed: self.is_in_fault,
                    exited_at: NEVER,
                };
                self.consumers.insert(instance, consumer);
            }
            AppEvent::FaultBegan => {
                self.consumers.values_mut().for_each(|it| it.has_failed |= it.exited_at == NEVER)
            }
            AppEvent::Killing => self.consumers.get_mut(&instance).unwrap().has_failed = true,
            AppEvent::Exited => self.consumers.get_mut(&instance).unwrap().exited_at = now,
            _ => {}
        }
    }

    fn apply_to_messages(&mut self, now: usize, instance: usize, event: &AppEvent) {
        let numbers = match event {
            AppEvent::Enqueued(number) | AppEvent::Sent(number) => std::slice::from_ref(number),
            AppEvent::Began(numbers)
            | AppEvent::Ended(numbers, HandlerOutcome::Processed)
            | AppEvent::DeadLetters(numbers) => numbers,
            _ => return,
        };
        let is_canary = self.consumers.get(&instance).is_some_and(|it| it.is_canary);
        for number in numbers {
            let message = self.messages.entry(*number).or_insert(MessageHistory {
                stored: now..NEVER,
                is_acknowledged: false,
                stable_call: None,
                has_canary_call: false,
                canary_finisher: None,
                is_finished: false,
            });
            match event {
                AppEvent::Enqueued(_) => continue,
                AppEvent::Sent(_) => {
                    message.is_acknowledged = true;
                    // A delayed message enters its queue when it is due.
                    if self.release.message(*number).delay.is_some() {
                        continue;
                    }
                }
                AppEvent::Began(_) if is_canary => message.has_canary_call = true,
                AppEvent::Began(_) => _ = message.stable_call.get_or_insert(now),
                AppEvent::Ended(..) if is_canary => {
                    (message.is_finished, message.canary_finisher) = (true, Some(instance))
                }
                // A dead letter that began no call has reached nobody.
                _ => {
                    message.is_finished |= message.has_canary_call || message.stable_call.is_some()
                }
            }
            message.stored.end = message.stored.end.min(now);
        }
    }

    /// The periods in which the message may have entered its queue.
    fn periods_of(
        &self,
        message: &MessageHistory,
    ) -> impl Iterator<Item = &(SplitState, Range<usize>)> {
        let Range { start, end } = message.stored;
        self.periods
            .iter()
            .chain(&self.wrong_clock_periods)
            .filter(move |(_, time)| time.start < end && start < time.end)
    }

    fn is_stored_while(&self, state: SplitState, message: &MessageHistory) -> bool {
        self.periods_of(message).all(|it| it.0 == state)
    }

    fn may_be_selected(&self, number: u64, message: &MessageHistory) -> bool {
        self.release.selects(&self.release.message(number)) != Some(false)
            && !self.is_stored_while(SplitState::Stopped, message)
    }

    fn is_selected(&self, number: u64, message: &MessageHistory) -> bool {
        self.release.selects(&self.release.message(number)) == Some(true)
            && self.is_stored_while(SplitState::Started, message)
    }

    /// The last `stop --return` that may have given the message to the stable group.
    fn returned_at(&self, message: &MessageHistory) -> Option<usize> {
        let call = message.stable_call?;
        // A return takes what is stored until the split has stopped.
        let covers = |at: usize| {
            let period = self.periods.iter().find(|(_, time)| time.contains(&at));
            period.is_some_and(|(_, time)| message.stored.start < time.end)
        };
        self.returns.iter().copied().rfind(|at| *at < call && covers(*at))
    }

    fn is_stored_around_failure(&self, message: &MessageHistory) -> bool {
        self.periods_of(message).any(|it| it.0 == SplitState::Changing { has_failure: true })
    }

    fn check_message(&self, number: u64, message: &MessageHistory, findings: &mut Findings) {
        let returned_at = self.returned_at(message);
        if message.has_canary_call && !self.may_be_selected(number, message) {
            let detail = format!("the canary got message {number}, which is not selected");
            findings.report(AppViolationKind::WrongGroup, detail);
        }
        if message.stable_call.is_none() {
            return;
        }
        if returned_at.is_none() && self.is_selected(number, message) {
            let detail = format!("the stable group got message {number}, which is selected");
            findings.report(AppViolationKind::WrongGroup, detail);
        }
        // A command that still runs may yet fail.
        let is_undecided = self
            .periods_of(message)
            .any(|(state, time)| matches!(state, SplitState::Changing { .. }) && time.end == NEVER);
        if !message.has_canary_call || is_undecided || self.is_stored_around_failure(message) {
            return;
        }
        let exception = match (returned_at, message.canary_finisher) {
            _ if !message.is_acknowledged => Some(SafetyException::SendRetry),
            (None, _) => None,
            (Some(_), None) => return,
            (Some(at), Some(finisher)) => self.excuse_for_return(finisher, at),
        };
        let detail = format!("both groups got message {number}");
        findings.report_unless(exception, AppViolationKind::BothGroups, detail);
    }

    /// Why the brokers may not have known at this time what an instance has processed.
    fn excuse_for_return(&self, finisher: usize, at: usize) -> Option<SafetyException> {
        let finisher = &self.consumers[&finisher];
        if finisher.has_failed {
            Some(SafetyException::ConsumerFailure)
        } else if finisher.kind.is_remoting() {
            Some(SafetyException::UnownedQueues)
        } else {
            (finisher.exited_at > at || finisher.kind.is_foreign())
                .then_some(SafetyException::UnfinishedClose)
        }
    }

    fn check_keys(&self, findings: &mut Findings) {
        // For each key and start, a message that has shown which group gets the key.
        let mut first = BTreeMap::new();
        for (number, message) in &self.messages {
            let sent = self.release.message(*number);
            let is_stable = message.stable_call.is_some() && self.returned_at(message).is_none();
            if self.release.selects(&sent).is_some()
                || !self.is_stored_while(SplitState::Started, message)
                || is_stable == message.has_canary_call
            {
                continue;
            }
            let Some(key) = sent.key else { continue };
            let started_at = self.periods_of(message).next().map(|(_, time)| time.start);
            let (other, is_other_stable) =
                *first.entry((key, started_at)).or_insert((*number, is_stable));
            if is_stable != is_other_stable {
                let detail = format!("messages {other} and {number} have one key, and two groups");
                findings.report(AppViolationKind::WrongGroup, detail);
            }
        }
    }

    /// Whether each group to which the message may belong subscribes to it.
    fn is_wanted(&self, number: u64, message: &MessageHistory) -> bool {
        let is_stable_narrow = self.plan.deployment.unwrap().is_old_narrow[0];
        let may_be_stable = !self.is_selected(number, message) || !self.returns.is_empty();
        let may_be_rejected =
            is_stable_narrow && (may_be_stable || self.release.has_stable_filter());
        !(self.release.message(number).is_tagged_new && may_be_rejected)
    }

    fn outcome(&self) -> CanaryOutcome {
        let mut outcome = CanaryOutcome::default();
        for (number, message) in self.messages.iter().filter(|(_, it)| it.is_acknowledged) {
            if !message.is_finished && self.is_wanted(*number, message) {
                outcome.outstanding.push(*number);
            }
            let is_returned = self.returned_at(message).is_some()
                && (message.has_canary_call || self.is_selected(*number, message));
            let is_in_both = message.has_canary_call && message.stable_call.is_some();
            outcome.acknowledged += 1;
            outcome.reached_canary += u64::from(message.has_canary_call);
            outcome.returned += u64::from(is_returned);
            outcome.reached_both += u64::from(is_in_both && !is_returned);
        }
        outcome
    }

    /// The journal as if this group were alone. To the stable group, a return is a `dlq retry`.
    fn journal_of_group(&self, is_canary: bool, entries: &[JournalEntry]) -> Vec<JournalEntry> {
        let tagged = self.messages.keys().filter(|it| self.release.message(**it).is_tagged_new);
        let mut journal = vec![(0, AppEvent::TaggedNew(tagged.copied().collect()))];
        for (instance, event) in entries {
            let is_own = self.consumers.get(instance).is_some_and(|it| it.is_canary == is_canary);
            match event {
                AppEvent::CanaryBegan(CanaryCommand::Return) if !is_canary => {
                    let selected =
                        self.messages.iter().filter(|it| self.may_be_selected(*it.0, it.1));
                    let retry = (0, AppEvent::Retrying(selected.map(|it| *it.0).collect()));
                    // A canary that still runs can fail a returned message, which is returned again.
                    let times = 1 + usize::from(self.release.runs_during_return);
                    journal.extend(std::iter::repeat_n(retry, times));
                }
                AppEvent::FaultBegan | AppEvent::FaultEnding => journal.push((0, event.clone())),
                AppEvent::Drained | AppEvent::DeadLetters(_) => {}
                _ if is_own => journal.push((*instance, event.clone())),
                _ => {}
            }
        }
        journal
    }
}

#[cfg(test)]
mod tests;
