//! Judges a journal. It knows the plan and the manual, and nothing of the client's internals.
//!
//! Invariants:
//! - no rule reads a clock;
//! - a violation in the beginning of a journal is also one in the whole journal.

use crate::journal::{Entry, Event, FIRST, Outcome, SECOND};
use crate::plan::{AMPLE_LIMIT_MS, Api, Ending, Fault, Kind, Mishap, Plan};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Rule {
    /// A send, `close` or `shutdown` returned `Ok`, but the message is not stored.
    Lost,
    /// A message is stored although its error or a recall said otherwise.
    Phantom,
    /// An offset is committed beyond a message that nobody has processed.
    Skipped,
    /// `commit` returned `Ok`, but the broker has a lower offset.
    FalseCommit,
    /// A message was stored or processed before its predecessor.
    Reordered,
    /// One instance ran more calls at once than its order or concurrency allows.
    Overlap,
    /// `poll` returned a record of a paused queue.
    NotPaused,
    /// An instance got a message that only the other one subscribes to.
    NotSubscribed,
    Panic,

    /// Two instances ran orderly calls of one message group at once.
    TwoOwners,
    /// An instance got a message of a queue that it had lost.
    Stale,
    /// A graceful ending left work unsent or uncommitted.
    Unfinished,
    /// A call of the client failed without a fault.
    Failed,
    /// A message was processed or stored twice without a fault.
    Repeated,
    /// Messages are not delivered, or an instance does not exit.
    Stuck,
}

#[derive(Debug, Clone)]
pub(crate) struct Violation {
    pub(crate) rule: Rule,
    pub(crate) detail: String,
}

/// Where an input message is stored.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Position {
    pub(crate) queue: usize,
    pub(crate) offset: u64,
}

struct Oracle<'a> {
    plan: &'a Plan,
    positions: &'a [Position],
    instances: [History; 2],
    is_in_fault: bool,
    /// Queues that the second instance has read during the fault.
    taken_over: BTreeSet<usize>,
    /// Messages of calls that may have been frozen between the client's check and their entry.
    in_transit: u64,
    offsets: Vec<u64>,
    /// Messages that `commit` has covered.
    committed: Vec<u64>,
    /// What the next offsets must cover: those of `commit`, and those of graceful endings.
    due_by_commit: Vec<u64>,
    due_by_ending: Vec<u64>,
    sent: BTreeSet<u64>,
    /// Output that must not be stored, with the reason.
    denied: Vec<(u64, &'a str)>,
    /// The first violation of each rule.
    violations: BTreeMap<Rule, String>,
}

/// What one instance has done so far.
#[derive(Default)]
struct History {
    calls: u64,
    /// The messages of these calls.
    running: Vec<u64>,
    processed: BTreeSet<u64>,
    failed: BTreeSet<u64>,
    acked: BTreeSet<u64>,
    enqueued: Vec<u64>,
    paused_queue: Option<usize>,
    /// Its ending has begun, and does not promise to finish its work.
    is_aborting: bool,
    is_killed: bool,
    has_closed_ok: bool,
    has_exited: bool,
}

impl Rule {
    /// Whether a correct client can break it if the machine stalls for longer than a timeout.
    pub(crate) fn assumes_no_stall(self) -> bool {
        self >= Rule::TwoOwners
    }
}

/// Returns the violations, those that hold on any machine first.
pub(crate) fn judge(plan: &Plan, positions: &[Position], entries: &[Entry]) -> Vec<Violation> {
    let mut oracle = Oracle {
        plan,
        positions,
        instances: Default::default(),
        is_in_fault: false,
        taken_over: BTreeSet::new(),
        in_transit: 0,
        offsets: Vec::new(),
        committed: Vec::new(),
        due_by_commit: Vec::new(),
        due_by_ending: Vec::new(),
        sent: BTreeSet::new(),
        denied: Vec::new(),
        violations: BTreeMap::new(),
    };
    entries.iter().for_each(|(instance, event)| oracle.apply(*instance, event));
    oracle.violations.into_iter().map(|(rule, detail)| Violation { rule, detail }).collect()
}

impl<'a> Oracle<'a> {
    fn apply(&mut self, instance: usize, event: &'a Event) {
        let plan = self.plan;
        let history = &mut self.instances[instance];
        match event {
            Event::Began(_) | Event::Ended(..) if plan.kind == Kind::Sender => {}
            Event::Began(numbers) => self.began(instance, numbers),
            Event::Ended(numbers, outcome) => history.end_call(numbers, *outcome),
            Event::Polled(numbers) => numbers.iter().for_each(|it| self.delivered(instance, *it)),
            Event::Paused(number) => {
                history.paused_queue = Some(self.positions[*number as usize].queue)
            }
            Event::Resumed => history.paused_queue = None,
            Event::Interrupted => history.is_aborting = true,
            Event::Committed(numbers) => self.committed.extend(numbers),
            Event::Acked(number) => history.acked.extend([number]),
            Event::Enqueued(id) => history.enqueued.push(*id),
            Event::Sent(id) => self.sent.extend([id]),
            Event::SendFailed { id, maybe_stored, error } => {
                self.denied.extend((!maybe_stored).then_some((*id, error.as_str())));
                self.failed(instance, error);
            }
            Event::Recalled(id) => self.denied.push((*id, "a recall")),
            Event::Failed(error) | Event::Closed(Err(error)) => self.failed(instance, error),
            Event::Panicked(text) => self.report(Rule::Panic, text.clone()),
            Event::Closing => {
                // The tasks of an async client end with the runtime of `main`.
                let is_abrupt = plan.ending == Ending::Drop && plan.api != Api::Blocking;
                history.is_aborting |=
                    instance == FIRST && (is_abrupt || plan.limit_ms < AMPLE_LIMIT_MS);
            }
            Event::Closed(Ok(())) => history.has_closed_ok = true,
            Event::Stalled | Event::Subscribed => {}
            Event::FaultBegan => {
                self.is_in_fault = true;
                self.in_transit =
                    plan.calls_max().saturating_sub(history.calls) * plan.batch as u64;
            }
            Event::FaultEnding => self.is_in_fault = false,
            Event::Killing => {
                history.is_aborting = true;
                history.is_killed = true;
            }
            Event::Exited => {
                history.has_exited = true;
                let abandoned = history.running.drain(..);
                history.failed.extend(abandoned.filter(|_| plan.mishap == Mishap::TimesOut));
            }
            Event::Querying => self.querying(),
            Event::Offsets(offsets) => self.check_offsets(offsets),
            Event::Stored(queues) => self.check_output(queues),
            Event::GaveUp(what) => self.report(Rule::Stuck, format!("waited in vain for {what}")),
        }
    }

    fn report(&mut self, rule: Rule, detail: String) {
        self.violations.entry(rule).or_insert(detail);
    }

    fn position(&self, number: u64) -> Position {
        self.positions[number as usize]
    }

    fn is_processed(&self, number: u64) -> bool {
        self.instances.iter().any(|it| it.processed.contains(&number))
    }

    fn is_committed(&self, number: u64) -> bool {
        let Position { queue, offset } = self.position(number);
        self.offsets.get(queue).is_some_and(|committed| offset < *committed)
    }

    /// Whether a concurrent listener may have sent the message to the retry topic.
    fn may_be_retried(&self, number: u64) -> bool {
        let has_failed = self.instances.iter().any(|it| it.failed.contains(&number));
        let is_overdue =
            self.plan.mishap == Mishap::TimesOut && self.instances[FIRST].running.contains(&number);
        self.plan.kind == Kind::Concurrent && (has_failed || is_overdue)
    }

    fn are_ordered(&self, one: u64, other: u64) -> bool {
        self.plan.kind == Kind::Orderly
            && self.position(one).queue == self.position(other).queue
            && self.plan.message_group(one) == self.plan.message_group(other)
    }

    fn is_healthy(&self, instance: usize) -> bool {
        self.plan.fault == Fault::None && !self.instances[instance].is_aborting
    }

    /// A rebalance waits only 8 s for concurrent calls. The next owner then repeats messages, and a
    /// close at that time says so.
    fn outlasts_rebalance(&self) -> bool {
        self.plan.kind == Kind::Concurrent && self.plan.joins && self.plan.mishap == Mishap::Lingers
    }

    /// Whether all that the instance processes must count as consumed.
    fn keeps_progress(&self, instance: usize) -> bool {
        let plan = self.plan;
        let drops_last_poll = plan.kind == Kind::PullAutoCommit && plan.ending == Ending::Drop;
        // A call that cannot be cancelled has failed by the time at which it succeeds.
        let succeeds_late = plan.mishap == Mishap::TimesOut && plan.blocks;
        let loses_progress = drops_last_poll || succeeds_late || self.outlasts_rebalance();
        self.is_healthy(instance) && (instance == SECOND || !loses_progress)
    }

    /// Whether the instance has processed the message, and no copy may be left. If a failure was not
    /// committed, the message is both in its queue and in the retry topic.
    fn has_consumed(&self, instance: usize, number: u64) -> bool {
        let has_copy = self.may_be_retried(number) && !self.keeps_progress(FIRST);
        self.instances[instance].processed.contains(&number)
            && self.keeps_progress(instance)
            && !has_copy
    }

    fn failed(&mut self, instance: usize, error: &str) {
        let is_revoked =
            instance == FIRST && self.outlasts_rebalance() && error.starts_with("Fenced");
        if self.is_healthy(instance) && !is_revoked {
            self.report(Rule::Failed, format!("instance {instance}: {error}"));
        }
    }

    fn began(&mut self, instance: usize, numbers: &[u64]) {
        for (index, number) in numbers.iter().enumerate() {
            self.check_start(instance, *number, &numbers[..index]);
        }
        let history = &mut self.instances[instance];
        history.running.extend(numbers);
        history.calls += 1;
    }

    fn check_start(&mut self, instance: usize, number: u64, earlier_in_batch: &[u64]) {
        let call = format!("instance {instance} began message {number}");
        if instance == FIRST && number >= self.plan.first_new_message() {
            self.report(Rule::NotSubscribed, call.clone());
        }
        if self.plan.kind.is_push() {
            self.delivered(instance, number);
        }
        let earlier = (0..number).rfind(|it| self.are_ordered(*it, number));
        if let Some(earlier) =
            earlier.filter(|it| !self.is_processed(*it) && !earlier_in_batch.contains(it))
        {
            self.report(Rule::Reordered, format!("{call} before {earlier} was processed"));
        }
        if self.instances[instance].calls >= self.plan.concurrency {
            self.report(Rule::Overlap, format!("{call} beyond its concurrency"));
        }
        for other in [FIRST, SECOND] {
            let history = &self.instances[other];
            let rival = history.running.iter().copied().find(|it| self.are_ordered(*it, number));
            // Nothing can cancel a call in a frozen process, or one that blocks its thread.
            let is_beyond_reach = history.is_killed
                || self.plan.fault == Fault::Freeze
                || (self.plan.blocks && !self.is_healthy(other));
            let is_acked = history.acked.contains(&number) && self.plan.fault != Fault::Freeze;
            if is_acked || self.has_consumed(other, number) {
                self.report(
                    Rule::Repeated,
                    format!("{call}, which instance {other} had processed"),
                );
            }
            if let Some(rival) = rival.filter(|_| other == instance || !is_beyond_reach) {
                let rule = if other == instance { Rule::Overlap } else { Rule::TwoOwners };
                self.report(rule, format!("{call} while instance {other} processed {rival}"));
            }
        }
    }

    /// The client has handed a message of an assigned queue to the application.
    fn delivered(&mut self, instance: usize, number: u64) {
        let queue = self.position(number).queue;
        if self.instances[instance].paused_queue == Some(queue) {
            self.report(Rule::NotPaused, format!("instance {instance} got message {number}"));
        }
        if self.may_be_retried(number) {
            return;
        }
        if instance == SECOND {
            self.taken_over.extend(self.is_in_fault.then_some(queue));
            return;
        }
        let is_stale = self.taken_over.contains(&queue)
            && match self.plan.fault {
                // No assignment can reach the instance, so the queue has not returned to it.
                Fault::Partition | Fault::Disconnect => self.is_in_fault,
                // A queue that had returned would be read from its committed offset on.
                Fault::Freeze => self.plan.kind.is_push() && self.is_committed(number),
                Fault::None | Fault::Restart => false,
            };
        if is_stale && self.plan.fault == Fault::Freeze && self.in_transit > 0 {
            self.in_transit -= 1;
        } else if is_stale {
            self.report(
                Rule::Stale,
                format!("instance 0 got message {number} after its queue had moved"),
            );
        }
    }

    fn querying(&mut self) {
        self.due_by_commit = std::mem::take(&mut self.committed);
        let ended = [FIRST, SECOND].into_iter().filter(|it| self.instances[*it].has_exited);
        let is_due = |number: &u64| ended.clone().any(|it| self.has_consumed(it, *number));
        self.due_by_ending = (0..self.plan.messages).filter(is_due).collect();
    }

    fn check_offsets(&mut self, offsets: &[u64]) {
        self.offsets = offsets.to_vec();
        for number in 0..self.plan.messages {
            let Position { queue, offset } = self.position(number);
            let committed = offsets[queue];
            let rule = if offset < committed {
                (!self.is_processed(number) && !self.may_be_retried(number))
                    .then_some(Rule::Skipped)
            } else if self.due_by_commit.contains(&number) {
                Some(Rule::FalseCommit)
            } else {
                (offset == committed && self.due_by_ending.contains(&number))
                    .then_some(Rule::Unfinished)
            };
            if let Some(rule) = rule {
                let detail =
                    format!("message {number} has offset {offset}; {committed} is committed");
                self.report(rule, detail);
            }
        }
    }

    fn check_output(&mut self, queues: &[Vec<u64>]) {
        let mut stored = BTreeSet::new();
        for queue in queues {
            let mut latest = BTreeMap::new();
            for &id in queue {
                if !stored.insert(id) {
                    if self.plan.fault == Fault::None {
                        self.report(Rule::Repeated, format!("output {id} is stored twice"));
                    }
                } else if self.plan.kind == Kind::Sender
                    && self.sent.contains(&id)
                    && let Some(group) = self.plan.message_group(id)
                    && let Some(later) = latest.insert(group, id).filter(|it| *it > id)
                {
                    self.report(Rule::Reordered, format!("output {id} is stored after {later}"));
                }
            }
        }
        if let Some(id) = self.sent.difference(&stored).next() {
            self.report(Rule::Lost, format!("output {id} was acknowledged"));
        }
        if let Some((id, reason)) = self.denied.iter().find(|(id, _)| stored.contains(id)) {
            self.report(Rule::Phantom, format!("output {id} is stored after {reason}"));
        }
        for instance in [FIRST, SECOND] {
            let history = &self.instances[instance];
            let Some(id) = history.enqueued.iter().find(|id| !stored.contains(id)) else {
                continue;
            };
            if history.has_closed_ok {
                self.report(
                    Rule::Lost,
                    format!("output {id} was enqueued, and closing returned Ok"),
                );
            } else if history.has_exited && self.is_healthy(instance) {
                self.report(
                    Rule::Unfinished,
                    format!("output {id} was enqueued, and is not stored"),
                );
            }
        }
    }
}

impl History {
    fn end_call(&mut self, numbers: &[u64], outcome: Outcome) {
        self.calls -= 1;
        for number in numbers {
            let index = self.running.iter().position(|it| it == number).expect("it has begun");
            self.running.swap_remove(index);
        }
        match outcome {
            Outcome::Processed => self.processed.extend(numbers),
            Outcome::Failed | Outcome::Cancelled => self.failed.extend(numbers),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use Event::*;

    fn began(number: u64) -> Event {
        Began(vec![number])
    }

    fn processed(number: u64) -> Event {
        Ended(vec![number], Outcome::Processed)
    }

    /// The rules that orderly listeners of one queue break, if the second instance acts in between.
    fn broken(fault: Fault, before: &[Event], second: &[Event], after: &[Event]) -> Vec<Rule> {
        let plain = Plan::draw(0).of_second_instance();
        let plan = Plan { kind: Kind::Orderly, messages: 2, message_groups: 1, fault, ..plain };
        let positions = [0, 1].map(|offset| Position { queue: 0, offset });
        let mut entries = Vec::new();
        for (instance, events) in [(FIRST, before), (SECOND, second), (FIRST, after)] {
            entries.extend(events.iter().map(|event| (instance, event.clone())));
        }
        judge(&plan, &positions, &entries).iter().map(|it| it.rule).collect()
    }

    #[test]
    fn the_last_entry_of_each_journal_breaks_its_rule() {
        for (rule, events) in [
            (Rule::Lost, vec![Sent(0), Stored(vec![])]),
            (Rule::Lost, vec![Enqueued(0), Closed(Ok(())), Stored(vec![])]),
            (Rule::Phantom, vec![Recalled(0), Stored(vec![vec![0]])]),
            (Rule::Skipped, vec![began(0), Offsets(vec![1])]),
            (Rule::FalseCommit, vec![Committed(vec![0]), Querying, Offsets(vec![0])]),
            (Rule::Reordered, vec![began(1)]),
            (Rule::Overlap, vec![began(0), began(0)]),
            (Rule::NotPaused, vec![Paused(0), Polled(vec![1])]),
            (Rule::Unfinished, vec![began(0), processed(0), Exited, Querying, Offsets(vec![0])]),
            (Rule::Unfinished, vec![Enqueued(0), Exited, Stored(vec![])]),
            (Rule::Failed, vec![Closed(Err(String::new()))]),
            (Rule::Repeated, vec![began(0), processed(0), began(0)]),
        ] {
            assert_eq!(broken(Fault::None, &events, &[], &[]), [rule]);
            assert_eq!(broken(Fault::None, &events[..events.len() - 1], &[], &[]), []);
        }
    }

    #[test]
    fn a_fault_excuses_repeats_but_no_call_after_a_takeover() {
        assert_eq!(broken(Fault::None, &[began(0)], &[began(0)], &[]), [Rule::TwoOwners]);
        let before = [began(0), FaultBegan, processed(0)];
        let second = [began(0), processed(0)];
        assert_eq!(broken(Fault::Partition, &before, &second, &[began(1)]), [Rule::Stale]);
        assert_eq!(broken(Fault::Partition, &before, &second, &[FaultEnding, began(1)]), []);
    }
}
