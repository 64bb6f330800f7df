//! The brokers, topics and groups of a RocketMQ cluster.
//!
//! Invariant: a broker that cannot be asked keeps what was known of it, and says why.

use super::errors::{code_of, is_permanent};
use super::source::{Link, Servers};
use super::system;
use anyhow::anyhow;
use futures_util::future::join_all;
use ringmq::{GroupSettings, Queue};
use ringmq_gateway_rocketmq::codec::codes::{answer, request};
use ringmq_gateway_rocketmq::codec::configs::GroupConfig;
use ringmq_schema::names::check_group;
use serde::Deserialize;
use serde::de::IgnoredAny;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

/// Every broker has this topic with 1 024 queues.
const BENCHMARK: &str = "BenchmarkTest";
/// Bits of a topic's permission.
const READABLE: u32 = 4;

/// A topic on one broker.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct TopicConfig {
    pub(super) read_queue_nums: u32,
    pub(super) write_queue_nums: u32,
    perm: u32,
    #[serde(default)]
    pub(super) attributes: BTreeMap<String, String>,
}

impl TopicConfig {
    pub(super) fn is_readable(&self) -> bool {
        self.perm & READABLE != 0
    }
}

/// What a broker has.
#[derive(Debug, Default)]
pub(super) struct Definitions {
    pub(super) topics: BTreeMap<String, TopicConfig>,
    pub(super) groups: BTreeMap<String, GroupConfig>,
    pub(super) static_topics: BTreeSet<String>,
    /// Those of [`Broker::builtin_topics`] that have had a message.
    used_builtins: BTreeSet<String>,
}

/// A master with its slaves.
#[derive(Debug, Clone)]
pub(super) struct Broker {
    pub(super) name: String,
    pub(super) cluster: String,
    /// The address of its master, or why it cannot be asked.
    pub(super) master: Result<String, String>,
    pub(super) has: Rc<Definitions>,
}

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Cluster {
    pub(super) brokers: BTreeMap<String, Broker>,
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
struct Topics {
    topic_config_table: BTreeMap<String, TopicConfig>,
    #[serde(default)]
    topic_queue_mapping_detail_map: BTreeMap<String, IgnoredAny>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Groups {
    subscription_group_table: BTreeMap<String, GroupConfig>,
}

impl Broker {
    /// Topics that a broker creates by itself, and that users can send to. One is copied once it has a message.
    pub(super) fn builtin_topics(&self) -> [&str; 3] {
        [BENCHMARK, &self.name, &self.cluster]
    }

    /// The readable queues of a topic.
    pub(super) fn queues(&self, topic: &str) -> Vec<Queue> {
        let config = self.has.topics.get(topic).filter(|config| config.is_readable());
        let ids = 0..config.map_or(0, |config| config.read_queue_nums);
        ids.map(|id| Queue::new(topic, &*self.name, id)).collect()
    }

    pub(super) async fn link(&self, servers: &Servers) -> anyhow::Result<Rc<Link>> {
        match &self.master {
            Ok(address) => servers.link(address).await,
            Err(why) => Err(anyhow!("broker {} of the source {why}", self.name)),
        }
    }
}

impl Cluster {
    /// Asks the name servers and the masters. Fails if no name server responds.
    pub(super) async fn discover(&self, servers: &Servers) -> anyhow::Result<Cluster> {
        let mut brokers = self.brokers.clone();
        for broker in brokers.values_mut() {
            broker.master = Err("is offline".to_owned());
        }
        for (name, data) in listed(servers).await? {
            // A slave has everything too, but not always the latest.
            let master =
                data.broker_addrs.get(&0).cloned().ok_or_else(|| "has no master".to_owned());
            let has = brokers.get(&name).map(|known| Rc::clone(&known.has)).unwrap_or_default();
            brokers.insert(name.clone(), Broker { name, cluster: data.cluster, master, has });
        }
        let online = brokers.values_mut().filter(|broker| broker.master.is_ok());
        let asking = online.map(async |broker| {
            match definitions(broker, servers).await {
                Ok(has) => broker.has = Rc::new(has),
                Err(error) if is_permanent(&error) => return Err(error),
                Err(error) => broker.master = Err(format!("does not respond: {error:#}")),
            }
            Ok(())
        });
        join_all(asking).await.into_iter().collect::<anyhow::Result<()>>()?;
        Ok(Cluster { brokers })
    }

    /// The topics that are named and exist; if none is named, all that users created.
    pub(super) fn topics(&self, named: &[String]) -> BTreeSet<&str> {
        let is_own = |topic: &str| {
            let brokers = || self.brokers.values();
            brokers().any(|on| {
                system::is_topic(topic, &on.cluster) || on.builtin_topics().contains(&topic)
            }) && !brokers().any(|on| on.has.used_builtins.contains(topic))
        };
        let is_chosen = |topic: &&str| match named {
            [] => !is_own(topic),
            named => named.iter().any(|name| name == topic),
        };
        let all = self.brokers.values().flat_map(|broker| broker.has.topics.keys());
        all.map(String::as_str).filter(is_chosen).collect()
    }

    /// The readable queues of a topic, in the order over which producers choose.
    pub(super) fn queues(&self, topic: &str) -> Vec<Queue> {
        self.brokers.values().flat_map(|broker| broker.queues(topic)).collect()
    }

    /// The settings of a topic on each broker that has it.
    pub(super) fn configs<'a>(
        &'a self,
        topic: &'a str,
    ) -> impl Iterator<Item = (&'a Broker, &'a TopicConfig)> {
        self.brokers
            .values()
            .filter_map(move |broker| Some((broker, broker.has.topics.get(topic)?)))
    }

    /// The groups of users whose names are valid here. `own` is the mirror's.
    pub(super) fn groups(&self, own: &str) -> BTreeSet<&str> {
        let all = self.brokers.values().flat_map(|broker| broker.has.groups.keys());
        all.map(String::as_str)
            .filter(|name| *name != own && !system::is_group(name) && check_group(name).is_ok())
            .collect()
    }

    /// The settings of a group on the first broker that has it. It is orderly if any broker says so: one that
    /// joins the source creates the group with defaults.
    pub(super) fn group_settings(&self, group: &str) -> GroupSettings {
        let configs = self.brokers.values().filter_map(|broker| broker.has.groups.get(group));
        let mut all = configs.map(|config| config.settings(GroupSettings::default()));
        let mut settings = all.next().unwrap_or_default();
        settings.orderly |= all.any(|other| other.orderly);
        settings
    }
}

/// The brokers that any name server lists: one that has just started may know none.
async fn listed(servers: &Servers) -> anyhow::Result<BTreeMap<String, BrokerData>> {
    let asking = servers.name_servers().map(async |address| {
        let listed = servers
            .link(address)
            .await?
            .json::<ClusterInfo>(request::GET_BROKER_CLUSTER_INFO)
            .await;
        listed.map_err(|error| match code_of(&error) {
            Some(answer::REQUEST_CODE_NOT_SUPPORTED) => {
                error.context(format!("{address} is no name server of RocketMQ"))
            }
            _ => error,
        })
    });
    let (mut all, mut failed) = (None::<BTreeMap<String, BrokerData>>, None);
    for found in join_all(asking).await {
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

async fn definitions(broker: &Broker, servers: &Servers) -> anyhow::Result<Definitions> {
    let link = broker.link(servers).await?;
    let listed = link.json::<Topics>(request::GET_ALL_TOPIC_CONFIG).await?;
    let topics = listed.topic_config_table;
    let static_topics = listed.topic_queue_mapping_detail_map.into_keys().collect();
    let groups = link.json::<Groups>(request::GET_ALL_GROUPS).await?.subscription_group_table;
    let mut used_builtins = broker.has.used_builtins.clone();
    for topic in broker.builtin_topics() {
        if topics.contains_key(topic)
            && !used_builtins.contains(topic)
            && link.has_had_messages(topic).await?
        {
            used_builtins.insert(topic.to_owned());
        }
    }
    Ok(Definitions { topics, groups, static_topics, used_builtins })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)] // A failure here is the test's.

    use super::*;

    #[test]
    fn only_the_topics_of_users_are_chosen_unless_one_is_named() {
        let config = |perm| TopicConfig {
            read_queue_nums: 2,
            write_queue_nums: 2,
            perm,
            attributes: BTreeMap::new(),
        };
        let names =
            ["b", "C", "C_REPLY_TOPIC", "MY_REPLY_TOPIC", "TBW102", "%DLQ%g", BENCHMARK, "ns%t"];
        let mut topics = BTreeMap::from(names.map(|name| (name.to_owned(), config(6))));
        topics.insert("closed".to_owned(), config(2));
        let has = Rc::new(Definitions { topics, ..Definitions::default() });
        let broker =
            Broker { name: "b".into(), cluster: "C".into(), master: Err(String::new()), has };
        let cluster = Cluster { brokers: [("b".to_owned(), broker)].into() };
        assert_eq!(cluster.topics(&[]), ["MY_REPLY_TOPIC", "closed", "ns%t"].into());
        assert_eq!(cluster.topics(&[BENCHMARK.into(), "none".into()]), [BENCHMARK].into());
        assert_eq!((cluster.queues("ns%t").len(), cluster.queues("closed").len()), (2, 0));
    }
}
