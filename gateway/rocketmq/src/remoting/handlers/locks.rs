//! Queues that orderly consumers lock. Brokers hold the locks, so they apply at every gateway.

use super::{HandlerResult, RemotingCall, RemotingError};
use crate::commits::GroupConsumer;
use crate::queue;
use futures_util::future::join_all;
use ringmq::Queue;
use ringmq_schema::limits::QUEUES_PER_REQUEST_MAX;
use serde::{Deserialize, Serialize};
use serde_json::json;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct LockRequest {
    consumer_group: String,
    client_id: String,
    #[serde(default)]
    mq_set: Vec<LockedQueue>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct LockedQueue {
    broker_name: String,
    queue_id: u32,
    topic: String,
}

impl LockedQueue {
    fn queue(&self) -> Queue {
        queue(&self.topic, &self.broker_name.as_str().into(), self.queue_id)
    }
}

/// Reads a request, which is for the queues of one broker.
async fn parse_request(call: &RemotingCall) -> Result<(LockRequest, GroupConsumer), RemotingError> {
    let lock: LockRequest = call.json_body()?;
    let group = &lock.consumer_group;
    call.authorize_consume(group)?;
    if lock.mq_set.len() > QUEUES_PER_REQUEST_MAX {
        return Err(RemotingError::invalid(format!(
            "at most {QUEUES_PER_REQUEST_MAX} queues can be locked at once"
        )));
    }
    let broker = lock.mq_set.first().map(|first| first.broker_name.as_str()).unwrap_or_default();
    if lock.mq_set.iter().any(|other| other.broker_name != broker) {
        return Err(RemotingError::invalid(
            "the queues are of several brokers: ask each at its address",
        ));
    }
    call.connection
        .consumer_state()
        .set_lock_holder(group, call.sender.queue_lock_holder_id(&lock.client_id, group));
    let consumer = call.consumer(group);
    Ok((lock, consumer))
}

pub(super) async fn lock(call: &RemotingCall) -> HandlerResult {
    let (LockRequest { consumer_group: group, client_id, mut mq_set }, consumer) =
        parse_request(call).await?;
    let rocketmq = &call.rocketmq;
    let locks = &call.rocketmq.queue_locks;
    let mut queues: Vec<Queue> = mq_set.iter().map(LockedQueue::queue).collect();
    locks.retain_within_lock_limit(&group, &mut queues);
    let lease = Some(rocketmq.config.lock_time);
    let locked = consumer.external_member.lock(&queues, lease, call.header.opaque).await?;
    for queue in &locked {
        locks.record_granted(&group, &client_id, queue);
        call.connection.consumer_state().record_lock(&group, queue, call.header.opaque);
    }
    mq_set.retain(|it| locked.contains(&it.queue()));
    Ok(json!({ "lockOKMQSet": mq_set }).into())
}

pub(super) async fn unlock(call: &RemotingCall) -> HandlerResult {
    let (LockRequest { consumer_group: group, client_id, mq_set }, consumer) =
        parse_request(call).await?;
    let rocketmq = &call.rocketmq;
    let mut queues = mq_set.iter().map(LockedQueue::queue).collect::<Vec<_>>();
    // promise: one-owner. The client relies on the lock that it asked for afterwards.
    queues.retain(|queue| {
        !call.connection.consumer_state().was_sent_before_last_lock(
            &group,
            queue,
            call.header.opaque,
        )
    });
    // Afterwards the offsets that came with pulls would be fenced.
    for committed in
        join_all(queues.iter().map(|queue| rocketmq.flush_pending_commit(&consumer, queue))).await
    {
        if let Err(error) = committed {
            tracing::debug!(%error, "an offset was not committed");
        }
    }
    queues.iter().for_each(|queue| rocketmq.queue_locks.unlock(&group, &client_id, queue));
    if rocketmq.membership.has_native_members(&group) {
        rocketmq.clients.mark_changed(&group);
    }
    consumer.external_member.lock(&queues, None, call.header.opaque).await?;
    Ok(Default::default())
}
