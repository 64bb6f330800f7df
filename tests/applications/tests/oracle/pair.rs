//! The rules for a pair: what its two instances may repeat, overlap and commit, given the one fault
//! and the one ending of the first.

use super::{AppViolationKind, Findings, InputPosition};
use crate::journal::{AppEvent, FIRST_INSTANCE, HandlerOutcome, JournalEntry, SECOND_INSTANCE};
use crate::plan::{
    AMPLE_CLOSE_TIMEOUT_MS, AppKind, AppPlan, AppThreadingModel, ExitMode, HandlerFault,
    InstanceFault,
};
use ringmq_test_support::safety::SafetyException;
use std::collections::BTreeSet;

struct PairOracle<'a> {
    plan: &'a AppPlan,
    positions: &'a [InputPosition],
    instances: [InstanceHistory; 2],
    is_in_fault: bool,
    has_fault_ended: bool,
    /// Queues that the second instance has read during the fault.
    queues_taken_over: BTreeSet<usize>,
    /// The messages of the call that outlasts a rebalance or the listener timeout.
    slow_call: &'a [u64],
    /// Number of messages in calls that may have been frozen between the client's check and their
    /// journal entry.
    maybe_frozen_deliveries: u64,
    committed_offsets: Vec<u64>,
    /// Messages that `commit` has covered.
    committed_messages: Vec<u64>,
    /// What the next offsets must cover: the messages of `commit`, and those of graceful shutdowns.
    expected_after_commit: Vec<u64>,
    expected_after_shutdown: Vec<u64>,
    findings: &'a mut Findings,
}

/// What one instance has done so far.
#[derive(Default)]
struct InstanceHistory {
    running_calls: u64,
    /// The messages of the running calls.
    running_messages: Vec<u64>,
    last_poll: Vec<u64>,
    has_polled_after_fault: bool,
    /// What the client had handed out when the fault struck, or before it could notice the fault.
    /// The instance may process these after it has lost their queues.
    in_hand: BTreeSet<u64>,
    /// Messages whose first call anywhere it began after the fault.
    begun_after_fault: BTreeSet<u64>,
    /// Queues in which one of those was committed, so that the fault is over for them.
    recovered_queues: BTreeSet<usize>,
    /// Messages that it began in a recovered queue.
    beyond_fault: BTreeSet<u64>,
    processed: BTreeSet<u64>,
    failed: BTreeSet<u64>,
    acked: BTreeSet<u64>,
    enqueued: Vec<u64>,
    paused_queue: Option<usize>,
    /// Its shutdown has begun, and does not promise to finish its work.
    is_aborting: bool,
    is_killed: bool,
    has_closed_ok: bool,
    has_exited: bool,
}

pub(super) fn check(
    plan: &AppPlan,
    positions: &[InputPosition],
    entries: &[JournalEntry],
    findings: &mut Findings,
) {
    let mut oracle = PairOracle {
        plan,
        positions,
        instances: Default::default(),
        is_in_fault: false,
        has_fault_ended: false,
        queues_taken_over: BTreeSet::new(),
        slow_call: &[],
        maybe_frozen_deliveries: 0,
        committed_offsets: Vec::new(),
        committed_messages: Vec::new(),
        expected_after_commit: Vec::new(),
        expected_after_shutdown: Vec::new(),
        findings,
    };
    entries.iter().for_each(|(instance, event)| oracle.apply(*instance, event));
}

impl<'a> PairOracle<'a> {
    fn apply(&mut self, instance: usize, event: &'a AppEvent) {
        let plan = self.plan;
        let history = &mut self.instances[instance];
        match event {
            AppEvent::Began(_) | AppEvent::Ended(..) if plan.kind == AppKind::Sender => {}
            AppEvent::Began(numbers) => self.on_call_started(instance, numbers),
            AppEvent::Lingers(numbers) => self.slow_call = numbers,
            AppEvent::Ended(numbers, outcome) => history.end_call(numbers, *outcome),
            AppEvent::Polled(numbers) => {
                history.last_poll.clone_from(numbers);
                if self.is_in_fault || self.has_fault_ended && !history.has_polled_after_fault {
                    history.in_hand.extend(numbers);
                }
                history.has_polled_after_fault = self.has_fault_ended;
                numbers.iter().for_each(|it| self.on_delivery(instance, *it))
            }
            AppEvent::Paused(number) => {
                history.paused_queue = Some(self.positions[*number as usize].queue)
            }
            AppEvent::Resumed => history.paused_queue = None,
            AppEvent::Interrupted => history.is_aborting = true,
            AppEvent::Committed(numbers) => self.committed_messages.extend(numbers),
            AppEvent::Acked(number) if !history.processed.contains(number) => self
                .findings
                .report(AppViolationKind::Skipped, format!("message {number} is acknowledged")),
            AppEvent::Acked(number) => history.acked.extend([number]),
            AppEvent::Enqueued(id) => history.enqueued.push(*id),
            AppEvent::SendFailed { id, error, .. } => {
                // Closing reports only the failures that the application has not seen.
                if !history.has_closed_ok {
                    history.enqueued.retain(|it| it != id);
                }
                self.on_client_error(instance, error)
            }
            AppEvent::Failed(error) | AppEvent::Closed(Err(error)) => {
                self.on_client_error(instance, error)
            }
            AppEvent::Closing => {
                // The tasks of an async client end with the runtime of `main`.
                let is_abrupt =
                    plan.ending == ExitMode::Drop && plan.api != AppThreadingModel::Blocking;
                history.is_aborting |= instance == FIRST_INSTANCE
                    && (is_abrupt || plan.limit_ms < AMPLE_CLOSE_TIMEOUT_MS);
            }
            AppEvent::Closed(Ok(())) => history.has_closed_ok = true,
            AppEvent::FaultBegan => {
                self.is_in_fault = true;
                if plan.fault == InstanceFault::Freeze && !plan.kind.is_pull() {
                    self.maybe_frozen_deliveries =
                        plan.max_concurrent_calls().saturating_sub(history.running_calls)
                            * plan.batch as u64;
                }
                history.in_hand.extend(history.running_messages.iter().chain(&history.last_poll));
            }
            AppEvent::FaultEnding => (self.is_in_fault, self.has_fault_ended) = (false, true),
            AppEvent::Killing => {
                history.is_aborting = true;
                history.is_killed = true;
            }
            AppEvent::Exited => {
                history.has_exited = true;
                let abandoned = history.running_messages.drain(..);
                history.failed.extend(abandoned.filter(|_| plan.mishap == HandlerFault::TimesOut));
            }
            AppEvent::Querying => self.on_offset_query(),
            AppEvent::Offsets(offsets) => self.check_offsets(offsets),
            AppEvent::Stored(queues) => self.check_enqueued(queues),
            _ => {}
        }
    }

    fn position(&self, number: u64) -> InputPosition {
        self.positions[number as usize]
    }

    fn is_processed(&self, number: u64) -> bool {
        self.instances.iter().any(|it| it.processed.contains(&number))
    }

    fn is_committed(&self, number: u64) -> bool {
        let InputPosition { queue, offset } = self.position(number);
        self.committed_offsets.get(queue).is_some_and(|committed| offset < *committed)
    }

    /// Whether a concurrent listener may have sent the message to the retry topic.
    fn may_be_retried(&self, number: u64) -> bool {
        let has_failed = self.instances.iter().any(|it| it.failed.contains(&number));
        let is_overdue = self.plan.mishap == HandlerFault::TimesOut
            && self.instances[FIRST_INSTANCE].running_messages.contains(&number);
        self.plan.kind == AppKind::Concurrent && (has_failed || is_overdue)
    }

    fn must_run_in_order(&self, one: u64, other: u64) -> bool {
        self.plan.kind == AppKind::Orderly
            && self.position(one).queue == self.position(other).queue
            && self.plan.message_group(one) == self.plan.message_group(other)
    }

    fn is_healthy(&self, instance: usize) -> bool {
        !self.plan.has_fault(instance) && !self.instances[instance].is_aborting
    }

    /// A rebalance waits only 8 s for concurrent calls. The next owner then repeats messages of the
    /// call's queue, and a close at that time says so.
    fn call_outlasts_rebalance(&self) -> bool {
        self.plan.kind == AppKind::Concurrent
            && self.plan.joins
            && self.plan.mishap == HandlerFault::Lingers
            && !self.slow_call.is_empty()
    }

    /// Why a message that the instance has processed may not count as consumed.
    fn excuse_for_uncommitted(&self, instance: usize, number: u64) -> Option<SafetyException> {
        let plan = self.plan;
        let history = &self.instances[instance];
        let is_first = instance == FIRST_INSTANCE;
        let is_slow = is_first
            && self
                .slow_call
                .iter()
                .any(|it| self.position(*it).queue == self.position(number).queue);
        let drops_last_poll = plan.kind == AppKind::PullAutoCommit && plan.ending == ExitMode::Drop;
        if self.plan.has_fault(instance) && !history.beyond_fault.contains(&number)
            || history.is_killed
        {
            Some(SafetyException::ConsumerFailure)
        } else if history.is_aborting || is_first && drops_last_poll {
            Some(SafetyException::UnfinishedClose)
        } else if is_slow && plan.mishap == HandlerFault::TimesOut && plan.blocks {
            // A call that cannot be cancelled has failed by the time at which it succeeds.
            Some(SafetyException::ListenerTimeout)
        } else {
            (is_slow && self.call_outlasts_rebalance()).then_some(SafetyException::SlowCall)
        }
    }

    /// Why a message that the instance has processed may be delivered again. If its failure was not
    /// committed, the message is both in its queue and in the retry topic.
    fn excuse_for_repeat(&self, instance: usize, number: u64) -> Option<SafetyException> {
        let by_copy = self
            .excuse_for_uncommitted(FIRST_INSTANCE, number)
            .filter(|_| self.may_be_retried(number));
        self.excuse_for_uncommitted(instance, number).or(by_copy)
    }

    /// Whether the instance has processed the message, and no copy may be left.
    fn is_finally_consumed(&self, instance: usize, number: u64) -> bool {
        self.instances[instance].processed.contains(&number)
            && self.excuse_for_repeat(instance, number).is_none()
    }

    fn on_client_error(&mut self, instance: usize, error: &str) {
        let is_revoked = instance == FIRST_INSTANCE
            && self.call_outlasts_rebalance()
            && error.starts_with("Fenced");
        if self.is_healthy(instance) && !is_revoked {
            self.findings.report(AppViolationKind::Failed, format!("instance {instance}: {error}"));
        }
    }

    fn on_call_started(&mut self, instance: usize, numbers: &[u64]) {
        for (index, number) in numbers.iter().enumerate() {
            self.check_handler_call_start(instance, *number, &numbers[..index]);
        }
        for &number in numbers.iter().filter(|_| self.has_fault_ended) {
            let queue = self.positions[number as usize].queue;
            let is_new = !self.instances.iter().any(|it| it.has_begun(number));
            // Another instance's commit says nothing about this one.
            self.instances.iter_mut().for_each(|it| _ = it.begun_after_fault.remove(&number));
            let history = &mut self.instances[instance];
            history.begun_after_fault.extend(is_new.then_some(number));
            if is_new && history.recovered_queues.contains(&queue) {
                history.beyond_fault.insert(number);
            }
        }
        let history = &mut self.instances[instance];
        history.running_messages.extend(numbers);
        history.running_calls += 1;
    }

    fn check_handler_call_start(&mut self, instance: usize, number: u64, earlier_in_batch: &[u64]) {
        let call = format!("instance {instance} began message {number}");
        if instance == FIRST_INSTANCE && number >= self.plan.first_second_instance_message() {
            self.findings.report(AppViolationKind::NotSubscribed, call.clone());
        }
        if self.plan.kind.is_push() {
            self.on_delivery(instance, number);
        }
        let earlier = (0..number).rfind(|it| self.must_run_in_order(*it, number));
        if let Some(earlier) =
            earlier.filter(|it| !self.is_processed(*it) && !earlier_in_batch.contains(it))
        {
            self.findings.report(
                AppViolationKind::Reordered,
                format!("{call} before {earlier} was processed"),
            );
        }
        if self.instances[instance].running_calls >= self.plan.concurrency {
            self.findings
                .report(AppViolationKind::Overlap, format!("{call} beyond its concurrency"));
        }
        for other in [FIRST_INSTANCE, SECOND_INSTANCE] {
            self.check_repeat(instance, other, number, &call);
            self.check_overlap(instance, other, number, &call);
        }
    }

    fn check_repeat(&mut self, instance: usize, other: usize, number: u64, call: &str) {
        let history = &self.instances[other];
        if !history.processed.contains(&number) {
            return;
        }
        let has_timed_out =
            self.plan.mishap == HandlerFault::TimesOut && self.slow_call.contains(&number);
        let has_copy = has_timed_out || self.may_be_retried(number);
        let is_settled = history.acked.contains(&number) || self.is_committed(number) && !has_copy;
        let by_other = self.excuse_for_repeat(other, number).filter(|_| !is_settled);
        // `on_delivery` checks that the client has not handed it out too late.
        let exception =
            if by_other.is_none() && other != instance && self.was_in_hand(instance, number) {
                Some(SafetyException::ConsumerFailure)
            } else {
                by_other
            };
        let detail = format!("{call}, which instance {other} had processed");
        self.findings.report_unless(exception, AppViolationKind::Repeated, detail);
    }

    /// Whether the client may have handed out the message before it could notice the instance's fault.
    fn was_in_hand(&mut self, instance: usize, number: u64) -> bool {
        let may_be_frozen = instance == FIRST_INSTANCE && self.maybe_frozen_deliveries > 0;
        if may_be_frozen && self.instances[instance].in_hand.insert(number) {
            self.maybe_frozen_deliveries -= 1;
        }
        self.plan.has_fault(instance) && self.instances[instance].in_hand.contains(&number)
    }

    fn check_overlap(&mut self, instance: usize, other: usize, number: u64, call: &str) {
        let history = &self.instances[other];
        let rival = history.running_messages.iter().find(|it| self.must_run_in_order(**it, number));
        let Some(&rival) = rival.filter(|_| other == instance || !history.is_killed) else {
            return;
        };
        let detail = format!("{call} while instance {other} processed {rival}");
        if other == instance {
            return self.findings.report(AppViolationKind::Overlap, detail);
        }
        // The client cannot cancel a call in a frozen process, or one that blocks its thread.
        let of_first = if instance == FIRST_INSTANCE { number } else { rival };
        let is_uncancellable = self.plan.blocks && !self.is_healthy(other)
            || self.plan.fault == InstanceFault::Freeze
                && self.was_in_hand(FIRST_INSTANCE, of_first);
        let exception = is_uncancellable.then_some(SafetyException::BlockedCall);
        self.findings.report_unless(exception, AppViolationKind::TwoOwners, detail);
    }

    /// The client has handed a message of an assigned queue to the application.
    fn on_delivery(&mut self, instance: usize, number: u64) {
        let queue = self.position(number).queue;
        if self.instances[instance].paused_queue == Some(queue) {
            self.findings.report(
                AppViolationKind::NotPaused,
                format!("instance {instance} got message {number}"),
            );
        }
        if self.may_be_retried(number) {
            return;
        }
        if instance == SECOND_INSTANCE {
            self.queues_taken_over.extend(self.is_in_fault.then_some(queue));
            return;
        }
        let is_stale = self.queues_taken_over.contains(&queue)
            && match self.plan.fault {
                // No assignment can reach the instance, so the queue has not returned to it.
                InstanceFault::Partition | InstanceFault::Disconnect => self.is_in_fault,
                // A queue that had returned would be read from its committed offset on.
                InstanceFault::Freeze => self.plan.kind.is_push() && self.is_committed(number),
                _ => false,
            };
        if is_stale
            && self.plan.fault == InstanceFault::Freeze
            && self.was_in_hand(instance, number)
        {
            // Only an orderly call is out of order then. `check_repeat` counts the repeat.
            let is_orderly = self.plan.kind == AppKind::Orderly;
            self.findings.excused.add(SafetyException::BlockedCall, is_orderly.into());
        } else if is_stale {
            self.findings.report(
                AppViolationKind::Stale,
                format!("instance 0 got message {number} after its queue had moved"),
            );
        }
    }

    fn on_offset_query(&mut self) {
        self.expected_after_commit = std::mem::take(&mut self.committed_messages);
        let ended = [FIRST_INSTANCE, SECOND_INSTANCE]
            .into_iter()
            .filter(|it| self.instances[*it].has_exited);
        let is_due = |number: &u64| ended.clone().any(|it| self.is_finally_consumed(it, *number));
        self.expected_after_shutdown = (0..self.plan.messages).filter(is_due).collect();
    }

    fn check_offsets(&mut self, offsets: &[u64]) {
        self.committed_offsets = offsets.to_vec();
        for number in 0..self.plan.messages {
            let InputPosition { queue, offset } = self.position(number);
            let committed = offsets[queue];
            for history in self.instances.iter_mut().filter(|_| offset < committed) {
                if history.begun_after_fault.contains(&number) && !history.in_hand.contains(&number)
                {
                    history.recovered_queues.insert(queue);
                }
            }
            let rule = if offset < committed {
                (!self.is_processed(number) && !self.may_be_retried(number))
                    .then_some(AppViolationKind::Skipped)
            } else if self.expected_after_commit.contains(&number) {
                Some(AppViolationKind::FalseCommit)
            } else {
                (offset == committed && self.expected_after_shutdown.contains(&number))
                    .then_some(AppViolationKind::Unfinished)
            };
            if let Some(rule) = rule {
                let detail =
                    format!("message {number} has offset {offset}; {committed} is committed");
                self.findings.report(rule, detail);
            }
        }
    }

    fn check_enqueued(&mut self, queues: &[Vec<u64>]) {
        let stored: BTreeSet<u64> = queues.iter().flatten().copied().collect();
        for instance in [FIRST_INSTANCE, SECOND_INSTANCE] {
            let history = &self.instances[instance];
            let Some(id) = history.enqueued.iter().find(|id| !stored.contains(id)) else {
                continue;
            };
            if history.has_closed_ok {
                self.findings.report(
                    AppViolationKind::Lost,
                    format!("output {id} was enqueued, and closing returned Ok"),
                );
            } else if history.has_exited && self.is_healthy(instance) {
                self.findings.report(
                    AppViolationKind::Unfinished,
                    format!("output {id} was enqueued, and is not stored"),
                );
            }
        }
    }
}

impl InstanceHistory {
    fn has_begun(&self, number: u64) -> bool {
        self.running_messages.contains(&number)
            || self.processed.contains(&number)
            || self.failed.contains(&number)
    }

    fn end_call(&mut self, numbers: &[u64], outcome: HandlerOutcome) {
        self.running_calls -= 1;
        for number in numbers {
            let index =
                self.running_messages.iter().position(|it| it == number).expect("it has begun");
            self.running_messages.swap_remove(index);
        }
        match outcome {
            HandlerOutcome::Processed => self.processed.extend(numbers),
            HandlerOutcome::Failed | HandlerOutcome::Cancelled => self.failed.extend(numbers),
        }
    }
}

#[cfg(test)]
mod tests;
