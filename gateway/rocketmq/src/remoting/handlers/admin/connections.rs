//! Who is connected, and what is asked of a client itself.
//!
//! Brokers know the clients of all gateways, and RingMQ's own ones. Questions reach only clients with
//! the remoting protocol that are connected here.

use super::super::{Answer, Answered, Call, Refusal};
use crate::clients::REMOTING;
use crate::codec::binary::LANGUAGES;
use crate::codec::codes::{answer, request};
use crate::codec::fields::Fields;
use crate::codec::frame::VERSION;
use crate::codec::stored;
use crate::codec::tables::{by_queue, only_table};
use crate::remoting::connection::Link;
use ringmq::{ConnectedClient, ErrorKind, Filter, MessageId, MessageRef};
use ringmq_gateway_base::NAME;
use ringmq_gateway_base::time::unix_ms;
use serde_json::{Map, Value, json};
use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

/// Longest wait for the answer of a client.
const CLIENT_LIMIT: Duration = Duration::from_secs(10);

/// All clients but gateways.
async fn clients(call: &Call) -> Result<Vec<ConnectedClient>, Refusal> {
    let mut clients = call.agent().admin.clients().await?;
    let is_gateway = |client: &ConnectedClient| {
        // Ids begin with the name of the program.
        id_of(client).strip_prefix(NAME).is_some_and(|rest| rest.starts_with('@'))
    };
    clients.retain(|client| !is_gateway(client));
    Ok(clients)
}

async fn consumers_of(call: &Call, group: &str) -> Result<Vec<ConnectedClient>, Refusal> {
    let mut clients = clients(call).await?;
    clients.retain(|client| {
        client.subscriptions.iter().any(|one| one.group.as_deref() == Some(group))
    });
    Ok(clients)
}

fn id_of(client: &ConnectedClient) -> &str {
    client.id.as_deref().unwrap_or(&client.name)
}

/// Names of languages that RocketMQ does not know are an error to its tools.
fn language(client: &ConnectedClient) -> String {
    let name = client.language.as_deref().unwrap_or_default().to_uppercase();
    if LANGUAGES.contains(&&*name) { name } else { "OTHER".to_owned() }
}

/// The release of RocketMQ that a client has. Others count as the one that the gateway stands for.
fn release(client: &ConnectedClient) -> i32 {
    let version = client.version.as_deref().and_then(|version| version.strip_prefix(REMOTING));
    version.and_then(|version| version.parse().ok()).unwrap_or(VERSION)
}

/// Where a client is. The brokers know only the gateway of those behind one.
fn address(call: &Call, client: &ConnectedClient) -> String {
    let link = call.rocketmq.clients.link(id_of(client), None);
    let address = link.map(|link| link.peer).or_else(|| client.addresses.first().copied());
    address.map_or_else(String::new, |address| address.to_string())
}

fn connection(call: &Call, client: &ConnectedClient) -> Value {
    json!({
        "clientAddr": address(call, client),
        "clientId": id_of(client),
        "language": language(client),
        "version": release(client),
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

pub(super) async fn consumers(call: &Call) -> Answered {
    let group = call.header.fields.text("consumerGroup")?;
    let clients = consumers_of(call, group).await?;
    if clients.is_empty() {
        let text = format!("the consumer group[{group}] not online");
        return Err(Refusal::new(answer::CONSUMER_NOT_ONLINE, text));
    }
    let way = call.rocketmq.clients.way(group).unwrap_or_default();
    let connections: Vec<Value> = clients.iter().map(|client| connection(call, client)).collect();
    let body = json!({
        "connectionSet": connections,
        "consumeFromWhere": way.consume_from,
        "consumeType": way.consume_type,
        "messageModel": way.message_model,
        "subscriptionTable": subscriptions(&clients, group),
    });
    Ok(body.into())
}

pub(super) async fn producers(call: &Call) -> Answered {
    let group = call.header.fields.text("producerGroup")?;
    let mut clients = clients(call).await?;
    clients.retain(|client| client.producer_groups.contains(group));
    if clients.is_empty() {
        let text = format!("the producer group[{group}] not exist");
        return Err(Refusal::new(answer::SYSTEM_ERROR, text));
    }
    let connections: Vec<Value> = clients.iter().map(|client| connection(call, client)).collect();
    Ok(json!({ "connectionSet": connections }).into())
}

pub(super) async fn all_producers(call: &Call) -> Answered {
    let mut groups: BTreeMap<String, Vec<Value>> = BTreeMap::new();
    // They are connected at this moment.
    let now = unix_ms(SystemTime::now());
    for client in clients(call).await? {
        let info = json!({
            "clientId": id_of(&client),
            "language": language(&client),
            "lastUpdateTimestamp": now,
            "remoteIP": format!("/{}", address(call, &client)),
            "version": release(&client),
        });
        for group in client.producer_groups {
            groups.entry(group).or_default().push(info.clone());
        }
    }
    Ok(json!({ "data": groups }).into())
}

pub(super) async fn subscription(call: &Call) -> Answered {
    let fields = &call.header.fields;
    let (group, topic) = (fields.text("group")?, fields.text("topic")?);
    let data = subscriptions(&consumers_of(call, group).await?, group).remove(topic);
    let mut body = json!({ "group": group, "topic": topic });
    if let Some(data) = data {
        body["subscriptionData"] = data;
    }
    Ok(body.into())
}

/// Passes a question on to a client, and its answer back.
async fn pass_on(link: &Link, code: i32, fields: Fields, body: &[u8]) -> Answered {
    let Some(frame) = link.ask(code, fields, body, CLIENT_LIMIT).await else {
        let text = format!("the client {} did not respond within {CLIENT_LIMIT:?}", link.peer);
        return Err(Refusal::new(answer::CONSUMER_SILENT, text));
    };
    let (header, body) = (frame.header, frame.body);
    Ok(Answer { code: header.code, remark: header.remark, fields: header.fields, body })
}

/// What a consumer does, as it says itself. For others, the gateway says what brokers know.
pub(super) async fn running(call: &Call) -> Answered {
    let fields = &call.header.fields;
    let (group, id) = (fields.text("consumerGroup")?, fields.text("clientId")?);
    call.check_group(group)?;
    if let Some(link) = call.rocketmq.clients.consumer_link(id, group) {
        return pass_on(&link, request::GET_CONSUMER_RUNNING_INFO, fields.clone(), b"").await;
    }
    let clients = consumers_of(call, group).await?;
    let Some(client) = clients.iter().find(|client| id_of(client) == id) else {
        let text = format!("The Consumer <{group}> <{id}> not online");
        return Err(Refusal::new(answer::CONSUMER_NOT_ONLINE, text));
    };
    let progress = call.agent().admin.positions(group, None).await.unwrap_or_default();
    let members = client.memberships.iter().filter(|member| member.group == group);
    let queues = members.flat_map(|member| &member.queues).map(|queue| {
        let offset =
            progress.iter().find(|one| one.queue == *queue).map_or(0, |one| one.next_offset);
        (queue, json!({ "commitOffset": offset }))
    });
    let queues = by_queue(queues);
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
    let (subscribed, none) = (Value::from(subscribed), "{}");
    let body = format!(
        "{{\"mqPopTable\":{none},\"mqTable\":{queues},\"properties\":{properties},\
         \"statusTable\":{none},\"subscriptionSet\":{subscribed}}}"
    );
    Ok(body.into())
}

/// Lets a client consume a message at once.
pub(super) async fn consume(call: &Call) -> Answered {
    let fields = &call.header.fields;
    let (id, message) = (fields.text("clientId")?, fields.text("msgId")?);
    let group = fields.text("consumerGroup")?;
    call.check_group(group)?;
    let Some(link) = call.rocketmq.clients.consumer_link(id, group) else {
        let text = format!(
            "no consumer {id} of group {group} with the remoting protocol is connected to this gateway, \
             and others cannot be told to consume a message"
        );
        return Err(Refusal::new(answer::CONSUMER_NOT_ONLINE, text));
    };
    let asked: MessageRef = match number_of(message) {
        Some(number) => call.stored_id(number).await?.into(),
        None => MessageId::of(message).into(),
    };
    let record = match call.agent().admin.message(None, asked).await {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            let text = format!("there is no message {message}");
            return Err(Refusal::new(answer::SYSTEM_ERROR, text));
        }
        found => found?,
    };
    let mut body = Vec::new();
    stored::append(&mut body, &record, &call.place(record.broker()).await?);
    pass_on(&link, request::CONSUME_MESSAGE_DIRECTLY, fields.clone(), &body).await
}

/// The number of a message in its offset id, which has 32 digits, or 56 with an IPv6 address.
fn number_of(id: &str) -> Option<u64> {
    let digits = id.get(id.len().checked_sub(16)?..)?;
    [32, 56].contains(&id.len()).then(|| u64::from_str_radix(digits, 16).ok())?
}

/// Where the consumers of a group are in a topic, as they say themselves.
pub(super) async fn offsets(call: &Call) -> Answered {
    let fields = &call.header.fields;
    let (group, topic) = (fields.text("group")?, fields.text("topic")?);
    let only = fields.get("clientAddr").filter(|id| !id.is_empty());
    let mut tables = Vec::new();
    for client in consumers_of(call, group).await? {
        let id = id_of(&client);
        let Some(link) = call.rocketmq.clients.consumer_link(id, group) else { continue };
        if only.is_some_and(|only| only != id) {
            continue;
        }
        let asked = Fields::default().with("topic", topic).with("group", group);
        let answer = pass_on(&link, request::GET_CONSUMER_STATUS_FROM_CLIENT, asked, b"").await?;
        let body = String::from_utf8_lossy(&answer.body);
        if let Some(table) = only_table(&body, "messageQueueTable") {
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
        assert_eq!(number_of("7F00000100002AA900000000000004D2"), Some(1234));
        assert_eq!(number_of("my id"), None);
        assert_eq!(number_of("äöüäöüäöüäöüäöüä"), None);
    }
}
