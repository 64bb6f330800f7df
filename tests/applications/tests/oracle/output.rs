//! The rules for sends: the output topic has what was acknowledged, once and in order, and nothing
//! that was refused or recalled.

use super::{AppViolationKind, Findings};
use crate::instance::output_sender;
use crate::journal::{AppEvent, JournalEntry};
use crate::plan::AppPlan;
use ringmq_test_support::safety::SafetyException;
use std::collections::{BTreeMap, BTreeSet};

pub(super) fn check(plan: &AppPlan, entries: &[JournalEntry], findings: &mut Findings) {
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

/// A message group's stored numbers only rise. Returns all that are stored.
fn check_order_and_copies(
    plan: &AppPlan,
    queues: &[Vec<u64>],
    acknowledged: &BTreeSet<u64>,
    findings: &mut Findings,
) -> BTreeSet<u64> {
    let mut stored = BTreeSet::new();
    for queue in queues {
        let mut latest = BTreeMap::new();
        for &id in queue {
            let group = plan.message_group(id).filter(|_| plan.is_output_fifo());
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
                // Only a retry that has left its broker for another is not deduplicated.
                let may_repeat =
                    group.is_none() && plan.brokers > 1 && plan.has_fault(output_sender(id));
                let exception = may_repeat.then_some(SafetyException::SendRetry);
                let detail = format!("output {id} is stored twice");
                findings.report_unless(exception, AppViolationKind::Repeated, detail);
            }
        }
    }
    stored
}
