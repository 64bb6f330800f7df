//! The fast path: the task of a connection turns plain sends into records, hands them to the producer,
//! and writes their responses. It caches neither routes nor rights.
//!
//! Invariants:
//! - it refuses nothing: a send that is unusual or invalid, or would have to wait, is left to the general
//!   path (`send.rs`) before the producer sees it;
//! - a send that the producer has accepted is never offered again;
//! - both paths store the same records, and give the same responses.

use super::send::{self, Header, TRANSACTION};
use super::{Refusal, named_broker};
use crate::RocketMq;
use crate::codec::batch::{BatchEntry, next_entry};
use crate::codec::compressed::COMPRESSED;
use crate::codec::frame::{self, Encoding, Frame, RawFrame};
use crate::codec::plain_send::{self, PlainSend, Properties};
use crate::codec::properties::{self as names, Role};
use crate::codec::stored::{offset_ids, put_offset_id};
use crate::codec::{json, numbers, signature};
use crate::ports::Reached;
use crate::remoting::connection::{Link, Running};
use crate::remoting::send_order::{SendOrder, key_of};
use bytes::Bytes;
use futures_util::FutureExt as _;
use ringmq::gateway::{BuiltRecords, COMPRESSED_BYTES_MIN, ID_PROPERTY, needs_id_property};
use ringmq::{Delivery, Flush, MessageId, SendReceipt, SendStatus};
use ringmq_gateway_base::users::Agent;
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
const PENDING_KEPT: usize = 64;

thread_local! {
    /// Not for each connection: most of them are idle.
    static SCRATCH: RefCell<(RecordBuilder, Vec<u8>)> = RefCell::default();
}

/// The sends of one connection that have taken the fast path.
pub(in crate::remoting) struct FastSends<'a> {
    rocketmq: &'a Arc<RocketMq>,
    link: &'a Arc<Link>,
    /// The connection's `request_bytes_max`.
    space: &'a Semaphore,
    pending: Vec<PendingSend<'a>>,
    /// Those whose producers have got records or results in this turn.
    to_flush: Vec<Arc<Agent>>,
    /// Whole frames, for the connection's writer.
    pub(in crate::remoting) responses: Vec<u8>,
}

struct PendingSend<'a> {
    delivery: Delivery,
    agent: Arc<Agent>,
    response: PendingResponse,
    _running: Running,
    _space: SemaphorePermit<'a>,
}

/// What a response needs of its request.
#[derive(Default)]
struct PendingResponse {
    encoding: Encoding,
    opaque: i32,
    /// Empty for a batch. Those of the Java client have up to 56 digits.
    unique_key: SmallVec<[u8; 64]>,
    /// How far behind the first record each further one begins.
    record_starts: Vec<u32>,
}

impl<'a> FastSends<'a> {
    pub(in crate::remoting) fn new(
        rocketmq: &'a Arc<RocketMq>,
        link: &'a Arc<Link>,
        space: &'a Semaphore,
    ) -> FastSends<'a> {
        let (pending, to_flush, responses) = Default::default();
        FastSends { rocketmq, link, space, pending, to_flush, responses }
    }

    /// Hands a request to the producer if it is a usual send of the Java client. `None`: nothing has
    /// happened.
    pub(in crate::remoting) fn try_unparsed(
        &mut self,
        frame: &RawFrame<'_>,
        order: &SendOrder,
        context: &mut Context<'_>,
    ) -> Option<()> {
        // A signature covers all fields.
        if self.rocketmq.config.access {
            return None;
        }
        self.try_send(plain_send::scan(frame).as_ref()?, None, order, context)
    }

    /// The same for any send. `None`: it needs the general path.
    pub(in crate::remoting) fn try_parsed(
        &mut self,
        frame: &Frame,
        order: &SendOrder,
        context: &mut Context<'_>,
    ) -> Option<()> {
        self.try_send(&as_plain(frame)?, Some(frame), order, context)
    }

    fn try_send(
        &mut self,
        send: &PlainSend<'_>,
        parsed: Option<&Frame>,
        order: &SendOrder,
        context: &mut Context<'_>,
    ) -> Option<()> {
        let topic = send.topic;
        // The topics for retries and dead letters begin with a percent sign.
        if topic.starts_with('%')
            || !has_short_bodies(send.body, send.is_batch)
            || !order.is_clear(|| key_of(topic, send.queue))
        {
            return None;
        }
        let queue = u32::try_from(send.queue).ok()?;
        let broker = send.broker.or(self.link.broker.as_deref())?;
        self.rocketmq.known_broker(broker)?;
        let _running = self.link.admit(self.rocketmq.config.requests_max).ok()?;
        let _space = self.space.try_acquire_many(send.body.len() as u32).ok()?;
        let agent = match self.rocketmq.config.access {
            true => self.signer(parsed?, send)?,
            false => Arc::clone(&self.rocketmq.own),
        };
        let PlainSend { encoding, opaque, .. } = *send;
        let mut response = PendingResponse { encoding, opaque, ..PendingResponse::default() };
        let delivery = SCRATCH.with_borrow_mut(|(builder, run)| {
            run.clear();
            let mut writer = RecordWriter {
                builder,
                run,
                born_host: &self.link.born_host,
                born_ms: send.born_ms,
                flush: None,
            };
            writer.request(send, &mut response)?;
            let flush = writer.flush?;
            let count = response.record_starts.len() as u32 + 1;
            let records = BuiltRecords { run: writer.run, count, flush, topic, broker, queue };
            ringmq::gateway::forward(&agent.untyped, records, context)
        })?;
        add_once(&mut self.to_flush, &agent);
        self.pending.push(PendingSend { delivery, agent, response, _running, _space });
        Some(())
    }

    /// Verifies the signature. Brokers check the rights and quotas of the agent's user.
    fn signer(&self, frame: &Frame, send: &PlainSend<'_>) -> Option<Arc<Agent>> {
        // The signature costs more than all the rest, and the general path would verify it again.
        if send.properties.iter().any(|(key, _)| names::role(key) == Role::Directive) {
            return None;
        }
        let signed = signature::of(&frame.header, &frame.body);
        let sender = pin!(self.link.senders.find(self.rocketmq, signed)).now_or_never()?.ok()?;
        // Only the general path conceals whether a topic exists.
        sender.may_see(send.topic).then_some(sender.agent)
    }

    /// Writes the responses that are due, and sends what has gathered. The connection's task calls it
    /// whenever it is about to wait, so the sends of one read share their writes to the brokers.
    pub(in crate::remoting) fn end_turn(&mut self) {
        let FastSends { rocketmq, link, pending, to_flush, responses, .. } = self;
        pending.retain_mut(|send| {
            let Some(result) = ringmq::gateway::try_result(&send.delivery) else { return true };
            add_once(to_flush, &send.agent);
            match result {
                Ok(receipt) => match rocketmq.known_broker(receipt.broker()) {
                    Some(broker) => send.response.write(responses, link, &receipt, &broker),
                    None => mem::take(&mut send.response).write_later(rocketmq, link, receipt),
                },
                Err(error) => send.response.write_refusal(responses, link, error.into()),
            }
            false
        });
        if pending.is_empty() {
            pending.shrink_to(PENDING_KEPT);
        }
        while let Some(agent) = to_flush.pop() {
            ringmq::gateway::flush_forwarded(&agent.untyped);
        }
    }
}

fn as_plain(frame: &Frame) -> Option<PlainSend<'_>> {
    let header = Header::from_frame(&frame.header);
    if frame.header.is_one_way() || header.flags().ok()? & (COMPRESSED | TRANSACTION) != 0 {
        return None;
    }
    Some(PlainSend {
        encoding: frame.header.encoding,
        opaque: frame.header.opaque,
        topic: header.topic().ok()?,
        broker: named_broker(&frame.header),
        queue: header.queue_id().ok()?,
        born_ms: header.born_ms().ok()?,
        user_flag: header.user_flag().ok()?,
        properties: names::read(header.properties()).collect(),
        is_batch: header.is_batch(),
        body: &frame.body,
    })
}

fn add_once(agents: &mut Vec<Arc<Agent>>, agent: &Arc<Agent>) {
    if !agents.iter().any(|known| Arc::ptr_eq(known, agent)) {
        agents.push(Arc::clone(agent));
    }
}

/// Whether the producer would compress no body, and the request is worth no thread of its own.
fn has_short_bodies(body: &[u8], is_batch: bool) -> bool {
    if !is_batch {
        return body.len() < COMPRESSED_BYTES_MIN;
    }
    let mut rest = body;
    let mut entries = iter::from_fn(|| next_entry(&mut rest));
    send::is_light(body) && entries.all(|entry| entry.body.len() < COMPRESSED_BYTES_MIN)
}

/// Builds the records of one request from slices of its frame.
struct RecordWriter<'a> {
    builder: &'a mut RecordBuilder,
    run: &'a mut Vec<u8>,
    born_host: &'a str,
    born_ms: i64,
    /// Of all messages so far.
    flush: Option<Flush>,
}

impl RecordWriter<'_> {
    fn request(&mut self, send: &PlainSend<'_>, response: &mut PendingResponse) -> Option<()> {
        if !send.is_batch {
            let key = self.message(send.body, send.user_flag, send.properties.iter().copied())?;
            response.unique_key = SmallVec::from_slice(key.as_bytes());
            return Some(());
        }
        let mut rest = send.body;
        // Growing would copy the records.
        self.run.reserve(rest.len() + rest.len() / 4);
        loop {
            let BatchEntry { body, flag, properties } = next_entry(&mut rest)?;
            self.message(body, flag, names::read(std::str::from_utf8(properties).ok()?))?;
            if rest.is_empty() {
                return Some(());
            }
            response.record_starts.push(self.run.len() as u32);
        }
    }

    /// Appends a record, and returns its unique key. Only the producer can make an id without one.
    fn message<'a>(
        &mut self,
        body: &[u8],
        flag: i32,
        sent: impl Iterator<Item = (&'a str, &'a str)>,
    ) -> Option<&'a str> {
        let mut keys = SmallVec::<[&str; 4]>::new();
        let mut properties = Properties::new();
        let mut spec = MessageSpec {
            body,
            flag,
            born_host: Some(self.born_host),
            born_ms: self.born_ms,
            lenient: true,
            ..MessageSpec::default()
        };
        let mut unique_key = None;
        let mut flush = Flush::Default;
        for (key, value) in sent {
            match names::role(key) {
                Role::Tag => spec.tag = Some(value),
                Role::Keys => keys.extend(names::keys(value)),
                Role::Id if unique_key.is_none() => {
                    unique_key = Some(value);
                    let id = MessageId::of(value);
                    spec.message_id = id.0;
                    if needs_id_property(id, value) {
                        properties.push((ID_PROPERTY, value));
                    }
                }
                Role::Group => spec.group = Some(value),
                Role::Wait if value == "false" => {
                    flush = Flush::Async;
                    spec.flush = produce::Flush::Async.0;
                }
                Role::Wait | Role::Receipt => {}
                // The unique key replaces it.
                Role::Plain if key == ID_PROPERTY && unique_key.is_none() => {}
                Role::Plain => properties.push((key, value)),
                Role::Id | Role::Directive => return None,
            }
        }
        if unique_key.is_none() || *self.flush.get_or_insert(flush) != flush {
            return None;
        }
        spec.keys = &keys;
        spec.properties = &properties;
        self.builder.append(self.run, 0, 0, &spec).ok()?;
        unique_key
    }
}

impl PendingResponse {
    fn write(&self, out: &mut Vec<u8>, link: &Link, first: &SendReceipt, broker: &Reached) {
        let number = |start: &u32| {
            first.stored_id().map_or(0, |mut id| {
                id.position += u64::from(*start);
                numbers::number(&id, &first.queue, broker.shards)
            })
        };
        let host = SocketAddr::new(link.host, broker.port);
        let key = Some(&*self.unique_key).filter(|key| !key.is_empty());
        if let Some(key) = key
            && self.encoding == Encoding::Json
            && first.status == SendStatus::SendOk
            && !json::needs_escapes(key)
        {
            let position = (first.queue.id, first.offset().unwrap_or(0));
            let put_id = |out: &mut Vec<u8>| put_offset_id(out, host, number(&0));
            return frame::append_head_with(out, Encoding::Json, 0, |out| {
                plain_send::write_response(out, self.opaque, position, key, put_id);
            });
        }
        let key = key.and_then(|key| std::str::from_utf8(key).ok());
        let starts = iter::once(&0).chain(&self.record_starts);
        let ids = offset_ids(host, starts.map(number));
        let header = frame::Header::response(self.encoding, self.opaque, send::code(first.status));
        send::with_response_fields(first, &ids, key, |fields| {
            frame::append_head(out, &header, fields.iter().copied(), 0);
        });
    }

    #[cold]
    fn write_refusal(&self, out: &mut Vec<u8>, link: &Link, Refusal { code, remark }: Refusal) {
        tracing::debug!(code, remark, peer = %link.peer, "a send is refused");
        let mut header = frame::Header::response(self.encoding, self.opaque, code);
        header.remark = Some(remark);
        frame::append_head(out, &header, iter::empty(), 0);
    }

    /// The queue has moved to a broker that has no port yet.
    #[cold]
    fn write_later(self, rocketmq: &Arc<RocketMq>, link: &Arc<Link>, first: SendReceipt) {
        let rocketmq = Arc::clone(rocketmq);
        let link = Arc::clone(link);
        tokio::spawn(async move {
            let mut out = Vec::new();
            match rocketmq.broker(first.broker()).await {
                Ok(Some(broker)) => self.write(&mut out, &link, &first, &broker),
                Ok(None) => self.write_refusal(&mut out, &link, Refusal::offline(first.broker())),
                Err(error) => self.write_refusal(&mut out, &link, error.into()),
            }
            link.send_encoded(out.into(), Bytes::new());
        });
    }
}
