//! Replies to requests. They are not stored: the producer that waits for one gets it on its own
//! connection, which may be at another gateway.
//!
//! So the gateway that takes a request waits at a broker for its reply. It appends that address to the
//! client id in `REPLY_TO_CLIENT`, which repliers copy.

use super::send::Header;
use super::{Answered, Call, Refusal};
use crate::codec::codes::answer;
use crate::codec::codes::request::PUSH_REPLY_MESSAGE;
use crate::codec::fields::Fields;
use crate::codec::properties as names;
use crate::remoting::connection::Running;
use ringmq::gateway::{ReplySlot, send_reply};
use ringmq::{ErrorKind, Message, Queue};
use ringmq_gateway_base::time::unix_ms;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::time::timeout;

/// Between the client id and the address.
const VIA: &str = "|ringmq|";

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

/// The place at which the reply to a request is awaited.
pub(super) struct Expected {
    /// Those of the request, with the address.
    pub(super) properties: String,
    slot: ReplySlot,
    client: String,
    limit: Duration,
    /// A request is in flight until its reply.
    running: Running,
}

/// The client id and the timeout of a request. One that a consumer forwards has its address already.
pub(super) fn request_of<'a>(properties: &'a str, language: &str) -> Option<(&'a str, Duration)> {
    let id = names::get(properties, names::REPLY_TO).filter(|id| !id.contains(VIA))?;
    let ttl: u64 = names::get(properties, names::TTL)?.parse().ok()?;
    // The client for Go counts whole seconds, and rounds down.
    let ms = if language == "GO" { ttl.saturating_add(1).saturating_mul(1000) } else { ttl };
    Some((id, Duration::from_millis(ms)))
}

impl Expected {
    pub(super) async fn open(
        call: &Call,
        header: &Header<'_>,
        queue: &Queue,
        (id, limit): (&str, Duration),
    ) -> Result<Expected, Refusal> {
        let config = &call.rocketmq.config;
        let running = call.link.admit(config.requests_max)?;
        let slot = ReplySlot::open(&call.agent().client, queue, config.send_timeout).await?;
        let reply_to = format!("{id}{VIA}{}", slot.address());
        let properties = names::replaced(header.properties(), names::REPLY_TO, &reply_to);
        Ok(Expected { properties, slot, client: id.to_owned(), limit, running })
    }

    /// Hands the reply to the client, if it comes in time.
    pub(super) fn wait(self, call: &Call) {
        let Expected { mut slot, client, limit, running, .. } = self;
        let (rocketmq, link, sender) =
            (Arc::clone(&call.rocketmq), Arc::clone(&call.link), call.sender.clone());
        tokio::spawn(async move {
            let _running = running;
            let is_gone = async {
                link.closed().await;
                tokio::time::sleep(rocketmq.config.client_expiry).await;
            };
            let reply = tokio::select! {
                reply = timeout(limit, slot.reply()) => reply,
                () = is_gone => return,
            };
            let Ok(Ok(reply)) = reply else { return };
            let add = |fields: Fields, (name, value)| fields.with(name, value);
            let fields = reply.properties().into_iter().fold(Fields::default(), add);
            // The client may have connected again.
            let again = link.is_closed().then(|| rocketmq.clients.link(&client, Some(&sender)));
            again.flatten().unwrap_or(link).notify(PUSH_REPLY_MESSAGE, fields, reply.body());
        });
    }
}

/// Passes a reply on to the producer that waits for it.
pub(super) async fn pass_on(call: &Call) -> Answered {
    let header = Header::of(call);
    let waiting = names::get(header.properties(), names::REPLY_TO);
    let waiting =
        waiting.ok_or_else(|| Refusal::invalid("the reply does not name a waiting client"))?;
    let (id, address) = waiting.split_once(VIA).map_or((waiting, None), |(id, at)| (id, Some(at)));
    let host = std::net::SocketAddr::new(call.link.host, 0);
    let mut fields = Fields::default()
        .with("bornHost", call.link.peer)
        .with("storeHost", host)
        .with("storeTimestamp", unix_ms(SystemTime::now()))
        .with("properties", names::replaced(header.properties(), names::REPLY_TO, id));
    for (short, long) in FIELDS {
        if let Some(value) = call.header.fields.get(header.name(short, long)) {
            fields = fields.with(long, value);
        }
    }
    let gone = || {
        let text = format!(
            "the client {id} does not wait for this reply: its request has timed out, or it is not connected"
        );
        Refusal::new(answer::SYSTEM_ERROR, text)
    };
    if let Some(address) = address {
        let add = |message: Message, (name, value): (&str, &str)| message.property(name, value);
        let message = fields.iter().fold(Message::new(header.topic()?, call.body.clone()), add);
        match send_reply(&call.agent().client, address, message).await {
            Err(error) if error.kind() == ErrorKind::NotFound => return Err(gone()),
            sent => sent?,
        }
    } else {
        // The request came through a gateway of 0.2.0.
        let link = call.rocketmq.clients.link(id, None).ok_or_else(gone)?;
        link.notify(PUSH_REPLY_MESSAGE, fields, &call.body);
    }
    let sent = Fields::default().with("msgId", "0".repeat(32));
    Ok(sent.with("queueId", 0).with("queueOffset", 0).into())
}
