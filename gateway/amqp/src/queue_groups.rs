//! Starts the group of a JMS queue at its first send, so that the queue has a lag, and keeps its
//! messages even if other groups read the topic later.
//!
//! Invariants:
//! - a topic that some group reads gets no other: its consumers may use addresses such as
//!   `orders::billing`, and nobody would read the group `orders`;
//! - no send waits for this, or fails because of it.

use super::AmqpState;
use super::attach::ConnectionOwner;
use ringmq_access::{AclResource, Action};
use std::collections::HashSet;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// The time for a send to be stored, and for brokers to list the groups that lag behind it.
const CHECK_DELAY: Duration = Duration::from_secs(2);
/// After this time, the next send to each queue causes another check.
const RECHECK_INTERVAL: Duration = Duration::from_secs(3600);
/// Maximum number of checks in that time. Further queues are checked in the next interval.
const CHECKS_MAX: usize = 10_000;

/// A user and a topic. Another user's send, which may be denied, does not replace a check.
type UserAndTopic = (Arc<str>, Arc<str>);

/// The JMS queues whose groups were checked lately.
#[derive(Default)]
pub(super) struct CheckedQueues(Mutex<RecentChecks>);

#[derive(Default)]
struct RecentChecks {
    since: Option<Instant>,
    queues: HashSet<UserAndTopic>,
}

impl CheckedQueues {
    fn lock(&self) -> MutexGuard<'_, RecentChecks> {
        self.0.lock().expect("nothing panics with it locked")
    }

    /// Returns whether a check of this queue is due, and counts it as done.
    fn begin_check(&self, key: &UserAndTopic, now: Instant) -> bool {
        let mut recent = self.lock();
        if recent.since.is_none_or(|since| now.duration_since(since) >= RECHECK_INTERVAL) {
            *recent = RecentChecks { since: Some(now), queues: HashSet::new() };
        }
        recent.queues.len() < CHECKS_MAX && recent.queues.insert(key.clone())
    }
}

/// Notes a send to a JMS queue. Its group is started in the background.
pub(super) fn note_send(amqp: &Arc<AmqpState>, owner: &ConnectionOwner, topic: &Arc<str>) {
    let key = (Arc::clone(&owner.identity.user), Arc::clone(topic));
    if !amqp.checked_queues.begin_check(&key, Instant::now()) {
        return;
    }
    let (amqp, owner) = (Arc::clone(amqp), owner.clone());
    tokio::spawn(async move {
        tokio::time::sleep(CHECK_DELAY).await;
        let topic = &key.1;
        if owner.authorize(&amqp, Action::Publish, AclResource::for_topic(topic)).await.is_err() {
            return;
        }
        if let Err(error) = start_unless_consumed(&amqp, topic).await {
            tracing::warn!(%topic, %error, "cannot start the group of a JMS queue");
            if error.is_retryable() {
                amqp.checked_queues.lock().queues.remove(&key);
            }
        }
    });
}

async fn start_unless_consumed(amqp: &AmqpState, topic: &Arc<str>) -> ringmq::Result<()> {
    let mut masters = amqp.admin.brokers().await?;
    // Gateways register without shards.
    masters.retain(|it| it.broker_id == 0 && it.shards > 0);
    for master in &masters {
        let progress = amqp.admin.progress(master, None).await?;
        if progress.iter().any(|it| it.queue.topic == *topic) {
            return Ok(());
        }
    }
    // The group of a JMS queue has the name of its topic.
    ringmq::gateway::start_group(&amqp.client, topic, topic).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_queue_is_checked_once_in_an_interval_up_to_a_limit() {
        let checked = CheckedQueues::default();
        let start = Instant::now();
        let is_due = |number: usize, now: Instant| {
            checked.begin_check(&("ann".into(), number.to_string().into()), now)
        };
        assert!(is_due(0, start) && !is_due(0, start));
        assert!((1..CHECKS_MAX).all(|number| is_due(number, start)));
        assert!(!is_due(CHECKS_MAX, start));
        assert!(
            is_due(CHECKS_MAX, start + RECHECK_INTERVAL) && is_due(0, start + RECHECK_INTERVAL)
        );
    }
}
