//! Checks a journal. It knows the plan and the manual, and nothing of the client's internals.
//!
//! `group` follows each input message to its end, and `output` each sent one. `pair` has the rules
//! that need to know exactly which instance a fault has hit, and when. `canary` has those
//! between the two groups of a canary release.
//!
//! Invariants:
//! - no rule reads a clock;
//! - a repeat, an overlap or a wrong order is a violation, or counts under a named exception;
//! - a violation in a prefix of a journal is also one in the whole journal.

mod canary;
mod group;
mod output;
mod pair;

use crate::journal::{AppEvent, JournalEntry};
use crate::plan::AppPlan;
use ringmq_test_support::safety::{ExcuseCounts, SafetyException};
use std::collections::BTreeMap;

pub(crate) use canary::canary_outcome;
pub(crate) use group::outstanding_messages;

/// The ways in which a run of an application can violate the client's guarantees.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum AppViolationKind {
    /// A send, `close` or `shutdown` returned `Ok`, but the message is not stored.
    Lost,
    /// A message is stored although its error or a recall said otherwise, or its broker had to reject it.
    Phantom,
    /// A message that nobody has processed is acknowledged, or an offset is committed beyond it.
    Skipped,
    /// The lag is 0, but a message is neither processed nor an unhandled dead letter.
    Missing,
    /// `commit` returned `Ok`, but the broker has a lower offset.
    FalseCommit,
    /// A message was stored or processed before its predecessor, without it, or in another queue.
    Reordered,
    /// One instance ran more calls at once than its order or concurrency allows.
    Overlap,
    /// `poll` returned a record of a paused queue.
    NotPaused,
    /// An instance got a message that its filter rejects.
    NotSubscribed,
    /// The canary got a message of the stable group, or the reverse.
    WrongGroup,
    Panic,

    /// Two instances ran orderly calls of one message group at once.
    TwoOwners,
    /// An instance got a message of a queue that it had lost.
    Stale,
    /// A graceful shutdown left work unsent or uncommitted.
    Unfinished,
    /// A call of the client failed without a fault.
    Failed,
    /// A message was processed or stored twice without a fault.
    Repeated,
    /// The canary and the stable group got the same message, and nothing had failed.
    BothGroups,
    /// A message became a dead letter without a call.
    UnseenDeadLetter,
    /// A message became a dead letter before it had failed for as long as its group allows.
    EarlyDeadLetter,
    /// A message began more calls than it has attempts, and than faults explain.
    TooManyCalls,
    /// Messages are not delivered, or an instance does not exit.
    Stuck,
}

#[derive(Debug, Clone)]
pub(crate) struct AppViolation {
    pub(crate) rule: AppViolationKind,
    pub(crate) detail: String,
}

/// Where an input message is stored.
#[derive(Debug, Clone, Copy)]
pub(crate) struct InputPosition {
    pub(crate) queue: usize,
    pub(crate) offset: u64,
}

#[derive(Default)]
struct Findings {
    /// The first violation of each rule.
    violations: BTreeMap<AppViolationKind, String>,
    excused: ExcuseCounts,
}

impl AppViolationKind {
    /// Whether a correct client can break this rule if the machine stalls for longer than a
    /// timeout.
    pub(crate) fn assumes_no_stall(self) -> bool {
        self >= AppViolationKind::TwoOwners
    }
}

/// Returns the violations, those that hold on any machine first, and what was excused.
pub(crate) fn check_journal(
    plan: &AppPlan,
    positions: &[InputPosition],
    entries: &[JournalEntry],
) -> (Vec<AppViolation>, ExcuseCounts) {
    let mut findings = Findings::default();
    for (_, event) in entries {
        match event {
            AppEvent::Panicked(text) => findings.report(AppViolationKind::Panic, text.clone()),
            AppEvent::GaveUp(what) => {
                findings.report(AppViolationKind::Stuck, format!("waited in vain for {what}"))
            }
            _ => {}
        }
    }
    if plan.canary.is_some() {
        canary::check(plan, entries, &mut findings);
    } else {
        output::check(plan, entries, &mut findings);
        group::check(plan, positions, entries, &mut findings);
    }
    if plan.deployment.is_none() {
        pair::check(plan, positions, entries, &mut findings);
    }
    let violations =
        findings.violations.into_iter().map(|(rule, detail)| AppViolation { rule, detail });
    (violations.collect(), findings.excused)
}

impl Findings {
    fn report(&mut self, rule: AppViolationKind, detail: String) {
        self.violations.entry(rule).or_insert(detail);
    }

    /// Reports a violation, unless an exception applies.
    fn report_unless(
        &mut self,
        exception: Option<SafetyException>,
        rule: AppViolationKind,
        detail: String,
    ) {
        match exception {
            Some(exception) => self.excused.add(exception, 1),
            None => self.report(rule, detail),
        }
    }
}
