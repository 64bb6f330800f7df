//! Fixed topics: the layout is kept, reaches all brokers, and alone sets the number of queues.

use crate::definitions::sync_definitions;
use crate::harness::{TestShard, build_batch, config};
use ringmq_core::ShardConfig;
use ringmq_schema::admin::*;
use ringmq_schema::error::Status;
use ringmq_schema::layout::{LayoutError, TopicLayout};
use ringmq_schema::limits::{LAYOUT_BYTES_MAX, MOVED_QUEUES_MAX, QUEUES_PER_TOPIC_MAX};
use ringmq_schema::move_terms::{BrokerStorageProfile, PROFILE_TOPICS_MAX};
use ringmq_schema::moves;
use ringmq_schema::opcode::Opcode;

const CREATE: Opcode = Opcode::CreateTopic;
const ALTER: Opcode = Opcode::AlterTopic;

fn open_home_shard(name: &str) -> TestShard {
    let broker = name.to_owned();
    let log_id = name.bytes().map(u64::from).sum();
    TestShard::empty(ShardConfig { broker, log_id, ..config() })
}

fn layout(brokers: &[(&str, u32)]) -> Result<TopicLayout, LayoutError> {
    TopicLayout::new(brokers.iter().map(|&(name, queues)| (name.into(), queues)).collect())
}

fn topic_args_with_queues(count: u32) -> TopicArgs<'static> {
    TopicArgs { read_queues: count, write_queues: count, shared: true, ..TopicArgs::default() }
}

/// Creates or alters topic `t`.
fn upsert_topic(
    shard: &mut TestShard,
    opcode: Opcode,
    args: &TopicArgs<'_>,
    layout: Option<&[u8]>,
) -> Status {
    let Some(layout) = layout else { return shard.upsert_topic(opcode, "t", args).status };
    // A request with a layout names no fields.
    let response = shard.call(opcode, &[], |fbb| {
        let name = Some(fbb.create_string("t"));
        let layout = Some(fbb.create_vector(layout));
        let topic = Some(Topic::create(fbb, &TopicArgs { name, layout, ..*args }));
        CreateTopic::create(fbb, &CreateTopicArgs { topic })
    });
    response.status
}

fn set_fixed_layout(shard: &mut TestShard, layout: &TopicLayout) -> Status {
    // Clients of 0.5.0 mark a layout in the permission.
    let args = TopicArgs { permission: 8, ..TopicArgs::default() };
    upsert_topic(shard, ALTER, &args, Some(&layout.to_bytes()))
}

fn describe<T>(shard: &mut TestShard, read: impl Fn(Topic<'_>) -> T) -> T {
    read(shard.describe_topic("t").topic())
}

/// Read queues, write queues and layout of topic `t`.
fn queue_layout(shard: &mut TestShard) -> (u32, u32, Option<TopicLayout>) {
    describe(shard, |topic| {
        let layout = topic.layout().map(|bytes| TopicLayout::from_bytes(bytes.bytes()).unwrap());
        (topic.read_queues(), topic.write_queues(), layout)
    })
}

fn send(shard: &mut TestShard, topic: u32, count: u32) -> Status {
    shard.try_store(topic, 0, &build_batch(topic, 0, 0, count.into(), 1000), count).status
}

#[test]
fn a_layout_is_read_from_its_record_and_from_a_snapshot() {
    let layout = layout(&[("broker-a", 2), ("broker-b", 3)]).unwrap();
    let snapshot_bytes = 64 << 10;
    let retention_ms = 1_000;
    let config = ShardConfig { snapshot_bytes, retention_ms, snapshot_interval_ms: 0, ..config() };
    for latest_per_key in [false, true] {
        let mut shard = TestShard::empty(config.clone());
        // Clients of 0.5.0 mark compaction in the permission.
        let permission = 6 | u8::from(latest_per_key);
        let args = TopicArgs { latest_per_key, permission, ..topic_args_with_queues(2) };
        assert_eq!(upsert_topic(&mut shard, CREATE, &args, None), Status::Ok);
        assert_eq!(set_fixed_layout(&mut shard, &layout), Status::Ok);
        let mut shard = shard.reopen();
        assert_eq!(queue_layout(&mut shard), (2, 2, Some(layout.clone())));
        let filler = shard.create_topic("filler", 1);
        let first = *shard.files.0.borrow().keys().next().unwrap();
        let is_record_gone = (0..300).any(|_| {
            assert_eq!(send(&mut shard, filler, 50), Status::Ok);
            shard.advance(10_000);
            !shard.files.0.borrow().contains_key(&first)
        });
        assert!(is_record_gone);
        let mut shard = shard.reopen();
        assert_eq!(queue_layout(&mut shard), (2, 2, Some(layout.clone())));
        assert_eq!(describe(&mut shard, |topic| topic.latest_per_key()), latest_per_key);
    }
}

#[test]
fn the_layout_reaches_all_brokers_and_only_those_in_it_have_write_queues() {
    let layout = layout(&[("a", 2), ("b", 4)]).unwrap();
    let [mut a, mut b, mut outside, mut new] = ["a", "b", "outside", "new"].map(open_home_shard);
    assert_eq!(upsert_topic(&mut a, CREATE, &topic_args_with_queues(2), None), Status::Ok);
    sync_definitions(&mut a, &mut b);
    sync_definitions(&mut a, &mut outside);
    let own = TopicArgs { shared: false, ..topic_args_with_queues(4) };
    assert_eq!(upsert_topic(&mut b, ALTER, &own, None), Status::Ok);
    assert_eq!(set_fixed_layout(&mut a, &layout), Status::Ok);
    // A later change of a broker that does not have the layout.
    let later = TopicArgs { retention_ms: 5, ..topic_args_with_queues(9) };
    assert_eq!(upsert_topic(&mut outside, ALTER, &later, None), Status::Ok);
    sync_definitions(&mut outside, &mut a);
    assert_eq!(describe(&mut a, |topic| topic.retention_ms()), 5);
    for other in [&mut b, &mut outside, &mut new] {
        sync_definitions(&mut a, other);
    }
    sync_definitions(&mut new, &mut a);
    let mut replaced = open_home_shard("b");
    sync_definitions(&mut new, &mut replaced);
    let shapes = [a, b, outside, new, replaced].map(|mut shard| queue_layout(&mut shard));
    let expected = [(2, 2), (4, 4), (9, 0), (0, 0), (4, 4)];
    assert_eq!(shapes, expected.map(|(read, write)| (read, write, Some(layout.clone()))));
}

#[test]
fn brokers_that_fixed_a_topic_differently_agree_on_the_greater_layout() {
    let small = layout(&[("b", 4)]).unwrap();
    let large = layout(&[("a", 2), ("b", 2)]).unwrap();
    let [mut a, mut b] = ["a", "b"].map(open_home_shard);
    for (shard, count, layout) in [(&mut a, 2, &large), (&mut b, 4, &small)] {
        assert_eq!(upsert_topic(shard, CREATE, &topic_args_with_queues(count), None), Status::Ok);
        assert_eq!(set_fixed_layout(shard, layout), Status::Ok);
    }
    sync_definitions(&mut b, &mut a);
    sync_definitions(&mut a, &mut b);
    assert_eq!(queue_layout(&mut a), (2, 2, Some(large.clone())));
    assert_eq!(queue_layout(&mut b), (4, 2, Some(large)));
}

#[test]
fn no_request_and_no_drain_changes_the_queues_of_a_fixed_topic() {
    let other = layout(&[("a", 2)]).unwrap();
    let layout = layout(&[("a", 2), ("b", 4)]).unwrap();
    let mut a = open_home_shard("a");
    assert_eq!(set_fixed_layout(&mut a, &layout), Status::UnknownTopic);
    assert_eq!(upsert_topic(&mut a, CREATE, &topic_args_with_queues(0), None), Status::BadRequest);
    assert_eq!(upsert_topic(&mut a, CREATE, &topic_args_with_queues(2), None), Status::Ok);
    assert_eq!(
        [set_fixed_layout(&mut a, &layout), set_fixed_layout(&mut a, &layout)],
        [Status::Ok; 2]
    );
    assert_eq!(set_fixed_layout(&mut a, &other), Status::TopicExists);
    assert_eq!(upsert_topic(&mut a, CREATE, &topic_args_with_queues(2), None), Status::Ok);
    assert_eq!(upsert_topic(&mut a, CREATE, &topic_args_with_queues(3), None), Status::TopicExists);
    assert_eq!(upsert_topic(&mut a, ALTER, &topic_args_with_queues(3), None), Status::BadRequest);
    let more_read = TopicArgs { read_queues: 8, ..topic_args_with_queues(2) };
    assert_eq!(upsert_topic(&mut a, ALTER, &more_read, None), Status::BadRequest);
    // The request that broker b gets, too.
    assert_eq!(upsert_topic(&mut a, ALTER, &topic_args_with_queues(4), None), Status::Ok);
    assert_eq!(queue_layout(&mut a), (2, 2, Some(layout)));
    let fixed = describe(&mut a, |topic| topic.id());
    let plain = a.create_topic("plain", 1);
    a.call(Opcode::DrainBroker, &[], |fbb| {
        DrainBroker::create(fbb, &DrainBrokerArgs { drained: true, retired: false })
    });
    assert_eq!([send(&mut a, fixed, 1), send(&mut a, plain, 1)], [Status::Ok, Status::NotWritable]);
}

#[test]
fn a_malformed_layout_is_rejected() {
    let mut a = open_home_shard("a");
    assert_eq!(upsert_topic(&mut a, CREATE, &topic_args_with_queues(2), None), Status::Ok);
    let bytes = layout(&[("a", 2)]).unwrap().to_bytes();
    for end in 0..bytes.len() {
        assert_eq!(
            upsert_topic(&mut a, ALTER, &topic_args_with_queues(2), Some(&bytes[..end])),
            Status::BadRequest
        );
    }
    assert_eq!(
        upsert_topic(&mut a, ALTER, &topic_args_with_queues(2), Some(&bytes.repeat(2))),
        Status::BadRequest
    );
    assert_eq!(queue_layout(&mut a), (2, 2, None));
    assert_eq!(layout(&[("b", 1), ("a", 1)]), Err(LayoutError::Names));
    for count in [0, QUEUES_PER_TOPIC_MAX + 1] {
        assert_eq!(layout(&[("a", count)]), Err(LayoutError::Queues("a".into(), count)));
    }
    let named = |bytes: usize| layout(&[(&"a".repeat(bytes - 6), 1)]).map(drop);
    assert_eq!(named(LAYOUT_BYTES_MAX), Ok(()));
    assert_eq!(named(LAYOUT_BYTES_MAX + 1), Err(LayoutError::TooLong(LAYOUT_BYTES_MAX + 1)));
}

fn broker_a_with_fixed_topic(args: &TopicArgs<'_>) -> TestShard {
    let mut a = open_home_shard("a");
    assert_eq!(upsert_topic(&mut a, CREATE, args, None), Status::Ok);
    assert_eq!(set_fixed_layout(&mut a, &layout(&[("a", 2)]).unwrap()), Status::Ok);
    a
}

/// Multiplies the two queues of [`broker_a_with_fixed_topic`].
fn multiply_queues(shard: &mut TestShard, factor: u32, opens: bool) -> Status {
    let response = shard.call(Opcode::GrowTopic, &[], |fbb| {
        let topic = Some(fbb.create_string("t"));
        let layout = Some(fbb.create_vector(&layout(&[("a", 2)]).unwrap().to_bytes()));
        moves::GrowTopic::create(
            fbb,
            &moves::GrowTopicArgs { topic, layout, factor, opens, ends: None },
        )
    });
    response.status
}

/// Begins or cancels a move. `CancelMoves` has the first field of this table.
fn request_move(shard: &mut TestShard, opcode: Opcode, has_terms: bool) -> (Status, String) {
    let response = shard.call(opcode, &[], |fbb| {
        let [topic, broker, peer] = ["t", "a", "b"].map(|name| Some(fbb.create_string(name)));
        let entry =
            moves::Move::create(fbb, &moves::MoveArgs { broker, peer, ..Default::default() });
        let moves = Some(fbb.create_vector(&[entry]));
        let terms = moves::MoveTerms::new(1, 0);
        let terms = moves::TargetTermsArgs { target: peer, terms: Some(&terms) };
        let terms = moves::TargetTerms::create(fbb, &terms);
        let terms = has_terms.then(|| fbb.create_vector(&[terms]));
        moves::BeginMoves::create(fbb, &moves::BeginMovesArgs { topic, moves, terms })
    });
    let is_ok = response.status == Status::Ok;
    (response.status, if is_ok { String::new() } else { response.error_message() })
}

fn move_first_queue(shard: &mut TestShard, opcode: Opcode) {
    assert_eq!(request_move(shard, opcode, true), (Status::Ok, String::new()));
}

#[test]
fn a_move_without_terms_is_refused_with_a_remedy() {
    let (mut shard, _) = TestShard::with_topic(config(), "t", 1);
    let (status, message) = request_move(&mut shard, Opcode::BeginMoves, false);
    assert_eq!(status, Status::Unsupported);
    assert!(message.contains("older than 0.5.0: upgrade it"), "{message}");
}

#[test]
fn an_interrupted_growth_is_completed_by_repeating_it() {
    for has_places in [false, true] {
        let mut a = broker_a_with_fixed_topic(&topic_args_with_queues(2));
        let mut other = open_home_shard("other");
        if has_places {
            move_first_queue(&mut a, Opcode::BeginMoves);
            move_first_queue(&mut a, Opcode::CancelMoves);
        }
        sync_definitions(&mut a, &mut other);
        assert_eq!(multiply_queues(&mut a, 3, false), Status::Ok);
        let mut a = a.reopen();
        sync_definitions(&mut other, &mut a);
        assert_eq!(queue_layout(&mut a), (6, 2, layout(&[("a", 2)]).ok()));
        for opens in [false, true, false, true] {
            assert_eq!(multiply_queues(&mut a, 3, opens), Status::Ok);
        }
        assert_eq!(multiply_queues(&mut a, 2, true), Status::BadRequest);
        let mut a = a.reopen();
        sync_definitions(&mut other, &mut a);
        sync_definitions(&mut a, &mut other);
        assert_eq!(queue_layout(&mut a), (6, 6, layout(&[("a", 6)]).ok()));
        assert_eq!(queue_layout(&mut other), (0, 0, layout(&[("a", 6)]).ok()));
    }
}

#[test]
fn growth_is_rejected_where_keys_or_limits_forbid_it() {
    for args in [
        TopicArgs { latest_per_key: true, ..topic_args_with_queues(2) },
        TopicArgs { message_type: MessageType::Fifo, ..topic_args_with_queues(2) },
        TopicArgs { message_type: MessageType::Priority, ..topic_args_with_queues(2) },
    ] {
        assert_eq!(
            multiply_queues(&mut broker_a_with_fixed_topic(&args), 2, true),
            Status::BadRequest
        );
    }
    let mut a = broker_a_with_fixed_topic(&topic_args_with_queues(2));
    for factor in [0, QUEUES_PER_TOPIC_MAX, u32::MAX] {
        assert_eq!(multiply_queues(&mut a, factor, true), Status::BadRequest);
    }
    move_first_queue(&mut a, Opcode::BeginMoves);
    assert_eq!(multiply_queues(&mut a, 2, true), Status::BadRequest);
    move_first_queue(&mut a, Opcode::CancelMoves);
    let factor_max = MOVED_QUEUES_MAX as u32 / 2;
    assert_eq!(multiply_queues(&mut a, factor_max + 1, true), Status::TooMany);
    assert_eq!(queue_layout(&mut a), (2, 2, layout(&[("a", 2)]).ok()));
    assert_eq!(multiply_queues(&mut a, factor_max, true), Status::Ok);
}

#[test]
fn a_profile_has_a_limited_number_of_topics() {
    let mut a = broker_a_with_fixed_topic(&topic_args_with_queues(2));
    let statuses = [PROFILE_TOPICS_MAX, PROFILE_TOPICS_MAX + 1].map(|count| {
        a.call(Opcode::QueryProfile, &[], |fbb| {
            BrokerStorageProfile::build_query(fbb, &vec!["t"; count])
        })
        .status
    });
    assert_eq!(statuses, [Status::Ok, Status::TooMany]);
}
