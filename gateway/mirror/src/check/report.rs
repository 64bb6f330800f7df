//! The result of a check.
//!
//! Invariant: a place that is neither copied nor empty has a finding against the last step, unless it is accepted.
//! What the mirror is still to copy cannot be accepted.

use super::places::{PlaceVerdict, SourcePlace};
use std::collections::BTreeMap;
use std::time::Duration;

/// A step of a migration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum MigrationStep {
    /// Consumers are switched to the target.
    Consumers,
    /// Producers that have been stopped in the source start in the target.
    Producers,
    /// The mirror and the source are stopped.
    Stop,
}

/// This and the next three are the sets of steps that a finding can block.
pub(super) const ALL_STEPS: &[MigrationStep] =
    &[MigrationStep::Consumers, MigrationStep::Producers, MigrationStep::Stop];
pub(super) const LATER_STEPS: &[MigrationStep] = &[MigrationStep::Producers, MigrationStep::Stop];
pub(super) const STOP_STEP: &[MigrationStep] = &[MigrationStep::Stop];
/// For a note: something is not migrated, and waiting does not change that.
pub(super) const NO_STEPS: &[MigrationStep] = &[];

/// Something that differs, is pending, or is not migrated.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct MigrationFinding {
    /// The steps that this finding makes unsafe.
    pub blocked_steps: &'static [MigrationStep],
    /// The category of the finding, as a stable identifier.
    pub kind: &'static str,
    /// The number of messages, queues or groups concerned.
    pub count: u64,
    /// What was found, and what to do.
    pub text: String,
    /// The place by whose name the finding can be accepted.
    pub waivable_as: Option<SourcePlace>,
}

/// A topic in both clusters.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TopicComparison {
    /// The topic's name.
    pub topic: String,
    /// The number of source queues.
    pub queues: u64,
    /// The messages that the source stores.
    pub messages: u64,
    /// Source messages whose copy has the same ID and body.
    pub identical_copies: u64,
    /// Source messages that are not copied yet.
    pub uncopied_messages: u64,
    /// Delayed messages that are pending in the source.
    pub delayed: u64,
    /// Delayed messages that are pending in both clusters.
    pub delayed_copied: u64,
    /// When the source stored its newest message, in ms since 1970.
    pub newest_ms: Option<u64>,
}

/// A consumer group in both clusters.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct GroupComparison {
    /// The group's name.
    pub group: String,
    /// Whether the group has consumers in the source.
    pub has_source_consumers: bool,
    /// Whether the group has consumers in the target.
    pub has_target_consumers: bool,
    /// Source queues of the topics that the group consumes.
    pub queues: u64,
    /// Source queues whose current offset is translated.
    pub queues_with_synced_offset: u64,
    /// Retries and unacknowledged popped messages that are only in the source.
    pub retries_pending: u64,
    /// Dead letters that are only in the source.
    pub dead_letters_pending: u64,
}

/// The result of comparing the source and target clusters.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ClusterComparison {
    /// The chosen topics.
    pub topics: Vec<TopicComparison>,
    /// The consumer groups of the chosen topics.
    pub groups: Vec<GroupComparison>,
    /// What blocks a step, or is not migrated.
    pub findings: Vec<MigrationFinding>,
    verdicts: BTreeMap<SourcePlace, PlaceVerdict>,
    /// Within this time, the source resolves transactions that it does not show.
    pub(super) check_back_interval: Duration,
}

impl ClusterComparison {
    /// Whether no finding blocks a step.
    pub fn is_safe(&self, step: MigrationStep) -> bool {
        !self.findings.iter().any(|finding| finding.blocked_steps.contains(&step))
    }

    /// What was found in a place, on all brokers.
    pub fn verdict(&self, place: SourcePlace) -> PlaceVerdict {
        self.verdicts.get(&place).copied().unwrap_or(PlaceVerdict::Empty)
    }

    /// Turns the findings of these places into notes.
    pub(super) fn waive_findings(&mut self, places: &[SourcePlace]) {
        for finding in &mut self.findings {
            if finding.waivable_as.is_some_and(|place| places.contains(&place)) {
                finding.blocked_steps = NO_STEPS;
            }
        }
    }

    /// Gives a place at least this verdict, unless `count` is 0.
    pub(super) fn raise_verdict(&mut self, place: SourcePlace, verdict: PlaceVerdict, count: u64) {
        if count > 0 {
            self.verdicts.insert(place, self.verdict(place).max(verdict));
        }
    }

    /// Reports that a part of the source is unreachable, so any place may hold more.
    pub(super) fn add_unavailable(&mut self, kind: &'static str, text: String) {
        SourcePlace::ALL
            .iter()
            .for_each(|place| self.raise_verdict(*place, PlaceVerdict::CannotTell, 1));
        self.add_finding(ALL_STEPS, kind, 1, text);
    }

    /// Reports what the mirror cannot copy.
    pub(super) fn add_left_behind(
        &mut self,
        place: SourcePlace,
        kind: &'static str,
        count: u64,
        text: String,
    ) {
        self.add_unverifiable(place, kind, count, text);
        self.raise_verdict(place, PlaceVerdict::LeftBehind, count);
    }

    /// Reports what the source does not show.
    pub(super) fn add_unverifiable(
        &mut self,
        place: SourcePlace,
        kind: &'static str,
        count: u64,
        text: String,
    ) {
        self.raise_verdict(place, PlaceVerdict::CannotTell, count);
        if count > 0 {
            self.findings.push(MigrationFinding {
                blocked_steps: place.blocks,
                kind,
                count,
                text,
                waivable_as: Some(place),
            });
        }
    }

    /// Adds a finding, unless its count is 0.
    pub(super) fn add_finding(
        &mut self,
        blocks: &'static [MigrationStep],
        kind: &'static str,
        count: u64,
        text: String,
    ) {
        if count > 0 {
            self.findings.push(MigrationFinding {
                blocked_steps: blocks,
                kind,
                count,
                text,
                waivable_as: None,
            });
        }
    }
}
