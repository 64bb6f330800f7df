//! The result of a check.
//!
//! Invariant: a place that is neither copied nor empty has a finding against the last step, unless it is accepted.
//! What the mirror is still to copy cannot be accepted.

use super::places::{SourcePlace, Verdict};
use std::collections::BTreeMap;
use std::time::Duration;

/// A step of a migration.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Step {
    /// Consumers are switched.
    Consumers,
    /// Producers that have been stopped in the source start here.
    Producers,
    /// The mirror and the source are stopped.
    Stop,
}

/// The steps that a finding stands against.
pub(super) const ANY: &[Step] = &[Step::Consumers, Step::Producers, Step::Stop];
pub(super) const LATER: &[Step] = &[Step::Producers, Step::Stop];
pub(super) const STOP: &[Step] = &[Step::Stop];
/// It does not come along, and waiting does not change that.
pub(super) const NONE: &[Step] = &[];

/// Something that differs, is pending, or does not come along.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Finding {
    /// The steps that are not safe because of it.
    pub blocks: &'static [Step],
    /// What it is about, as a stable word.
    pub kind: &'static str,
    /// How many messages, queues or groups it is about.
    pub count: u64,
    /// What was found, and what to do.
    pub text: String,
    /// The place by whose name it can be accepted.
    pub accept: Option<SourcePlace>,
}

/// A topic in both clusters.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TopicComparison {
    /// Its name.
    pub topic: String,
    /// Its queues in the source.
    pub queues: u64,
    /// The messages that the source stores.
    pub messages: u64,
    /// Those of them whose copy has the same ID and body.
    pub equal: u64,
    /// Those that are not copied yet.
    pub behind: u64,
    /// Delayed messages that wait in the source, and those of them that wait here too.
    pub delayed: u64,
    /// See `delayed`.
    pub delayed_copied: u64,
    /// When the source stored its newest message, in ms since 1970.
    pub newest_ms: Option<u64>,
}

/// A consumer group in both clusters.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct GroupComparison {
    /// Its name.
    pub group: String,
    /// It has consumers in the source.
    pub is_in_source: bool,
    /// It has consumers here.
    pub is_here: bool,
    /// Source queues of the topics that it consumes, and those of them whose offset is translated.
    pub queues: u64,
    /// See `queues`.
    pub offsets_current: u64,
    /// Retries and unacknowledged popped messages that are only in the source.
    pub retries_pending: u64,
    /// Dead letters that are only in the source.
    pub dead_letters_pending: u64,
}

/// Both clusters, compared.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Comparison {
    /// The chosen topics.
    pub topics: Vec<TopicComparison>,
    /// Their groups.
    pub groups: Vec<GroupComparison>,
    /// What is in the way, or stays behind.
    pub findings: Vec<Finding>,
    verdicts: BTreeMap<SourcePlace, Verdict>,
    /// Within this time, the source decides transactions that it does not show.
    pub(super) check_back_interval: Duration,
}

impl Comparison {
    /// Whether nothing stands against a step.
    pub fn is_safe(&self, step: Step) -> bool {
        !self.findings.iter().any(|finding| finding.blocks.contains(&step))
    }

    /// What was found in a place, on all brokers.
    pub fn verdict(&self, place: SourcePlace) -> Verdict {
        self.verdicts.get(&place).copied().unwrap_or(Verdict::Empty)
    }

    /// Turns the findings of these places into notes.
    pub(super) fn accept(&mut self, places: &[SourcePlace]) {
        for finding in &mut self.findings {
            if finding.accept.is_some_and(|place| places.contains(&place)) {
                finding.blocks = NONE;
            }
        }
    }

    /// Gives a place at least this verdict, unless it holds for nothing.
    pub(super) fn mark(&mut self, place: SourcePlace, verdict: Verdict, count: u64) {
        if count > 0 {
            self.verdicts.insert(place, self.verdict(place).max(verdict));
        }
    }

    /// A part of the source cannot be asked, so any place may hold more.
    pub(super) fn unavailable(&mut self, kind: &'static str, text: String) {
        SourcePlace::ALL.iter().for_each(|place| self.mark(*place, Verdict::CannotTell, 1));
        self.add(ANY, kind, 1, text);
    }

    /// Reports what the mirror cannot copy.
    pub(super) fn left_behind(
        &mut self,
        place: SourcePlace,
        kind: &'static str,
        count: u64,
        text: String,
    ) {
        self.cannot_tell(place, kind, count, text);
        self.mark(place, Verdict::LeftBehind, count);
    }

    /// Reports what the source does not show.
    pub(super) fn cannot_tell(
        &mut self,
        place: SourcePlace,
        kind: &'static str,
        count: u64,
        text: String,
    ) {
        self.mark(place, Verdict::CannotTell, count);
        if count > 0 {
            self.findings.push(Finding {
                blocks: place.blocks,
                kind,
                count,
                text,
                accept: Some(place),
            });
        }
    }

    /// Adds a finding, unless its count is 0.
    pub(super) fn add(
        &mut self,
        blocks: &'static [Step],
        kind: &'static str,
        count: u64,
        text: String,
    ) {
        if count > 0 {
            self.findings.push(Finding { blocks, kind, count, text, accept: None });
        }
    }
}
