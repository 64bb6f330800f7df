//! Messages for consumers, with long polls.

use super::error::{GrpcError, ok};
use super::leases::{self, LeaseOwner, ReceiveLoop};
use super::message::{self, resource_name, timestamp, to_duration};
use super::service::GrpcCall;
use super::wire::receive_message_response::Content;
use super::wire::{
    Code, FilterExpression, FilterType, ReceiveMessageRequest, ReceiveMessageResponse,
};
use crate::RocketMqGateway;
use crate::filters;
use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use ringmq::gateway::{begin_last_attempt, is_suspect};
use ringmq::{Filter, Received};
use ringmq_gateway_base::receivers::{ReceiveSubscription, SharedConsumer};
use ringmq_gateway_base::stalls::OFFLOAD_THRESHOLD_BYTES;
use ringmq_schema::limits::{INVISIBLE_MS_MAX, INVISIBLE_MS_MIN, POP_RECORDS_MAX};
use std::mem;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, SystemTime};
use tokio::runtime::Handle;
use tokio::sync::OwnedMutexGuard;
use tokio::time::{Instant, timeout_at};

/// The invisible time of a message that the gateway renews until its client acknowledges it.
pub(super) const AUTO_RENEW_INVISIBLE_TIME: Duration = Duration::from_secs(60);
/// The response is sent this long before the client stops waiting.
const DEADLINE_MARGIN: Duration = Duration::from_millis(500);
/// How often a request checks whether its slow client has read the earlier responses.
const SLOW_CLIENT_POLL_INTERVAL: Duration = Duration::from_millis(20);

type ReceiveResponseStream = BoxStream<'static, Result<ReceiveMessageResponse, tonic::Status>>;

/// The filter that an expression stands for.
pub(super) fn filter(expression: Option<&FilterExpression>) -> Filter {
    let Some(expression) = expression else { return Filter::all() };
    let kind = (expression.r#type() == FilterType::Sql).then_some("SQL92");
    filters::from_expression(kind, &expression.expression)
}

/// Messages that are being streamed to a client. If this is dropped early, they are released.
struct ReceiveResponseParts {
    rocketmq: Arc<RocketMqGateway>,
    group: String,
    /// Receipts of the messages.
    receipts: Vec<String>,
    /// The bytes of the messages, which count toward `unsent_bytes` until all are sent.
    bytes: usize,
    unsent_bytes: Arc<AtomicUsize>,
    parts: std::vec::IntoIter<Content>,
    /// The connection has accepted all parts.
    is_sent: bool,
}

impl Drop for ReceiveResponseParts {
    fn drop(&mut self) {
        self.unsent_bytes.fetch_sub(self.bytes, Relaxed);
        if self.is_sent {
            return;
        }
        // The client has cancelled its request, so others can have the messages.
        if let Ok(runtime) = Handle::try_current() {
            let group = mem::take(&mut self.group);
            let receipts = mem::take(&mut self.receipts);
            runtime.spawn(leases::release_undelivered(Arc::clone(&self.rocketmq), group, receipts));
        }
    }
}

impl ReceiveResponseParts {
    async fn next_part(
        mut self,
    ) -> Option<(Result<ReceiveMessageResponse, tonic::Status>, ReceiveResponseParts)> {
        if let Some(part) = self.parts.next() {
            return Some((Ok(ReceiveMessageResponse { content: Some(part) }), self));
        }
        // After a yield, the connection polls again only if it had capacity for the last part.
        tokio::task::yield_now().await;
        self.is_sent = true;
        None
    }
}

pub(super) async fn handle_receive(
    call: Result<GrpcCall, GrpcError>,
    request: ReceiveMessageRequest,
) -> ReceiveResponseStream {
    let received = match &call {
        Ok(call) => {
            let receiving = call.sender.unless_revoked(&call.rocketmq, receive(call, request));
            receiving.await.unwrap_or_else(|revoked| Err(revoked.into()))
        }
        Err(error) => Err(error.clone()),
    };
    match received {
        Ok(sending) => stream::unfold(sending, ReceiveResponseParts::next_part).boxed(),
        Err(error) => {
            tracing::debug!(code = ?error.code, refusal.text = error.text, "no messages");
            let status = Content::Status(error.into());
            stream::iter([Ok(ReceiveMessageResponse { content: Some(status) })]).boxed()
        }
    }
}

async fn receive(
    call: &GrpcCall,
    request: ReceiveMessageRequest,
) -> Result<ReceiveResponseParts, GrpcError> {
    let rocketmq = &call.rocketmq;
    let config = &call.rocketmq.config;
    let queue = request.message_queue.unwrap_or_default();
    let topic = queue.topic.unwrap_or_default();
    let invisible = if request.auto_renew {
        AUTO_RENEW_INVISIBLE_TIME
    } else {
        check_invisible_time(request.invisible_duration)?
    };
    let subscription = ReceiveSubscription {
        group: resource_name(request.group.as_ref(), Code::IllegalConsumerGroup)?,
        topic: resource_name(Some(&topic), Code::IllegalTopic)?,
        filter: filter(request.filter_expression.as_ref()),
        invisible_time: invisible,
        consume_from: None,
    };
    let left = call.timeout.map_or(Duration::MAX, |limit| limit.saturating_sub(DEADLINE_MARGIN));
    let requested = request.long_polling_timeout.map_or(Duration::MAX, |time| to_duration(&time));
    let wait = requested.min(left).min(config.poll_max);
    let push_loop = match request.auto_renew {
        true => Some(ReceiveLoop {
            client: call.lease_owner()?,
            group: subscription.group.clone(),
            queue: (subscription.topic.clone(), queue.broker.unwrap_or_default().name, queue.id),
        }),
        false => None,
    };
    if let Some(push_loop) = &push_loop {
        rocketmq.leases.touch(&push_loop.client);
        let lost = rocketmq.leases.begin_request(call, push_loop, request.attempt_id.as_deref());
        if !lost.is_empty() {
            // In a task, because this request may be cancelled too.
            tokio::spawn(leases::release_undelivered(
                Arc::clone(rocketmq),
                push_loop.group.clone(),
                lost,
            ));
        }
        if rocketmq.leases.is_full(config.held_max) {
            let text = format!("consumers have {} messages, which is the limit", config.held_max);
            return Err(GrpcError::new(Code::TooManyRequests, text));
        }
    }
    while call.unsent_bytes.load(Relaxed) > config.answer_bytes_max {
        tokio::time::sleep(SLOW_CLIENT_POLL_INTERVAL).await;
    }
    let consumer =
        rocketmq.consumer_pool.consumer_for(rocketmq, call.user_client(), &subscription).await?;
    let max = (request.batch_size.max(1) as usize).min(POP_RECORDS_MAX);
    let (received, _turn) = match &push_loop {
        Some(push_loop) => {
            receive_for_push(rocketmq, &consumer, &push_loop.client, max, wait).await?
        }
        None => (consumer.receive(max, wait).await?, None),
    };
    if received.is_empty() {
        return Err(GrpcError::new(Code::MessageNotFound, "no message came"));
    }
    let mut parts = vec![Content::Status(ok())];
    let mut receipts = Vec::new();
    let mut bytes = 0;
    for one in received {
        let handle = one.handle();
        let text = handle.to_string();
        let is_large = one.record().body().len() > OFFLOAD_THRESHOLD_BYTES;
        let written = pin!(async { message::to_proto(one.record(), topic.clone()) });
        let mut message = rocketmq.metrics.stalls.offload_if(is_large, written).await;
        if let Some(system) = &mut message.system_properties {
            system.receipt_handle = Some(text.clone());
            system.invisible_duration = Some(prost_types::Duration {
                seconds: invisible.as_secs() as i64,
                nanos: invisible.subsec_nanos() as i32,
            });
        }
        if let Some(push_loop) = &push_loop {
            rocketmq.leases.add(&push_loop.client, &subscription.group, handle, &one);
        }
        receipts.push(text);
        bytes += message.body.len();
        parts.push(Content::Message(message));
    }
    if let Some(push_loop) = push_loop {
        rocketmq.leases.end_request(call, push_loop, request.attempt_id, receipts.clone());
    }
    parts.push(Content::DeliveryTimestamp(timestamp(SystemTime::now())));
    call.unsent_bytes.fetch_add(bytes, Relaxed);
    Ok(ReceiveResponseParts {
        rocketmq: Arc::clone(rocketmq),
        group: subscription.group,
        receipts,
        bytes,
        unsent_bytes: Arc::clone(&call.unsent_bytes),
        parts: parts.into_iter(),
        is_sent: false,
    })
}

/// Receives for a push consumer, which gets a suspect only when it works on nothing else. Its other
/// responses wait until the returned guard is dropped.
async fn receive_for_push(
    rocketmq: &RocketMqGateway,
    consumer: &SharedConsumer,
    client: &LeaseOwner,
    max: usize,
    wait: Duration,
) -> Result<(Vec<Received>, Option<OwnedMutexGuard<()>>), GrpcError> {
    let deadline = Instant::now() + wait;
    let mut received = consumer.receive_with_suspects(max, wait).await?;
    let Some(has_suspect) = received.first().map(is_suspect) else { return Ok((received, None)) };
    let turn = async {
        let turn = rocketmq.leases.turn_of(client).lock_owned().await;
        while has_suspect && !rocketmq.leases.is_idle(client) {
            tokio::time::sleep(SLOW_CLIENT_POLL_INTERVAL).await;
        }
        turn
    };
    let Ok(turn) = timeout_at(deadline, turn).await else {
        consumer.release(received).await;
        return Ok((Vec::new(), None));
    };
    if let Some(suspect) = received.pop_if(|_| has_suspect) {
        received.extend(begin_last_attempt(suspect).await?);
    }
    Ok((received, Some(turn)))
}

fn check_invisible_time(requested: Option<prost_types::Duration>) -> Result<Duration, GrpcError> {
    let min = u64::from(INVISIBLE_MS_MIN);
    let max = u64::from(INVISIBLE_MS_MAX);
    let range = Duration::from_millis(min)..=Duration::from_millis(max);
    let requested = requested.map(|time| to_duration(&time)).unwrap_or_default();
    if range.contains(&requested) {
        return Ok(requested);
    }
    let text = format!("the invisible time is {requested:?}, and 10 s to 12 h are possible");
    Err(GrpcError::new(Code::IllegalInvisibleTime, text))
}
