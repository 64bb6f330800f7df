//! Lag on brokers where a group has never read a topic that it consumes on others, as after a broker
//! was added while the group was stopped. Such a broker cannot know that the topic counts.

use futures_util::stream::{self, StreamExt as _};
use ringmq::{Admin, BrokerStatus, ErrorKind, QueueProgress};
use std::collections::BTreeSet;
use std::sync::Arc;

/// Requests to one broker at a time.
const AT_ONCE: usize = 32;

/// Groups with the topics that they consume.
pub(crate) type Consumed = BTreeSet<(Arc<str>, Arc<str>)>;

pub(crate) fn consumed<'a>(progress: impl Iterator<Item = &'a QueueProgress>) -> Consumed {
    progress.map(|it| (Arc::clone(&it.group), Arc::clone(&it.queue.topic))).collect()
}

/// How groups stand on a master in the topics of `wanted` that `known`, its own list, lacks.
pub(crate) async fn missing(
    admin: &Admin,
    master: &BrokerStatus,
    known: &[QueueProgress],
    wanted: Consumed,
) -> ringmq::Result<Vec<QueueProgress>> {
    let (here, mut found) = (consumed(known.iter()), Vec::new());
    let asking: Vec<_> = wanted
        .difference(&here)
        .map(|(group, topic)| admin.progress_in(master, group, topic))
        .collect();
    let mut responses = stream::iter(asking).buffered(AT_ONCE);
    while let Some(response) = responses.next().await {
        match response {
            // Not every broker has each topic, and those of 0.1.0 do not tell.
            Err(error) if [ErrorKind::NotFound, ErrorKind::Unsupported].contains(&error.kind()) => {
            }
            response => found.extend(response?),
        }
    }
    Ok(found)
}
