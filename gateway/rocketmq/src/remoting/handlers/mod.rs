//! What clients ask, one module for each subject.
//!
//! Remoting clients assign queues among themselves, so the gateway is no member of their groups:
//! `ringmq::GroupAccess` reads and commits for them. It tells brokers who they are (`sharing.rs`),
//! and brokers leave them their share if the group also has members (`groups/sharing.rs` in the
//! core). These clients may connect to a name server, which passes connections whose first byte is
//! 0 on to a gateway.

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

use crate::RocketMq;
use crate::codec::codes::{answer, request as code};
use crate::codec::fields::Fields;
use crate::codec::frame::Header;
use crate::codec::numbers;
use crate::codec::refusal::Refusal;
use crate::codec::stored::{self, Place};
use crate::commits::Consumer;
use crate::remoting::connection::Link;
use crate::remoting::send_order::SendTurn;
use crate::signatures::Sender;
use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use ringmq::gateway::Foreign;
use ringmq::{GroupAccess, Record, StoredMessageId};
use ringmq_access::Action;
use ringmq_gateway_base::receivers::NoReceiver;
use ringmq_gateway_base::stalls::LARGE_BYTES;
use ringmq_gateway_base::users::Agent;
use serde::de::DeserializeOwned;
use std::future::ready;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Instant;

/// A request, and where it came from.
pub(crate) struct Call {
    pub(crate) rocketmq: Arc<RocketMq>,
    pub(crate) sender: Sender,
    pub(crate) link: Arc<Link>,
    pub(crate) header: Header,
    pub(crate) body: Bytes,
    pub(crate) arrived: Instant,
    /// Only sends have one.
    pub(crate) send_turn: Option<SendTurn>,
}

/// What a client gets.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Answer {
    pub(crate) code: i32,
    pub(crate) remark: Option<String>,
    pub(crate) fields: Fields,
    pub(crate) body: Bytes,
}

type Answered = Result<Answer, Refusal>;

impl From<NoReceiver> for Refusal {
    fn from(error: NoReceiver) -> Refusal {
        match error {
            NoReceiver::Full(_) => Refusal::new(answer::SYSTEM_BUSY, error.to_string()),
            NoReceiver::Cluster(error) => error.into(),
        }
    }
}

impl From<Refusal> for Answer {
    fn from(refusal: Refusal) -> Answer {
        let Refusal { code, remark } = refusal;
        Answer { code, remark: Some(remark), ..Answer::default() }
    }
}

impl From<Fields> for Answer {
    fn from(fields: Fields) -> Answer {
        Answer { fields, ..Answer::default() }
    }
}

impl From<String> for Answer {
    fn from(body: String) -> Answer {
        Answer { body: body.into(), ..Answer::default() }
    }
}

impl From<serde_json::Value> for Answer {
    fn from(body: serde_json::Value) -> Answer {
        Answer { body: body.to_string().into(), ..Answer::default() }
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
fn either<'a>(header: &'a Header, long: &str, short: &str) -> Option<&'a str> {
    let is_short = matches!(header.code, code::SEND_MESSAGE_V2 | code::SEND_BATCH_MESSAGE);
    header.fields.get(long).or_else(|| header.fields.get(short).filter(|_| is_short))
}

/// The broker that a request names.
fn named_broker(header: &Header) -> Option<&str> {
    either(header, "bname", "n").filter(|named| !named.is_empty())
}

impl Call {
    /// Through which requests go to brokers, with the rights of the sender.
    fn agent(&self) -> &Agent {
        &self.sender.agent
    }

    /// Reads and commits for a group, with the rights of the sender.
    fn group(&self, name: &str) -> GroupAccess {
        self.rocketmq.group(&self.sender.agent, name)
    }

    /// The client of this connection, as a consumer of a group.
    fn consumer(&self, group: &str) -> Consumer {
        let access = self.group(group);
        let foreign = Foreign::new(access.clone(), self.link.consuming().holder(group));
        Consumer { group: group.to_owned(), access, foreign }
    }

    /// Checks that the sender may consume for a group, before it is told what the gateway itself knows
    /// of the group.
    fn check_group(&self, group: &str) -> Result<(), Refusal> {
        if self.sender.may_consume(group) {
            return Ok(());
        }
        let text =
            format!("the user may not consume as group {group}: `ringmq acl create` allows it");
        Err(Refusal::new(answer::NO_PERMISSION, text))
    }

    /// Checks that the sender may do this with a topic.
    async fn check_topic(&self, action: Action, topic: &str) -> Result<(), Refusal> {
        Ok(self.sender.require(&self.rocketmq, action, topic).await?)
    }

    /// Replaces an error that would tell whether a topic exists which the sender may not see.
    async fn concealed(&self, refusal: Refusal) -> Refusal {
        let named = || self.header.fields.get("topic");
        let (action, topic) = match self.header.code {
            code if is_send(code) => (Action::Publish, send::Header::of(self).topic().ok()),
            code::CREATE_TOPIC | code::DELETE_TOPIC_IN_BROKER => return refusal,
            code if is_route(code) => return refusal,
            code if is_poll(code) => (Action::Subscribe, named()),
            _ => (Action::Get, named()),
        };
        let is_hidden = |topic: &&str| !topic.is_empty() && !self.sender.may_see(topic);
        let Some(topic) = topic.filter(is_hidden) else { return refusal };
        self.check_topic(action, topic).await.err().unwrap_or(refusal)
    }

    /// Does what the client asks.
    pub(crate) async fn answer(&self) -> Answer {
        tracing::trace!(request = self.header.code, fields = ?self.header.fields, peer = %self.link.peer);
        let is_large = self.body.len() > LARGE_BYTES && !send::is_light_batch(self)
            || send::Header::of(self).may_expand(&self.body);
        // Some requests are answered by `begin` itself.
        let work = pin!(async { self.begin().await });
        let answered = self.rocketmq.figures.stalls.aside(is_large, work).await;
        let answered = match answered {
            Err(refusal) if self.rocketmq.config.access => {
                Err(Box::pin(self.concealed(refusal)).await)
            }
            answered => answered,
        };
        answered.unwrap_or_else(|refusal| {
            let (code, remark) = (refusal.code, &refusal.remark);
            tracing::debug!(request = self.header.code, code, remark, peer = %self.link.peer, "refused");
            refusal.into()
        })
    }

    /// Begins to do what the client asks. The work is kept apart, because otherwise each task had room for the
    /// largest of all, and that would be copied each time.
    fn begin(&self) -> BoxFuture<'_, Answered> {
        match self.header.code {
            code::GET_ROUTEINFO_BY_TOPIC => routes::of_topic(self).boxed(),
            code::GET_BROKER_CLUSTER_INFO => routes::of_cluster(self).boxed(),
            code::SEND_MESSAGE | code::SEND_MESSAGE_V2 if send::Header::of(self).is_batch() => {
                send::batch(self).boxed()
            }
            code::SEND_MESSAGE | code::SEND_MESSAGE_V2 => send::message(self).boxed(),
            code::SEND_BATCH_MESSAGE => send::batch(self).boxed(),
            code::SEND_REPLY_MESSAGE | code::SEND_REPLY_MESSAGE_V2 => reply::pass_on(self).boxed(),
            code::RECALL_MESSAGE => send::take_back(self).boxed(),
            code::END_TRANSACTION => send::end_transaction(self).boxed(),
            code::PULL_MESSAGE | code::LITE_PULL_MESSAGE => pull::messages(self).boxed(),
            code::QUERY_ASSIGNMENT => pop::assignment(self).boxed(),
            code::SET_MESSAGE_REQUEST_MODE => modes::set(self).boxed(),
            code::POP_MESSAGE => pop::messages(self).boxed(),
            code::ACK_MESSAGE => pop::acknowledge(self).boxed(),
            code::CHANGE_MESSAGE_INVISIBLETIME => pop::hide(self).boxed(),
            code::CONSUMER_SEND_MSG_BACK => retry::later(self).boxed(),
            code::HEART_BEAT => ready(consumers::heartbeat(self)).boxed(),
            code::UNREGISTER_CLIENT => ready(consumers::leave(self)).boxed(),
            code::CHECK_CLIENT_CONFIG => consumers::check_filter(self).boxed(),
            code::GET_CONSUMER_LIST_BY_GROUP => consumers::list(self).boxed(),
            code::LOCK_BATCH_MQ => locks::lock(self).boxed(),
            code::UNLOCK_BATCH_MQ => locks::unlock(self).boxed(),
            code::QUERY_CONSUMER_OFFSET => offsets::committed(self).boxed(),
            code::UPDATE_CONSUMER_OFFSET => offsets::commit(self).boxed(),
            code::GET_MAX_OFFSET => offsets::last(self).boxed(),
            code::GET_MIN_OFFSET => offsets::first(self).boxed(),
            code::SEARCH_OFFSET_BY_TIMESTAMP => offsets::at_time(self).boxed(),
            code::GET_EARLIEST_MSG_STORETIME => offsets::first_stored_at(self).boxed(),
            code::QUERY_MESSAGE => lookup::by_key(self).boxed(),
            code::VIEW_MESSAGE_BY_ID => lookup::by_number(self).boxed(),
            _ => admin::answer(self).boxed(),
        }
    }

    /// A route that is the same for any topic, whether it exists or not.
    pub(crate) async fn route_for_anybody(&self) -> Answer {
        routes::for_anybody(self).await.unwrap_or_else(Answer::from)
    }

    /// The broker that is asked: the one that the request names, or the one whose port this is.
    async fn broker(&self) -> Result<Arc<str>, Refusal> {
        if let Some(named) = named_broker(&self.header) {
            // No other broker stands in: it has other messages at the same offsets.
            if self.rocketmq.known_broker(named).is_none() {
                let topic = either(&self.header, "topic", "b");
                // The queues of a retired broker keep its name.
                let has_moved = match topic {
                    Some(topic) => {
                        ringmq::gateway::has_moves(&self.rocketmq.client, topic, named).await
                    }
                    None => false,
                };
                if !has_moved {
                    self.rocketmq.broker(named).await?.ok_or_else(|| Refusal::offline(named))?;
                }
            }
            return Ok(named.into());
        }
        if let Some(broker) = &self.link.broker {
            return Ok(Arc::clone(broker));
        }
        self.rocketmq.only_broker().ok_or_else(|| {
            Refusal::invalid("the request names no broker: send it to the address of the broker")
        })
    }

    /// Where clients reach a broker.
    async fn place(&self, broker: &str) -> Result<Place, Refusal> {
        let reached =
            self.rocketmq.broker(broker).await?.ok_or_else(|| Refusal::offline(broker))?;
        let host = SocketAddr::new(self.link.host, reached.port);
        Ok(Place { host, shards: reached.shards, cluster: reached.cluster })
    }

    /// The message that has this number on the broker that is asked.
    async fn stored_id(&self, number: u64) -> Result<StoredMessageId, Refusal> {
        if numbers::is_marked(number) {
            let text =
                || format!("the broker of the message at offset {number} is offline or retired");
            return self
                .rocketmq
                .marked(number)
                .await?
                .ok_or_else(|| Refusal::new(answer::SYSTEM_ERROR, text()));
        }
        let broker = self.broker().await?;
        Ok(StoredMessageId::from_number(&*broker, number, self.place(&broker).await?.shards))
    }

    /// The id that a field gives the message with this number. A broker that was restored or replaced gives
    /// numbers again. `None`: the client sends no id, or an offset id, which only repeats the number.
    fn message_id(&self, field: &str, number: u64) -> Option<ringmq::MessageId> {
        let id = self.header.fields.get(field).filter(|id| !id.is_empty())?;
        let is_offset_id = id.to_ascii_uppercase().ends_with(&format!("{number:016X}"));
        (!is_offset_id).then(|| ringmq::MessageId::of(id))
    }

    /// Appends records to a response until it is full. Returns how many it took: at least one.
    async fn append_records(
        &self,
        body: &mut Vec<u8>,
        records: &[(&Record, &str)],
    ) -> Result<usize, Refusal> {
        // Bodies are stored compressed, and clients drop a frame above 16 MiB. Their `maxMsgBytes` is
        // no such limit, and is so small that most of what was fetched would be fetched again.
        let most = self.rocketmq.config.response_bytes_max;
        let needed: usize = records.iter().map(|(record, _)| record.body().len() + 512).sum();
        body.reserve(needed.min(most));
        let mut known: Option<(&str, Place)> = None;
        for (taken, (record, receipt)) in records.iter().enumerate() {
            let place = match known.take() {
                Some((broker, place)) if broker == record.broker() => place,
                _ => self.place(record.broker()).await?,
            };
            let whole = body.len();
            let append = pin!(async { stored::append_popped(body, record, &place, receipt) });
            self.rocketmq.figures.stalls.aside(record.body().len() > LARGE_BYTES, append).await;
            if taken > 0 && body.len() > most {
                body.truncate(whole);
                return Ok(taken);
            }
            known = Some((record.broker(), place));
        }
        Ok(records.len())
    }

    /// Reads a body of JSON.
    fn json<T: DeserializeOwned>(&self) -> Result<T, Refusal> {
        let read = serde_json::from_slice(&self.body);
        read.map_err(|error| Refusal::invalid(format!("the body cannot be read: {error}")))
    }
}
