//! The columns of the lists of groups and topics, for `ringmq group ls` and `ringmq topic ls`.
//! Rates are left out: they need two polls.

use crate::cluster::{ClusterInspector, InspectionMode};
use futures_util::future::BoxFuture;
use ringmq::{Admin, MessageType};
use std::time::Duration;

/// A consumer group's row in `ringmq group ls`.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct GroupListEntry {
    /// The group's name.
    pub name: String,
    /// The topics that the group consumes.
    pub topics: Vec<String>,
    /// Age of the oldest waiting message of each queue.
    pub delays: Vec<Duration>,
    /// The longest of `delays`.
    pub oldest: Duration,
    /// Number of unconsumed messages.
    pub waiting: u64,
    /// Connected consumers; `None`: unknown.
    pub consumers: Option<u64>,
    /// Failed messages that wait for another attempt.
    pub retrying: u64,
    /// Messages that used up their attempts.
    pub dead_letters: u64,
    /// A master is offline or did not respond, so all numbers are lower bounds.
    pub is_partial: bool,
}

/// A topic's row in `ringmq topic ls`, aggregated over all brokers.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct TopicListEntry {
    /// The topic's name.
    pub name: String,
    /// The message type that the topic accepts.
    pub message_type: MessageType,
    /// Number of readable messages.
    pub messages: u64,
    /// Total size of the readable messages.
    pub bytes: u64,
    /// How long messages are kept; `None`: the broker's default.
    pub retention: Option<Duration>,
    /// Number of groups that consume the topic.
    pub groups: u64,
    /// The group with the longest delay in this topic.
    pub slowest_group: Option<(String, Duration)>,
    /// Whether the topic is compacted: the newest message of each key is kept for ever.
    pub is_compacted: bool,
}

/// Returns statistics of all groups and topics that the user may see, each sorted by name.
pub fn list_groups_and_topics(
    admin: &Admin,
) -> BoxFuture<'_, ringmq::Result<(Vec<GroupListEntry>, Vec<TopicListEntry>)>> {
    Box::pin(async move {
        // The lag state is not needed here, so the threshold is effectively infinite.
        let snapshot = ClusterInspector::new(InspectionMode::GroupsAndTopicsOnce)
            .snapshot(admin, true, Duration::MAX / 8)
            .await?;
        let is_partial = !snapshot.offline_masters().is_empty();
        let groups = snapshot.groups.iter().map(|group| GroupListEntry {
            name: group.name.to_string(),
            topics: group.topics.keys().cloned().collect(),
            delays: group.delays(),
            oldest: group.oldest,
            waiting: group.waiting,
            consumers: snapshot.are_clients_known.then_some(group.consumers.len() as u64),
            retrying: group.retrying,
            dead_letters: group.dead_letters,
            is_partial,
        });
        let mut groups: Vec<GroupListEntry> = groups.collect();
        groups.sort_by(|a, b| a.name.cmp(&b.name));
        let topics = snapshot.topics.into_iter().map(|topic| TopicListEntry {
            message_type: topic.message_type,
            messages: topic.messages,
            bytes: topic.bytes,
            retention: topic.retention,
            groups: topic.groups,
            is_compacted: topic.is_compacted,
            slowest_group: topic.slowest_group.map(|(group, delay)| (group.to_string(), delay)),
            name: topic.name,
        });
        Ok((groups, topics.collect()))
    })
}
