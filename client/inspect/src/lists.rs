//! The columns of the lists of groups and topics, for `ringmq group ls` and `ringmq topic ls`. Rates are
//! left out: they need two looks.

use crate::cluster::{Looker, Purpose};
use futures_util::future::BoxFuture;
use ringmq::{Admin, MessageType};
use std::time::Duration;

/// A group.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct GroupFigures {
    /// Its name.
    pub name: String,
    /// The topics that it reads.
    pub reads: Vec<String>,
    /// Age of the oldest waiting message of each queue.
    pub delays: Vec<Duration>,
    /// The longest of them.
    pub oldest: Duration,
    /// Messages that wait.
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

/// A topic, over all brokers.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct TopicFigures {
    /// Its name.
    pub name: String,
    /// Type of the messages that it takes.
    pub message_type: MessageType,
    /// Messages that can be read, and their size.
    pub messages: u64,
    /// See `messages`.
    pub bytes: u64,
    /// How long messages are kept; `None`: the broker's default.
    pub retention: Option<Duration>,
    /// Groups that read it.
    pub groups: u64,
    /// The group with the longest delay there.
    pub slowest: Option<(String, Duration)>,
    /// The newest message of each key is kept for ever.
    pub latest_per_key: bool,
}

/// Returns what brokers say of all groups and topics that the user may see, each sorted by name.
pub fn list(
    admin: &Admin,
) -> BoxFuture<'_, ringmq::Result<(Vec<GroupFigures>, Vec<TopicFigures>)>> {
    Box::pin(async move {
        // Whether a group is late is not asked here.
        let seen = Looker::new(Purpose::List).look(admin, true, Duration::MAX / 8).await?;
        let is_partial = !seen.away().is_empty();
        let groups = seen.groups.iter().map(|group| GroupFigures {
            name: group.name.to_string(),
            reads: group.topics.keys().cloned().collect(),
            delays: group.delays(),
            oldest: group.oldest,
            waiting: group.waiting,
            consumers: seen.are_clients_known.then_some(group.consumers.len() as u64),
            retrying: group.retrying,
            dead_letters: group.dead_letters,
            is_partial,
        });
        let mut groups: Vec<GroupFigures> = groups.collect();
        groups.sort_by(|a, b| a.name.cmp(&b.name));
        let topics = seen.topics.into_iter().map(|topic| TopicFigures {
            message_type: topic.message_type,
            messages: topic.messages,
            bytes: topic.bytes,
            retention: topic.retention,
            groups: topic.groups,
            latest_per_key: topic.latest_per_key,
            slowest: topic.slowest.map(|(group, delay)| (group.to_string(), delay)),
            name: topic.name,
        });
        Ok((groups, topics.collect()))
    })
}
