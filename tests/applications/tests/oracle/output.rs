//! The rules for sends: the output topic has what was acknowledged, once and in order, and nothing
//! that was refused or recalled. A message group has one queue, and no gap that its sender has not seen.

use super::{AppViolationKind, Findings};
use crate::instance::output_sender;
use crate::journal::{AppEvent, JournalEntry};
use crate::plan::{AppPlan, HandlerSendMode, InstanceFault};
use ringmq_test_support::safety::SafetyException;
use std::collections::{BTreeMap, BTreeSet};

pub(super) fn check(plan: &AppPlan, entries: &[JournalEntry], findings: &mut Findings) {
    check_rejections(plan, entries, findings);
    let mut acknowledged = BTreeSet::new();
    // Output that must not be stored, with the reason.
    let mut forbidden = Vec::new();
    for (_, event) in entries {
        match event {
            AppEvent::Sent(id) => acknowledged.extend([*id]),
            AppEvent::SendFailed { id, maybe_stored: false, error } => {
                forbidden.push((id, error.as_str()))
            }
            AppEvent::Recalled(id) => forbidden.push((id, "a recall")),
            AppEvent::Stored(queues) => {
                let stored = check_order_and_copies(plan, queues, &acknowledged, findings);
                check_gaps(plan, entries, &stored, findings);
                if let Some(id) = acknowledged.difference(&stored).next() {
                    findings
                        .report(AppViolationKind::Lost, format!("output {id} was acknowledged"));
                }
                if let Some((id, reason)) = forbidden.iter().find(|(id, _)| stored.contains(id)) {
                    let detail = format!("output {id} is stored after {reason}");
                    findings.report(AppViolationKind::Phantom, detail);
                }
            }
            _ => {}
        }
    }
}

fn message_group(plan: &AppPlan, id: u64) -> Option<u64> {
    plan.message_group(id).filter(|_| plan.has_output_groups())
}

/// A master whose only slave is down rejects sends. It stores only those that were in flight when its
/// shard noticed, which happens twice if the slave's last acknowledgement has brought it back in sync.
fn check_rejections(plan: &AppPlan, entries: &[JournalEntry], findings: &mut Findings) {
    // Any number of enqueued messages can be in flight.
    if plan.fault != InstanceFault::SlaveOutage || plan.output != HandlerSendMode::Send {
        return;
    }
    let events = entries.iter().map(|(_, event)| event);
    let events = events.skip_while(|it| **it != AppEvent::FaultBegan);
    let events = events.take_while(|it| **it != AppEvent::FaultEnding);
    let mut under_replicated = events.filter_map(|event| match event {
        AppEvent::SendFailed { id, error, .. } if error.starts_with("StoredWeaker") => Some(id),
        _ => None,
    });
    if let Some(id) = under_replicated.nth(2 * plan.queues as usize) {
        let detail = format!("output {id} has failed and is stored, long after the slave's end");
        findings.report(AppViolationKind::Phantom, detail);
    }
}

/// An enqueued message is stored only if its predecessor is, or if the sender has seen an error of
/// their message group in between.
fn check_gaps(
    plan: &AppPlan,
    entries: &[JournalEntry],
    stored: &BTreeSet<u64>,
    findings: &mut Findings,
) {
    let mut last_enqueued = BTreeMap::new();
    for (instance, event) in entries {
        let (AppEvent::Enqueued(id) | AppEvent::SendFailed { id, .. }) = event else { continue };
        let Some(group) = message_group(plan, *id) else { continue };
        if matches!(event, AppEvent::SendFailed { .. }) {
            last_enqueued.remove(&(instance, group));
        } else if let Some(earlier) = last_enqueued.insert((instance, group), *id)
            && stored.contains(id)
            && !stored.contains(&earlier)
        {
            let detail = format!("output {id} is stored without {earlier}");
            findings.report(AppViolationKind::Reordered, detail);
        }
    }
}

/// A message group's stored numbers are in one queue, and only rise. Returns all that are stored.
fn check_order_and_copies(
    plan: &AppPlan,
    queues: &[Vec<u64>],
    acknowledged: &BTreeSet<u64>,
    findings: &mut Findings,
) -> BTreeSet<u64> {
    let mut stored = BTreeSet::new();
    let mut queue_by_group = BTreeMap::new();
    for (index, queue) in queues.iter().enumerate() {
        let mut latest = BTreeMap::new();
        for &id in queue {
            let group = message_group(plan, id);
            if group.is_some_and(|it| *queue_by_group.entry(it).or_insert(index) != index) {
                let detail = format!("the message group of output {id} is in two queues");
                findings.report(AppViolationKind::Reordered, detail);
            }
            let later = group.and_then(|it| latest.get(&it).copied()).filter(|it| *it > id);
            if let Some(later) = later {
                // A broker cannot tell that one process has given up a send before another began.
                let is_abandoned =
                    !acknowledged.contains(&id) && output_sender(later) != output_sender(id);
                let exception = is_abandoned.then_some(SafetyException::FailedSend);
                let detail = format!("output {id} is stored after {later}");
                findings.report_unless(exception, AppViolationKind::Reordered, detail);
            } else if acknowledged.contains(&id) {
                latest.extend(group.map(|group| (group, id)));
            }
            if !stored.insert(id) {
                // Only a retry that has left its broker for another is not deduplicated. After a
                // lost response, its broker is there at once.
                let may_wait =
                    plan.has_fault(output_sender(id)) && plan.fault != InstanceFault::LostResponse;
                let may_repeat = group.is_none() && plan.brokers > 1 && may_wait;
                let exception = may_repeat.then_some(SafetyException::SendRetry);
                let detail = format!("output {id} is stored twice");
                findings.report_unless(exception, AppViolationKind::Repeated, detail);
            }
        }
    }
    stored
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::AppKind;
    use AppEvent::{Enqueued, FaultBegan, FaultEnding, Stored};
    use AppViolationKind::{Phantom, Reordered, Repeated};

    /// The rules that a sender breaks, with one queue on each of two brokers.
    fn broken_rules(
        fault: InstanceFault,
        groups: u64,
        events: &[AppEvent],
    ) -> Vec<AppViolationKind> {
        let plan = AppPlan {
            kind: AppKind::Sender,
            brokers: 2,
            queues: 1,
            message_groups: groups,
            output: HandlerSendMode::Send,
            fault,
            ..AppPlan::from_seed(0)
        };
        let entries = Vec::from_iter(events.iter().map(|event| (0, event.clone())));
        let mut findings = Findings::default();
        check(&plan, &entries, &mut findings);
        findings.violations.into_keys().collect()
    }

    fn failed(id: u64) -> AppEvent {
        AppEvent::SendFailed { id, maybe_stored: true, error: "StoredWeaker".to_owned() }
    }

    #[test]
    fn a_message_group_has_one_queue_and_only_gaps_that_its_sender_has_seen() {
        let broken = |events: &[AppEvent]| broken_rules(InstanceFault::Restart, 1, events);
        assert_eq!(broken(&[Stored(vec![vec![0], vec![1]])]), [Reordered]);
        let gap = || Stored(vec![vec![1]]);
        assert_eq!(broken(&[Enqueued(0), Enqueued(1), failed(0), gap()]), [Reordered]);
        assert_eq!(broken(&[Enqueued(0), failed(0), Enqueued(1), gap()]), []);
    }

    #[test]
    fn a_lost_response_excuses_no_copy() {
        let events = [Stored(vec![vec![0], vec![0]])];
        assert_eq!(broken_rules(InstanceFault::LostResponse, 0, &events), [Repeated]);
        assert_eq!(broken_rules(InstanceFault::Restart, 0, &events), []);
    }

    #[test]
    fn a_master_without_its_slave_stores_only_the_sends_in_flight() {
        let broken = |events: &[AppEvent]| broken_rules(InstanceFault::SlaveOutage, 0, events);
        assert_eq!(broken(&[FaultBegan, failed(0), failed(1), failed(2)]), [Phantom]);
        assert_eq!(broken(&[FaultBegan, failed(0), failed(1), FaultEnding, failed(2)]), []);
    }
}
