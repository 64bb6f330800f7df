//! SQL filters of fetches: they return the same records from memory and from disk, for a bounded
//! amount of work.

use crate::harness::{
    FilterSpec, HeartbeatSpec, TestResponse, TestShard, body_numbers, fetch_from, numbered_body,
    small_segments,
};
use ringmq_core::{Input, ShardConfig};
use ringmq_schema::build::{MessageSpec, RecordBuilder};
use ringmq_schema::consume::{
    CountMessages, CountMessagesArgs, Fetch, FetchAnswer, FetchArgs, FetchQueue, FilterKind,
    GroupHeartbeatAnswer, MemberId, TagFilter, TagFilterArgs,
};
use ringmq_schema::error::Status;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::pop::{Pop, PopArgs};
use ringmq_schema::produce::Flush;
use ringmq_schema::record;

const QUEUES: u32 = 2;

fn config() -> ShardConfig {
    ShardConfig { tail_cache_bytes: 64 << 10, transfer_bytes_min: 8 << 10, ..small_segments() }
}

/// Appends message `n` to `out`. Its number and region are properties, and its tag says whether the
/// number is even.
fn append_message(topic: u32, queue: u32, n: u64, bytes: usize, out: &mut Vec<u8>) {
    let body = numbered_body(n, bytes);
    let number = n.to_string();
    let region = ["eu", "us", "asia"][(n % 3) as usize];
    let properties = [("region", region), ("n", number.as_str())];
    let tag = Some(if n.is_multiple_of(2) { "even" } else { "odd" });
    let spec = MessageSpec { body: &body, tag, properties: &properties, ..MessageSpec::default() };
    RecordBuilder::new().append(out, topic, queue, &spec).unwrap();
}

/// Queue `n % QUEUES` gets message `n`.
fn fill(shard: &mut TestShard, topic: u32, numbers: std::ops::Range<u64>, bytes: usize) {
    for n in numbers {
        let queue = (n % u64::from(QUEUES)) as u32;
        let mut run = Vec::new();
        append_message(topic, queue, n, bytes, &mut run);
        let sent = shard.produce(topic, queue, &run, 1, Flush::Sync);
        if n % 4 == 3 {
            shard.handle(Input::TurnEnd);
        }
        if n % 100 == 99 {
            shard.advance(10);
        }
        shard
            .responses
            .retain(|response| response.correlation != sent || response.status != Status::Ok);
    }
    shard.handle(Input::TurnEnd);
    shard.responses.retain(|response| response.status != Status::Ok);
    assert!(shard.responses.is_empty(), "{:?}", shard.responses);
}

fn send_fetch(shard: &mut TestShard, sql: &[&str], queues: &[FetchQueue], wait_ms: u32) -> u64 {
    let filters = Vec::from_iter(sql.iter().copied().map(FilterSpec::Sql));
    shard.send_fetch(queues, &filters, FetchArgs { wait_ms, ..FetchArgs::default() })
}

fn next_offset(response: &TestResponse, queue: u32) -> Option<u64> {
    let table = response.read::<FetchAnswer>();
    let found = table.queues()?.iter().find(|found| found.queue() == queue)?;
    assert_eq!(found.status(), 0);
    Some(found.next_offset())
}

/// Reads all queues to their ends with a filter. Returns the messages, and the number of responses.
fn read_all(
    shard: &mut TestShard,
    topic: u32,
    sql: &str,
    ends: [u64; QUEUES as usize],
) -> (Vec<u64>, u32) {
    let mut at = [0; QUEUES as usize];
    let mut all = Vec::new();
    let mut rounds = 0;
    while at != ends {
        let queues: Vec<FetchQueue> =
            (0..QUEUES).map(|q| FetchQueue::new(topic, q, at[q as usize], 0, 1, 0)).collect();
        let sent = send_fetch(shard, &[sql], &queues, 0);
        let response = shard.take_response(sent).expect("answered at once");
        assert_eq!(response.status, Status::Ok);
        let before = at;
        for queue in 0..QUEUES {
            at[queue as usize] = next_offset(&response, queue).unwrap_or(at[queue as usize]);
        }
        assert_ne!(before, at, "the count makes progress");
        all.extend(body_numbers(&response.records));
        rounds += 1;
        assert!(rounds < 10_000);
    }
    all.sort_unstable();
    (all, rounds)
}

type MatchPredicate = fn(u64) -> bool;

const FILTERS: [(&str, MatchPredicate); 6] = [
    ("region = 'eu'", |n| n % 3 == 0),
    ("n BETWEEN 500 AND 509.5 OR n = 7", |n| (500..510).contains(&n) || n == 7),
    ("TAGS = 'odd' AND region <> 'us'", |n| n % 2 == 1 && n % 3 != 1),
    ("TAGS IN ('even', 'none')", |n| n % 2 == 0),
    ("missing = 'x'", |_| false),
    ("missing IS NULL", |_| true),
];

#[test]
fn filters_return_the_same_from_memory_from_disk_and_after_a_restart() {
    const COUNT: u64 = 2000;
    let (mut shard, topic) = TestShard::with_topic(config(), "t", QUEUES);
    let files = shard.files.clone();
    fill(&mut shard, topic, 0..COUNT, 600);
    assert!(files.1.borrow().len() > 5, "most lies in sealed segments");
    let ends = [COUNT / 2; QUEUES as usize];
    // With a cache for reads, and without one.
    for read_cache_bytes in [16 << 20, 0] {
        for (sql, is_match) in FILTERS {
            let expected: Vec<u64> = (0..COUNT).filter(|n| is_match(*n)).collect();
            let skipped = shard.core.metrics().sql_filtered_out;
            let (found, _) = read_all(&mut shard, topic, sql, ends);
            assert_eq!(found, expected, "{sql}");
            let skipped = shard.core.metrics().sql_filtered_out - skipped;
            assert_eq!(skipped, COUNT - expected.len() as u64, "{sql}: counted");
        }
        assert_eq!(shard.transfers, 0, "a run from the file may hold messages that do not match");
        assert!(shard.reads > 0);
        shard = TestShard::open(ShardConfig { read_cache_bytes, ..config() }, files.clone());
    }
}

#[test]
fn records_that_their_tag_excludes_are_not_read() {
    let (mut shard, topic) = TestShard::with_topic(config(), "t", QUEUES);
    let files = shard.files.clone();
    fill(&mut shard, topic, 0..1000, 600);
    let mut shard = TestShard::open(config(), files);
    let (found, _) = read_all(&mut shard, topic, "TAGS = 'none' AND n > 5", [500, 500]);
    assert!(found.is_empty());
    assert_eq!(shard.reads, 0);
    let (found, _) = read_all(&mut shard, topic, "TAGS = 'none' OR n = 5", [500, 500]);
    assert_eq!(found, [5]);
    assert!(shard.reads > 0);
}

/// A long poll returns when a matching message arrives, and not before its timeout otherwise.
#[test]
fn a_long_poll_waits_for_a_message_that_matches() {
    let (mut shard, topic) = TestShard::with_topic(config(), "t", QUEUES);
    let queue = [FetchQueue::new(topic, 0, 0, 0, 1, 0)];
    let sent = send_fetch(&mut shard, &["n = 8"], &queue, 10_000);
    fill(&mut shard, topic, 0..8, 10);
    assert!(shard.take_response(sent).is_none());
    let mut run = Vec::new();
    append_message(topic, 0, 8, 10, &mut run);
    shard.produce(topic, 0, &run, 1, Flush::Sync);
    let response = shard.response_after_turn(sent);
    assert_eq!((body_numbers(&response.records), next_offset(&response, 0)), (vec![8], Some(5)));
    assert_eq!(shard.core.metrics().sql_filtered_out, 4);
    // After the timeout, the response says how far the shard has scanned.
    let sent = send_fetch(&mut shard, &["n = 9"], &queue, 1000);
    assert!(shard.take_response(sent).is_none());
    shard.advance(1000);
    let response = shard.take_response(sent).unwrap();
    assert_eq!((response.records.len(), next_offset(&response, 0)), (0, Some(5)));
}

/// promise: isolation. A fetch costs a bounded amount of work, and always makes progress.
#[test]
fn a_filter_does_bounded_work_and_continues_where_it_stopped() {
    let config = ShardConfig { tail_cache_bytes: 64 << 20, segment_bytes: 64 << 20, ..config() };
    let (mut shard, topic) = TestShard::with_topic(config.clone(), "t", QUEUES);
    let files = shard.files.clone();
    fill(&mut shard, topic, 0..8000, 8);
    let terms = vec!["region CONTAINS 'x'"; 150].join(" OR ");
    let ends = [4000, 4000];
    let some = "n = 7999";
    let (found, cheap) = read_all(&mut shard, topic, some, ends);
    assert_eq!(found, [7999]);
    assert!((5..20).contains(&cheap), "{cheap}");
    let (found, costly) = read_all(&mut shard, topic, &terms, ends);
    assert!(found.is_empty());
    assert!((cheap * 3..500).contains(&costly), "{costly}");
    // The same holds for reads from disk, even if nothing that was read is kept.
    for read_cache_bytes in [16 << 20, 0] {
        let config = ShardConfig { read_cache_bytes, ..config.clone() };
        let mut shard = TestShard::open(config, files.clone());
        assert_eq!(read_all(&mut shard, topic, some, ends).0, [7999]);
        assert!(read_all(&mut shard, topic, &terms, ends).0.is_empty());
    }
    // One message costs more than a fetch may spend. The fetch still makes progress.
    let value = "y".repeat(30_000);
    let mut run = Vec::new();
    for body in [8000u64, 8001, 8002] {
        let body = body.to_le_bytes();
        let properties = [("region", value.as_str())];
        let spec = MessageSpec { body: &body, properties: &properties, ..MessageSpec::default() };
        RecordBuilder::new().append(&mut run, topic, 0, &spec).unwrap();
    }
    shard.produce(topic, 0, &run, 3, Flush::Sync);
    shard.handle(Input::TurnEnd);
    assert!(read_all(&mut shard, topic, &terms, [4003, 4000]).0.is_empty());
    let all = format!("{terms} OR region STARTSWITH 'yyy'");
    assert_eq!(read_all(&mut shard, topic, &all, [4003, 4000]).0, [8000, 8001, 8002]);
    let mut shard = TestShard::open(config, files);
    assert_eq!(read_all(&mut shard, topic, &all, [4003, 4000]).0, [8000, 8001, 8002]);
}

/// The broker does not apply filters to what it cannot verify: the consumer sets it aside.
#[test]
fn a_corrupt_payload_goes_to_the_consumer() {
    let (mut shard, topic) = TestShard::with_topic(config(), "t", QUEUES);
    let files = shard.files.clone();
    fill(&mut shard, topic, 0..400, 600);
    shard.handle(Input::Stop);
    let mut corrupted = 0;
    for file in files.0.borrow_mut().values_mut() {
        // Corrupt one byte in the body of each of these messages.
        for n in [100u64, 101, 301] {
            let body = numbered_body(n, 64);
            if let Some(at) = file.windows(64).position(|window| window == body) {
                file[at + 10] ^= 1;
                corrupted += 1;
            }
        }
    }
    assert_eq!(corrupted, 3);
    let mut shard = TestShard::open(config(), files);
    let mut seen = Vec::new();
    for queue in 0..QUEUES {
        let mut at = 0;
        while at < 200 {
            let queues = [FetchQueue::new(topic, queue, at, 0, 1, 0)];
            let sent = send_fetch(&mut shard, &["n = 5"], &queues, 0);
            let response = shard.take_response(sent).unwrap();
            at = next_offset(&response, queue).unwrap();
            for found in record::records(&response.records) {
                let found = found.unwrap();
                let number = found.header.offset.get() * u64::from(QUEUES) + u64::from(queue);
                seen.push((number, found.check_payload().is_ok()));
            }
        }
    }
    seen.sort_unstable();
    assert_eq!(seen, [(5, true), (100, false), (101, false), (301, false)]);
}

#[test]
fn several_filters_side_by_side() {
    let (mut shard, topic) = TestShard::with_topic(config(), "t", QUEUES);
    fill(&mut shard, topic, 0..20, 10);
    let queues = [FetchQueue::new(topic, 0, 0, 0, 2, 0), FetchQueue::new(topic, 1, 0, 0, 1, 0)];
    let sent = send_fetch(&mut shard, &["n < 10", "n >= 10"], &queues, 0);
    let mut found = body_numbers(&shard.take_response(sent).unwrap().records);
    found.sort_unstable();
    assert_eq!(found, [1, 3, 5, 7, 9, 10, 12, 14, 16, 18]);
}

fn error_of(response: &TestResponse) -> (Status, String) {
    (response.status, response.error_message())
}

/// SQL92: the error for a bad expression shows the position of
/// the fault.
#[test]
fn bad_filters_are_rejected() {
    let (mut shard, topic) = TestShard::with_topic(config(), "t", QUEUES);
    let queues = [FetchQueue::new(topic, 0, 0, 0, 1, 0)];
    let sent = send_fetch(&mut shard, &["n > 'x'"], &queues, 0);
    let (status, text) = error_of(&shard.take_response(sent).unwrap());
    assert_eq!(status, Status::BadFilter);
    assert!(text.contains("byte 4") && text.ends_with("n > 'x'\n    ^"), "{text}");
    let sent = send_fetch(&mut shard, &["("; 1000], &queues, 0);
    assert_eq!(error_of(&shard.take_response(sent).unwrap()).0, Status::BadFilter);
    let long = format!("a = '{}'", "x".repeat(4000));
    let sent = send_fetch(&mut shard, &[long.as_str(); 20], &queues, 0);
    assert_eq!(error_of(&shard.take_response(sent).unwrap()).0, Status::TooMany);
    let both = shard.call(Opcode::Fetch, &[], |fbb| {
        let hashes = Some(fbb.create_vector(&[1u32]));
        let sql = Some(fbb.create_string("a = 1"));
        let filter = TagFilter::create(fbb, &TagFilterArgs { hashes, sql });
        let filters = Some(fbb.create_vector(&[filter]));
        let queues = Some(fbb.create_vector(&queues));
        Fetch::create(fbb, &FetchArgs { queues, filters, ..FetchArgs::default() })
    });
    assert_eq!(error_of(&both).0, Status::BadRequest);
    let response = heartbeat(&mut shard, 1, FilterKind::Sql92, "region =");
    let (status, text) = error_of(&response);
    assert_eq!(status, Status::BadFilter);
    assert!(text.contains("topic t") && text.ends_with("region =\n        ^"), "{text}");
}

/// Each limit of a filter is a setting, and applies wherever a filter is given.
#[test]
fn too_many_tags_are_rejected_wherever_a_filter_is_given() {
    let limits = ShardConfig { filter_tags: 3, fetch_filters: 2, filter_bytes: 20, ..config() };
    let (mut shard, topic) = TestShard::with_topic(limits, "t", QUEUES);
    let assert_rejected = |response: &TestResponse, words: &[&str]| {
        let (status, text) = error_of(response);
        assert_eq!(status, Status::TooMany, "{text}");
        assert!(words.iter().all(|word| text.contains(word)), "{text}");
    };
    let tags = ["4 tags", "at most 3", "max_filter_tags"];
    let joined = heartbeat(&mut shard, 1, FilterKind::Tags, "a || b || c");
    let group = joined.read_ok::<GroupHeartbeatAnswer>().group();
    assert_rejected(&heartbeat(&mut shard, 1, FilterKind::Tags, "a || b || c || d"), &tags);
    let queue = FetchQueue::new(topic, 0, 0, 0, 1, 0);
    let filters = [FilterSpec::TagHashes(&[1u32, 2, 3, 4])];
    let fetch = shard.call_fetch(&[queue], &filters, FetchArgs::default());
    assert_rejected(&fetch, &tags);
    let count = shard.call(Opcode::CountMessages, &[], |fbb| {
        let hashes = Some(fbb.create_vector(&[1u32, 2, 3, 4]));
        let filter = Some(TagFilter::create(fbb, &TagFilterArgs { hashes, sql: None }));
        CountMessages::create(fbb, &CountMessagesArgs { topic, filter, ..Default::default() })
    });
    assert_rejected(&count, &tags);
    let pop = shard.call(Opcode::Pop, &[], |fbb| {
        let tags = Some(fbb.create_vector(&[1u32, 2, 3, 4]));
        let args = PopArgs { group, topic, tags, invisible_ms: 10_000, ..PopArgs::default() };
        Pop::create(fbb, &args)
    });
    assert_rejected(&pop, &tags);
    let sent = send_fetch(&mut shard, &["a = 1"; 3], &[queue], 0);
    assert_rejected(
        &shard.take_response(sent).unwrap(),
        &["3 filters", "at most 2", "max_fetch_filters"],
    );
    let sent = send_fetch(&mut shard, &["a = 1234567"; 2], &[queue], 0);
    assert_rejected(
        &shard.take_response(sent).unwrap(),
        &["22 bytes", "at most 20", "max_filter_bytes"],
    );
}

fn heartbeat(
    shard: &mut TestShard,
    member: u64,
    kind: FilterKind,
    expression: &str,
) -> TestResponse {
    let heartbeat = HeartbeatSpec::new("g", MemberId::new(0, member), &["t"]);
    HeartbeatSpec { filter: Some((kind, expression)), session_timeout_ms: 10_000, ..heartbeat }
        .call(shard)
}

/// Adjacent messages are sent in one piece, but never with messages that another queue's filter
/// left out.
#[test]
fn a_message_that_a_filter_leaves_out_is_not_sent_with_another_queue() {
    let (mut shard, topic) = TestShard::with_topic(config(), "t", QUEUES);
    // In the log, messages 0 and 1 of the first queue come directly before 2 and 3 of the second.
    for (queue, numbers) in [(0, 0..2), (1, 2..4)] {
        let mut run = Vec::new();
        numbers.for_each(|n| append_message(topic, queue, n, 100, &mut run));
        shard.produce(topic, queue, &run, 2, Flush::Sync);
    }
    shard.handle(Input::TurnEnd);
    // This is repeated, because the first queue of a response changes.
    for _ in 0..4 {
        let queues = [FetchQueue::new(topic, 0, 0, 0, 1, 0), fetch_from(topic, 1, 0)];
        let sent = send_fetch(&mut shard, &["n = 0"], &queues, 0);
        let response = shard.take_response(sent).expect("answered at once");
        let mut all = body_numbers(&response.records);
        all.sort_unstable();
        assert_eq!(all, [0, 2, 3]);
    }
}
