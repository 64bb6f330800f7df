//! Handlers of remoting requests, one module for each subject.
//!
//! Remoting clients assign queues among themselves, so the gateway is no member of their groups:
//! `ringmq::GroupAccess` reads and commits for them. It tells brokers who they are (`group_sync.rs`),
//! and brokers leave them their share if the group also has native members (`groups/client_rebalance.rs` in
//! the core). These clients may connect to a name server, which passes connections whose first byte
//! is 0 on to a gateway.

mod admin;
mod consumers;
mod fast_send;
mod locks;
mod lookup;
mod modes;
mod offsets;
mod pop;
mod pull;
mod reply;
mod retry;
mod routes;
mod send;

pub(super) use fast_send::FastSends;
pub(super) use send::{is_short_send, queue_key};

use crate::RocketMqGateway;
use crate::authentication::RequestPrincipal;
use crate::codec::codes::{request as code, response};
use crate::codec::commit_log_offset;
use crate::codec::error::RemotingError;
use crate::codec::fields::HeaderFields;
use crate::codec::frame::RemotingHeader;
use crate::codec::stored::{self, StoringBroker};
use crate::commits::GroupConsumer;
use crate::remoting::connection::RemotingConnection;
use crate::remoting::send_order::SendTicket;
use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use ringmq::gateway::Foreign;
use ringmq::{GroupAccess, Record, StoredMessageId};
use ringmq_access::Action;
use ringmq_gateway_base::receivers::ReceiverError;
use ringmq_gateway_base::stalls::OFFLOAD_THRESHOLD_BYTES;
use ringmq_gateway_base::users::UserClient;
use serde::de::DeserializeOwned;
use std::future::ready;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Instant;

/// A request, and where it came from.
pub(crate) struct RemotingCall {
    pub(crate) rocketmq: Arc<RocketMqGateway>,
    pub(crate) sender: RequestPrincipal,
    pub(crate) connection: Arc<RemotingConnection>,
    pub(crate) header: RemotingHeader,
    pub(crate) body: Bytes,
    pub(crate) arrived: Instant,
    /// The position of a send among the connection's sends to its queue.
    pub(crate) send_ticket: Option<SendTicket>,
}

/// The response to a remoting request.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct RemotingResponse {
    pub(crate) code: i32,
    pub(crate) remark: Option<String>,
    pub(crate) fields: HeaderFields,
    pub(crate) body: Bytes,
}

type HandlerResult = Result<RemotingResponse, RemotingError>;

impl From<ReceiverError> for RemotingError {
    fn from(error: ReceiverError) -> RemotingError {
        match error {
            ReceiverError::Denied(text) => RemotingError::new(response::NO_PERMISSION, text),
            ReceiverError::ConsumerLimitReached(_) | ReceiverError::ShareExceeded(_) => {
                RemotingError::new(response::SYSTEM_BUSY, error.to_string())
            }
            ReceiverError::Cluster(error) => error.into(),
        }
    }
}

impl From<RemotingError> for RemotingResponse {
    fn from(error: RemotingError) -> RemotingResponse {
        let RemotingError { code, remark } = error;
        RemotingResponse { code, remark: Some(remark), ..RemotingResponse::default() }
    }
}

impl From<HeaderFields> for RemotingResponse {
    fn from(fields: HeaderFields) -> RemotingResponse {
        RemotingResponse { fields, ..RemotingResponse::default() }
    }
}

impl From<String> for RemotingResponse {
    fn from(body: String) -> RemotingResponse {
        RemotingResponse { body: body.into(), ..RemotingResponse::default() }
    }
}

impl From<serde_json::Value> for RemotingResponse {
    fn from(body: serde_json::Value) -> RemotingResponse {
        RemotingResponse { body: body.to_string().into(), ..RemotingResponse::default() }
    }
}

/// Whether a request asks for the route of a topic.
pub(crate) fn is_route(code: i32) -> bool {
    code == code::GET_ROUTEINFO_BY_TOPIC
}

/// Whether a request may wait for messages.
pub(crate) fn is_poll(code: i32) -> bool {
    matches!(code, code::PULL_MESSAGE | code::LITE_PULL_MESSAGE | code::POP_MESSAGE)
}

/// Whether a request has messages of a producer.
pub(crate) fn is_send(code: i32) -> bool {
    matches!(code, code::SEND_MESSAGE | code::SEND_MESSAGE_V2 | code::SEND_BATCH_MESSAGE)
}

/// A field that has a short name in the newer sends.
fn long_or_short_field<'a>(header: &'a RemotingHeader, long: &str, short: &str) -> Option<&'a str> {
    let is_short = matches!(header.code, code::SEND_MESSAGE_V2 | code::SEND_BATCH_MESSAGE);
    header.fields.get(long).or_else(|| header.fields.get(short).filter(|_| is_short))
}

/// The broker that a request names.
fn named_broker(header: &RemotingHeader) -> Option<&str> {
    long_or_short_field(header, "bname", "n").filter(|named| !named.is_empty())
}

impl RemotingCall {
    /// The RingMQ client that acts with the sender's permissions.
    fn user_client(&self) -> &UserClient {
        &self.sender.user_client
    }

    /// Reads and commits for a group, with the rights of the sender.
    fn group_access(&self, name: &str) -> GroupAccess {
        self.rocketmq.group_access(&self.sender.user_client, name)
    }

    /// The client of this connection, as a consumer of a group.
    fn consumer(&self, group: &str) -> GroupConsumer {
        let access = self.group_access(group);
        let foreign =
            Foreign::new(access.clone(), self.connection.consumer_state().lock_holder(group));
        GroupConsumer { group: group.to_owned(), access, external_member: foreign }
    }

    /// Checks that the sender may consume for a group, before it is told what the gateway itself knows
    /// of the group.
    fn authorize_consume(&self, group: &str) -> Result<(), RemotingError> {
        if self.sender.may_consume(group) {
            return Ok(());
        }
        let text =
            format!("the user may not consume as group {group}: `ringmq acl create` allows it");
        Err(RemotingError::new(response::NO_PERMISSION, text))
    }

    /// Checks that the sender may do this with a topic.
    async fn authorize_topic(&self, action: Action, topic: &str) -> Result<(), RemotingError> {
        Ok(self.sender.authorize(&self.rocketmq, action, topic).await?)
    }

    /// Replaces an error that would tell whether a topic exists which the sender may not see.
    async fn hide_topic_existence(&self, error: RemotingError) -> RemotingError {
        let named = || self.header.fields.get("topic");
        let (action, topic) = match self.header.code {
            code if is_send(code) => {
                (Action::Publish, send::SendHeader::from_call(self).topic().ok())
            }
            code::CREATE_TOPIC | code::CREATE_STATIC_TOPIC | code::DELETE_TOPIC_IN_BROKER => {
                return error;
            }
            code if is_route(code) => return error,
            code if is_poll(code) => (Action::Subscribe, named()),
            _ => (Action::Get, named()),
        };
        let is_hidden = |topic: &&str| !topic.is_empty() && !self.sender.may_see(topic);
        let Some(topic) = topic.filter(is_hidden) else { return error };
        self.authorize_topic(action, topic).await.err().unwrap_or(error)
    }

    /// Handles the request, and converts an error to a response.
    pub(crate) async fn handle(&self) -> RemotingResponse {
        tracing::trace!(request = self.header.code, fields = ?self.header.fields, peer = %self.connection.peer);
        let is_large = self.body.len() > OFFLOAD_THRESHOLD_BYTES
            && !send::is_cheap_batch_request(self)
            || send::SendHeader::from_call(self).may_be_slow_to_decompress(&self.body);
        // Some requests are handled by `dispatch` itself.
        let work = pin!(async { self.dispatch().await });
        let result = self.rocketmq.metrics.stalls.offload_if(is_large, work).await;
        let result = match result {
            Err(error) if self.rocketmq.config.access => {
                Err(Box::pin(self.hide_topic_existence(error)).await)
            }
            result => result,
        };
        result.unwrap_or_else(|error| {
            let code = error.code;
            let remark = &error.remark;
            tracing::debug!(request = self.header.code, code, remark, peer = %self.connection.peer, "refused");
            error.into()
        })
    }

    /// Starts the handler for the request code. It is boxed: otherwise each task would have the
    /// size of the largest handler, and that would be copied each time.
    fn dispatch(&self) -> BoxFuture<'_, HandlerResult> {
        match self.header.code {
            code::GET_ROUTEINFO_BY_TOPIC => routes::topic_route(self).boxed(),
            code::GET_BROKER_CLUSTER_INFO => routes::cluster_info(self).boxed(),
            code::SEND_MESSAGE | code::SEND_MESSAGE_V2
                if send::SendHeader::from_call(self).is_batch() =>
            {
                send::handle_batch(self).boxed()
            }
            code::SEND_MESSAGE | code::SEND_MESSAGE_V2 => send::handle_send(self).boxed(),
            code::SEND_BATCH_MESSAGE => send::handle_batch(self).boxed(),
            code::SEND_REPLY_MESSAGE | code::SEND_REPLY_MESSAGE_V2 => {
                reply::forward_reply(self).boxed()
            }
            code::RECALL_MESSAGE => send::handle_recall(self).boxed(),
            code::END_TRANSACTION => send::end_transaction(self).boxed(),
            code::PULL_MESSAGE | code::LITE_PULL_MESSAGE => pull::handle_pull(self).boxed(),
            code::QUERY_ASSIGNMENT => pop::query_assignment(self).boxed(),
            code::SET_MESSAGE_REQUEST_MODE => modes::set(self).boxed(),
            code::POP_MESSAGE => pop::handle_pop(self).boxed(),
            code::ACK_MESSAGE => pop::acknowledge(self).boxed(),
            code::CHANGE_MESSAGE_INVISIBLETIME => pop::change_invisible_time(self).boxed(),
            code::CONSUMER_SEND_MSG_BACK => retry::handle_send_back(self).boxed(),
            code::HEART_BEAT => ready(consumers::handle_heartbeat(self)).boxed(),
            code::UNREGISTER_CLIENT => ready(consumers::handle_unregister(self)).boxed(),
            code::CHECK_CLIENT_CONFIG => consumers::check_filter(self).boxed(),
            code::GET_CONSUMER_LIST_BY_GROUP => consumers::list_members(self).boxed(),
            code::LOCK_BATCH_MQ => locks::lock(self).boxed(),
            code::UNLOCK_BATCH_MQ => locks::unlock(self).boxed(),
            code::QUERY_CONSUMER_OFFSET => offsets::query_consumer_offset(self).boxed(),
            code::UPDATE_CONSUMER_OFFSET => offsets::commit(self).boxed(),
            code::GET_MAX_OFFSET => offsets::max_offset(self).boxed(),
            code::GET_MIN_OFFSET => offsets::min_offset(self).boxed(),
            code::SEARCH_OFFSET_BY_TIMESTAMP => offsets::offset_at_time(self).boxed(),
            code::GET_EARLIEST_MSG_STORETIME => offsets::earliest_store_time(self).boxed(),
            code::QUERY_MESSAGE => lookup::by_key(self).boxed(),
            code::VIEW_MESSAGE_BY_ID => lookup::by_commit_log_offset(self).boxed(),
            _ => admin::dispatch(self).boxed(),
        }
    }

    /// A route that is the same for any topic, whether it exists or not.
    pub(crate) async fn placeholder_route(&self) -> RemotingResponse {
        routes::placeholder_route(self).await.unwrap_or_else(RemotingResponse::from)
    }

    /// The broker that the request is for: the one that the request names, or the one whose port
    /// this is.
    async fn target_broker(&self) -> Result<Arc<str>, RemotingError> {
        if let Some(named) = named_broker(&self.header) {
            // No other broker stands in: it has other messages at the same offsets.
            if self.rocketmq.cached_broker_port(named).is_none() {
                let topic = long_or_short_field(&self.header, "topic", "b");
                // The queues of a retired broker keep its name.
                let has_moved = match topic {
                    Some(topic) => {
                        ringmq::gateway::has_moves(&self.rocketmq.client, topic, named).await
                    }
                    None => false,
                };
                if !has_moved {
                    self.rocketmq
                        .find_broker_port(named)
                        .await?
                        .ok_or_else(|| RemotingError::offline(named))?;
                }
            }
            return Ok(named.into());
        }
        if let Some(broker) = &self.connection.port_broker {
            return Ok(Arc::clone(broker));
        }
        self.rocketmq.only_broker().ok_or_else(|| {
            RemotingError::invalid(
                "the request names no broker: send it to the address of the broker",
            )
        })
    }

    /// A broker's address as this client sees it, with its shard count and cluster.
    async fn storing_broker(&self, broker: &str) -> Result<StoringBroker, RemotingError> {
        let broker_port = self
            .rocketmq
            .find_broker_port(broker)
            .await?
            .ok_or_else(|| RemotingError::offline(broker))?;
        Ok(StoringBroker {
            host: SocketAddr::new(self.connection.gateway_ip, broker_port.port),
            shard_count: broker_port.shard_count,
            cluster: broker_port.cluster,
        })
    }

    /// The message at this commit log offset, on the target broker unless the offset identifies
    /// another.
    async fn resolve_commit_log_offset(
        &self,
        number: u64,
    ) -> Result<StoredMessageId, RemotingError> {
        if commit_log_offset::has_broker(number) {
            let text =
                || format!("the broker of the message at offset {number} is offline or retired");
            return self
                .rocketmq
                .resolve_broker_tagged_offset(number)
                .await?
                .ok_or_else(|| RemotingError::new(response::SYSTEM_ERROR, text()));
        }
        let broker = self.target_broker().await?;
        Ok(StoredMessageId::from_number(
            &*broker,
            number,
            self.storing_broker(&broker).await?.shard_count,
        ))
    }

    /// The message id in `field`, which guards against a restored or replaced broker that reuses
    /// commit log offsets. `None`: the client sends no id, or an offset id, which only repeats
    /// `number`.
    fn expected_message_id(&self, field: &str, number: u64) -> Option<ringmq::MessageId> {
        let id = self.header.fields.get(field).filter(|id| !id.is_empty())?;
        let is_offset_id = id.to_ascii_uppercase().ends_with(&format!("{number:016X}"));
        (!is_offset_id).then(|| ringmq::MessageId::of(id))
    }

    /// Appends records to a response until it is full. Returns how many it took: at least one.
    async fn append_records_until_full(
        &self,
        body: &mut Vec<u8>,
        records: &[(&Record, &str)],
    ) -> Result<usize, RemotingError> {
        // Bodies are stored compressed, and clients drop a frame above 16 MiB. Their `maxMsgBytes` is
        // no such limit, and is so small that most of what was fetched would be fetched again.
        let max_bytes = self.rocketmq.config.response_bytes_max;
        let needed: usize = records.iter().map(|(record, _)| record.body().len() + 512).sum();
        body.reserve(needed.min(max_bytes));
        let mut known: Option<(&str, StoringBroker)> = None;
        for (appended, (record, receipt)) in records.iter().enumerate() {
            let storing = match known.take() {
                Some((broker, storing)) if broker == record.broker() => storing,
                _ => self.storing_broker(record.broker()).await?,
            };
            let previous_len = body.len();
            let append = pin!(async { stored::append_popped(body, record, &storing, receipt) });
            self.rocketmq
                .metrics
                .stalls
                .offload_if(record.body().len() > OFFLOAD_THRESHOLD_BYTES, append)
                .await;
            if appended > 0 && body.len() > max_bytes {
                body.truncate(previous_len);
                return Ok(appended);
            }
            known = Some((record.broker(), storing));
        }
        Ok(records.len())
    }

    /// Parses the request body as JSON.
    fn json_body<T: DeserializeOwned>(&self) -> Result<T, RemotingError> {
        read_json_body(&self.body)
    }
}

/// Most values in the JSON body of a request. A value of three bytes can take a hundred times as much
/// memory. A heartbeat has about ten for each subscription.
const JSON_VALUES_MAX: usize = 1 << 18;

fn read_json_body<T: DeserializeOwned>(body: &[u8]) -> Result<T, RemotingError> {
    // Each nested value follows one of these. Those within strings are counted too.
    if body.iter().filter(|byte| matches!(byte, b',' | b'[' | b'{')).count() > JSON_VALUES_MAX {
        let text = format!("the body has more than {JSON_VALUES_MAX} values: split the request");
        return Err(RemotingError::invalid(text));
    }
    let read = serde_json::from_slice(body);
    read.map_err(|error| RemotingError::invalid(format!("the body cannot be read: {error}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_values_of_a_json_body_are_limited() {
        let list = |values: usize| format!("[{}0]", "0,".repeat(values - 1));
        assert!(read_json_body::<Vec<u8>>(list(JSON_VALUES_MAX).as_bytes()).is_ok());
        assert!(read_json_body::<Vec<u8>>(list(JSON_VALUES_MAX + 1).as_bytes()).is_err());
    }
}
