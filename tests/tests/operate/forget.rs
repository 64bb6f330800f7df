//! `cluster forget` warns of data that may remain on a broker, and needs a confirmation, as do
//! commands that cut retention or force a new master.

use super::operator_cli::OperatorCli;
use crate::replication::replicas::{SET, master_and_slave};
use ringmq::TopicSpec;
use ringmq_test_kit::{Cluster, binary};
use std::io::Write as _;
use std::process::{Command, Stdio};

/// Runs a command in a pseudo-terminal and types `input`. Returns whether it succeeded, and the
/// terminal's output.
fn run_in_terminal(cluster: &Cluster, line: &str, input: &str) -> (bool, String) {
    let line = format!("{} --namesrv {} {line}", binary("ringmq").display(), cluster.namesrv());
    // `script` is part of util-linux.
    let mut script = Command::new("script");
    script.args(["--quiet", "--return", "--command", &line, "/dev/null"]);
    let mut child = script.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut keyboard = child.stdin.take().unwrap();
    writeln!(keyboard, "{input}").unwrap();
    let output = child.wait_with_output().unwrap();
    (output.status.success(), String::from_utf8(output.stdout).unwrap())
}

#[test]
fn forgetting_a_broker_that_had_topics_warns() {
    let cluster = Cluster::builder().brokers(&["a", "b"]).start();
    let operator = OperatorCli::new(cluster.namesrv());
    cluster.create_topic(TopicSpec::new("orders"));
    cluster.create_topic(TopicSpec::new("prices").latest_per_key().on_broker("a").on_broker("b"));
    cluster.create_topic(TopicSpec::new("only-there").on_broker("b"));
    cluster.broker("b").stop();
    operator.wait_for_output("cluster status", 5, "b is offline");
    let (succeeded, screen) = run_in_terminal(&cluster, "cluster forget b", "n");
    assert!(!succeeded && screen.contains("Continue? [y/N]"), "{screen}");
    for text in
        ["b had 3 topics", "delayed messages", "keys: prices.", "has these topics: only-there\r"]
    {
        assert!(screen.contains(text), "{text}: {screen}");
    }
    assert_eq!(operator.run("cluster status").code, Some(5), "nothing was changed");
    let (succeeded, screen) = run_in_terminal(&cluster, "cluster forget b", "y");
    assert!(succeeded, "{screen}");
    operator.wait_for_output("cluster status", 0, "");

    // A script needs --yes, and is warned even with --quiet.
    cluster.broker("a").stop();
    operator.wait_for_output("cluster status", 5, "a is offline");
    cluster.cli("cluster forget a").fails_with(2, "--yes");
    let output = operator.run("cluster forget a --quiet --yes");
    assert!(
        output.code == Some(0) && output.stderr.contains("warning: a had 2 topics"),
        "{output:?}"
    );
}

#[test]
fn forcing_a_new_master_needs_confirmation() {
    let cluster = master_and_slave("async_master").start();
    cluster.wait_until_in_sync(SET);
    let demote = format!("cluster demote {SET} --force");
    let promote = format!("cluster promote {SET} --force");
    for line in [&demote, &promote, &format!("cluster failover {SET} --accept-loss")] {
        let (succeeded, screen) = run_in_terminal(&cluster, line, "n");
        assert!(!succeeded && screen.contains("This loses the messages"), "{screen}");
        assert!(screen.contains("nothing was changed"), "{screen}");
        cluster.cli(line).fails_with(2, "--yes");
    }
    let (succeeded, screen) = run_in_terminal(&cluster, &demote, "y");
    assert!(succeeded && screen.contains("has no master"), "{screen}");
}

#[test]
fn forgetting_a_replica_needs_confirmation_only_while_there_is_no_master() {
    let cluster = master_and_slave("async_master").start();
    let operator = OperatorCli::new(cluster.namesrv());
    let [master, slave] = cluster.replicas(SET) else { panic!("there are two replicas") };
    let forget = format!("cluster forget {SET} --number 1");
    slave.kill();
    operator.wait_for_output("cluster status", 5, "(slave 1) is offline");
    let (succeeded, screen) = run_in_terminal(&cluster, &forget, "n");
    assert!(succeeded && !screen.contains("warning"), "{screen}");
    slave.start();
    cluster.wait_until_in_sync(SET);
    master.kill();
    slave.kill();
    operator.wait_for_output("cluster status", 5, "(slave 1) is offline");
    let (succeeded, screen) = run_in_terminal(&cluster, &forget, "n");
    assert!(!succeeded && screen.contains("may have the only copy"), "{screen}");
}

#[test]
fn a_cut_of_retention_is_judged_by_the_brokers_actual_setting() {
    let cluster = Cluster::single().start();
    cluster.create_topic(TopicSpec::new("t"));
    cluster.cli("topic create long --retention 30d").succeeds();
    cluster.cli("topic alter long --retention broker").fails_with(2, "deletes consumed messages");
    for (line, prompts) in [
        ("config set broker-a retention=1h", true),
        ("topic alter t --retention 59m", true),
        ("topic alter t --retention 24h", false),
        ("topic alter t --retention broker", true),
        ("config set broker-a retention=0s", false),
        ("topic alter t --retention 365d", true),
        ("topic alter t --retention broker", false),
        ("config set broker-a retention=72h", true),
        ("config set broker-a retention=71h", true),
        ("config set broker-a deletion_grace=1h", true),
        ("topic alter t --retention-bytes 1GiB", true),
        ("topic alter t --retention-bytes 2GiB", false),
        ("topic alter t --retention-bytes 10", true),
        ("topic alter t --queues 1 --read-queues 1", true),
    ] {
        if prompts {
            cluster.cli(line).fails_with(2, "--yes");
        }
        let (succeeded, screen) = run_in_terminal(&cluster, line, "y");
        assert!(succeeded, "{line}: {screen}");
        assert_eq!(screen.contains("Continue? [y/N]"), prompts, "{line}: {screen}");
    }
}

#[test]
fn a_retention_needs_a_unit_and_cannot_be_zero() {
    let cluster = Cluster::single().topic("t", 1).start();
    for (value, reason) in [("7", "7 needs a unit"), ("3M", "unclear"), ("0", "for ever")] {
        for command in ["topic create u", "topic alter t --yes"] {
            cluster.cli(&format!("{command} --retention {value}")).fails_with(2, reason);
        }
    }
}
