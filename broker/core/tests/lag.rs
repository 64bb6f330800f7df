//! The lag of groups: counts by filter, messages in flight, and delayed messages.

use crate::harness::{FilterSpec, HeartbeatSpec, TestShard, small_segments};
use crate::pop::PopSpec;
use crate::timers::reopen;
use ringmq_core::{Input, ShardConfig};
use ringmq_schema::build::{MessageSpec, RecordBuilder};
use ringmq_schema::consume::{
    CommitEntry, CommitOffsetsAnswer, CountMessages, CountMessagesAnswer, CountMessagesArgs,
    FetchArgs, FetchQueue, GroupHeartbeatAnswer, MemberId, QueryLag, QueryLagAnswer, QueryLagArgs,
    QueueLag, QueueRef,
};
use ringmq_schema::error::Status;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::record::tag_hash;
use ringmq_schema::timer::{Recall, RecallArgs};

const MEMBER: MemberId = MemberId([7; 16]);

fn config() -> ShardConfig {
    ShardConfig {
        tail_cache_bytes: 32 << 10,
        snapshot_bytes: 256 << 10,
        snapshot_interval_ms: 0,
        ..small_segments()
    }
}

/// A batch of messages with these numbers and this delivery time. The number is a property, and the
/// tag is one of five.
fn messages(topic: u32, numbers: std::ops::Range<u64>, deliver_ms: i64) -> Vec<u8> {
    let mut builder = RecordBuilder::new();
    let mut run = Vec::new();
    for n in numbers {
        let number = n.to_string();
        let tag = format!("t{}", n % 5);
        let properties = [("n", number.as_str())];
        let message_id = u128::from(n + 1).to_be_bytes();
        let spec = MessageSpec {
            body: &[n as u8; 150],
            tag: Some(&tag),
            properties: &properties,
            deliver_ms,
            message_id,
            ..MessageSpec::default()
        };
        builder.append(&mut run, topic, 0, &spec).unwrap();
    }
    run
}

fn send(shard: &mut TestShard, topic: u32, numbers: std::ops::Range<u64>, deliver_ms: i64) -> u64 {
    let count = (numbers.end - numbers.start) as u32;
    let run = messages(topic, numbers, deliver_ms);
    let response = shard.try_store(topic, 0, &run, count);
    response.read_ok::<ringmq_schema::produce::ProduceAnswer>().position()
}

fn fill(shard: &mut TestShard, topic: u32, count: u64) {
    for first in (0..count).step_by(50) {
        send(shard, topic, first..(first + 50).min(count), 0);
        shard.advance(1);
    }
}

/// Advances time from one wake-up of the shard to the next, until `done` returns a value.
fn advance_until<T>(shard: &mut TestShard, mut done: impl FnMut(&mut TestShard) -> Option<T>) -> T {
    for _ in 0..100_000 {
        if let Some(found) = done(shard) {
            return found;
        }
        let wake = shard.core.next_wake().unwrap_or(u64::MAX);
        let step_us = wake.saturating_sub(shard.now.mono_us).clamp(1, 1_000);
        let ms = (shard.now.mono_us + step_us) / 1000 - shard.now.mono_us / 1000;
        shard.now.mono_us += step_us;
        shard.now.wall_ms += ms as i64;
        shard.handle(Input::Tick);
    }
    panic!("the condition is never met");
}

#[derive(Clone, Copy)]
enum CountFilter<'a> {
    All,
    Tags(&'a [&'a str]),
    Sql(&'a str),
    Group(u32),
}

/// Counts to the end. Returns how many match, how many are unreadable, when the first was stored,
/// and the number of responses.
fn count_messages(
    shard: &mut TestShard,
    topic: u32,
    range: std::ops::Range<u64>,
    by: CountFilter<'_>,
) -> (u64, u64, i64, u32) {
    let mut matching = 0;
    let mut unreadable = 0;
    let mut first_ms = 0;
    let mut rounds = 0;
    let mut begin = range.start;
    let end = range.end;
    loop {
        let sent = shard.send(Opcode::CountMessages, &[], |fbb| {
            let filter = match by {
                CountFilter::Tags(tags) => {
                    let hashes: Vec<u32> = tags.iter().map(|tag| tag_hash(tag)).collect();
                    Some(FilterSpec::TagHashes(&hashes).write(fbb))
                }
                CountFilter::Sql(text) => Some(FilterSpec::Sql(text).write(fbb)),
                CountFilter::All | CountFilter::Group(_) => None,
            };
            let popped_by = if let CountFilter::Group(group) = by { group } else { 0 };
            let args =
                CountMessagesArgs { topic, queue: 0, begin, end, filter, popped_by, group: 0 };
            CountMessages::create(fbb, &args)
        });
        let response = advance_until(shard, |shard| shard.take_response(sent));
        let table = response.read_ok::<CountMessagesAnswer>();
        matching += table.matching();
        unreadable += table.unreadable();
        first_ms = if first_ms == 0 { table.first_ms() } else { first_ms };
        rounds += 1;
        if table.complete() {
            return (matching, unreadable, first_ms, rounds);
        }
        assert!(table.next() > begin, "the count makes progress");
        begin = table.next();
    }
}

pub(crate) fn query_lag(shard: &mut TestShard, group: u32, topic: u32) -> QueueLag {
    let response = shard.call(Opcode::QueryLag, &[], |fbb| {
        let queues = Some(fbb.create_vector(&[QueueRef::new(topic, 0)]));
        QueryLag::create(fbb, &QueryLagArgs { group, queues, unacked_from: None })
    });
    let table = response.read_ok::<QueryLagAnswer>();
    let found = *table.queues().unwrap().get(0);
    assert_eq!(found.status(), 0);
    found
}

/// The count is exact in memory, on disk and in parts, whatever the filter.
#[test]
fn counts_are_exact_in_memory_and_on_disk() {
    let (mut shard, topic) = TestShard::with_topic(config(), "orders", 1);
    let started_ms = shard.now.wall_ms;
    fill(&mut shard, topic, 4000);
    for round in 0..3 {
        assert!(shard.files.1.borrow().len() > 5, "sealed segments");
        let found = count_messages(&mut shard, topic, 0..u64::MAX, CountFilter::All);
        assert_eq!((found.0, found.1, found.2), (4000, 0, started_ms), "{round}");
        assert_eq!(count_messages(&mut shard, topic, 10..3333, CountFilter::All).0, 3323);
        assert_eq!(
            count_messages(&mut shard, topic, 0..u64::MAX, CountFilter::Tags(&["t1", "t3", "x"])).0,
            1600
        );
        assert_eq!(count_messages(&mut shard, topic, 7..4000, CountFilter::Tags(&["t2"])).0, 799);
        let found = count_messages(
            &mut shard,
            topic,
            0..u64::MAX,
            CountFilter::Sql("n BETWEEN 1000 AND 1999.5"),
        );
        assert_eq!((found.0, found.1, found.2), (1000, 0, started_ms + 20));
        let sql = CountFilter::Sql("TAGS = 't1' AND n < 500");
        assert_eq!(count_messages(&mut shard, topic, 100..4000, sql).0, 80);
        assert_eq!(count_messages(&mut shard, topic, 4000..u64::MAX, CountFilter::All).0, 0);
        assert_eq!(
            count_messages(&mut shard, topic, 3..3, CountFilter::Sql("n = 3")),
            (0, 0, 0, 1)
        );
        shard = reopen(shard, config(), round == 0);
    }
}

/// promise: isolation. However long a count takes, each step is short, and there is time for others
/// between the steps.
#[test]
fn counting_is_paced_and_returns_partial_results() {
    let (mut shard, topic) = TestShard::with_topic(config(), "orders", 1);
    fill(&mut shard, topic, 40_000);
    let started_us = shard.now.mono_us;
    let (matching, _, _, rounds) =
        count_messages(&mut shard, topic, 0..u64::MAX, CountFilter::Sql("n >= 0"));
    let elapsed_us = shard.now.mono_us - started_us;
    // A message costs 64 units of work, a step has 8000, and there is one step every 500 us.
    assert!(elapsed_us > 40_000 * 64 / 8_000 * 500, "{elapsed_us}");
    assert_eq!((matching, rounds), (40_000, elapsed_us.div_ceil(200_000) as u32));
    let cached = shard.index_reads;
    count_messages(&mut shard, topic, 0..u64::MAX, CountFilter::Tags(&["t1"]));
    assert!(shard.index_reads > cached, "its reads are not cached");
}

/// However slow the disk is, each response makes progress.
#[test]
fn a_slow_disk_delays_a_count_and_does_not_stop_it() {
    let (mut shard, topic) = TestShard::with_topic(config(), "orders", 1);
    fill(&mut shard, topic, 1000);
    shard.hold_reads = true;
    let sent = shard.send(Opcode::CountMessages, &[], |fbb| {
        let filter = Some(FilterSpec::Sql("n >= 0").write(fbb));
        CountMessages::create(fbb, &CountMessagesArgs { topic, filter, ..Default::default() })
    });
    let response = advance_until(&mut shard, |shard| {
        shard.advance(500);
        shard.finish_reads();
        shard.hold_reads = true;
        shard.take_response(sent)
    });
    let table = response.read::<CountMessagesAnswer>();
    assert!(table.next() > 0 && table.matching() == table.next() && !table.complete());
}

/// Lost and unreadable messages are reported, and everything else is counted.
#[test]
fn unreadable_messages_are_counted_separately() {
    let (mut shard, topic) = TestShard::with_topic(config(), "orders", 1);
    fill(&mut shard, topic, 4000);
    let from = 200_000;
    let to = 230_000;
    shard.unreadable.push(from..to);
    let (matching, unreadable, ..) =
        count_messages(&mut shard, topic, 0..u64::MAX, CountFilter::Sql("n >= 0"));
    assert!(unreadable > 20 && unreadable < 200, "{unreadable}");
    assert_eq!(matching + unreadable, 4000);
    // A count by tag reads only the index.
    let all = CountFilter::Tags(&["t0", "t1", "t2", "t3", "t4"]);
    assert_eq!(count_messages(&mut shard, topic, 0..u64::MAX, all).0, 4000);
    shard.failing_reads = true;
    let sent = shard.send(Opcode::CountMessages, &[], |fbb| {
        let filter = Some(FilterSpec::TagHashes(&[1]).write(fbb));
        CountMessages::create(fbb, &CountMessagesArgs { topic, filter, ..Default::default() })
    });
    let response = advance_until(&mut shard, |shard| shard.take_response(sent));
    assert_eq!(response.status, Status::ReadFailed);
}

/// Messages that the owner fetched and did not commit are in flight. After a restart this holds
/// again as soon as it fetches.
#[test]
fn messages_that_the_owner_fetched_are_in_flight() {
    let (mut shard, topic) = TestShard::with_topic(config(), "orders", 1);
    let (group, generation) = advance_until(&mut shard, |shard| {
        Some(join_group(shard)).filter(|(_, generation)| *generation > 0)
    });
    fill(&mut shard, topic, 100);
    commit(&mut shard, group, topic, 0, generation);
    let response = query_lag(&mut shard, group, topic);
    assert_eq!((response.committed(), response.fetched(), response.popped()), (0, -1, -1));
    fetch(&mut shard, group, topic, 0, generation, 30);
    assert_eq!(query_lag(&mut shard, group, topic).fetched(), 30);
    commit(&mut shard, group, topic, 10, generation);
    let response = query_lag(&mut shard, group, topic);
    assert_eq!((response.committed(), response.fetched(), response.max_offset()), (10, 30, 100));
    // Only the owner counts.
    fetch(&mut shard, group, topic, 50, generation + 1, 10);
    assert_eq!(query_lag(&mut shard, group, topic).fetched(), 30);
    let metric = |shard: &mut TestShard| {
        shard.advance(2000);
        shard.advance(1);
        shard.advance(1);
        let lags = shard.core.group_lags();
        lags.first().map(|lag| (lag.messages, lag.in_flight))
    };
    assert_eq!(metric(&mut shard), Some((90, 20)));
    let mut shard = reopen(shard, config(), false);
    assert_eq!(query_lag(&mut shard, group, topic).fetched(), -1);
    fetch(&mut shard, group, topic, 30, generation, 5);
    assert_eq!(query_lag(&mut shard, group, topic).fetched(), 35);
    // A reset fences the owner, so messages that it fetched no longer count.
    shard.reset_offset(group, topic, 5);
    let response = query_lag(&mut shard, group, topic);
    assert_eq!((response.committed(), response.fetched()), (5, -1));
}

fn join_group(shard: &mut TestShard) -> (u32, u32) {
    let response = HeartbeatSpec::new("billing", MEMBER, &["orders"]).call(shard);
    let table = response.read_ok::<GroupHeartbeatAnswer>();
    let owned = table.queues().and_then(|queues| queues.iter().next());
    (table.group(), owned.map_or(0, |owned| owned.generation()))
}

pub(crate) fn commit(shard: &mut TestShard, group: u32, topic: u32, offset: u64, generation: u32) {
    let entry = CommitEntry::new(topic, 0, offset, generation, 0, 0);
    let response = shard.commit(group, Some(&MEMBER), &[entry]);
    let table = response.read_ok::<CommitOffsetsAnswer>();
    assert_eq!(table.entries().unwrap().get(0).status(), 0);
}

fn fetch(shard: &mut TestShard, group: u32, topic: u32, offset: u64, generation: u32, max: u32) {
    let args = FetchArgs { group, member: Some(&MEMBER), max_records: max, ..FetchArgs::default() };
    let sent = shard.send_fetch(&[FetchQueue::new(topic, 0, offset, generation, 0, 0)], &[], args);
    assert_eq!(shard.response_after_turn(sent).status, Status::Ok);
}

#[test]
fn the_age_of_a_message_in_a_sealed_segment_is_not_that_of_the_segment() {
    let (mut shard, topic) = TestShard::with_topic(config(), "orders", 1);
    send(&mut shard, topic, 0..1, 0);
    shard.advance(500_000);
    let sent_ms = shard.now.wall_ms;
    fill(&mut shard, topic, 2000);
    let (group, generation) = advance_until(&mut shard, |shard| {
        Some(join_group(shard)).filter(|(_, generation)| *generation > 0)
    });
    commit(&mut shard, group, topic, 1, generation);
    shard = reopen(shard, config(), true);
    shard.advance_in_steps(10, 500);
    assert_eq!(shard.core.group_lags()[0].oldest_store_ms, sent_ms);
    let reads = shard.core.metrics().index_reads;
    shard.advance_in_steps(10, 5000);
    assert_eq!(shard.core.metrics().index_reads, reads);
}

/// Popped messages are in flight until their invisible time ends, and then wait to be redelivered.
/// The count for a group uses the filter of its last pop.
#[test]
fn popped_messages_are_in_flight_until_they_are_visible_again() {
    let (mut shard, topic, group) = TestShard::with_topic_and_group(config());
    fill(&mut shard, topic, 100);
    let pop = |shard: &mut TestShard, tag: &str, max: u32| {
        let tags = &[tag_hash(tag)];
        let sent = PopSpec { tags, max, ..PopSpec::new(group, topic) }.send(shard);
        shard.finish_call(sent).assert_ok();
    };
    pop(&mut shard, "t1", 0);
    pop(&mut shard, "t1", 3);
    let response = query_lag(&mut shard, group, topic);
    assert_eq!(
        (response.committed(), response.popped(), response.in_flight(), response.back()),
        (1, 12, 3, 0)
    );
    let left = count_messages(&mut shard, topic, 12..u64::MAX, CountFilter::Group(group));
    assert_eq!(left.0, 17, "of 20 with that tag 3 are in flight");
    shard.advance(2000);
    shard.advance(1);
    shard.advance(1);
    let lags = shard.core.group_lags();
    let lags: Vec<_> = lags.iter().map(|lag| (lag.messages, lag.in_flight)).collect();
    assert_eq!(lags, [(91, 3)]);
    shard.advance(40_000);
    let response = query_lag(&mut shard, group, topic);
    assert_eq!((response.in_flight(), response.back()), (0, 3));
    let mut shard = reopen(shard, config(), false);
    let response = query_lag(&mut shard, group, topic);
    assert_eq!((response.popped(), response.in_flight(), response.back()), (12, 0, 3));
    // The group's filter is no longer known, so everything counts.
    assert_eq!(count_messages(&mut shard, topic, 12..u64::MAX, CountFilter::Group(group)).0, 88);
}

/// Messages are scheduled, recalled, delivered and copied, and the shard stops at any point: the
/// count stays right.
#[test]
fn delayed_messages_are_counted_per_queue() {
    let (mut shard, topic) = TestShard::with_topic(config(), "orders", 1);
    let other = shard.create_topic("other", 1);
    let group = shard.create_group("billing");
    let start_ms = shard.now.wall_ms;
    let hour = start_ms + 3_600_000;
    let position = send(&mut shard, topic, 0..7, hour);
    send(&mut shard, topic, 7..12, start_ms + 60_000);
    send(&mut shard, other, 12..15, hour);
    let waiting = |shard: &mut TestShard| {
        (query_lag(shard, group, topic).delayed(), query_lag(shard, group, other).delayed())
    };
    assert_eq!(waiting(&mut shard), (12, 3));
    let args = RecallArgs { topic, position, due_ms: hour, id_low: 1, ..Default::default() };
    shard.call_ok(Opcode::Recall, |fbb| Recall::create(fbb, &args));
    for clean in [false, true, false] {
        assert_eq!(waiting(&mut shard), (11, 3));
        shard = reopen(shard, config(), clean);
    }
    // Snapshots are written, and segments are deleted.
    fill(&mut shard, topic, 8000);
    assert!(shard.core.metrics().snapshots > 2);
    assert_eq!(waiting(&mut shard), (11, 3));
    shard = reopen(shard, config(), false);
    assert_eq!(waiting(&mut shard), (11, 3));
    shard.advance(60_000);
    advance_until(&mut shard, |shard| {
        (query_lag(shard, group, topic).delayed() == 6).then_some(())
    });
    shard = reopen(shard, config(), false);
    assert_eq!(waiting(&mut shard), (6, 3));
    shard.delete_topic("other");
    shard.advance(3_600_000);
    advance_until(&mut shard, |shard| {
        (query_lag(shard, group, topic).delayed() == 0).then_some(())
    });
    shard = reopen(shard, config(), true);
    assert_eq!(query_lag(&mut shard, group, topic).delayed(), 0);
}
