//! `ringmq apply` against real servers.

mod dev;
mod generated;
mod parser;

use std::fs;
use std::process::Stdio;

use ringmq_test_kit::users::{ADMINISTRATOR, PASSWORD_MARKER};
use ringmq_test_kit::{CliCommand, Cluster, eventually};
use serde_json::{Value, json};

use crate::support::VersionedJson as _;

/// Saves a file, and returns the command that applies it.
fn apply(cluster: &Cluster, content: impl AsRef<[u8]>) -> CliCommand {
    let file = cluster.directory().join("cluster.toml");
    fs::write(&file, content).unwrap();
    cluster.cli("--timeout 60s apply").arg(file)
}

fn check(cluster: &Cluster, content: &str) -> CliCommand {
    apply(cluster, content).arg("--check")
}

fn run_all(cluster: &Cluster, lines: &[&str]) {
    for line in lines {
        cluster.cli(line).args(["--timeout", "60s"]).succeeds();
    }
}

/// One setting of a topic, on each broker that has the topic.
fn topic_setting(cluster: &Cluster, topic: &str, key: &str) -> Value {
    let described = cluster.cli("topic describe").arg(topic).document();
    described["topic"].as_array().unwrap().iter().map(|on| on[key].clone()).collect()
}

#[test]
fn only_what_the_file_names_changes_and_nothing_is_deleted() {
    let cluster = Cluster::single().start();
    run_all(
        &cluster,
        &[
            "topic create other",
            "topic create orders --queues 3 --retention 1d --max-send-rate 7",
            "group create other",
            "group create billing --max-attempts 3 --orderly on --retry-pauses 1s,2s",
            "user create root --administrator yes --no-password",
            "user create shop --no-password --max-topics 5",
            "acl create shop --allow publish --topic orders",
        ],
    );
    let file = "[topics.orders]\nretention = '2d'\n[topics.new]\n\
                [groups.billing]\nmax-attempts = 4\n[users.shop]\nmax_groups = 2\n";
    let plan = "alter topic orders\n  retention: 1d -> 2d\ncreate topic new\n\
                alter group billing\n  max_attempts: 3 -> 4\nalter user shop\n  max_groups: none -> 2\n";
    assert_eq!(check(&cluster, file).exits_with(1).stdout, plan);
    assert_eq!(apply(&cluster, file).succeeds(), plan, "--check has changed nothing");
    assert_eq!(check(&cluster, file).succeeds(), "");

    assert_eq!(cluster.cli("topic ls").succeeds(), "TOPIC\nnew\norders\nother\n");
    assert_eq!(cluster.cli("group ls").succeeds(), "GROUP\nbilling\nother\n");
    for (key, value) in [("write_queues", 3), ("max_send_rate", 7), ("retention_ms", 172_800_000)] {
        assert_eq!(topic_setting(&cluster, "orders", key), json!([value]));
    }
    let group = &cluster.cli("group settings billing").document()["group"][0];
    let kept = json!([group["max_attempts"], group["orderly"], group["retry_pauses_ms"]]);
    assert_eq!(kept, json!([4, true, [1000, 2000]]));
    let user = &cluster.cli("user ls shop").document()["users"][0];
    assert_eq!(json!([user["max_groups"], user["max_topics"], user["rules"]]), json!([2, 5, 1]));
}

#[test]
fn an_impossible_change_names_its_line_and_nothing_changes() {
    let cluster = Cluster::builder().brokers(&["a", "b"]).start();
    run_all(
        &cluster,
        &[
            "topic create plain --queues 4",
            "topic create closed --permission read",
            "topic create fifo --type fifo --queues 2 --broker a",
            "topic create table --latest-per-key --queues 2",
        ],
    );
    for (table, error) in [
        ("[topics.plain]\ncolour = 1", "line 3: there is no key \"colour\""),
        ("[topics.plain]\nlatest_per_key = true", "line 3: latest_per_key of plain: only a new"),
        ("[topics.plain]\nread_queues = 3", "line 3: read_queues of plain: 4 queues accept"),
        ("[topics.new]\nread_queues = 7", "line 3: read_queues of new: 8 queues accept"),
        ("[topics.new]\nbroker = 'c'", "line 3: there is no broker \"c\"; the brokers are a, b"),
        ("[topics.new]\nfixed = true\npermission = 'read'", "line 3: fixed of new: only a topic"),
        ("[topics.closed]\nfixed = true", "line 3: fixed of closed: only a topic"),
        ("[topics.fifo]\nqueues = 4", "line 3: queues of fifo: the topic is fixed with 2"),
        ("[topics.fifo]\nbroker = ['a', 'b']", "line 3: broker of fifo: the topic is fixed"),
        ("[topics.table]\nqueues = 1", "line 3: queues of table: the topic is compacted"),
        ("[users.shop]\nno_password = true", "line 2: the cluster would have users, but no admin"),
        ("[users.root]\nadministrator = true", "line 2: the new user root needs a password"),
        ("[users.root]\nadministrator = true\npassword_file = 'x'", "line 4: cannot read the pass"),
    ] {
        apply(&cluster, format!("[topics.first]\n{table}")).arg("--yes").fails_with(2, error);
    }
    cluster.cli("topic describe first").exits_with(3);
}

#[test]
fn a_topic_that_spreads_keeps_the_settings_that_the_file_does_not_name() {
    let cluster = Cluster::builder().brokers(&["a", "b"]).start();
    for (topic, brokers) in [("t", ""), ("u", "broker = ['a', 'b']")] {
        let create = "topic create --broker a --type delay --queues 2 --retention 30d";
        cluster.cli(create).arg(topic).succeeds();
        apply(&cluster, format!("[topics.{topic}]\n{brokers}")).arg("--yes").succeeds();
        let retention_ms = json!(30 * 86_400_000_u64);
        for (key, value) in [
            ("message_type", json!("delay")),
            ("write_queues", json!(2)),
            ("retention_ms", retention_ms),
        ] {
            assert_eq!(topic_setting(&cluster, topic, key), json!([value, value]), "{topic}");
        }
    }
}

#[test]
fn a_risky_change_needs_yes() {
    let cluster = Cluster::single().start();
    run_all(
        &cluster,
        &[
            "topic create t --queues 4 --read-queues 6 --retention 2d --retention-bytes 2GiB",
            "user create root --administrator yes --no-password",
            "acl create root --allow get --cluster",
        ],
    );
    for (number, (table, risk)) in [
        ("[topics.t]\nretention = '47h'", "deletes messages of t: they are kept for 1d 23h"),
        ("[topics.t]\nretention_bytes = '1GiB'", "may delete messages of t"),
        ("[topics.t]\nread_queues = 5", "hides the messages in the last queues of t"),
        ("[topics.t]\nqueues = 2", "changes the queues of t"),
        ("[topics.t]\ntype = 'delay'", "changes the type of t"),
        ("[topics.t]\nfixed = true", "makes t fixed"),
        ("[users.root]\nacls = []", "deletes the ACL of root: allow get cluster"),
    ]
    .into_iter()
    .enumerate()
    {
        let file = format!("[topics.first-{number}]\n{table}");
        apply(&cluster, &file).fails_with(2, risk);
        let changes = &apply(&cluster, &file).arg("--yes").document()["changes"];
        assert_eq!(json!([changes[0]["action"], changes[1]["applied"]]), json!(["create", true]));
    }
    apply(&cluster, "[topics.t]\nretention = '3d'\nretention_bytes = '3GiB'").succeeds();
}

#[test]
fn a_partial_failure_lists_what_was_applied_and_the_command_can_be_repeated() {
    let cluster = Cluster::single().administrator().start();
    cluster.create_user("team", &[]);
    run_all(&cluster, &["acl create team --allow all --topic team-*"]);
    let file = cluster.directory().join("team.toml");
    fs::write(&file, "[topics.team-1]\n[topics.foreign]\n[topics.team-2]\n").unwrap();
    let as_team = cluster.cli_as("team", "--timeout 60s -q -o json apply").arg(&file);

    let failed = as_team.exits_with(4);
    for text in ["created topic team-1\n", "team.toml, line 2: ", "Applied: 1 of 3 changes"] {
        assert!(failed.stderr.contains(text), "{}", failed.stderr);
    }
    let applied = |changes: &Value| -> Value {
        changes.as_array().unwrap().iter().map(|it| json!([it["name"], it["applied"]])).collect()
    };
    let expected = json!([["team-1", true], ["foreign", false], ["team-2", false]]);
    assert_eq!(applied(&failed.json()["changes"]), expected);
    assert_eq!(cluster.cli("topic ls").succeeds(), "TOPIC\nteam-1\n");

    run_all(&cluster, &["acl create team --allow create --topic foreign"]);
    let expected = json!([["foreign", true], ["team-2", true]]);
    assert_eq!(applied(&as_team.exits_with(0).json()["changes"]), expected);
}

#[test]
fn users_get_their_passwords_from_any_editor_and_the_caller_is_demoted_last() {
    let cluster = Cluster::single().administrator().start();
    fs::create_dir(cluster.directory().join("secrets")).unwrap();
    let password = ringmq_test_kit::users::password("ada");
    fs::write(cluster.directory().join("secrets/ada"), format!("\u{feff}{password}\r\n")).unwrap();
    let file = format!(
        "\u{feff}[users.{ADMINISTRATOR}]\r\nadministrator = false\r\n[users.shop]\r\nno_password = true\r\n\
         [users.ada]\r\nadministrator = true\r\npassword_file = 'secrets/ada'\r\n"
    );
    let refused = apply(&cluster, &file).exits_with(2).text();
    assert!(refused.contains("ends your own rights"), "{refused}");
    let applied = apply(&cluster, &file).args(["--yes", "-vv", "-o", "json"]).exits_with(0).text();
    assert!(!(refused + &applied).contains(PASSWORD_MARKER));

    // An existing user's password is not read.
    fs::remove_file(cluster.directory().join("secrets/ada")).unwrap();
    let check = cluster.cli_as("ada", "--timeout 60s apply --check");
    assert_eq!(check.arg(cluster.directory().join("cluster.toml")).succeeds(), "");
    apply(&cluster, &file).exits_with(4);
}

#[test]
fn an_offline_broker_is_never_taken_for_no_difference() {
    let cluster = Cluster::builder().brokers(&["a", "b"]).start();
    let file = "[topics.orders]\n[groups.billing]\n";
    apply(&cluster, file).succeeds();
    eventually("a has stored the name of b", || {
        let peers = fs::read_to_string(cluster.broker("a").directory().join("peers"));
        peers.is_ok_and(|names| names.lines().any(|name| name == "b"))
    });
    cluster.broker("b").kill();
    let is_refused = |it: &ringmq_test_kit::CommandOutput| {
        assert_eq!(it.code, Some(5), "{it:?}");
        it.stderr.contains("offline brokers are unknown: b.")
    };
    let path = cluster.directory().join("cluster.toml");
    cluster.cli("apply --check").arg(&path).eventually(is_refused);
    apply(&cluster, "[topics.new]").fails_with(5, "unknown: b.");

    // Only broker a still knows of b.
    cluster.restart_name_servers_without_memory();
    cluster.cli("apply --check").arg(&path).eventually(is_refused);
    cluster.cli("cluster forget b --yes").eventually_succeeds();
    check(&cluster, file).eventually_succeeds();
    cluster.cli("topic describe new").exits_with(3);
}

#[test]
fn brokers_that_disagree_are_a_difference_and_are_aligned() {
    let cluster = Cluster::builder().brokers(&["a", "b"]).start();
    run_all(
        &cluster,
        &[
            "topic create both --retention 2d",
            "topic alter both --retention 1d --broker b --yes",
            "topic create one --queues 2 --broker a",
        ],
    );
    let file = "[topics.both]\nretention = '2d'\n[topics.one]\n";
    let plan = check(&cluster, file).exits_with(1).stdout;
    for line in ["retention: 1d on b; 2d on a -> 2d\n", "alter topic one\n  broker: missing on b"] {
        assert!(plan.contains(line), "{plan}");
    }
    check(&cluster, "[topics.both]\nretention = '2d'\nbroker = 'a'\n").succeeds();

    // A drained broker accepts no new topics.
    run_all(&cluster, &["cluster drain b --yes"]);
    check(&cluster, "[topics.one]").succeeds();
    run_all(&cluster, &["cluster undrain b"]);

    apply(&cluster, file).arg("--yes").succeeds();
    assert_eq!(topic_setting(&cluster, "both", "retention_ms"), json!([172_800_000, 172_800_000]));
    eventually("b has the settings of a", || {
        topic_setting(&cluster, "one", "write_queues") == json!([2, 2])
    });
}

#[test]
fn a_file_still_applies_after_its_queues_have_moved() {
    let cluster = Cluster::builder().brokers(&["a", "b"]).start();
    let file = "[topics.orders]\ntype = 'fifo'\nqueues = 2\nbroker = 'a'\n";
    apply(&cluster, file).succeeds();
    run_all(&cluster, &["cluster retire a --yes"]);
    check(&cluster, file).succeeds();
    cluster.broker("a").stop();
    let changed = format!("{file}flush = 'async'\n");
    apply(&cluster, changed).eventually_succeeds();
    assert_eq!(topic_setting(&cluster, "orders", "flush"), json!(["async"]));
}

#[test]
fn a_fixed_topic_is_compared_only_on_the_named_brokers() {
    let cluster = Cluster::builder().brokers(&["a", "b"]).topic("orders", 4).start();
    let file = "[topics.orders]\nqueues = 2\nfixed = true\n";
    apply(&cluster, format!("{file}broker = 'b'")).arg("--yes").succeeds();
    assert_eq!(topic_setting(&cluster, "orders", "write_queues"), json!([4, 2]));
    check(&cluster, file).fails_with(2, "the topic is fixed with 2 on b; 4 on a");
}

#[test]
fn a_closed_output_changes_neither_the_result_nor_the_exit_code() {
    let cluster = Cluster::single().start();
    for (flags, code) in [(&["--check"][..], 1), (&[], 0)] {
        let (_, closed) = std::io::pipe().unwrap();
        let mut command = apply(&cluster, "[topics.orders]").args(flags).command();
        assert_eq!(
            command.stdout(closed).stderr(Stdio::null()).status().unwrap().code(),
            Some(code)
        );
    }
    assert_eq!(cluster.cli("topic ls").succeeds(), "TOPIC\norders\n");
}
