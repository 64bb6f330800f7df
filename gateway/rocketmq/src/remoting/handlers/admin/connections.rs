//! Admin requests that list connected clients, or that are forwarded to a client.
//!
//! Brokers know the clients of all gateways, and RingMQ's own ones. Forwarded requests reach only
//! clients with the remoting protocol that are connected here.

use super::super::{HandlerResult, RemotingCall, RemotingError, RemotingResponse};
use crate::clients::REMOTING_VERSION_PREFIX;
use crate::codec::binary::LANGUAGES;
use crate::codec::codes::{request, response};
use crate::codec::fields::HeaderFields;
use crate::codec::frame::VERSION;
use crate::codec::queue_maps::{extract_sole_map, format_queue_keyed_map};
use crate::codec::stored;
use crate::remoting::connection::RemotingConnection;
use ringmq::{ConnectedClient, ErrorKind, Filter, MessageId, MessageRef};
use ringmq_gateway_base::GATEWAY_NAME;
use ringmq_gateway_base::time::unix_ms;
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

/// Timeout of a request that is forwarded to a client.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(10);

/// All clients but gateways.
async fn connected_clients(call: &RemotingCall) -> Result<Vec<ConnectedClient>, RemotingError> {
    let mut clients = call.user_client().admin.clients().await?;
    let is_gateway = |client: &ConnectedClient| {
        // Ids begin with the name of the program.
        id_of(client).strip_prefix(GATEWAY_NAME).is_some_and(|rest| rest.starts_with(['@', '+']))
    };
    clients.retain(|client| !is_gateway(client));
    Ok(clients)
}

async fn consumers_of(
    call: &RemotingCall,
    group: &str,
) -> Result<Vec<ConnectedClient>, RemotingError> {
    let mut clients = connected_clients(call).await?;
    clients.retain(|client| {
        client.subscriptions.iter().any(|one| one.group.as_deref() == Some(group))
    });
    Ok(clients)
}

fn id_of(client: &ConnectedClient) -> &str {
    client.id.as_deref().unwrap_or(&client.name)
}

/// A client's language, or `OTHER`: RocketMQ's tools fail on a name that they do not know.
fn language(client: &ConnectedClient) -> String {
    let name = client.language.as_deref().unwrap_or_default().to_uppercase();
    if LANGUAGES.contains(&&*name) { name } else { "OTHER".to_owned() }
}

/// A client's RocketMQ version code. Clients of other protocols get the version that the gateway
/// emulates.
fn version_code(client: &ConnectedClient) -> i32 {
    let version =
        client.version.as_deref().and_then(|version| version.strip_prefix(REMOTING_VERSION_PREFIX));
    version.and_then(|version| version.parse().ok()).unwrap_or(VERSION)
}

/// A client's address. For a client behind a gateway, brokers know only the gateway's.
fn address(call: &RemotingCall, client: &ConnectedClient) -> String {
    let link = call.rocketmq.clients.remoting_connection(id_of(client), None);
    let address = link.map(|link| link.peer).or_else(|| client.addresses.first().copied());
    address.map_or_else(String::new, |address| address.to_string())
}

fn connection_json(call: &RemotingCall, client: &ConnectedClient) -> Value {
    json!({
        "clientAddr": address(call, client),
        "clientId": id_of(client),
        "language": language(client),
        "version": version_code(client),
    })
}

fn subscription_data(topic: &str, filter: &str) -> Value {
    // One word is a tag, although a property alone is a condition, too.
    let is_sql = filter.contains([' ', '=', '<', '>', '(']) && Filter::sql(filter).check().is_ok();
    let tags: Vec<&str> = match filter {
        "*" => Vec::new(),
        _ if is_sql => Vec::new(),
        tags => tags.split(" || ").collect(),
    };
    json!({
        "classFilterMode": false,
        "expressionType": if is_sql { "SQL92" } else { "TAG" },
        "subString": filter,
        "subVersion": 0,
        "tagsSet": tags,
        "topic": topic,
    })
}

/// What clients of a group consume, by topic.
fn subscriptions(clients: &[ConnectedClient], group: &str) -> Map<String, Value> {
    let all = clients.iter().flat_map(|client| &client.subscriptions);
    let all = all.filter(|one| one.group.as_deref() == Some(group));
    all.map(|one| (one.topic.clone(), subscription_data(&one.topic, &one.filter))).collect()
}

pub(super) async fn consumer_connections(call: &RemotingCall) -> HandlerResult {
    let group = call.header.fields.required("consumerGroup")?;
    let clients = consumers_of(call, group).await?;
    if clients.is_empty() {
        let text = format!("the consumer group[{group}] not online");
        return Err(RemotingError::new(response::CONSUMER_NOT_ONLINE, text));
    }
    let mode = call.rocketmq.clients.consume_mode(group).unwrap_or_default();
    let connections: Vec<Value> =
        clients.iter().map(|client| connection_json(call, client)).collect();
    let body = json!({
        "connectionSet": connections,
        "consumeFromWhere": mode.consume_from,
        "consumeType": mode.consume_type,
        "messageModel": mode.message_model,
        "subscriptionTable": subscriptions(&clients, group),
    });
    Ok(body.into())
}

pub(super) async fn producer_connections(call: &RemotingCall) -> HandlerResult {
    let group = call.header.fields.required("producerGroup")?;
    let mut clients = connected_clients(call).await?;
    clients.retain(|client| client.producer_groups.contains(group));
    if clients.is_empty() {
        let text = format!("the producer group[{group}] not exist");
        return Err(RemotingError::new(response::SYSTEM_ERROR, text));
    }
    let connections: Vec<Value> =
        clients.iter().map(|client| connection_json(call, client)).collect();
    Ok(json!({ "connectionSet": connections }).into())
}

pub(super) async fn all_producers(call: &RemotingCall) -> HandlerResult {
    let mut groups: BTreeMap<String, Vec<Value>> = BTreeMap::new();
    // All listed clients are connected, so their last update is now.
    let now = unix_ms(SystemTime::now());
    for client in connected_clients(call).await? {
        let info = json!({
            "clientId": id_of(&client),
            "language": language(&client),
            "lastUpdateTimestamp": now,
            "remoteIP": format!("/{}", address(call, &client)),
            "version": version_code(&client),
        });
        for group in client.producer_groups {
            groups.entry(group).or_default().push(info.clone());
        }
    }
    Ok(json!({ "data": groups }).into())
}

pub(super) async fn group_subscription(call: &RemotingCall) -> HandlerResult {
    let fields = &call.header.fields;
    let group = fields.required("group")?;
    let topic = fields.required("topic")?;
    let data = subscriptions(&consumers_of(call, group).await?, group).remove(topic);
    let mut body = json!({ "group": group, "topic": topic });
    if let Some(data) = data {
        body["subscriptionData"] = data;
    }
    Ok(body.into())
}

/// Forwards a request to a client, and returns its response.
async fn forward_to_client(
    link: &RemotingConnection,
    code: i32,
    fields: HeaderFields,
    body: &[u8],
) -> HandlerResult {
    let Some(frame) = link.request(code, fields, body, CLIENT_TIMEOUT).await else {
        let text = format!("the client {} did not respond within {CLIENT_TIMEOUT:?}", link.peer);
        return Err(RemotingError::new(response::CONSUMER_SILENT, text));
    };
    let header = frame.header;
    let body = frame.body;
    Ok(RemotingResponse { code: header.code, remark: header.remark, fields: header.fields, body })
}

/// A consumer's running info, from the consumer itself if it has a remoting connection here, and
/// otherwise from the brokers.
pub(super) async fn consumer_running_info(call: &RemotingCall) -> HandlerResult {
    let fields = &call.header.fields;
    let group = fields.required("consumerGroup")?;
    let id = fields.required("clientId")?;
    call.authorize_consume(group)?;
    if let Some(link) = call.rocketmq.clients.consumer_connection(id, group) {
        return forward_to_client(&link, request::GET_CONSUMER_RUNNING_INFO, fields.clone(), b"")
            .await;
    }
    let clients = consumers_of(call, group).await?;
    let Some(client) = clients.iter().find(|client| id_of(client) == id) else {
        let text = format!("The Consumer <{group}> <{id}> not online");
        return Err(RemotingError::new(response::CONSUMER_NOT_ONLINE, text));
    };
    let progress = call.user_client().admin.positions(group, None).await.unwrap_or_default();
    let members = client.memberships.iter().filter(|member| member.group == group);
    let queues = members.flat_map(|member| &member.queues).map(|queue| {
        let offset =
            progress.iter().find(|one| one.queue == *queue).map_or(0, |one| one.next_offset);
        (queue, json!({ "commitOffset": offset }))
    });
    let queues = format_queue_keyed_map(queues);
    let started = unix_ms(SystemTime::now()) - client.connected.as_millis() as i64;
    let properties = json!({
        "PROP_CLIENT_VERSION": client.version.as_deref().unwrap_or_default(),
        "PROP_CONSUMEORDERLY": "false",
        "PROP_CONSUMER_START_TIMESTAMP": started.to_string(),
        "PROP_CONSUME_TYPE": "CONSUME_PASSIVELY",
        "PROP_NAMESERVER_ADDR": call.rocketmq.client.name_servers().join(";"),
    });
    let subscribed = subscriptions(std::slice::from_ref(client), group);
    let subscribed: Vec<Value> = subscribed.into_values().collect();
    let subscribed = Value::from(subscribed);
    let none = "{}";
    let body = format!(
        "{{\"mqPopTable\":{none},\"mqTable\":{queues},\"properties\":{properties},\
         \"statusTable\":{none},\"subscriptionSet\":{subscribed}}}"
    );
    Ok(body.into())
}

/// Lets a client consume a message at once.
pub(super) async fn consume_directly(call: &RemotingCall) -> HandlerResult {
    let fields = &call.header.fields;
    let id = fields.required("clientId")?;
    let message = fields.required("msgId")?;
    let group = fields.required("consumerGroup")?;
    call.authorize_consume(group)?;
    let Some(link) = call.rocketmq.clients.consumer_connection(id, group) else {
        let text = format!(
            "no consumer {id} of group {group} with the remoting protocol is connected to this gateway, \
             and others cannot be told to consume a message"
        );
        return Err(RemotingError::new(response::CONSUMER_NOT_ONLINE, text));
    };
    let query: MessageRef = match parse_offset_id(message) {
        Some(number) => call.resolve_commit_log_offset(number).await?.into(),
        None => MessageId::of(message).into(),
    };
    let record = match call.user_client().admin.message(None, query).await {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            let text = format!("there is no message {message}");
            return Err(RemotingError::new(response::SYSTEM_ERROR, text));
        }
        found => found?,
    };
    let mut body = Vec::new();
    stored::append(&mut body, &record, &call.storing_broker(record.broker()).await?);
    forward_to_client(&link, request::CONSUME_MESSAGE_DIRECTLY, fields.clone(), &body).await
}

/// The commit log offset in an offset message id, which has 32 digits, or 56 with an IPv6 address.
fn parse_offset_id(id: &str) -> Option<u64> {
    let digits = id.get(id.len().checked_sub(16)?..)?;
    [32, 56].contains(&id.len()).then(|| u64::from_str_radix(digits, 16).ok())?
}

/// Asks the consumers of a group for their own offsets in a topic.
pub(super) async fn consumer_status(call: &RemotingCall) -> HandlerResult {
    let fields = &call.header.fields;
    let group = fields.required("group")?;
    let topic = fields.required("topic")?;
    let only = fields.get("clientAddr").filter(|id| !id.is_empty());
    let mut tables = Vec::new();
    for client in consumers_of(call, group).await? {
        let id = id_of(&client);
        let Some(link) = call.rocketmq.clients.consumer_connection(id, group) else { continue };
        if only.is_some_and(|only| only != id) {
            continue;
        }
        let query = HeaderFields::default().with("topic", topic).with("group", group);
        let response =
            forward_to_client(&link, request::GET_CONSUMER_STATUS_FROM_CLIENT, query, b"").await?;
        let body = String::from_utf8_lossy(&response.body);
        if let Some(table) = extract_sole_map(&body, "messageQueueTable") {
            tables.push(format!("{}:{table}", Value::from(id)));
        }
    }
    Ok(format!("{{\"consumerTable\":{{{}}}}}", tables.join(",")).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subscriptions_say_whether_they_are_tags_or_sql() {
        let all = subscription_data("T", "*");
        assert_eq!((&all["expressionType"], &all["tagsSet"]), (&json!("TAG"), &json!([])));
        let tags = subscription_data("T", "a || b");
        assert_eq!(
            (&tags["expressionType"], &tags["tagsSet"]),
            (&json!("TAG"), &json!(["a", "b"]))
        );
        let one = subscription_data("T", "paid");
        assert_eq!((&one["expressionType"], &one["tagsSet"]), (&json!("TAG"), &json!(["paid"])));
        let sql = subscription_data("T", "region = 'eu' AND amount > 5");
        assert_eq!((&sql["expressionType"], &sql["tagsSet"]), (&json!("SQL92"), &json!([])));
    }

    #[test]
    fn only_offset_ids_have_a_number() {
        assert_eq!(parse_offset_id("7F00000100002AA900000000000004D2"), Some(1234));
        assert_eq!(parse_offset_id("my id"), None);
        assert_eq!(parse_offset_id("äöüäöüäöüäöüäöüä"), None);
    }
}
