//! Brokers that were away, and new ones, come to have the topics and groups of the others; whoever runs the cluster
//! sees who is away.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq_tests::elections::free_address;
use ringmq_tests::server::{BrokerOptions, Process, binary, namesrv, namesrv_at};
use ringmq_tests::site::Site;
use ringmq_tests::wait::{eventually, eventually_ok};
use serde_json::Value;
use std::path::Path;
use std::process::Command;

/// The command line of whoever runs the cluster.
struct Operator(String);

impl Operator {
    /// Exit code, standard output, standard error.
    fn run(&self, arguments: &[&str]) -> (Option<i32>, String, String) {
        let mut command = Command::new(binary("ringmq"));
        command.args(["--namesrv", &self.0, "--yes", "--timeout", "2s"]).args(arguments);
        let output = command.output().unwrap();
        let text = |bytes| String::from_utf8(bytes).unwrap();
        (output.status.code(), text(output.stdout), text(output.stderr))
    }

    fn ok(&self, arguments: &[&str]) {
        let (code, _, error) = self.run(arguments);
        assert_eq!(code, Some(0), "{arguments:?}: {error}");
    }

    /// Waits until the command's JSON is as wanted.
    fn until(&self, arguments: &[&str], wanted: impl Fn(&Value) -> bool) {
        eventually_ok(&format!("{arguments:?}"), || {
            let (_, out, error) = self.run(&[arguments, &["-o", "json"]].concat());
            let value = serde_json::from_str(&out).unwrap_or_default();
            if wanted(&value) { Ok(()) } else { Err(format!("{out}{error}")) }
        });
    }

    /// Waits until so many brokers have the topic, all kept for so long.
    fn until_topic(&self, topic: &str, brokers: usize, retention_ms: Option<u64>) {
        self.until(&["topic", "describe", topic], |value| {
            let found = value["topic"].as_array().map_or(&[][..], Vec::as_slice);
            found.len() == brokers
                && found.iter().all(|topic| topic["retention_ms"].as_u64() == retention_ms)
        });
    }

    fn until_brokers(&self, count: usize) {
        self.until(&["cluster", "brokers"], |value| {
            value["brokers"].as_array().is_some_and(|brokers| brokers.len() == count)
        });
    }
}

fn broker(name: &str, folder: &Path, names: &Process) -> BrokerOptions {
    let mut options = BrokerOptions::new(name, &folder.join(name));
    options.namesrv = vec![names.address()];
    options
}

/// A name server, and brokers `a` and `b` that are registered there.
fn two_brokers(folder: &Path) -> (Site, Operator) {
    let site = Site::of(folder, &["a", "b"], &[]);
    let operator = Operator(site.namesrv());
    operator.until_brokers(2);
    (site, operator)
}

#[test]
fn changes_reach_brokers_that_were_away_frozen_or_are_new() {
    let folder = tempfile::tempdir().unwrap();
    let names = namesrv("names");
    let operator = Operator(names.address().to_string());
    let [a, b, c] = ["a", "b", "c"].map(|name| broker(name, folder.path(), &names));
    let (running_a, running_b) = (a.start(), b.start());
    operator.until_brokers(2);
    for topic in ["altered", "deleted"] {
        operator.ok(&["topic", "create", topic]);
    }
    operator.ok(&["topic", "create", "here", "--broker", "a"]);
    operator.ok(&["group", "create", "g", "--max-attempts", "2"]);

    assert_eq!(running_b.terminate(), Some(0));
    let (code, out, error) = operator.run(&["cluster", "status"]);
    assert_eq!(code, Some(5), "{out}{error}");
    assert!(out.contains("offline for") && error.contains("b is offline for"), "{out}{error}");
    operator.ok(&["topic", "alter", "altered", "--retention", "2h"]);
    operator.ok(&["topic", "rm", "deleted"]);
    operator.ok(&["topic", "create", "new"]);
    operator.ok(&["group", "alter", "g", "--max-attempts", "3"]);

    let (running_b, running_c) = (b.start(), c.start());
    operator.until_topic("altered", 3, Some(7_200_000));
    operator.until_topic("new", 3, None);
    operator.until_topic("here", 1, None);
    operator.until(&["topic", "ls"], |value| {
        let names = value["topics"].as_array().map_or(&[][..], Vec::as_slice);
        names.iter().map(|topic| topic["name"].as_str().unwrap()).eq(["altered", "here", "new"])
    });

    running_b.freeze();
    let (code, _, error) = operator.run(&["topic", "create", "late"]);
    running_b.thaw();
    assert_eq!(code, Some(5), "{error}");
    assert!(error.contains("done on a, c; b did not respond"), "{error}");
    operator.until_topic("late", 3, None);

    // The new one alone knows the group's settings, too.
    assert_eq!((running_a.terminate(), running_b.terminate()), (Some(0), Some(0)));
    operator.until(&["group", "settings", "g"], |value| {
        value.to_string().contains("\"max_attempts\":3")
    });

    // Two of three will not return.
    let (code, _, error) = operator.run(&["cluster", "forget", "c"]);
    assert!(code != Some(0) && error.contains("broker c (id 0) is connected"), "{error}");
    let (code, _, error) = operator.run(&["cluster", "forget", "d"]);
    assert!(code != Some(0) && error.contains("no broker d (id 0) is offline"), "{error}");
    assert_eq!(operator.run(&["cluster", "status"]).0, Some(5));
    operator.ok(&["cluster", "forget", "a"]);
    operator.ok(&["cluster", "forget", "b"]);
    operator.ok(&["cluster", "status"]);
    drop(running_c);
}

#[test]
fn brokers_that_wait_for_their_name_servers_are_all_found() {
    let folder = tempfile::tempdir().unwrap();
    // On 127.0.0.1, a broker that starts meanwhile could get one of these ports.
    let addresses = [7, 8].map(free_address);
    let options = ["a", "b", "c"].map(|name| {
        let mut options = BrokerOptions::new(name, &folder.path().join(name));
        options.namesrv = addresses.to_vec();
        options
    });
    // They ask each other what changed while the second name server tells them who is there.
    for _ in 0..3 {
        let brokers = options.each_ref().map(BrokerOptions::start);
        let (status, text) = brokers[0].http("/readyz");
        assert!(status == 200 && text.contains("registered at no name server"), "{text}");
        let _names = addresses.map(|address| namesrv_at("names", address));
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
fn a_drained_broker_takes_nothing_new_and_serves_what_it_has() {
    let folder = tempfile::tempdir().unwrap();
    let (mut site, operator) = two_brokers(folder.path());
    operator.ok(&["topic", "create", "t", "--queues", "1"]);
    operator.ok(&["topic", "create", "unread", "--queues", "1", "--broker", "b"]);
    operator.ok(&["topic", "produce", "unread", "--count", "7"]);
    operator.ok(&["topic", "consume", "t", "--group", "g", "--from", "first"]);
    for _ in 0..4 {
        operator.ok(&["topic", "produce", "t", "--count", "10"]);
    }
    let messages_of = |broker: &str| {
        let (_, out, _) = operator.run(&["topic", "stats", "t", "-o", "json"]);
        let stats: Value = serde_json::from_str(&out).unwrap();
        let queues = stats["queues"].as_array().unwrap();
        queues.iter().find(|queue| queue["broker"] == broker).unwrap()["messages"].as_u64().unwrap()
    };
    operator.ok(&["cluster", "drain", "b"]);
    let before = messages_of("b");
    // Whoever looks at once must not stop it for good.
    let (_, out, _) = operator.run(&["cluster", "status", "-o", "json"]);
    let status: Value = serde_json::from_str(&out).unwrap();
    assert!(status["brokers"][1]["messages_behind"].as_u64().unwrap() >= before + 7, "{out}");
    site.stop(1);
    site.start(1);
    operator.until_brokers(2);
    operator.ok(&["topic", "create", "new"]);
    operator.ok(&["topic", "produce", "t", "--count", "20"]);
    operator.until_topic("new", 1, None);
    assert_eq!((messages_of("a"), messages_of("b")), (60 - before, before));
    operator.until(&["cluster", "status"], |value| {
        value["brokers"][1]["drained"] == true
            && value["brokers"][1]["messages_behind"] == before + 7
    });
    operator.ok(&["topic", "consume", "t", "--group", "g"]);
    operator.until(&["cluster", "status"], |value| {
        value["brokers"][1]["state"] == "drained, 7 messages left to consume"
    });
    operator.ok(&["topic", "consume", "unread", "--group", "g", "--from", "first"]);
    operator.until(&["cluster", "status"], |value| {
        value["brokers"][1]["state"] == "drained, 0 messages left to consume"
    });
    operator.ok(&["cluster", "undrain", "b"]);
    operator.until_topic("new", 2, None);
    site.stop(1);
}

#[test]
fn messages_are_left_for_a_group_that_never_read_the_drained_broker() {
    let folder = tempfile::tempdir().unwrap();
    let (mut site, operator) = two_brokers(folder.path());
    operator.ok(&["topic", "create", "t", "--queues", "1"]);
    for _ in 0..4 {
        operator.ok(&["topic", "produce", "t", "--count", "10"]);
    }
    site.stop(1);
    operator.run(&["topic", "consume", "t", "--group", "late", "--from", "first"]);
    site.start(1);
    operator.until_brokers(2);
    operator.ok(&["topic", "consume", "t", "--group", "quick", "--from", "first"]);
    operator.ok(&["cluster", "drain", "b"]);
    let (_, out, _) = operator.run(&["topic", "stats", "t", "-o", "json"]);
    let stats: Value = serde_json::from_str(&out).unwrap();
    let queue = stats["queues"].as_array().unwrap().iter().find(|queue| queue["broker"] == "b");
    let there = queue.unwrap()["messages"].as_u64().unwrap();
    assert!(there > 0, "{out}");
    let lag_of_late = |value: &Value| value["total"]["lag_messages"] == there;
    operator.until(&["group", "describe", "late"], lag_of_late);
    operator.until(&["cluster", "status"], |value| {
        value["brokers"][1]["state"] == format!("drained, {there} messages left to consume")
    });
    operator.ok(&["topic", "consume", "t", "--group", "late"]);
    operator.until(&["cluster", "status"], |value| {
        value["brokers"][1]["state"] == "drained, 0 messages left to consume"
    });
    site.stop(1);
}

#[test]
fn a_broker_that_returns_with_an_empty_directory_is_said_to() {
    let folder = tempfile::tempdir().unwrap();
    let mut site = Site::of(folder.path(), &["a"], &[]);
    let operator = Operator(site.namesrv());
    operator.until_brokers(1);
    operator.ok(&["topic", "create", "orders"]);
    site.stop(0);
    std::fs::remove_dir_all(&site.options[0].data_dir).unwrap();
    site.start(0);
    operator.until(&["cluster", "status"], |value| {
        let broker = &value["brokers"][0];
        broker["topics_lost"] == 1
            && broker["state"].as_str().is_some_and(|state| state.contains("came back without"))
    });
}

#[test]
fn what_is_not_shown_while_a_broker_is_away_is_said() {
    let folder = tempfile::tempdir().unwrap();
    let (mut site, operator) = two_brokers(folder.path());
    operator.ok(&["topic", "create", "t", "--queues", "1"]);
    operator.ok(&["topic", "consume", "t", "--group", "g"]);
    let is_partial = |arguments: &[&str], code: i32| {
        let (ended, out, error) = operator.run(arguments);
        assert_eq!(ended, Some(code), "{arguments:?}: {out}{error}");
        assert!(error.contains("b is offline"), "{arguments:?}: {out}{error}");
        (out, error)
    };
    // While the name servers still take it for connected, too.
    site.running(1).freeze();
    let (out, error) = is_partial(&["group", "describe", "g"], 0);
    assert!(error.contains("no response from b") && out.contains("\nt "), "{out}{error}");
    for shown in [
        &["topic", "stats", "t"][..],
        &["topic", "consume", "t"],
        &["timer", "ls"],
        &["dlq", "ls"],
        &["group", "members", "g"],
    ] {
        is_partial(shown, 0);
    }
    let (out, _) = is_partial(&["group", "describe", "g", "-o", "json"], 0);
    let described: Value = serde_json::from_str(&out).unwrap();
    assert_eq!(
        (&described["brokers_away"][0], &described["total"]["lag_messages"]),
        (&"b".into(), &0.into())
    );
    is_partial(&["message", "find", "--topic", "t", "--key", "k"], 5);
    is_partial(&["message", "get", "01934f00-0000-7000-8000-000000000001"], 5);
    is_partial(&["message", "get", "b/0000-0000000000000000"], 5);
    is_partial(&["dlq", "show", "g"], 5);
    is_partial(&["dlq", "retry", "g", "--all"], 5);
    let elsewhere = ["message", "get", "a/0000-0000000000000000"];
    assert_eq!(operator.run(&elsewhere).0, Some(3), "its broker is there");
    site.running(1).thaw();
    site.stop(1);
}
