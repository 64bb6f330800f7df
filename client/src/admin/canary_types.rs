//! Types that the administration of canary groups takes and returns.

use crate::error::{Error, Result};
use ringmq_schema::admin::{self as wire, SplitStage};
use ringmq_schema::split::{GroupSplit, SplitSelector, WindowPhase};
use std::fmt;

/// Which messages a canary group gets.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum CanarySelector {
    /// Those for which this SQL92 expression is TRUE. It cannot call functions.
    Condition(String),
    /// This share of the messages, from 1 to 100, by a hash of the first key or else the message ID.
    Percent(u8),
}

impl fmt::Display for CanarySelector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            CanarySelector::Condition(text) => f.write_str(text),
            CanarySelector::Percent(percent) => write!(f, "{percent} %"),
        }
    }
}

/// A canary to create. See [`Admin::create_canary`](super::Admin::create_canary).
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
pub struct CanarySpec {
    pub(super) group: String,
    pub(super) canary_group: String,
    pub(super) selector: CanarySelector,
    pub(super) topics: Vec<String>,
}

impl CanarySpec {
    /// A canary of `group`, whose consumers use `canary_group`. It needs at least one topic.
    pub fn new(
        group: impl Into<String>,
        canary_group: impl Into<String>,
        selector: CanarySelector,
    ) -> CanarySpec {
        let (group, canary_group) = (group.into(), canary_group.into());
        CanarySpec { group, canary_group, selector, topics: Vec::new() }
    }

    /// Adds a topic whose messages can be selected.
    pub fn topic(mut self, topic: impl Into<String>) -> CanarySpec {
        self.topics.push(topic.into());
        self
    }
}

/// Which group gets the selected messages that are stored at the moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum CanaryState {
    /// The stable group, because the canary was never started.
    Created,
    /// Both groups, until the start is complete.
    Starting,
    /// The canary group.
    Running,
    /// Both groups, until the stop is complete.
    Stopping,
    /// The stable group. The canary group may still have earlier ones.
    Stopped,
    /// The stable group. The canary's removal is not complete.
    Removing,
}

impl fmt::Display for CanaryState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            CanaryState::Created => "created",
            CanaryState::Starting => "starting",
            CanaryState::Running => "running",
            CanaryState::Stopping => "stopping",
            CanaryState::Stopped => "stopped",
            CanaryState::Removing => "removing",
        })
    }
}

/// A consumer group that leaves some of its messages to a canary group.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Canary {
    /// The stable group.
    pub group: String,
    /// The group that gets the selected messages.
    pub canary_group: String,
    /// The topics whose messages can be selected, sorted.
    pub topics: Vec<String>,
    /// Which messages are selected.
    pub selector: CanarySelector,
    /// Which group gets new selected messages.
    pub state: CanaryState,
}

impl Canary {
    pub(super) fn from_split(split: GroupSplit) -> Canary {
        let state = match split.phase() {
            _ if split.stage != SplitStage::Active => CanaryState::Removing,
            WindowPhase::Closed if split.bounds_ms.is_empty() => CanaryState::Created,
            WindowPhase::Closed => CanaryState::Stopped,
            WindowPhase::Opening => CanaryState::Starting,
            WindowPhase::Open => CanaryState::Running,
            WindowPhase::Closing => CanaryState::Stopping,
        };
        let selector = match split.selector {
            SplitSelector::Condition(text) => CanarySelector::Condition(text),
            SplitSelector::Percent(percent) => CanarySelector::Percent(percent),
        };
        let GroupSplit { stable_group: group, canary_group, topics, .. } = split;
        Canary { group, canary_group, topics, selector, state }
    }
}

pub(super) fn read_split(
    operation: &'static str,
    table: Option<wire::Split<'_>>,
) -> Result<Option<GroupSplit>> {
    table.map(GroupSplit::read).transpose().map_err(|reason| Error::protocol(operation, reason))
}
