//! Broker registration, changes, expiry and unregistration, and the routes pushed to subscribers.

use crate::peer;
use crate::peer::{NamesrvTestClient, config, expected_route, hash, start, topic};
use ringmq_namesrv::NamesrvConfig;
use ringmq_schema::error::Status;
use ringmq_schema::frame;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::route::*;
use std::time::{Duration, Instant};

#[test]
fn registration_changes_and_heartbeats() {
    let server = start(config());
    let mut broker = NamesrvTestClient::new(&server);
    let mut client = NamesrvTestClient::new(&server);
    assert!(broker.heartbeat(1, 0).needs_full_registration(), "not registered yet");
    let mut topics = vec![topic("orders", 3), topic("bills", 4)];
    assert!(!broker.register("a", 1, &topics).needs_full_registration());
    assert!(!broker.heartbeat(1, hash(&topics)).needs_full_registration());
    let routes = client.query_routes(&["orders", "nothing"], false).routes();
    assert_eq!(routes, [expected_route("orders", &[("a", 3)]), expected_route("nothing", &[])]);

    topics.push(topic("more", 5));
    assert!(!broker.send_changes(1, 2, hash(&topics), &topics[2..]).needs_full_registration());
    assert_eq!(
        client.query_routes(&["more"], false).routes(),
        [expected_route("more", &[("a", 5)])]
    );
    assert!(broker.heartbeat(2, hash(&topics[..2])).needs_full_registration());
    assert!(broker.send_changes(7, 8, hash(&topics), &[]).needs_full_registration());
    let gone = peer::TestTopic { deleted: true, ..topics.remove(0) };
    assert!(!broker.send_changes(2, 3, hash(&topics), &[gone]).needs_full_registration());
    assert_eq!(client.query_routes(&["orders"], false).routes(), [expected_route("orders", &[])]);

    let mut second = NamesrvTestClient::new(&server);
    assert!(!second.register("0-first", 1, &topics).needs_full_registration());
    let routes = client.query_routes(&["bills"], false).routes();
    assert_eq!(routes, [expected_route("bills", &[("0-first", 4), ("a", 4)])], "sorted by broker");

    let response = client.query_cluster();
    let cluster = response.cluster();
    let brokers: Vec<_> =
        cluster.brokers().unwrap().iter().map(|b| (b.broker(), b.topics(), b.version())).collect();
    assert_eq!(brokers, [("0-first", 2, 1), ("a", 2, 3)]);

    let response = client.call(Opcode::QueryTopics, |fbb| {
        let prefix = Some(fbb.create_string("b"));
        QueryTopics::create(fbb, &QueryTopicsArgs { prefix })
    });
    let names = frame::read_table::<QueryTopicsAnswer>(&response.table).unwrap();
    assert!(names.topics().unwrap().iter().eq(["bills"]));
    server.stop().unwrap();
}

#[test]
fn brokers_are_told_at_once_that_the_known_logs_have_changed() {
    let server = start(config());
    let mut witness = NamesrvTestClient::new(&server);
    witness.register("a", 1, &[]);
    for data_dir_id in [1 << 32, 2 << 32] {
        let mut other = NamesrvTestClient::new(&server);
        other.data_dir_id = data_dir_id;
        other.register("b", data_dir_id, &[]);
        assert_eq!(witness.next_push(), []);
    }
    server.stop().unwrap();
}

#[test]
fn a_silent_broker_expires_and_may_come_back_on_the_same_connection() {
    let server = start(NamesrvConfig { expiry: Duration::from_secs(1), ..config() });
    let mut broker = NamesrvTestClient::new(&server);
    let mut client = NamesrvTestClient::new(&server);
    let topics = [topic("t", 1)];
    assert_eq!(client.query_routes(&["t"], true).routes(), [expected_route("t", &[])]);
    broker.register("a", 1, &topics);
    assert_eq!(client.next_push(), [expected_route("t", &[("a", 1)])]);
    let started = Instant::now();
    while started.elapsed() < Duration::from_millis(1_200) {
        assert!(
            !broker.heartbeat(1, hash(&topics)).needs_full_registration(),
            "heard, so it stays"
        );
    }
    assert_eq!(client.next_push(), [expected_route("t", &[])], "silent, so it goes");
    assert!(broker.heartbeat(1, hash(&topics)).needs_full_registration());
    broker.register("a", 1, &topics);
    assert_eq!(client.next_push(), [expected_route("t", &[("a", 1)])]);
    server.stop().unwrap();
}

#[test]
fn a_closed_connection_unregisters_its_broker_but_not_a_newer_registration() {
    let server = start(NamesrvConfig { expiry: Duration::from_secs(3600), ..config() });
    let mut client = NamesrvTestClient::new(&server);
    let topics = [topic("t", 1)];
    client.query_routes(&["t"], true);
    let mut old = NamesrvTestClient::new(&server);
    let mut new = NamesrvTestClient::new(&server);
    old.register("a", 1, &topics);
    assert_eq!(client.next_push(), [expected_route("t", &[("a", 1)])]);
    new.register("a", 2, &[topic("t", 2)]);
    assert_eq!(client.next_push(), [expected_route("t", &[("a", 2)])]);
    let rejected = old.heartbeat(1, hash(&topics));
    assert_eq!(rejected.status, Status::Denied);
    rejected.assert_error_contains("another connection");
    drop(old);
    // When another connection is served, the server has seen that the first one closed.
    NamesrvTestClient::new(&server).query_routes(&["t"], false);
    assert_eq!(client.query_routes(&["t"], false).routes(), [expected_route("t", &[("a", 2)])]);
    drop(new);
    assert_eq!(client.next_push(), [expected_route("t", &[])]);
    server.stop().unwrap();
}

#[test]
fn two_brokers_under_one_name_do_not_take_it_from_each_other() {
    let server = start(config());
    let mut first = NamesrvTestClient::new(&server);
    let mut second = NamesrvTestClient::new(&server);
    let topics = [topic("t", 1)];
    first.register("a", 1, &topics);
    second.advertised_address = "127.0.0.1:20911".to_owned();
    let rejected = second.register("a", 2, &topics);
    assert_eq!(rejected.status, Status::Denied);
    rejected.assert_error_contains("already runs at 127.0.0.1:10911");
    assert!(!first.heartbeat(1, hash(&topics)).needs_full_registration());
    assert!(!second.register("b", 2, &topics).needs_full_registration());
    // The first broker's connection broke, and it returns before the server has noticed.
    let mut again = NamesrvTestClient::new(&server);
    again.advertised_address = "127.0.0.1:30911".to_owned();
    assert!(!again.register("a", 1, &topics).needs_full_registration());
    assert_eq!(first.heartbeat(1, hash(&topics)).status, Status::Denied);
    // After it has left, its name is free.
    drop((first, again));
    let deadline = Instant::now() + peer::RESPONSE_TIMEOUT;
    while second.query_routes(&["t"], false).routes() != [expected_route("t", &[("b", 1)])] {
        assert!(Instant::now() < deadline, "the broker should be gone");
    }
    let mut third = NamesrvTestClient::new(&server);
    assert!(!third.register("a", 9, &topics).needs_full_registration());
    server.stop().unwrap();
}

#[test]
fn clients_see_offline_brokers_until_they_are_forgotten() {
    let remember_brokers = Duration::from_secs(2);
    let server = start(NamesrvConfig { remember_brokers: Some(remember_brokers), ..config() });
    let mut broker = NamesrvTestClient::new(&server);
    let mut client = NamesrvTestClient::new(&server);
    broker.register("a", 1, &[topic("t", 7)]);
    assert_eq!(client.query_routes(&["t"], true).routes(), [expected_route("t", &[("a", 7)])]);
    drop(broker);
    let pushed = client.read();
    assert_eq!(
        (pushed.routes(), pushed.offline_routes()),
        (vec![expected_route("t", &[])], vec![expected_route("t", &[("a", 7)])])
    );
    let response = client.query_cluster();
    let cluster = response.cluster();
    assert_eq!(cluster.brokers().unwrap().len(), 0);
    let offline = cluster.away().unwrap().get(0);
    assert_eq!((offline.broker(), offline.topics()), ("a", 1));
    // `remember_brokers` elapses.
    let pushed = client.read();
    assert_eq!(
        (pushed.routes(), pushed.offline_routes()),
        (vec![expected_route("t", &[])], vec![expected_route("t", &[])])
    );
    server.stop().unwrap();
}

#[test]
fn unregistering_takes_effect_at_once() {
    let server = start(config());
    let mut broker = NamesrvTestClient::new(&server);
    let mut client = NamesrvTestClient::new(&server);
    broker.register("a", 1, &[topic("t", 1)]);
    assert_eq!(client.query_routes(&["t"], true).routes(), [expected_route("t", &[("a", 1)])]);
    let response = broker.unregister(false);
    assert_eq!((response.status, response.table.len()), (Status::Ok, 0));
    assert_eq!(client.next_push(), [expected_route("t", &[])]);
    let mut other = NamesrvTestClient::new(&server);
    assert_eq!(
        other.query_routes(&["t"], false).offline_routes(),
        [expected_route("t", &[("a", 1)])]
    );
    // A broker that leaves permanently is not listed as offline.
    broker.register("a", 1, &[topic("t", 1)]);
    broker.unregister(true);
    assert_eq!(other.query_routes(&["t"], false).offline_routes(), [expected_route("t", &[])]);
    server.stop().unwrap();
}

#[test]
fn twenty_thousand_topics_in_frames_of_their_own() {
    const TOPICS: u32 = 20_000;
    const CHUNK: usize = 5_000;
    // On a busy machine, the last frame can take longer than the default.
    let server = start(NamesrvConfig { expiry: Duration::from_secs(3600), ..config() });
    let mut broker = NamesrvTestClient::new(&server);
    let mut client = NamesrvTestClient::new(&server);
    let topics: Vec<_> = (1..=TOPICS).map(|id| topic(&format!("topic-{id:06}"), id)).collect();
    let names: Vec<&str> = topics.iter().map(|topic| topic.name.as_str()).collect();
    for chunk in names.chunks(CHUNK) {
        assert_eq!(client.query_routes(chunk, true).routes().len(), CHUNK);
    }
    let topics_hash = hash(&topics);
    let mut chunks = topics.chunks(CHUNK);
    assert!(
        !broker
            .register_part("a", 1, 1, topics_hash, chunks.next().unwrap())
            .needs_full_registration()
    );
    for chunk in chunks {
        assert!(!broker.send_changes(1, 1, topics_hash, chunk).needs_full_registration());
    }
    assert!(!broker.heartbeat(1, hash(&topics)).needs_full_registration());
    let mut received = 0;
    while received < TOPICS as usize {
        let routes = client.next_push();
        assert!(routes.iter().all(|(_, brokers)| brokers.len() == 1), "never in parts");
        received += routes.len();
    }
    assert_eq!(received, TOPICS as usize);
    let response = client.call(Opcode::QueryTopics, |fbb| {
        QueryTopics::create(fbb, &QueryTopicsArgs { prefix: None })
    });
    let all = frame::read_large_table::<QueryTopicsAnswer>(&response.table).unwrap();
    assert!(all.topics().unwrap().iter().eq(names));
    server.stop().unwrap();
}

#[tokio::test]
async fn it_starts_and_stops_inside_another_runtime() {
    let server = start(config());
    assert!(server.is_running());
    server.stop().unwrap();
}
