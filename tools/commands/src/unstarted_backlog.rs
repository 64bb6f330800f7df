//! Backlog that a broker cannot report: a group that consumes a topic on other brokers may not have
//! started on this one.

use futures_util::future::join_all;
use ringmq::{Admin, BrokerStatus, Queue, QueueLag, QueueProgress, QueueStats};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// Counts the messages on `drained` once for each group that consumes their topic on one of
/// `brokers` but has not started on `drained`. The broker itself counts messages that no group has
/// read once, so those count once less here.
pub(super) async fn unstarted_backlog_on_drained(
    admin: &Admin,
    brokers: &[BrokerStatus],
    drained: &BrokerStatus,
) -> ringmq::Result<u64> {
    let masters = brokers.iter().filter(|broker| broker.broker_id == 0);
    let responses = join_all(masters.map(|broker| admin.progress(broker, None))).await;
    // Errors are ignored: the cluster status reports unresponsive brokers.
    let progress: Vec<QueueProgress> = responses.into_iter().flatten().flatten().collect();
    let mut readers: BTreeMap<&str, BTreeSet<&Arc<str>>> = BTreeMap::new();
    let mut groups_on_drained: BTreeMap<(&str, u32), u64> = BTreeMap::new();
    for QueueProgress { group, queue, .. } in &progress {
        readers.entry(&queue.topic).or_default().insert(group);
        if **queue.host() == *drained.broker {
            *groups_on_drained.entry((&queue.topic, queue.id)).or_default() += 1;
        }
    }
    let topics = admin.topic_figures(drained).await?;
    let mut backlog = 0;
    for topic in topics.iter().filter(|topic| topic.messages > 0) {
        let Some(readers) = readers.get(&*topic.topic) else { continue };
        let queues = admin.topic_stats(&topic.topic).await?.into_iter();
        for stats in queues.filter(|stats| **stats.queue.host() == *drained.broker) {
            let started =
                groups_on_drained.get(&(&*topic.topic, stats.queue.id)).copied().unwrap_or(0);
            let missing = (readers.len() as u64).saturating_sub(started.max(1));
            backlog += missing * stats.messages();
        }
    }
    Ok(backlog)
}

/// Returns the queues that hold messages of the group's topics and are not in its `lag`: their broker does not
/// know the group.
pub(super) async fn queues_missing_from_lag(
    admin: &Admin,
    lag: &[QueueLag],
) -> ringmq::Result<Vec<QueueStats>> {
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
