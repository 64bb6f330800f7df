//! New brokers and those that were offline catch up on the topics and groups of the others.
//! Operators see which brokers are offline.
#![allow(clippy::unwrap_used)] // A panic here fails the test.

use ringmq_tests::elections::free_address;
use ringmq_tests::server::{BrokerOptions, ServerProcess, binary, start_namesrv, start_namesrv_at};
use ringmq_tests::test_cluster::TestCluster;
use ringmq_tests::wait::{eventually, eventually_ok};
use serde_json::Value;
use std::path::Path;
use std::process::Command;

/// Runs `ringmq` against the name servers at this address.
struct OperatorCli(String);

impl OperatorCli {
    /// Runs a command. Returns its exit code, standard output and standard error.
    fn run(&self, arguments: &[&str]) -> (Option<i32>, String, String) {
        let mut command = Command::new(binary("ringmq"));
        command.args(["--namesrv", &self.0, "--yes", "--timeout", "2s"]).args(arguments);
        let output = command.output().unwrap();
        let text = |bytes| String::from_utf8(bytes).unwrap();
        (output.status.code(), text(output.stdout), text(output.stderr))
    }

    fn run_ok(&self, arguments: &[&str]) {
        let (code, _, error) = self.run(arguments);
        assert_eq!(code, Some(0), "{arguments:?}: {error}");
    }

    /// Repeats the command until its JSON output satisfies `condition`.
    fn wait_for_json(&self, arguments: &[&str], condition: impl Fn(&Value) -> bool) {
        eventually_ok(&format!("{arguments:?}"), || {
            let (_, out, error) = self.run(&[arguments, &["-o", "json"]].concat());
            let value = serde_json::from_str(&out).unwrap_or_default();
            if condition(&value) { Ok(()) } else { Err(format!("{out}{error}")) }
        });
    }

    /// Waits until exactly `brokers` brokers have the topic, all with this retention.
    fn wait_for_topic(&self, topic: &str, brokers: usize, retention_ms: Option<u64>) {
        self.wait_for_json(&["topic", "describe", topic], |value| {
            let found = value["topic"].as_array().map_or(&[][..], Vec::as_slice);
            found.len() == brokers
                && found.iter().all(|topic| topic["retention_ms"].as_u64() == retention_ms)
        });
    }

    fn wait_for_brokers(&self, count: usize) {
        self.wait_for_json(&["cluster", "brokers"], |value| {
            value["brokers"].as_array().is_some_and(|brokers| brokers.len() == count)
        });
    }
}

fn broker_options(name: &str, directory: &Path, name_server: &ServerProcess) -> BrokerOptions {
    let mut options = BrokerOptions::new(name, &directory.join(name));
    options.namesrv = vec![name_server.address()];
    options
}

/// A name server, and brokers `a` and `b` that are registered there.
fn two_brokers(directory: &Path) -> (TestCluster, OperatorCli) {
    let cluster = TestCluster::from_brokers(directory, &["a", "b"], &[]);
    let operator = OperatorCli(cluster.namesrv());
    operator.wait_for_brokers(2);
    (cluster, operator)
}

#[test]
fn changes_reach_brokers_that_were_offline_frozen_or_are_new() {
    let directory = tempfile::tempdir().unwrap();
    let names = start_namesrv("names");
    let operator = OperatorCli(names.address().to_string());
    let [a, b, c] = ["a", "b", "c"].map(|name| broker_options(name, directory.path(), &names));
    let running_a = a.start();
    let running_b = b.start();
    operator.wait_for_brokers(2);
    for topic in ["altered", "deleted"] {
        operator.run_ok(&["topic", "create", topic]);
    }
    operator.run_ok(&["topic", "create", "here", "--broker", "a"]);
    operator.run_ok(&["group", "create", "g", "--max-attempts", "2"]);

    assert_eq!(running_b.terminate(), Some(0));
    let (code, out, error) = operator.run(&["cluster", "status"]);
    assert_eq!(code, Some(5), "{out}{error}");
    assert!(out.contains("offline for") && error.contains("b is offline for"), "{out}{error}");
    operator.run_ok(&["topic", "alter", "altered", "--retention", "2h"]);
    operator.run_ok(&["topic", "rm", "deleted"]);
    operator.run_ok(&["topic", "create", "new"]);
    operator.run_ok(&["group", "alter", "g", "--max-attempts", "3"]);

    let running_b = b.start();
    let running_c = c.start();
    operator.wait_for_topic("altered", 3, Some(7_200_000));
    operator.wait_for_topic("new", 3, None);
    operator.wait_for_topic("here", 1, None);
    operator.wait_for_json(&["topic", "ls"], |value| {
        let names = value["topics"].as_array().map_or(&[][..], Vec::as_slice);
        names.iter().map(|topic| topic["name"].as_str().unwrap()).eq(["altered", "here", "new"])
    });

    running_b.freeze();
    let (code, _, error) = operator.run(&["topic", "create", "late"]);
    running_b.thaw();
    assert_eq!(code, Some(5), "{error}");
    assert!(error.contains("done on a, c; b did not respond"), "{error}");
    operator.wait_for_topic("late", 3, None);

    // The new broker has the group's settings too, even when it runs alone.
    assert_eq!((running_a.terminate(), running_b.terminate()), (Some(0), Some(0)));
    operator.wait_for_json(&["group", "settings", "g"], |value| {
        value.to_string().contains("\"max_attempts\":3")
    });

    // Two of the three brokers will not return, and are to be forgotten.
    let (code, _, error) = operator.run(&["cluster", "forget", "c"]);
    assert!(code != Some(0) && error.contains("broker c (id 0) is connected"), "{error}");
    let (code, _, error) = operator.run(&["cluster", "forget", "d"]);
    assert!(code != Some(0) && error.contains("no broker d (id 0) is offline"), "{error}");
    assert_eq!(operator.run(&["cluster", "status"]).0, Some(5));
    operator.run_ok(&["cluster", "forget", "a"]);
    operator.run_ok(&["cluster", "forget", "b"]);
    operator.run_ok(&["cluster", "status"]);
    drop(running_c);
}

#[test]
fn brokers_that_wait_for_their_name_servers_are_all_found() {
    let directory = tempfile::tempdir().unwrap();
    // On 127.0.0.1, a broker that starts meanwhile could get one of these ports.
    let addresses = [7, 8].map(free_address);
    let options = ["a", "b", "c"].map(|name| {
        let mut options = BrokerOptions::new(name, &directory.path().join(name));
        options.namesrv = addresses.to_vec();
        options
    });
    // The brokers sync metadata with each other while the second name server tells them of their
    // peers.
    for _ in 0..3 {
        let brokers = options.each_ref().map(BrokerOptions::start);
        let (status, text) = brokers[0].http_get("/readyz");
        assert!(status == 200 && text.contains("registered at no name server"), "{text}");
        let _names = addresses.map(|address| start_namesrv_at("names", address));
        for broker in &brokers {
            eventually("the broker is registered at both", || {
                broker.metric("ringmq_namesrv_links") == 2.0
            });
        }
        for broker in brokers {
            assert_eq!(broker.terminate(), Some(0));
        }
    }
}

#[test]
fn a_drained_broker_accepts_no_new_messages_and_serves_stored_ones() {
    let directory = tempfile::tempdir().unwrap();
    let (mut cluster, operator) = two_brokers(directory.path());
    operator.run_ok(&["topic", "create", "t", "--queues", "1"]);
    operator.run_ok(&["topic", "create", "unread", "--queues", "1", "--broker", "b"]);
    operator.run_ok(&["topic", "produce", "unread", "--count", "7"]);
    operator.run_ok(&["topic", "consume", "t", "--group", "g", "--from", "first"]);
    for _ in 0..4 {
        operator.run_ok(&["topic", "produce", "t", "--count", "10"]);
    }
    let messages_of = |broker: &str| {
        let (_, out, _) = operator.run(&["topic", "stats", "t", "-o", "json"]);
        let stats: Value = serde_json::from_str(&out).unwrap();
        let queues = stats["queues"].as_array().unwrap();
        queues.iter().find(|queue| queue["broker"] == broker).unwrap()["messages"].as_u64().unwrap()
    };
    operator.run_ok(&["cluster", "drain", "b"]);
    let before = messages_of("b");
    // The status must show the backlog right after the drain, or an operator would remove the
    // broker too early.
    let (_, out, _) = operator.run(&["cluster", "status", "-o", "json"]);
    let status: Value = serde_json::from_str(&out).unwrap();
    assert!(status["brokers"][1]["messages_behind"].as_u64().unwrap() >= before + 7, "{out}");
    cluster.stop_broker(1);
    cluster.start(1);
    operator.wait_for_brokers(2);
    operator.run_ok(&["topic", "create", "new"]);
    operator.run_ok(&["topic", "produce", "t", "--count", "20"]);
    operator.wait_for_topic("new", 1, None);
    assert_eq!((messages_of("a"), messages_of("b")), (60 - before, before));
    operator.wait_for_json(&["cluster", "status"], |value| {
        value["brokers"][1]["drained"] == true
            && value["brokers"][1]["messages_behind"] == before + 7
    });
    operator.run_ok(&["topic", "consume", "t", "--group", "g"]);
    operator.wait_for_json(&["cluster", "status"], |value| {
        value["brokers"][1]["state"] == "drained, 7 messages left to consume"
    });
    operator.run_ok(&["topic", "consume", "unread", "--group", "g", "--from", "first"]);
    operator.wait_for_json(&["cluster", "status"], |value| {
        value["brokers"][1]["state"] == "drained, 0 messages left to consume"
    });
    operator.run_ok(&["cluster", "undrain", "b"]);
    operator.wait_for_topic("new", 2, None);
    cluster.stop_broker(1);
}

#[test]
fn messages_are_left_for_a_group_that_never_read_the_drained_broker() {
    let directory = tempfile::tempdir().unwrap();
    let (mut cluster, operator) = two_brokers(directory.path());
    operator.run_ok(&["topic", "create", "t", "--queues", "1"]);
    for _ in 0..4 {
        operator.run_ok(&["topic", "produce", "t", "--count", "10"]);
    }
    cluster.stop_broker(1);
    operator.run(&["topic", "consume", "t", "--group", "late", "--from", "first"]);
    cluster.start(1);
    operator.wait_for_brokers(2);
    operator.run_ok(&["topic", "consume", "t", "--group", "quick", "--from", "first"]);
    operator.run_ok(&["cluster", "drain", "b"]);
    let (_, out, _) = operator.run(&["topic", "stats", "t", "-o", "json"]);
    let stats: Value = serde_json::from_str(&out).unwrap();
    let queue = stats["queues"].as_array().unwrap().iter().find(|queue| queue["broker"] == "b");
    let there = queue.unwrap()["messages"].as_u64().unwrap();
    assert!(there > 0, "{out}");
    let lag_of_late = |value: &Value| value["total"]["lag_messages"] == there;
    operator.wait_for_json(&["group", "describe", "late"], lag_of_late);
    operator.wait_for_json(&["cluster", "status"], |value| {
        value["brokers"][1]["state"] == format!("drained, {there} messages left to consume")
    });
    operator.run_ok(&["topic", "consume", "t", "--group", "late"]);
    operator.wait_for_json(&["cluster", "status"], |value| {
        value["brokers"][1]["state"] == "drained, 0 messages left to consume"
    });
    cluster.stop_broker(1);
}

#[test]
fn a_broker_that_returns_with_an_empty_directory_is_reported() {
    let directory = tempfile::tempdir().unwrap();
    let mut cluster = TestCluster::from_brokers(directory.path(), &["a"], &[]);
    let operator = OperatorCli(cluster.namesrv());
    operator.wait_for_brokers(1);
    operator.run_ok(&["topic", "create", "orders"]);
    cluster.stop_broker(0);
    std::fs::remove_dir_all(&cluster.options[0].data_dir).unwrap();
    cluster.start(0);
    operator.wait_for_json(&["cluster", "status"], |value| {
        let broker = &value["brokers"][0];
        broker["topics_lost"] == 1
            && broker["state"].as_str().is_some_and(|state| state.contains("came back without"))
    });
}

#[test]
fn commands_warn_of_partial_results_while_a_broker_is_offline() {
    let directory = tempfile::tempdir().unwrap();
    let (mut cluster, operator) = two_brokers(directory.path());
    operator.run_ok(&["topic", "create", "t", "--queues", "1"]);
    operator.run_ok(&["topic", "consume", "t", "--group", "g"]);
    let assert_partial = |arguments: &[&str], code: i32| {
        let (exit_code, out, error) = operator.run(arguments);
        assert_eq!(exit_code, Some(code), "{arguments:?}: {out}{error}");
        assert!(error.contains("b is offline"), "{arguments:?}: {out}{error}");
        (out, error)
    };
    // Commands warn even while the name servers still consider the broker connected.
    cluster.broker_at(1).freeze();
    let (out, error) = assert_partial(&["group", "describe", "g"], 0);
    assert!(error.contains("no response from b") && out.contains("\nt "), "{out}{error}");
    for shown in [
        &["topic", "stats", "t"][..],
        &["topic", "consume", "t"],
        &["timer", "ls"],
        &["dlq", "ls"],
        &["group", "members", "g"],
    ] {
        assert_partial(shown, 0);
    }
    let (out, _) = assert_partial(&["group", "describe", "g", "-o", "json"], 0);
    let described: Value = serde_json::from_str(&out).unwrap();
    assert_eq!(
        (&described["brokers_away"][0], &described["total"]["lag_messages"]),
        (&"b".into(), &0.into())
    );
    assert_partial(&["message", "find", "--topic", "t", "--key", "k"], 5);
    assert_partial(&["message", "get", "01934f00-0000-7000-8000-000000000001"], 5);
    assert_partial(&["message", "get", "b/0000-0000000000000000"], 5);
    assert_partial(&["dlq", "show", "g"], 5);
    assert_partial(&["dlq", "retry", "g", "--all"], 5);
    let elsewhere = ["message", "get", "a/0000-0000000000000000"];
    assert_eq!(operator.run(&elsewhere).0, Some(3), "its broker is there");
    cluster.broker_at(1).thaw();
    cluster.stop_broker(1);
}
