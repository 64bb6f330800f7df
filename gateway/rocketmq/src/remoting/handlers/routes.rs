//! What clients ask name servers: where queues are.

use super::{Answer, Answered, Call, Refusal};
use crate::codec::codes::answer;
use crate::layout::listed;
use ringmq::{BrokerRoute, ErrorKind};
use ringmq_access::Action;
use ringmq_schema::names::RETRY_PREFIX;
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// The topic after whose settings others are created: clients that send to an unknown topic ask for
/// its route.
const TEMPLATE: &str = "TBW102";
/// Most queues on each broker of a topic that is created by sending to it.
pub(super) const TEMPLATE_QUEUES: u32 = 8;
/// Ends the name of the topic to which consumers send replies. It exists only in routes.
const REPLY_SUFFIX: &str = "_REPLY_TOPIC";
/// Where order settings of topics are among the pairs that tools set.
const ORDER_SETTINGS: &str = "ORDER_TOPIC_CONFIG";
/// Permissions: to read, to write, and to create topics alike.
const READ_WRITE: u8 = 6;
const INHERIT: u8 = 1;

/// A topic on a broker.
struct Place {
    cluster: String,
    broker: String,
    shards: u16,
    read_queues: u32,
    write_queues: u32,
    permission: u8,
}

impl From<&BrokerRoute> for Place {
    fn from(route: &BrokerRoute) -> Place {
        Place {
            cluster: route.cluster.clone(),
            broker: route.broker.to_string(),
            shards: route.shards,
            read_queues: route.read_queues,
            write_queues: route.write_queues,
            permission: route.permission,
        }
    }
}

pub(super) async fn of_topic(call: &Call) -> Answered {
    let topic = call.header.fields.text("topic")?;
    let admin = &call.rocketmq.admin;
    let unknown = || {
        let text = format!("No topic route info in name server for the topic: {topic}");
        Refusal::new(answer::TOPIC_NOT_EXIST, text)
    };
    if topic != TEMPLATE
        && !call.rocketmq.is_cluster(topic)
        && let Err(denied) = call.check_topic(Action::Get, topic).await
    {
        // After an error, a client keeps the route that it has. With another one, it would move its sharding
        // keys to other queues once it has the right again.
        let has_route = call.link.routed().contains(topic);
        let is_final = denied.code == answer::NO_PERMISSION;
        return if has_route || !is_final { Err(denied) } else { for_anybody(call).await };
    }
    let places: Vec<Place> = if topic == TEMPLATE {
        if !admin.brokers_want_topics().await? {
            return Err(unknown());
        }
        everywhere(call, |_| TEMPLATE_QUEUES, READ_WRITE | INHERIT).await?
    } else {
        match admin.route(topic).await {
            Ok(route) => {
                if call.rocketmq.config.access {
                    call.link.routed().insert(topic.into());
                }
                let mut places: Vec<Place> = listed(&route).iter().map(Place::from).collect();
                // Consumers send there what they give up, and the gateway returns it for them.
                for place in places.iter_mut().filter(|_| topic.starts_with(RETRY_PREFIX)) {
                    (place.write_queues, place.permission) = (place.read_queues, READ_WRITE);
                }
                if route.layout().is_some() {
                    check_ports(call, &places).await?;
                }
                places
            }
            // Brokers create this topic with the first message that is consumed again, and with as
            // many queues. New consumers ask for it before they say that their group exists, and
            // would take half a minute to see it.
            Err(error)
                if error.kind() == ErrorKind::NotFound && topic.starts_with(RETRY_PREFIX) =>
            {
                everywhere(call, u32::from, READ_WRITE).await?
            }
            Err(error) if error.kind() == ErrorKind::NotFound && topic.ends_with(REPLY_SUFFIX) => {
                everywhere(call, |_| 1, READ_WRITE).await?
            }
            // Clients create a topic on the brokers of this route.
            Err(error)
                if error.kind() == ErrorKind::NotFound && call.rocketmq.is_cluster(topic) =>
            {
                let mut places = everywhere(call, |_| 1, READ_WRITE | INHERIT).await?;
                places.retain(|place| place.cluster == topic);
                places
            }
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Invalid) => {
                return Err(unknown());
            }
            Err(error) => return Err(error.into()),
        }
    };
    let order = call.rocketmq.pairs.get(ORDER_SETTINGS, topic);
    written(call, &places, order).await.ok_or_else(unknown)
}

/// Checks that no broker will be left out of a route. Clients keep their route after an error.
async fn check_ports(call: &Call, places: &[Place]) -> Result<(), Refusal> {
    for place in places {
        if address(call, place).await.is_none() {
            let text = format!("the gateway has no port for broker {}: see its log", place.broker);
            return Err(Refusal::new(answer::SYSTEM_ERROR, text));
        }
    }
    Ok(())
}

/// One queue on each broker: says nothing of the topic.
pub(super) async fn for_anybody(call: &Call) -> Answered {
    let places = everywhere(call, |_| 1, READ_WRITE).await?;
    let none = || Refusal::new(answer::SYSTEM_ERROR, "no broker can be reached");
    written(call, &places, None).await.ok_or_else(none)
}

/// The route with these places, unless none can be reached. With order settings, producers send only to
/// the queues that those name.
async fn written(call: &Call, places: &[Place], order: Option<String>) -> Option<Answer> {
    let (mut brokers, mut queues) = (Vec::new(), Vec::new());
    for place in places {
        // A broker without a port is left out, and its port is tried again with the next question.
        let Some(address) = address(call, place).await else { continue };
        brokers.push(broker(&place.cluster, &place.broker, &address));
        queues.push(json!({
            "brokerName": place.broker,
            "perm": place.permission,
            "readQueueNums": place.read_queues,
            "topicSysFlag": 0,
            "writeQueueNums": place.write_queues,
        }));
    }
    if queues.is_empty() {
        return None;
    }
    let (brokers, queues) = (Value::from(brokers), Value::from(queues));
    let mut route =
        json!({ "brokerDatas": brokers, "filterServerTable": {}, "queueDatas": queues });
    if let Some(order) = order {
        route["orderTopicConf"] = order.into();
    }
    Some(route.into())
}

/// A topic on every broker, with as many queues as `queues` makes of a number of shards.
async fn everywhere(
    call: &Call,
    queues: impl Fn(u16) -> u32,
    permission: u8,
) -> Result<Vec<Place>, Refusal> {
    let brokers = call.rocketmq.admin.brokers().await?;
    let masters = brokers.into_iter().filter(|broker| broker.broker_id == 0);
    let place = |broker: ringmq::BrokerStatus| Place {
        cluster: broker.cluster,
        read_queues: queues(broker.shards),
        write_queues: queues(broker.shards),
        broker: broker.broker,
        shards: broker.shards,
        permission,
    };
    Ok(masters.map(place).collect())
}

async fn address(call: &Call, place: &Place) -> Option<String> {
    let broker = place.broker.as_str().into();
    let reached = call.rocketmq.reach(&broker, place.shards, &place.cluster).await?;
    Some(std::net::SocketAddr::new(call.link.host, reached.port).to_string())
}

fn broker(cluster: &str, name: &str, address: &str) -> Value {
    json!({
        "brokerAddrs": { "0": address },
        "brokerName": name,
        "cluster": cluster,
        "enableActingMaster": false,
    })
}

pub(super) async fn of_cluster(call: &Call) -> Answered {
    let (mut brokers, mut clusters) = (BTreeMap::new(), BTreeMap::<_, Vec<_>>::new());
    for place in everywhere(call, u32::from, READ_WRITE).await? {
        if let Some(address) = address(call, &place).await {
            brokers.insert(place.broker.clone(), broker(&place.cluster, &place.broker, &address));
            clusters.entry(place.cluster).or_default().push(place.broker);
        }
    }
    Ok(json!({ "brokerAddrTable": brokers, "clusterAddrTable": clusters }).into())
}
