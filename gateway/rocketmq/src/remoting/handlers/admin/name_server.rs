//! Admin requests to name servers: write permission of brokers, settings and KV config.

use super::super::{HandlerResult, RemotingCall, RemotingError, RemotingResponse};
use crate::codec::codes::response;
use crate::codec::fields::HeaderFields;
use ringmq_gateway_base::kv_config;
use serde_json::json;

/// Prefix of the KV config namespaces that gateways use themselves.
const RESERVED_PREFIX: &str = "RMQ_SYS_";

/// Takes a broker out of service for producers, or back. RocketMQ changes each of its topics for
/// this, and tools show how many.
pub(super) async fn set_drained(call: &RemotingCall, drained: bool) -> HandlerResult {
    let name = call.header.fields.required("brokerName")?;
    let admin = &call.user_client().admin;
    if drained {
        admin.drain(name).await?;
    } else {
        admin.undrain(name).await?;
    }
    let brokers = admin.brokers().await?;
    let broker = brokers.iter().find(|broker| broker.broker == name && broker.broker_id == 0);
    let topics = broker.map_or(0, |broker| broker.topics);
    let field = if drained { "wipeTopicCount" } else { "addTopicCount" };
    Ok(HeaderFields::default().with(field, topics).into())
}

/// What is known of the name servers' settings.
pub(super) fn name_server_config(call: &RemotingCall) -> RemotingResponse {
    format!("namesrvAddr={}\n", call.rocketmq.client.name_servers().join(";")).into()
}

/// The namespace that a request wants to change. Fails if it is reserved.
fn writable_namespace(call: &RemotingCall) -> Result<&str, RemotingError> {
    let namespace = call.header.fields.required("namespace")?;
    if namespace.starts_with(RESERVED_PREFIX) {
        let text = format!("namespaces that begin with {RESERVED_PREFIX} are reserved for RingMQ");
        return Err(RemotingError::new(response::NO_PERMISSION, text));
    }
    Ok(namespace)
}

pub(super) async fn put_kv_config(call: &RemotingCall) -> HandlerResult {
    let fields = &call.header.fields;
    let entry = [writable_namespace(call)?, fields.required("key")?, fields.required("value")?];
    call.rocketmq.kv_config.put(&call.rocketmq.admin, &call.user_client().admin, entry).await?;
    Ok(RemotingResponse::default())
}

pub(super) async fn delete_kv_config(call: &RemotingCall) -> HandlerResult {
    let fields = &call.header.fields;
    let key = [writable_namespace(call)?, fields.required("key")?];
    call.rocketmq.kv_config.delete(&call.rocketmq.admin, &call.user_client().admin, key).await?;
    Ok(RemotingResponse::default())
}

pub(super) async fn read_kv_config(call: &RemotingCall) -> HandlerResult {
    let fields = &call.header.fields;
    let namespace = fields.required("namespace")?;
    let key = fields.required("key")?;
    let table = kv_config::read_all(&call.user_client().admin).await?;
    let value = table.get(namespace).and_then(|entries| entries.get(key)).ok_or_else(|| {
        let text = format!("No config item, Namespace: {namespace} Key: {key}");
        RemotingError::new(response::QUERY_NOT_FOUND, text)
    })?;
    Ok(HeaderFields::default().with("value", value).into())
}

/// All KV config entries of a namespace.
pub(super) async fn list_kv_config(call: &RemotingCall) -> HandlerResult {
    let namespace = call.header.fields.required("namespace")?;
    let table = kv_config::read_all(&call.user_client().admin).await?;
    let entries = table.get(namespace).ok_or_else(|| {
        let text = format!("No config item, Namespace: {namespace}");
        RemotingError::new(response::QUERY_NOT_FOUND, text)
    })?;
    Ok(json!({ "table": entries }).into())
}
