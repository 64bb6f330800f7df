//! Topics, groups and users merge per field.

use crate::acls::{administrator, change_user};
use crate::definitions::{open_home_shard, query_definitions, sync_definitions, take_definition};
use crate::harness::{START, TestShard, XorShiftRng, config, topic_args};
use ringmq_access::{AclRule, ActionSet, ResourcePattern, User};
use ringmq_core::{Input, ShardConfig};
use ringmq_schema::access::{ChangeAccess, ChangeAccessArgs};
use ringmq_schema::admin::*;
use ringmq_schema::entries::{ENTRIES_BYTES_MAX, EntryScope, FieldEntries, FieldEntry};
use ringmq_schema::error::Status;
use ringmq_schema::field_ids::{group, topic};
use ringmq_schema::frame::read_table;
use ringmq_schema::opcode::Opcode;

const CREATE: Opcode = Opcode::CreateTopic;
const ALTER: Opcode = Opcode::AlterTopic;
const MONTH: u64 = 30 * 86_400_000;

fn change_stamp(step: u64) -> u64 {
    (START.wall_ms as u64 + step) << 16
}

/// A request for all brokers, with all settings of a topic.
fn full_update(step: u64, retention_ms: u64) -> TopicArgs<'static> {
    TopicArgs { shared: true, change: change_stamp(step), retention_ms, ..topic_args(2) }
}

fn retention_update(step: u64, retention_ms: u64) -> TopicArgs<'static> {
    TopicArgs { named: Some(1 << topic::RETENTION), ..full_update(step, retention_ms) }
}

/// Creates or alters topic `t`.
fn upsert_topic(shard: &mut TestShard, opcode: Opcode, args: &TopicArgs<'_>) -> Status {
    shard.upsert_topic(opcode, "t", args).status
}

/// Creates or alters group `g`.
fn upsert_group(shard: &mut TestShard, opcode: Opcode, args: &GroupSettingsArgs<'_>) -> Status {
    shard.upsert_group(opcode, "g", Some(args)).status
}

fn latest_definitions_version(shard: &mut TestShard) -> u64 {
    let mut after = 0;
    loop {
        let table = query_definitions(shard, after).table;
        let page = read_table::<Definitions<'_>>(&table).unwrap();
        after = page.version();
        if !page.more() {
            return after;
        }
    }
}

/// Retention, send rate and write queues of the topic; attempts and consume rate of the group.
fn field_values(shard: &mut TestShard) -> [u64; 5] {
    let table = query_definitions(shard, 0).table;
    let all = read_table::<Definitions<'_>>(&table).unwrap().definitions().unwrap();
    let topic = all.iter().find_map(|it| it.topic()).unwrap();
    let group = all.iter().find_map(|it| it.group()?.settings());
    [
        topic.retention_ms(),
        topic.max_send_rate().unwrap_or(0).into(),
        topic.write_queues().into(),
        group.map_or(0, |it| it.max_attempts()).into(),
        group.and_then(|it| it.max_consume_rate()).unwrap_or(0).into(),
    ]
}

/// Alters one of the [`field_values`], by a request that names only that field.
fn set_field(shard: &mut TestShard, step: u64, index: usize, value: u32, shared: bool) {
    let mut topic_args = TopicArgs {
        shared,
        named: Some(0),
        write_queues: value,
        ..full_update(step, value.into())
    };
    let mut group_args = GroupSettingsArgs {
        named: Some(0),
        change: change_stamp(step),
        max_attempts: value as u16,
        ..GroupSettingsArgs::default()
    };
    match index {
        0 => topic_args.named = Some(1 << topic::RETENTION),
        1 => topic_args.max_send_rate = Some(value),
        2 => topic_args.named = Some(1 << topic::RESIZE),
        3 => group_args.named = Some(1 << group::MAX_ATTEMPTS),
        _ => group_args.max_consume_rate = Some(value),
    }
    let status = match index {
        0..3 => upsert_topic(shard, ALTER, &topic_args),
        _ => upsert_group(shard, Opcode::AlterGroup, &group_args),
    };
    assert_eq!(status, Status::Ok);
}

/// Exchanges definitions until no broker changes.
fn sync_until_converged(brokers: &mut [TestShard]) {
    let count = brokers.len();
    for _ in 0..5 {
        let before: Vec<_> = brokers.iter_mut().map(latest_definitions_version).collect();
        for pair in 0..count * count {
            if let Ok([from, to]) = brokers.get_disjoint_mut([pair / count, pair % count]) {
                sync_definitions(from, to);
            }
        }
        if brokers.iter_mut().map(latest_definitions_version).eq(before) {
            return;
        }
    }
    panic!("the exchange does not end");
}

/// Runs commands that reach some of three brokers. Returns the brokers, and the values that were
/// last set for each.
fn run_random_field_updates(seed: u64) -> (Vec<TestShard>, [[u64; 5]; 3]) {
    let mut random = XorShiftRng(seed);
    let mut brokers: Vec<_> = (1..=3).map(open_home_shard).collect();
    assert_eq!(upsert_topic(&mut brokers[0], CREATE, &retention_update(1, 1)), Status::Ok);
    assert_eq!(upsert_group(&mut brokers[0], Opcode::CreateGroup, &Default::default()), Status::Ok);
    sync_until_converged(&mut brokers);
    let mut expected = [field_values(&mut brokers[0]); 3];
    for step in 2..20 {
        let [at, other] = [(); 2].map(|()| random.below(3) as usize);
        let index = random.below(5) as usize;
        let value = 1 + random.below(3) as u32;
        let kind = random.below(10);
        if kind == 0 {
            // A clean stop writes a snapshot.
            if value == 1 {
                brokers[at].handle(Input::Stop);
            }
            let stopped = brokers.remove(at);
            brokers.insert(at, stopped.reopen());
        } else if kind < 3 && index < 3 {
            set_field(&mut brokers[at], step, index, value, false);
            expected[at][index] = value.into();
        } else {
            set_field(&mut brokers[at], step, index, value, true);
            expected.iter_mut().for_each(|values| values[index] = value.into());
        }
        // The sync between brokers can overtake the request.
        if let (0, Ok([from, to])) = (random.below(3), brokers.get_disjoint_mut([at, other])) {
            sync_definitions(from, to);
        }
        if kind > 6 {
            set_field(&mut brokers[other], step, index, value, true);
        }
    }
    sync_until_converged(&mut brokers);
    (brokers, expected)
}

#[test]
fn each_field_converges_to_its_last_set_value() {
    for seed in 1..=60 {
        let (mut brokers, expected) = run_random_field_updates(seed);
        assert_eq!(Vec::from_iter(brokers.iter_mut().map(field_values)), expected, "seed {seed}");
    }
}

/// Merges topic `t` of another broker, with a send rate of 7. `stamps` are those of its creation and
/// its last change.
fn merge_from_peer(
    shard: &mut TestShard,
    stamps: [u64; 2],
    retention_ms: u64,
    entries: &FieldEntries,
) {
    let [life, changed] = stamps;
    let response = take_definition(shard, |fbb| {
        let name = Some(fbb.create_string("t"));
        let args = TopicArgs { name, max_send_rate: Some(7), ..full_update(0, retention_ms) };
        let (topic, entries) = (Some(Topic::create(fbb, &args)), entries.write(fbb));
        DefinitionArgs { topic, entries, life, changed, everywhere: true, ..Default::default() }
    });
    assert_eq!(response.read_ok::<TakeDefinitionsAnswer>().changed(), 1);
}

#[test]
fn an_altered_whole_object_changes_other_settings_and_shortens_no_retention() {
    // It is newer than the broker's last alter, as new, or older.
    for step in [4, 3, 2] {
        for (altered, whole) in [(10, MONTH), (MONTH, 10)] {
            let mut brokers = [1, 2].map(open_home_shard);
            assert_eq!(upsert_topic(&mut brokers[0], CREATE, &full_update(1, 5)), Status::Ok);
            assert_eq!(
                upsert_topic(&mut brokers[0], ALTER, &retention_update(3, altered)),
                Status::Ok
            );
            merge_from_peer(
                &mut brokers[1],
                [1, step].map(change_stamp),
                whole,
                &Default::default(),
            );
            let mut brokers = brokers.map(TestShard::reopen);
            assert_eq!(field_values(&mut brokers[1]), [whole, 7, 2, 0, 0]);
            sync_until_converged(&mut brokers);
            let retention = if step < 3 { altered } else { MONTH };
            assert_eq!(brokers.each_mut().map(field_values), [[retention, 7, 2, 0, 0]; 2]);
        }
    }
}

#[test]
fn a_second_creation_shortens_no_retention_if_one_side_has_no_entries() {
    let none = FieldEntries::default();
    let mut unstamped = open_home_shard(1);
    merge_from_peer(&mut unstamped, [0, 0], MONTH, &none);
    merge_from_peer(&mut unstamped, [2, 2].map(change_stamp), 10, &none);
    assert_eq!(field_values(&mut unstamped)[0], MONTH);

    let mut shard = open_home_shard(1);
    assert_eq!(upsert_topic(&mut shard, CREATE, &full_update(1, MONTH)), Status::Ok);
    let stamps = [2, 3].map(change_stamp);
    merge_from_peer(&mut shard, stamps, 10, &none);
    // What 0.5.0 sends for the same object after a merge.
    let strong = FieldEntry {
        key: vec![topic::RETENTION],
        scope: EntryScope::Cluster,
        value: 10_u64.to_le_bytes().to_vec(),
        stamp: stamps[1],
        supersedes_older: true,
    };
    merge_from_peer(&mut shard, stamps, 10, &FieldEntries::from_iter([strong]));
    assert_eq!(field_values(&mut shard)[0], MONTH);
}

#[test]
fn an_alter_that_names_no_fields_is_refused_with_a_remedy() {
    let mut shard = open_home_shard(1);
    let ann = administrator("ann");
    let change_unnamed = |shard: &mut TestShard, creates: bool| {
        shard.call(Opcode::ChangeAccess, &[], |fbb| {
            let user = Some(ann.write(fbb, true));
            ChangeAccess::create(fbb, &ChangeAccessArgs { user, creates, ..Default::default() })
        })
    };
    assert_eq!(upsert_topic(&mut shard, CREATE, &full_update(1, MONTH)), Status::Ok);
    shard.create_group("g");
    assert_eq!(change_unnamed(&mut shard, true).status, Status::Ok);
    let before = latest_definitions_version(&mut shard);
    let of_topic = shard.call(ALTER, &[], |fbb| {
        let name = Some(fbb.create_string("t"));
        let topic = Some(Topic::create(fbb, &TopicArgs { name, ..full_update(2, 10) }));
        AlterTopic::create(fbb, &AlterTopicArgs { topic })
    });
    let of_group = shard.call(Opcode::AlterGroup, &[], |fbb| {
        let name = Some(fbb.create_string("g"));
        let settings = Some(GroupSettings::create(fbb, &GroupSettingsArgs::default()));
        AlterGroup::create(fbb, &AlterGroupArgs { name, settings, split: None })
    });
    for response in [of_topic, of_group, change_unnamed(&mut shard, false)] {
        assert_eq!(response.status, Status::Unsupported);
        assert!(response.error_message().contains("older than 0.5.0, so upgrade it"));
    }
    assert_eq!(latest_definitions_version(&mut shard), before);
}

#[test]
fn a_second_create_that_names_no_retention_keeps_it() {
    // The default is longer, so it would win, and apply after it was shortened.
    for is_altered in [false, true] {
        let mut brokers = [1, 2, 3].map(|log_id| {
            let config = ShardConfig { log_id, retention_ms: 2 * MONTH, ..config() };
            TestShard::empty(config)
        });
        let created = retention_update(1, if is_altered { 0 } else { MONTH });
        assert_eq!(upsert_topic(&mut brokers[2], CREATE, &created), Status::Ok);
        if is_altered {
            assert_eq!(
                upsert_topic(&mut brokers[2], ALTER, &retention_update(2, MONTH)),
                Status::Ok
            );
        }
        let unnamed = TopicArgs { named: Some(0), ..full_update(3, 0) };
        assert_eq!(upsert_topic(&mut brokers[0], CREATE, &unnamed), Status::Ok);
        assert_eq!(upsert_topic(&mut brokers[1], CREATE, &full_update(4, 0)), Status::Ok);
        sync_until_converged(&mut brokers);
        assert_eq!(brokers.each_mut().map(|it| field_values(it)[0]), [MONTH; 3]);
    }
}

#[test]
fn a_request_that_names_an_unknown_field_is_rejected() {
    let mut shard = open_home_shard(1);
    let named = Some(1 << 15);
    assert_eq!(upsert_topic(&mut shard, CREATE, &full_update(1, 5)), Status::Ok);
    assert_eq!(
        upsert_topic(&mut shard, ALTER, &TopicArgs { named, ..full_update(2, 6) }),
        Status::BadRequest
    );
    let args = GroupSettingsArgs { named, ..GroupSettingsArgs::default() };
    assert_eq!(upsert_group(&mut shard, Opcode::CreateGroup, &args), Status::BadRequest);
}

#[test]
fn removed_acl_rules_do_not_add_up_beyond_the_limit() {
    let mut brokers = [1, 2].map(open_home_shard);
    let mut user = administrator("ann");
    let rule = |number| AclRule {
        denies: true,
        resource_pattern: ResourcePattern::Topic(format!("{number:0120}"), false),
        actions: ActionSet::ALL,
        sources: Vec::new(),
    };
    for round in 0..8 {
        user.rules = (round * 100..).take(100).map(rule).collect();
        change_user(&mut brokers[0], &user, round == 0);
        sync_until_converged(&mut brokers);
        brokers[1].handle(Input::Stop);
        brokers = brokers.map(TestShard::reopen);
        let table = query_definitions(&mut brokers[1], 0).table;
        let found = read_table::<Definitions<'_>>(&table).unwrap().definitions().unwrap().get(0);
        assert!(found.entries().unwrap_or_default().len() <= ENTRIES_BYTES_MAX);
        assert_eq!(User::from_bytes(found.user().unwrap().bytes()).unwrap(), user);
    }
}

#[test]
fn a_change_costs_the_same_among_1_000_and_10_000_topics() {
    let config = ShardConfig { topics: 10_001, segment_bytes: 64 << 20, ..config() };
    let mut shard = TestShard::empty(config);
    assert_eq!(upsert_topic(&mut shard, CREATE, &retention_update(1, 5)), Status::Ok);
    let [among_few, among_many] = [1..1_000, 1_000..10_000].map(|numbers| {
        let step = numbers.end;
        for number in numbers {
            shard.create_topic(&format!("t{number}"), 1);
        }
        let before = latest_definitions_version(&mut shard);
        shard.writes.clear();
        assert_eq!(upsert_topic(&mut shard, ALTER, &retention_update(step, step)), Status::Ok);
        let written: Vec<_> = shard.writes.iter().map(|(_, bytes, _)| *bytes).collect();
        assert_eq!(written.len(), 1);
        let sent = query_definitions(&mut shard, before).table;
        assert_eq!(read_table::<Definitions<'_>>(&sent).unwrap().definitions().unwrap().len(), 1);
        (written, sent.len())
    });
    assert_eq!(among_few, among_many);
}
