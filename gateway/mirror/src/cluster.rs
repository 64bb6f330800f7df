//! The brokers, topics and groups of a RocketMQ cluster.
//!
//! Invariant: an unreachable broker keeps its last known metadata, and records the reason.

use super::errors::{is_permanent, response_code};
use super::source::{SourceConnection, SourceConnections};
use super::system;
use anyhow::anyhow;
use futures_util::future::join_all;
use ringmq::{GroupSettings, Queue};
use ringmq_gateway_rocketmq::codec::codes::{request, response};
use ringmq_gateway_rocketmq::codec::configs::SubscriptionGroupConfig;
use ringmq_schema::names::check_group;
use serde::Deserialize;
use serde::de::IgnoredAny;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

/// Every broker has this topic with 1 024 queues.
const BENCHMARK_TOPIC: &str = "BenchmarkTest";
/// The read bit of a topic's `perm`.
const PERM_READ: u32 = 4;

/// A topic on one broker.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct SourceTopicConfig {
    pub(super) read_queue_nums: u32,
    pub(super) write_queue_nums: u32,
    perm: u32,
    #[serde(default)]
    pub(super) attributes: BTreeMap<String, String>,
}

impl SourceTopicConfig {
    pub(super) fn is_readable(&self) -> bool {
        self.perm & PERM_READ != 0
    }
}

/// The topics and groups of one source broker.
#[derive(Debug, Default)]
pub(super) struct BrokerMetadata {
    pub(super) topics: BTreeMap<String, SourceTopicConfig>,
    pub(super) groups: BTreeMap<String, SubscriptionGroupConfig>,
    pub(super) static_topics: BTreeSet<String>,
    /// Those of [`SourceBroker::builtin_topics`] that have had a message.
    used_builtin_topics: BTreeSet<String>,
}

/// A replica set of the source: a master with its slaves.
#[derive(Debug, Clone)]
pub(super) struct SourceBroker {
    pub(super) name: String,
    pub(super) cluster: String,
    /// The address of its master, or why it is unreachable.
    pub(super) master_address: Result<String, String>,
    pub(super) metadata: Rc<BrokerMetadata>,
}

/// A snapshot of the source cluster's brokers, with their topics and groups.
#[derive(Debug, Default)]
pub(super) struct SourceCluster {
    pub(super) brokers: BTreeMap<String, SourceBroker>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ClusterInfo {
    broker_addr_table: BTreeMap<String, BrokerData>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct BrokerData {
    cluster: String,
    broker_addrs: BTreeMap<i64, String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct TopicConfigsResponse {
    topic_config_table: BTreeMap<String, SourceTopicConfig>,
    #[serde(default)]
    topic_queue_mapping_detail_map: BTreeMap<String, IgnoredAny>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct GroupConfigsResponse {
    subscription_group_table: BTreeMap<String, SubscriptionGroupConfig>,
}

impl SourceBroker {
    /// Topics that a broker creates by itself, and that users can send to. One is copied once it has a message.
    pub(super) fn builtin_topics(&self) -> [&str; 3] {
        [BENCHMARK_TOPIC, &self.name, &self.cluster]
    }

    /// The readable queues of a topic.
    pub(super) fn queues(&self, topic: &str) -> Vec<Queue> {
        let config = self.metadata.topics.get(topic).filter(|config| config.is_readable());
        let ids = 0..config.map_or(0, |config| config.read_queue_nums);
        ids.map(|id| Queue::new(topic, &*self.name, id)).collect()
    }

    pub(super) async fn connection(
        &self,
        servers: &SourceConnections,
    ) -> anyhow::Result<Rc<SourceConnection>> {
        match &self.master_address {
            Ok(address) => servers.connection(address).await,
            Err(reason) => Err(anyhow!("broker {} of the source {reason}", self.name)),
        }
    }
}

impl SourceCluster {
    /// Queries the name servers and the masters, and returns a new snapshot. Fails if no name
    /// server responds.
    pub(super) async fn discover(
        &self,
        servers: &SourceConnections,
    ) -> anyhow::Result<SourceCluster> {
        let mut brokers = self.brokers.clone();
        for broker in brokers.values_mut() {
            broker.master_address = Err("is offline".to_owned());
        }
        for (name, data) in list_brokers(servers).await? {
            // Only masters are read: a slave may be behind.
            let master =
                data.broker_addrs.get(&0).cloned().ok_or_else(|| "has no master".to_owned());
            let metadata =
                brokers.get(&name).map(|known| Rc::clone(&known.metadata)).unwrap_or_default();
            brokers.insert(
                name.clone(),
                SourceBroker { name, cluster: data.cluster, master_address: master, metadata },
            );
        }
        let online = brokers.values_mut().filter(|broker| broker.master_address.is_ok());
        let requests = online.map(async |broker| {
            match fetch_metadata(broker, servers).await {
                Ok(metadata) => broker.metadata = Rc::new(metadata),
                Err(error) if is_permanent(&error) => return Err(error),
                Err(error) => broker.master_address = Err(format!("does not respond: {error:#}")),
            }
            Ok(())
        });
        join_all(requests).await.into_iter().collect::<anyhow::Result<()>>()?;
        Ok(SourceCluster { brokers })
    }

    /// The topics that are named and exist; if none is named, all that users created.
    pub(super) fn chosen_topics(&self, named: &[String]) -> BTreeSet<&str> {
        let is_system = |topic: &str| {
            let brokers = || self.brokers.values();
            brokers().any(|on| {
                system::is_system_topic(topic, &on.cluster) || on.builtin_topics().contains(&topic)
            }) && !brokers().any(|on| on.metadata.used_builtin_topics.contains(topic))
        };
        let is_chosen = |topic: &&str| match named {
            [] => !is_system(topic),
            named => named.iter().any(|name| name == topic),
        };
        let all = self.brokers.values().flat_map(|broker| broker.metadata.topics.keys());
        all.map(String::as_str).filter(is_chosen).collect()
    }

    /// The readable queues of a topic, in the order over which producers choose.
    pub(super) fn queues(&self, topic: &str) -> Vec<Queue> {
        self.brokers.values().flat_map(|broker| broker.queues(topic)).collect()
    }

    /// The settings of a topic on each broker that has it.
    pub(super) fn topic_configs<'a>(
        &'a self,
        topic: &'a str,
    ) -> impl Iterator<Item = (&'a SourceBroker, &'a SourceTopicConfig)> {
        self.brokers
            .values()
            .filter_map(move |broker| Some((broker, broker.metadata.topics.get(topic)?)))
    }

    /// The non-system groups whose names are valid in the target, without `mirror_group`.
    pub(super) fn mirrorable_groups(&self, mirror_group: &str) -> BTreeSet<&str> {
        let all = self.brokers.values().flat_map(|broker| broker.metadata.groups.keys());
        all.map(String::as_str)
            .filter(|name| {
                *name != mirror_group && !system::is_system_group(name) && check_group(name).is_ok()
            })
            .collect()
    }

    /// The settings of a group on the first broker that has it. It is orderly if any broker says so: one that
    /// joins the source creates the group with defaults.
    pub(super) fn group_settings(&self, group: &str) -> GroupSettings {
        let configs = self.brokers.values().filter_map(|broker| broker.metadata.groups.get(group));
        let mut all = configs.map(|config| config.apply_to(GroupSettings::default()));
        let mut settings = all.next().unwrap_or_default();
        settings.orderly |= all.any(|other| other.orderly);
        settings
    }
}

/// The brokers that any name server lists: one that has just started may know none.
async fn list_brokers(servers: &SourceConnections) -> anyhow::Result<BTreeMap<String, BrokerData>> {
    let requests = servers.name_servers().map(async |address| {
        let listed = servers
            .connection(address)
            .await?
            .call_json::<ClusterInfo>(request::GET_BROKER_CLUSTER_INFO)
            .await;
        listed.map_err(|error| match response_code(&error) {
            Some(response::REQUEST_CODE_NOT_SUPPORTED) => {
                error.context(format!("{address} is no name server of RocketMQ"))
            }
            _ => error,
        })
    });
    let mut all = None::<BTreeMap<String, BrokerData>>;
    let mut failed = None;
    for found in join_all(requests).await {
        match found {
            Err(error) if is_permanent(&error) => return Err(error),
            Err(error) => failed = Some(error),
            Ok(found) => {
                let all = all.get_or_insert_default();
                for (name, data) in found.broker_addr_table {
                    if !all.get(&name).is_some_and(|known| known.broker_addrs.contains_key(&0)) {
                        all.insert(name, data);
                    }
                }
            }
        }
    }
    all.ok_or_else(|| failed.unwrap_or_else(|| anyhow!("no name server of the source is given")))
}

async fn fetch_metadata(
    broker: &SourceBroker,
    servers: &SourceConnections,
) -> anyhow::Result<BrokerMetadata> {
    let link = broker.connection(servers).await?;
    let listed = link.call_json::<TopicConfigsResponse>(request::GET_ALL_TOPIC_CONFIG).await?;
    let topics = listed.topic_config_table;
    let static_topics = listed.topic_queue_mapping_detail_map.into_keys().collect();
    let groups = link
        .call_json::<GroupConfigsResponse>(request::GET_ALL_GROUPS)
        .await?
        .subscription_group_table;
    let mut used_builtins = broker.metadata.used_builtin_topics.clone();
    for topic in broker.builtin_topics() {
        if topics.contains_key(topic)
            && !used_builtins.contains(topic)
            && link.has_had_messages(topic).await?
        {
            used_builtins.insert(topic.to_owned());
        }
    }
    Ok(BrokerMetadata { topics, groups, static_topics, used_builtin_topics: used_builtins })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_topics_of_users_are_chosen_unless_one_is_named() {
        let config = |perm| SourceTopicConfig {
            read_queue_nums: 2,
            write_queue_nums: 2,
            perm,
            attributes: BTreeMap::new(),
        };
        let names = [
            "b",
            "C",
            "C_REPLY_TOPIC",
            "MY_REPLY_TOPIC",
            "TBW102",
            "%DLQ%g",
            BENCHMARK_TOPIC,
            "ns%t",
        ];
        let mut topics = BTreeMap::from(names.map(|name| (name.to_owned(), config(6))));
        topics.insert("closed".to_owned(), config(2));
        let broker = SourceBroker {
            name: "b".into(),
            cluster: "C".into(),
            master_address: Err(String::new()),
            metadata: Rc::new(BrokerMetadata { topics, ..BrokerMetadata::default() }),
        };
        let cluster = SourceCluster { brokers: [("b".to_owned(), broker)].into() };
        assert_eq!(cluster.chosen_topics(&[]), ["MY_REPLY_TOPIC", "closed", "ns%t"].into());
        assert_eq!(
            cluster.chosen_topics(&[BENCHMARK_TOPIC.into(), "none".into()]),
            [BENCHMARK_TOPIC].into()
        );
        assert_eq!((cluster.queues("ns%t").len(), cluster.queues("closed").len()), (2, 0));
    }
}
