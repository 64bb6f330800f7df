//! `cluster forget` says what may be left on a broker, and asks at a terminal.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use super::health::Operator;
use crate::replication::replicas::{SET, in_sync, replica_set};
use ringmq::TopicSpec;
use ringmq_tests::server::binary;
use ringmq_tests::site::Site;
use std::io::Write as _;
use std::process::{Command, Stdio};

/// Runs a command at a terminal where somebody types `answer`. Returns whether it succeeded, and the screen.
fn at_terminal(operator: &Operator, line: &str, answer: &str) -> (bool, String) {
    let line = format!("{} --namesrv {} {line}", binary("ringmq").display(), operator.0);
    // `script` is part of util-linux.
    let mut script = Command::new("script");
    script.args(["--quiet", "--return", "--command", &line, "/dev/null"]);
    let mut child = script.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    let mut keyboard = child.stdin.take().unwrap();
    writeln!(keyboard, "{answer}").unwrap();
    let output = child.wait_with_output().unwrap();
    (output.status.success(), String::from_utf8(output.stdout).unwrap())
}

#[test]
fn a_broker_that_had_topics_is_not_forgotten_in_silence() {
    let folder = tempfile::tempdir().unwrap();
    let mut site = Site::of(folder.path(), &["a", "b"], &[]);
    let operator = Operator(site.namesrv());
    site.run(async |client| {
        for topic in [
            TopicSpec::new("orders"),
            TopicSpec::new("prices").latest_per_key().on_broker("a").on_broker("b"),
            TopicSpec::new("only-there").on_broker("b"),
        ] {
            client.admin().create_topic(topic).await.unwrap();
        }
    });
    site.stop(1);
    operator.until("cluster status", 5, "b is offline");
    let (is_done, screen) = at_terminal(&operator, "cluster forget b", "n");
    assert!(!is_done && screen.contains("Continue? [y/N]"), "{screen}");
    for text in
        ["b had 3 topics", "delayed messages", "keys: prices.", "has these topics: only-there\r"]
    {
        assert!(screen.contains(text), "{text}: {screen}");
    }
    assert_eq!(operator.run("cluster status").0, Some(5), "nothing was changed");
    let (is_done, screen) = at_terminal(&operator, "cluster forget b", "y");
    assert!(is_done, "{screen}");
    operator.until("cluster status", 0, "");

    // A script needs no --yes, and is warned even with --quiet.
    site.stop(0);
    operator.until("cluster status", 5, "a is offline");
    let (code, _, error) = operator.run("cluster forget a --quiet");
    assert!(code == Some(0) && error.contains("warning: a had 2 topics"), "{error}");
}

#[test]
fn a_replica_needs_a_question_only_while_its_set_has_no_master() {
    let folder = tempfile::tempdir().unwrap();
    let mut site = replica_set(folder.path(), "async_master");
    let operator = Operator(site.namesrv());
    site.run(async |client| in_sync(&client).await);
    let forget = format!("cluster forget {SET} --number 1");
    site.kill(1);
    operator.until("cluster status", 5, "(slave 1) is offline");
    let (is_done, screen) = at_terminal(&operator, &forget, "n");
    assert!(is_done && !screen.contains("warning"), "{screen}");
    site.restart(1);
    site.run(async |client| in_sync(&client).await);
    site.kill(0);
    site.kill(1);
    operator.until("cluster status", 5, "(slave 1) is offline");
    let (is_done, screen) = at_terminal(&operator, &forget, "n");
    assert!(!is_done && screen.contains("may have the only copy"), "{screen}");
}
