//! Messages for consumers, with long polls.

use super::held;
use super::message::{self, duration, name, timestamp};
use super::refusal::{Refusal, ok};
use super::service::Call;
use super::wire::receive_message_response::Content;
use super::wire::{
    Code, FilterExpression, FilterType, ReceiveMessageRequest, ReceiveMessageResponse,
};
use crate::RocketMq;
use crate::filters;
use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use ringmq::{Filter, Received};
use ringmq_gateway_base::receivers::Subscription;
use ringmq_gateway_base::stalls::LARGE_BYTES;
use ringmq_schema::limits::{INVISIBLE_MS_MAX, INVISIBLE_MS_MIN, POP_RECORDS_MAX};
use std::mem;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, SystemTime};
use tokio::runtime::Handle;

/// How long a message is first hidden that stays with its client until that acknowledges it.
pub(super) const HELD: Duration = Duration::from_secs(60);
/// The answer comes this long before the client stops waiting.
const MARGIN: Duration = Duration::from_millis(500);
/// How often a client is looked at that does not take its messages.
const SLOW_PAUSE: Duration = Duration::from_millis(20);

type Answer = BoxStream<'static, Result<ReceiveMessageResponse, tonic::Status>>;

/// The filter that an expression stands for.
pub(super) fn filter(expression: Option<&FilterExpression>) -> Filter {
    let Some(expression) = expression else { return Filter::all() };
    let kind = (expression.r#type() == FilterType::Sql).then_some("SQL92");
    filters::filter(kind, &expression.expression)
}

/// Messages on their way to a client.
struct Sending {
    rocketmq: Arc<RocketMq>,
    group: String,
    /// Receipts of the messages.
    receipts: Vec<String>,
    /// Their bytes, which count until the client has taken all.
    bytes: usize,
    waiting: Arc<AtomicUsize>,
    parts: std::vec::IntoIter<Content>,
    /// The connection had room for all parts.
    is_sent: bool,
}

impl Drop for Sending {
    fn drop(&mut self) {
        self.waiting.fetch_sub(self.bytes, Relaxed);
        if self.is_sent {
            return;
        }
        // The client has given up its request, and lives on: others can have the messages.
        if let Ok(runtime) = Handle::try_current() {
            let (group, receipts) = (mem::take(&mut self.group), mem::take(&mut self.receipts));
            runtime.spawn(held::give_back(Arc::clone(&self.rocketmq), group, receipts));
        }
    }
}

impl Sending {
    async fn next(mut self) -> Option<(Result<ReceiveMessageResponse, tonic::Status>, Sending)> {
        if let Some(part) = self.parts.next() {
            return Some((Ok(ReceiveMessageResponse { content: Some(part) }), self));
        }
        // After a pause, the connection asks again only when it had room for the last part.
        tokio::task::yield_now().await;
        self.is_sent = true;
        None
    }
}

pub(super) async fn messages(
    call: Result<Call, Refusal>,
    request: ReceiveMessageRequest,
) -> Answer {
    let received = match &call {
        Ok(call) => {
            let receiving = call.sender.unless_revoked(&call.rocketmq, receive(call, request));
            receiving.await.unwrap_or_else(|revoked| Err(revoked.into()))
        }
        Err(refusal) => Err(refusal.clone()),
    };
    match received {
        Ok(sending) => stream::unfold(sending, Sending::next).boxed(),
        Err(refusal) => {
            tracing::debug!(code = ?refusal.code, refusal.text, "no messages");
            let status = Content::Status(refusal.into());
            stream::iter([Ok(ReceiveMessageResponse { content: Some(status) })]).boxed()
        }
    }
}

async fn receive(call: &Call, request: ReceiveMessageRequest) -> Result<Sending, Refusal> {
    let (rocketmq, config) = (&call.rocketmq, &call.rocketmq.config);
    let topic = request.message_queue.and_then(|queue| queue.topic).unwrap_or_default();
    let invisible = if request.auto_renew { HELD } else { invisible(request.invisible_duration)? };
    let wanted = Subscription {
        group: name(request.group.as_ref(), Code::IllegalConsumerGroup)?,
        topic: name(Some(&topic), Code::IllegalTopic)?,
        filter: filter(request.filter_expression.as_ref()),
        invisible,
        from: None,
    };
    let left = call.limit.map_or(Duration::MAX, |limit| limit.saturating_sub(MARGIN));
    let asked = request.long_polling_timeout.map_or(Duration::MAX, |time| duration(&time));
    let wait = asked.min(left).min(config.poll_max);
    if request.auto_renew {
        rocketmq.held.touch(call.client()?);
        if rocketmq.held.is_full(config.held_max) {
            let text = format!("consumers have {} messages, which is the limit", config.held_max);
            return Err(Refusal::new(Code::TooManyRequests, text));
        }
    }
    while call.waiting.load(Relaxed) > config.answer_bytes_max {
        tokio::time::sleep(SLOW_PAUSE).await;
    }
    let consumer = rocketmq.receivers.get(rocketmq, call.agent(), &wanted).await?;
    let most = (request.batch_size.max(1) as usize).min(POP_RECORDS_MAX);
    let received: Vec<Received> = consumer.receive(most, wait).await?;
    if received.is_empty() {
        return Err(Refusal::new(Code::MessageNotFound, "no message came"));
    }
    let (mut parts, mut receipts) = (vec![Content::Status(ok())], Vec::new());
    let mut bytes = 0;
    for one in received {
        let handle = one.handle();
        let text = handle.to_string();
        let is_large = one.record().body().len() > LARGE_BYTES;
        let written = pin!(async { message::write(one.record(), topic.clone()) });
        let mut message = rocketmq.figures.stalls.aside(is_large, written).await;
        if let Some(system) = &mut message.system_properties {
            system.receipt_handle = Some(text.clone());
            system.invisible_duration = Some(prost_types::Duration {
                seconds: invisible.as_secs() as i64,
                nanos: invisible.subsec_nanos() as i32,
            });
        }
        if request.auto_renew {
            rocketmq.held.add(call.client()?, &wanted.group, handle, &one);
        }
        receipts.push(text);
        bytes += message.body.len();
        parts.push(Content::Message(message));
    }
    parts.push(Content::DeliveryTimestamp(timestamp(SystemTime::now())));
    call.waiting.fetch_add(bytes, Relaxed);
    Ok(Sending {
        rocketmq: Arc::clone(rocketmq),
        group: wanted.group,
        receipts,
        bytes,
        waiting: Arc::clone(&call.waiting),
        parts: parts.into_iter(),
        is_sent: false,
    })
}

fn invisible(asked: Option<prost_types::Duration>) -> Result<Duration, Refusal> {
    let (least, most) = (u64::from(INVISIBLE_MS_MIN), u64::from(INVISIBLE_MS_MAX));
    let range = Duration::from_millis(least)..=Duration::from_millis(most);
    let asked = asked.map(|time| duration(&time)).unwrap_or_default();
    if range.contains(&asked) {
        return Ok(asked);
    }
    let text = format!("the invisible time is {asked:?}, and 10 s to 12 h are possible");
    Err(Refusal::new(Code::IllegalInvisibleTime, text))
}
