//! Admin requests for topics and their settings.

use super::super::{HandlerResult, RemotingCall, RemotingError, RemotingResponse};
use crate::codec::codes::response;
use crate::codec::configs::{MESSAGE_TYPE, check_topic_attribute, message_type};
use ringmq::{ErrorKind, MessageType, Permission, TopicDescription, TopicSpec};
use ringmq_schema::names::{RETRY_PREFIX, SYSTEM_PREFIX, owning_group, retry_topic};
use serde::Deserialize;
use serde_json::{Map, Value, json};
use std::collections::{BTreeMap, BTreeSet};

/// RocketMQ's permission bits for reading and writing.
const READ_WRITE: u8 = 6;

/// The configuration of a topic in a request to create or update it.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct TopicConfigRequest {
    topic_name: String,
    read_queue_nums: u32,
    write_queue_nums: u32,
    #[serde(default = "read_write")]
    perm: u8,
    #[serde(default)]
    attributes: BTreeMap<String, String>,
}

fn read_write() -> u8 {
    READ_WRITE
}

impl TopicConfigRequest {
    /// The message type in the attributes, if there is one.
    fn message_type(&self) -> Result<Option<MessageType>, RemotingError> {
        if self.attributes.contains_key(&format!("-{MESSAGE_TYPE}")) {
            return Ok(Some(MessageType::Unspecified));
        }
        let added = format!("+{MESSAGE_TYPE}");
        let named = self.attributes.get(&added).or_else(|| self.attributes.get(MESSAGE_TYPE));
        named.map(|named| message_type(named).map_err(RemotingError::invalid)).transpose()
    }

    /// Creates the topic on all brokers, or changes what the tool says about it.
    async fn create_or_update(self, call: &RemotingCall) -> Result<(), RemotingError> {
        let admin = &call.user_client().admin;
        let name = &*self.topic_name;
        let permission = permission_from_bits(self.perm);
        let named = self.message_type()?;
        for (key, value) in &self.attributes {
            check_topic_attribute(key, value).map_err(RemotingError::invalid)?;
        }
        if let Some(group) = owning_group(name)
            && matches!(permission, Permission::Read | Permission::ReadWrite)
        {
            // Scripts do this to make dead letters readable. They always are, and brokers create the topics of a
            // group when it needs them.
            return Ok(admin.create_group(group).await?);
        }
        let spec = TopicSpec::new(name)
            .read_queues(self.read_queue_nums)
            .write_queues(self.write_queue_nums)
            .permission(permission);
        let mut current = topic_descriptions(call, name).await?;
        if current.is_empty() {
            let spec = spec.clone().message_type(named.unwrap_or(MessageType::Unspecified));
            match admin.create_topic(spec).await {
                // Another client created it at the same moment.
                Err(error) if error.kind() == ErrorKind::Exists => {
                    current = topic_descriptions(call, name).await?;
                }
                created => return Ok(created?),
            }
        }
        let is_done = |topic: &TopicDescription| {
            // A broker outside the layout of a fixed topic has no write queues.
            (topic.write_queues == 0
                || topic.read_queues == self.read_queue_nums
                    && topic.write_queues == self.write_queue_nums)
                && topic.permission == permission
                && named.is_none_or(|kind| kind == topic.message_type)
        };
        if current.iter().all(is_done) {
            return Ok(());
        }
        let mut spec = named.into_iter().fold(spec, TopicSpec::message_type);
        if current.iter().any(|topic| self.read_queue_nums < topic.read_queues) {
            spec = spec.shrink_to(self.write_queue_nums);
        }
        Ok(admin.update_topic(spec).await?)
    }
}

fn permission_from_bits(code: u8) -> Permission {
    match (code & 4 != 0, code & 2 != 0) {
        (true, true) => Permission::ReadWrite,
        (true, false) => Permission::Read,
        (false, true) => Permission::Write,
        (false, false) => Permission::None,
    }
}

/// A topic's settings on each broker; none if there is no such topic.
async fn topic_descriptions(
    call: &RemotingCall,
    topic: &str,
) -> Result<Vec<TopicDescription>, RemotingError> {
    match call.user_client().admin.describe_topic(topic).await {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        described => Ok(described?),
    }
}

pub(super) async fn create(call: &RemotingCall) -> HandlerResult {
    let fields = &call.header.fields;
    let attributes = fields.get("attributes").unwrap_or_default().split(',');
    let attributes = attributes.filter(|one| !one.is_empty());
    let attributes = attributes.map(|one| one.split_once('=').unwrap_or((one, "")));
    let requested = TopicConfigRequest {
        topic_name: fields.required("topic")?.to_owned(),
        read_queue_nums: fields.number("readQueueNums")?,
        write_queue_nums: fields.number("writeQueueNums")?,
        perm: fields.number_or("perm", READ_WRITE)?,
        attributes: attributes.map(|(key, value)| (key.to_owned(), value.to_owned())).collect(),
    };
    requested.create_or_update(call).await?;
    Ok(Default::default())
}

/// Creates a fixed topic for a static one: in both, the list of queues never changes, so a key keeps
/// its queue. All brokers get the same number of queues, so the total may be rounded up.
pub(super) async fn create_static(call: &RemotingCall) -> HandlerResult {
    let admin = &call.user_client().admin;
    let name = call.header.fields.required("topic")?;
    let total = total_queues(&call.body)
        .ok_or_else(|| RemotingError::invalid("the body has no totalQueues above 0"))?;
    let mut current = topic_descriptions(call, name).await?;
    if current.is_empty() {
        let masters = admin.brokers().await?.iter().filter(|it| it.broker_id == 0).count();
        let spec = TopicSpec::new(name).queues(total.div_ceil(masters.max(1) as u32));
        match admin.create_topic(spec.message_type(MessageType::Unspecified)).await {
            Err(error) if error.kind() == ErrorKind::Exists => {}
            created => created?,
        }
        current = topic_descriptions(call, name).await?;
    }
    let queues: u32 = current.iter().map(|topic| topic.write_queues).sum();
    if !(total..total.saturating_add(current.len() as u32)).contains(&queues) {
        let text =
            format!("topic {name} has {queues} queues, not {total}: use `ringmq topic grow`");
        return Err(RemotingError::invalid(text));
    }
    admin.fix_topic(name).await?;
    Ok(Default::default())
}

/// Reads one field of a queue mapping, which is not JSON: it has numbers as keys.
fn total_queues(mapping: &[u8]) -> Option<u32> {
    let (_, rest) = std::str::from_utf8(mapping).ok()?.split_once("\"totalQueues\":")?;
    rest.split([',', '}']).next()?.trim().parse().ok().filter(|total| *total > 0)
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct TopicConfigList {
    topic_config_list: Vec<TopicConfigRequest>,
}

pub(super) async fn create_all(call: &RemotingCall) -> HandlerResult {
    let requested: TopicConfigList = call.json_body()?;
    for topic in requested.topic_config_list {
        topic.create_or_update(call).await?;
    }
    Ok(Default::default())
}

pub(super) async fn delete(call: &RemotingCall) -> HandlerResult {
    match call.user_client().admin.delete_topic(call.header.fields.required("topic")?).await {
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        deleted => deleted?,
    }
    Ok(Default::default())
}

pub(super) fn topic_list_response(topics: &[String]) -> RemotingResponse {
    json!({ "topicList": topics }).into()
}

/// All topics. Tools find groups by their retry topics: each group has one here, also before its
/// first message fails.
pub(super) async fn list(call: &RemotingCall) -> HandlerResult {
    let admin = &call.user_client().admin;
    let mut topics: BTreeSet<String> = admin.topics("").await?.into_iter().collect();
    topics.extend(admin.groups("").await?.iter().map(|group| retry_topic(group)));
    Ok(topic_list_response(&Vec::from_iter(topics)))
}

pub(super) async fn list_by_cluster(call: &RemotingCall) -> HandlerResult {
    let cluster = call.header.fields.required("cluster")?;
    let brokers = call.user_client().admin.brokers().await?;
    if brokers.iter().any(|broker| broker.cluster == cluster) {
        return list(call).await;
    }
    Ok(topic_list_response(&[]))
}

pub(super) async fn list_system_topics(call: &RemotingCall) -> HandlerResult {
    Ok(topic_list_response(&call.user_client().admin.topics(SYSTEM_PREFIX).await?))
}

fn description_json(topic: &TopicDescription) -> Value {
    let kind = match topic.message_type {
        MessageType::Normal => "NORMAL",
        MessageType::Fifo => "FIFO",
        MessageType::Delay => "DELAY",
        MessageType::Transaction => "TRANSACTION",
        MessageType::Priority => "PRIORITY",
        _ => "MIXED",
    };
    let perm = match topic.permission {
        Permission::None => 0,
        Permission::Write => 2,
        Permission::Read => 4,
        Permission::ReadWrite => READ_WRITE,
    };
    let name = &topic.name;
    let queues = [topic.read_queues, topic.write_queues];
    topic_config_json(name, queues, perm, json!({ MESSAGE_TYPE: kind }))
}

fn topic_config_json(name: &str, [read, write]: [u32; 2], perm: u8, attributes: Value) -> Value {
    json!({
        "attributes": attributes,
        "order": false,
        "perm": perm,
        "readQueueNums": read,
        "topicFilterType": "SINGLE_TAG",
        "topicName": name,
        "topicSysFlag": 0,
        "writeQueueNums": write,
    })
}

/// A topic's settings on the target broker.
pub(super) async fn describe(call: &RemotingCall) -> HandlerResult {
    let topic = call.header.fields.required("topic")?;
    let broker = call.target_broker().await?;
    let described = topic_descriptions(call, topic).await?;
    if let Some(found) = described.iter().find(|one| *one.broker == *broker) {
        return Ok(description_json(found).into());
    }
    if topic.starts_with(RETRY_PREFIX) && described.is_empty() {
        // A retry topic that does not exist yet has the queues that its route shows.
        let queues = [u32::from(call.storing_broker(&broker).await?.shard_count); 2];
        return Ok(topic_config_json(topic, queues, READ_WRITE, json!({})).into());
    }
    let text = format!("No topic in this broker. topic: {topic}");
    Err(RemotingError::new(response::TOPIC_NOT_EXIST, text))
}

pub(super) async fn describe_all(call: &RemotingCall) -> HandlerResult {
    let topics = call.user_client().admin.topics_of(&call.target_broker().await?).await?;
    let version = topics.iter().map(|topic| topic.version).max().unwrap_or(0);
    let table: Map<String, Value> =
        topics.iter().map(|topic| (topic.name.clone(), description_json(topic))).collect();
    Ok(json!({ "dataVersion": data_version(version), "topicConfigTable": table }).into())
}

/// Tells tools whether a table changed.
pub(super) fn data_version(counter: u64) -> Value {
    json!({ "counter": counter, "stateVersion": 0, "timestamp": 0 })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn topics_are_read_as_tools_write_them() {
        let read = |attributes: &str| -> TopicConfigRequest {
            let text = format!(
                r#"{{"topicName":"T","readQueueNums":4,"writeQueueNums":8,"attributes":{attributes},"order":false}}"#
            );
            serde_json::from_str(&text).unwrap()
        };
        let plain = read("{}");
        assert_eq!((plain.perm, plain.message_type()), (READ_WRITE, Ok(None)));
        for (text, kind) in [("FIFO", MessageType::Fifo), ("mixed", MessageType::Unspecified)] {
            for name in ["+message.type", "message.type"] {
                let topic = read(&format!(r#"{{"{name}":"{text}"}}"#));
                assert_eq!(topic.message_type(), Ok(Some(kind)));
            }
        }
        let error = read(r#"{"+message.type":"LITE"}"#).message_type().unwrap_err();
        assert!(error.remark.contains("type LITE"), "{error:?}");
    }

    #[test]
    fn permissions_are_bit_flags_as_in_rocketmq() {
        for (code, meaning) in [
            (0, Permission::None),
            (2, Permission::Write),
            (4, Permission::Read),
            (7, Permission::ReadWrite),
        ] {
            assert_eq!(permission_from_bits(code), meaning);
        }
    }
}
