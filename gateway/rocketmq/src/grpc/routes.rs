//! Routes and assignments. All their endpoints are this gateway, which forwards the messages.

use super::error::{GrpcError, ok};
use super::message::resource_name;
use super::service::GrpcCall;
use super::wire::{
    Address, AddressScheme, Assignment, Broker, Code, Endpoints, MessageQueue, MessageType,
    Permission, QueryAssignmentRequest, QueryAssignmentResponse, QueryRouteRequest,
    QueryRouteResponse, Resource,
};
use crate::layout::{SHARDS_UNKNOWN, masters_for_client_route};
use ringmq::BrokerRoute;
use ringmq_access::Action;
use ringmq_schema::admin::MessageType as Taken;
use ringmq_schema::names::check_new_topic;
use std::net::IpAddr;

/// Permissions in a route.
const WRITE: u8 = 2;
const READ: u8 = 4;
/// Stands for all queues of a broker.
const ALL_QUEUES: i32 = -1;

pub(super) async fn query_route(
    call: &GrpcCall,
    request: QueryRouteRequest,
) -> Result<QueryRouteResponse, GrpcError> {
    let endpoints = endpoints(call, request.endpoints);
    let topic = request.topic.unwrap_or_default();
    let mut message_queues = Vec::new();
    let masters = match masters(call, &topic).await {
        Err(error) if error.code == Code::TopicNotFound => {
            message_queues
                .push(queue_for_auto_created_topic(call, &topic, &endpoints).await?.ok_or(error)?);
            Vec::new()
        }
        masters => masters?,
    };
    for broker in masters {
        for id in 0..broker.read_queues.max(broker.write_queues) {
            let may = |permission, queues| broker.permission & permission != 0 && id < queues;
            let permission = match (may(READ, broker.read_queues), may(WRITE, broker.write_queues))
            {
                (true, true) => Permission::ReadWrite,
                (true, false) => Permission::Read,
                (false, true) => Permission::Write,
                (false, false) => continue,
            };
            message_queues.push(message_queue(&topic, &broker, id as i32, permission, &endpoints));
        }
    }
    Ok(QueryRouteResponse { status: Some(ok()), message_queues })
}

/// The route of a topic that its first message would create. Clients send nothing without a route. Consumers
/// ask for routes too, so the request itself must not create the topic.
async fn queue_for_auto_created_topic(
    call: &GrpcCall,
    topic: &Resource,
    endpoints: &Endpoints,
) -> Result<Option<MessageQueue>, GrpcError> {
    let admin = &call.rocketmq.admin;
    if check_new_topic(&resource_name(Some(topic), Code::IllegalTopic)?).is_err()
        || !admin.brokers_want_topics().await?
    {
        return Ok(None);
    }
    Ok(admin.brokers().await?.into_iter().next().map(|any| MessageQueue {
        topic: Some(topic.clone()),
        id: 0,
        permission: Permission::ReadWrite.into(),
        broker: Some(Broker { name: any.broker, id: 0, endpoints: Some(endpoints.clone()) }),
        accept_message_types: accepted_types(Taken::Unspecified.0)
            .iter()
            .map(|&t| t.into())
            .collect(),
    }))
}

/// Assigns each readable broker as a whole to a push consumer. There is no rebalancing.
pub(super) async fn query_assignment(
    call: &GrpcCall,
    request: QueryAssignmentRequest,
) -> Result<QueryAssignmentResponse, GrpcError> {
    let endpoints = endpoints(call, request.endpoints);
    let topic = request.topic.unwrap_or_default();
    let mut masters = masters(call, &topic).await?;
    if masters.iter().all(|broker| broker.shards == SHARDS_UNKNOWN) {
        return Err(offline_error(&topic.name));
    }
    masters.retain(|broker| broker.permission & READ != 0 && broker.read_queues > 0);
    if masters.is_empty() {
        let text = format!("the topic {} cannot be read", topic.name);
        return Err(GrpcError::new(Code::Forbidden, text));
    }
    let assigned = masters.iter().map(|broker| {
        let queue = message_queue(&topic, broker, ALL_QUEUES, Permission::Read, &endpoints);
        Assignment { message_queue: Some(queue) }
    });
    Ok(QueryAssignmentResponse { status: Some(ok()), assignments: assigned.collect() })
}

/// The brokers of a topic's route.
async fn masters(call: &GrpcCall, topic: &Resource) -> Result<Vec<BrokerRoute>, GrpcError> {
    let name = resource_name(Some(topic), Code::IllegalTopic)?;
    call.sender.authorize(&call.rocketmq, Action::Get, &name).await?;
    let brokers = masters_for_client_route(&call.rocketmq.admin.route(&name).await?);
    if brokers.is_empty() {
        return Err(offline_error(&name));
    }
    Ok(brokers)
}

fn offline_error(topic: &str) -> GrpcError {
    let text = format!("all brokers that have the topic {topic} are offline");
    GrpcError::new(Code::InternalServerError, text)
}

fn message_queue(
    topic: &Resource,
    broker: &BrokerRoute,
    id: i32,
    permission: Permission,
    endpoints: &Endpoints,
) -> MessageQueue {
    let own = Broker { name: broker.broker.to_string(), id: 0, endpoints: Some(endpoints.clone()) };
    MessageQueue {
        topic: Some(topic.clone()),
        id,
        permission: permission.into(),
        broker: Some(own),
        accept_message_types: accepted_types(broker.message_type)
            .iter()
            .map(|&t| t.into())
            .collect(),
    }
}

fn accepted_types(message_type: u8) -> &'static [MessageType] {
    match Taken(message_type) {
        Taken::Normal => &[MessageType::Normal],
        Taken::Fifo => &[MessageType::Fifo],
        Taken::Delay => &[MessageType::Delay],
        Taken::Transaction => &[MessageType::Transaction],
        Taken::Priority => &[MessageType::Priority],
        _ => {
            &[MessageType::Normal, MessageType::Fifo, MessageType::Delay, MessageType::Transaction]
        }
    }
}

/// The gateway's endpoints: those that the client already uses, which also works behind a load
/// balancer.
fn endpoints(call: &GrpcCall, given: Option<Endpoints>) -> Endpoints {
    given.filter(|given| !given.addresses.is_empty()).unwrap_or_else(|| {
        let ip = call.gateway_address.ip();
        let scheme = match ip {
            IpAddr::V4(_) => AddressScheme::IPv4,
            IpAddr::V6(_) => AddressScheme::IPv6,
        };
        let address = Address { host: ip.to_string(), port: call.gateway_address.port().into() };
        Endpoints { scheme: scheme.into(), addresses: vec![address] }
    })
}
