//! Which broker has each of the gateways' compacted topics.
//!
//! Name servers that have restarted know nothing of a broker that is offline, so a KV config, which
//! all brokers have, names the broker too.
//!
//! Invariant: a topic counts as missing only if that broker denies having it, or an operator has
//! abandoned the broker ([`delete_topic_locations`]). Otherwise a second, empty topic would take its place.

use super::kv_config;
use futures_util::future::join_all;
use ringmq::{Admin, ErrorKind, Queue, Result, TopicRoute, TopicSpec};
use ringmq_schema::error::Status;
use ringmq_schema::names::{
    AMQP_COMMIT_TOPIC, GATEWAY_TOPIC, MQTT_RETAINED_TOPIC, MQTT_SESSION_TOPIC,
};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// The namespace of KV configs that name the broker of a topic.
const NAMESPACE: &str = "ringmq.compacted";
const COMPACTED_TOPICS: [&str; 4] =
    [MQTT_SESSION_TOPIC, MQTT_RETAINED_TOPIC, GATEWAY_TOPIC, AMQP_COMMIT_TOPIC];
const QUEUES_PER_TOPIC: u32 = 8;
/// Values that were replaced are kept for this long: a gateway reads all of them when it starts.
const RETENTION: Duration = Duration::from_secs(3_600);
/// How often a gateway checks whether a topic is still where it was.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The masters with queues of a topic, online or not, each with the topic's ID and number of queues
/// there. There are two only if an abandoned broker returns.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct CompactedTopicMasters(BTreeSet<(Arc<str>, u32, u32)>);

impl CompactedTopicMasters {
    fn from_route(route: &TopicRoute) -> CompactedTopicMasters {
        // A move changes neither the names nor the offsets of queues.
        let route = ringmq::gateway::by_name(route);
        let masters = route.brokers.iter().chain(&route.away).filter(|on| on.broker_id == 0);
        // Every broker has a fixed topic, most of them without a queue.
        let masters = masters.filter(|on| on.read_queues > 0);
        CompactedTopicMasters(
            masters.map(|on| (Arc::clone(&on.broker), on.topic_id, on.read_queues)).collect(),
        )
    }

    pub(super) fn brokers(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(|(broker, ..)| &**broker)
    }

    fn has_broker(&self, broker: &str) -> bool {
        self.brokers().any(|known| known == broker)
    }

    pub(super) fn queues(&self, topic: &Arc<str>) -> Vec<Queue> {
        let of_broker = |(broker, _, count): &(Arc<str>, u32, u32)| {
            let topic = Arc::clone(topic);
            let broker = Arc::clone(broker);
            (0..*count).map(move |id| Queue::new(Arc::clone(&topic), Arc::clone(&broker), id))
        };
        self.0.iter().flat_map(of_broker).collect()
    }
}

/// Where a topic is; `None`: it does not exist. Fails while that is not known. `last_known_broker`: the broker
/// that had it, in case no KV config says so yet.
pub(super) async fn locate_topic(
    admin: &Admin,
    topic: &str,
    last_known_broker: Option<&str>,
) -> Result<Option<CompactedTopicMasters>> {
    let routed = match admin.route(topic).await {
        Err(error) if error.kind() == ErrorKind::NotFound => Err(error),
        route => Ok(CompactedTopicMasters::from_route(&route?)),
    };
    let recorded = match kv_config::get(admin, [NAMESPACE, topic]).await {
        Err(_) if routed.is_ok() => None,
        recorded => recorded?,
    };
    let is_missed =
        |broker: &&str| !routed.as_ref().is_ok_and(|location| location.has_broker(broker));
    if let Some(broker) = recorded.as_deref().or(last_known_broker).filter(is_missed) {
        let gone = admin.gone(&Queue::new(topic, broker, 0)).await.inspect_err(|_| {
            tracing::warn!(
                "{topic} is on broker {broker}, which is offline. If it will not return, \
                 `ringmq cluster forget {broker} --force` lets gateways start with an empty topic"
            );
        });
        if gone?.is_none() {
            // The broker has just come back online.
            return admin
                .route(topic)
                .await
                .map(|route| Some(CompactedTopicMasters::from_route(&route)));
        }
    }
    Ok(routed.ok())
}

/// Whether a topic exists. Fails while that is not known.
pub async fn exists(admin: &Admin, topic: &str) -> Result<bool> {
    Ok(locate_topic(admin, topic, None).await?.is_some())
}

/// Finds a topic, and creates it if it does not exist.
pub(super) async fn find_or_create(admin: &Admin, topic: &str) -> Result<CompactedTopicMasters> {
    if let Some(location) = locate_topic(admin, topic, None).await? {
        return Ok(location);
    }
    // All gateways choose the same broker: the first one that is not drained.
    let masters = admin.brokers().await?.into_iter().filter(|broker| broker.broker_id == 0);
    let mut masters = masters.map(|broker| broker.broker).collect::<BTreeSet<_>>().into_iter();
    loop {
        let spec =
            TopicSpec::new(topic).queues(QUEUES_PER_TOPIC).latest_per_key().retention(RETENTION);
        let spec = masters.next().into_iter().fold(spec, TopicSpec::on_broker);
        match admin.create_topic(spec).await {
            Err(error) if error.status() == Some(Status::NotWritable) && masters.len() > 0 => {}
            Err(error) if error.kind() != ErrorKind::Exists => return Err(error),
            // Another gateway may have been quicker.
            _ => return Ok(CompactedTopicMasters::from_route(&admin.route(topic).await?)),
        }
    }
}

/// Returns when a topic is no longer at this location. Meanwhile records the location in a KV
/// config.
pub(super) async fn wait_for_relocation(
    admin: &Admin,
    topic: &str,
    location: &CompactedTopicMasters,
) {
    let mut unrecorded = location.brokers().next();
    loop {
        let is_there = admin
            .route(topic)
            .await
            .is_ok_and(|route| CompactedTopicMasters::from_route(&route) == *location);
        if is_there {
            if let Some(broker) = unrecorded
                && record_location(admin, topic, location, broker).await.is_ok()
            {
                unrecorded = None;
            }
        } else if let Ok(found) = locate_topic(admin, topic, unrecorded).await
            && found.is_none_or(|found| found != *location && !found.0.is_empty())
        {
            return;
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

async fn record_location(
    admin: &Admin,
    topic: &str,
    location: &CompactedTopicMasters,
    broker: &str,
) -> Result<()> {
    if kv_config::get(admin, [NAMESPACE, topic])
        .await?
        .is_some_and(|known| location.has_broker(&known))
    {
        return Ok(());
    }
    kv_config::put(admin, [NAMESPACE, topic, broker]).await
}

/// The gateways' compacted topics that are on a broker, as far as that can be found out.
pub async fn compacted_topics_on(admin: &Admin, broker: &str) -> Vec<&'static str> {
    let is_there = async |topic: &'static str| {
        let (route, recorded) =
            tokio::join!(admin.route(topic), kv_config::get(admin, [NAMESPACE, topic]));
        if let Some(moved) = route.as_ref().ok().filter(|route| route.has_moves()) {
            return moved.queues().iter().any(|queue| **queue.host() == *broker).then_some(topic);
        }
        let is_routed =
            route.is_ok_and(|route| CompactedTopicMasters::from_route(&route).has_broker(broker));
        (is_routed || recorded.is_ok_and(|known| known.as_deref() == Some(broker))).then_some(topic)
    };
    join_all(COMPACTED_TOPICS.map(is_there)).await.into_iter().flatten().collect()
}

/// Lets gateways create these topics again, empty, once the name servers have forgotten their broker.
pub async fn delete_topic_locations(admin: &Admin, topics: &[&str]) -> Result<()> {
    for topic in topics {
        kv_config::delete(admin, [NAMESPACE, topic]).await?;
    }
    Ok(())
}
