//! Messages that one CPU examines per second for a filter: the shard alone, everything in its
//! memory, no sockets.
//!
//! A consumer reads a whole queue repeatedly, with each filter in turn, which selects a tenth.
//! Beside it the expression alone is evaluated over the same messages, without a shard.

use crate::rig::allocator;
use crate::rig::requests::{PrebuiltBatch, body, create_topic_frame};
use crate::rig::shard::InProcessShard;
use anyhow::{Context as _, ensure};
use ringmq_bench::goals::{GoalBenchmarkResults, median};
use ringmq_core::ShardConfig;
use ringmq_filter::{FilterExpression, MessageProperties, evaluate};
use ringmq_schema::build::{FrameBuilder, MessageSpec, RecordBuilder};
use ringmq_schema::consume::{Fetch, FetchAnswer, FetchArgs, FetchQueue, TagFilter, TagFilterArgs};
use ringmq_schema::message::Message;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::produce::Flush;
use ringmq_schema::{frame, record};
use std::hint::black_box;
use std::time::Instant;

const TOPIC: u32 = 1;
const BATCH_MESSAGES: u32 = 1000;

#[derive(Debug, clap::Args)]
pub struct FilterBenchArgs {
    /// Thousands of messages in the queue
    #[arg(long, default_value_t = 200)]
    thousands: u32,
    /// Bytes of a body
    #[arg(long, default_value_t = 1024)]
    body: usize,
    /// The expression; its 3 terms select a tenth
    #[arg(long, default_value = "region = 'eu' AND amount < 50 AND kind IS NOT NULL")]
    sql: String,
    #[arg(long, default_value_t = 5)]
    rounds: usize,
}

#[derive(Debug, Clone, Copy)]
enum BenchFilter<'a> {
    All,
    Tag(&'a str),
    Sql(&'a str),
}

/// Reads the queue from its beginning to `end`. Returns the number of records received.
fn fetch_and_count_matches(
    shard: &mut InProcessShard,
    end_offset: u64,
    selector: BenchFilter<'_>,
) -> anyhow::Result<u64> {
    let mut frames = FrameBuilder::new();
    let mut request = Vec::new();
    let mut at = 0;
    let mut records = 0;
    while at < end_offset {
        request.clear();
        frames.request(&mut request, Opcode::Fetch, 0, at, &[], |fbb| {
            let (hashes, sql) = match selector {
                BenchFilter::All => (None, None),
                BenchFilter::Tag(tag) => (Some(fbb.create_vector(&[record::tag_hash(tag)])), None),
                BenchFilter::Sql(text) => (None, Some(fbb.create_string(text))),
            };
            let number = u16::from(!matches!(selector, BenchFilter::All));
            let filter = TagFilter::create(fbb, &TagFilterArgs { hashes, sql });
            let filters = Some(fbb.create_vector(&[filter]));
            let queue = FetchQueue::new(TOPIC, 0, at, 0, number, 0);
            let queues = Some(fbb.create_vector(&[queue]));
            let max_bytes = 4 << 20;
            let max_records = 16_384;
            let args =
                FetchArgs { queues, filters, max_bytes, max_records, ..FetchArgs::default() };
            Fetch::create(fbb, &args)
        });
        let response = shard.call(&request)?;
        let response = frame::read_table::<FetchAnswer<'_>>(&response)?;
        let queue = response.queues().context("queues")?.get(0);
        ensure!(queue.next_offset() > at, "offset {at} is answered with {}", queue.status());
        (at, records) = (queue.next_offset(), records + u64::from(queue.records()));
    }
    Ok(records)
}

/// Messages with four properties. There are ten tags, each on a tenth of them.
fn batch(first: u32, body_bytes: usize) -> PrebuiltBatch {
    let mut batch = PrebuiltBatch::empty(TOPIC, 0);
    let mut builder = RecordBuilder::new();
    let body = body(body_bytes);
    for n in first..first + BATCH_MESSAGES {
        let tag = format!("tag-{}", n % 10);
        let amount = format!("{}.25", n % 100);
        let region = ["eu", "us", "asia", "mea", "latam"][(n % 5) as usize];
        let properties =
            [("kind", "order"), ("region", region), ("source", "web"), ("amount", &amount)];
        let tag = Some(tag.as_str());
        let spec =
            MessageSpec { body: &body, tag, properties: &properties, ..MessageSpec::default() };
        batch.add(&mut builder, &spec);
    }
    batch
}

struct MessagePropertiesAdapter<'a>(Message<'a>);

impl MessageProperties for MessagePropertiesAdapter<'_> {
    fn get(&self, name: &str) -> Option<&str> {
        let mut properties = self.0.properties().into_iter().flatten();
        properties.find(|property| property.key() == name).map(|property| property.value())
    }
}

pub fn run(options: &FilterBenchArgs) -> anyhow::Result<GoalBenchmarkResults> {
    allocator::use_broker_allocator();
    let mut results = GoalBenchmarkResults::new("filter");
    let expression = FilterExpression::parse(&options.sql)
        .map_err(|e| anyhow::anyhow!("{e}\n{}", e.excerpt_with_caret()))?;
    let count = u64::from(options.thousands * BATCH_MESSAGES);
    let config = ShardConfig {
        tail_cache_bytes: usize::MAX >> 1,
        // One segment, so that nothing has to be read from disk.
        segment_bytes: 4 << 30,
        first_segment_bytes: 4 << 30,
        ..ShardConfig::new(0, 1, 77)
    };
    let mut shard = InProcessShard::open(config)?;
    shard.submit_ignoring_response(&create_topic_frame("bench", 1))?;
    shard.end_turn();
    for thousand in 0..options.thousands {
        shard.submit_ignoring_response(
            &batch(thousand * BATCH_MESSAGES, options.body).produce_frame(Flush::Sync, 1),
        )?;
        shard.end_turn();
    }
    ensure!(shard.metrics().messages_in == count, "messages are missing");
    let sides = [
        ("a tag, one of ten", BenchFilter::Tag("tag-3")),
        ("an expression of 3 terms", BenchFilter::Sql(&options.sql)),
        ("no filter", BenchFilter::All),
    ];
    let mut rates = [const { Vec::new() }; 3];
    let mut alone = Vec::new();
    let sample = batch(0, options.body);
    for _ in 0..options.rounds {
        for ((_, selector), rates) in sides.iter().zip(&mut rates) {
            let begun = Instant::now();
            let received = fetch_and_count_matches(&mut shard, count, *selector)?;
            rates.push(count as f64 / begun.elapsed().as_secs_f64());
            let expected = if matches!(selector, BenchFilter::All) { count } else { count / 10 };
            ensure!(received == expected, "{received} records came instead of {expected}");
        }
        let found: Vec<_> = record::records(&sample.bytes).collect::<Result<_, _>>()?;
        let messages: Vec<_> = found
            .iter()
            .map(|r| r.message().map(MessagePropertiesAdapter))
            .collect::<Result<_, _>>()?;
        let begun = Instant::now();
        for _ in 0..options.thousands {
            for message in &messages {
                black_box(evaluate(&expression, message));
            }
        }
        alone.push(count as f64 / begun.elapsed().as_secs_f64());
    }
    for ((what, _), rates) in sides.iter().zip(&rates) {
        results.add(*what, "messages/s", median(rates));
        results.add_rounds(what, rates);
    }
    results.add("the expression alone", "evaluations/s", median(&alone));
    results.add_note(format!(
        "{count} messages of {} bytes, 4 properties; {expression}",
        options.body
    ));
    Ok(results)
}
