//! What `doctor`, `cluster drain` and `cluster forget` report about fixed topics.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::join_all;
use futures_util::stream::{self, StreamExt as _};
use ringmq::{Admin, MessageType, TopicDescription, TopicRoute};
use ringmq_inspect::risks::missing_brokers;
use ringmq_schema::names::is_reserved;

/// Number of routes that are queried at a time.
const CONCURRENT_QUERIES: usize = 16;

/// The state of the topics whose order depends on their set of queues.
#[derive(Debug, Default)]
pub(crate) struct OrderedTopicSurvey {
    /// FIFO and compacted topics that are not fixed, each with its number of brokers.
    pub(crate) unfixed_topic_broker_counts: BTreeMap<String, usize>,
    /// Brokers that no name server knows, each with the fixed topics that have queues there.
    pub(crate) topics_by_missing_broker: BTreeMap<String, Vec<String>>,
    /// Fixed topics, each with the brokers outside its layout that have messages of it. Brokers
    /// resolve conflicting layouts when they sync, so these messages are the only sign of a
    /// conflict.
    pub(crate) brokers_outside_layout: BTreeMap<String, Vec<String>>,
    /// Brokers, each with the topics that are not fixed and have message groups on it.
    pub(crate) hashed_topics_by_broker: BTreeMap<String, Vec<String>>,
    /// Topics whose queue count was lowered, each with the count that its message groups need.
    pub(crate) needed_queues_by_topic: BTreeMap<String, u32>,
    /// Other topics of applications whose message groups follow the queues that accept messages.
    pub(crate) topics_without_layout: BTreeSet<String>,
    /// The routes of all fixed topics.
    fixed_topic_routes: Vec<TopicRoute>,
}

impl OrderedTopicSurvey {
    /// Queries all masters. Those that do not respond are left out.
    pub(super) async fn collect(admin: &Admin) -> OrderedTopicSurvey {
        let mut masters = admin.brokers().await.unwrap_or_default();
        masters.retain(|broker| broker.broker_id == 0);
        let lists = join_all(masters.iter().map(|master| admin.topics_of(&master.broker))).await;
        let mut survey = OrderedTopicSurvey::default();
        let mut fixed = BTreeSet::new();
        for topic in lists.into_iter().flatten().flatten() {
            if let Some(hashed @ 1..) = topic.message_group_queues {
                let on_broker = survey.hashed_topics_by_broker.entry(topic.broker.clone());
                on_broker.or_default().push(topic.name.clone());
                if topic.write_queues < hashed {
                    survey.needed_queues_by_topic.insert(topic.name.clone(), hashed);
                }
            }
            if topic.fixed {
                fixed.insert(topic.name);
            } else if is_fifo_or_compacted(&topic) {
                *survey.unfixed_topic_broker_counts.entry(topic.name).or_default() += 1;
            } else if topic.message_group_queues.is_none() && !is_reserved(&topic.name) {
                survey.topics_without_layout.insert(topic.name);
            }
        }
        survey.topics_without_layout.retain(|name| !fixed.contains(name));
        survey.unfixed_topic_broker_counts.retain(|name, _| !fixed.contains(name));
        let queries = fixed.iter().map(async |topic| admin.route(topic).await);
        let routes: Vec<_> = stream::iter(queries).buffered(CONCURRENT_QUERIES).collect().await;
        for route in routes.into_iter().flatten() {
            for broker in missing_brokers(&route) {
                survey
                    .topics_by_missing_broker
                    .entry(broker)
                    .or_default()
                    .push(route.topic.to_string());
            }
            let outside = brokers_outside_layout(admin, &route).await;
            if !outside.is_empty() {
                survey.brokers_outside_layout.insert(route.topic.to_string(), outside);
            }
            survey.fixed_topic_routes.push(route);
        }
        survey
    }
}

/// The brokers that have messages of a fixed topic and are not in its layout.
async fn brokers_outside_layout(admin: &Admin, route: &TopicRoute) -> Vec<String> {
    let Some(layout) = route.layout() else { return Vec::new() };
    let is_outside = |broker: &str| layout.iter().all(|(name, _)| **name != *broker);
    if !route.brokers.iter().any(|on| on.read_queues > 0 && is_outside(&on.broker)) {
        return Vec::new();
    }
    let mut queues = admin.topic_stats(&route.topic).await.unwrap_or_default();
    queues.retain(|stats| stats.max_offset > stats.min_offset && is_outside(&stats.queue.broker));
    let mut brokers: Vec<_> = queues.iter().map(|stats| stats.queue.broker.to_string()).collect();
    brokers.dedup();
    brokers
}

/// The fixed topics that have queues on this offline broker, and on no other.
pub(super) async fn topics_only_on(admin: &Admin, broker: &str) -> Vec<String> {
    let is_only_there =
        |route: &&TopicRoute| route.queues().iter().all(|queue| **queue.host() == *broker);
    let routes = OrderedTopicSurvey::collect(admin).await.fixed_topic_routes;
    routes.iter().filter(is_only_there).map(|route| route.topic.to_string()).collect()
}

/// Whether a topic is FIFO or compacted. System topics are excluded: each is on one broker, so its
/// keys never move.
fn is_fifo_or_compacted(topic: &TopicDescription) -> bool {
    (topic.message_type == MessageType::Fifo || topic.latest_per_key)
        && !topic.name.starts_with("RMQ_SYS_")
}

/// The fixed topics with queues on a broker that is online; none if it does not respond.
pub(super) async fn topics_on(admin: &Admin, broker: &str) -> Vec<String> {
    let topics = admin.topics_of(broker).await.unwrap_or_default().into_iter();
    topics.filter(|topic| topic.fixed && topic.write_queues > 0).map(|topic| topic.name).collect()
}

/// What to do about a missing broker.
pub(super) fn missing_broker_advice(broker: &str) -> String {
    format!(
        "start a broker named {broker}, with an empty data directory if its own is lost; or delete \
         these topics and create them again"
    )
}
