//! A peer's tombstone covers only its past, and what it removes stays in the trash for a limited time.

use crate::beginnings::Broker;
use crate::definitions::tell;
use crate::desk::{Desk, Files, numbers, run};
use crate::pop::{self, Asked};
use ringmq_core::discard::Reason;
use ringmq_core::offline::{Check, Event, TrashScan, Walk};
use ringmq_core::seam::CatchUp;
use ringmq_core::{Format, Host, Input, SegmentFile, ShardConfig};
use ringmq_schema::admin::*;
use ringmq_schema::build::{MessageSpec, RecordBuilder};
use ringmq_schema::consume::{CommitEntry, CommitOffsets, CommitOffsetsArgs};
use ringmq_schema::consume::{FetchAnswer, FetchQueue};
use ringmq_schema::error::Status;
use ringmq_schema::frame::read_table;
use ringmq_schema::latest::write_permission;
use ringmq_schema::layout::Layout;
use ringmq_schema::moves::{AcceptMove, AcceptMoveArgs, Move, MoveArgs};
use ringmq_schema::opcode::Opcode;
use ringmq_schema::placement::shard_of_queue;
use ringmq_schema::places::{Place, Places};
use ringmq_schema::produce::Flush;
use ringmq_schema::record::RecordRef;
use ringmq_schema::retry::{EmptyTrash, EmptyTrashArgs, ListTrash, ListTrashAnswer, ListTrashArgs};
use std::ops::{ControlFlow, Range};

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
        snapshot_pause_ms: 0,
        clock_hold_ms: 0,
        retention_ms: RETENTION_MS,
        deletion_grace_ms: GRACE_MS,
        ..crate::desk::config()
    }
}

fn open() -> Desk {
    Desk::open(config(), Files::default())
}

fn send(desk: &mut Desk, topic: u32, numbers: Range<u64>) {
    for number in numbers {
        let sent = desk.produce(topic, 0, &run(topic, 0, number, 1, MESSAGE_BYTES), 1, Flush::Sync);
        desk.handle(Input::TurnEnd);
        assert_eq!(desk.take(sent).unwrap().status, Status::Ok);
    }
}

/// Creates or alters `t` for all brokers.
fn define(desk: &mut Desk, opcode: Opcode, args: &TopicArgs<'_>) -> u32 {
    let answer = desk.call(opcode, &[], |fbb| {
        let name = Some(fbb.create_string("t"));
        let args = TopicArgs { name, read_queues: 1, write_queues: 1, shared: true, ..*args };
        let topic = Some(Topic::create(fbb, &args));
        CreateTopic::create(fbb, &CreateTopicArgs { topic })
    });
    assert_eq!(answer.status, Status::Ok);
    read_table::<TopicAnswer<'_>>(&answer.table).unwrap().topic().unwrap().id()
}

fn create(desk: &mut Desk) -> u32 {
    define(desk, Opcode::CreateTopic, &TopicArgs::default())
}

/// Reads the definition of a topic or group, if it exists.
fn definition<T>(desk: &mut Desk, name: &str, read: fn(Definition<'_>) -> T) -> Option<T> {
    let page = desk.call(Opcode::QueryDefinitions, &[], |fbb| {
        QueryDefinitions::create(fbb, &QueryDefinitionsArgs::default())
    });
    let mut all = read_table::<Definitions<'_>>(&page.table).unwrap().definitions()?.iter();
    let is_named = |it: &Definition<'_>| {
        it.topic().map(|topic| topic.name()).or(it.group().map(|group| group.name())) == Some(name)
    };
    all.find(is_named).map(read)
}

fn life(desk: &mut Desk, name: &str) -> Option<u64> {
    definition(desk, name, |it| it.life())
}

/// A deletion on another broker, which this one hears of later.
struct Tombstone<'a> {
    name: &'a str,
    is_group: bool,
    life: u64,
    changed: u64,
}

impl Tombstone<'_> {
    fn now<'a>(desk: &mut Desk, name: &'a str) -> Tombstone<'a> {
        let (life, is_group) =
            definition(desk, name, |it| (it.life(), it.group().is_some())).unwrap();
        let changed = (desk.now.wall_ms as u64 + 5) << 16;
        desk.advance(10);
        Tombstone { name, is_group, life, changed }
    }

    fn reach(&self, desk: &mut Desk) {
        let answer = desk.call(Opcode::TakeDefinitions, &[], |fbb| {
            let name = Some(fbb.create_string(self.name));
            let args = DefinitionArgs {
                deleted_topic: name.filter(|_| !self.is_group),
                deleted_group: name.filter(|_| self.is_group),
                life: self.life,
                changed: self.changed,
                ..Default::default()
            };
            let definition = Definition::create(fbb, &args);
            let definitions = Some(fbb.create_vector(&[definition]));
            Definitions::create(fbb, &DefinitionsArgs { definitions, ..Default::default() })
        });
        assert_eq!(answer.status, Status::Ok);
        desk.advance(0);
    }
}

fn delete_elsewhere(desk: &mut Desk, name: &str) {
    Tombstone::now(desk, name).reach(desk);
}

/// A peer says that the queue of this life of `t` is on broker b.
fn move_elsewhere(desk: &mut Desk, life: u64) {
    let layout = Layout::new(vec![("a".into(), 1)]).unwrap().to_bytes();
    let place = Place { generation: 1, host: "b".into(), number: 0 };
    let places = Places::default().with_own(&"a".into(), 1, 1).with_own(&"b".into(), 0, 1);
    let places = places.with_place(&("a".into(), 0), &place);
    desk.call(Opcode::TakeDefinitions, &[], |fbb| {
        let args = TopicArgs {
            name: Some(fbb.create_string("t")),
            layout: Some(fbb.create_vector(&layout)),
            places: places.write(fbb),
            read_queues: 1,
            write_queues: 1,
            ..Default::default()
        };
        let topic = Some(Topic::create(fbb, &args));
        let args = DefinitionArgs { topic, life, changed: life, ..Default::default() };
        let definition = Definition::create(fbb, &args);
        let definitions = Some(fbb.create_vector(&[definition]));
        Definitions::create(fbb, &DefinitionsArgs { definitions, ..Default::default() })
    });
}

/// A shard with the messages 0 to 39 of `t` in its trash.
fn with_trash(config: ShardConfig, reason: Reason) -> Desk {
    let mut desk = Desk::open(config, Files::default());
    let topic = create(&mut desk);
    send(&mut desk, topic, 0..40);
    let life = life(&mut desk, "t").unwrap();
    match reason {
        Reason::Conflict => move_elsewhere(&mut desk, life),
        _ => delete_elsewhere(&mut desk, "t"),
    }
    assert_eq!(trashed(&desk, reason), 40);
    desk
}

fn trashed(desk: &Desk, reason: Reason) -> u64 {
    desk.shard.figures().trashed.of(reason)
}

fn list<T>(desk: &mut Desk, skip: u32, read: fn(ListTrashAnswer<'_>) -> T) -> T {
    let args = ListTrashArgs { name: None, skip };
    let answer = desk.call(Opcode::ListTrash, &[], |fbb| ListTrash::create(fbb, &args));
    read(read_table::<ListTrashAnswer<'_>>(&answer.table).unwrap())
}

fn survivors(desk: &mut Desk) -> usize {
    list(desk, 0, |it| it.survivors().unwrap().len())
}

fn walk(desk: &Desk, visit: &mut dyn FnMut(&RecordRef<'_>)) {
    let mut walk = Walk::new(None, Check::Everything);
    for (&base, file) in desk.files.0.borrow().iter() {
        let mut read = |position: u64, out: &mut [u8]| {
            let at = (position - base) as usize;
            file.get(at..at + out.len()).map(|bytes| out.copy_from_slice(bytes)).is_some()
        };
        _ = walk.segment(SegmentFile { base, bytes: file.len() as u64 }, &mut read, &mut |event| {
            if let Event::Record { record, .. } = event {
                visit(&record);
            }
            ControlFlow::Continue(())
        });
    }
}

/// The numbers of the messages that `ringmq log trash` finds in the files.
fn exported(desk: &Desk) -> Vec<u64> {
    let mut trash = TrashScan::default();
    walk(desk, &mut |record| trash.take(record));
    let mut found = Vec::new();
    walk(desk, &mut |record| {
        if trash.entries().any(|entry| trash.is_in(entry, record)) {
            let body = record.message().unwrap().body().unwrap().bytes();
            found.push(u64::from_le_bytes(body[..8].try_into().unwrap()));
        }
    });
    found
}

fn readable(desk: &mut Desk, topic: u32, queue: u32) -> Vec<u64> {
    let mut all = Vec::new();
    let mut first = 0;
    loop {
        let next = first + all.len() as u64;
        let sent = desk.fetch(&[FetchQueue::new(topic, queue, next, 0, 0, 0)], 0);
        desk.handle(Input::TurnEnd);
        let answer = desk.take(sent).unwrap();
        let table = read_table::<FetchAnswer<'_>>(&answer.table).unwrap();
        match table.queues().and_then(|queues| queues.iter().next()) {
            Some(range) if range.min_offset() > next => first = range.min_offset(),
            _ if answer.run.is_empty() => return all,
            _ => all.extend(numbers(&answer.run)),
        }
    }
}

/// Writes several segments and snapshots, whose messages expire at once.
fn churn(desk: &mut Desk) {
    let filler = desk.create_topic_for("filler", 1, 1_000);
    for _ in 0..16 {
        send(desk, filler, 0..5);
        desk.advance(1_000);
    }
}

fn has_first_segment(desk: &Desk) -> bool {
    desk.files.0.borrow().contains_key(&0)
}

#[test]
fn a_tombstone_covers_only_older_messages() {
    let mut peer = Desk::open(ShardConfig { log_id: 5, ..config() }, Files::default());
    let mut desk = open();
    let topic = create(&mut desk);
    tell(&mut desk, &mut peer);
    send(&mut desk, topic, 0..25);
    peer.advance(10);
    peer.delete_topic("t");
    desk.advance(20);
    send(&mut desk, topic, 25..50);
    for _ in 0..2 {
        tell(&mut peer, &mut desk);
        (0..20).for_each(|_| desk.advance(0));
        tell(&mut desk, &mut peer);
        assert_eq!(readable(&mut desk, topic, 0), Vec::from_iter(25..50));
        assert_eq!((life(&mut peer, "t"), survivors(&mut desk)), (None, 1));
        churn(&mut desk);
        assert_eq!(exported(&desk), Vec::from_iter(0..25));
        desk = desk.reopened();
    }
    create(&mut peer);
    tell(&mut peer, &mut desk);
    assert_eq!((life(&mut desk, "t"), survivors(&mut desk)), (life(&mut peer, "t"), 0));
    assert_eq!(readable(&mut desk, topic, 0).len(), 25);
}

#[test]
fn a_newer_alter_delayed_message_or_half_message_keeps_a_topic() {
    let uses: [fn(&mut Desk, u32); 3] = [
        |desk, _| {
            _ = define(
                desk,
                Opcode::AlterTopic,
                &TopicArgs { retention_ms: 7, ..Default::default() },
            )
        },
        |desk, topic| _ = crate::timers::send(desk, topic, &[(1, desk.now.wall_ms + 900_000)], 100),
        |desk, topic| _ = crate::transactions::begin(desk, topic, 1),
    ];
    for (index, use_topic) in uses.into_iter().enumerate() {
        for is_newer in [false, true] {
            let mut desk = open();
            let topic = create(&mut desk);
            let earlier = Tombstone::now(&mut desk, "t");
            use_topic(&mut desk, topic);
            churn(&mut desk);
            let later = Tombstone::now(&mut desk, "t");
            desk = desk.reopened();
            if is_newer { earlier } else { later }.reach(&mut desk);
            assert_eq!(life(&mut desk, "t").is_some(), is_newer, "{index}");
            churn(&mut desk);
            assert_eq!(exported(&desk), Vec::from_iter((index > 0 && !is_newer).then_some(1)));
        }
    }
}

#[test]
fn a_successor_takes_only_the_settings_that_were_altered_after_the_deletion() {
    let retention = |retention_ms| TopicArgs { retention_ms, ..Default::default() };
    for (altered_ms, expected_ms) in [(None, 5_000), (Some(7_000), 7_000)] {
        let mut peer = open();
        let mut stale = open();
        let topic = define(&mut stale, Opcode::CreateTopic, &retention(9_000));
        tell(&mut stale, &mut peer);
        peer.advance(10);
        peer.delete_topic("t");
        define(&mut peer, Opcode::CreateTopic, &retention(5_000));
        stale.advance(20);
        send(&mut stale, topic, 0..1);
        if let Some(ms) = altered_ms {
            define(&mut stale, Opcode::AlterTopic, &retention(ms));
        }
        for _ in 0..2 {
            tell(&mut stale, &mut peer);
            tell(&mut peer, &mut stale);
            for desk in [&mut peer, &mut stale] {
                assert_eq!(
                    definition(desk, "t", |it| it.topic().unwrap().retention_ms()),
                    Some(expected_ms)
                );
            }
        }
    }
}

#[test]
fn a_group_survives_only_with_a_newer_commit_and_its_tombstone_keeps_its_stamp() {
    let mut desks = [1, 2].map(|_| open());
    for (desk, is_newer) in desks.iter_mut().zip([false, true]) {
        let topic = create(desk);
        send(desk, topic, 0..2);
        let answer = desk.call(Opcode::CreateGroup, &[], |fbb| {
            let name = Some(fbb.create_string("g"));
            CreateGroup::create(fbb, &CreateGroupArgs { name, ..Default::default() })
        });
        let group = read_table::<GroupAnswer<'_>>(&answer.table).unwrap().group().unwrap().id();
        desk.advance(if is_newer { 100 } else { 0 });
        let answer = desk.call(Opcode::CommitOffsets, &[], |fbb| {
            let entries = Some(fbb.create_vector(&[CommitEntry::new(topic, 0, 1, 0, 0, 0)]));
            CommitOffsets::create(fbb, &CommitOffsetsArgs { group, entries, ..Default::default() })
        });
        assert_eq!(answer.status, Status::Ok);
    }
    let [mut idle, mut used] = desks;
    let tombstone = Tombstone::now(&mut idle, "g");
    idle.advance(1_000);
    tombstone.reach(&mut idle);
    tell(&mut idle, &mut used);
    assert_eq!([life(&mut idle, "g"), life(&mut used, "g")], [None, Some(tombstone.life + 1)]);
    assert_eq!(list(&mut idle, 0, |it| it.entries().unwrap().get(0).offsets()), 1);
}

#[test]
fn a_group_survives_only_with_a_newer_pop_also_after_snapshots() {
    for (is_newer, restarts) in [(false, 0), (false, 2), (true, 0), (true, 2)] {
        let mut desk = open();
        let topic = create(&mut desk);
        let groups = ["g", "other"].map(|name| pop::group(&mut desk, name));
        send(&mut desk, topic, 0..1);
        assert_eq!(Asked::new(groups[0], topic).take(&mut desk).len(), 1);
        let tombstone = Tombstone::now(&mut desk, "g");
        send(&mut desk, topic, 1..2);
        assert!(!Asked::new(groups[usize::from(!is_newer)], topic).take(&mut desk).is_empty());
        for _ in 0..restarts {
            churn(&mut desk);
            desk = desk.reopened();
        }
        tombstone.reach(&mut desk);
        assert_eq!(life(&mut desk, "g").is_some(), is_newer, "after {restarts} restarts");
    }
}

#[test]
fn a_compacted_topic_with_newer_messages_is_a_conflict_that_never_expires() {
    let mut desk = open();
    let permission = write_permission(6, true);
    let args = TopicArgs { latest_per_key: true, permission, ..Default::default() };
    let topic = define(&mut desk, Opcode::CreateTopic, &args);
    let tombstone = Tombstone::now(&mut desk, "t");
    let mut record = Vec::new();
    let spec = MessageSpec { body: &[0; 8], keys: &["k"], ..Default::default() };
    RecordBuilder::new().append(&mut record, topic, 0, &spec).unwrap();
    desk.produce(topic, 0, &record, 1, Flush::Sync);
    tombstone.reach(&mut desk);
    desk.advance(2 * RETENTION_MS);
    assert_eq!((life(&mut desk, "t"), trashed(&desk, Reason::Conflict)), (None, 1));
}

#[test]
fn the_places_of_an_earlier_incarnation_remove_no_queue() {
    let mut desk = open();
    let topic = create(&mut desk);
    send(&mut desk, topic, 0..2);
    let life = life(&mut desk, "t").unwrap();
    move_elsewhere(&mut desk, life - 9);
    assert_eq!(readable(&mut desk, topic, 0), [0, 1]);
}

#[test]
fn a_crash_at_any_step_of_a_deletion_loses_nothing() {
    for is_used in [false, true] {
        for delivered_max in 0..10 {
            let mut broker = Broker::new();
            let topic = broker.topic("t", 2, Opcode::CreateTopic);
            let far = u32::from(shard_of_queue(topic, 0, 2) == 0);
            (0..2).for_each(|queue| broker.send(topic, queue, 3));
            let tombstone = Tombstone::now(&mut broker.desks[0], "t");
            broker.advance(10);
            if is_used {
                broker.send(topic, far, 1);
            }
            for delivered_max in [delivered_max, usize::MAX] {
                broker.delivered_max = delivered_max;
                tombstone.reach(&mut broker.desks[0]);
                broker.advance(0);
                broker = broker.restart();
            }
            assert_eq!(life(&mut broker.desks[0], "t").is_some(), is_used);
            broker.desks.iter().for_each(|desk| assert_eq!(exported(desk), [0, 1, 2]));
            if is_used {
                assert_eq!(readable(&mut broker.desks[1], topic, far), [0]);
            }
        }
    }
}

#[test]
fn sends_stop_while_the_shards_decide_and_resume_if_one_is_silent() {
    let mut broker = Broker::new();
    let topic = broker.topic("t", 2, Opcode::CreateTopic);
    let near = u32::from(shard_of_queue(topic, 0, 2) != 0);
    let home = &mut broker.desks[0];
    delete_elsewhere(home, "t");
    let sent = home.produce(topic, near, &run(topic, near, 0, 1, 8), 1, Flush::Sync);
    assert_eq!(home.take(sent).unwrap().status, Status::NotReady);
    home.advance(6_000);
    broker.advance(0);
    (0..2).for_each(|queue| broker.send(topic, queue, 1));
}

#[test]
fn a_pin_lasts_through_restarts_until_its_deadline_and_no_longer() {
    for (reason, keep_ms) in [(Reason::Deleted, GRACE_MS), (Reason::Conflict, RETENTION_MS)] {
        let mut desk = with_trash(config(), reason);
        desk.advance(keep_ms - 100_000);
        // From its record, and then from snapshots.
        for _ in 0..3 {
            desk = desk.reopened();
            churn(&mut desk);
            assert_eq!(exported(&desk), Vec::from_iter(0..40));
        }
        assert!(desk.shard.figures().punched_bytes > 4 * SEGMENT_BYTES, "later segments are freed");
        desk.advance(100_000);
        desk = desk.reopened();
        assert_eq!(trashed(&desk, reason), 0);
        churn(&mut desk);
        assert!(!has_first_segment(&desk) && exported(&desk).is_empty());
    }
}

#[test]
fn a_request_frees_the_trash_of_its_name() {
    let requests: [fn(&mut Desk); 3] = [
        |desk| {
            desk.call(Opcode::EmptyTrash, &[], |fbb| {
                let name = Some(fbb.create_string("t"));
                EmptyTrash::create(fbb, &EmptyTrashArgs { name, is_group: false })
            });
        },
        |desk| {
            create(desk);
            desk.delete_topic("t");
        },
        |desk| {
            let topic = create(desk);
            send(desk, topic, 0..1);
            desk.advance(60_000);
            let mut peer = Desk::open_at(config(), Files::default(), desk.now);
            tell(desk, &mut peer);
            peer.call(Opcode::DeleteTopic, &[], |fbb| {
                let name = Some(fbb.create_string("t"));
                DeleteTopic::create(fbb, &DeleteTopicArgs { name, no_trash: true, change: 0 })
            });
            tell(&mut peer, desk);
            assert_eq!(life(desk, "t"), None);
        },
    ];
    for request in requests {
        let mut desk = with_trash(config(), Reason::Deleted);
        request(&mut desk);
        desk = desk.reopened();
        assert_eq!(trashed(&desk, Reason::Deleted), 0);
        churn(&mut desk);
        assert!(!has_first_segment(&desk));
    }
}

/// Without a trash, this load needs a few segments. With an unlimited one, three times the disk.
#[test]
fn a_full_trash_fills_no_disk() {
    let mut desk = with_trash(config(), Reason::Conflict);
    desk.capacity = 40 * SEGMENT_BYTES;
    let disk_reserve = 8 * SEGMENT_BYTES;
    let step = |desk: &mut Desk, topic| {
        let disk_free = desk.capacity - desk.used();
        assert!(disk_free >= disk_reserve, "sends are rejected with {disk_free} bytes free");
        desk.shard.set_host(Host { disk_free, disk_reserve, ..Host::default() });
        send(desk, topic, 0..2);
        desk.advance(1_000);
    };
    for round in 0..50 {
        let name = format!("t{round}");
        let topic = desk.create_topic(&name, 1);
        (0..10).for_each(|_| step(&mut desk, topic));
        delete_elsewhere(&mut desk, &name);
    }
    assert!(trashed(&desk, Reason::Deleted) > 0);
    // The conflict is the oldest entry. It goes when the remains of later segments add up.
    let mut evicted = desk.discards.iter().filter(|it| it.action.ends_with("lack of space"));
    assert!(evicted.position(|it| it.what.reason == Reason::Conflict) > Some(10));
}

#[test]
fn a_disk_that_fills_without_warning_empties_the_trash() {
    let mut desk = with_trash(config(), Reason::Conflict);
    desk.capacity = desk.used() + 4 * SEGMENT_BYTES;
    let kept = desk.create_topic("kept", 1);
    crate::full_disk::fill(&mut desk, kept);
    crate::full_disk::wait_for_room(&mut desk, kept, 10_000);
    assert_eq!(trashed(&desk, Reason::Conflict), 0);
}

#[test]
fn the_trash_and_its_list_have_limits() {
    let mut desk = Desk::open(crate::desk::config(), Files::default());
    for _ in 0..4_100 {
        let life = (desk.now.wall_ms as u64) << 16;
        let args = TopicArgs { change: life, ..Default::default() };
        let topic = define(&mut desk, Opcode::CreateTopic, &args);
        let sent = desk.produce(topic, 0, &run(topic, 0, 0, 1, 8), 1, Flush::Sync);
        Tombstone { name: "t", is_group: false, life, changed: life + 1 }.reach(&mut desk);
        desk.take(sent).unwrap();
        desk.advance(1);
    }
    desk.advance(1_000);
    let pages =
        [0, 4_000].map(|skip| list(&mut desk, skip, |it| (it.entries().unwrap().len(), it.more())));
    assert_eq!(pages, [(500, true), (96, false)]);
}

#[test]
fn before_an_upgrade_is_finalized_the_trash_pins_without_a_record() {
    let mut desk =
        with_trash(ShardConfig { format_max: Format::MOVES, ..config() }, Reason::Deleted);
    churn(&mut desk);
    assert!(has_first_segment(&desk) && !desk.formats.contains(&Format::METADATA));
    assert!(exported(&desk).is_empty());
}

#[test]
fn every_removal_is_counted_and_all_but_retention_logged() {
    let mut desk = with_trash(config(), Reason::Deleted);
    let topic = desk.create_topic("u", 1);
    send(&mut desk, topic, 0..3);
    desk.delete_topic("u");
    churn(&mut desk);
    let counts = desk.shard.figures().discarded;
    assert_eq!([counts.of(Reason::Deleted), counts.of(Reason::Command)], [40, 3]);
    assert!(counts.of(Reason::Retention) > 0);
    let lines = desk.discards.iter().map(|it| format!("{}: {}", it.action, it.what));
    assert_eq!(
        Vec::from_iter(lines),
        [
            "moved to the trash: topic t, queue 0 offsets 0..40",
            "discarded: topic u, queue 0 offsets 0..3"
        ]
    );
    let desk = desk.reopened();
    assert!(desk.discards.is_empty() && desk.shard.figures().discarded.of(Reason::Deleted) == 0);
}

#[test]
fn expired_messages_do_not_return_with_a_longer_retention_and_a_restart() {
    let retention = |retention_ms| TopicArgs { retention_ms, ..Default::default() };
    let mut desk = open();
    let topic = define(&mut desk, Opcode::CreateTopic, &retention(1_000));
    send(&mut desk, topic, 0..15);
    (0..3).for_each(|_| desk.advance(1_000));
    let left = readable(&mut desk, topic, 0);
    assert!(left.len() < 15 && has_first_segment(&desk));
    define(&mut desk, Opcode::AlterTopic, &retention(RETENTION_MS));
    assert_eq!(readable(&mut desk.reopened(), topic, 0), left);
}

#[test]
fn a_deletion_covers_a_topic_that_was_created_separately_before_it() {
    for (created_ms, is_covered) in [(0, true), (20, true), (40, false)] {
        let mut peer = open();
        peer.advance(10);
        create(&mut peer);
        peer.advance(20);
        let change = (peer.now.wall_ms as u64) << 16;
        peer.call(Opcode::DeleteTopic, &[], |fbb| {
            let name = Some(fbb.create_string("t"));
            DeleteTopic::create(fbb, &DeleteTopicArgs { name, no_trash: false, change })
        });
        let mut offline = open();
        offline.advance(created_ms);
        let topic = create(&mut offline);
        send(&mut offline, topic, 0..1);
        tell(&mut offline, &mut peer);
        tell(&mut peer, &mut offline);
        assert_eq!(trashed(&offline, Reason::Deleted), u64::from(is_covered));
        for desk in [&mut peer, &mut offline] {
            assert_eq!(life(desk, "t").is_none(), is_covered, "{created_ms}");
        }
    }
}

#[test]
fn a_deleted_topic_with_moved_queues_keeps_its_later_alters() {
    let mut desk = open();
    create(&mut desk);
    let tombstone = Tombstone::now(&mut desk, "t");
    define(&mut desk, Opcode::AlterTopic, &TopicArgs { retention_ms: 7, ..Default::default() });
    move_elsewhere(&mut desk, tombstone.life);
    tombstone.reach(&mut desk);
    let found = definition(&mut desk.reopened(), "t", |it| {
        (it.topic().unwrap().retention_ms(), it.topic().unwrap().places().is_some())
    });
    assert_eq!(found, Some((7, false)));
}

#[test]
fn a_deleted_compacted_topic_keeps_its_later_alters_and_compacts_no_plain_successor() {
    let args = |latest_per_key, retention_ms| {
        let permission = write_permission(6, latest_per_key);
        TopicArgs { latest_per_key, permission, retention_ms, ..Default::default() }
    };
    for is_compacted in [false, true] {
        let [mut peer, mut stale] = [open(), open()];
        define(&mut stale, Opcode::CreateTopic, &args(true, 9_000));
        tell(&mut stale, &mut peer);
        peer.advance(10);
        peer.delete_topic("t");
        define(&mut peer, Opcode::CreateTopic, &args(is_compacted, 5_000));
        stale.advance(20);
        define(&mut stale, Opcode::AlterTopic, &args(true, 7_000));
        tell(&mut peer, &mut stale);
        tell(&mut stale, &mut peer);
        for desk in [peer, stale] {
            let found = definition(&mut desk.reopened(), "t", |it| {
                (it.topic().unwrap().retention_ms(), it.topic().unwrap().latest_per_key())
            });
            assert_eq!(found, Some((7_000, is_compacted)));
        }
    }
}

#[test]
fn a_deletion_without_trash_erases_nothing_that_clock_skew_makes_older() {
    for (survives, kept) in [(false, 0..4), (true, 2..4)] {
        let mut desk = open();
        let topic = create(&mut desk);
        send(&mut desk, topic, 0..2);
        desk.advance(2_000);
        send(&mut desk, topic, 2..4);
        desk.advance(59_000);
        let mut tombstone = Tombstone::now(&mut desk, "t");
        tombstone.changed |= 0xffff;
        send(&mut desk, topic, 4..4 + u64::from(survives));
        tombstone.reach(&mut desk);
        (0..20).for_each(|_| desk.advance(0));
        assert_eq!(trashed(&desk, Reason::Conflict), kept.end - kept.start);
        assert_eq!(exported(&desk), Vec::from_iter(kept));
    }
}

#[test]
fn a_source_that_is_caught_up_cancels_a_move_that_only_its_target_knows() {
    let mut source = open();
    let mut target =
        Desk::open(ShardConfig { broker: "b".to_owned(), ..config() }, Files::default());
    let topic = create(&mut source);
    send(&mut source, topic, 0..2);
    let layout = Layout::new(vec![("a".into(), 1)]).unwrap().to_bytes();
    source.call(Opcode::AlterTopic, &[], |fbb| {
        let name = Some(fbb.create_string("t"));
        let layout = Some(fbb.create_vector(&layout));
        let topic = Some(Topic::create(fbb, &TopicArgs { name, layout, ..Default::default() }));
        AlterTopic::create(fbb, &AlterTopicArgs { topic })
    });
    tell(&mut source, &mut target);
    let life = life(&mut target, "t").unwrap();
    let response = target.call(Opcode::AcceptMove, &[], |fbb| {
        let places = Places::default().with_own(&"a".into(), 1, topic).write(fbb);
        let [topic, broker, peer] = ["t", "a", "b"].map(|name| Some(fbb.create_string(name)));
        let args = MoveArgs { id: 7, broker, peer, generation: 1, ..Default::default() };
        let entry = Some(Move::create(fbb, &args));
        AcceptMove::create(fbb, &AcceptMoveArgs { topic, life, places, entry })
    });
    assert_eq!(response.status, Status::Ok);
    for lease_us in [0, u64::MAX] {
        source.handle(Input::CatchUp(CatchUp { lease_us, ..CatchUp::default() }));
        tell(&mut target, &mut source);
        tell(&mut source, &mut target);
        assert_eq!(definition(&mut target, "t", |it| it.incoming().is_some()), Some(lease_us == 0));
    }
    assert_eq!(readable(&mut source, topic, 0), [0, 1]);
}
