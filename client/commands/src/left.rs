//! What groups have left to consume on brokers that do not know it: a group that reads a topic elsewhere may
//! not have begun there.

use futures_util::future::join_all;
use ringmq::{Admin, BrokerStatus, ErrorKind, Queue, QueueLag, QueueProgress, QueueStats};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Counts the messages of `drained` for each group that reads their topic on one of `brokers`, and not
/// there. The broker counts messages once that no group has read, so these count once less here.
pub(super) async fn not_begun(
    admin: &Admin,
    brokers: &[BrokerStatus],
    drained: &BrokerStatus,
) -> ringmq::Result<u64> {
    let masters = brokers.iter().filter(|broker| broker.broker_id == 0);
    let asked = join_all(masters.map(|broker| admin.progress(broker, None))).await;
    // The state of the cluster names brokers that do not answer.
    let progress: Vec<QueueProgress> = asked.into_iter().flatten().flatten().collect();
    let mut readers: BTreeMap<&str, BTreeSet<&Arc<str>>> = BTreeMap::new();
    let mut here: BTreeMap<(&str, u32), u64> = BTreeMap::new();
    for QueueProgress { group, queue, .. } in &progress {
        readers.entry(&queue.topic).or_default().insert(group);
        if **queue.host() == *drained.broker {
            *here.entry((&queue.topic, queue.id)).or_default() += 1;
        }
    }
    let topics = match admin.topic_figures(drained).await {
        Err(error) if error.kind() == ErrorKind::Unsupported => return Ok(0),
        topics => topics?,
    };
    let mut left = 0;
    for topic in topics.iter().filter(|topic| topic.messages > 0) {
        let Some(readers) = readers.get(&*topic.topic) else { continue };
        let queues = admin.topic_stats(&topic.topic).await?.into_iter();
        for stats in queues.filter(|stats| **stats.queue.host() == *drained.broker) {
            let begun = here.get(&(&*topic.topic, stats.queue.id)).copied().unwrap_or(0);
            let missing = (readers.len() as u64).saturating_sub(begun.max(1));
            left += missing * (stats.max_offset - stats.min_offset);
        }
    }
    Ok(left)
}

/// Returns the queues that hold messages of the group's topics and are not in its `lag`: their broker does not
/// know the group.
pub(super) async fn unread(admin: &Admin, lag: &[QueueLag]) -> ringmq::Result<Vec<QueueStats>> {
    let topics: BTreeSet<&str> = lag.iter().map(|lag| &*lag.queue.topic).collect();
    let known: BTreeSet<&Queue> = lag.iter().map(|lag| &lag.queue).collect();
    let mut unread = Vec::new();
    for topic in topics {
        let mut queues = admin.topic_stats(topic).await?;
        queues.retain(|stats| stats.max_offset > stats.min_offset && !known.contains(&stats.queue));
        unread.extend(queues);
    }
    Ok(unread)
}
