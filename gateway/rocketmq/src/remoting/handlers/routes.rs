//! Name server requests: topic routes and cluster info.

use super::{HandlerResult, RemotingCall, RemotingError, RemotingResponse};
use crate::codec::codes::response;
use crate::layout::masters_for_client_route;
use ringmq::{BrokerRoute, ErrorKind};
use ringmq_access::Action;
use ringmq_schema::names::RETRY_PREFIX;
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// The topic after whose settings others are created: clients that send to an unknown topic ask for
/// its route.
const TEMPLATE_TOPIC: &str = "TBW102";
/// Maximum number of queues on each broker of a topic that is created by sending to it.
pub(super) const TEMPLATE_QUEUES: u32 = 8;
/// Suffix of the topic to which consumers send replies. It exists only in routes.
const REPLY_SUFFIX: &str = "_REPLY_TOPIC";
/// The KV config namespace with the order settings of topics.
const ORDER_NAMESPACE: &str = "ORDER_TOPIC_CONFIG";
/// RocketMQ's permission bits: read and write, and use as a template for new topics.
const READ_WRITE: u8 = 6;
const INHERIT: u8 = 1;

/// A topic's queues on one broker.
struct BrokerRouteEntry {
    cluster: String,
    broker: String,
    shards: u16,
    read_queues: u32,
    write_queues: u32,
    permission: u8,
}

impl From<&BrokerRoute> for BrokerRouteEntry {
    fn from(route: &BrokerRoute) -> BrokerRouteEntry {
        BrokerRouteEntry {
            cluster: route.cluster.clone(),
            broker: route.broker.to_string(),
            shards: route.shards,
            read_queues: route.read_queues,
            write_queues: route.write_queues,
            permission: route.permission,
        }
    }
}

pub(super) async fn topic_route(call: &RemotingCall) -> HandlerResult {
    let topic = call.header.fields.required("topic")?;
    let admin = &call.rocketmq.admin;
    let unknown = || {
        let text = format!("No topic route info in name server for the topic: {topic}");
        RemotingError::new(response::TOPIC_NOT_EXIST, text)
    };
    if topic != TEMPLATE_TOPIC
        && !call.rocketmq.is_known_cluster_name(topic)
        && let Err(denied) = call.authorize_topic(Action::Get, topic).await
    {
        // After an error, a client keeps the route that it has. With another one, it would move its sharding
        // keys to other queues once it has the right again.
        let has_route = call.connection.routed_topics().contains(topic);
        let is_final = denied.code == response::NO_PERMISSION;
        return if has_route || !is_final { Err(denied) } else { placeholder_route(call).await };
    }
    let entries: Vec<BrokerRouteEntry> = if topic == TEMPLATE_TOPIC {
        if !admin.brokers_want_topics().await? {
            return Err(unknown());
        }
        entries_for_all_masters(call, |_| TEMPLATE_QUEUES, READ_WRITE | INHERIT).await?
    } else {
        match admin.route(topic).await {
            Ok(route) => {
                if call.rocketmq.config.access {
                    call.connection.routed_topics().insert(topic.into());
                }
                let mut entries: Vec<BrokerRouteEntry> =
                    masters_for_client_route(&route).iter().map(BrokerRouteEntry::from).collect();
                // Consumers send failed messages to their retry topic, so it is shown as writable.
                // The gateway returns them on their behalf.
                for entry in entries.iter_mut().filter(|_| topic.starts_with(RETRY_PREFIX)) {
                    (entry.write_queues, entry.permission) = (entry.read_queues, READ_WRITE);
                }
                if route.layout().is_some() {
                    check_all_brokers_have_ports(call, &entries).await?;
                }
                entries
            }
            // Brokers create a retry topic with the first retry, with one queue per shard. New
            // consumers ask for it before they say that their group exists, and would take half a
            // minute to see it.
            Err(error)
                if error.kind() == ErrorKind::NotFound && topic.starts_with(RETRY_PREFIX) =>
            {
                entries_for_all_masters(call, u32::from, READ_WRITE).await?
            }
            Err(error) if error.kind() == ErrorKind::NotFound && topic.ends_with(REPLY_SUFFIX) => {
                entries_for_all_masters(call, |_| 1, READ_WRITE).await?
            }
            // Clients create a topic on the brokers of this route.
            Err(error)
                if error.kind() == ErrorKind::NotFound
                    && call.rocketmq.is_known_cluster_name(topic) =>
            {
                let mut entries =
                    entries_for_all_masters(call, |_| 1, READ_WRITE | INHERIT).await?;
                entries.retain(|entry| entry.cluster == topic);
                entries
            }
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Invalid) => {
                return Err(unknown());
            }
            Err(error) => return Err(error.into()),
        }
    };
    let order = call.rocketmq.kv_config.get(ORDER_NAMESPACE, topic);
    route_response(call, &entries, order).await.ok_or_else(unknown)
}

/// Checks that no broker will be left out of a route. Clients keep their route after an error.
async fn check_all_brokers_have_ports(
    call: &RemotingCall,
    entries: &[BrokerRouteEntry],
) -> Result<(), RemotingError> {
    for entry in entries {
        if broker_address(call, entry).await.is_none() {
            let text = format!("the gateway has no port for broker {}: see its log", entry.broker);
            return Err(RemotingError::new(response::SYSTEM_ERROR, text));
        }
    }
    Ok(())
}

/// A route with one queue on each broker, which reveals nothing about the topic.
pub(super) async fn placeholder_route(call: &RemotingCall) -> HandlerResult {
    let entries = entries_for_all_masters(call, |_| 1, READ_WRITE).await?;
    let none = || RemotingError::new(response::SYSTEM_ERROR, "no broker can be reached");
    route_response(call, &entries, None).await.ok_or_else(none)
}

/// The route with these brokers, unless none can be reached. With order settings, producers send
/// only to the queues that those name.
async fn route_response(
    call: &RemotingCall,
    entries: &[BrokerRouteEntry],
    order: Option<String>,
) -> Option<RemotingResponse> {
    let mut brokers = Vec::new();
    let mut queues = Vec::new();
    for entry in entries {
        // A broker without a port is left out, and its port is tried again with the next request.
        let Some(address) = broker_address(call, entry).await else { continue };
        brokers.push(broker_json(&entry.cluster, &entry.broker, &address));
        queues.push(json!({
            "brokerName": entry.broker,
            "perm": entry.permission,
            "readQueueNums": entry.read_queues,
            "topicSysFlag": 0,
            "writeQueueNums": entry.write_queues,
        }));
    }
    if queues.is_empty() {
        return None;
    }
    let brokers = Value::from(brokers);
    let queues = Value::from(queues);
    let mut route =
        json!({ "brokerDatas": brokers, "filterServerTable": {}, "queueDatas": queues });
    if let Some(order) = order {
        route["orderTopicConf"] = order.into();
    }
    Some(route.into())
}

/// Route entries for all masters. `queues` maps a broker's shard count to its queue count.
async fn entries_for_all_masters(
    call: &RemotingCall,
    queues: impl Fn(u16) -> u32,
    permission: u8,
) -> Result<Vec<BrokerRouteEntry>, RemotingError> {
    let brokers = call.rocketmq.admin.brokers().await?;
    let masters = brokers.into_iter().filter(|broker| broker.broker_id == 0);
    let entry = |broker: ringmq::BrokerStatus| BrokerRouteEntry {
        cluster: broker.cluster,
        read_queues: queues(broker.shards),
        write_queues: queues(broker.shards),
        broker: broker.broker,
        shards: broker.shards,
        permission,
    };
    Ok(masters.map(entry).collect())
}

async fn broker_address(call: &RemotingCall, entry: &BrokerRouteEntry) -> Option<String> {
    let broker = entry.broker.as_str().into();
    let broker_port = call.rocketmq.ensure_port(&broker, entry.shards, &entry.cluster).await?;
    Some(std::net::SocketAddr::new(call.connection.gateway_ip, broker_port.port).to_string())
}

fn broker_json(cluster: &str, name: &str, address: &str) -> Value {
    json!({
        "brokerAddrs": { "0": address },
        "brokerName": name,
        "cluster": cluster,
        "enableActingMaster": false,
    })
}

pub(super) async fn cluster_info(call: &RemotingCall) -> HandlerResult {
    let mut brokers = BTreeMap::new();
    let mut clusters = BTreeMap::<_, Vec<_>>::new();
    for entry in entries_for_all_masters(call, u32::from, READ_WRITE).await? {
        if let Some(address) = broker_address(call, &entry).await {
            brokers
                .insert(entry.broker.clone(), broker_json(&entry.cluster, &entry.broker, &address));
            clusters.entry(entry.cluster).or_default().push(entry.broker);
        }
    }
    Ok(json!({ "brokerAddrTable": brokers, "clusterAddrTable": clusters }).into())
}
