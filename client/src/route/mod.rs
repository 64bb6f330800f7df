//! Routes: which broker has which queues of a topic.

mod cache;
mod members;
mod places;
mod server;
mod table;
mod unregistered_sets;

pub(crate) use cache::{RouteCache, unknown_topic};
pub(crate) use unregistered_sets::no_master_message;

use crate::error::{Error, ErrorKind, Result};
use ringmq_schema::flatbuffers::Vector;
use ringmq_schema::layout::TopicLayout;
use ringmq_schema::ordering_layout::OrderingLayout;
use ringmq_schema::placement;
use ringmq_schema::places::QueuePlaces;
use ringmq_schema::route as wire;
use std::borrow::Cow;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

/// Brokers that have the queues of a topic.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct TopicRoute {
    /// The topic.
    pub topic: Arc<str>,
    /// Version of the route at the name server. It grows with each change.
    pub version: u64,
    /// Connected brokers that have the topic, sorted by name.
    pub brokers: Vec<BrokerRoute>,
    /// Brokers that had the topic and are offline, sorted by name. Messages for their queues wait
    /// until they return.
    pub away: Vec<BrokerRoute>,
    pub(crate) layout: Option<TopicLayout>,
    /// The queues that the topic was created with, over which message groups are hashed.
    pub(crate) ordering_layout: Option<OrderingLayout>,
    pub(crate) places: QueuePlaces,
}

/// A topic on one broker.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct BrokerRoute {
    /// The broker's cluster.
    pub cluster: String,
    /// The broker's name.
    pub broker: Arc<str>,
    /// 0 for the master, higher for slaves.
    pub broker_id: u32,
    /// `host:port`.
    pub address: Arc<str>,
    /// Grows with every start of the broker.
    pub instance: u64,
    /// Number of its shards.
    pub shards: u16,
    /// Id of the topic on this broker.
    pub topic_id: u32,
    /// Number of readable queues. After moves some of these numbers are unused: see [`TopicRoute::queues`].
    pub read_queues: u32,
    /// Number of queues that take messages.
    pub write_queues: u32,
    /// Sum of 4 (read) and 2 (write).
    pub permission: u8,
    /// Code of the topic's message type.
    pub message_type: u8,
    /// Whether the topic is compacted. Then the key of a message chooses its queue, if neither the
    /// application nor a message group does.
    pub latest_per_key: bool,
}

impl TopicRoute {
    /// Reads a route from the name server at this address.
    pub(crate) fn read(route: &wire::TopicRoute<'_>, namesrv: &str) -> Result<TopicRoute> {
        let layout = route.layout().map(|bytes| {
            let growths = route.growths().unwrap_or_default();
            TopicLayout::from_bytes(bytes.bytes())?.with_growths_from_bytes(growths.bytes())
        });
        let ordering =
            route.ordering_layout().map(|bytes| OrderingLayout::from_bytes(bytes.bytes()));
        let malformed =
            |error| Error::protocol("query route", format!("{error}")).on(route.topic());
        let read = |broker| BrokerRoute::read(&broker, namesrv);
        let brokers = route.brokers().into_iter().flatten().map(read);
        let offline = route.away().into_iter().flatten().map(read);
        // A broker without shards could not host a queue.
        let has_shards = |broker: &BrokerRoute| broker.shards > 0;
        Ok(TopicRoute {
            topic: route.topic().into(),
            version: route.version(),
            brokers: brokers.filter(has_shards).collect(),
            away: offline.filter(has_shards).collect(),
            layout: layout.transpose().map_err(malformed)?,
            ordering_layout: ordering.transpose().map_err(malformed)?,
            places: read_places(route.places(), route.topic())?,
        })
    }

    /// The layout of a [fixed](crate::Admin::fix_topic) topic: its brokers, sorted by name, each with
    /// its number of queues. It includes offline brokers that the name servers do not know. `None`
    /// if the topic is not fixed.
    pub fn layout(&self) -> Option<&[(Arc<str>, u32)]> {
        self.layout.as_ref().map(TopicLayout::brokers)
    }

    /// The queues over which message groups are hashed, unless those are all that take messages. A growth
    /// that cannot multiply them spreads the message groups over the whole fixed layout.
    pub(crate) fn message_group_layout(&self) -> Option<OrderingLayout> {
        let ordering = self.ordering_layout.as_ref()?;
        match &self.layout {
            Some(fixed) if fixed.has_growths() => ordering.grown_with(fixed),
            _ => Some(ordering.clone()),
        }
    }

    /// The ordering layout before any growth, if [`TopicRoute::message_group_layout`] derives from it.
    pub(crate) fn ordering_layout_in_use(&self) -> Option<&OrderingLayout> {
        let grown = self.layout.as_ref().filter(|fixed| fixed.has_growths());
        let ordering = self.ordering_layout.as_ref();
        ordering.filter(|it| grown.is_none_or(|fixed| it.grown_with(fixed).is_some()))
    }

    /// Number of queues that the layout gives a broker; 0 if the topic is not fixed.
    pub(crate) fn layout_queue_count_on(&self, broker: &str) -> u32 {
        self.layout.as_ref().map_or(0, |layout| layout.queue_count_on(broker))
    }

    /// The route of a topic that no broker has.
    pub(crate) fn unknown(topic: Arc<str>) -> TopicRoute {
        TopicRoute {
            topic,
            version: 0,
            brokers: Vec::new(),
            away: Vec::new(),
            layout: None,
            ordering_layout: None,
            places: QueuePlaces::default(),
        }
    }

    /// Whether no broker has the topic, online or offline.
    pub(crate) fn is_unknown(&self) -> bool {
        self.brokers.is_empty() && self.away.is_empty()
    }

    /// The error for a topic whose brokers are all offline.
    pub(crate) fn all_offline_error(&self) -> Error {
        let names: Vec<&str> = self.away.iter().map(|broker| &*broker.broker).collect();
        let text = format!("all brokers that have the topic are offline: {}", names.join(", "));
        Error::new(ErrorKind::Unreachable, "query route", text).on(&*self.topic)
    }

    /// Fails for a fixed topic that only brokers without queues report: it is offline, not empty.
    pub(crate) fn check_any_queue_online(&self, operation: &'static str) -> Result<()> {
        match &self.layout {
            Some(layout) if self.brokers.iter().all(|on| self.queues_on(on).next().is_none()) => {
                let hosts: BTreeSet<_> =
                    self.queues().iter().map(|it| it.host().to_string()).collect();
                let hosts = if self.has_moves() {
                    Vec::from_iter(hosts).join(", ")
                } else {
                    layout.to_string()
                };
                let text = format!("all brokers with queues of the topic are offline: {hosts}");
                Err(Error::new(ErrorKind::Unreachable, operation, text).on(&*self.topic))
            }
            _ => Ok(()),
        }
    }

    /// The masters on which the topic accepts messages, also offline ones, sorted by name. Each has
    /// its number of write queues.
    pub(crate) fn write_queue_counts(&self) -> Vec<(Arc<str>, u32)> {
        let all = self.brokers.iter().chain(&self.away);
        let writable = all.filter(|on| on.broker_id == 0 && on.is_writable());
        let mut counts: Vec<_> =
            writable.map(|on| (Arc::clone(&on.broker), on.write_queues)).collect();
        counts.sort();
        counts
    }

    /// Whether no master that the name servers know, online or offline, has the permission to
    /// write. It is false if they know no master.
    pub fn is_read_only(&self) -> bool {
        let all = self.brokers.iter().chain(&self.away);
        let permissions = all.filter(|on| on.broker_id == 0).map(|on| on.permission & 2);
        permissions.max() == Some(0)
    }

    /// The connected masters, which take messages and manage groups.
    pub(crate) fn masters(&self) -> impl Iterator<Item = &BrokerRoute> {
        self.brokers.iter().filter(|broker| broker.broker_id == 0)
    }

    /// The connected master with this name.
    pub(crate) fn master(&self, broker: &str) -> Option<&BrokerRoute> {
        self.masters().find(|master| &*master.broker == broker)
    }
}

/// The address at which clients reach a broker that gave this address to the name server. A
/// loopback address means the machine of the name server. If that is a container, the broker is
/// reached by the container's name, or by a port that is published beside that of the name server.
fn reachable_address<'a>(broker: &'a str, namesrv: &str) -> Cow<'a, str> {
    let is_loopback = |host: &str| {
        let ip = host.trim_matches(['[', ']']).parse::<IpAddr>();
        ip.map_or(host == "localhost", |ip| ip.is_loopback())
    };
    match (broker.rsplit_once(':'), namesrv.rsplit_once(':')) {
        (Some((own, port)), Some((host, _))) if is_loopback(own) && !is_loopback(host) => {
            format!("{host}:{port}").into()
        }
        _ => broker.into(),
    }
}

impl BrokerRoute {
    fn read(broker: &wire::BrokerRoute<'_>, namesrv: &str) -> BrokerRoute {
        BrokerRoute {
            cluster: broker.cluster().unwrap_or_default().to_owned(),
            broker: broker.broker().into(),
            broker_id: broker.broker_id(),
            address: reachable_address(broker.address(), namesrv).into(),
            instance: broker.instance(),
            shards: broker.shards(),
            topic_id: broker.topic(),
            read_queues: broker.read_queues(),
            write_queues: broker.write_queues(),
            permission: broker.permission(),
            message_type: broker.message_type(),
            latest_per_key: broker.latest_per_key(),
        }
    }

    /// Whether the topic takes messages on this broker.
    pub fn is_writable(&self) -> bool {
        self.permission & 2 != 0 && self.write_queues > 0
    }

    /// Whether the topic can be read on this broker.
    pub fn is_readable(&self) -> bool {
        self.permission & 4 != 0 && self.read_queues > 0
    }

    /// Returns the shard that has a queue of this topic.
    pub fn shard_of(&self, queue: u32) -> u16 {
        placement::shard_of_queue(self.topic_id, queue, self.shards)
    }
}

/// Reads the places of a topic's queues from a response.
pub(crate) fn read_places(field: Option<Vector<'_, u8>>, topic: &str) -> Result<QueuePlaces> {
    QueuePlaces::read(field).map_err(|error| Error::protocol("query route", error).on(topic))
}

#[cfg(test)]
impl BrokerRoute {
    /// A master with one shard and one queue.
    pub(crate) fn for_test(name: &str, instance: u64) -> BrokerRoute {
        BrokerRoute {
            cluster: "c".to_owned(),
            broker: name.into(),
            broker_id: 0,
            address: format!("{name}:{instance}").into(),
            instance,
            shards: 1,
            topic_id: 1,
            read_queues: 1,
            write_queues: 1,
            permission: 6,
            message_type: 0,
            latest_per_key: false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_broker_on_loopback_is_on_the_machine_of_the_name_server() {
        for (broker, namesrv, reached) in [
            ("127.0.0.1:10911", "ringmq:9876", "ringmq:10911"),
            ("[::1]:1", "[2001:db8::7]:2", "[2001:db8::7]:1"),
            ("localhost:1", "10.0.0.7:2", "10.0.0.7:1"),
            ("127.0.0.1:1", "127.0.0.1:2", "127.0.0.1:1"),
            ("127.0.0.1:1", "localhost:2", "127.0.0.1:1"),
            ("broker-a:1", "ringmq:2", "broker-a:1"),
        ] {
            assert_eq!(reachable_address(broker, namesrv), reached, "{broker} of {namesrv}");
        }
    }
}
