//! Receives messages for a consumer group, and acknowledges, releases or extends them.
//!
//! Invariant: only brokers know who has a message. One whose response is lost is redelivered after
//! its invisible time (promise: at-least-once).

use crate::access::HttpCaller;
use crate::problem::{HttpProblem, Result};
use crate::query::QueryParams;
use crate::{strip_byte_order_mark, to_json};
use futures_util::future::join_all;
use hyper::StatusCode;
use ringmq::gateway::{Foreign, Holder, known_queues, nack};
use ringmq::{ConsumeFrom, Filter, GroupAccess, ReceiptHandle, Received};
use ringmq_gateway_base::GatewayBase;
use ringmq_gateway_base::invisible::INVISIBLE_TIME;
use ringmq_gateway_base::receivers::{ReceiveSubscription, SharedConsumer};
use ringmq_gateway_base::stalls::OFFLOAD_THRESHOLD_BYTES;
use ringmq_gateway_base::users::UserClient;
use ringmq_inspect::record_json::{JsonRecord, SCHEMA_VERSION};
use ringmq_schema::error::Status;
use ringmq_schema::limits::POP_RECORDS_MAX;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

/// The default long-poll time, the same as for `ringmq group pop`.
const WAIT_DEFAULT: Duration = Duration::from_secs(1);
const HANDLES_MAX: usize = 1_024;

/// A request for messages.
pub(crate) struct ReceiveRequest {
    subscription: ReceiveSubscription,
    max_messages: usize,
    long_poll_timeout: Duration,
}

/// What a client does with messages that it received.
#[derive(Clone, Copy)]
pub(crate) enum SettleAction {
    Ack,
    /// The messages are redelivered after this delay.
    ReleaseAfter(Duration),
    ExtendInvisibleTime(Duration),
}

#[derive(Serialize)]
struct ReceivedJson<'a> {
    /// With this field, the message is a valid line of a batch.
    schema: u32,
    receipt_handle: String,
    invisible_ms: u64,
    #[serde(flatten)]
    record: JsonRecord<'a>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct SettleBody {
    receipt_handles: Vec<String>,
}

impl ReceiveRequest {
    pub(crate) fn new(group: String, query: &QueryParams) -> Result<ReceiveRequest> {
        let topic = query
            .text("topic")?
            .ok_or_else(|| HttpProblem::bad_request("the URL needs ?topic=NAME"))?;
        let filter = match (query.text("tags")?, query.text("sql")?) {
            (tags, None) => Filter::tags(tags.unwrap_or("*")),
            (None, Some(sql)) => Filter::sql(sql),
            _ => {
                return Err(HttpProblem::bad_request(
                    "give either tags or sql, which can test TAGS",
                ));
            }
        };
        let from = query.get("from", |text| match text {
            "first" => Ok(ConsumeFrom::First),
            "last" => Ok(ConsumeFrom::Last),
            _ => Err("expected first or last"),
        })?;
        let max = query.get("max", |text| {
            let max = text.parse::<usize>().ok().filter(|max| (1..=POP_RECORDS_MAX).contains(max));
            max.ok_or_else(|| format!("expected 1 to {POP_RECORDS_MAX}"))
        })?;
        let subscription = ReceiveSubscription {
            group,
            topic: topic.to_owned(),
            filter,
            invisible_time: ReceiveRequest::parse_invisible_time(query)?,
            consume_from: from.or(Some(ConsumeFrom::First)),
        };
        let wait = query.duration("wait")?.unwrap_or(WAIT_DEFAULT);
        Ok(ReceiveRequest { subscription, max_messages: max.unwrap_or(1), long_poll_timeout: wait })
    }

    pub(crate) fn parse_invisible_time(query: &QueryParams) -> Result<Duration> {
        let time = Some(query.duration("invisible")?.unwrap_or(INVISIBLE_TIME));
        time.filter(|time| time.as_millis() > 0).ok_or_else(|| {
            HttpProblem::bad_request("the invisible time is 0; use release to redeliver at once")
        })
    }

    pub(crate) async fn run(&self, base: &GatewayBase, caller: &mut HttpCaller) -> Result<String> {
        let user_client = Arc::clone(&caller.user_client);
        let (consumer, mut received) = tokio::select! {
            biased;
            problem = caller.wait_until_revoked() => return Err(problem),
            () = base.wait_for_shutdown() => return Ok(messages_json(&[])),
            polled = self.poll(base, &user_client) => polled?,
        };
        let mut bytes = 0;
        let exceeding = received.iter().position(|message| {
            bytes += message.body().len();
            bytes > base.config.response_bytes_max
        });
        if let Some(index) = exceeding {
            consumer.release(received.split_off(index.max(1))).await;
        }
        let writing = pin!(async move { messages_json(&received) });
        Ok(base.metrics.stalls.offload_if(bytes > OFFLOAD_THRESHOLD_BYTES, writing).await)
    }

    /// Long-polls for messages. The result is the same whether or not its consumer has outlived a
    /// deleted group or topic.
    async fn poll(
        &self,
        base: &GatewayBase,
        user_client: &UserClient,
    ) -> Result<(SharedConsumer, Vec<Received>)> {
        let ReceiveSubscription { group, topic, .. } = &self.subscription;
        let wait = self.long_poll_timeout.min(base.config.poll_max);
        let mut consumer =
            base.consumer_pool.consumer_for(base, user_client, &self.subscription).await?;
        let received = match consumer.receive(self.max_messages, wait).await {
            Err(error) if error.status() == Some(Status::UnknownGroup) => {
                base.consumer_pool.close_group(group);
                consumer =
                    base.consumer_pool.consumer_for(base, user_client, &self.subscription).await?;
                consumer.receive(self.max_messages, wait).await?
            }
            received => received?,
        };
        if received.is_empty() && consumer.is_owned_by_members() {
            let text = format!(
                "push or pull consumers of group {group} own the queues of {topic}: stop them, or use another group"
            );
            return Err(HttpProblem::new(StatusCode::CONFLICT, text));
        }
        if received.is_empty()
            && known_queues(&user_client.client, &topic.as_str().into()).is_empty()
        {
            user_client.admin.route(topic).await?;
        }
        Ok((consumer, received))
    }
}

fn messages_json(received: &[Received]) -> String {
    let messages = received.iter().map(|message| ReceivedJson {
        schema: SCHEMA_VERSION,
        receipt_handle: message.handle().to_string(),
        invisible_ms: message.time_left().as_millis() as u64,
        record: JsonRecord::new(message.record()),
    });
    to_json(&BTreeMap::from([("messages", messages.collect::<Vec<_>>())]))
}

pub(crate) fn read_handles(body: &[u8]) -> Result<Vec<ReceiptHandle>> {
    let SettleBody { receipt_handles } = serde_json::from_slice(strip_byte_order_mark(body)?)
        .map_err(|error| {
            HttpProblem::bad_request(format!(
                "the body is not a JSON object with a list of receipt_handles: {error}"
            ))
        })?;
    if receipt_handles.len() > HANDLES_MAX {
        let detail = format!("a request can have at most {HANDLES_MAX} receipt handles");
        return Err(HttpProblem::new(StatusCode::PAYLOAD_TOO_LARGE, detail));
    }
    let wrong = |text: &str| {
        HttpProblem::bad_request(format!(
            "'{text}' is not the receipt_handle of a received message"
        ))
    };
    receipt_handles.iter().map(|text| text.parse().map_err(|_| wrong(text))).collect()
}

impl SettleAction {
    pub(crate) async fn run(self, group: &GroupAccess, handles: &[ReceiptHandle]) -> Result<()> {
        let settling: Vec<_> = handles.iter().map(|handle| self.settle(group, handle)).collect();
        HttpProblem::collect(join_all(settling).await).map(drop)
    }

    async fn settle(self, group: &GroupAccess, handle: &ReceiptHandle) -> Result<()> {
        match self {
            SettleAction::Ack => group.ack(handle).await?,
            SettleAction::ReleaseAfter(delay) if delay.is_zero() => nack(group, handle).await?,
            SettleAction::ReleaseAfter(delay) => drop(group.hide(handle, delay).await?),
            SettleAction::ExtendInvisibleTime(time) => {
                // The handle stays valid, so a lost response does not cost the client its message.
                Foreign::new(group.clone(), Holder::default()).renew(handle, time).await?;
            }
        }
        Ok(())
    }
}
