//! What a healed cluster must hold, derived from the steps and their results alone.
//!
//! Invariants:
//! - a step that failed may have applied, and one that a restore may have undone counts as failed;
//! - nothing depends on how long a step took;
//! - an acknowledged message that is missing is a violation, or counts under a named exception;
//! - a loss that no command has announced is reported by `ringmq doctor`.

mod default_retention;
mod definitions;
mod groups;
mod knowledge;
mod messages;
mod offsets;
mod traffic;

use crate::driver::{ClusterObservation, ClusterSetup, StepOutcome, StepStatus};
use crate::step::{FieldValues, HistoryStep, HistoryTopic, MessageNumber, MetadataObject};
use definitions::ExpectedDefinitions;
use groups::GroupModel;
use knowledge::BrokerKnowledge;
use messages::MessageModel;
use offsets::OffsetModel;
use ringmq_test_support::safety::ExcuseCounts;
use std::collections::BTreeSet;
use traffic::TrafficModel;

/// The traffic's numbers have many gaps, which makes their list long.
const REPORTED_NUMBERS_BYTES_MAX: usize = 400;

/// The ways in which a history can violate the cluster's guarantees.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum HistoryViolationKind {
    /// An acknowledged message is gone, and no command, retention or restore accounts for it.
    Lost,
    /// A message is gone under an exception, and neither a command nor `ringmq doctor` says so.
    Unreported,
    /// A queue has given an offset again, after its move or after a loss of data.
    ReusedOffset,
    /// A group has received a message after a later one of its message group.
    Reordered,
    /// A group has not received a message that was sent after it began.
    Skipped,
    /// A group has received a message from before its committed offset.
    Repeated,
    /// An object is missing, or a field does not have the value that was last set on every broker.
    Reverted,
    /// What was deleted or has expired is still there.
    Undeleted,
    /// A move does not end.
    Stuck,
    /// The healed cluster rejects a read, a send or a repeated create.
    Unavailable,
    /// A client does not read its own writes.
    Invisible,
    /// A server has crashed, or does not start.
    Crashed,
}

/// A broken rule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HistoryViolation {
    /// The rule that is broken.
    pub rule: HistoryViolationKind,
    /// The messages or objects that break it.
    pub detail: String,
}

/// A performed step with its outcome, as the oracle's models get it.
struct JournaledStep<'a> {
    index: usize,
    step: &'a HistoryStep,
    outcome: &'a StepOutcome,
    /// The step has succeeded completely, and no restore has undone it.
    has_surely_applied: bool,
}

pub(crate) struct HistoryOracle {
    knowledge: BrokerKnowledge,
    definitions: ExpectedDefinitions,
    messages: MessageModel,
    groups: GroupModel,
    traffic: TrafficModel,
    offsets: OffsetModel,
}

impl HistoryOracle {
    pub(crate) fn new(
        setup: &ClusterSetup,
        journal: &[(HistoryStep, StepOutcome)],
    ) -> HistoryOracle {
        let mut knowledge = BrokerKnowledge::new(setup);
        let mut definitions = ExpectedDefinitions::default();
        let mut messages = MessageModel::default();
        let mut groups = GroupModel::default();
        let mut traffic = TrafficModel::default();
        let mut offsets = OffsetModel::default();
        let undone = undone_by_restores(journal);
        for (index, (step, outcome)) in journal.iter().enumerate() {
            // The rejection of a repeated command must excuse no later loss.
            let is_no_op = outcome.status != StepStatus::Done && knowledge.is_no_op(step);
            let step = if is_no_op { &HistoryStep::Wait { ms: 0 } } else { step };
            let is_certain = outcome.status == StepStatus::Done
                && outcome.failed_over.is_none()
                && !undone.contains(&index);
            let event = JournaledStep { index, step, outcome, has_surely_applied: is_certain };
            knowledge.apply(&event);
            definitions.apply(&event, &knowledge);
            messages.apply(&event, &knowledge, &definitions);
            groups.apply(&event, &knowledge, &messages);
            traffic.apply(&event);
            offsets.apply(&event);
        }
        HistoryOracle { knowledge, definitions, messages, groups, traffic, offsets }
    }

    /// Compares an observation with the models. With `has_consumed`, all groups have read their
    /// topics to the end.
    pub(crate) fn check(
        &self,
        observation: &ClusterObservation,
        has_consumed: bool,
        excused: &mut ExcuseCounts,
    ) -> Vec<HistoryViolation> {
        let mut violations = self.messages.check(observation, &self.definitions, excused);
        violations.extend(self.messages.check_reports(observation, &self.knowledge));
        violations.extend(self.traffic.check(observation, &self.messages, has_consumed));
        violations.extend(self.offsets.check(&self.knowledge));
        violations.extend(self.groups.check(observation, has_consumed, excused));
        violations.extend(self.definitions.check(observation, &self.knowledge));
        if !observation.unfinished_moves.is_empty() {
            violations.push(HistoryViolation {
                rule: HistoryViolationKind::Stuck,
                detail: observation.unfinished_moves.join("; "),
            });
        }
        violations
    }

    /// Whether the topic must exist, with a host for each queue.
    pub(crate) fn is_usable(&self, topic: HistoryTopic) -> bool {
        self.definitions.must_exist(MetadataObject::Topic(topic))
    }

    pub(crate) fn must_expire(&self, topic: HistoryTopic) -> bool {
        self.definitions.must_expire(topic)
    }

    /// The explicitly set fields that can have only one value.
    pub(crate) fn fields_with_known_value(&self, object: MetadataObject) -> FieldValues {
        self.definitions.fields_with_known_value(object)
    }
}

impl JournaledStep<'_> {
    fn message_numbers(&self) -> impl Iterator<Item = MessageNumber> {
        self.outcome.reported_messages.iter().map(|(number, _)| *number)
    }
}

/// The indices of the steps between a backup and its restore. If a broker was decommissioned in
/// between, the restored one may have been the only remaining holder of all earlier state.
fn undone_by_restores(journal: &[(HistoryStep, StepOutcome)]) -> BTreeSet<usize> {
    let mut undone = BTreeSet::new();
    for (end, (step, _)) in journal.iter().enumerate() {
        let HistoryStep::Restore(broker) = step else { continue };
        let backup =
            journal[..end].iter().rposition(|(step, _)| *step == HistoryStep::Backup(*broker));
        let backup = backup.expect("a restore has a backup");
        let inherits =
            journal[backup..end].iter().any(|it| matches!(it.0, HistoryStep::Decommission(_)));
        undone.extend(if inherits { 0..end } else { backup..end });
    }
    undone
}

/// A violation by these messages, if there are any.
fn violation_for(
    rule: HistoryViolationKind,
    what: &str,
    numbers: impl Iterator<Item = MessageNumber>,
) -> Option<HistoryViolation> {
    let mut numbers = format_ranges(numbers);
    numbers.truncate(REPORTED_NUMBERS_BYTES_MAX);
    (!numbers.is_empty()).then(|| HistoryViolation { rule, detail: format!("{what}: {numbers}") })
}

/// Formats numbers as in `1-4,7`.
pub(crate) fn format_ranges(numbers: impl Iterator<Item = MessageNumber>) -> String {
    let numbers = Vec::from_iter(numbers.collect::<BTreeSet<_>>());
    let runs = numbers.chunk_by(|before, next| before + 1 == *next).map(|run| match run {
        [first, .., last] => format!("{first}-{last}"),
        _ => run[0].to_string(),
    });
    runs.collect::<Vec<_>>().join(",")
}
