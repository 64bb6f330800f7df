//! POP: a consumer asks for messages of any queue, and the group shares them one by one. Java's push
//! consumers do so with `clientRebalance=false`, unless they consume in order or broadcast.
//!
//! With each message, a client keeps a text that names it, and returns it later. RocketMQ gives eight
//! words a meaning. The broker's receipt follows as the ninth, so the gateway remembers nothing.

use super::modes::Mode;
use super::{Answer, Answered, Call, Refusal};
use crate::codec::codes::answer;
use crate::codec::fields::Fields;
use crate::filters::filter;
use ringmq::{ConsumeFrom, ReceiptHandle, Received};
use ringmq_access::Action;
use ringmq_gateway_base::receivers::Subscription;
use ringmq_gateway_base::time::unix_ms;
use ringmq_schema::limits::{INVISIBLE_MS_MAX, INVISIBLE_MS_MIN, POP_RECORDS_MAX};
use ringmq_schema::names::RETRY_PREFIX;
use serde::Deserialize;
use serde_json::json;
use std::time::{Duration, SystemTime};

/// All queues of a broker.
const ANY_QUEUE: i64 = -1;
/// A message is from its own topic, and not from one for retries.
const OWN_TOPIC: u8 = 0;
/// The `initMode` of a consumer with `CONSUME_FROM_FIRST_OFFSET`.
const FROM_FIRST: &str = "0";
/// How many of the words have a meaning for clients.
const WORDS: usize = 8;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Asked {
    topic: String,
    consumer_group: String,
    #[serde(default)]
    client_id: String,
}

/// Says where a consumer gets messages of a topic: at each broker, from any queue, unless the group has
/// another mode.
pub(super) async fn assignment(call: &Call) -> Answered {
    let Asked { topic, consumer_group, client_id } = call.json()?;
    call.check_group(&consumer_group)?;
    if topic.starts_with(RETRY_PREFIX) {
        // It has only messages from a time when the group consumed in the ordinary way, which this client
        // does there after this answer.
        let text = format!("{topic} has queues as always");
        return Err(Refusal::new(answer::REQUEST_CODE_NOT_SUPPORTED, text));
    }
    call.check_topic(Action::Subscribe, &topic).await?;
    let route = ringmq::gateway::by_name(&call.rocketmq.admin.route(&topic).await?);
    // A broker outside the layout of a fixed topic has no queues.
    let masters = || route.brokers.iter().filter(|on| on.broker_id == 0 && on.read_queues > 0);
    let mode = Mode::of(call, &topic, &consumer_group);
    let members = super::consumers::members(call, &consumer_group).await?;
    let member = members.iter().position(|id| *id == client_id);
    let of_broker = |broker: &ringmq::BrokerRoute| {
        let name = broker.broker.to_string();
        (0..i64::from(broker.read_queues)).map(move |id| (name.clone(), id))
    };
    let mut queues: Vec<(String, i64)> = masters().flat_map(of_broker).collect();
    queues.sort();
    let any = || masters().map(|broker| (broker.broker.to_string(), ANY_QUEUE)).collect();
    let share = match member {
        Some(member) => mode.share(&queues, member, members.len()),
        // Its heartbeat comes later. Without an assignment, it keeps what it has.
        None if mode.is_pull() => return Ok(json!({}).into()),
        None => None,
    };
    let places = share.unwrap_or_else(any);
    let places = places.into_iter().map(|(broker, id)| {
        let queue = json!({ "brokerName": broker, "queueId": id, "topic": topic });
        json!({ "messageQueue": queue, "mode": mode.name() })
    });
    Ok(json!({ "messageQueueAssignments": places.collect::<Vec<_>>() }).into())
}

pub(super) async fn messages(call: &Call) -> Answered {
    let (fields, rocketmq) = (&call.header.fields, &call.rocketmq);
    let invisible_ms: u64 = fields.number("invisibleTime")?;
    let invisible_ms = invisible_ms.clamp(INVISIBLE_MS_MIN.into(), INVISIBLE_MS_MAX.into());
    let most: usize = fields.number("maxMsgNums")?;
    let wait =
        Duration::from_millis(fields.number_or("pollTime", 0)?).min(rocketmq.config.poll_max);
    let wanted = Subscription {
        group: fields.text("consumerGroup")?.to_owned(),
        topic: fields.text("topic")?.to_owned(),
        filter: filter(fields.get("expType"), fields.get("exp").unwrap_or("*")),
        invisible: Duration::from_millis(invisible_ms),
        from: (fields.get("initMode") == Some(FROM_FIRST)).then_some(ConsumeFrom::First),
    };
    if fields.is("order")
        && !call.agent().admin.describe_group(&wanted.group).await?.settings.orderly
    {
        let text = "an orderly pop needs an orderly group: set consumeMessageOrderly";
        return Err(Refusal::invalid(text));
    }
    call.link.until_taken(rocketmq.config.answer_bytes_max).await;
    let consumer = rocketmq.receivers.get(rocketmq, call.agent(), &wanted).await?;
    let mut received = consumer.receive(most.clamp(1, POP_RECORDS_MAX), wait).await?;
    let code = if received.is_empty() { answer::POLLING_TIMEOUT } else { answer::SUCCESS };
    let popped_ms = unix_ms(SystemTime::now());
    let mut body = Vec::new();
    let texts: Vec<_> = received.iter().map(|one| receipt(one, popped_ms, invisible_ms)).collect();
    let all = received.iter().zip(&texts).map(|(one, text)| (one.record(), text.as_str()));
    let taken = call.append_records(&mut body, &all.collect::<Vec<_>>()).await?;
    consumer.give_back(received.split_off(taken)).await;
    let fields = times(popped_ms, invisible_ms).with("restNum", 0);
    // With it, clients take the texts that the messages have.
    let fields = fields.with("startOffsetInfo", "0 0 0");
    Ok(Answer { code, fields, body: body.into(), ..Answer::default() })
}

/// Clients need these fields, whatever the code is.
fn times(popped_ms: i64, invisible_ms: u64) -> Fields {
    let fields = Fields::default().with("popTime", popped_ms).with("invisibleTime", invisible_ms);
    fields.with("reviveQid", 0)
}

fn receipt(one: &Received, popped_ms: i64, invisible_ms: u64) -> String {
    let (record, handle) = (one.record(), one.handle());
    let (broker, queue, offset) = (&record.queue().broker, record.queue().id, record.offset());
    format!("{offset} {popped_ms} {invisible_ms} 0 {OWN_TOPIC} {broker} {queue} {offset} {handle}")
}

/// The receipt that a client returns.
fn returned(call: &Call) -> Result<ReceiptHandle, Refusal> {
    let text = call.header.fields.text("extraInfo")?;
    let handle = text.splitn(WORDS + 1, ' ').nth(WORDS);
    let handle = handle.and_then(|handle| handle.parse().ok());
    handle.ok_or_else(|| Refusal::invalid("extraInfo is not what came with a message"))
}

/// A message was consumed.
pub(super) async fn acknowledge(call: &Call) -> Answered {
    let group = call.group(call.header.fields.text("consumerGroup")?);
    group.ack(&returned(call)?).await?;
    Ok(Answer::default())
}

/// A consumer wants to have a message later.
pub(super) async fn hide(call: &Call) -> Answered {
    let fields = &call.header.fields;
    if fields.is("suspend") {
        return Err(Refusal::invalid("suspend is not supported: each delivery is an attempt"));
    }
    let group = call.group(fields.text("consumerGroup")?);
    let invisible_ms: u64 = fields.number("invisibleTime")?;
    group.hide(&returned(call)?, Duration::from_millis(invisible_ms)).await?;
    Ok(times(unix_ms(SystemTime::now()), invisible_ms).into())
}
