//! How consumers of a group find each other, and share out its queues.

use super::{Answered, Call, Refusal};
use crate::clients::{
    BROADCASTING, FROM_FIRST, Line, PULL_CONSUMER, REMOTING, Said, Subscriptions, Way,
};
use crate::codec::codes::answer;
use crate::filters::filter;
use ringmq::Filter;
use serde::Deserialize;
use serde_json::json;
use std::collections::BTreeSet;
use std::sync::Arc;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Heartbeat {
    #[serde(rename = "clientID")]
    client_id: String,
    #[serde(default)]
    producer_data_set: Vec<Producer>,
    #[serde(default)]
    consumer_data_set: Vec<Consumer>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Producer {
    group_name: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Consumer {
    group_name: String,
    #[serde(default)]
    consume_type: Option<Loose>,
    #[serde(default)]
    message_model: Option<Loose>,
    #[serde(default)]
    consume_from_where: Option<Loose>,
    #[serde(default)]
    subscription_data_set: Vec<Subscription>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Subscription {
    topic: String,
    #[serde(default)]
    sub_string: Option<String>,
    #[serde(default)]
    expression_type: Option<String>,
    #[serde(default)]
    sub_version: Option<Loose>,
}

/// The client for C++ sends the numbers of constants, and numbers as text.
#[derive(Deserialize)]
#[serde(untagged)]
enum Loose {
    Number(i64),
    Text(String),
}

/// RocketMQ's constants, in the order of their numbers.
const TYPES: [&str; 3] = [PULL_CONSUMER, "CONSUME_PASSIVELY", "CONSUME_POP"];
const MODELS: [&str; 2] = [BROADCASTING, "CLUSTERING"];
const STARTS: [&str; 6] = [
    "CONSUME_FROM_LAST_OFFSET",
    "CONSUME_FROM_LAST_OFFSET_AND_FROM_MIN_WHEN_BOOT_FIRST",
    "CONSUME_FROM_MIN_OFFSET",
    "CONSUME_FROM_MAX_OFFSET",
    FROM_FIRST,
    "CONSUME_FROM_TIMESTAMP",
];

/// The name of the constant in a field of a heartbeat.
fn constant(said: Option<&Loose>, all: &[&str], usual: String) -> Result<String, Refusal> {
    match said {
        None => Ok(usual),
        Some(Loose::Text(name)) => Ok(name.clone()),
        Some(Loose::Number(number)) => {
            let name = usize::try_from(*number).ok().and_then(|at| all.get(at));
            name.map(|name| (*name).to_owned()).ok_or_else(|| {
                Refusal::invalid(format!("{number} stands for none of {}", all.join(", ")))
            })
        }
    }
}

impl Consumer {
    fn way(&self) -> Result<Way, Refusal> {
        let usual = Way::default();
        Ok(Way {
            consume_type: constant(self.consume_type.as_ref(), &TYPES, usual.consume_type)?,
            message_model: constant(self.message_model.as_ref(), &MODELS, usual.message_model)?,
            consume_from: constant(self.consume_from_where.as_ref(), &STARTS, usual.consume_from)?,
        })
    }
}

impl Subscription {
    fn version(&self) -> Result<i64, Refusal> {
        match &self.sub_version {
            None => Ok(0),
            Some(Loose::Number(version)) => Ok(*version),
            Some(Loose::Text(text)) => {
                text.parse().map_err(|_| Refusal::invalid("subVersion is not a number"))
            }
        }
    }

    fn filter(&self) -> Filter {
        filter(self.expression_type.as_deref(), self.sub_string.as_deref().unwrap_or("*"))
    }
}

pub(super) fn heartbeat(call: &Call) -> Answered {
    let heard: Heartbeat = call.json()?;
    // A member gets a share of the queues, whether it may read them or not.
    heard.consumer_data_set.iter().try_for_each(|one| call.check_group(&one.group_name))?;
    let producers = heard.producer_data_set.into_iter().map(|producer| producer.group_name);
    let mut said = Said { producers: producers.collect(), ..Said::default() };
    for consumer in &heard.consumer_data_set {
        let of_topic = |s: &Subscription| Ok((s.topic.clone(), (s.filter(), s.version()?)));
        let subscriptions: Result<Subscriptions, Refusal> =
            consumer.subscription_data_set.iter().map(of_topic).collect();
        said.consumers.insert(consumer.group_name.clone(), subscriptions?);
        let holder = call.sender.holder(&heard.client_id, &consumer.group_name);
        call.link.consuming().set_holder(&consumer.group_name, holder);
        said.ways.insert(consumer.group_name.clone(), consumer.way()?);
    }
    let from = (call.header.language.as_str(), format!("{REMOTING}{}", call.header.version));
    let line = Line::Remoting(Arc::clone(&call.link));
    let heard = call.rocketmq.clients.heard((&heard.client_id, &call.sender), &line, said, from);
    heard.map_err(|error| Refusal::new(answer::SYSTEM_BUSY, error))?;
    Ok(Default::default())
}

pub(super) fn leave(call: &Call) -> Answered {
    let fields = &call.header.fields;
    let (producer, consumer) = (fields.get("producerGroup"), fields.get("consumerGroup"));
    consumer.map_or(Ok(()), |group| call.check_group(group))?;
    call.rocketmq.clients.left((fields.text("clientID")?, &call.sender), producer, consumer);
    Ok(Default::default())
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ClientConfig {
    subscription_data: Subscription,
}

/// Consumers ask before they start whether their filter is valid, and its functions exist.
pub(super) async fn check_filter(call: &Call) -> Answered {
    let config: ClientConfig = call.json()?;
    let filter = config.subscription_data.filter();
    let checked = call.agent().client.admin().check_filter(&filter).await;
    checked
        .map_err(|error| Refusal::new(answer::SUBSCRIPTION_PARSE_FAILED, error.to_string()))
        .map(|()| Default::default())
}

/// The ids of the consumers that share out the queues of a group, at all gateways, sorted. RingMQ's own
/// clients have a share, too.
pub(super) async fn members(call: &Call, group: &str) -> Result<Vec<String>, Refusal> {
    let (clients, sharing) = (&call.rocketmq.clients, &call.rocketmq.sharing);
    let mut ids = BTreeSet::new();
    if !clients.sharers(group).is_empty() {
        // With a part of the list, its clients would take queues from the others.
        ids = sharing.others(group).await.ok_or_else(|| {
            Refusal::new(
                answer::SYSTEM_ERROR,
                format!("no broker has listed the consumers of group {group}"),
            )
        })?;
    }
    ids.extend(clients.consumers(group));
    Ok(ids.into_iter().collect())
}

pub(super) async fn list(call: &Call) -> Answered {
    let group = call.header.fields.text("consumerGroup")?;
    call.check_group(group)?;
    let ids = members(call, group).await?;
    if ids.is_empty() {
        let text = format!("no consumer for this group, {group}");
        return Err(Refusal::new(answer::SYSTEM_ERROR, text));
    }
    Ok(json!({ "consumerIdList": ids }).into())
}
