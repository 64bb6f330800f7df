//! Which topics a RocketMQ cluster has, and where their queues are.

use super::source::{Servers, check};
use crate::rocketmq::codec::codes::{answer, request};
use crate::rocketmq::codec::fields::Fields;
use anyhow::{Context, bail};
use ringmq::Queue;
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet};

/// Topics that every RocketMQ cluster has. `BenchmarkTest` is one of them too, but people use it.
const SYSTEM: [&str; 6] = [
    "TBW102",
    "SCHEDULE_TOPIC_XXXX",
    "OFFSET_MOVED_EVENT",
    "SELF_TEST_TOPIC",
    "TRANS_CHECK_MAX_TIME_TOPIC",
    "DefaultHeartBeatSyncerTopic",
];
/// Beginnings of names that RocketMQ keeps for itself. Messages for another attempt, and dead letters,
/// belong to the groups there.
const SYSTEM_BEGINNINGS: [&str; 4] = ["%", "RMQ_SYS_", "rmq_sys_", "$"];
const BENCHMARK: &str = "BenchmarkTest";

/// Bit of a queue that can be read.
const READABLE: u32 = 4;

/// Where the queues of a topic are.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Route {
    /// Sorted.
    pub(super) queues: Vec<Queue>,
    /// Address of each broker's master.
    pub(super) masters: BTreeMap<String, String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RouteData {
    #[serde(default)]
    broker_datas: Vec<BrokerData>,
    #[serde(default)]
    queue_datas: Vec<QueueData>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct BrokerData {
    broker_name: String,
    #[serde(default)]
    broker_addrs: BTreeMap<String, String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct QueueData {
    broker_name: String,
    perm: u32,
    read_queue_nums: u32,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct TopicList {
    #[serde(default)]
    topic_list: Vec<String>,
}

/// Returns the topics that users created.
pub(super) async fn topics(servers: &Servers) -> anyhow::Result<Vec<String>> {
    let system = list(servers, request::GET_SYSTEM_TOPICS_OF_NAMESRV).await?;
    let all = list(servers, request::GET_ALL_TOPIC_LIST).await?;
    let is_system = |topic: &String| {
        let begins = SYSTEM_BEGINNINGS.iter().any(|beginning| topic.starts_with(beginning));
        let is_listed = system.contains(topic) && topic != BENCHMARK;
        begins || is_listed || SYSTEM.contains(&topic.as_str()) || topic.ends_with("_REPLY_TOPIC")
    };
    Ok(all.into_iter().filter(|topic| !is_system(topic)).collect())
}

async fn list(servers: &Servers, code: i32) -> anyhow::Result<BTreeSet<String>> {
    let found = servers.ask_names(code, Fields::default()).await?;
    check(&found, &[answer::SUCCESS])?;
    let list: TopicList = serde_json::from_str(&strict(&found.body)).context("a list of topics")?;
    Ok(list.topic_list.into_iter().collect())
}

/// Returns where a topic is.
pub(super) async fn route(servers: &Servers, topic: &str) -> anyhow::Result<Route> {
    let fields = Fields::default().with("topic", topic).with("acceptStandardJsonOnly", true);
    let found = servers.ask_names(request::GET_ROUTEINFO_BY_TOPIC, fields).await?;
    check(&found, &[answer::SUCCESS]).with_context(|| format!("the route of topic {topic}"))?;
    read(topic, &found.body)
}

fn read(topic: &str, body: &[u8]) -> anyhow::Result<Route> {
    let what = || format!("the route of topic {topic}");
    let data: RouteData = serde_json::from_str(&strict(body)).with_context(what)?;
    let mut route = Route::default();
    for broker in data.broker_datas {
        // A slave has everything too, but not always the latest.
        if let Some(master) = broker.broker_addrs.get("0") {
            route.masters.insert(broker.broker_name, master.clone());
        }
    }
    for data in data.queue_datas.iter().filter(|data| data.perm & READABLE != 0) {
        if !route.masters.contains_key(&data.broker_name) {
            bail!(
                "topic {topic} is on broker {}, which has no master: start it first",
                data.broker_name
            );
        }
        let queues = 0..data.read_queue_nums;
        route.queues.extend(queues.map(|id| Queue::new(topic, &*data.broker_name, id)));
    }
    route.queues.sort_by_key(|queue| (queue.broker.clone(), queue.id));
    Ok(route)
}

/// RocketMQ writes numbers that are keys without quotes. Adds those.
fn strict(body: &[u8]) -> String {
    let text = String::from_utf8_lossy(body);
    let mut out = String::with_capacity(text.len() + 16);
    let (mut is_text, mut is_escaped, mut before, mut number) = (false, false, ' ', false);
    for character in text.chars() {
        if !is_text && !number && character.is_ascii_digit() && matches!(before, '{' | ',') {
            // A number in a list is no key, and is followed by no colon: lists of numbers do not occur.
            number = true;
            out.push('"');
        }
        if number && !character.is_ascii_digit() {
            number = false;
            out.push('"');
        }
        out.push(character);
        match character {
            _ if is_escaped => is_escaped = false,
            '\\' if is_text => is_escaped = true,
            '"' => is_text = !is_text,
            _ => {}
        }
        if !character.is_whitespace() {
            before = character;
        }
    }
    out
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)] // A failure here is the test's.

    use super::*;

    /// What RocketMQ 5.3.3 answers, and what it answers to old clients.
    #[test]
    fn a_route_is_read_with_and_without_quoted_keys() {
        let queues = r#""queueDatas":[{"brokerName":"b","perm":6,"readQueueNums":2,"topicSysFlag":0,"writeQueueNums":2},{"brokerName":"a","perm":2,"readQueueNums":9,"writeQueueNums":9}]}"#;
        for key in ["0", "\"0\""] {
            let brokers = format!(
                r#"{{"brokerDatas":[{{"brokerAddrs":{{{key}:"10.0.0.1:10911",1:"10.0.0.2:10911"}},"brokerName":"b","cluster":"{{7,8"}}],"filterServerTable":{{}},"#
            );
            let route = read("t", (brokers + queues).as_bytes()).unwrap();
            assert_eq!(route.queues, [Queue::new("t", "b", 0), Queue::new("t", "b", 1)]);
            assert_eq!(route.masters["b"], "10.0.0.1:10911");
        }
    }

    #[test]
    fn a_broker_without_a_master_is_named() {
        let body = r#"{"brokerDatas":[{"brokerAddrs":{1:"x:1"},"brokerName":"b"}],"queueDatas":[{"brokerName":"b","perm":6,"readQueueNums":1}]}"#;
        let error = read("t", body.as_bytes()).unwrap_err().to_string();
        assert!(error.contains("broker b, which has no master"), "{error}");
    }
}
