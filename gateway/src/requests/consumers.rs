//! How consumers of a group find each other, and share out its queues.

use super::{Answered, Call, Refusal};
use crate::clients::{Line, REMOTING, Said, Subscriptions, Way};
use crate::expressions::{ID, renamed};
use crate::gateway::queue;
use crate::remoting::codes::answer;
use futures_util::future::join_all;
use ringmq::{ErrorKind, Filter};
use serde::{Deserialize, Serialize};
use serde_json::json;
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
    consume_type: Option<String>,
    #[serde(default)]
    message_model: Option<String>,
    #[serde(default)]
    consume_from_where: Option<String>,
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
    sub_version: i64,
}

impl Consumer {
    fn way(&self) -> Way {
        let usual = Way::default();
        let said = |text: &Option<String>, usual| text.clone().unwrap_or(usual);
        Way {
            consume_type: said(&self.consume_type, usual.consume_type),
            message_model: said(&self.message_model, usual.message_model),
            consume_from: said(&self.consume_from_where, usual.consume_from),
        }
    }
}

impl Subscription {
    fn filter(&self) -> Filter {
        filter(self.expression_type.as_deref(), self.sub_string.as_deref().unwrap_or("*"))
    }
}

/// The filter that an expression of this type stands for.
pub(crate) fn filter(kind: Option<&str>, expression: &str) -> Filter {
    match kind {
        Some("SQL92") => {
            Filter::sql(renamed(expression, &[("KEYS", ringmq_filter::KEYS), ("UNIQ_KEY", ID)]))
        }
        _ => Filter::tags(expression),
    }
}

pub(super) fn heartbeat(call: &Call) -> Answered {
    let heard: Heartbeat = call.json()?;
    // A member gets a share of the queues, whether it may read them or not.
    heard.consumer_data_set.iter().try_for_each(|one| call.check_group(&one.group_name))?;
    let consumers = heard.consumer_data_set.iter().map(|consumer| {
        let subscriptions = consumer.subscription_data_set.iter();
        let of_topic = |s: &Subscription| (s.topic.clone(), (s.filter(), s.sub_version));
        (consumer.group_name.clone(), subscriptions.map(of_topic).collect::<Subscriptions>())
    });
    let consumers = consumers.collect();
    let ways = heard.consumer_data_set.iter();
    let ways = ways.map(|consumer| (consumer.group_name.clone(), consumer.way())).collect();
    let producers = heard.producer_data_set.into_iter().map(|producer| producer.group_name);
    let said = Said { producers: producers.collect(), consumers, ways };
    let from = (call.header.language.as_str(), format!("{REMOTING}{}", call.header.version));
    let line = Line::Remoting(Arc::clone(&call.link));
    let heard = call.gateway.clients.heard(&heard.client_id, &line, said, from);
    heard.map_err(|error| Refusal::new(answer::SYSTEM_BUSY, error))?;
    Ok(Default::default())
}

pub(super) fn leave(call: &Call) -> Answered {
    let fields = &call.header.fields;
    let (producer, consumer) = (fields.get("producerGroup"), fields.get("consumerGroup"));
    consumer.map_or(Ok(()), |group| call.check_group(group))?;
    call.gateway.clients.left(fields.text("clientID")?, producer, consumer);
    Ok(Default::default())
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ClientConfig {
    subscription_data: Subscription,
}

/// Consumers ask before they start whether their filter is valid.
pub(super) fn check_filter(call: &Call) -> Answered {
    let config: ClientConfig = call.json()?;
    let checked = config.subscription_data.filter().check();
    checked
        .map_err(|error| Refusal::new(answer::SUBSCRIPTION_PARSE_FAILED, error.to_string()))
        .map(|()| Default::default())
}

pub(super) fn list(call: &Call) -> Answered {
    let group = call.header.fields.text("consumerGroup")?;
    call.check_group(group)?;
    let mut ids = call.gateway.clients.consumers(group);
    if ids.is_empty() {
        let text = format!("no consumer for this group, {group}");
        return Err(Refusal::new(answer::SYSTEM_ERROR, text));
    }
    // RingMQ's own clients have a share, too.
    ids.extend(call.gateway.sharing.others(group));
    ids.sort();
    ids.dedup();
    Ok(json!({ "consumerIdList": ids }).into())
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Lock {
    consumer_group: String,
    client_id: String,
    #[serde(default)]
    mq_set: Vec<LockedQueue>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct LockedQueue {
    broker_name: String,
    queue_id: u32,
    topic: String,
}

impl LockedQueue {
    fn queue(&self) -> ringmq::Queue {
        queue(&self.topic, &self.broker_name.as_str().into(), self.queue_id)
    }
}

pub(super) async fn lock(call: &Call) -> Answered {
    let Lock { consumer_group, client_id, mut mq_set } = call.json()?;
    call.check_group(&consumer_group)?;
    if call.gateway.sharing.is_mixed(&consumer_group) {
        let access = call.group(&consumer_group);
        let queues: Vec<_> = mq_set.iter().map(LockedQueue::queue).collect();
        let standings = join_all(queues.iter().map(|queue| access.committed(queue))).await;
        let is_owned = |standing: &ringmq::Result<_>| {
            standing.as_ref().is_err_and(|error| error.kind() == ErrorKind::Fenced)
        };
        let mut owned = standings.iter().map(is_owned);
        mq_set.retain(|_| owned.next() == Some(false));
        // Brokers leave these queues to their consumers until they are unlocked.
        call.gateway.clients.mark(&consumer_group);
    }
    mq_set.retain(|it| call.gateway.locks.lock(&consumer_group, &client_id, &it.queue()));
    Ok(json!({ "lockOKMQSet": mq_set }).into())
}

pub(super) fn unlock(call: &Call) -> Answered {
    let Lock { consumer_group, client_id, mq_set } = call.json()?;
    call.check_group(&consumer_group)?;
    for locked in mq_set {
        call.gateway.locks.unlock(&consumer_group, &client_id, &locked.queue());
    }
    if call.gateway.sharing.is_mixed(&consumer_group) {
        call.gateway.clients.mark(&consumer_group);
    }
    Ok(Default::default())
}
