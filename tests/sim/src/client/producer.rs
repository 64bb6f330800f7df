//! Producers: batches of messages, several requests in flight on each connection.

use crate::client::{ClientContext, WorkloadPhase};
use crate::oracle::messages::SentMessage;
use crate::plan::{Scenario, SimulationPlan};
use crate::protocol::{MessageAttributes, ParsedResponse, QueueKey, RequestIntent};
use crate::random::SeededRng;
use ringmq_core::config::FlushMode;
use ringmq_schema::build::{MessageSpec, RecordBuilder};
use ringmq_schema::error::Status;
use ringmq_schema::record;

/// The tags in use. The empty string means no tag.
pub const TAGS: [&str; 4] = ["", "paid", "refunded", "open"];

/// Maximum delivery delay. It spans several broker restarts.
const DELAY_MS_MAX: u64 = 5_000;
/// Maximum delay of messages that stay pending until the end of a run.
const LONG_DELAY_MS_MAX: u64 = 600_000;
/// Backoff after a `DiskFull` error.
const DISK_FULL_BACKOFF_US: u64 = 500_000;
/// Rows in a page of delayed messages: bursts of this size end where a page does.
const TIMER_PAGE_ROWS: u32 = 255;

/// When a batch of messages is to be delivered.
#[derive(Debug, Clone, Copy)]
pub enum DeliveryTime {
    /// At once.
    Now,
    /// Each message after its own random delay of up to this many ms. About half of them are rounded
    /// up to a few delivery times.
    RandomDelayUpToMs(u64),
    /// All at this time, ms.
    AtWallMs(i64),
    /// When the transaction is committed. Holds the producer group for check-backs.
    OnCommitByProducerGroup(&'static str),
}

/// Delayed messages that are due in the same millisecond.
#[derive(Debug, Clone, Copy)]
struct TimerBurst {
    due_ms: i64,
    remaining: u32,
}

const DEFAULT_FLUSH: u8 = 0;
const SYNC: u8 = 1;
const ASYNC: u8 = 2;

/// A simulated producer of plain and delayed messages.
#[derive(Debug, Default)]
pub struct SimProducer {
    window: u32,
    max_batch: u64,
    max_body_bytes: u64,
    in_flight: u32,
    backoff_until_us: u64,
    burst: Option<TimerBurst>,
}

impl SimProducer {
    /// Creates a producer whose window, batch size and body size suit the scenario.
    pub fn new(plan: &SimulationPlan, random: &mut SeededRng) -> SimProducer {
        let (window, max_batch, max_body_bytes) = match plan.scenario {
            Scenario::MixedFaults => (
                random.between(1, 16) as u32,
                *random.pick(&[1, 4, 50]),
                *random.pick(&[64, 1024, 20 << 10]),
            ),
            Scenario::Backlog | Scenario::TimerBursts => (4, 85, 16),
            Scenario::IdlePeriods => (1, 4, 1024),
            Scenario::SmallDisk => (4, 10, *random.pick(&[1 << 10, 8 << 10])),
        };
        SimProducer { window, max_batch, max_body_bytes, ..SimProducer::default() }
    }

    /// Sends batches; occasionally disconnects or recalls a delayed message.
    pub fn wake(&mut self, context: &mut ClientContext<'_>) {
        let queues = context.queues();
        if context.phase != WorkloadPhase::Active
            || queues.is_empty()
            || context.now_us < self.backoff_until_us
        {
            return;
        }
        if context.plan.scenario != Scenario::MixedFaults {
            return self.fill_window(context, &queues);
        }
        if context.random.once_in(100) {
            let shard = context.random.below(u64::from(context.plan.shards)) as u16;
            context.close(shard);
            self.in_flight = 0;
        }
        if context.random.once_in(8) {
            recall_delayed_message(context);
        }
        for _ in 0..context.random.between(1, 3) {
            if self.in_flight < self.window {
                let queue = *context.random.pick(&queues);
                self.send_random_batch(context, queue);
            }
        }
    }

    /// Fills the send window with the scenario's kind of messages.
    fn fill_window(&mut self, context: &mut ClientContext<'_>, queues: &[QueueKey]) {
        while self.in_flight < self.window && !context.reached_send_limit() {
            let is_kept = |queue: &&QueueKey| !context.oracle.topics.may_expire(queue.0);
            let (kept, expiring): (Vec<&QueueKey>, Vec<&QueueKey>) =
                queues.iter().partition(is_kept);
            let mut queue = **context.random.pick(if kept.is_empty() { &expiring } else { &kept });
            let mut count = self.max_batch as u32;
            let mut due = DeliveryTime::Now;
            match context.plan.scenario {
                Scenario::TimerBursts => {
                    let wall_ms = context.wall_ms;
                    let burst = self.burst.get_or_insert_with(|| TimerBurst {
                        due_ms: wall_ms + context.random.between(100, 3_000) as i64,
                        remaining: context.random.between(1, 3) as u32 * TIMER_PAGE_ROWS,
                    });
                    count = count.min(burst.remaining);
                    burst.remaining -= count;
                    due = DeliveryTime::AtWallMs(burst.due_ms);
                    self.burst = self.burst.filter(|burst| burst.remaining > 0);
                }
                Scenario::SmallDisk => {
                    if expiring.is_empty() {
                        return;
                    }
                    let keeps = context.oracle.messages.non_expiring_count()
                        < context.plan.max_non_expiring_messages
                        && context.random.once_in(50);
                    if keeps {
                        count = 1;
                        let is_delayed = context.random.percent(30);
                        due = if is_delayed {
                            DeliveryTime::RandomDelayUpToMs(LONG_DELAY_MS_MAX)
                        } else {
                            DeliveryTime::Now
                        };
                        context.oracle.messages.increment_non_expiring_count();
                    } else {
                        queue = **context.random.pick(&expiring);
                        count = context.random.between(1, self.max_batch) as u32;
                    }
                }
                Scenario::IdlePeriods if context.random.once_in(5) => {
                    due = DeliveryTime::RandomDelayUpToMs(DELAY_MS_MAX)
                }
                Scenario::MixedFaults | Scenario::Backlog | Scenario::IdlePeriods => {}
            }
            self.send_batch(context, queue, count, false, DEFAULT_FLUSH, due);
        }
    }

    fn send_random_batch(&mut self, context: &mut ClientContext<'_>, queue: QueueKey) {
        let one_way = context.random.once_in(20);
        let request_flush = *context.random.pick(&[DEFAULT_FLUSH, DEFAULT_FLUSH, SYNC, ASYNC]);
        let request_flush = if context.plan.sends_only_async { ASYNC } else { request_flush };
        let count = context.random.between_skewed_low(1, self.max_batch) as u32;
        let is_delayed = context.random.once_in(5) && !context.oracle.topics.is_fifo(queue.0);
        let due = if is_delayed {
            DeliveryTime::RandomDelayUpToMs(DELAY_MS_MAX)
        } else {
            DeliveryTime::Now
        };
        let batches = if is_delayed { context.plan.backlog_factor } else { 1 };
        for _ in 0..batches {
            self.send_batch(context, queue, count, one_way, request_flush, due);
        }
    }

    fn send_batch(
        &mut self,
        context: &mut ClientContext<'_>,
        queue: QueueKey,
        count: u32,
        one_way: bool,
        request_flush: u8,
        due: DeliveryTime,
    ) {
        let is_long = context.plan.has_long_delays
            && !matches!(due, DeliveryTime::Now)
            && context.random.once_in(8);
        let due = if is_long { DeliveryTime::RandomDelayUpToMs(LONG_DELAY_MS_MAX) } else { due };
        let first = context.oracle.messages.count();
        let run = build_batch(context, queue, count, self.max_body_bytes, request_flush, due);
        let count = context.oracle.messages.count() - first;
        let intent = RequestIntent::Produce { queue, first, count };
        let shard = context.shard_of(queue);
        let request =
            context.requests.produce(shard, one_way, queue, count, request_flush, &run, intent);
        self.in_flight += u32::from(!one_way);
        context.send(request);
    }

    /// Frees a slot of the send window, and backs off if the disk is full.
    pub fn handle_response(&mut self, now_us: u64, response: &ParsedResponse) {
        self.in_flight = self.in_flight.saturating_sub(1);
        if matches!(response, ParsedResponse::Rejected { status: Status::DiskFull, .. }) {
            self.backoff_until_us = now_us + DISK_FULL_BACKOFF_US;
        }
    }

    /// Forgets the requests in flight.
    pub fn abandon_requests(&mut self) {
        self.in_flight = 0;
    }
}

/// Recalls a delayed message of any producer.
fn recall_delayed_message(context: &mut ClientContext<'_>) {
    let nth = match context.plan.sends_only_async {
        // The newest ones are only in the staging ring.
        true => u64::from(context.oracle.messages.count().saturating_sub(8)),
        false => context.random.below(1 << 20),
    };
    let Some(timer) = context.oracle.messages.find_recallable(nth) else { return };
    let request = context.requests.recall(&timer);
    context.send(request);
}

/// Builds at most `count` new messages of at most `max_body_bytes` each, and records them in the
/// journal. If `request_flush` is `DEFAULT_FLUSH`, each message may choose its own flush mode.
pub fn build_batch(
    context: &mut ClientContext<'_>,
    queue: QueueKey,
    count: u32,
    max_body_bytes: u64,
    request_flush: u8,
    due: DeliveryTime,
) -> Vec<u8> {
    let mut run = Vec::new();
    let mut records = RecordBuilder::new();
    let shard = context.shard_of(queue);
    let connection = context.connections.connect(context.client, shard);
    let limit = max_batch_bytes(context.plan);
    for _ in 0..count {
        let bytes = random_body(context.random, max_body_bytes, &run);
        if run.len() + bytes.len() + 512 > limit && !run.is_empty() {
            break;
        }
        let tag = *context.random.pick(&TAGS);
        let flush = match request_flush {
            DEFAULT_FLUSH => *context.random.pick(&[DEFAULT_FLUSH, DEFAULT_FLUSH, SYNC, ASYNC]),
            _ => DEFAULT_FLUSH,
        };
        let message_id = context.oracle.messages.id(context.oracle.messages.count());
        let born_ms = context.random.between(1, 1 << 40) as i64;
        let deliver_ms = match due {
            DeliveryTime::OnCommitByProducerGroup(_) if born_ms % 4 == 0 => {
                context.wall_ms + born_ms % 1_000
            }
            DeliveryTime::Now | DeliveryTime::OnCommitByProducerGroup(_) => 0,
            DeliveryTime::RandomDelayUpToMs(max_ms) => {
                let due_ms = context.wall_ms + context.random.between_skewed_low(1, max_ms) as i64;
                let step_ms = max_ms as i64 / 5;
                let shared_ms = (due_ms / step_ms + 1) * step_ms;
                let is_shared = born_ms % 2 == 0 && shared_ms <= context.wall_ms + max_ms as i64;
                if is_shared { shared_ms } else { due_ms }
            }
            DeliveryTime::AtWallMs(due_ms) => due_ms,
        };
        let half_of =
            if let DeliveryTime::OnCommitByProducerGroup(group) = due { Some(group) } else { None };
        let attributes =
            MessageAttributes::generate(context.random, context.oracle.topics.is_fifo(queue.0));
        let amount = attributes.amount();
        let group = attributes.message_group_name();
        let mut properties = vec![("amount", amount.as_str())];
        properties.extend(attributes.region().map(|region| ("region", region)));
        let half_due = half_of.filter(|_| deliver_ms != 0).map(|_| deliver_ms.to_string());
        properties.extend(half_due.as_deref().map(|due| (record::DUE_PROPERTY, due)));
        let spec = MessageSpec {
            deliver_ms: if half_of.is_some() { 0 } else { deliver_ms },
            body: &bytes,
            tag: (!tag.is_empty()).then_some(tag),
            keys: &["order-17"],
            properties: &properties,
            message_group: group.as_deref(),
            born_ms,
            message_id,
            flush,
            producer_group: half_of,
            ..MessageSpec::default()
        };
        let at = run.len();
        records.append(&mut run, queue.0, queue.1, &spec).expect("within the limits");
        let (_, record) = record::read_at(&run, at).expect("the builder builds records");
        let payload = record.expect("a message is no control record").payload;
        context.oracle.messages.record_send(SentMessage {
            queue,
            shard,
            connection,
            payload_checksum: crc32fast::hash(payload),
            payload_bytes: payload.len() as u32,
            tag_hash: spec.tag.map_or(0, record::tag_hash),
            attributes,
            born_ms,
            deliver_ms,
            is_half: half_of.is_some(),
            // The commit of a half message is durable as well.
            sync: half_of.is_some() || is_sync(context, queue.0, request_flush, flush),
        });
    }
    run
}

/// Batches stay well below the segment size.
fn max_batch_bytes(plan: &SimulationPlan) -> usize {
    plan.config.segment_bytes as usize / 2 - 8192
}

/// Random bytes, or what looks like records of this very log.
fn random_body(random: &mut SeededRng, max: u64, run: &[u8]) -> Vec<u8> {
    let bytes = random.between_skewed_low(0, max) as usize;
    if random.once_in(50) && run.len() > 256 {
        return run[..bytes.min(run.len())].to_vec();
    }
    let mut body = vec![0; bytes];
    random.fill(&mut body);
    body
}

fn is_sync(context: &ClientContext<'_>, topic: u32, request_flush: u8, message_flush: u8) -> bool {
    let topic_flush = context.oracle.topics.live().find(|(_, id, _)| *id == topic);
    let topic_flush = topic_flush.map_or(DEFAULT_FLUSH, |(_, _, topic)| topic.flush);
    let broker_flush = match context.plan.config.flush {
        FlushMode::Sync => SYNC,
        FlushMode::Async => ASYNC,
    };
    let effective = [message_flush, request_flush, topic_flush, broker_flush]
        .into_iter()
        .find(|f| *f != DEFAULT_FLUSH);
    effective == Some(SYNC)
}
