//! The result of a check.

/// A step of a migration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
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
}

impl Comparison {
    /// Whether nothing stands against a step.
    pub fn is_safe(&self, step: Step) -> bool {
        !self.findings.iter().any(|finding| finding.blocks.contains(&step))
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
            self.findings.push(Finding { blocks, kind, count, text });
        }
    }
}
