//! Expired messages. Brokers know no time to live, so the gateway drops those that it receives. One that
//! matches no selector is never received, and enough of them would block their queue (`max_pop_unwanted`).
//!
//! Invariant: a gateway has one sweeper for each queue that has consumers with selectors there.

use super::AmqpState;
use super::messages::{EXPIRES, expires_ms};
use futures_util::future::join_all;
use ringmq::gateway::{known_queues, pop_backlog};
use ringmq::{ConsumeFrom, Filter, Record, Result};
use ringmq_gateway_base::drops::{DropReason, Protocol};
use ringmq_gateway_base::invisible::INVISIBLE_TIME;
use ringmq_gateway_base::time::now_ms;
use ringmq_schema::limits::POP_RECORDS_MAX;
use std::collections::HashSet;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

/// How often a sweeper checks whether its queue is blocked.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A sweep reads all messages that block the queue, so the interval doubles up to this while none
/// has expired.
const CHECK_INTERVAL_MAX: Duration = Duration::from_secs(16);
/// A sweep ends when it gets no message for this long.
const SWEEP_IDLE_TIMEOUT: Duration = Duration::from_secs(2);

/// A JMS queue, which is swept for as long as a consumer holds this.
#[derive(PartialEq, Eq, Hash)]
pub(super) struct ExpirySweptQueue {
    topic: Arc<str>,
    group: String,
}

/// The queues that have a sweeper.
#[derive(Default)]
pub(super) struct ExpirySweptQueues(Mutex<HashSet<Arc<ExpirySweptQueue>>>);

impl ExpirySweptQueues {
    fn lock(&self) -> MutexGuard<'_, HashSet<Arc<ExpirySweptQueue>>> {
        self.0.lock().expect("nothing panics with it locked")
    }

    /// Removes a queue if only its sweeper and this set hold it.
    fn remove_unused(&self, queue: &Arc<ExpirySweptQueue>) -> bool {
        let mut all = self.lock();
        Arc::strong_count(queue) == 2 && all.remove(queue)
    }
}

impl ExpirySweptQueue {
    /// Starts the sweeper of a queue, unless it runs.
    pub(super) fn get_or_start_sweeper(
        amqp: &Arc<AmqpState>,
        topic: &str,
        group: &str,
    ) -> Arc<ExpirySweptQueue> {
        let queue = Arc::new(ExpirySweptQueue { topic: topic.into(), group: group.to_owned() });
        let mut all = amqp.expiry_swept_queues.lock();
        if let Some(known) = all.get(&queue) {
            return Arc::clone(known);
        }
        all.insert(Arc::clone(&queue));
        tokio::spawn(Arc::clone(&queue).run(Arc::clone(amqp)));
        queue
    }

    async fn run(self: Arc<Self>, amqp: Arc<AmqpState>) {
        let mut interval = CHECK_INTERVAL;
        while !amqp.expiry_swept_queues.remove_unused(&self) {
            let is_blocked = self.is_blocked_by_unmatched(&amqp).await;
            let swept = if is_blocked { self.consume_expired(&amqp).await } else { Ok(true) };
            if let Err(error) = &swept {
                tracing::warn!(%error, group = self.group, "expired messages cannot be removed");
            }
            interval = if swept.unwrap_or(false) {
                CHECK_INTERVAL
            } else {
                CHECK_INTERVAL_MAX.min(interval * 2)
            };
            tokio::time::sleep(interval).await;
        }
    }

    async fn is_blocked_by_unmatched(&self, amqp: &AmqpState) -> bool {
        let access = amqp.group_access(&amqp.own_client, &self.group);
        let queues = known_queues(&amqp.client, &self.topic);
        let requests: Vec<_> =
            queues.iter().map(|queue| pop_backlog(&access, queue, u64::MAX)).collect();
        // The consumers get nothing from a broker that does not respond either.
        join_all(requests).await.into_iter().flatten().any(|backlog| backlog.is_blocked)
    }

    /// Consumes the expired messages. Returns whether there were any.
    async fn consume_expired(&self, amqp: &AmqpState) -> Result<bool> {
        let expired = Filter::sql(format!("{EXPIRES} BETWEEN 0 AND {}", now_ms()));
        let consumer = amqp.client.simple_consumer(&*self.group).subscribe(&*self.topic, expired);
        let consumer = consumer.keep_unwanted(true).invisible_for(INVISIBLE_TIME);
        let consumer = consumer.from(ConsumeFrom::First).build().await?;
        let mut has_dropped = false;
        loop {
            let received = consumer.receive(POP_RECORDS_MAX, SWEEP_IDLE_TIMEOUT).await?;
            // Brokers also deliver messages that the filter cannot evaluate.
            let (expired, others): (Vec<_>, Vec<_>) =
                received.into_iter().partition(|it| is_expired(it.record()));
            drop(consumer.give_back(others).await);
            let dropped = consumer.ack_batch(expired).await.into_iter().flatten().count();
            if dropped == 0 {
                return consumer.close(SWEEP_IDLE_TIMEOUT).await.map(|()| has_dropped);
            }
            record_expired_drops(amqp, &self.topic, dropped as u64);
            has_dropped = true;
        }
    }
}

pub(super) fn is_expired(record: &Record) -> bool {
    expires_ms(record).is_some_and(|at| at <= now_ms())
}

pub(super) fn record_expired_drops(amqp: &AmqpState, topic: &str, count: u64) {
    amqp.metrics.drops.record(Protocol::Amqp, DropReason::Expired, count, &topic);
}
