//! Receives messages for a consumer group, and acknowledges, releases or extends them.
//!
//! Invariant: only brokers know who has a message. One whose response is lost is redelivered after
//! its invisible time (promise: at-least-once).

use crate::access::HttpCaller;
use crate::problem::{HttpProblem, Result};
use crate::query::QueryParams;
use crate::{body, strip_byte_order_mark};
use futures_util::future::join_all;
use hyper::StatusCode;
use ringmq::gateway::{Foreign, Holder, known_queues, nack};
use ringmq::{ConsumeFrom, Filter, GroupAccess, ReceiptHandle, Received};
use ringmq_gateway_base::GatewayBase;
use ringmq_gateway_base::budget::{BudgetShare, Reservation, UNRESERVED_BYTES};
use ringmq_gateway_base::invisible::INVISIBLE_TIME;
use ringmq_gateway_base::receivers::{ReceiveSubscription, SharedConsumer};
use ringmq_gateway_base::stalls::OFFLOAD_THRESHOLD_BYTES;
use ringmq_gateway_base::users::UserClient;
use ringmq_inspect::record_json::{JsonRecord, SCHEMA_VERSION};
use ringmq_schema::error::Status;
use ringmq_schema::limits::POP_RECORDS_MAX;
use serde::{Deserialize, Serialize};
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The default long-poll time, the same as for `ringmq group pop`.
const WAIT_DEFAULT: Duration = Duration::from_secs(1);
const HANDLES_MAX: usize = 1_024;
/// What surrounds the messages of a response.
const JSON_START: &[u8] = b"{\"messages\":[";
const JSON_END: &[u8] = b"]}\n";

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
        let topic = query.required_topic()?;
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

    /// Returns the response, and the reservation that must last until it is written. `client_left`
    /// ends the poll.
    pub(crate) async fn run(
        &self,
        base: &GatewayBase,
        caller: &mut HttpCaller,
        share: &BudgetShare,
        client_left: impl Future<Output = ()>,
    ) -> Result<(Vec<u8>, Reservation)> {
        let user_client = Arc::clone(&caller.user_client);
        let mut client_left = pin!(client_left);
        let mut reservation = Reservation::default();
        let mut wait = self.long_poll_timeout.min(base.config.poll_max);
        let started_at = Instant::now();
        let empty = || Ok(([JSON_START, JSON_END].concat(), Reservation::default()));
        loop {
            let (consumer, mut received) = tokio::select! {
                biased;
                problem = caller.wait_until_revoked() => return Err(problem),
                () = base.wait_for_shutdown() => return empty(),
                () = &mut client_left => return empty(),
                polled = self.poll(base, &user_client, wait) => polled?,
            };
            let bytes: usize = received.iter().map(|message| message.body().len()).sum();
            let written = {
                let writing = pin!(async { write_json(base, &received, share, &mut reservation) });
                base.metrics.stalls.offload_if(bytes > OFFLOAD_THRESHOLD_BYTES, writing).await
            };
            let count = written.as_ref().map_or(0, |(_, count)| *count);
            if count < received.len() {
                consumer.release(received.split_off(count)).await;
            }
            let needed_bytes = match written {
                Ok((json, _)) => {
                    reservation.shrink_to(json.len());
                    return Ok((json, reservation));
                }
                Err(needed_bytes) => needed_bytes,
            };
            // A request that waits holds neither messages nor bytes.
            reservation = Reservation::default();
            if started_at.elapsed() > base.config.poll_max {
                return empty();
            }
            body::reserve(share, &mut reservation, needed_bytes, &base.config).await?;
            wait = wait.min(WAIT_DEFAULT);
        }
    }

    /// Long-polls for messages. The result is the same whether or not its consumer has outlived a
    /// deleted group or topic.
    async fn poll(
        &self,
        base: &GatewayBase,
        user_client: &UserClient,
        wait: Duration,
    ) -> Result<(SharedConsumer, Vec<Received>)> {
        let ReceiveSubscription { group, topic, .. } = &self.subscription;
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

/// Writes as many messages as fit `response_bytes_max` and the budget, and returns their number. If
/// the budget has no space for the first, the error is the size that it needs.
fn write_json(
    base: &GatewayBase,
    received: &[Received],
    share: &BudgetShare,
    reservation: &mut Reservation,
) -> std::result::Result<(Vec<u8>, usize), usize> {
    let mut json = JSON_START.to_vec();
    let mut count = 0;
    for message in received {
        let bytes_before = json.len();
        json.extend((count > 0).then_some(b','));
        let message = ReceivedJson {
            schema: SCHEMA_VERSION,
            receipt_handle: message.handle().to_string(),
            invisible_ms: message.time_left().as_millis() as u64,
            record: JsonRecord::new(message.record()),
        };
        serde_json::to_writer(&mut json, &message).expect("strings and numbers always serialise");
        let fits = (count == 0 || json.len() <= base.config.response_bytes_max)
            && (json.len() <= UNRESERVED_BYTES || share.try_grow(reservation, json.len()));
        match (fits, count) {
            (true, _) => count += 1,
            // The next delivery has another handle, which may be longer.
            (false, 0) => return Err(json.len() + UNRESERVED_BYTES),
            (false, _) => {
                json.truncate(bytes_before);
                break;
            }
        }
    }
    json.extend_from_slice(JSON_END);
    json.shrink_to_fit();
    Ok((json, count))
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
