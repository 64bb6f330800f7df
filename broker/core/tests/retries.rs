//! Messages that are sent back for a retry: who may do that, when they are redelivered, and where
//! they end. Also settings of groups.

use crate::harness::{HeartbeatSpec, TestResponse, TestShard, build_batch, config, encode};
use ringmq_core::{DataFormat, Input, ShardConfig};
use ringmq_schema::admin::{
    self, CreateGroup, CreateGroupArgs, GroupAnswer, GroupSettings, GroupSettingsArgs,
};
use ringmq_schema::build::{MessageOrigin, MessageSpec};
use ringmq_schema::consume::{
    CommitEntry, CommitOffsetsAnswer, FetchArgs, FetchQueue, GroupHeartbeatAnswer, MemberId,
};
use ringmq_schema::error::Status;
use ringmq_schema::field_ids;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::record::{RecordHeader, records};
use ringmq_schema::retry::{RetryLater, RetryLaterAnswer, RetryLaterArgs};

const CREATE: Opcode = Opcode::CreateGroup;
const ALTER: Opcode = Opcode::AlterGroup;
const MEMBER: (u64, u64) = (7, 7);
const ID: [u8; 16] = [9; 16];
const BORN_MS: i64 = 1_600_000_000_000;

/// A shard with a topic of one queue, a message in it, and a member of a group that owns the queue.
struct RetryFixture {
    shard: TestShard,
    topic: u32,
    group: u32,
    generation: u32,
}

/// The group settings that these tests vary.
#[derive(Debug, Clone, PartialEq)]
struct RetrySettings {
    retry_delays_ms: Vec<u64>,
    max_attempts: u16,
    consume_enabled: bool,
}

fn settings(delays_ms: &[u64], max_attempts: u16, consume_enabled: bool) -> RetrySettings {
    RetrySettings { retry_delays_ms: delays_ms.to_vec(), max_attempts, consume_enabled }
}

/// Creates or alters the group `billing`. Both requests have the same fields.
fn upsert_group(
    shard: &mut TestShard,
    opcode: Opcode,
    RetrySettings { retry_delays_ms: delays, max_attempts, consume_enabled }: RetrySettings,
) -> TestResponse {
    shard.call(opcode, &[], |fbb| {
        let name = Some(fbb.create_string("billing"));
        let retry_delays_ms = Some(fbb.create_vector(&delays));
        let args = GroupSettingsArgs {
            retry_delays_ms,
            max_attempts,
            consume_enabled,
            named: Some(field_ids::group::ALL.0),
            ..Default::default()
        };
        let settings = Some(GroupSettings::create(fbb, &args));
        CreateGroup::create(fbb, &CreateGroupArgs { name, settings, declares: false })
    })
}

/// The settings of the group: the response to creating it again has them.
fn settings_of(shard: &mut TestShard) -> RetrySettings {
    let response = shard.upsert_group(Opcode::CreateGroup, "billing", None);
    let response = response.read::<GroupAnswer>();
    let stored = response.group().unwrap().settings().unwrap();
    let delays: Vec<u64> = stored.retry_delays_ms().into_iter().flatten().collect();
    settings(&delays, stored.max_attempts(), stored.consume_enabled())
}

/// Sends a heartbeat that subscribes to these topics. Returns the group, and each queue that is
/// owned with its generation.
fn join_group(shard: &mut TestShard, topics: &[&str]) -> (u32, Vec<(u32, u32)>) {
    let response =
        HeartbeatSpec::new("billing", MemberId::new(MEMBER.0, MEMBER.1), topics).call(shard);
    let response = response.read_ok::<GroupHeartbeatAnswer>();
    let queues = response.queues().into_iter().flatten();
    (response.group(), queues.map(|queue| (queue.topic(), queue.generation())).collect())
}

/// A message as a consumer sends it back.
fn retry_record(topic: u32) -> Vec<u8> {
    let spec = MessageSpec {
        body: b"hello",
        tag: Some("paid"),
        born_ms: BORN_MS,
        message_id: ID,
        origin: Some(MessageOrigin { topic: "orders", queue: 0, offset: 0 }),
        last_error: Some("no connection to the bank"),
        ..MessageSpec::default()
    };
    encode(topic, 0, &spec)
}

impl RetryFixture {
    fn new(given: RetrySettings) -> RetryFixture {
        let mut shard = TestShard::empty(config());
        assert_eq!(upsert_group(&mut shard, CREATE, given).status, Status::Ok);
        let topic = shard.create_topic("orders", 1);
        shard.store_numbered(topic, 0, 0, 1, 16);
        join_group(&mut shard, &["orders"]);
        let (group, owned) = join_group(&mut shard, &["orders"]);
        let [(_, generation)] = owned[..] else { panic!("it owns the queue, not {owned:?}") };
        RetryFixture { shard, topic, group, generation }
    }

    fn send_back_args(&self, attempts: u16) -> RetryLaterArgs {
        RetryLaterArgs {
            group: self.group,
            member_high: MEMBER.0,
            member_low: MEMBER.1,
            generation: self.generation,
            topic: self.topic,
            attempts,
            ..Default::default()
        }
    }

    fn send_back(&mut self, args: &RetryLaterArgs) -> TestResponse {
        let run = retry_record(self.topic);
        self.shard.call(Opcode::RetryLater, &run, |fbb| RetryLater::create(fbb, args))
    }

    /// Sends the message back successfully, twice if its retry or dead-letter topic must be created
    /// first. Returns whether it is a dead letter, and when it is redelivered.
    fn send_back_expecting_ok(&mut self, args: &RetryLaterArgs) -> (bool, i64) {
        let mut response = self.send_back(args);
        if response.status == Status::NotReady {
            response = self.send_back(args);
        }
        let response = response.read_ok::<RetryLaterAnswer>();
        (response.dead_lettered(), response.deliver_ms())
    }

    fn topic_id(&mut self, name: &str) -> Option<u32> {
        let response = self.shard.describe_topic(name);
        (response.status == Status::Ok).then(|| response.topic().id())
    }

    /// Reads a queue of the group's own topics, and checks the records.
    fn read(&mut self, name: &str) -> Vec<RecordHeader> {
        let topic = self.topic_id(name).expect("the topic is there");
        let run = self.shard.fetch_at_once(topic, 0, 0).records;
        let checked = records(&run).map(|found| {
            let found = found.unwrap();
            found.check_header().unwrap();
            found.check_payload().unwrap();
            let message = found.message().unwrap();
            assert_eq!(message.body().unwrap().bytes(), b"hello");
            assert_eq!(message.origin_topic(), Some("orders"));
            assert_eq!(message.last_error(), Some("no connection to the bank"));
            assert_eq!((found.header.message_id, found.header.born_ms.get()), (ID, BORN_MS));
            *found.header
        });
        checked.collect()
    }
}

#[test]
fn only_the_owner_of_the_queue_sends_its_messages_back() {
    let mut fixture = RetryFixture::new(settings(&[100], 3, true));
    let good = fixture.send_back_args(1);
    let non_owners = [
        RetryLaterArgs { member_low: 8, ..good },
        RetryLaterArgs { generation: good.generation + 1, ..good },
        RetryLaterArgs { generation: 0, ..good },
    ];
    for args in non_owners {
        assert_eq!(fixture.send_back(&args).status, Status::Fenced, "promise: one-owner");
    }
    for (args, status) in [
        (RetryLaterArgs { offset: 1, ..good }, Status::OffsetOutOfRange),
        (RetryLaterArgs { group: 99, ..good }, Status::UnknownGroup),
        (RetryLaterArgs { queue: 1, ..good }, Status::UnknownQueue),
        (RetryLaterArgs { delay_ms: u64::MAX, ..good }, Status::BadRequest),
    ] {
        assert_eq!(fixture.send_back(&args).status, status);
    }
    assert_eq!(fixture.topic_id("%RETRY%billing"), None, "the retry topic was not needed");
    let (dead_lettered, _) = fixture.send_back_expecting_ok(&good);
    assert!(!dead_lettered);
    assert_eq!(fixture.shard.core.metrics().timers_pending, 1);
}

#[test]
fn the_backoff_grows_with_each_attempt_and_the_last_is_dead_lettered() {
    let mut fixture = RetryFixture::new(settings(&[100, 250], 4, true));
    let start_ms = fixture.shard.now.wall_ms;
    assert_eq!(fixture.send_back_expecting_ok(&fixture.send_back_args(1)), (false, start_ms + 100));
    assert_eq!(fixture.send_back_expecting_ok(&fixture.send_back_args(2)), (false, start_ms + 250));
    assert_eq!(
        fixture.send_back_expecting_ok(&fixture.send_back_args(3)),
        (false, start_ms + 250),
        "the last pause is used again"
    );
    let given = RetryLaterArgs { delay_ms: 40, ..fixture.send_back_args(3) };
    assert_eq!(fixture.send_back_expecting_ok(&given), (false, start_ms + 40));
    assert_eq!(fixture.send_back_expecting_ok(&fixture.send_back_args(4)), (true, 0));
    let at_once = RetryLaterArgs { dead_letter: true, ..fixture.send_back_args(1) };
    assert_eq!(fixture.send_back_expecting_ok(&at_once), (true, 0));
    let attempts = |all: Vec<RecordHeader>| -> Vec<u16> {
        all.iter().map(|header| header.attempts.get()).collect()
    };
    assert_eq!(attempts(fixture.read("%DLQ%billing")), [4, 1]);
    for (advance_ms, expected) in
        [(39, &[][..]), (1, &[3]), (59, &[3]), (1, &[3, 1]), (149, &[3, 1]), (1, &[3, 1, 2, 3])]
    {
        fixture.shard.advance(advance_ms);
        // promise: never-early
        assert_eq!(attempts(fixture.read("%RETRY%billing")), expected);
    }
}

#[test]
fn a_message_sent_back_survives_a_crash_and_is_delivered_once() {
    let mut fixture = RetryFixture::new(settings(&[5_000], 3, true));
    fixture.send_back_expecting_ok(&fixture.send_back_args(1));
    let files = fixture.shard.files.deep_copy();
    let RetryFixture { topic, group, generation, .. } = fixture;
    let shard = TestShard::open(config(), files);
    let mut fixture = RetryFixture { shard, topic, group, generation };
    assert_eq!(settings_of(&mut fixture.shard), settings(&[5_000], 3, true));
    assert!(fixture.read("%RETRY%billing").is_empty());
    fixture.shard.advance(5_000);
    let delivered = fixture.read("%RETRY%billing");
    assert_eq!(delivered.len(), 1);
    assert_eq!(delivered[0].attempts.get(), 1);
    // After the restart, the queue still has the same owner.
    fixture.send_back_expecting_ok(&fixture.send_back_args(2));
    fixture.shard.advance(5_000);
    assert_eq!(fixture.read("%RETRY%billing").len(), 2);
}

/// promise: keeps-unread
#[test]
fn retries_and_dead_letters_outlast_the_default_retention_until_the_disk_runs_low() {
    use crate::unread::{first_offset, pass, set_free_space};
    let mut fixture = RetryFixture::new(settings(&[1_000], 2, true));
    for (attempts, is_dead) in [(1, false), (2, true)] {
        assert_eq!(fixture.send_back_expecting_ok(&fixture.send_back_args(attempts)).0, is_dead);
    }
    let name = |prefix| format!("{prefix}billing");
    let topics = ["%RETRY%", "%DLQ%"].map(|prefix| fixture.topic_id(&name(prefix)).unwrap());
    let shard = &mut fixture.shard;
    (0..10).for_each(|_| pass(shard, 86_400_000));
    assert_eq!(topics.map(|topic| first_offset(shard, topic)), [0, 0]);
    set_free_space(shard, 0);
    pass(shard, 0);
    assert_eq!(topics.map(|topic| first_offset(shard, topic)), [1, 1]);
    for topic in ["%RETRY%", "%DLQ%"].map(name) {
        let reports = shard.core.unread_expiries();
        let found = reports.iter().find(|it| *it.topic == topic).expect("it is reported");
        assert_eq!((&*found.group, found.expired), ("billing", 1));
    }
}

#[test]
fn settings_of_a_group_survive_restart_and_snapshot() {
    let small = || ShardConfig { snapshot_bytes: 1, snapshot_interval_ms: 0, ..config() };
    let mut shard = TestShard::empty(small());
    assert_eq!(upsert_group(&mut shard, CREATE, settings(&[10, 20], 2, true)).status, Status::Ok);
    assert_eq!(upsert_group(&mut shard, CREATE, settings(&[10, 20], 2, true)).status, Status::Ok);
    let other = upsert_group(&mut shard, CREATE, settings(&[10], 2, true));
    assert_eq!(other.status, Status::GroupExists);
    let altered = settings(&[30], 9, false);
    assert_eq!(upsert_group(&mut shard, ALTER, altered.clone()).status, Status::Ok);
    assert_eq!(settings_of(&mut shard), altered);
    let mut shard = TestShard::open(small(), shard.files.deep_copy());
    assert_eq!(settings_of(&mut shard), altered, "replayed");
    shard.advance(20_000);
    assert!(shard.core.metrics().snapshots > 0);
    shard.handle(Input::Stop);
    assert!(shard.stopped);
    let mut shard = TestShard::open(small(), shard.files.deep_copy());
    assert_eq!(settings_of(&mut shard), altered, "from the snapshot");
}

#[test]
fn the_default_of_attempts_can_be_named_at_any_time_and_is_stored_once_the_upgrade_is_finalized() {
    for (format, is_stored) in [(DataFormat::PREVIOUS, false), (DataFormat::NEWEST, true)] {
        let mut shard = TestShard::empty(ShardConfig { format, ..config() });
        let explicit = GroupSettingsArgs { limits_ordered: true, ..Default::default() };
        for opcode in [CREATE, ALTER] {
            let response = shard.upsert_group(opcode, "billing", Some(&explicit));
            let settings = response.read_ok::<GroupAnswer>().group().unwrap().settings().unwrap();
            assert_eq!(settings.limits_ordered(), is_stored);
        }
        let listed = shard.call(Opcode::ListGroups, &[], |fbb| {
            admin::ListGroups::create(fbb, &admin::ListGroupsArgs::default())
        });
        assert_eq!(listed.read_ok::<admin::ListGroupsAnswer>().stores_limits_ordered(), is_stored);
    }
}

#[test]
fn invalid_group_settings_are_rejected() {
    let mut shard = TestShard::empty(config());
    for bad in [settings(&[0], 1, true), settings(&[1], 0, true), settings(&[1; 65], 1, true)] {
        assert_eq!(
            upsert_group(&mut shard, CREATE, bad.clone()).status,
            Status::BadRequest,
            "{bad:?}"
        );
    }
    assert_eq!(
        upsert_group(&mut shard, ALTER, settings(&[1], 1, true)).status,
        Status::UnknownGroup
    );
}

#[test]
fn deleting_a_group_deletes_its_pending_retries_but_not_its_dead_letters() {
    let mut fixture = RetryFixture::new(settings(&[100], 2, true));
    fixture.send_back_expecting_ok(&fixture.send_back_args(1));
    fixture.send_back_expecting_ok(&fixture.send_back_args(2));

    fixture.shard.delete_group("billing");
    assert_eq!(fixture.topic_id("%RETRY%billing"), None);
    fixture.shard.advance(1_000);
    assert_eq!(fixture.read("%DLQ%billing").len(), 1);
    assert_eq!(fixture.send_back(&fixture.send_back_args(1)).status, Status::UnknownGroup);
}

/// The settings of a topic.
fn describe(shard: &mut TestShard, name: &str) -> admin::TopicArgs<'static> {
    let response = shard.describe_topic(name);
    let topic = response.topic();
    admin::TopicArgs {
        read_queues: topic.read_queues(),
        write_queues: topic.write_queues(),
        permission: topic.permission(),
        message_type: topic.message_type(),
        retention_ms: topic.retention_ms(),
        retention_bytes: topic.retention_bytes(),
        flush: topic.flush(),
        ..admin::TopicArgs::default()
    }
}

#[test]
fn only_the_retention_of_a_groups_own_topics_can_be_changed() {
    let mut fixture = RetryFixture::new(settings(&[100], 2, true));
    fixture.send_back_expecting_ok(&fixture.send_back_args(1));
    fixture.send_back_expecting_ok(&fixture.send_back_args(2));
    let alter = |shard: &mut TestShard, topic: &str, args: admin::TopicArgs<'_>| {
        shard.upsert_topic(Opcode::AlterTopic, topic, &args).status
    };
    for name in ["%DLQ%billing", "%RETRY%billing"] {
        let shard = &mut fixture.shard;
        let present = describe(shard, name);
        let update = admin::TopicArgs { retention_ms: 1 << 32, retention_bytes: 7, ..present };
        assert_eq!(alter(shard, name, update), Status::Ok);
        let changed = describe(shard, name);
        assert_eq!((changed.retention_ms, changed.retention_bytes), (1 << 32, 7));
        let update = admin::TopicArgs { permission: 6, ..changed };
        assert_eq!(alter(shard, name, update), Status::BadRequest);
        assert_eq!(alter(shard, "RMQ_SYS_t", Default::default()), Status::BadName);
    }
    // Deleting the topic deletes its dead letters.
    fixture.shard.delete_topic("%DLQ%billing");
}

#[test]
fn a_subscription_to_the_retry_topic_creates_it() {
    let mut fixture = RetryFixture::new(settings(&[100], 2, true));
    join_group(&mut fixture.shard, &["orders", "%RETRY%other"]);
    assert_eq!(fixture.topic_id("%RETRY%other"), None, "of another group");
    join_group(&mut fixture.shard, &["orders", "%RETRY%billing"]);
    let topic = fixture.topic_id("%RETRY%billing").expect("made");
    let (_, owned) = join_group(&mut fixture.shard, &["orders", "%RETRY%billing"]);
    assert!(owned.iter().any(|(id, _)| *id == topic), "{owned:?}");
    // Only the broker writes to this topic.
    assert_eq!(
        fixture.shard.try_store(topic, 0, &build_batch(topic, 0, 0, 1, 16), 1).status,
        Status::NotWritable
    );
}

#[test]
fn a_group_whose_consumption_is_switched_off_gets_nothing_and_can_commit() {
    let mut fixture = RetryFixture::new(settings(&[100], 2, true));
    let fetch = |fixture: &mut RetryFixture| -> (Status, usize) {
        let group = fixture.group;
        let generation = fixture.generation;
        let queue = FetchQueue::new(fixture.topic, 0, 0, generation, 0, 0);
        let member = MemberId::new(MEMBER.0, MEMBER.1);
        let args = FetchArgs { group, member: Some(&member), ..Default::default() };
        let response = fixture.shard.call_fetch(&[queue], &[], args);
        let fetched = response.first_queue().unwrap();
        (Status::from_code(fetched.status()), records(&response.records).count())
    };
    assert_eq!(fetch(&mut fixture), (Status::Ok, 1));
    upsert_group(&mut fixture.shard, ALTER, settings(&[100], 2, false));
    assert_eq!(fetch(&mut fixture), (Status::NotReadable, 0));
    let entry = CommitEntry::new(fixture.topic, 0, 1, fixture.generation, 0, 0);
    let group = fixture.group;
    let response = fixture.shard.commit(group, Some(&MemberId::new(MEMBER.0, MEMBER.1)), &[entry]);
    let committed = response.read::<CommitOffsetsAnswer>();
    assert_eq!(committed.entries().unwrap().get(0).status(), Status::Ok.code());
    upsert_group(&mut fixture.shard, ALTER, settings(&[100], 2, true));
    assert_eq!(fetch(&mut fixture), (Status::Ok, 1));
}

#[test]
fn a_producer_cannot_set_the_attempts_of_a_message() {
    let mut fixture = RetryFixture::new(settings(&[100], 2, true));
    let mut run = build_batch(fixture.topic, 0, 0, 1, 16);
    // This byte is `attempts`, see schema/PROTOCOL.md.
    run[102] = 1;
    assert_eq!(fixture.shard.try_store(fixture.topic, 0, &run, 1).status, Status::BadRecord);
}
