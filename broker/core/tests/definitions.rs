//! Brokers end up with the same topics and groups, and none causes another to lose anything.

use crate::harness::{TestResponse, TestShard, config, topic_args};
use ringmq_core::{Input, ShardConfig};
use ringmq_schema::access::{
    ChangeAccess, ChangeAccessArgs, ListUsers, ListUsersAnswer, ListUsersArgs, User,
};
use ringmq_schema::admin::*;
use ringmq_schema::error::Status;
use ringmq_schema::flatbuffers::FlatBufferBuilder;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::produce::Flush;

/// A broker's home shard. It stamps its changes with `number`.
pub(crate) fn open_home_shard(number: u64) -> TestShard {
    TestShard::empty(ShardConfig { log_id: number, ..config() })
}

/// A topic on all brokers.
fn shared(retention_ms: u64) -> TopicArgs<'static> {
    TopicArgs { retention_ms, shared: true, flush: Flush::Default.0, ..topic_args(2) }
}

fn create(shard: &mut TestShard, name: &str, args: &TopicArgs<'_>) -> u32 {
    shard.upsert_topic(Opcode::CreateTopic, name, args).topic().id()
}

fn alter(shard: &mut TestShard, name: &str, args: &TopicArgs<'_>) {
    shard.upsert_topic(Opcode::AlterTopic, name, args).assert_ok();
}

#[test]
fn queues_that_a_topic_no_longer_has_are_read_until_they_are_empty() {
    let config = ShardConfig { retention_ms: 60_000, ..config() };
    let (mut shard, topic) = TestShard::with_topic(config, "orders", 4);
    shard.store_numbered(topic, 3, 0, 3, 10);
    let args =
        TopicArgs { read_queues: 4, write_queues: 1, closes_from: 1, ..TopicArgs::default() };
    shard.upsert_topic(Opcode::AlterTopic, "orders", &args).assert_ok();
    let read_queues = |shard: &mut TestShard| {
        let response = shard.describe_topic("orders");
        response.topic().read_queues()
    };
    shard.advance_in_steps(5, 1_000);
    let mut shard = shard.reopen();
    shard.advance_in_steps(5, 1_000);
    assert_eq!(read_queues(&mut shard), 4, "a consumer may still need the messages there");
    // Messages in the active segment do not expire.
    for n in 0..30 {
        shard.store_numbered(topic, 0, n * 100, 100, 1000);
    }
    let expired = (0..200).any(|_| {
        shard.advance(1_000);
        shard.handle(Input::TurnEnd);
        read_queues(&mut shard) == 1
    });
    assert!(expired, "nothing is left to be read");
}

pub(crate) fn query_definitions(shard: &mut TestShard, after: u64) -> TestResponse {
    let args = QueryDefinitionsArgs { after };
    shard.call(Opcode::QueryDefinitions, &[], |fbb| QueryDefinitions::create(fbb, &args))
}

/// Gives a shard one definition, as if it came from another broker.
pub(crate) fn take_definition(
    shard: &mut TestShard,
    build: impl FnOnce(&mut FlatBufferBuilder<'static>) -> DefinitionArgs<'static>,
) -> TestResponse {
    shard.call(Opcode::TakeDefinitions, &[], |fbb| {
        let args = build(fbb);
        let definition = Definition::create(fbb, &args);
        let definitions = Some(fbb.create_vector(&[definition]));
        Definitions::create(fbb, &DefinitionsArgs { definitions, ..Default::default() })
    })
}

/// `to` queries all definitions of `from`, and merges them until nothing changes.
pub(crate) fn sync_definitions(from: &mut TestShard, to: &mut TestShard) {
    let mut after = 0;
    loop {
        let page = query_definitions(from, after);
        assert_eq!(page.status, Status::Ok);
        for _ in 0..10 {
            let response = to.call_with_raw_table(Opcode::TakeDefinitions, &page.table);
            let taken = response.read_ok::<TakeDefinitionsAnswer>();
            if taken.changed() == 0 {
                break;
            }
        }
        let page = page.read::<Definitions>();
        after = page.version();
        if !page.more() {
            break;
        }
    }
}

/// All topics, with id and retention.
fn topics(shard: &mut TestShard) -> Vec<(String, u32, u64)> {
    let response = shard.call(Opcode::ListTopics, &[], |fbb| {
        ListTopics::create(fbb, &ListTopicsArgs { prefix: None })
    });
    let table = response.read::<ListTopicsAnswer>();
    let topic = |t: Topic<'_>| (t.name().to_owned(), t.id(), t.retention_ms());
    table.topics().unwrap().iter().map(topic).collect()
}

fn topic_names(shard: &mut TestShard) -> Vec<String> {
    topics(shard).into_iter().map(|(name, ..)| name).collect()
}

/// All groups, with their number of attempts.
fn groups(shard: &mut TestShard) -> Vec<(String, u16)> {
    let response = shard
        .call(Opcode::ListGroups, &[], |fbb| ListGroups::create(fbb, &ListGroupsArgs::default()));
    let table = response.read::<ListGroupsAnswer>();
    let group = |g: Group<'_>| (g.name().to_owned(), g.settings().unwrap().max_attempts());
    table.groups().unwrap().iter().map(group).collect()
}

pub(crate) fn create_group(shard: &mut TestShard, name: &str, max_attempts: Option<u16>) -> u32 {
    let settings =
        max_attempts.map(|max_attempts| GroupSettingsArgs { max_attempts, ..Default::default() });
    shard.upsert_group(Opcode::CreateGroup, name, settings.as_ref()).group_id()
}

#[test]
fn a_broker_that_was_offline_catches_up_on_changes() {
    let mut a = open_home_shard(1);
    let mut b = open_home_shard(2);
    for name in ["kept", "altered", "deleted"] {
        create(&mut a, name, &shared(0));
    }
    for name in ["kept", "deleted"] {
        create_group(&mut a, name, Some(3));
    }
    sync_definitions(&mut a, &mut b);
    assert_eq!(topics(&mut a), topics(&mut b));
    assert_eq!(groups(&mut b), [("deleted".to_owned(), 3), ("kept".to_owned(), 3)]);
    // From here on `b` is offline.
    a.delete_topic("deleted");
    alter(&mut a, "altered", &shared(77));
    create(&mut a, "new", &shared(0));
    a.delete_group("deleted");
    create_group(&mut a, "new", Some(2));
    let mut b = b.reopen();
    sync_definitions(&mut b, &mut a);
    assert_eq!(topic_names(&mut a), ["altered", "kept", "new"], "an older broker changes nothing");
    sync_definitions(&mut a, &mut b);
    assert_eq!(topics(&mut a), topics(&mut b));
    assert_eq!(groups(&mut a), groups(&mut b));
    assert_eq!(groups(&mut b), [("kept".to_owned(), 3), ("new".to_owned(), 2)]);
    // This also holds if both were stopped in between, and the log begins with a snapshot.
    let mut a = a.reopen();
    let mut b = b.reopen();
    let before = topics(&mut a);
    sync_definitions(&mut b, &mut a);
    sync_definitions(&mut a, &mut b);
    assert_eq!((topics(&mut a), topics(&mut b)), (before.clone(), before));
}

#[test]
fn syncing_with_an_empty_broker_loses_nothing() {
    let mut a = open_home_shard(1);
    let mut empty = open_home_shard(2);
    let topic = create(&mut a, "orders", &shared(0));
    create_group(&mut a, "billing", Some(5));
    a.store_numbered(topic, 0, 0, 3, 10);
    sync_definitions(&mut empty, &mut a);
    assert_eq!(topics(&mut a), [("orders".to_owned(), topic, 0)]);
    sync_definitions(&mut a, &mut empty);
    assert_eq!(topic_names(&mut empty), ["orders"]);
    assert_eq!(groups(&mut empty), [("billing".to_owned(), 5)]);
}

#[test]
fn a_topic_that_was_deleted_and_created_again_is_a_new_one() {
    let mut a = open_home_shard(1);
    let mut b = open_home_shard(2);
    let mut c = open_home_shard(3);
    let old = create(&mut a, "orders", &shared(0));
    sync_definitions(&mut a, &mut b);
    sync_definitions(&mut a, &mut c);
    a.delete_topic("orders");
    let new = create(&mut a, "orders", &shared(0));
    assert_ne!(old, new);
    // A broker that has the old topic can neither restore it nor cause the new one to be deleted.
    sync_definitions(&mut b, &mut a);
    assert_eq!(topics(&mut a), [("orders".to_owned(), new, 0)]);
    sync_definitions(&mut a, &mut b);
    let anew = topics(&mut b);
    assert_eq!(anew, [("orders".to_owned(), old + 1, 0)], "without the messages of the old one");
    // A deletion also reaches a broker that learns of it from a third one.
    sync_definitions(&mut b, &mut c);
    assert_eq!(topics(&mut c), anew);
    sync_definitions(&mut c, &mut b);
    assert_eq!(topics(&mut b), anew);
}

#[test]
fn topics_and_settings_for_one_broker_stay_there() {
    let mut a = open_home_shard(1);
    let mut b = open_home_shard(2);
    let own = |retention_ms| TopicArgs { shared: false, ..shared(retention_ms) };
    create(&mut a, "here", &own(0));
    create(&mut a, "both", &shared(0));
    sync_definitions(&mut a, &mut b);
    assert_eq!(topic_names(&mut b), ["both"]);
    alter(&mut a, "both", &own(5));
    sync_definitions(&mut a, &mut b);
    assert_eq!(topics(&mut b)[0].2, 0);
    // A later change on all brokers applies there too.
    b.advance(1);
    alter(&mut b, "both", &shared(9));
    sync_definitions(&mut b, &mut a);
    let both = topics(&mut a).into_iter().find(|(name, ..)| name == "both");
    assert_eq!(both.unwrap().2, 9);
    // Groups belong to all brokers.
    create_group(&mut b, "g", Some(4));
    sync_definitions(&mut b, &mut a);
    assert_eq!(groups(&mut a), [("g".to_owned(), 4)]);
}

#[test]
fn a_topic_that_is_created_twice_keeps_the_longer_retention_until_it_is_altered() {
    const MONTH: u64 = 30 * 86_400_000;
    for (first, second, kept) in
        [(MONTH, 0, MONTH), (0, 5, 0), (5, MONTH, MONTH), (MONTH, 5, MONTH)]
    {
        let open = |log_id| ShardConfig { log_id, retention_ms: MONTH / 10, ..config() };
        let [mut a, mut b] = [1, 2].map(|number| TestShard::empty(open(number)));
        create(&mut a, "t", &shared(first));
        b.advance(1_000);
        create(&mut b, "t", &shared(second));
        for _ in 0..2 {
            sync_definitions(&mut a, &mut b);
            sync_definitions(&mut b, &mut a);
            assert_eq!(topics(&mut a)[0].2, kept);
        }
        assert_eq!(topics(&mut b)[0].2, kept);
        alter(&mut b, "t", &shared(9));
        sync_definitions(&mut b, &mut a);
        assert_eq!(topics(&mut a)[0].2, 9);
    }
}

#[test]
fn a_topic_that_is_created_twice_keeps_its_synchronous_flush() {
    let default = Flush::Default;
    let sync = Flush::Sync;
    let not_sync = Flush::Async;
    for (first, second, kept) in
        [(sync, not_sync, sync), (default, not_sync, default), (not_sync, sync, sync)]
    {
        let mut a = open_home_shard(1);
        let mut b = open_home_shard(2);
        create(&mut a, "t", &TopicArgs { flush: first.0, ..shared(0) });
        b.advance(1_000);
        create(&mut b, "t", &TopicArgs { flush: second.0, ..shared(0) });
        sync_definitions(&mut b, &mut a);
        sync_definitions(&mut a, &mut b);
        for shard in [&mut a, &mut b] {
            assert_eq!(Flush(shard.describe_topic("t").topic().flush()), kept);
        }
    }
}

/// Creates, changes or deletes a user.
fn change_user(
    shard: &mut TestShard,
    name: &str,
    administrator: Option<bool>,
    creates: bool,
) -> Status {
    let response = shard.call(Opcode::ChangeAccess, &[], |fbb| {
        let user = administrator.map(|is_administrator| {
            let keys = ringmq_access::scram::ScramKeys::decoy_for_unknown_user(b"", name);
            let user =
                ringmq_access::User { is_administrator, ..ringmq_access::User::new(name, keys) };
            user.write(fbb, true)
        });
        let deleted = administrator.is_none().then(|| fbb.create_string(name));
        let named = Some(ringmq_schema::field_ids::user::ALL.0);
        ChangeAccess::create(
            fbb,
            &ChangeAccessArgs { user, deleted, creates, named, ..Default::default() },
        )
    });
    response.status
}

/// Names of all users; those of administrators with a star.
fn users(shard: &mut TestShard) -> Vec<String> {
    let response = shard.call(Opcode::ListUsers, &[], |fbb| {
        ListUsers::create(fbb, &ListUsersArgs { own: false, prefix: None })
    });
    let table = response.read::<ListUsersAnswer>();
    let users = table.users().unwrap();
    assert!(users.iter().all(|user| user.keys().is_none()), "clients get no keys");
    let star = |user: &User<'_>| if user.administrator() { "*" } else { "" };
    users.iter().map(|user| format!("{}{}", user.name(), star(&user))).collect()
}

#[test]
fn changes_of_users_merge_on_all_brokers_and_after_restarts() {
    let mut a = open_home_shard(1);
    let mut b = open_home_shard(2);
    assert_eq!(
        change_user(&mut a, "ann", Some(false), true),
        Status::BadRequest,
        "the first leads"
    );
    assert_eq!(change_user(&mut a, "ann", Some(true), true), Status::Ok);
    assert_eq!(change_user(&mut a, "ann", Some(true), true), Status::BadRequest, "it is there");
    assert_eq!(change_user(&mut a, "bob", Some(true), false), Status::NotFound);
    for name in ["bob", "eve"] {
        assert_eq!(change_user(&mut a, name, Some(false), true), Status::Ok);
    }
    sync_definitions(&mut a, &mut b);
    assert_eq!(users(&mut b), ["ann*", "bob", "eve"]);
    // Each broker changes users while the other is offline.
    a.advance(10);
    assert_eq!(change_user(&mut a, "bob", None, false), Status::Ok);
    b.advance(20);
    assert_eq!(change_user(&mut b, "eve", Some(true), false), Status::Ok);
    assert_eq!(change_user(&mut b, "bob", Some(false), false), Status::Ok);
    (a, b) = (a.reopen(), b.reopen());
    sync_definitions(&mut a, &mut b);
    sync_definitions(&mut b, &mut a);
    for shard in [&mut a, &mut b] {
        assert_eq!(users(shard), ["ann*", "eve*"], "no alter revives bob");
    }
    assert_eq!(change_user(&mut b, "bob", Some(false), true), Status::Ok);
    sync_definitions(&mut b, &mut a);
    a.advance(30);
    assert_eq!(change_user(&mut a, "bob", None, false), Status::Ok);
    sync_definitions(&mut b, &mut a);
    assert_eq!(users(&mut a), ["ann*", "eve*"], "nobody brings back a deleted user");
    sync_definitions(&mut a, &mut b);
    assert_eq!(change_user(&mut b, "ann", None, false), Status::Ok);
    assert_eq!(change_user(&mut b, "eve", None, false), Status::BadRequest, "the last one stays");
    // A clean stop writes a snapshot, and the next start reads it.
    b.handle(Input::Stop);
    b.run_actions();
    assert_eq!(users(&mut b.reopen()), ["eve*"]);
}
