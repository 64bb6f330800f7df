//! Messages for consumers, with long polls.

use super::error::{GrpcError, ok};
use super::leases;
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
use ringmq::{Filter, Received};
use ringmq_gateway_base::receivers::ReceiveSubscription;
use ringmq_gateway_base::stalls::OFFLOAD_THRESHOLD_BYTES;
use ringmq_schema::limits::{INVISIBLE_MS_MAX, INVISIBLE_MS_MIN, POP_RECORDS_MAX};
use std::mem;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, SystemTime};
use tokio::runtime::Handle;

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
    let topic = request.message_queue.and_then(|queue| queue.topic).unwrap_or_default();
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
    if request.auto_renew {
        rocketmq.leases.touch(&call.lease_owner()?);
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
    let received: Vec<Received> = consumer.receive(max, wait).await?;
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
        if request.auto_renew {
            rocketmq.leases.add(&call.lease_owner()?, &subscription.group, handle, &one);
        }
        receipts.push(text);
        bytes += message.body.len();
        parts.push(Content::Message(message));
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
