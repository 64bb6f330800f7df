//! New brokers and those that were offline catch up on the topics and groups of the others.
//! Operators see which brokers are offline.

use super::fixed_topics::assert_refused;
use ringmq_test_kit::{CliCommand, Cluster, TestServer, eventually};
use serde_json::Value;

/// A command that is confirmed, and does not wait long for a broker.
fn operator(cluster: &Cluster, line: &str) -> CliCommand {
    cluster.cli(&format!("--yes --timeout 2s {line}"))
}

/// Waits until exactly `brokers` brokers have the topic, all with this retention.
fn wait_for_topic(cluster: &Cluster, topic: &str, brokers: usize, retention_ms: Option<u64>) {
    operator(cluster, &format!("topic describe {topic}")).eventually_json(|value| {
        let found = value["topic"].as_array().map_or(&[][..], Vec::as_slice);
        found.len() == brokers
            && found.iter().all(|topic| topic["retention_ms"].as_u64() == retention_ms)
    });
}

/// Waits until the status shows that `b` is drained, with this many messages left.
fn wait_for_messages_left(cluster: &Cluster, count: u64) {
    let state = format!("drained, {count} messages left to consume");
    operator(cluster, "cluster status").eventually_json(|it| it["brokers"][1]["state"] == state);
}

/// The number of messages in a broker's queue of `t`.
fn messages_of(cluster: &Cluster, broker: &str) -> u64 {
    let stats = operator(cluster, "topic stats t").json();
    let queues = stats["queues"].as_array().unwrap();
    queues.iter().find(|queue| queue["broker"] == broker).unwrap()["messages"].as_u64().unwrap()
}

fn two_brokers() -> Cluster {
    Cluster::builder().brokers(&["a", "b"]).start()
}

#[test]
fn changes_reach_brokers_that_were_offline_frozen_or_are_new() {
    let mut cluster = two_brokers();
    for topic in ["altered", "deleted"] {
        operator(&cluster, &format!("topic create {topic}")).succeeds();
    }
    operator(&cluster, "topic create here --broker a").succeeds();
    operator(&cluster, "group create g --max-attempts 2").succeeds();

    cluster.broker("b").stop();
    let status = operator(&cluster, "cluster status").exits_with(5);
    assert!(status.stdout.contains("offline for"), "{status:?}");
    assert!(status.stderr.contains("b is offline for"), "{status:?}");
    operator(&cluster, "topic alter altered --retention 2h").succeeds();
    operator(&cluster, "topic rm deleted").succeeds();
    operator(&cluster, "topic create new").succeeds();
    operator(&cluster, "group alter g --max-attempts 3").succeeds();

    cluster.broker("b").start();
    cluster.add_broker("c", &[]);
    wait_for_topic(&cluster, "altered", 3, Some(7_200_000));
    wait_for_topic(&cluster, "new", 3, None);
    wait_for_topic(&cluster, "here", 1, None);
    operator(&cluster, "topic ls").eventually_json(|value| {
        let names = value["topics"].as_array().map_or(&[][..], Vec::as_slice);
        names.iter().map(|topic| topic["name"].as_str().unwrap()).eq(["altered", "here", "new"])
    });

    cluster.broker("b").freeze();
    operator(&cluster, "topic create late").fails_with(5, "done on a, c; b did not respond");
    cluster.broker("b").thaw();
    wait_for_topic(&cluster, "late", 3, None);

    // The new broker has the group's settings too, even when it runs alone.
    cluster.broker("a").stop();
    cluster.broker("b").stop();
    operator(&cluster, "group settings g")
        .eventually_json(|value| value.to_string().contains("\"max_attempts\":3"));

    // Two of the three brokers will not return, and are to be forgotten.
    assert_refused(&cluster, "cluster forget c --yes --timeout 2s", "broker c (id 0) is connected");
    assert_refused(
        &cluster,
        "cluster forget d --yes --timeout 2s",
        "no broker d (id 0) is offline",
    );
    operator(&cluster, "cluster status").exits_with(5);
    operator(&cluster, "cluster forget a").succeeds();
    operator(&cluster, "cluster forget b").succeeds();
    operator(&cluster, "cluster status").succeeds();
}

#[test]
fn brokers_that_wait_for_their_name_servers_are_all_found() {
    let cluster = Cluster::builder().name_servers(2).brokers(&["a", "b", "c"]).start();
    // The brokers sync metadata with each other while the second name server tells them of their
    // peers.
    for _ in 0..3 {
        // Only a broker that has a log starts without a name server.
        cluster.brokers().for_each(TestServer::stop);
        cluster.name_servers().iter().for_each(TestServer::kill);
        std::thread::scope(|scope| cluster.brokers().for_each(|it| _ = scope.spawn(|| it.start())));
        let (status, text) = cluster.broker("a").http_get("/readyz");
        assert!(status == 200 && text.contains("registered at no name server"), "{text}");
        cluster.name_servers().iter().for_each(TestServer::start);
        for broker in cluster.brokers() {
            eventually("the broker is registered at both", || {
                broker.metric("ringmq_namesrv_links") == 2.0
            });
        }
    }
}

#[test]
fn a_drained_broker_accepts_no_new_messages_and_serves_stored_ones() {
    let cluster = two_brokers();
    operator(&cluster, "topic create t --queues 1").succeeds();
    operator(&cluster, "topic create unread --queues 1 --broker b").succeeds();
    operator(&cluster, "topic produce unread --count 7").succeeds();
    operator(&cluster, "topic consume t --group g --from first").succeeds();
    for _ in 0..4 {
        operator(&cluster, "topic produce t --count 10").succeeds();
    }

    operator(&cluster, "cluster drain b").succeeds();
    let before = messages_of(&cluster, "b");
    // The status must show the backlog right after the drain, or an operator would remove the
    // broker too early.
    let status = operator(&cluster, "cluster status -o json").output().json();
    assert!(status["brokers"][1]["messages_behind"].as_u64().unwrap() >= before + 7, "{status}");
    cluster.broker("b").stop_and_restart();
    cluster.wait_for_registrations();
    operator(&cluster, "topic create new").succeeds();
    operator(&cluster, "topic produce t --count 20").succeeds();
    wait_for_topic(&cluster, "new", 1, None);
    assert_eq!((messages_of(&cluster, "a"), messages_of(&cluster, "b")), (60 - before, before));
    operator(&cluster, "cluster status").eventually_json(|value| {
        value["brokers"][1]["drained"] == true
            && value["brokers"][1]["messages_behind"] == before + 7
    });
    operator(&cluster, "topic consume t --group g").succeeds();
    wait_for_messages_left(&cluster, 7);
    operator(&cluster, "topic consume unread --group g --from first").succeeds();
    wait_for_messages_left(&cluster, 0);
    operator(&cluster, "cluster undrain b").succeeds();
    wait_for_topic(&cluster, "new", 2, None);
    cluster.broker("b").stop();
}

#[test]
fn messages_are_left_for_a_group_that_never_read_the_drained_broker() {
    let cluster = two_brokers();
    operator(&cluster, "topic create t --queues 1").succeeds();
    for _ in 0..4 {
        operator(&cluster, "topic produce t --count 10").succeeds();
    }
    cluster.broker("b").stop();
    operator(&cluster, "topic consume t --group late --from first").output();
    cluster.broker("b").start();
    cluster.wait_for_registrations();
    operator(&cluster, "topic consume t --group quick --from first").succeeds();
    operator(&cluster, "cluster drain b").succeeds();
    let there = messages_of(&cluster, "b");
    assert!(there > 0);
    let lag_of_late = |value: &Value| value["total"]["lag_messages"] == there;
    operator(&cluster, "group describe late").eventually_json(lag_of_late);
    wait_for_messages_left(&cluster, there);
    operator(&cluster, "topic consume t --group late").succeeds();
    wait_for_messages_left(&cluster, 0);
    cluster.broker("b").stop();
}

#[test]
fn a_broker_that_returns_with_an_empty_directory_is_reported() {
    let cluster = Cluster::builder().broker("a").start();
    operator(&cluster, "topic create orders").succeeds();
    cluster.broker("a").stop();
    std::fs::remove_dir_all(cluster.broker("a").directory()).unwrap();
    cluster.broker("a").start();
    operator(&cluster, "cluster status").eventually_json(|value| {
        let broker = &value["brokers"][0];
        broker["topics_lost"] == 1
            && broker["state"].as_str().is_some_and(|state| state.contains("came back without"))
    });
}

#[test]
fn commands_warn_of_partial_results_while_a_broker_is_offline() {
    let cluster = two_brokers();
    operator(&cluster, "topic create t --queues 1").succeeds();
    operator(&cluster, "topic consume t --group g").succeeds();
    let assert_partial = |line: &str, code: i32| {
        let output = operator(&cluster, line).exits_with(code);
        assert!(output.stderr.contains("b is offline"), "{line}: {output:?}");
        output
    };
    // Commands warn even while the name servers still consider the broker connected.
    cluster.broker("b").freeze();
    let shown = assert_partial("group describe g", 0);
    assert!(
        shown.stderr.contains("no response from b") && shown.stdout.contains("\nt "),
        "{shown:?}"
    );
    for line in ["topic stats t", "topic consume t", "timer ls", "dlq ls", "group members g"] {
        assert_partial(line, 0);
    }
    let described = assert_partial("group describe g -o json", 0).json();
    assert_eq!(
        (&described["brokers_away"][0], &described["total"]["lag_messages"]),
        (&"b".into(), &0.into())
    );
    assert_partial("message find --topic t --key k", 5);
    assert_partial("message get 01934f00-0000-7000-8000-000000000001", 5);
    assert_partial("message get b/0000-0000000000000000", 5);
    assert_partial("dlq show g", 5);
    assert_partial("dlq retry g --all", 5);
    // The broker of this message is there.
    operator(&cluster, "message get a/0000-0000000000000000").exits_with(3);
    cluster.broker("b").thaw();
    cluster.broker("b").stop();
}
