//! The fast path: the task of a connection turns plain sends into records, hands them to the producer,
//! and writes their responses. It caches neither routes nor rights.
//!
//! Invariants:
//! - the fast path rejects nothing: a send that is unusual or invalid, or would have to wait, is
//!   left to the general path (`send.rs`) before the producer sees it;
//! - a send that the producer has accepted is never offered again;
//! - both paths store the same records, and give the same responses.

use super::send::{self, SendHeader, TRANSACTION_MASK};
use super::{RemotingError, named_broker};
use crate::RocketMqGateway;
use crate::codec::batch::{BatchEntry, next_entry};
use crate::codec::compressed::COMPRESSED;
use crate::codec::frame::{self, HeaderEncoding, RawFrame, RemotingFrame};
use crate::codec::plain_send::{self, FastPathSendRequest, PropertyList};
use crate::codec::properties::{self as names, PropertyRole};
use crate::codec::stored::{offset_message_ids, put_offset_message_id};
use crate::codec::{commit_log_offset, json, signature};
use crate::ports::BrokerPort;
use crate::remoting::connection::{InFlightGuard, RemotingConnection};
use crate::remoting::send_order::{PerQueueSendOrder, key_of};
use bytes::Bytes;
use futures_util::FutureExt as _;
use ringmq::gateway::{BuiltRecords, COMPRESSED_BYTES_MIN, ID_PROPERTY, needs_id_property};
use ringmq::{Delivery, Flush, MessageId, SendReceipt, SendStatus};
use ringmq_gateway_base::users::UserClient;
use ringmq_schema::build::{MessageSpec, RecordBuilder};
use ringmq_schema::produce;
use smallvec::SmallVec;
use std::cell::RefCell;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::task::Context;
use std::{iter, mem};
use tokio::sync::{Semaphore, SemaphorePermit};

/// An idle connection keeps memory for this many pending sends.
const IDLE_PENDING_CAPACITY: usize = 64;

thread_local! {
    /// Per thread rather than per connection, because most connections are idle.
    static SCRATCH: RefCell<(RecordBuilder, Vec<u8>)> = RefCell::default();
}

/// The sends of one connection that have taken the fast path.
pub(in crate::remoting) struct FastSends<'a> {
    rocketmq: &'a Arc<RocketMqGateway>,
    link: &'a Arc<RemotingConnection>,
    /// The connection's `request_bytes_max`.
    budget: &'a Semaphore,
    pending: Vec<PendingFastSend<'a>>,
    /// The clients whose producers have got records or results since the last flush.
    to_flush: Vec<Arc<UserClient>>,
    /// Complete response frames, for the connection's writer.
    pub(in crate::remoting) responses: Vec<u8>,
}

struct PendingFastSend<'a> {
    delivery: Delivery,
    user_client: Arc<UserClient>,
    response: FastSendResponseContext,
    _in_flight: InFlightGuard,
    _permit: SemaphorePermit<'a>,
}

/// What a response needs of its request.
#[derive(Default)]
struct FastSendResponseContext {
    encoding: HeaderEncoding,
    opaque: i32,
    /// The message's `UNIQ_KEY`, or empty for a batch. Those of the Java client have up to 56
    /// digits.
    unique_key: SmallVec<u8, 64>,
    /// The byte offset of each further record from the start of the first.
    record_starts: Vec<u32>,
}

impl<'a> FastSends<'a> {
    pub(in crate::remoting) fn new(
        rocketmq: &'a Arc<RocketMqGateway>,
        link: &'a Arc<RemotingConnection>,
        budget: &'a Semaphore,
    ) -> FastSends<'a> {
        let (pending, to_flush, responses) = Default::default();
        FastSends { rocketmq, link, budget, pending, to_flush, responses }
    }

    /// Hands a request to the producer if it is a usual send of the Java client. `None`: nothing has
    /// happened.
    pub(in crate::remoting) fn try_unparsed(
        &mut self,
        frame: &RawFrame<'_>,
        order: &PerQueueSendOrder,
        context: &mut Context<'_>,
    ) -> Option<()> {
        // A signature covers all fields, so verifying it needs the parsed header.
        if self.rocketmq.config.access {
            return None;
        }
        self.try_send(plain_send::scan(frame).as_ref()?, None, order, context)
    }

    /// Hands a parsed send of any client to the producer. `None`: it needs the general path.
    pub(in crate::remoting) fn try_parsed(
        &mut self,
        frame: &RemotingFrame,
        order: &PerQueueSendOrder,
        context: &mut Context<'_>,
    ) -> Option<()> {
        self.try_send(&as_fast_path_send(frame)?, Some(frame), order, context)
    }

    fn try_send(
        &mut self,
        send: &FastPathSendRequest<'_>,
        parsed: Option<&RemotingFrame>,
        order: &PerQueueSendOrder,
        context: &mut Context<'_>,
    ) -> Option<()> {
        let topic = send.topic;
        // The topics for retries and dead letters begin with a percent sign.
        if topic.starts_with('%')
            || !has_short_bodies(send.body, send.is_batch)
            || !order.has_no_earlier_sends(|| key_of(topic, send.queue_id))
        {
            return None;
        }
        let queue = u32::try_from(send.queue_id).ok()?;
        let broker = send.broker.or(self.link.port_broker.as_deref())?;
        self.rocketmq.cached_broker_port(broker)?;
        let _in_flight = self.link.admit_request(self.rocketmq.config.requests_max).ok()?;
        let _permit = self.budget.try_acquire_many(send.body.len() as u32).ok()?;
        let user_client = match self.rocketmq.config.access {
            true => self.authenticate(parsed?, send)?,
            false => Arc::clone(&self.rocketmq.own_client),
        };
        let FastPathSendRequest { encoding, opaque, .. } = *send;
        let mut response =
            FastSendResponseContext { encoding, opaque, ..FastSendResponseContext::default() };
        let delivery = SCRATCH.with_borrow_mut(|(builder, run)| {
            run.clear();
            let mut writer = SendRecordWriter {
                builder,
                encoded_records: run,
                born_host: &self.link.born_host,
                born_ms: send.born_ms,
                flush: None,
            };
            writer.append_request(send, &mut response)?;
            let flush = writer.flush?;
            let count = response.record_starts.len() as u32 + 1;
            let records =
                BuiltRecords { run: writer.encoded_records, count, flush, topic, broker, queue };
            ringmq::gateway::forward(&user_client.any_type_producer, records, context)
        })?;
        add_once(&mut self.to_flush, &user_client);
        self.pending.push(PendingFastSend { delivery, user_client, response, _in_flight, _permit });
        Some(())
    }

    /// Verifies the signature, and returns the user's client. Brokers check the user's permissions
    /// and quotas.
    fn authenticate(
        &self,
        frame: &RemotingFrame,
        send: &FastPathSendRequest<'_>,
    ) -> Option<Arc<UserClient>> {
        // The signature costs more than all the rest, and the general path would verify it again.
        if send.properties.iter().any(|(key, _)| names::role(key) == PropertyRole::SendDirective) {
            return None;
        }
        let signed = signature::extract(&frame.header, &frame.body);
        let sender = pin!(self.link.authenticator.authenticate(self.rocketmq, signed))
            .now_or_never()?
            .ok()?;
        // Only the general path conceals whether a topic exists.
        sender.may_see(send.topic).then_some(sender.user_client)
    }

    /// Writes the responses that are due, and sends the accumulated records. The connection's task
    /// calls it whenever it is about to wait, so the sends of one read share their writes to the
    /// brokers.
    pub(in crate::remoting) fn flush(&mut self) {
        let FastSends { rocketmq, link, pending, to_flush, responses, .. } = self;
        pending.retain_mut(|send| {
            let Some(result) = ringmq::gateway::try_result(&send.delivery) else { return true };
            add_once(to_flush, &send.user_client);
            match result {
                Ok(receipt) => match rocketmq.cached_broker_port(receipt.broker()) {
                    Some(broker) => send.response.write(responses, link, &receipt, &broker),
                    None => mem::take(&mut send.response)
                        .respond_after_port_lookup(rocketmq, link, receipt),
                },
                Err(error) => send.response.write_error(responses, link, error.into()),
            }
            false
        });
        if pending.is_empty() {
            pending.shrink_to(IDLE_PENDING_CAPACITY);
        }
        while let Some(user_client) = to_flush.pop() {
            ringmq::gateway::flush_forwarded(&user_client.any_type_producer);
        }
    }
}

fn as_fast_path_send(frame: &RemotingFrame) -> Option<FastPathSendRequest<'_>> {
    let header = SendHeader::from_frame(&frame.header);
    if frame.header.is_one_way() || header.sys_flags().ok()? & (COMPRESSED | TRANSACTION_MASK) != 0
    {
        return None;
    }
    Some(FastPathSendRequest {
        encoding: frame.header.encoding,
        opaque: frame.header.opaque,
        topic: header.topic().ok()?,
        broker: named_broker(&frame.header),
        queue_id: header.queue_id().ok()?,
        born_ms: header.born_ms().ok()?,
        user_flag: header.user_flag().ok()?,
        properties: names::parse(header.properties()).collect(),
        is_batch: header.is_batch(),
        body: &frame.body,
    })
}

fn add_once(clients: &mut Vec<Arc<UserClient>>, user_client: &Arc<UserClient>) {
    if !clients.iter().any(|known| Arc::ptr_eq(known, user_client)) {
        clients.push(Arc::clone(user_client));
    }
}

/// Whether the producer would compress no body, and the request is worth no thread of its own.
fn has_short_bodies(body: &[u8], is_batch: bool) -> bool {
    if !is_batch {
        return body.len() < COMPRESSED_BYTES_MIN;
    }
    let mut rest = body;
    let mut entries = iter::from_fn(|| next_entry(&mut rest));
    send::is_batch_cheap_to_parse(body)
        && entries.all(|entry| entry.body.len() < COMPRESSED_BYTES_MIN)
}

/// Builds the records of one request from slices of its frame.
struct SendRecordWriter<'a> {
    builder: &'a mut RecordBuilder,
    encoded_records: &'a mut Vec<u8>,
    born_host: &'a str,
    born_ms: i64,
    /// The flush mode, which all messages of the request must share.
    flush: Option<Flush>,
}

impl SendRecordWriter<'_> {
    fn append_request(
        &mut self,
        send: &FastPathSendRequest<'_>,
        response: &mut FastSendResponseContext,
    ) -> Option<()> {
        if !send.is_batch {
            let key =
                self.append_message(send.body, send.user_flag, send.properties.iter().copied())?;
            response.unique_key = SmallVec::from(key.as_bytes());
            return Some(());
        }
        let mut rest = send.body;
        // Growing would copy the records.
        self.encoded_records.reserve(rest.len() + rest.len() / 4);
        loop {
            let BatchEntry { body, flag, properties } = next_entry(&mut rest)?;
            self.append_message(body, flag, names::parse(std::str::from_utf8(properties).ok()?))?;
            if rest.is_empty() {
                return Some(());
            }
            response.record_starts.push(self.encoded_records.len() as u32);
        }
    }

    /// Appends a record, and returns its unique key. Only the producer can make an id without one.
    fn append_message<'a>(
        &mut self,
        body: &[u8],
        flag: i32,
        sent: impl Iterator<Item = (&'a str, &'a str)>,
    ) -> Option<&'a str> {
        let mut keys = SmallVec::<&str, 4>::new();
        let mut properties = PropertyList::new();
        let mut spec = MessageSpec {
            body,
            flag,
            born_host: Some(self.born_host),
            born_ms: self.born_ms,
            has_lenient_limits: true,
            ..MessageSpec::default()
        };
        let mut unique_key = None;
        let mut flush = Flush::Default;
        for (key, value) in sent {
            match names::role(key) {
                PropertyRole::Tag => spec.tag = Some(value),
                PropertyRole::Keys => keys.extend(names::keys(value)),
                PropertyRole::MessageId if unique_key.is_none() => {
                    unique_key = Some(value);
                    let id = MessageId::of(value);
                    spec.message_id = id.0;
                    if needs_id_property(id, value) {
                        properties.push((ID_PROPERTY, value));
                    }
                }
                PropertyRole::MessageGroup => spec.message_group = Some(value),
                PropertyRole::WaitForFlush if value == "false" => {
                    flush = Flush::Async;
                    spec.flush = produce::Flush::Async.0;
                }
                PropertyRole::WaitForFlush | PropertyRole::PopReceipt => {}
                // The unique key replaces this property.
                PropertyRole::Plain if key == ID_PROPERTY && unique_key.is_none() => {}
                PropertyRole::Plain => properties.push((key, value)),
                PropertyRole::MessageId | PropertyRole::SendDirective => return None,
            }
        }
        if unique_key.is_none() || *self.flush.get_or_insert(flush) != flush {
            return None;
        }
        spec.keys = &keys;
        spec.properties = &properties;
        self.builder.append(self.encoded_records, 0, 0, &spec).ok()?;
        unique_key
    }
}

impl FastSendResponseContext {
    fn write(
        &self,
        out: &mut Vec<u8>,
        link: &RemotingConnection,
        first: &SendReceipt,
        broker: &BrokerPort,
    ) {
        let number = |start: &u32| {
            first.stored_id().map_or(0, |mut id| {
                id.position += u64::from(*start);
                commit_log_offset::encode(&id, &first.queue, broker.shard_count)
            })
        };
        let host = SocketAddr::new(link.gateway_ip, broker.port);
        let key = Some(&*self.unique_key).filter(|key| !key.is_empty());
        if let Some(key) = key
            && self.encoding == HeaderEncoding::Json
            && first.status == SendStatus::SendOk
            && !json::needs_escapes(key)
        {
            let queue_id = first.queue.id;
            let queue_offset = first.offset().unwrap_or(0);
            let put_id = |out: &mut Vec<u8>| put_offset_message_id(out, host, number(&0));
            return frame::append_head_with(out, HeaderEncoding::Json, 0, |out| {
                plain_send::write_response(out, self.opaque, queue_id, queue_offset, key, put_id);
            });
        }
        let key = key.and_then(|key| std::str::from_utf8(key).ok());
        let starts = iter::once(&0).chain(&self.record_starts);
        let ids = offset_message_ids(host, starts.map(number));
        let header = frame::RemotingHeader::response(
            self.encoding,
            self.opaque,
            send::response_code(first.status),
        );
        send::with_response_fields(first, &ids, key, |fields| {
            frame::append_head(out, &header, fields.iter().copied(), 0);
        });
    }

    #[cold]
    fn write_error(
        &self,
        out: &mut Vec<u8>,
        link: &RemotingConnection,
        RemotingError { code, remark }: RemotingError,
    ) {
        tracing::debug!(code, remark, peer = %link.peer, "a send is refused");
        let mut header = frame::RemotingHeader::response(self.encoding, self.opaque, code);
        header.remark = Some(remark);
        frame::append_head(out, &header, iter::empty(), 0);
    }

    /// Responds from a task, because the queue has moved to a broker that has no port yet.
    #[cold]
    fn respond_after_port_lookup(
        self,
        rocketmq: &Arc<RocketMqGateway>,
        link: &Arc<RemotingConnection>,
        first: SendReceipt,
    ) {
        let rocketmq = Arc::clone(rocketmq);
        let link = Arc::clone(link);
        tokio::spawn(async move {
            let mut out = Vec::new();
            match rocketmq.find_broker_port(first.broker()).await {
                Ok(Some(broker)) => self.write(&mut out, &link, &first, &broker),
                Ok(None) => {
                    self.write_error(&mut out, &link, RemotingError::offline(first.broker()))
                }
                Err(error) => self.write_error(&mut out, &link, error.into()),
            }
            link.send_encoded(out.into(), Bytes::new());
        });
    }
}
