//! Gives a topic without a layout one before this broker adopts it, so that no message group moves here.
//! Clients of 0.5.0 create such topics, and a restore or a deletion can leave one.
//!
//! Invariants:
//! - the layout has the queues over which producers hash at that moment, by a name server's route;
//! - the peer stores it first, so this broker never has the topic without the layout;
//! - a peer whose upgrade is not finalized is sent no layout.

use super::peer::ServerConnection;
use super::{ControlPlaneConfig, ControlPlaneState};
use anyhow::{Context, anyhow, ensure};
use ringmq_access::handshake::error_message;
use ringmq_core::DataFormat;
use ringmq_core::moves::MoverTransport;
use ringmq_schema::admin::{
    AlterTopic, AlterTopicArgs, Definitions, DescribeTopic, DescribeTopicArgs, MessageType,
    QueryBroker, QueryBrokerAnswer, QueryBrokerArgs, Topic, TopicAnswer, TopicArgs,
};
use ringmq_schema::build::FrameBuilder;
use ringmq_schema::error::Status;
use ringmq_schema::flatbuffers::{FlatBufferBuilder, WIPOffset};
use ringmq_schema::frame::{self, ANY_SHARD};
use ringmq_schema::layout::TopicLayout;
use ringmq_schema::names;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::ordering_layout::OrderingLayout;
use ringmq_schema::route::{QueryRoute, QueryRouteArgs, RouteAnswer, TopicRoute};
use std::sync::Arc;

const REQUEST_TIMEOUT_MS: u64 = 2_000;
/// Routes in one response. They fit into a frame even with a hundred brokers.
const ROUTES_PER_QUERY: usize = 16;

/// Gives the peer a layout for each topic of this page that needs one. Returns whether it stored any.
pub(super) async fn pin_missing(
    config: &ControlPlaneConfig,
    shared: &ControlPlaneState,
    link: &impl MoverTransport,
    peer: &str,
    page: Definitions<'_>,
) -> anyhow::Result<bool> {
    let is_starting =
        shared.peer_store.with_peers(|peers, now_us| peers.catch_up_status(now_us).is_starting);
    let topics = topics_without_layout(page, is_starting);
    if topics.is_empty() || !is_finalized(link, peer).await? {
        return Ok(false);
    }
    let mut missing = Vec::new();
    for topic in topics {
        let described = call(link, &config.broker, Opcode::DescribeTopic, |fbb| {
            let name = Some(fbb.create_string(topic));
            DescribeTopic::create(fbb, &DescribeTopicArgs { name })
        });
        if described.await?.is_none() {
            missing.push(topic);
        }
    }
    let mut has_pinned = false;
    for topics in missing.chunks(ROUTES_PER_QUERY) {
        let routes = query_routes(config, shared, topics).await?;
        let routes = frame::read_large_table::<RouteAnswer<'_>>(&routes)?.topics();
        for route in routes.into_iter().flatten() {
            if let Some(layout) = current_layout(route) {
                has_pinned |= send_layout(link, peer, route.topic(), &layout).await?;
            }
        }
    }
    Ok(has_pinned)
}

/// The topics that belong on every broker, and have no layout of either kind.
fn topics_without_layout(page: Definitions<'_>, is_starting: bool) -> Vec<&str> {
    let definitions = page.definitions().into_iter().flatten();
    let topics = definitions.filter(|it| it.everywhere()).filter_map(|it| it.topic());
    // A client makes such a topic fixed right after it has created it on all registered brokers.
    let becomes_fixed = |it: &Topic<'_>| {
        !is_starting && (it.message_type() == MessageType::Fifo || it.latest_per_key())
    };
    topics
        .filter(|it| it.layout().is_none() && it.ordering_layout().is_none() && !becomes_fixed(it))
        .map(|it| it.name())
        .filter(|name| !names::is_reserved(name))
        .collect()
}

/// The queues that accept messages, also on offline brokers, or all if none does. `None` if the route
/// has a layout, or no broker.
fn current_layout(route: TopicRoute<'_>) -> Option<OrderingLayout> {
    if route.layout().is_some() || route.ordering_layout().is_some() {
        return None;
    }
    let all = route.brokers().into_iter().chain(route.away()).flatten();
    let mut masters = Vec::from_iter(all.filter(|it| it.broker_id() == 0 && it.write_queues() > 0));
    if masters.iter().any(|it| it.permission() & 2 != 0) {
        masters.retain(|it| it.permission() & 2 != 0);
    }
    masters.sort_by_key(|it| it.broker());
    masters.dedup_by_key(|it| it.broker());
    let queues = masters.iter().map(|it| (Arc::from(it.broker()), it.write_queues()));
    TopicLayout::new(queues.collect()).and_then(OrderingLayout::new).ok()
}

/// Returns the `RouteAnswer` of the first name server at which all brokers have had time to register.
async fn query_routes(
    config: &ControlPlaneConfig,
    shared: &ControlPlaneState,
    topics: &[&str],
) -> anyhow::Result<Vec<u8>> {
    let mut routes = Err(anyhow!("no name server is known"));
    for (address, name) in shared.name_servers() {
        routes = query_name_server(config, &address.to_string(), &name, topics).await;
        if routes.is_ok() {
            break;
        }
    }
    routes.context("querying the routes of topics without a layout")
}

async fn query_name_server(
    config: &ControlPlaneConfig,
    address: &str,
    name: &str,
    topics: &[&str],
) -> anyhow::Result<Vec<u8>> {
    let mut server =
        ServerConnection::connect_as(&config.dial, address, name, &config.broker).await?;
    let request = server.request(Opcode::QueryRoute, |fbb| {
        let names: Vec<_> = topics.iter().map(|topic| fbb.create_string(topic)).collect();
        let topics = Some(fbb.create_vector(&names));
        QueryRoute::create(fbb, &QueryRouteArgs { topics, subscribe: false })
    });
    let routes = request.await?;
    let is_starting = frame::read_large_table::<RouteAnswer<'_>>(&routes)?.starting();
    ensure!(!is_starting, "name server {name} may not know all brokers yet");
    Ok(routes)
}

async fn is_finalized(link: &impl MoverTransport, peer: &str) -> anyhow::Result<bool> {
    let request = call(link, peer, Opcode::QueryBroker, |fbb| {
        QueryBroker::create(fbb, &QueryBrokerArgs::default())
    });
    let table = request.await?.context("a malformed response")?;
    let format = frame::read_large_table::<QueryBrokerAnswer<'_>>(&table)?.format_max();
    Ok(DataFormat(format) >= DataFormat::NEWEST)
}

/// Returns whether the peer has an ordering layout afterwards.
async fn send_layout(
    link: &impl MoverTransport,
    peer: &str,
    topic: &str,
    layout: &OrderingLayout,
) -> anyhow::Result<bool> {
    let request = call(link, peer, Opcode::AlterTopic, |fbb| {
        let args = TopicArgs {
            name: Some(fbb.create_string(topic)),
            ordering_layout: Some(fbb.create_vector(&layout.to_bytes())),
            // The counts must be valid, although the request names no setting.
            read_queues: 1,
            write_queues: 1,
            named: Some(0),
            ..TopicArgs::default()
        };
        let topic = Some(Topic::create(fbb, &args));
        AlterTopic::create(fbb, &AlterTopicArgs { topic })
    });
    let Some(table) = request.await? else { return Ok(false) };
    let stored = frame::read_large_table::<TopicAnswer<'_>>(&table)?.topic();
    Ok(stored.is_some_and(|it| it.ordering_layout().is_some()))
}

/// Returns the table of a broker's response; `None`: it does not have the topic.
async fn call<T>(
    link: &impl MoverTransport,
    broker: &str,
    opcode: Opcode,
    build: impl FnOnce(&mut FlatBufferBuilder<'static>) -> WIPOffset<T>,
) -> anyhow::Result<Option<Vec<u8>>> {
    let mut request = Vec::new();
    FrameBuilder::new().request(&mut request, opcode, ANY_SHARD, 1, &[], build);
    let bytes = link.call(broker, ANY_SHARD, &request, REQUEST_TIMEOUT_MS).await;
    let bytes = bytes.map_err(anyhow::Error::msg)?;
    let response = frame::parse(&bytes, u32::MAX).ok().flatten().context("a malformed response")?;
    match response.header.status() {
        Status::Ok => Ok(Some(response.table.to_vec())),
        Status::UnknownTopic => Ok(None),
        status => Err(anyhow!("{}: {status}: {}", opcode.name(), error_message(&response))),
    }
}
