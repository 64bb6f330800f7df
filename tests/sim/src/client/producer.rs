//! Producers: batches of messages, several requests under way on each connection.

use crate::client::{Context, Phase};
use crate::oracle::messages::Sent;
use crate::plan::{Plan, Scene};
use crate::random::Random;
use crate::talk::{Intent, QueueKey, Reply, Traits};
use ringmq_core::config::FlushMode;
use ringmq_schema::build::{MessageSpec, RecordBuilder};
use ringmq_schema::error::Status;
use ringmq_schema::record;

/// Tags in use; the empty one is none.
pub const TAGS: [&str; 4] = ["", "paid", "refunded", "open"];

/// Longest delay: several lives end meanwhile.
const DELAY_MS_MAX: u64 = 5_000;
/// After a refusal for want of room it is tried again after this.
const REST_US: u64 = 500_000;
/// Rows in a page of delayed messages: crowds of this size end where a page does.
const CROWD: u32 = 255;

/// When a run of messages is to be delivered.
#[derive(Debug, Clone, Copy)]
pub enum Due {
    /// At once.
    Now,
    /// Each after a time of its own, up to so many ms.
    Within(u64),
    /// All at this time, ms.
    At(i64),
    /// When its transaction is committed, of which producers of this group know.
    AtCommit(&'static str),
}

/// Delayed messages that are due in the same millisecond.
#[derive(Debug, Clone, Copy)]
struct Crowd {
    due_ms: i64,
    left: u32,
}

const DEFAULT: u8 = 0;
const SYNC: u8 = 1;
const ASYNC: u8 = 2;

/// See the module.
#[derive(Debug)]
pub struct Producer {
    window: u32,
    batch: u64,
    body: u64,
    under_way: u32,
    rests_until_us: u64,
    crowd: Option<Crowd>,
}

impl Producer {
    /// One with habits of its own.
    pub fn new(plan: &Plan, random: &mut Random) -> Producer {
        let (window, batch, body) = match plan.scene {
            Scene::Storm => (
                random.between(1, 16) as u32,
                *random.pick(&[1, 4, 50]),
                *random.pick(&[64, 1024, 20 << 10]),
            ),
            Scene::Backlog | Scene::Crowds => (4, 85, 16),
            Scene::Pauses => (1, 4, 1024),
            Scene::NarrowDisk => (4, 10, *random.pick(&[1 << 10, 8 << 10])),
        };
        Producer { window, batch, body, under_way: 0, rests_until_us: 0, crowd: None }
    }

    /// See [`super::Client`].
    pub fn wake(&mut self, context: &mut Context<'_>) {
        let queues = context.queues();
        if context.phase != Phase::Living
            || queues.is_empty()
            || context.now_us < self.rests_until_us
        {
            return;
        }
        if context.plan.scene != Scene::Storm {
            return self.work(context, &queues);
        }
        if context.random.once_in(100) {
            let shard = context.random.below(u64::from(context.plan.shards)) as u16;
            context.close(shard);
            self.under_way = 0;
        }
        if context.random.once_in(8) {
            recall(context);
        }
        for _ in 0..context.random.between(1, 3) {
            if self.under_way < self.window {
                let queue = *context.random.pick(&queues);
                self.send(context, queue);
            }
        }
    }

    /// As many messages as there is room for, of one kind.
    fn work(&mut self, context: &mut Context<'_>, queues: &[QueueKey]) {
        while self.under_way < self.window && !context.has_all() {
            let is_kept = |queue: &&QueueKey| !context.oracle.topics.may_expire(queue.0);
            let (kept, brief): (Vec<&QueueKey>, Vec<&QueueKey>) = queues.iter().partition(is_kept);
            let mut queue = **context.random.pick(if kept.is_empty() { &brief } else { &kept });
            let mut count = self.batch as u32;
            let mut due = Due::Now;
            match context.plan.scene {
                Scene::Crowds => {
                    let wall_ms = context.wall_ms;
                    let crowd = self.crowd.get_or_insert_with(|| Crowd {
                        due_ms: wall_ms + context.random.between(100, 3_000) as i64,
                        left: context.random.between(1, 3) as u32 * CROWD,
                    });
                    count = count.min(crowd.left);
                    crowd.left -= count;
                    due = Due::At(crowd.due_ms);
                    self.crowd = self.crowd.filter(|crowd| crowd.left > 0);
                }
                Scene::NarrowDisk => {
                    if brief.is_empty() {
                        return;
                    }
                    let keeps = context.oracle.messages.kept() < context.plan.kept
                        && context.random.once_in(50);
                    if keeps {
                        count = 1;
                        let is_delayed = context.random.percent(30);
                        due = if is_delayed { Due::Within(600_000) } else { Due::Now };
                        context.oracle.messages.keep();
                    } else {
                        queue = **context.random.pick(&brief);
                        count = context.random.between(1, self.batch) as u32;
                    }
                }
                Scene::Pauses if context.random.once_in(5) => due = Due::Within(DELAY_MS_MAX),
                Scene::Storm | Scene::Backlog | Scene::Pauses => {}
            }
            self.send_run(context, queue, count, false, DEFAULT, due);
        }
    }

    fn send(&mut self, context: &mut Context<'_>, queue: QueueKey) {
        let one_way = context.random.once_in(20);
        let by_request = *context.random.pick(&[DEFAULT, DEFAULT, SYNC, ASYNC]);
        let by_request = if context.plan.is_async { ASYNC } else { by_request };
        let count = context.random.skewed(1, self.batch) as u32;
        let is_delayed = context.random.once_in(5) && !context.oracle.topics.is_fifo(queue.0);
        let due = if is_delayed { Due::Within(DELAY_MS_MAX) } else { Due::Now };
        self.send_run(context, queue, count, one_way, by_request, due);
    }

    fn send_run(
        &mut self,
        context: &mut Context<'_>,
        queue: QueueKey,
        count: u32,
        one_way: bool,
        by_request: u8,
        due: Due,
    ) {
        let first = context.oracle.messages.count();
        let run = append(context, queue, count, self.body, by_request, due);
        let count = context.oracle.messages.count() - first;
        let intent = Intent::Produce { queue, first, count };
        let shard = context.shard_of(queue);
        let request = context.words.produce(shard, one_way, queue, count, by_request, &run, intent);
        self.under_way += u32::from(!one_way);
        context.send(request);
    }

    /// See [`super::Client`].
    pub fn hear(&mut self, now_us: u64, reply: &Reply) {
        self.under_way = self.under_way.saturating_sub(1);
        if matches!(reply, Reply::Refused { status: Status::DiskFull, .. }) {
            self.rests_until_us = now_us + REST_US;
        }
    }

    /// See [`super::Client`].
    pub fn cut(&mut self) {
        self.under_way = 0;
    }
}

/// Takes back one of the delayed messages, whoever sent it.
fn recall(context: &mut Context<'_>) {
    let nth = match context.plan.is_async {
        // The newest ones are only in the staging ring.
        true => u64::from(context.oracle.messages.count().saturating_sub(8)),
        false => context.random.below(1 << 20),
    };
    let Some(timer) = context.oracle.messages.recallable(nth) else { return };
    let request = context.words.recall(&timer);
    context.send(request);
}

/// A run of at most `count` new messages of at most `body` bytes each, noted in the journal. With
/// `by_request` `DEFAULT` each message may say itself how it is to be flushed.
pub fn append(
    context: &mut Context<'_>,
    queue: QueueKey,
    count: u32,
    body: u64,
    by_request: u8,
    due: Due,
) -> Vec<u8> {
    let (mut run, mut records) = (Vec::new(), RecordBuilder::new());
    let shard = context.shard_of(queue);
    let connection = context.links.link(context.client, shard);
    let limit = run_bytes_max(context.plan);
    for _ in 0..count {
        let bytes = body_bytes(context.random, body, &run);
        if run.len() + bytes.len() + 512 > limit && !run.is_empty() {
            break;
        }
        let tag = *context.random.pick(&TAGS);
        let flush = match by_request {
            DEFAULT => *context.random.pick(&[DEFAULT, DEFAULT, SYNC, ASYNC]),
            _ => DEFAULT,
        };
        let message_id = context.oracle.messages.id(context.oracle.messages.count());
        let born_ms = context.random.between(1, 1 << 40) as i64;
        let deliver_ms = match due {
            Due::AtCommit(_) if born_ms % 4 == 0 => context.wall_ms + born_ms % 1_000,
            Due::Now | Due::AtCommit(_) => 0,
            Due::Within(most) => context.wall_ms + context.random.skewed(1, most) as i64,
            Due::At(due_ms) => due_ms,
        };
        let half_of = if let Due::AtCommit(group) = due { Some(group) } else { None };
        let traits = Traits::draw(context.random, context.oracle.topics.is_fifo(queue.0));
        let (amount, group) = (traits.amount(), traits.group());
        let mut properties = vec![("amount", amount.as_str())];
        properties.extend(traits.region().map(|region| ("region", region)));
        let half_due = half_of.filter(|_| deliver_ms != 0).map(|_| deliver_ms.to_string());
        properties.extend(half_due.as_deref().map(|due| (record::DUE_PROPERTY, due)));
        let spec = MessageSpec {
            deliver_ms: if half_of.is_some() { 0 } else { deliver_ms },
            body: &bytes,
            tag: (!tag.is_empty()).then_some(tag),
            keys: &["order-17"],
            properties: &properties,
            group: group.as_deref(),
            born_ms,
            message_id,
            flush,
            half_of,
            ..MessageSpec::default()
        };
        let at = run.len();
        records.append(&mut run, queue.0, queue.1, &spec).expect("within the limits");
        let (_, record) = record::read_one(&run, at).expect("the builder builds records");
        let payload = record.expect("a message is no control record").payload;
        context.oracle.messages.send(Sent {
            queue,
            shard,
            connection,
            payload_checksum: crc32fast::hash(payload),
            payload_bytes: payload.len() as u32,
            tag_hash: spec.tag.map_or(0, record::tag_hash),
            traits,
            born_ms,
            deliver_ms,
            is_half: half_of.is_some(),
            // The commit of a half message is durable as well.
            sync: half_of.is_some() || is_sync(context, queue.0, by_request, flush),
        });
    }
    run
}

/// Runs are kept well below a segment.
fn run_bytes_max(plan: &Plan) -> usize {
    plan.config.segment_bytes as usize / 2 - 8192
}

/// Random bytes, or what looks like records of this very log.
fn body_bytes(random: &mut Random, max: u64, run: &[u8]) -> Vec<u8> {
    let bytes = random.skewed(0, max) as usize;
    if random.once_in(50) && run.len() > 256 {
        return run[..bytes.min(run.len())].to_vec();
    }
    let mut body = vec![0; bytes];
    random.fill(&mut body);
    body
}

fn is_sync(context: &Context<'_>, topic: u32, by_request: u8, by_message: u8) -> bool {
    let of_topic = context.oracle.topics.live().find(|(_, id, _)| *id == topic);
    let of_topic = of_topic.map_or(DEFAULT, |(_, _, topic)| topic.flush);
    let of_broker = match context.plan.config.flush {
        FlushMode::Sync => SYNC,
        FlushMode::Async => ASYNC,
    };
    let said = [by_message, by_request, of_topic, of_broker].into_iter().find(|f| *f != DEFAULT);
    said == Some(SYNC)
}
