//! Heartbeats, unregistration, and the member list from which consumers assign queues.

use super::{HandlerResult, RemotingCall, RemotingError};
use crate::clients::{
    BROADCASTING, ClientChannel, ClientHeartbeat, ClientIdentity, ConsumeMode, FROM_FIRST,
    GroupSubscriptions, PULL_CONSUMER, REMOTING_VERSION_PREFIX,
};
use crate::codec::codes::response;
use crate::filters::from_expression;
use ringmq::Filter;
use serde::Deserialize;
use serde_json::json;
use std::collections::BTreeSet;
use std::sync::Arc;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct HeartbeatBody {
    #[serde(rename = "clientID")]
    client_id: String,
    #[serde(default)]
    producer_data_set: Vec<HeartbeatProducer>,
    #[serde(default)]
    consumer_data_set: Vec<HeartbeatConsumer>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct HeartbeatProducer {
    group_name: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct HeartbeatConsumer {
    group_name: String,
    #[serde(default)]
    consume_type: Option<NumberOrText>,
    #[serde(default)]
    message_model: Option<NumberOrText>,
    #[serde(default)]
    consume_from_where: Option<NumberOrText>,
    #[serde(default)]
    subscription_data_set: Vec<HeartbeatSubscription>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct HeartbeatSubscription {
    topic: String,
    #[serde(default)]
    sub_string: Option<String>,
    #[serde(default)]
    expression_type: Option<String>,
    #[serde(default)]
    sub_version: Option<NumberOrText>,
}

/// The client for C++ sends the numbers of constants, and numbers as text.
#[derive(Deserialize)]
#[serde(untagged)]
enum NumberOrText {
    Number(i64),
    Text(String),
}

/// RocketMQ's constants, in the order of their numbers.
const CONSUME_TYPES: [&str; 3] = [PULL_CONSUMER, "CONSUME_PASSIVELY", "CONSUME_POP"];
const MESSAGE_MODELS: [&str; 2] = [BROADCASTING, "CLUSTERING"];
const START_POSITIONS: [&str; 6] = [
    "CONSUME_FROM_LAST_OFFSET",
    "CONSUME_FROM_LAST_OFFSET_AND_FROM_MIN_WHEN_BOOT_FIRST",
    "CONSUME_FROM_MIN_OFFSET",
    "CONSUME_FROM_MAX_OFFSET",
    FROM_FIRST,
    "CONSUME_FROM_TIMESTAMP",
];

/// The name of the constant in a field of a heartbeat.
fn constant_name(
    value: Option<&NumberOrText>,
    all: &[&str],
    default: String,
) -> Result<String, RemotingError> {
    match value {
        None => Ok(default),
        Some(NumberOrText::Text(name)) => Ok(name.clone()),
        Some(NumberOrText::Number(number)) => {
            let name = usize::try_from(*number).ok().and_then(|at| all.get(at));
            name.map(|name| (*name).to_owned()).ok_or_else(|| {
                RemotingError::invalid(format!("{number} stands for none of {}", all.join(", ")))
            })
        }
    }
}

impl HeartbeatConsumer {
    fn consume_mode(&self) -> Result<ConsumeMode, RemotingError> {
        let default = ConsumeMode::default();
        Ok(ConsumeMode {
            consume_type: constant_name(
                self.consume_type.as_ref(),
                &CONSUME_TYPES,
                default.consume_type,
            )?,
            message_model: constant_name(
                self.message_model.as_ref(),
                &MESSAGE_MODELS,
                default.message_model,
            )?,
            consume_from: constant_name(
                self.consume_from_where.as_ref(),
                &START_POSITIONS,
                default.consume_from,
            )?,
        })
    }
}

impl HeartbeatSubscription {
    fn version(&self) -> Result<i64, RemotingError> {
        match &self.sub_version {
            None => Ok(0),
            Some(NumberOrText::Number(version)) => Ok(*version),
            Some(NumberOrText::Text(text)) => {
                text.parse().map_err(|_| RemotingError::invalid("subVersion is not a number"))
            }
        }
    }

    fn filter(&self) -> Filter {
        from_expression(self.expression_type.as_deref(), self.sub_string.as_deref().unwrap_or("*"))
    }
}

pub(super) fn handle_heartbeat(call: &RemotingCall) -> HandlerResult {
    let body: HeartbeatBody = call.json_body()?;
    // A member gets a share of the queues, whether it may read them or not.
    body.consumer_data_set.iter().try_for_each(|one| call.authorize_consume(&one.group_name))?;
    let producers = body.producer_data_set.into_iter().map(|producer| producer.group_name);
    let mut heartbeat =
        ClientHeartbeat { producer_groups: producers.collect(), ..ClientHeartbeat::default() };
    for consumer in &body.consumer_data_set {
        let of_topic =
            |s: &HeartbeatSubscription| Ok((s.topic.clone(), (s.filter(), s.version()?)));
        let subscriptions: Result<GroupSubscriptions, RemotingError> =
            consumer.subscription_data_set.iter().map(of_topic).collect();
        heartbeat.subscriptions_by_group.insert(consumer.group_name.clone(), subscriptions?);
        let holder = call.sender.queue_lock_holder_id(&body.client_id, &consumer.group_name);
        call.connection.consumer_state().set_lock_holder(&consumer.group_name, holder);
        heartbeat
            .consume_modes_by_group
            .insert(consumer.group_name.clone(), consumer.consume_mode()?);
    }
    let language = call.header.language.as_str();
    let version = format!("{REMOTING_VERSION_PREFIX}{}", call.header.version);
    let channel = ClientChannel::Remoting(Arc::clone(&call.connection));
    let registered = call.rocketmq.clients.handle_heartbeat(
        ClientIdentity { id: &body.client_id, sender: &call.sender },
        &channel,
        heartbeat,
        language,
        version,
    );
    registered.map_err(|error| RemotingError::new(response::SYSTEM_BUSY, error))?;
    Ok(Default::default())
}

pub(super) fn handle_unregister(call: &RemotingCall) -> HandlerResult {
    let fields = &call.header.fields;
    let producer = fields.get("producerGroup");
    let consumer = fields.get("consumerGroup");
    consumer.map_or(Ok(()), |group| call.authorize_consume(group))?;
    call.rocketmq.clients.leave_groups(
        ClientIdentity { id: fields.required("clientID")?, sender: &call.sender },
        producer,
        consumer,
    );
    Ok(Default::default())
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct CheckClientBody {
    subscription_data: HeartbeatSubscription,
}

/// Consumers ask before they start whether their filter is valid, and its functions exist.
pub(super) async fn check_filter(call: &RemotingCall) -> HandlerResult {
    let config: CheckClientBody = call.json_body()?;
    let filter = config.subscription_data.filter();
    let checked = call.user_client().client.admin().check_filter(&filter).await;
    checked
        .map_err(|error| RemotingError::new(response::SUBSCRIPTION_PARSE_FAILED, error.to_string()))
        .map(|()| Default::default())
}

/// The ids of the consumers that divide the queues of a group, at all gateways, sorted. RingMQ's
/// own clients have a share, too.
pub(super) async fn member_ids(
    call: &RemotingCall,
    group: &str,
) -> Result<Vec<String>, RemotingError> {
    let clients = &call.rocketmq.clients;
    let sharing = &call.rocketmq.membership;
    let mut ids = BTreeSet::new();
    if !clients.clustering_consumers(group).is_empty() {
        // With a part of the list, its clients would take queues from the others.
        ids = sharing.remote_consumers(group).await.ok_or_else(|| {
            RemotingError::new(
                response::SYSTEM_ERROR,
                format!("no broker has listed the consumers of group {group}"),
            )
        })?;
    }
    ids.extend(clients.remoting_consumer_ids(group));
    Ok(ids.into_iter().collect())
}

pub(super) async fn list_members(call: &RemotingCall) -> HandlerResult {
    let group = call.header.fields.required("consumerGroup")?;
    call.authorize_consume(group)?;
    let ids = member_ids(call, group).await?;
    if ids.is_empty() {
        let text = format!("no consumer for this group, {group}");
        return Err(RemotingError::new(response::SYSTEM_ERROR, text));
    }
    Ok(json!({ "consumerIdList": ids }).into())
}
