//! A peer's tombstone covers only data older than itself, and what it removes stays in the trash
//! for a limited time.

use crate::definitions::{query_definitions, sync_definitions, take_definition};
use crate::harness::{MemoryFiles, START, TestShard, encode, walk_segments};
use crate::pop::PopSpec;
use crate::start_offsets::MultiShardBroker;
use ringmq_core::discard::DiscardReason;
use ringmq_core::interface::MetadataSyncStatus;
use ringmq_core::offline::{TrashScan, WalkEvent};
use ringmq_core::{HostStats, Input, ShardConfig};
use ringmq_schema::admin::*;
use ringmq_schema::build::MessageSpec;
use ringmq_schema::consume::CommitEntry;
use ringmq_schema::error::Status;
use ringmq_schema::layout::TopicLayout;
use ringmq_schema::moves::{AcceptMove, AcceptMoveArgs, Move, MoveArgs};
use ringmq_schema::opcode::Opcode;
use ringmq_schema::placement::shard_of_queue;
use ringmq_schema::places::{QueuePlace, QueuePlaces};
use ringmq_schema::produce::Flush;
use ringmq_schema::record::{FLAG_DELAYED, RecordRef};
use ringmq_schema::retry::{EmptyTrash, EmptyTrashArgs, ListTrash, ListTrashAnswer, ListTrashArgs};
use std::ops::Range;

const SEGMENT_BYTES: u64 = 128 << 10;
const MESSAGE_BYTES: usize = 12_000;
const GRACE_MS: u64 = 3_600_000;
const RETENTION_MS: u64 = 10 * GRACE_MS;

fn config() -> ShardConfig {
    ShardConfig {
        broker: "a".to_owned(),
        segment_bytes: SEGMENT_BYTES,
        unit_bytes: 32 << 10,
        small_unit_bytes: 16 << 10,
        hole_bytes_min: 8 << 10,
        snapshot_bytes: SEGMENT_BYTES,
        snapshot_interval_ms: 0,
        clock_hold_ms: 0,
        retention_ms: RETENTION_MS,
        deletion_grace_ms: GRACE_MS,
        clock_skew_ms: 0,
        ..crate::harness::config()
    }
}

fn open_shard() -> TestShard {
    TestShard::empty(config())
}

fn send(shard: &mut TestShard, topic: u32, numbers: Range<u64>) {
    for number in numbers {
        shard.store_numbered(topic, 0, number, 1, MESSAGE_BYTES);
    }
}

/// Creates or alters the topic `t` for all brokers.
fn define_topic(shard: &mut TestShard, opcode: Opcode, args: &TopicArgs<'_>) -> u32 {
    let args = TopicArgs { read_queues: 1, write_queues: 1, shared: true, ..*args };
    shard.upsert_topic(opcode, "t", &args).topic().id()
}

fn retention(retention_ms: u64) -> TopicArgs<'static> {
    TopicArgs { retention_ms, ..Default::default() }
}

fn create_topic(shard: &mut TestShard) -> u32 {
    define_topic(shard, Opcode::CreateTopic, &TopicArgs::default())
}

/// Reads the definition of a topic or group, if it exists.
fn definition<T>(shard: &mut TestShard, name: &str, read: fn(Definition<'_>) -> T) -> Option<T> {
    let page = query_definitions(shard, 0);
    let mut all = page.read::<Definitions>().definitions()?.iter();
    let is_named = |it: &Definition<'_>| {
        it.topic().map(|topic| topic.name()).or(it.group().map(|group| group.name())) == Some(name)
    };
    all.find(is_named).map(read)
}

fn incarnation_of(shard: &mut TestShard, name: &str) -> Option<u64> {
    definition(shard, name, |it| it.life())
}

/// A deletion of a topic or group on another broker, which this broker learns of later.
struct PeerTombstone<'a> {
    name: &'a str,
    is_group: bool,
    incarnation: u64,
    deletion_stamp: u64,
}

impl PeerTombstone<'_> {
    /// A tombstone for the current incarnation of `name`, newer than everything that the shard has
    /// stored so far.
    fn for_current_incarnation<'a>(shard: &mut TestShard, name: &'a str) -> PeerTombstone<'a> {
        let (incarnation, is_group) =
            definition(shard, name, |it| (it.life(), it.group().is_some())).unwrap();
        let changed = (shard.now.wall_ms as u64 + 5) << 16;
        shard.advance(10);
        PeerTombstone { name, is_group, incarnation, deletion_stamp: changed }
    }

    fn deliver_to(&self, shard: &mut TestShard) {
        let response = take_definition(shard, |fbb| {
            let name = Some(fbb.create_string(self.name));
            DefinitionArgs {
                deleted_topic: name.filter(|_| !self.is_group),
                deleted_group: name.filter(|_| self.is_group),
                life: self.incarnation,
                changed: self.deletion_stamp,
                ..Default::default()
            }
        });
        assert_eq!(response.status, Status::Ok);
        shard.advance(0);
    }
}

fn delete_on_peer(shard: &mut TestShard, name: &str) {
    PeerTombstone::for_current_incarnation(shard, name).deliver_to(shard);
}

/// Delivers a peer's definition that places the queue of this incarnation of topic `t` on broker b.
fn move_to_peer(shard: &mut TestShard, incarnation: u64) {
    move_queue_to_peer(shard, incarnation, 1, 0);
}

/// The same for one queue of a topic with `count` queues.
fn move_queue_to_peer(shard: &mut TestShard, incarnation: u64, count: u32, queue: u32) {
    let layout = TopicLayout::new(vec![("a".into(), count)]).unwrap().to_bytes();
    let place =
        QueuePlace { generation: 1, host: "b".into(), number_on_host: queue, arrival: None };
    let places = QueuePlaces::default().with_created_count(&"a".into(), count, 1);
    let places = places.with_created_count(&"b".into(), 0, 1);
    let places = places.with_place(&("a".into(), queue), &place);
    take_definition(shard, |fbb| {
        let args = TopicArgs {
            name: Some(fbb.create_string("t")),
            layout: Some(fbb.create_vector(&layout)),
            places: places.write(fbb),
            read_queues: count,
            write_queues: count,
            ..Default::default()
        };
        let topic = Some(Topic::create(fbb, &args));
        DefinitionArgs { topic, life: incarnation, changed: incarnation, ..Default::default() }
    });
}

/// A shard with the messages 0 to 39 of `t` in its trash.
fn open_with_trash(config: ShardConfig, reason: DiscardReason) -> TestShard {
    let mut shard = TestShard::empty(config);
    let topic = create_topic(&mut shard);
    send(&mut shard, topic, 0..40);
    let incarnation = incarnation_of(&mut shard, "t").unwrap();
    match reason {
        DiscardReason::Conflict => move_to_peer(&mut shard, incarnation),
        _ => delete_on_peer(&mut shard, "t"),
    }
    assert_eq!(trashed_count(&shard, reason), 40);
    shard
}

fn trashed_count(shard: &TestShard, reason: DiscardReason) -> u64 {
    shard.core.metrics().trashed.count(reason)
}

fn list_trash<T>(shard: &mut TestShard, skip: u32, read: fn(ListTrashAnswer<'_>) -> T) -> T {
    let args = ListTrashArgs { name: None, skip };
    let response = shard.call(Opcode::ListTrash, &[], |fbb| ListTrash::create(fbb, &args));
    read(response.read::<ListTrashAnswer>())
}

fn topics_surviving_deletion(shard: &mut TestShard) -> usize {
    list_trash(shard, 0, |it| it.survivors().unwrap().len())
}

fn walk_records(shard: &TestShard, visit: &mut dyn FnMut(&RecordRef<'_>)) {
    walk_segments(&shard.files.0.borrow(), None, |event| {
        if let WalkEvent::Record { record, .. } = event {
            visit(&record);
        }
    });
}

/// The numbers of the messages that `ringmq log trash` finds in the files.
fn trashed_numbers_in_files(shard: &TestShard) -> Vec<u64> {
    let mut trash = TrashScan::default();
    walk_records(shard, &mut |record| trash.add_record(record));
    let mut found = Vec::new();
    walk_records(shard, &mut |record| {
        if trash.entries().any(|entry| trash.entry_contains(entry, record)) {
            let body = record.message().unwrap().body().unwrap().bytes();
            found.push(u64::from_le_bytes(body[..8].try_into().unwrap()));
        }
    });
    found
}

/// Writes several segments and snapshots, whose messages expire at once.
fn write_expiring_segments(shard: &mut TestShard) {
    let filler = shard.create_expiring_topic("filler", 1, 1_000);
    for _ in 0..16 {
        send(shard, filler, 0..5);
        shard.advance(1_000);
    }
}

fn has_first_segment(shard: &TestShard) -> bool {
    shard.files.0.borrow().contains_key(&0)
}

#[test]
fn a_tombstone_covers_only_older_messages() {
    let mut peer = TestShard::empty(ShardConfig { log_id: 5, ..config() });
    let mut shard = open_shard();
    let topic = create_topic(&mut shard);
    sync_definitions(&mut shard, &mut peer);
    send(&mut shard, topic, 0..25);
    peer.advance(10);
    peer.delete_topic("t");
    shard.advance(20);
    send(&mut shard, topic, 25..50);
    for _ in 0..2 {
        sync_definitions(&mut peer, &mut shard);
        shard.advance_in_steps(20, 0);
        sync_definitions(&mut shard, &mut peer);
        assert_eq!(shard.read_queue(topic, 0, 0), Vec::from_iter(25..50));
        assert_eq!(
            (incarnation_of(&mut peer, "t"), topics_surviving_deletion(&mut shard)),
            (None, 1)
        );
        write_expiring_segments(&mut shard);
        assert_eq!(trashed_numbers_in_files(&shard), Vec::from_iter(0..25));
        shard = shard.reopen();
    }
    create_topic(&mut peer);
    sync_definitions(&mut peer, &mut shard);
    assert_eq!(
        (incarnation_of(&mut shard, "t"), topics_surviving_deletion(&mut shard)),
        (incarnation_of(&mut peer, "t"), 0)
    );
    assert_eq!(shard.read_queue(topic, 0, 0).len(), 25);
}

#[test]
fn a_topic_survives_a_tombstone_with_a_newer_alter_delayed_message_or_half_message() {
    let uses: [fn(&mut TestShard, u32); 3] = [
        |shard, _| _ = define_topic(shard, Opcode::AlterTopic, &retention(7)),
        |shard, topic| {
            _ = crate::timers::send_delayed(shard, topic, &[(1, shard.now.wall_ms + 900_000)], 100)
        },
        |shard, topic| _ = crate::transactions::send_half(shard, topic, 1),
    ];
    for (index, use_topic) in uses.into_iter().enumerate() {
        for is_newer in [false, true] {
            let mut shard = open_shard();
            let topic = create_topic(&mut shard);
            let earlier = PeerTombstone::for_current_incarnation(&mut shard, "t");
            use_topic(&mut shard, topic);
            write_expiring_segments(&mut shard);
            let later = PeerTombstone::for_current_incarnation(&mut shard, "t");
            shard = shard.reopen();
            if is_newer { earlier } else { later }.deliver_to(&mut shard);
            assert_eq!(incarnation_of(&mut shard, "t").is_some(), is_newer, "{index}");
            write_expiring_segments(&mut shard);
            assert_eq!(
                trashed_numbers_in_files(&shard),
                Vec::from_iter((index > 0 && !is_newer).then_some(1))
            );
        }
    }
}

#[test]
fn a_delayed_message_whose_delivery_lies_in_a_hole_is_not_in_the_trash() {
    let mut shard = open_shard();
    let topic = define_topic(&mut shard, Opcode::CreateTopic, &retention(1_000));
    let kept = shard.create_topic("kept", 1);
    let start = shard.now.wall_ms;
    let timers = [(1, 1_500), (2, 2_500), (3, 3_500), (4, 20_000)].map(|it| (it.0, start + it.1));
    crate::timers::send_delayed(&mut shard, topic, &timers, 100);
    send(&mut shard, kept, 0..12);
    write_expiring_segments(&mut shard);
    let mut deliveries = 0;
    walk_records(&shard, &mut |it| {
        deliveries += u32::from(it.header.flags.get() & FLAG_DELAYED != 0)
    });
    assert_eq!(shard.core.metrics().timers_fired, 3);
    assert!(deliveries < 3, "a delivery is punched");
    delete_on_peer(&mut shard, "t");
    assert_eq!(trashed_numbers_in_files(&shard), [4]);
    // The shard's mark passes over the pending one.
    crate::timers::send_delayed(&mut shard, kept, &[(5, start + 21_000)], 100);
    write_expiring_segments(&mut shard);
    assert_eq!(shard.core.metrics().timers_fired, 4);
    assert_eq!(trashed_numbers_in_files(&shard), [4]);
}

#[test]
fn a_recreated_topic_inherits_only_settings_altered_after_the_deletion() {
    for (altered_ms, expected_ms) in [(None, 5_000), (Some(7_000), 7_000)] {
        let mut peer = open_shard();
        let mut stale = open_shard();
        let topic = define_topic(&mut stale, Opcode::CreateTopic, &retention(9_000));
        sync_definitions(&mut stale, &mut peer);
        peer.advance(10);
        peer.delete_topic("t");
        define_topic(&mut peer, Opcode::CreateTopic, &retention(5_000));
        stale.advance(20);
        send(&mut stale, topic, 0..1);
        if let Some(ms) = altered_ms {
            define_topic(&mut stale, Opcode::AlterTopic, &retention(ms));
        }
        for _ in 0..2 {
            sync_definitions(&mut stale, &mut peer);
            sync_definitions(&mut peer, &mut stale);
            for shard in [&mut peer, &mut stale] {
                assert_eq!(
                    definition(shard, "t", |it| it.topic().unwrap().retention_ms()),
                    Some(expected_ms)
                );
            }
        }
    }
}

#[test]
fn a_group_survives_only_with_a_newer_commit_and_its_tombstone_keeps_its_timestamp() {
    let mut shards = [1, 2].map(|_| open_shard());
    for (shard, is_newer) in shards.iter_mut().zip([false, true]) {
        let topic = create_topic(shard);
        send(shard, topic, 0..2);
        let group = shard.create_group("g");
        shard.advance(if is_newer { 100 } else { 0 });
        let response = shard.commit(group, None, &[CommitEntry::new(topic, 0, 1, 0, 0, 0)]);
        assert_eq!(response.status, Status::Ok);
    }
    let [mut idle, mut used] = shards;
    let tombstone = PeerTombstone::for_current_incarnation(&mut idle, "g");
    idle.advance(1_000);
    tombstone.deliver_to(&mut idle);
    sync_definitions(&mut idle, &mut used);
    assert_eq!(
        [incarnation_of(&mut idle, "g"), incarnation_of(&mut used, "g")],
        [None, Some(tombstone.incarnation + 1)]
    );
    assert_eq!(list_trash(&mut idle, 0, |it| it.entries().unwrap().get(0).offsets()), 1);
}

#[test]
fn a_group_survives_only_with_a_newer_pop_also_after_snapshots() {
    for (is_newer, restarts) in [(false, 0), (false, 2), (true, 0), (true, 2)] {
        let mut shard = open_shard();
        let topic = create_topic(&mut shard);
        let groups = ["g", "other"].map(|name| shard.create_group(name));
        send(&mut shard, topic, 0..1);
        assert_eq!(PopSpec::new(groups[0], topic).pop(&mut shard).len(), 1);
        let tombstone = PeerTombstone::for_current_incarnation(&mut shard, "g");
        send(&mut shard, topic, 1..2);
        assert!(!PopSpec::new(groups[usize::from(!is_newer)], topic).pop(&mut shard).is_empty());
        for _ in 0..restarts {
            write_expiring_segments(&mut shard);
            shard = shard.reopen();
        }
        tombstone.deliver_to(&mut shard);
        assert_eq!(
            incarnation_of(&mut shard, "g").is_some(),
            is_newer,
            "after {restarts} restarts"
        );
    }
}

#[test]
fn a_compacted_topic_with_newer_messages_is_a_conflict_that_never_expires() {
    let mut shard = open_shard();
    let args = TopicArgs { latest_per_key: true, ..Default::default() };
    let topic = define_topic(&mut shard, Opcode::CreateTopic, &args);
    let tombstone = PeerTombstone::for_current_incarnation(&mut shard, "t");
    let spec = MessageSpec { body: &[0; 8], keys: &["k"], ..Default::default() };
    shard.produce(topic, 0, &encode(topic, 0, &spec), 1, Flush::Sync);
    tombstone.deliver_to(&mut shard);
    shard.advance(2 * RETENTION_MS);
    assert_eq!(
        (incarnation_of(&mut shard, "t"), trashed_count(&shard, DiscardReason::Conflict)),
        (None, 1)
    );
}

#[test]
fn the_places_of_an_earlier_incarnation_remove_no_queue() {
    let mut shard = open_shard();
    let topic = create_topic(&mut shard);
    send(&mut shard, topic, 0..2);
    let incarnation = incarnation_of(&mut shard, "t").unwrap();
    move_to_peer(&mut shard, incarnation - 9);
    assert_eq!(shard.read_queue(topic, 0, 0), [0, 1]);
}

#[test]
fn a_crash_at_any_step_of_a_deletion_loses_nothing() {
    for is_used in [false, true] {
        for delivered_max in 0..10 {
            let mut broker = MultiShardBroker::new();
            let topic = broker.upsert_topic("t", 2, Opcode::CreateTopic);
            let remote_queue = u32::from(shard_of_queue(topic, 0, 2) == 0);
            (0..2).for_each(|queue| broker.send(topic, queue, 3));
            let tombstone = PeerTombstone::for_current_incarnation(&mut broker.shards[0], "t");
            broker.advance(10);
            if is_used {
                broker.send(topic, remote_queue, 1);
            }
            for delivered_max in [delivered_max, usize::MAX] {
                broker.peer_deliveries_left = delivered_max;
                tombstone.deliver_to(&mut broker.shards[0]);
                broker.advance(0);
                broker = broker.restart();
            }
            assert_eq!(incarnation_of(&mut broker.shards[0], "t").is_some(), is_used);
            broker
                .shards
                .iter()
                .for_each(|shard| assert_eq!(trashed_numbers_in_files(shard), [0, 1, 2]));
            if is_used {
                assert_eq!(broker.shards[1].read_queue(topic, remote_queue, 0), [0]);
            }
        }
    }
}

#[test]
fn a_shard_with_a_slow_disk_lists_a_departing_queue_once() {
    let mut broker = MultiShardBroker::open(
        &ShardConfig { broker: "a".to_owned(), ..crate::start_offsets::config() },
        &[MemoryFiles::default(), MemoryFiles::default()],
        START,
    );
    let topic = broker.upsert_topic("t", 2, Opcode::CreateTopic);
    let remote_queue = u32::from(shard_of_queue(topic, 0, 2) == 0);
    (0..2).for_each(|queue| broker.send(topic, queue, 3));
    let incarnation = incarnation_of(&mut broker.shards[0], "t").unwrap();
    broker.shards[1].hold_writes = true;
    for queue in [remote_queue, 1 - remote_queue] {
        move_queue_to_peer(&mut broker.shards[0], incarnation, 2, queue);
        broker.advance(10);
    }
    broker.shards[1].resume_writes();
    broker.advance(10);
    for shard in &broker.shards {
        assert_eq!(trashed_count(shard, DiscardReason::Conflict), 3);
    }
}

#[test]
fn sends_stop_while_shards_decide_on_a_deletion_and_resume_if_one_does_not_respond() {
    let mut broker = MultiShardBroker::new();
    let topic = broker.upsert_topic("t", 2, Opcode::CreateTopic);
    let home_queue = u32::from(shard_of_queue(topic, 0, 2) != 0);
    let home = &mut broker.shards[0];
    delete_on_peer(home, "t");
    let sent = home.produce_numbered(topic, home_queue, 0, 1, 8, Flush::Sync);
    assert_eq!(home.take_response(sent).unwrap().status, Status::NotReady);
    home.advance(6_000);
    broker.advance(0);
    (0..2).for_each(|queue| broker.send(topic, queue, 1));
}

#[test]
fn the_trash_pins_segments_across_restarts_until_its_deadline_and_no_longer() {
    let (reason, keep_ms) = (DiscardReason::Deleted, GRACE_MS);
    let mut shard = open_with_trash(config(), reason);
    shard.advance(keep_ms - 100_000);
    // The trash entry is recovered first from its log record, then from snapshots.
    for _ in 0..3 {
        shard = shard.reopen();
        write_expiring_segments(&mut shard);
        assert_eq!(trashed_numbers_in_files(&shard), Vec::from_iter(0..40));
    }
    assert!(shard.core.metrics().punched_bytes > 4 * SEGMENT_BYTES, "later segments are freed");
    shard.advance(100_000);
    shard = shard.reopen();
    assert_eq!(trashed_count(&shard, reason), 0);
    write_expiring_segments(&mut shard);
    assert!(!has_first_segment(&shard) && trashed_numbers_in_files(&shard).is_empty());
}

#[test]
fn a_conflict_outlasts_its_retention_and_a_full_disk() {
    let mut shard = open_with_trash(config(), DiscardReason::Conflict);
    shard.advance(100 * RETENTION_MS.max(GRACE_MS));
    shard = shard.reopen();
    write_expiring_segments(&mut shard);
    shard.disk_capacity_bytes = shard.used_bytes() + 4 * SEGMENT_BYTES;
    let kept = shard.create_topic("kept", 1);
    crate::full_disk::fill_disk(&mut shard, kept);
    shard.advance_in_steps(20, 1_000);
    assert_eq!(trashed_count(&shard, DiscardReason::Conflict), 40);
    assert_eq!(trashed_numbers_in_files(&shard), Vec::from_iter(0..40));
}

#[test]
fn an_explicit_request_frees_the_trash_entries_of_a_topic_name() {
    let requests: [fn(&mut TestShard); 3] = [
        |shard| {
            shard.call(Opcode::EmptyTrash, &[], |fbb| {
                let name = Some(fbb.create_string("t"));
                EmptyTrash::create(fbb, &EmptyTrashArgs { name, is_group: false })
            });
        },
        |shard| {
            create_topic(shard);
            shard.delete_topic("t");
        },
        |shard| {
            let topic = create_topic(shard);
            send(shard, topic, 0..1);
            shard.advance(60_000);
            let mut peer = TestShard::open_at(config(), MemoryFiles::default(), shard.now);
            sync_definitions(shard, &mut peer);
            peer.call(Opcode::DeleteTopic, &[], |fbb| {
                let name = Some(fbb.create_string("t"));
                DeleteTopic::create(fbb, &DeleteTopicArgs { name, no_trash: true, change: 0 })
            });
            sync_definitions(&mut peer, shard);
            assert_eq!(incarnation_of(shard, "t"), None);
        },
    ];
    for request in requests {
        let mut shard = open_with_trash(config(), DiscardReason::Deleted);
        request(&mut shard);
        shard = shard.reopen();
        assert_eq!(trashed_count(&shard, DiscardReason::Deleted), 0);
        write_expiring_segments(&mut shard);
        assert!(!has_first_segment(&shard));
    }
}

/// Without a trash, this load needs a few segments. With an unlimited one, three times the disk.
#[test]
fn the_trash_is_evicted_before_the_disk_fills() {
    let mut shard = open_with_trash(config(), DiscardReason::Deleted);
    shard.disk_capacity_bytes = 40 * SEGMENT_BYTES;
    let disk_reserve = 8 * SEGMENT_BYTES;
    let step = |shard: &mut TestShard, topic| {
        let disk_free = shard.disk_capacity_bytes - shard.used_bytes();
        assert!(disk_free >= disk_reserve, "sends are rejected with {disk_free} bytes free");
        shard.core.set_host_stats(HostStats { disk_free, disk_reserve, ..HostStats::default() });
        send(shard, topic, 0..2);
        shard.advance(1_000);
    };
    for round in 0..50 {
        let name = format!("t{round}");
        let topic = shard.create_topic(&name, 1);
        (0..10).for_each(|_| step(&mut shard, topic));
        delete_on_peer(&mut shard, &name);
    }
    assert!(trashed_count(&shard, DiscardReason::Deleted) > 0);
    assert!(shard.discards.iter().any(|it| it.action.ends_with("lack of space")));
}

#[test]
fn a_disk_that_fills_without_warning_empties_the_trash() {
    let mut shard = open_with_trash(config(), DiscardReason::Deleted);
    shard.disk_capacity_bytes = shard.used_bytes() + 4 * SEGMENT_BYTES;
    let kept = shard.create_topic("kept", 1);
    crate::full_disk::fill_disk(&mut shard, kept);
    crate::full_disk::ms_until_send_accepted(&mut shard, kept, 10_000);
    assert_eq!(trashed_count(&shard, DiscardReason::Deleted), 0);
}

#[test]
fn the_trash_and_its_list_have_limits() {
    let mut shard = TestShard::empty(ShardConfig { clock_skew_ms: 0, ..crate::harness::config() });
    for _ in 0..4_100 {
        let incarnation = (shard.now.wall_ms as u64) << 16;
        let args = TopicArgs { change: incarnation, ..Default::default() };
        let topic = define_topic(&mut shard, Opcode::CreateTopic, &args);
        let sent = shard.produce_numbered(topic, 0, 0, 1, 8, Flush::Sync);
        PeerTombstone { name: "t", is_group: false, incarnation, deletion_stamp: incarnation + 1 }
            .deliver_to(&mut shard);
        shard.take_response(sent).unwrap();
        shard.advance(1);
    }
    shard.advance(1_000);
    let pages = [0, 4_000]
        .map(|skip| list_trash(&mut shard, skip, |it| (it.entries().unwrap().len(), it.more())));
    assert_eq!(pages, [(500, true), (96, false)]);
}

#[test]
fn every_removal_is_counted_and_all_but_retention_logged() {
    let mut shard = open_with_trash(config(), DiscardReason::Deleted);
    let topic = shard.create_topic("u", 1);
    send(&mut shard, topic, 0..3);
    shard.delete_topic("u");
    write_expiring_segments(&mut shard);
    let counts = shard.core.metrics().discarded;
    assert_eq!(
        [counts.count(DiscardReason::Deleted), counts.count(DiscardReason::Command)],
        [40, 3]
    );
    assert!(counts.count(DiscardReason::Retention) > 0);
    let lines = shard.discards.iter().map(|it| format!("{}: {}", it.action, it.data));
    assert_eq!(
        Vec::from_iter(lines),
        [
            "moved to the trash: topic t, queue 0 offsets 0..40",
            "discarded: topic u, queue 0 offsets 0..3"
        ]
    );
    let shard = shard.reopen();
    assert!(
        shard.discards.is_empty()
            && shard.core.metrics().discarded.count(DiscardReason::Deleted) == 0
    );
}

#[test]
fn expired_messages_do_not_return_with_a_longer_retention_and_a_restart() {
    let mut shard = open_shard();
    let topic = define_topic(&mut shard, Opcode::CreateTopic, &retention(1_000));
    send(&mut shard, topic, 0..15);
    shard.advance_in_steps(3, 1_000);
    let remaining = shard.read_queue(topic, 0, 0);
    assert!(remaining.len() < 15 && has_first_segment(&shard));
    define_topic(&mut shard, Opcode::AlterTopic, &retention(RETENTION_MS));
    assert_eq!(shard.reopen().read_queue(topic, 0, 0), remaining);
}

#[test]
fn a_deletion_covers_a_topic_that_was_created_separately_before_it() {
    for (created_ms, is_covered) in [(0, true), (20, true), (40, false)] {
        let mut peer = open_shard();
        peer.advance(10);
        create_topic(&mut peer);
        peer.advance(20);
        let change = (peer.now.wall_ms as u64) << 16;
        peer.call(Opcode::DeleteTopic, &[], |fbb| {
            let name = Some(fbb.create_string("t"));
            DeleteTopic::create(fbb, &DeleteTopicArgs { name, no_trash: false, change })
        });
        let mut offline = open_shard();
        offline.advance(created_ms);
        let topic = create_topic(&mut offline);
        send(&mut offline, topic, 0..1);
        sync_definitions(&mut offline, &mut peer);
        sync_definitions(&mut peer, &mut offline);
        assert_eq!(trashed_count(&offline, DiscardReason::Deleted), u64::from(is_covered));
        for shard in [&mut peer, &mut offline] {
            assert_eq!(incarnation_of(shard, "t").is_none(), is_covered, "{created_ms}");
        }
    }
}

#[test]
fn a_deleted_topic_with_moved_queues_keeps_its_later_alters() {
    let mut shard = open_shard();
    create_topic(&mut shard);
    let tombstone = PeerTombstone::for_current_incarnation(&mut shard, "t");
    define_topic(&mut shard, Opcode::AlterTopic, &retention(7));
    move_to_peer(&mut shard, tombstone.incarnation);
    tombstone.deliver_to(&mut shard);
    let found = definition(&mut shard.reopen(), "t", |it| {
        (it.topic().unwrap().retention_ms(), it.topic().unwrap().places().is_some())
    });
    assert_eq!(found, Some((7, false)));
}

#[test]
fn a_deleted_compacted_topic_keeps_its_later_alters_and_compacts_no_plain_successor() {
    let args = |latest_per_key, retention_ms| TopicArgs {
        latest_per_key,
        retention_ms,
        ..Default::default()
    };
    for is_compacted in [false, true] {
        let [mut peer, mut stale] = [open_shard(), open_shard()];
        define_topic(&mut stale, Opcode::CreateTopic, &args(true, 9_000));
        sync_definitions(&mut stale, &mut peer);
        peer.advance(10);
        peer.delete_topic("t");
        define_topic(&mut peer, Opcode::CreateTopic, &args(is_compacted, 5_000));
        stale.advance(20);
        define_topic(&mut stale, Opcode::AlterTopic, &args(true, 7_000));
        sync_definitions(&mut peer, &mut stale);
        sync_definitions(&mut stale, &mut peer);
        for shard in [peer, stale] {
            let found = definition(&mut shard.reopen(), "t", |it| {
                (it.topic().unwrap().retention_ms(), it.topic().unwrap().latest_per_key())
            });
            assert_eq!(found, Some((7_000, is_compacted)));
        }
    }
}

#[test]
fn messages_that_a_slow_clock_may_have_dated_before_a_deletion_are_a_conflict() {
    use DiscardReason::{Conflict, Deleted};
    for (no_trash, survives, idle_ms, reason, kept) in [
        (false, false, 59_000, Conflict, 0..4),
        (false, true, 59_000, Conflict, 0..4),
        (true, false, 59_000, Conflict, 0..4),
        (true, true, 59_000, Conflict, 2..4),
        (false, false, 60_000, Deleted, 0..4),
        (false, true, 60_000, Deleted, 0..4),
        (true, true, 60_000, Conflict, 0..0),
    ] {
        let clock_skew_ms = crate::harness::config().clock_skew_ms;
        let mut shard = TestShard::empty(ShardConfig { clock_skew_ms, ..config() });
        let topic = create_topic(&mut shard);
        send(&mut shard, topic, 0..2);
        shard.advance(2_000);
        send(&mut shard, topic, 2..4);
        shard.advance(idle_ms);
        let mut tombstone = PeerTombstone::for_current_incarnation(&mut shard, "t");
        tombstone.deletion_stamp |= if no_trash { 0xffff } else { 0 };
        send(&mut shard, topic, 4..4 + u64::from(survives));
        shard = shard.reopen();
        tombstone.deliver_to(&mut shard);
        shard.advance_in_steps(20, 0);
        assert_eq!(trashed_count(&shard, reason), kept.end - kept.start);
        assert_eq!(trashed_numbers_in_files(&shard), Vec::from_iter(kept));
    }
}

#[test]
fn a_source_that_is_caught_up_cancels_a_move_that_only_its_target_knows() {
    let mut source = open_shard();
    let mut target = TestShard::empty(ShardConfig { broker: "b".to_owned(), ..config() });
    let topic = create_topic(&mut source);
    send(&mut source, topic, 0..2);
    let layout = TopicLayout::new(vec![("a".into(), 1)]).unwrap().to_bytes();
    source.call(Opcode::AlterTopic, &[], |fbb| {
        let name = Some(fbb.create_string("t"));
        let layout = Some(fbb.create_vector(&layout));
        let topic = Some(Topic::create(fbb, &TopicArgs { name, layout, ..Default::default() }));
        AlterTopic::create(fbb, &AlterTopicArgs { topic })
    });
    sync_definitions(&mut source, &mut target);
    let incarnation = incarnation_of(&mut target, "t").unwrap();
    let response = target.call(Opcode::AcceptMove, &[], |fbb| {
        let places = QueuePlaces::default().with_created_count(&"a".into(), 1, topic).write(fbb);
        let [topic, broker, peer] = ["t", "a", "b"].map(|name| Some(fbb.create_string(name)));
        let args = MoveArgs { id: 7, broker, peer, generation: 1, ..Default::default() };
        let entry = Some(Move::create(fbb, &args));
        AcceptMove::create(
            fbb,
            &AcceptMoveArgs { topic, life: incarnation, places, entry, ..Default::default() },
        )
    });
    assert_eq!(response.status, Status::Ok);
    for lease_us in [0, u64::MAX] {
        source.handle(Input::CatchUp(MetadataSyncStatus {
            caught_up_for_us: lease_us,
            ..MetadataSyncStatus::default()
        }));
        sync_definitions(&mut target, &mut source);
        sync_definitions(&mut source, &mut target);
        assert_eq!(definition(&mut target, "t", |it| it.incoming().is_some()), Some(lease_us == 0));
    }
    assert_eq!(source.read_queue(topic, 0, 0), [0, 1]);
}
