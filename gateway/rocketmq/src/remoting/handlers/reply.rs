//! Request-reply. Replies are not stored: the producer that waits for one gets it on its own
//! connection, which may be at another gateway.
//!
//! So the gateway that takes a request waits at a broker for its reply. It appends that address to the
//! client id in `REPLY_TO_CLIENT`, which repliers copy.

use super::send::SendHeader;
use super::{HandlerResult, RemotingCall, RemotingError};
use crate::codec::codes::request::PUSH_REPLY_MESSAGE;
use crate::codec::codes::response;
use crate::codec::fields::HeaderFields;
use crate::codec::properties as names;
use crate::remoting::connection::InFlightGuard;
use ringmq::gateway::{ReplySlot, send_reply};
use ringmq::{ErrorKind, Message, Queue};
use ringmq_gateway_base::time::unix_ms;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::time::timeout;

/// Between the client id and the address.
const ADDRESS_SEPARATOR: &str = "|ringmq|";

/// Fields of a send, by their short and long names. The waiting producer reads the long ones.
const FIELDS: [(&str, &str); 10] = [
    ("a", "producerGroup"),
    ("b", "topic"),
    ("c", "defaultTopic"),
    ("d", "defaultTopicQueueNums"),
    ("e", "queueId"),
    ("f", "sysFlag"),
    ("g", "bornTimestamp"),
    ("h", "flag"),
    ("j", "reconsumeTimes"),
    ("k", "unitMode"),
];

/// A request message whose reply the gateway awaits at a broker.
pub(super) struct AwaitedReply {
    /// The request's properties, with the reply address.
    pub(super) request_properties: String,
    reply_slot: ReplySlot,
    requester_client_id: String,
    ttl: Duration,
    /// A request is in flight until its reply.
    in_flight_guard: InFlightGuard,
}

/// The client id and the timeout of a request. One that a consumer forwards has its address already.
pub(super) fn requester_id_and_ttl<'a>(
    properties: &'a str,
    language: &str,
) -> Option<(&'a str, Duration)> {
    let id =
        names::get(properties, names::REPLY_TO).filter(|id| !id.contains(ADDRESS_SEPARATOR))?;
    let ttl: u64 = names::get(properties, names::TTL)?.parse().ok()?;
    // The client for Go counts whole seconds, and rounds down.
    let ms = if language == "GO" { ttl.saturating_add(1).saturating_mul(1000) } else { ttl };
    Some((id, Duration::from_millis(ms)))
}

impl AwaitedReply {
    pub(super) async fn open(
        call: &RemotingCall,
        header: &SendHeader<'_>,
        queue: &Queue,
        id: &str,
        ttl: Duration,
    ) -> Result<AwaitedReply, RemotingError> {
        let config = &call.rocketmq.config;
        let running = call.connection.admit_request(config.requests_max)?;
        let slot = ReplySlot::open(&call.user_client().client, queue, config.send_timeout).await?;
        let reply_to = format!("{id}{ADDRESS_SEPARATOR}{}", slot.address());
        Ok(AwaitedReply {
            request_properties: names::with_value(header.properties(), names::REPLY_TO, &reply_to),
            reply_slot: slot,
            requester_client_id: id.to_owned(),
            ttl,
            in_flight_guard: running,
        })
    }

    /// Hands the reply to the client, if it comes in time.
    pub(super) fn spawn_delivery(self, call: &RemotingCall) {
        let AwaitedReply {
            reply_slot: mut slot,
            requester_client_id: client,
            ttl,
            in_flight_guard: running,
            ..
        } = self;
        let rocketmq = Arc::clone(&call.rocketmq);
        let link = Arc::clone(&call.connection);
        let sender = call.sender.clone();
        tokio::spawn(async move {
            let _running = running;
            let is_gone = async {
                link.closed().await;
                tokio::time::sleep(rocketmq.config.client_expiry).await;
            };
            let reply = tokio::select! {
                reply = timeout(ttl, slot.reply()) => reply,
                () = is_gone => return,
            };
            let Ok(Ok(reply)) = reply else { return };
            let add = |fields: HeaderFields, (name, value)| fields.with(name, value);
            let fields = reply.properties().into_iter().fold(HeaderFields::default(), add);
            // The client may have connected again.
            let reconnected = link
                .is_closed()
                .then(|| rocketmq.clients.remoting_connection(&client, Some(&sender)));
            reconnected.flatten().unwrap_or(link).send_one_way(
                PUSH_REPLY_MESSAGE,
                fields,
                reply.body(),
            );
        });
    }
}

/// Passes a reply on to the producer that waits for it.
pub(super) async fn forward_reply(call: &RemotingCall) -> HandlerResult {
    let header = SendHeader::from_call(call);
    let waiting = names::get(header.properties(), names::REPLY_TO);
    let waiting = waiting
        .ok_or_else(|| RemotingError::invalid("the reply does not name a waiting client"))?;
    // A request without an address came through no gateway, so none waits for its reply.
    let (id, address) =
        waiting.split_once(ADDRESS_SEPARATOR).ok_or_else(|| not_waiting(waiting))?;
    let host = std::net::SocketAddr::new(call.connection.gateway_ip, 0);
    let mut fields = HeaderFields::default()
        .with("bornHost", call.connection.peer)
        .with("storeHost", host)
        .with("storeTimestamp", unix_ms(SystemTime::now()))
        .with("properties", names::with_value(header.properties(), names::REPLY_TO, id));
    for (short, long) in FIELDS {
        if let Some(value) = call.header.fields.get(header.field_name(short, long)) {
            fields = fields.with(long, value);
        }
    }
    let add = |message: Message, (name, value): (&str, &str)| message.property(name, value);
    let message = fields.iter().fold(Message::new(header.topic()?, call.body.clone()), add);
    match send_reply(&call.user_client().client, address, message).await {
        Err(error) if error.kind() == ErrorKind::NotFound => return Err(not_waiting(id)),
        sent => sent?,
    }
    let sent = HeaderFields::default().with("msgId", "0".repeat(32));
    Ok(sent.with("queueId", 0).with("queueOffset", 0).into())
}

fn not_waiting(client_id: &str) -> RemotingError {
    let text = format!(
        "the client {client_id} does not wait for this reply: its request has timed out, or it is not connected"
    );
    RemotingError::new(response::SYSTEM_ERROR, text)
}
