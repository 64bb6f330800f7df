//! Receives messages for a consumer group, and acknowledges, releases or extends them.
//!
//! Invariant: only brokers know who has a message. One whose response is lost is redelivered after
//! its invisible time (promise: at-least-once).

use crate::access::Caller;
use crate::problem::{Problem, Result};
use crate::query::Query;
use crate::{json_text, to_json};
use futures_util::future::join_all;
use hyper::StatusCode;
use ringmq::gateway::{Foreign, Holder, known_queues, nack};
use ringmq::{ConsumeFrom, Filter, GroupAccess, ReceiptHandle, Received};
use ringmq_gateway_base::Base;
use ringmq_gateway_base::invisible::INVISIBLE;
use ringmq_gateway_base::receivers::{SharedConsumer, Subscription};
use ringmq_gateway_base::stalls::LARGE_BYTES;
use ringmq_gateway_base::users::Agent;
use ringmq_inspect::record_json::{JsonRecord, SCHEMA};
use ringmq_schema::error::Status;
use ringmq_schema::limits::POP_RECORDS_MAX;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

/// As for `ringmq group pop`.
const WAIT_DEFAULT: Duration = Duration::from_secs(1);
const HANDLES_MAX: usize = 1_024;

/// A request for messages.
pub(crate) struct Receive {
    subscription: Subscription,
    max: usize,
    wait: Duration,
}

/// What becomes of received messages.
#[derive(Clone, Copy)]
pub(crate) enum Settlement {
    Ack,
    /// They are redelivered after this delay.
    Release(Duration),
    Extend(Duration),
}

#[derive(Serialize)]
struct ReceivedJson<'a> {
    /// With it, the message is a valid line of a batch.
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

impl Receive {
    pub(crate) fn new(group: String, query: &Query) -> Result<Receive> {
        let topic = query
            .text("topic")?
            .ok_or_else(|| Problem::bad_request("the URL needs ?topic=NAME"))?;
        let filter = match (query.text("tags")?, query.text("sql")?) {
            (tags, None) => Filter::tags(tags.unwrap_or("*")),
            (None, Some(sql)) => Filter::sql(sql),
            _ => return Err(Problem::bad_request("give either tags or sql, which can test TAGS")),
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
        let subscription = Subscription {
            group,
            topic: topic.to_owned(),
            filter,
            invisible: Receive::invisible(query)?,
            from: from.or(Some(ConsumeFrom::First)),
        };
        let wait = query.duration("wait")?.unwrap_or(WAIT_DEFAULT);
        Ok(Receive { subscription, max: max.unwrap_or(1), wait })
    }

    pub(crate) fn invisible(query: &Query) -> Result<Duration> {
        let time = Some(query.duration("invisible")?.unwrap_or(INVISIBLE));
        time.filter(|time| time.as_millis() > 0).ok_or_else(|| {
            Problem::bad_request("the invisible time is 0; use release to redeliver at once")
        })
    }

    pub(crate) async fn run(&self, base: &Base, caller: &mut Caller) -> Result<String> {
        let agent = Arc::clone(&caller.agent);
        let (consumer, mut received) = tokio::select! {
            biased;
            problem = caller.revoked() => return Err(problem),
            () = base.stops() => return Ok(write(&[])),
            polled = self.poll(base, &agent) => polled?,
        };
        let mut bytes = 0;
        let exceeding = received.iter().position(|message| {
            bytes += message.body().len();
            bytes > base.config.response_bytes_max
        });
        if let Some(index) = exceeding {
            consumer.give_back(received.split_off(index.max(1))).await;
        }
        let writing = pin!(async move { write(&received) });
        Ok(base.figures.stalls.aside(bytes > LARGE_BYTES, writing).await)
    }

    /// Gives the same result whether or not its consumer has outlived a deleted group or topic.
    async fn poll(&self, base: &Base, agent: &Agent) -> Result<(SharedConsumer, Vec<Received>)> {
        let Subscription { group, topic, .. } = &self.subscription;
        let wait = self.wait.min(base.config.poll_max);
        let mut consumer = base.receivers.get(base, agent, &self.subscription).await?;
        let received = match consumer.receive(self.max, wait).await {
            Err(error) if error.status() == Some(Status::UnknownGroup) => {
                base.receivers.close_group(group);
                consumer = base.receivers.get(base, agent, &self.subscription).await?;
                consumer.receive(self.max, wait).await?
            }
            received => received?,
        };
        if received.is_empty() && known_queues(&agent.client, &topic.as_str().into()).is_empty() {
            agent.admin.route(topic).await?;
        }
        Ok((consumer, received))
    }
}

fn write(received: &[Received]) -> String {
    let messages = received.iter().map(|message| ReceivedJson {
        schema: SCHEMA,
        receipt_handle: message.handle().to_string(),
        invisible_ms: message.time_left().as_millis() as u64,
        record: JsonRecord::new(message.record()),
    });
    to_json(&BTreeMap::from([("messages", messages.collect::<Vec<_>>())]))
}

pub(crate) fn read_handles(body: &[u8]) -> Result<Vec<ReceiptHandle>> {
    let SettleBody { receipt_handles } =
        serde_json::from_slice(json_text(body)?).map_err(|error| {
            Problem::bad_request(format!(
                "the body is not a JSON object with a list of receipt_handles: {error}"
            ))
        })?;
    if receipt_handles.len() > HANDLES_MAX {
        let detail = format!("a request can have at most {HANDLES_MAX} receipt handles");
        return Err(Problem::new(StatusCode::PAYLOAD_TOO_LARGE, detail));
    }
    let wrong = |text: &str| {
        Problem::bad_request(format!("'{text}' is not the receipt_handle of a received message"))
    };
    receipt_handles.iter().map(|text| text.parse().map_err(|_| wrong(text))).collect()
}

impl Settlement {
    pub(crate) async fn run(self, group: &GroupAccess, handles: &[ReceiptHandle]) -> Result<()> {
        let settling: Vec<_> = handles.iter().map(|handle| self.settle(group, handle)).collect();
        Problem::collect(join_all(settling).await).map(drop)
    }

    async fn settle(self, group: &GroupAccess, handle: &ReceiptHandle) -> Result<()> {
        match self {
            Settlement::Ack => group.ack(handle).await?,
            Settlement::Release(delay) if delay.is_zero() => nack(group, handle).await?,
            Settlement::Release(delay) => drop(group.hide(handle, delay).await?),
            Settlement::Extend(time) => {
                // The handle stays valid, so a lost response does not cost the client its message.
                Foreign::new(group.clone(), Holder::default()).renew(handle, time).await?;
            }
        }
        Ok(())
    }
}
