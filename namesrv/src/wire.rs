//! Converts FlatBuffers tables to plain data and back. Input is checked here, once.

use crate::route::{
    BrokerTableSummary, BrokerTopic, LogStanding, RegisteredBroker, TopicHost, TopicRouteSnapshot,
    TopicUpdate, offered_permission,
};
use ringmq_schema::flatbuffers::{FlatBufferBuilder, ForwardsUOffset, Vector, WIPOffset};
use ringmq_schema::layout::TopicLayout;
use ringmq_schema::ordering_layout::OrderingLayout;
use ringmq_schema::places::QueuePlaces;
use ringmq_schema::route::{
    BrokerEntry, BrokerEntryArgs, BrokerRoute, BrokerRouteArgs, RegisterBroker, RouteAnswer,
    RouteAnswerArgs, TopicRegistration, TopicRoute, TopicRouteArgs,
};
use ringmq_schema::{hello, limits, names};
use std::collections::HashMap;
use std::sync::Arc;

/// Longest broker name, cluster name and address (a DNS name has at most 253 characters).
pub const LABEL_BYTES_MAX: usize = 260;
/// Maximum number of controller requests in flight per connection. A broker needs two for each
/// replica set.
pub(crate) const CONTROLLER_REQUESTS_MAX: usize = 64;

/// Reads the broker of a registration.
pub fn decode_broker(table: &RegisterBroker<'_>) -> Result<RegisteredBroker, String> {
    for (what, text) in [("cluster", table.cluster()), ("broker name", table.broker())] {
        check_label(what, text)?;
    }
    check_address(table.address())?;
    if table.shards() == 0 {
        return Err("the broker says it has 0 shards: at least 1 is needed".to_owned());
    }
    Ok(RegisteredBroker {
        cluster: table.cluster().to_owned(),
        name: table.broker().to_owned(),
        id: table.broker_id(),
        address: table.address().to_owned(),
        incarnation: table.instance(),
        shards: table.shards(),
        data_dir_id: table.data(),
        log_standing: LogStanding::Known,
    })
}

/// Checks that the address is host:port, with a port that is not 0.
pub(crate) fn check_address(address: &str) -> Result<(), String> {
    check_label("address", address)?;
    let port = address.rsplit_once(':').and_then(|(_, port)| port.parse::<u16>().ok());
    if port.is_none_or(|port| port == 0) {
        return Err(format!("the address {address:?} is not of the form host:port"));
    }
    Ok(())
}

pub(crate) fn check_label(what: &str, text: &str) -> Result<(), String> {
    if text.is_empty() {
        return Err(format!("the {what} is empty"));
    }
    if text.len() > LABEL_BYTES_MAX {
        let bytes = text.len();
        return Err(format!("the {what} has {bytes} bytes, at most {LABEL_BYTES_MAX} are allowed"));
    }
    match text.chars().find(|c| c.is_control() || c.is_whitespace()) {
        Some(character) => Err(format!("the {what} {text:?} has {character:?} in it")),
        None => Ok(()),
    }
}

/// Reads the topics of a registration or of changes.
pub fn decode_topics(
    list: Option<Vector<'_, ForwardsUOffset<TopicRegistration<'_>>>>,
) -> Result<Vec<TopicUpdate>, String> {
    list.into_iter().flatten().map(|entry| decode_topic(&entry)).collect()
}

fn decode_topic(entry: &TopicRegistration<'_>) -> Result<TopicUpdate, String> {
    names::check_topic(entry.name()).map_err(|error| error.to_string())?;
    let name: Arc<str> = entry.name().into();
    if entry.deleted() {
        return Ok((name, None));
    }
    let queues = entry.read_queues().max(entry.write_queues());
    if queues > limits::QUEUES_PER_TOPIC_MAX {
        let max = limits::QUEUES_PER_TOPIC_MAX;
        return Err(format!("topic {name} has {queues} queues, at most {max} are allowed"));
    }
    let layout = entry.layout().map(|bytes| {
        let growths = entry.growths().unwrap_or_default();
        TopicLayout::from_bytes(bytes.bytes())?.with_growths_from_bytes(growths.bytes())
    });
    let ordering = entry.ordering_layout().map(|bytes| OrderingLayout::from_bytes(bytes.bytes()));
    let topic = BrokerTopic {
        id: entry.id(),
        version: entry.version(),
        read_queues: entry.read_queues(),
        write_queues: entry.write_queues(),
        permission: entry.permission(),
        message_type: entry.message_type(),
        latest_per_key: entry.latest_per_key(),
        layout: layout.transpose().map_err(|error| format!("topic {name}: {error}"))?,
        ordering_layout: ordering.transpose().map_err(|error| format!("topic {name}: {error}"))?,
        moved_queue_places: QueuePlaces::read(entry.places())
            .map_err(|error| format!("topic {name}: {error}"))?,
    };
    Ok((name, Some(topic)))
}

/// Returns an upper bound on the route's size in a response.
pub fn max_encoded_route_bytes(snapshot: &TopicRouteSnapshot) -> usize {
    // Measured on the tables: 36 for a topic, and 96 for a broker without its strings, which are
    // shared.
    let layout = snapshot
        .layout()
        .map_or(0, |layout| 32 + layout.encoded_bytes() + layout.encoded_growths_bytes())
        + snapshot.ordering_layout().map_or(0, |layout| 32 + layout.encoded_bytes())
        + snapshot.moved_queue_places().encoded_bytes();
    64 + snapshot.topic.len() + layout + (snapshot.brokers.len() + snapshot.offline.len()) * 112
}

/// Builds the response with these routes. Strings of brokers are written once.
pub fn encode_routes<'a>(
    fbb: &mut FlatBufferBuilder<'a>,
    snapshots: &[Arc<TopicRouteSnapshot>],
    starting: bool,
) -> WIPOffset<RouteAnswer<'a>> {
    // Clients mostly ask for one topic, which has each of its brokers once.
    let mut strings = (snapshots.len() > 1).then(HashMap::new);
    let mut topics = Vec::with_capacity(snapshots.len());
    for snapshot in snapshots {
        let brokers = Some(encode_hosts(fbb, &snapshot.brokers, &mut strings));
        // Present even if it is empty: this tells a client that no broker with the topic is
        // restarting.
        let offline = Some(encode_hosts(fbb, &snapshot.offline, &mut strings));
        let topic = Some(fbb.create_string(&snapshot.topic));
        let layout = snapshot.layout().map(|layout| fbb.create_vector(&layout.to_bytes()));
        let growths = snapshot.layout().and_then(TopicLayout::growths_to_bytes);
        let growths = growths.map(|bytes| fbb.create_vector(&bytes));
        let places = snapshot.moved_queue_places().write(fbb);
        let args = TopicRouteArgs {
            topic,
            version: snapshot.version,
            brokers,
            away: offline,
            layout,
            places,
            growths,
            ordering_layout: snapshot.ordering_layout().map(|it| fbb.create_vector(&it.to_bytes())),
        };
        topics.push(TopicRoute::create(fbb, &args));
    }
    let topics = Some(fbb.create_vector(&topics));
    RouteAnswer::create(fbb, &RouteAnswerArgs { topics, starting })
}

type TableVectorOffset<'a, T> = WIPOffset<Vector<'a, ForwardsUOffset<T>>>;
/// Cluster, name and address of brokers that are already written.
type BrokerStringCache<'a> = HashMap<*const RegisteredBroker, [WIPOffset<&'a str>; 3]>;

fn encode_hosts<'a>(
    fbb: &mut FlatBufferBuilder<'a>,
    hosts: &[TopicHost],
    strings: &mut Option<BrokerStringCache<'a>>,
) -> TableVectorOffset<'a, BrokerRoute<'a>> {
    let mut list = Vec::with_capacity(hosts.len());
    for host @ (broker, topic) in hosts {
        let mut write =
            || [&broker.cluster, &broker.name, &broker.address].map(|s| fbb.create_string(s));
        let [cluster, name, address] = match strings {
            Some(strings) => *strings.entry(Arc::as_ptr(broker)).or_insert_with(write),
            None => write(),
        };
        let args = BrokerRouteArgs {
            cluster: Some(cluster),
            broker: Some(name),
            broker_id: broker.id,
            address: Some(address),
            instance: broker.incarnation,
            shards: broker.shards,
            topic: topic.id,
            read_queues: topic.read_queues,
            write_queues: topic.write_queues,
            permission: offered_permission(host),
            message_type: topic.message_type,
            latest_per_key: topic.latest_per_key,
        };
        list.push(BrokerRoute::create(fbb, &args));
    }
    fbb.create_vector(&list)
}

/// Builds the list of brokers. Each comes with the time since it was last seen, in ms, and if it is
/// unconfirmed, with the number of topics that it is missing. `wait_of` says what one waits for.
pub fn encode_brokers<'a, 'b>(
    fbb: &mut FlatBufferBuilder<'a>,
    brokers: impl Iterator<Item = (BrokerTableSummary<'b>, u64, Option<u32>)>,
    wait_of: impl Fn(&RegisteredBroker) -> Option<&'b str>,
) -> TableVectorOffset<'a, BrokerEntry<'a>> {
    let mut list = Vec::new();
    for (BrokerTableSummary { broker, topic_count, version }, idle_ms, lost_topics) in brokers {
        let args = BrokerEntryArgs {
            cluster: Some(fbb.create_string(&broker.cluster)),
            broker: Some(fbb.create_string(&broker.name)),
            broker_id: broker.id,
            address: Some(fbb.create_string(&broker.address)),
            instance: broker.incarnation,
            shards: broker.shards,
            topics: topic_count as u32,
            version,
            idle_ms,
            lost_topics: lost_topics.unwrap_or(0),
            features: hello::FEATURES,
            unconfirmed: lost_topics.is_some(),
            had_other_log: broker.log_standing == LogStanding::Returned,
            waits_for: wait_of(broker).map(|reason| fbb.create_string(reason)),
        };
        list.push(BrokerEntry::create(fbb, &args));
    }
    fbb.create_vector(&list)
}
