//! POP: a consumer asks for messages of any queue, and the group shares them one by one. Java's push
//! consumers do so with `clientRebalance=false`, unless they consume in order or broadcast.
//!
//! With each message, a client keeps a receipt (`extraInfo`), and returns it later. RocketMQ gives
//! eight words a meaning. The broker's receipt handle follows as the ninth, so the gateway
//! remembers nothing.

use super::modes::MessageRequestMode;
use super::{HandlerResult, RemotingCall, RemotingError, RemotingResponse};
use crate::codec::codes::response;
use crate::codec::fields::HeaderFields;
use crate::filters::from_expression;
use ringmq::{ConsumeFrom, ReceiptHandle, Received};
use ringmq_access::Action;
use ringmq_gateway_base::receivers::ReceiveSubscription;
use ringmq_gateway_base::time::unix_ms;
use ringmq_schema::limits::{INVISIBLE_MS_MAX, INVISIBLE_MS_MIN, POP_RECORDS_MAX};
use ringmq_schema::names::RETRY_PREFIX;
use serde::Deserialize;
use serde_json::json;
use std::time::{Duration, SystemTime};

/// All queues of a broker.
const ANY_QUEUE: i64 = -1;
/// In a receipt: the message is from its own topic, and not from a retry topic.
const OWN_TOPIC: u8 = 0;
/// The `initMode` of a consumer with `CONSUME_FROM_FIRST_OFFSET`.
const FROM_FIRST: &str = "0";
/// How many words of a receipt RocketMQ defines.
const RECEIPT_WORDS: usize = 8;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct AssignmentRequest {
    topic: String,
    consumer_group: String,
    #[serde(default)]
    client_id: String,
}

/// Says where a consumer gets messages of a topic: at each broker, from any queue, unless the group has
/// another mode.
pub(super) async fn query_assignment(call: &RemotingCall) -> HandlerResult {
    let AssignmentRequest { topic, consumer_group, client_id } = call.json_body()?;
    call.authorize_consume(&consumer_group)?;
    if topic.starts_with(RETRY_PREFIX) {
        // A retry topic has only messages from when the group pulled. After this error, the client
        // pulls there.
        let text = format!("{topic} has queues as always");
        return Err(RemotingError::new(response::REQUEST_CODE_NOT_SUPPORTED, text));
    }
    call.authorize_topic(Action::Subscribe, &topic).await?;
    let route = ringmq::gateway::by_name(&call.rocketmq.admin.route(&topic).await?);
    // A broker outside the layout of a fixed topic has no queues.
    let masters = || route.brokers.iter().filter(|on| on.broker_id == 0 && on.read_queues > 0);
    let mode = MessageRequestMode::for_group(call, &topic, &consumer_group);
    let members = super::consumers::member_ids(call, &consumer_group).await?;
    let member = members.iter().position(|id| *id == client_id);
    let of_broker = |broker: &ringmq::BrokerRoute| {
        let name = broker.broker.to_string();
        (0..i64::from(broker.read_queues)).map(move |id| (name.clone(), id))
    };
    let mut queues: Vec<(String, i64)> = masters().flat_map(of_broker).collect();
    queues.sort();
    let any = || masters().map(|broker| (broker.broker.to_string(), ANY_QUEUE)).collect();
    let share = match member {
        Some(member) => mode.assign_queues(&queues, member, members.len()),
        // The client's heartbeat comes later. Without an assignment, it keeps what it has.
        None if mode.is_pull() => return Ok(json!({}).into()),
        None => None,
    };
    let assignments = share.unwrap_or_else(any);
    let assignments = assignments.into_iter().map(|(broker, id)| {
        let queue = json!({ "brokerName": broker, "queueId": id, "topic": topic });
        json!({ "messageQueue": queue, "mode": mode.name() })
    });
    Ok(json!({ "messageQueueAssignments": assignments.collect::<Vec<_>>() }).into())
}

pub(super) async fn handle_pop(call: &RemotingCall) -> HandlerResult {
    let fields = &call.header.fields;
    let rocketmq = &call.rocketmq;
    let invisible_ms: u64 = fields.number("invisibleTime")?;
    let invisible_ms = invisible_ms.clamp(INVISIBLE_MS_MIN.into(), INVISIBLE_MS_MAX.into());
    let max: usize = fields.number("maxMsgNums")?;
    let wait =
        Duration::from_millis(fields.number_or("pollTime", 0)?).min(rocketmq.config.poll_max);
    let subscription = ReceiveSubscription {
        group: fields.required("consumerGroup")?.to_owned(),
        topic: fields.required("topic")?.to_owned(),
        filter: from_expression(fields.get("expType"), fields.get("exp").unwrap_or("*")),
        invisible_time: Duration::from_millis(invisible_ms),
        consume_from: (fields.get("initMode") == Some(FROM_FIRST)).then_some(ConsumeFrom::First),
    };
    if fields.is_true("order")
        && !call.user_client().admin.describe_group(&subscription.group).await?.settings.orderly
    {
        let text = "an orderly pop needs an orderly group: set consumeMessageOrderly";
        return Err(RemotingError::invalid(text));
    }
    call.connection.wait_for_drain(rocketmq.config.answer_bytes_max).await;
    let consumer =
        rocketmq.consumer_pool.consumer_for(rocketmq, call.user_client(), &subscription).await?;
    let mut received = consumer.receive(max.clamp(1, POP_RECORDS_MAX), wait).await?;
    let code = if received.is_empty() { response::POLLING_TIMEOUT } else { response::SUCCESS };
    let popped_ms = unix_ms(SystemTime::now());
    let mut body = Vec::new();
    let receipts: Vec<_> =
        received.iter().map(|one| format_receipt(one, popped_ms, invisible_ms)).collect();
    let all = received.iter().zip(&receipts).map(|(one, text)| (one.record(), text.as_str()));
    let appended = call.append_records_until_full(&mut body, &all.collect::<Vec<_>>()).await?;
    consumer.release(received.split_off(appended)).await;
    let fields = pop_time_fields(popped_ms, invisible_ms).with("restNum", 0);
    // With this field, clients use the receipts that the messages carry.
    let fields = fields.with("startOffsetInfo", "0 0 0");
    Ok(RemotingResponse { code, fields, body: body.into(), ..RemotingResponse::default() })
}

/// Clients need these fields, whatever the code is.
fn pop_time_fields(popped_ms: i64, invisible_ms: u64) -> HeaderFields {
    let fields =
        HeaderFields::default().with("popTime", popped_ms).with("invisibleTime", invisible_ms);
    fields.with("reviveQid", 0)
}

fn format_receipt(one: &Received, popped_ms: i64, invisible_ms: u64) -> String {
    let record = one.record();
    let handle = one.handle();
    let broker = &record.queue().broker;
    let queue = record.queue().id;
    let offset = record.offset();
    format!("{offset} {popped_ms} {invisible_ms} 0 {OWN_TOPIC} {broker} {queue} {offset} {handle}")
}

/// The receipt that a client returns.
fn parse_receipt(call: &RemotingCall) -> Result<ReceiptHandle, RemotingError> {
    let text = call.header.fields.required("extraInfo")?;
    let handle = text.splitn(RECEIPT_WORDS + 1, ' ').nth(RECEIPT_WORDS);
    let handle = handle.and_then(|handle| handle.parse().ok());
    handle.ok_or_else(|| RemotingError::invalid("extraInfo is not what came with a message"))
}

pub(super) async fn acknowledge(call: &RemotingCall) -> HandlerResult {
    let group = call.group_access(call.header.fields.required("consumerGroup")?);
    group.ack(&parse_receipt(call)?).await?;
    Ok(RemotingResponse::default())
}

/// Sets the time after which a popped message is redelivered.
pub(super) async fn change_invisible_time(call: &RemotingCall) -> HandlerResult {
    let fields = &call.header.fields;
    if fields.is_true("suspend") {
        return Err(RemotingError::invalid(
            "suspend is not supported: each delivery is an attempt",
        ));
    }
    let group = call.group_access(fields.required("consumerGroup")?);
    let invisible_ms: u64 = fields.number("invisibleTime")?;
    group.hide(&parse_receipt(call)?, Duration::from_millis(invisible_ms)).await?;
    Ok(pop_time_fields(unix_ms(SystemTime::now()), invisible_ms).into())
}
