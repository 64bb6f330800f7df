//! Topics, groups and users merge per field.

use crate::definitions::tell;
use crate::desk::{Desk, Files, Random, START, config};
use ringmq_access::scram::Keys;
use ringmq_access::{Actions, Rule, Subject, User};
use ringmq_core::{Format, Input, ShardConfig};
use ringmq_schema::access::{ChangeAccess, ChangeAccessArgs};
use ringmq_schema::admin::*;
use ringmq_schema::entries::ENTRIES_BYTES_MAX;
use ringmq_schema::error::Status;
use ringmq_schema::frame::read_table;
use ringmq_schema::named::{group, topic};
use ringmq_schema::opcode::Opcode;

const CREATE: Opcode = Opcode::CreateTopic;
const ALTER: Opcode = Opcode::AlterTopic;
const MONTH: u64 = 30 * 86_400_000;

fn broker(log_id: u64, format_max: Format) -> Desk {
    Desk::open(ShardConfig { log_id, format_max, ..config() }, Files::default())
}

fn stamp(step: u64) -> u64 {
    (START.wall_ms as u64 + step) << 16
}

/// An older client's request for all brokers.
fn whole(step: u64, retention_ms: u64) -> TopicArgs<'static> {
    let args = TopicArgs { read_queues: 2, write_queues: 2, ..TopicArgs::default() };
    TopicArgs { shared: true, change: stamp(step), retention_ms, ..args }
}

fn retention(step: u64, retention_ms: u64) -> TopicArgs<'static> {
    TopicArgs { named: Some(1 << topic::RETENTION), ..whole(step, retention_ms) }
}

/// Creates or alters topic `t`.
fn ask(desk: &mut Desk, opcode: Opcode, args: &TopicArgs<'_>) -> Status {
    let answer = desk.call(opcode, &[], |fbb| {
        let name = Some(fbb.create_string("t"));
        let topic = Some(Topic::create(fbb, &TopicArgs { name, ..*args }));
        CreateTopic::create(fbb, &CreateTopicArgs { topic })
    });
    answer.status
}

/// Creates or alters group `g`.
fn ask_group(desk: &mut Desk, opcode: Opcode, args: &GroupSettingsArgs<'_>) -> Status {
    let answer = desk.call(opcode, &[], |fbb| {
        let name = Some(fbb.create_string("g"));
        let settings = Some(GroupSettings::create(fbb, args));
        CreateGroup::create(fbb, &CreateGroupArgs { name, settings })
    });
    answer.status
}

fn page(desk: &mut Desk, after: u64) -> Vec<u8> {
    let args = QueryDefinitionsArgs { after };
    desk.call(Opcode::QueryDefinitions, &[], |fbb| QueryDefinitions::create(fbb, &args)).table
}

fn version(desk: &mut Desk) -> u64 {
    let mut after = 0;
    loop {
        let table = page(desk, after);
        let page = read_table::<Definitions<'_>>(&table).unwrap();
        after = page.version();
        if !page.more() {
            return after;
        }
    }
}

/// Retention, send rate and write queues of the topic; attempts and consume rate of the group.
fn values(desk: &mut Desk) -> [u64; 5] {
    let table = page(desk, 0);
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

/// Names one of the [`values`].
fn set(desk: &mut Desk, step: u64, index: usize, value: u32, shared: bool) {
    let mut of_topic =
        TopicArgs { shared, named: Some(0), write_queues: value, ..whole(step, value.into()) };
    let mut of_group = GroupSettingsArgs {
        named: Some(0),
        change: stamp(step),
        max_attempts: value as u16,
        ..GroupSettingsArgs::default()
    };
    match index {
        0 => of_topic.named = Some(1 << topic::RETENTION),
        1 => of_topic.max_send_rate = Some(value),
        2 => of_topic.named = Some(1 << topic::RESIZE),
        3 => of_group.named = Some(1 << group::MAX_ATTEMPTS),
        _ => of_group.max_consume_rate = Some(value),
    }
    let status = match index {
        0..3 => ask(desk, ALTER, &of_topic),
        _ => ask_group(desk, Opcode::AlterGroup, &of_group),
    };
    assert_eq!(status, Status::Ok);
}

/// Exchanges definitions until no broker changes.
fn heal(brokers: &mut [Desk]) {
    let count = brokers.len();
    for _ in 0..5 {
        let before: Vec<_> = brokers.iter_mut().map(version).collect();
        for pair in 0..count * count {
            if let Ok([from, to]) = brokers.get_disjoint_mut([pair / count, pair % count]) {
                tell(from, to);
            }
        }
        if brokers.iter_mut().map(version).eq(before) {
            return;
        }
    }
    panic!("the exchange does not end");
}

/// Runs commands that reach some of three brokers. Returns the brokers, and the last named values of each.
fn history(
    seed: u64,
    format: Format,
    restarts: bool,
    overrides: bool,
) -> (Vec<Desk>, [[u64; 5]; 3]) {
    let mut random = Random(seed);
    let mut brokers: Vec<_> = (1..=3).map(|number| broker(number, format)).collect();
    assert_eq!(ask(&mut brokers[0], CREATE, &retention(1, 1)), Status::Ok);
    assert_eq!(ask_group(&mut brokers[0], Opcode::CreateGroup, &Default::default()), Status::Ok);
    heal(&mut brokers);
    let mut expected = [values(&mut brokers[0]); 3];
    for step in 2..20 {
        let [at, other] = [(); 2].map(|()| random.below(3) as usize);
        let index = random.below(5) as usize;
        let value = 1 + random.below(3) as u32;
        let kind = random.below(10);
        if kind == 0 && restarts {
            // A clean stop writes a snapshot.
            if value == 1 {
                brokers[at].handle(Input::Stop);
            }
            let stopped = brokers.remove(at);
            brokers.insert(at, stopped.reopened());
        } else if kind < 3 && index < 3 && overrides {
            set(&mut brokers[at], step, index, value, false);
            expected[at][index] = value.into();
        } else {
            set(&mut brokers[at], step, index, value, true);
            expected.iter_mut().for_each(|values| values[index] = value.into());
        }
        // The exchange can outrun the request.
        if let (0, Ok([from, to])) = (random.below(3), brokers.get_disjoint_mut([at, other])) {
            tell(from, to);
        }
        if kind > 6 {
            set(&mut brokers[other], step, index, value, true);
        }
    }
    heal(&mut brokers);
    (brokers, expected)
}

#[test]
fn each_field_ends_with_its_last_named_value() {
    for seed in 1..=60 {
        let (mut brokers, expected) = history(seed, Format::NEWEST, true, true);
        assert_eq!(Vec::from_iter(brokers.iter_mut().map(values)), expected, "seed {seed}");
    }
}

#[test]
fn an_older_format_merges_until_a_restart_and_agrees_after_one() {
    for seed in 1..=60 {
        let restarts = seed > 10;
        let (mut brokers, [named, ..]) = history(seed, Format::MOVES, restarts, false);
        let expected = if restarts { values(&mut brokers[0]) } else { named };
        for desk in &mut brokers {
            assert_eq!(values(desk), expected, "seed {seed}");
            assert!(!desk.formats.contains(&Format::METADATA));
        }
    }
}

#[test]
fn whole_objects_with_one_stamp_agree_on_the_longer_retention() {
    let mut brokers = [1, 2].map(|number| broker(number, Format::MOVES));
    assert_eq!(ask(&mut brokers[0], CREATE, &whole(1, 10)), Status::Ok);
    heal(&mut brokers);
    assert_eq!(ask(&mut brokers[0], ALTER, &retention(2, MONTH)), Status::Ok);
    brokers.iter_mut().for_each(|desk| set(desk, 3, 1, 7, true));
    let mut brokers = brokers.map(Desk::reopened);
    heal(&mut brokers);
    assert_eq!(brokers.each_mut().map(values), [[MONTH, 7, 2, 0, 0]; 2]);
}

#[test]
fn a_whole_object_on_a_stale_broker_keeps_the_longer_retention() {
    // In the second case, the user of the stale broker may have named the retention that it still has.
    for (created, altered) in [(10, MONTH), (MONTH, 10)] {
        let mut brokers = [1, 2].map(|number| broker(number, Format::NEWEST));
        assert_eq!(ask(&mut brokers[0], CREATE, &whole(1, created)), Status::Ok);
        heal(&mut brokers);
        assert_eq!(ask(&mut brokers[0], ALTER, &whole(2, altered)), Status::Ok);
        let stale = TopicArgs { max_send_rate: Some(7), ..whole(3, created) };
        assert_eq!(ask(&mut brokers[1], ALTER, &stale), Status::Ok);
        heal(&mut brokers);
        assert_eq!(brokers.each_mut().map(values), [[MONTH, 7, 2, 0, 0]; 2]);
    }
}

#[test]
fn a_request_that_names_an_unknown_field_is_rejected() {
    let mut desk = broker(1, Format::NEWEST);
    let named = Some(1 << 15);
    assert_eq!(ask(&mut desk, CREATE, &whole(1, 5)), Status::Ok);
    assert_eq!(ask(&mut desk, ALTER, &TopicArgs { named, ..whole(2, 6) }), Status::BadRequest);
    let args = GroupSettingsArgs { named, ..GroupSettingsArgs::default() };
    assert_eq!(ask_group(&mut desk, Opcode::CreateGroup, &args), Status::BadRequest);
}

#[test]
fn removed_rules_do_not_add_up_beyond_the_limit() {
    let mut brokers = [1, 2].map(|number| broker(number, Format::NEWEST));
    let mut user = User { is_administrator: true, ..User::new("ann", Keys::of_nobody(b"", "ann")) };
    let rule = |number| Rule {
        denies: true,
        subject: Subject::Topic(format!("{number:0120}"), false),
        actions: Actions::ALL,
        sources: Vec::new(),
    };
    for round in 0..8 {
        user.rules = (round * 100..).take(100).map(rule).collect();
        let answer = brokers[0].call(Opcode::ChangeAccess, &[], |fbb| {
            let user = Some(user.write(fbb, true));
            let args = ChangeAccessArgs { user, creates: round == 0, ..Default::default() };
            ChangeAccess::create(fbb, &args)
        });
        assert_eq!(answer.status, Status::Ok);
        heal(&mut brokers);
        brokers[1].handle(Input::Stop);
        brokers = brokers.map(Desk::reopened);
        let table = page(&mut brokers[1], 0);
        let found = read_table::<Definitions<'_>>(&table).unwrap().definitions().unwrap().get(0);
        assert!(found.entries().unwrap_or_default().len() <= ENTRIES_BYTES_MAX);
        assert_eq!(User::from_bytes(found.user().unwrap().bytes()).unwrap(), user);
    }
}

#[test]
fn a_change_costs_the_same_among_1_000_and_10_000_topics() {
    let config = ShardConfig { topics: 10_001, segment_bytes: 64 << 20, ..config() };
    let mut desk = Desk::open(config, Files::default());
    assert_eq!(ask(&mut desk, CREATE, &retention(1, 5)), Status::Ok);
    let [among_few, among_many] = [1..1_000, 1_000..10_000].map(|numbers| {
        let step = numbers.end;
        for number in numbers {
            desk.create_topic(&format!("t{number}"), 1);
        }
        let before = version(&mut desk);
        desk.writes.clear();
        assert_eq!(ask(&mut desk, ALTER, &retention(step, step)), Status::Ok);
        let written: Vec<_> = desk.writes.iter().map(|(_, bytes, _)| *bytes).collect();
        assert_eq!(written.len(), 1);
        let sent = page(&mut desk, before);
        assert_eq!(read_table::<Definitions<'_>>(&sent).unwrap().definitions().unwrap().len(), 1);
        (written, sent.len())
    });
    assert_eq!(among_few, among_many);
}
