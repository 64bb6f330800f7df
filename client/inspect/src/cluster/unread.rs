//! Lag on brokers where a group has never read a topic that it consumes on others, as after a
//! broker was added while the group was stopped. Such a broker cannot know that the group consumes
//! the topic.

use futures_util::stream::{self, StreamExt as _};
use ringmq::{Admin, BrokerStatus, ErrorKind, QueueProgress};
use std::collections::BTreeSet;
use std::sync::Arc;

/// Maximum requests in flight to one broker.
const IN_FLIGHT_MAX: usize = 32;

/// Groups with the topics that they consume.
pub(crate) type GroupTopicPairs = BTreeSet<(Arc<str>, Arc<str>)>;

pub(crate) fn group_topic_pairs<'a>(
    progress: impl Iterator<Item = &'a QueueProgress>,
) -> GroupTopicPairs {
    progress.map(|it| (Arc::clone(&it.group), Arc::clone(&it.queue.topic))).collect()
}

/// Fetches a master's progress for the pairs in `expected` that are missing from its own list,
/// `known`.
pub(crate) async fn fetch_missing_progress(
    admin: &Admin,
    master: &BrokerStatus,
    known: &[QueueProgress],
    expected: GroupTopicPairs,
) -> ringmq::Result<Vec<QueueProgress>> {
    let here = group_topic_pairs(known.iter());
    let mut found = Vec::new();
    let requests: Vec<_> = expected
        .difference(&here)
        .map(|(group, topic)| admin.progress_in(master, group, topic))
        .collect();
    let mut responses = stream::iter(requests).buffered(IN_FLIGHT_MAX);
    while let Some(response) = responses.next().await {
        match response {
            // Not every broker has each topic.
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            response => found.extend(response?),
        }
    }
    Ok(found)
}
