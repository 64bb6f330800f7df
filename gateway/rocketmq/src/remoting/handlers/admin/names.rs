//! What tools ask name servers beside topics.

use super::super::{Answer, Answered, Call, Refusal};
use crate::codec::codes::answer;
use crate::codec::fields::Fields;
use ringmq_gateway_base::kv_config;
use serde_json::json;

/// Begins the namespaces of pairs that gateways store for themselves.
const OWN_PREFIX: &str = "RMQ_SYS_";

/// Takes a broker out of service for producers, or back. RocketMQ changes each of its topics for
/// this, and tools show how many.
pub(super) async fn drain(call: &Call, drained: bool) -> Answered {
    let (name, admin) = (call.header.fields.text("brokerName")?, &call.agent().admin);
    if drained {
        admin.drain(name).await?;
    } else {
        admin.undrain(name).await?;
    }
    let brokers = admin.brokers().await?;
    let broker = brokers.iter().find(|broker| broker.broker == name && broker.broker_id == 0);
    let topics = broker.map_or(0, |broker| broker.topics);
    let field = if drained { "wipeTopicCount" } else { "addTopicCount" };
    Ok(Fields::default().with(field, topics).into())
}

/// What is known of the name servers' settings.
pub(super) fn settings(call: &Call) -> Answer {
    format!("namesrvAddr={}\n", call.rocketmq.client.name_servers().join(";")).into()
}

/// The namespace that a request wants to change.
fn changed_namespace(call: &Call) -> Result<&str, Refusal> {
    let namespace = call.header.fields.text("namespace")?;
    if namespace.starts_with(OWN_PREFIX) {
        let text = format!("namespaces that begin with {OWN_PREFIX} are reserved for RingMQ");
        return Err(Refusal::new(answer::NO_PERMISSION, text));
    }
    Ok(namespace)
}

/// Sets a pair of key and value.
pub(super) async fn put_pair(call: &Call) -> Answered {
    let fields = &call.header.fields;
    let pair = [changed_namespace(call)?, fields.text("key")?, fields.text("value")?];
    call.rocketmq.pairs.put((&call.rocketmq.admin, &call.agent().admin), pair).await?;
    Ok(Answer::default())
}

pub(super) async fn delete_pair(call: &Call) -> Answered {
    let fields = &call.header.fields;
    let key = [changed_namespace(call)?, fields.text("key")?];
    call.rocketmq.pairs.delete((&call.rocketmq.admin, &call.agent().admin), key).await?;
    Ok(Answer::default())
}

pub(super) async fn pair(call: &Call) -> Answered {
    let fields = &call.header.fields;
    let (namespace, key) = (fields.text("namespace")?, fields.text("key")?);
    let table = kv_config::read(&call.agent().admin).await?;
    let value = table.get(namespace).and_then(|pairs| pairs.get(key)).ok_or_else(|| {
        let text = format!("No config item, Namespace: {namespace} Key: {key}");
        Refusal::new(answer::QUERY_NOT_FOUND, text)
    })?;
    Ok(Fields::default().with("value", value).into())
}

/// All pairs of a namespace.
pub(super) async fn pairs(call: &Call) -> Answered {
    let namespace = call.header.fields.text("namespace")?;
    let table = kv_config::read(&call.agent().admin).await?;
    let pairs = table.get(namespace).ok_or_else(|| {
        let text = format!("No config item, Namespace: {namespace}");
        Refusal::new(answer::QUERY_NOT_FOUND, text)
    })?;
    Ok(json!({ "table": pairs }).into())
}
