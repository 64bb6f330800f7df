//! What a healed cluster must hold, derived from the steps and their results alone.
//!
//! Invariants:
//! - a step that failed may have applied, and one that a restore may have undone counts as failed;
//! - nothing depends on how long a step took.

mod definitions;
mod groups;
mod knowledge;
mod messages;

use crate::driver::{Observation, Outcome, Setup, Status};
use crate::step::{Fields, MessageNumber, Object, Step, Topic};
use definitions::Definitions;
use groups::Groups;
use knowledge::Knowledge;
use messages::Messages;
use std::collections::BTreeSet;

/// What a history can break.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rule {
    /// An acknowledged message is gone, and no command, retention or restore accounts for it.
    Lost,
    /// A group has not received a message that was sent after it began.
    Skipped,
    /// A group has received a message from before its committed offset.
    Repeated,
    /// An object is missing, or a field does not have its last named value on every broker.
    Reverted,
    /// What was deleted or has expired is still there.
    Undeleted,
    /// A move does not end.
    Stuck,
    /// The healed cluster refuses a read, a send or a repeated create.
    Unavailable,
    /// A server has crashed, or does not start.
    Crashed,
}

/// A broken rule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    /// The rule.
    pub rule: Rule,
    /// The messages or objects that break it.
    pub detail: String,
}

/// A step of the journal.
struct Event<'a> {
    index: usize,
    step: &'a Step,
    outcome: &'a Outcome,
    /// It has succeeded in whole, and no restore has undone it.
    is_certain: bool,
}

pub(crate) struct Oracle {
    knowledge: Knowledge,
    definitions: Definitions,
    messages: Messages,
    groups: Groups,
}

impl Oracle {
    pub(crate) fn new(setup: &Setup, journal: &[(Step, Outcome)]) -> Oracle {
        let mut knowledge = Knowledge::new(setup);
        let mut definitions = Definitions::default();
        let mut messages = Messages::default();
        let mut groups = Groups::default();
        let undone = undone_by_restores(journal);
        for (index, (step, outcome)) in journal.iter().enumerate() {
            // The refusal of a repeated command must excuse no later loss.
            let is_void = outcome.status != Status::Done && knowledge.changes_nothing(step);
            let step = if is_void { &Step::Wait { ms: 0 } } else { step };
            let is_certain = outcome.status == Status::Done && !undone.contains(&index);
            let event = Event { index, step, outcome, is_certain };
            knowledge.apply(&event);
            definitions.apply(&event, &knowledge);
            messages.apply(&event, &knowledge, &definitions);
            groups.apply(&event, &knowledge, &messages);
        }
        Oracle { knowledge, definitions, messages, groups }
    }

    /// With `has_consumed`, all groups have read their topics to the end.
    pub(crate) fn judge(&self, seen: &Observation, has_consumed: bool) -> Vec<Violation> {
        let mut violations = self.messages.judge(seen, &self.definitions);
        violations.extend(self.groups.judge(seen, has_consumed));
        violations.extend(self.definitions.judge(seen, &self.knowledge));
        if !seen.moves.is_empty() {
            violations.push(Violation { rule: Rule::Stuck, detail: seen.moves.join("; ") });
        }
        violations
    }

    /// Whether the topic must exist, with a host for each queue.
    pub(crate) fn is_usable(&self, topic: Topic) -> bool {
        self.definitions.must_exist(Object::Topic(topic))
    }

    pub(crate) fn must_expire(&self, topic: Topic) -> bool {
        self.definitions.must_expire(topic)
    }

    /// The named fields that can have only one value.
    pub(crate) fn certain_fields(&self, object: Object) -> Fields {
        self.definitions.certain_fields(object)
    }
}

impl Event<'_> {
    fn numbers(&self) -> impl Iterator<Item = MessageNumber> {
        self.outcome.messages.iter().map(|(number, _)| *number)
    }
}

/// The indices of the steps between a backup and its restore. If a broker was decommissioned in
/// between, the restored one may have been the only heir to all that came before.
fn undone_by_restores(journal: &[(Step, Outcome)]) -> BTreeSet<usize> {
    let mut undone = BTreeSet::new();
    for (end, (step, _)) in journal.iter().enumerate() {
        let Step::Restore(broker) = step else { continue };
        let backup = journal[..end].iter().rposition(|(step, _)| *step == Step::Backup(*broker));
        let backup = backup.expect("a restore has a backup");
        let inherits = journal[backup..end].iter().any(|it| matches!(it.0, Step::Decommission(_)));
        undone.extend(if inherits { 0..end } else { backup..end });
    }
    undone
}

/// A violation by these messages, if there are any.
fn violation(
    rule: Rule,
    what: &str,
    numbers: impl Iterator<Item = MessageNumber>,
) -> Option<Violation> {
    let numbers = ranges(numbers);
    (!numbers.is_empty()).then(|| Violation { rule, detail: format!("{what}: {numbers}") })
}

/// Numbers as in `1-4,7`.
pub(crate) fn ranges(numbers: impl Iterator<Item = MessageNumber>) -> String {
    let numbers = Vec::from_iter(numbers.collect::<BTreeSet<_>>());
    let runs = numbers.chunk_by(|before, next| before + 1 == *next).map(|run| match run {
        [first, .., last] => format!("{first}-{last}"),
        _ => run[0].to_string(),
    });
    runs.collect::<Vec<_>>().join(",")
}
