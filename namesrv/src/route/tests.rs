//! Tests of the route table.

use super::*;

const LIMITS: RouteTableLimits = RouteTableLimits { brokers: 3, topics_per_broker: 4 };

fn broker(name: &str, instance: u64) -> RegisteredBroker {
    let address = format!("{name}:10911");
    RegisteredBroker {
        cluster: "c".into(),
        name: name.into(),
        id: 0,
        address,
        incarnation: instance,
        shards: 2,
        data_dir_id: 7,
        log_standing: LogStanding::Known,
    }
}

fn topic(id: u32, version: u64) -> BrokerTopic {
    BrokerTopic {
        moved_queue_places: Default::default(),
        id,
        version,
        read_queues: 8,
        write_queues: 8,
        permission: 6,
        message_type: 0,
        latest_per_key: false,
        layout: None,
        ordering_layout: None,
    }
}

fn hash(topics: &[(&str, BrokerTopic)]) -> u64 {
    topics.iter().fold(0, |hash, (name, topic)| hash.wrapping_add(topic.hash(name)))
}

fn entries(topics: &[(&str, BrokerTopic)]) -> Vec<TopicUpdate> {
    topics.iter().map(|(name, topic)| ((*name).into(), Some(topic.clone()))).collect()
}

fn register_and_list_changed(
    table: &mut RouteTable,
    session: SessionId,
    broker: RegisteredBroker,
    topics: &[(&str, BrokerTopic)],
) -> Vec<String> {
    let outcome =
        table.register(session, broker, 1, hash(topics), entries(topics)).expect("within limits");
    assert!(!outcome.needs_full_registration);
    sorted(&outcome.changed_topics)
}

fn sorted(changed: &[Arc<str>]) -> Vec<String> {
    let mut names: Vec<_> = changed.iter().map(|name| name.to_string()).collect();
    names.sort();
    names
}

fn brokers_of(table: &RouteTable, topic: &str) -> Vec<(String, u32)> {
    let snapshot = table.route(topic);
    snapshot.brokers.iter().map(|(broker, topic)| (broker.name.clone(), topic.id)).collect()
}

fn broker_and_topic_id(name: &str, id: u32) -> (String, u32) {
    (name.to_owned(), id)
}

#[test]
fn brokers_of_a_topic_are_sorted_and_versions_grow() {
    let mut table = RouteTable::new(100, LIMITS);
    assert_eq!(table.route("t").version, 100);
    assert_eq!(
        register_and_list_changed(&mut table, 1, broker("b", 1), &[("t", topic(5, 1))]),
        ["t"]
    );
    let first = table.route("t");
    assert_eq!(
        register_and_list_changed(&mut table, 2, broker("a", 1), &[("t", topic(7, 1))]),
        ["t"]
    );
    let second = table.route("t");
    assert_eq!(brokers_of(&table, "t"), [broker_and_topic_id("a", 7), broker_and_topic_id("b", 5)]);
    assert!(first.version > 100 && second.version > first.version);
    assert_eq!(first.brokers.len(), 1, "a snapshot does not change");
    assert_eq!(sorted(&table.mark_session_offline(2, 0)), ["t"]);
    assert_eq!(sorted(&table.mark_session_offline(1, 0)), ["t"]);
    assert!(table.route("t").version > second.version);
    assert_eq!((table.topic_count(), table.brokers().count()), (1, 0));
    assert_eq!(sorted(&table.expire_offline(0)), ["t", "t"]);
    assert_eq!((table.topic_count(), table.offline_brokers().count()), (0, 0));
}

#[test]
fn a_repeated_registration_changes_only_what_differs() {
    let mut table = RouteTable::new(0, LIMITS);
    let one = topic(1, 1);
    let two = topic(2, 1);
    register_and_list_changed(&mut table, 1, broker("a", 1), &[("x", one), ("y", two)]);
    let newer = [("y", topic(2, 3)), ("z", topic(3, 1))];
    let again = register_and_list_changed(&mut table, 1, broker("a", 1), &newer);
    assert_eq!(again, ["x", "y", "z"]);
    assert_eq!(brokers_of(&table, "x"), []);
    let same = register_and_list_changed(&mut table, 1, broker("a", 1), &newer);
    assert!(same.is_empty());
    // With another address, every route of the broker changes.
    let moved = RegisteredBroker { address: "elsewhere:1".into(), ..broker("a", 1) };
    let moved = register_and_list_changed(&mut table, 1, moved, &newer);
    assert_eq!(moved, ["y", "z"]);
    assert_eq!(table.route("y").brokers[0].0.address, "elsewhere:1");
}

#[test]
fn a_registration_of_many_frames_shows_when_it_is_complete() {
    let mut table = RouteTable::new(0, LIMITS);
    register_and_list_changed(
        &mut table,
        1,
        broker("a", 1),
        &[("x", topic(1, 1)), ("y", topic(2, 1))],
    );
    let new = [("x", topic(1, 1)), ("z", topic(3, 2))];
    let first = entries(&new[..1]);
    let second = entries(&new[1..]);
    let outcome = table.register(1, broker("a", 1), 2, hash(&new), first).unwrap();
    assert_eq!(outcome, RouteUpdateResult::default());
    assert_eq!(
        brokers_of(&table, "y"),
        [broker_and_topic_id("a", 2)],
        "the old table stands until then"
    );
    let outcome = table.apply_changes(1, 2, 2, hash(&new), second).unwrap();
    assert_eq!(sorted(&outcome.changed_topics), ["y", "z"]);
    assert!(!table.needs_full_registration(1, 2, hash(&new)).unwrap());
}

#[test]
fn changes_apply_only_to_the_version_they_are_for() {
    let mut table = RouteTable::new(0, LIMITS);
    let x = || ("x", topic(1, 1));
    let y = || ("y", topic(2, 2));
    register_and_list_changed(&mut table, 1, broker("a", 1), &[x()]);
    let outcome = table.apply_changes(1, 1, 2, hash(&[x(), y()]), entries(&[y()])).unwrap();
    assert_eq!(
        (sorted(&outcome.changed_topics), outcome.needs_full_registration),
        (vec!["y".to_owned()], false)
    );
    assert!(!table.needs_full_registration(1, 2, hash(&[x(), y()])).unwrap());
    assert!(table.needs_full_registration(1, 3, hash(&[x(), y()])).unwrap());
    assert!(table.needs_full_registration(1, 2, hash(&[x()])).unwrap());
    let gone = vec![("x".into(), None)];
    assert!(
        table.apply_changes(1, 1, 3, hash(&[y()]), gone.clone()).unwrap().needs_full_registration
    );
    assert_eq!(brokers_of(&table, "x"), [broker_and_topic_id("a", 1)]);
    let outcome = table.apply_changes(1, 2, 3, hash(&[y()]), gone).unwrap();
    assert_eq!(
        (sorted(&outcome.changed_topics), outcome.needs_full_registration),
        (vec!["x".to_owned()], false)
    );
    assert!(
        table.apply_changes(1, 3, 4, 12345, vec![]).unwrap().needs_full_registration,
        "the hash differs"
    );
    assert!(
        table.apply_changes(9, 0, 1, 0, vec![]).unwrap().needs_full_registration,
        "never registered"
    );
    assert!(table.needs_full_registration(9, 0, 0).unwrap());
}

#[test]
fn closing_an_older_connection_does_not_undo_a_newer_registration() {
    let mut table = RouteTable::new(0, LIMITS);
    register_and_list_changed(&mut table, 1, broker("a", 1), &[("x", topic(1, 1))]);
    let changed = register_and_list_changed(&mut table, 2, broker("a", 2), &[("x", topic(1, 1))]);
    assert_eq!(changed, ["x"], "clients must learn the new instance");
    let error = table.needs_full_registration(1, 1, 0).unwrap_err();
    assert!(error.to_string().contains("another connection"), "{error}");
    assert!(table.register(1, broker("a", 1), 1, 0, vec![]).is_err());
    assert!(table.mark_session_offline(1, 0).is_empty());
    assert_eq!(brokers_of(&table, "x"), [broker_and_topic_id("a", 1)]);
    assert_eq!(table.route("x").brokers[0].0.incarnation, 2);
    assert_eq!(sorted(&table.mark_session_offline(2, 0)), ["x"]);
}

#[test]
fn an_offline_broker_is_remembered_until_it_returns_or_expires() {
    let mut table = RouteTable::new(0, LIMITS);
    let x = || ("x", topic(1, 1));
    let y = || ("y", topic(2, 1));
    register_and_list_changed(&mut table, 1, broker("a", 1), &[x(), y()]);
    register_and_list_changed(&mut table, 2, broker("b", 1), &[x()]);
    table.mark_session_offline(1, 50);
    let route = table.route("x");
    assert_eq!(brokers_of(&table, "x"), [broker_and_topic_id("b", 1)]);
    assert_eq!(route.offline[0].0.name, "a");
    assert_eq!((table.route("y").brokers.len(), table.route("y").offline.len()), (0, 1));
    assert!(table.topics("").map(|name| &**name).eq(["x", "y"]));
    assert!(
        table
            .offline_brokers()
            .map(|(a, since)| (&*a.broker.name, since, a.topic_count))
            .eq([("a", 50, 2)])
    );
    // The broker returns without one of its topics, and no route lists it as offline any more.
    assert_eq!(register_and_list_changed(&mut table, 3, broker("a", 2), &[x()]), ["x", "y"]);
    assert_eq!(table.offline_brokers().count(), 0);
    assert_eq!(brokers_of(&table, "x"), [broker_and_topic_id("a", 1), broker_and_topic_id("b", 1)]);
    assert!(table.route("x").offline.is_empty() && table.route("y").offline.is_empty());
    table.mark_session_offline(3, 100);
    assert!(table.expire_offline(99).is_empty());
    assert_eq!(sorted(&table.expire_offline(100)), ["x"]);
    assert!(table.route("x").offline.is_empty());
}

#[test]
fn a_deleted_topic_is_not_reported_as_offline() {
    let mut table = RouteTable::new(0, LIMITS);
    let x = || ("x", topic(1, 1));
    for (session, name) in [(1, "a"), (2, "b"), (3, "c")] {
        register_and_list_changed(&mut table, session, broker(name, 1), &[x()]);
    }
    table.mark_session_offline(3, 0);
    let gone = || vec![("x".into(), None)];
    table.apply_changes(1, 1, 2, 0, gone()).unwrap();
    assert_eq!(table.route("x").offline.len(), 1, "b still has it");
    table.apply_changes(2, 1, 2, 0, gone()).unwrap();
    assert_eq!(table.topic_count(), 0);
}

#[test]
fn no_more_brokers_are_remembered_than_may_be_connected() {
    let mut table = RouteTable::new(0, LIMITS);
    for session in 1..=4 {
        let name = format!("b{session}");
        register_and_list_changed(&mut table, session, broker(&name, 1), &[("x", topic(1, 1))]);
        table.mark_session_offline(session, session);
    }
    assert!(
        table.offline_brokers().map(|(offline, _)| &*offline.broker.name).eq(["b2", "b3", "b4"])
    );
    assert_eq!(table.route("x").offline.len(), 3);
}

#[test]
fn master_and_slave_are_two_entries() {
    let mut table = RouteTable::new(0, LIMITS);
    let slave = RegisteredBroker { id: 1, ..broker("a", 1) };
    register_and_list_changed(&mut table, 1, slave, &[("x", topic(1, 1))]);
    register_and_list_changed(&mut table, 2, broker("a", 1), &[("x", topic(1, 1))]);
    let ids: Vec<_> = table.route("x").brokers.iter().map(|(broker, _)| broker.id).collect();
    assert_eq!(ids, [0, 1]);
    table.mark_session_offline(1, 0);
    assert_eq!(table.route("x").brokers.len(), 1);
}

#[test]
fn limits_are_errors_with_the_setting_in_them() {
    let mut table = RouteTable::new(0, LIMITS);
    let many: Vec<_> = (0..5).map(|n| (format!("t{n}").into(), Some(topic(n, 1)))).collect();
    let error = table.register(1, broker("a", 1), 1, 0, many.clone()).unwrap_err();
    assert!(error.to_string().contains("topics_per_broker_max"), "{error}");
    assert!(
        table.apply_changes(1, 1, 1, 0, vec![]).unwrap().needs_full_registration,
        "nothing of it is kept"
    );
    for session in 1..=3 {
        register_and_list_changed(&mut table, session, broker(&format!("b{session}"), 1), &[]);
    }
    assert!(table.apply_changes(1, 1, 2, 0, many).is_err());
    let error = table.register(4, broker("d", 1), 1, 0, vec![]).unwrap_err();
    assert!(error.to_string().contains("brokers_max"), "{error}");
    let error = table.register(1, broker("other", 1), 1, 0, vec![]).unwrap_err();
    assert!(error.to_string().contains("b1"), "{error}");
}

#[test]
fn topics_by_prefix_are_sorted() {
    let mut table = RouteTable::new(0, LIMITS);
    let topics = [("b", topic(1, 1)), ("ab", topic(2, 1)), ("a", topic(3, 1)), ("c", topic(4, 1))];
    register_and_list_changed(&mut table, 1, broker("a", 1), &topics);
    let names = |prefix: &'static str| table.topics(prefix).map(|n| n.to_string());
    assert!(names("").eq(["a", "ab", "b", "c"]));
    assert!(names("a").eq(["a", "ab"]));
    assert_eq!(names("d").count(), 0);
}

#[test]
fn the_layout_of_a_route_is_the_greatest_that_a_connected_broker_has() {
    let layout =
        |names: &[&str]| TopicLayout::new(names.iter().map(|&n| (n.into(), 8)).collect()).ok();
    let with = |layout| [("x", BrokerTopic { layout, ..topic(1, 1) })];
    let route_layout = |table: &RouteTable| table.route("x").layout().cloned();
    let small = layout(&["c"]);
    let large = layout(&["a", "b", "unknown"]);
    let mut table = RouteTable::new(0, LIMITS);
    register_and_list_changed(&mut table, 1, broker("a", 1), &with(None));
    assert_eq!(route_layout(&table), None);
    register_and_list_changed(&mut table, 2, broker("b", 1), &with(large.clone()));
    assert_eq!(route_layout(&table), large, "a has not heard of it yet");
    register_and_list_changed(&mut table, 3, broker("c", 1), &with(small.clone()));
    assert_eq!(route_layout(&table), large);
    table.mark_session_offline(2, 0);
    assert_eq!(route_layout(&table), small, "b may have a topic that was deleted since");
    table.mark_session_offline(3, 0);
    assert_eq!(route_layout(&table), large, "only offline brokers have one");
    register_and_list_changed(&mut table, 1, broker("a", 1), &with(large.clone()));
    table.expire_offline(0);
    assert_eq!(route_layout(&table), large, "it outlives the brokers that it names");
}

#[test]
fn a_broker_at_the_topic_limit_can_change_a_topic() {
    let mut table = RouteTable::new(0, LIMITS);
    let mut topics =
        [("a", topic(1, 1)), ("b", topic(2, 1)), ("c", topic(3, 1)), ("d", topic(4, 1))];
    register_and_list_changed(&mut table, 1, broker("a", 1), &topics);
    topics[0].1 = topic(1, 2);
    let outcome = table.apply_changes(1, 1, 2, hash(&topics), entries(&topics[..1])).unwrap();
    assert_eq!(sorted(&outcome.changed_topics), ["a"]);
}

#[test]
fn a_slave_that_returns_as_the_master_is_not_offline() {
    let mut table = RouteTable::new(0, LIMITS);
    let other = RegisteredBroker { id: 3, address: "other:10911".into(), ..broker("a", 2) };
    for (session, slave) in [(1, RegisteredBroker { id: 2, ..broker("a", 1) }), (2, other)] {
        register_and_list_changed(&mut table, session, slave, &[]);
        table.mark_session_offline(session, 0);
    }
    register_and_list_changed(&mut table, 3, broker("a", 3), &[]);
    assert!(table.offline_brokers().map(|(offline, _)| offline.broker.id).eq([3]));
}
