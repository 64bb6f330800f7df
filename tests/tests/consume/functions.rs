//! Filter functions with real processes: every kind of consumer, offline brokers, failovers, the commands.
#![allow(clippy::unwrap_used)] // A panic here fails the test.

use ringmq::{
    Client, Compression, ConsumeFrom, ErrorKind, Filter, GroupLag, Message, PullConsumer, Queue,
    TopicSpec,
};
use ringmq_tests::cli::{json, ringmq};
use ringmq_tests::modules::{filter_wasm, filter_wat};
use ringmq_tests::replica_set::{ServerId, SupervisedCluster};
use ringmq_tests::runtime::TestRuntime;
use ringmq_tests::server::{ServerProcess, binary};
use ringmq_tests::test_cluster::{TestCluster, send_all};
use ringmq_tests::wait::{eventually, eventually_ok, until, until_ok};
use std::convert::Infallible;
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::Duration;

const POLL_TIMEOUT: Duration = Duration::from_millis(100);
const BROKERS: [&str; 2] = ["broker-a", "broker-b"];

fn function_filter() -> Filter {
    Filter::sql("f('a')")
}

async fn create_topic_and_function(client: &Client) {
    client.admin().create_topic(TopicSpec::new("orders").queues(2)).await.unwrap();
    client.admin().deploy_function("f", &filter_wasm(false, 0)).await.unwrap();
}

/// Sends one message for each character.
async fn send(client: &Client, bodies: &str) {
    let producer = client.producer("shop").build().await.unwrap();
    send_all(&producer, bodies.chars().map(|body| Message::new("orders", body.to_string()))).await;
}

async fn subscribe(client: &Client, group: &str) -> PullConsumer {
    let builder = client.pull_consumer(group).subscribe("orders", function_filter());
    builder.from(ConsumeFrom::First).build().await.unwrap()
}

/// Waits for messages with these first bytes, in any order.
async fn expect_messages(first_bytes: &str, mut receive: impl AsyncFnMut() -> Vec<u8>) {
    let mut received = Vec::new();
    until(first_bytes, async || {
        received.extend(receive().await);
        received.len() >= first_bytes.len()
    })
    .await;
    received.sort_unstable();
    assert_eq!(String::from_utf8(received).unwrap(), first_bytes);
}

async fn expect_pulled(first_bytes: &str, consumer: &mut PullConsumer) {
    expect_messages(first_bytes, async || {
        consumer.poll(POLL_TIMEOUT).await.unwrap().iter().map(|it| it.body()[0]).collect()
    })
    .await;
}

fn wait_for_doctor_finding(namesrv: &str, kind: &str) {
    eventually_ok(kind, || {
        let found = ringmq(namesrv, "doctor -o json").stdout;
        if found.contains(kind) { Ok(()) } else { Err(found) }
    });
}

#[test]
fn a_function_filters_by_body_for_every_kind_of_consumer_and_its_lag() {
    let directory = tempfile::tempdir().unwrap();
    let cluster = TestCluster::from_brokers(directory.path(), &BROKERS, &[]);
    cluster.run(async |client| {
        create_topic_and_function(&client).await;
        send(&client, "ab?!@#$ba").await;
        for compression in [Compression::Lz4, Compression::Zstd, Compression::None] {
            let producer = client.producer("shop").compression(compression).build().await.unwrap();
            // The function does not see the end of the last body, which is too long.
            let bodies = ["x".repeat(65_535) + "a", "y".repeat(20_000), "z".repeat(65_536) + "a"];
            send_all(&producer, bodies.map(|body| Message::new("orders", body))).await;
        }
        let all = "!#$@aaxxx";
        let mut pull = subscribe(&client, "pull").await;
        until_ok("lag counts matches", async || {
            let lag = GroupLag::of("pull", &client.admin().lag("pull").await.unwrap()).messages;
            if lag == all.len() as u64 { Ok(()) } else { Err(lag) }
        })
        .await;
        expect_pulled(all, &mut pull).await;

        let pop = client.simple_consumer("pop").subscribe("orders", function_filter());
        let pop = pop.from(ConsumeFrom::First).build().await.unwrap();
        expect_messages(all, async || {
            pop.receive(32, POLL_TIMEOUT).await.unwrap().iter().map(|it| it.body()[0]).collect()
        })
        .await;

        let pushed = Arc::new(Mutex::new(Vec::new()));
        let into = Arc::clone(&pushed);
        let push = client.push_consumer("push").subscribe("orders", function_filter());
        let push = push.from(ConsumeFrom::First).listen(move |record| {
            into.lock().unwrap().push(record.body()[0]);
            async { Ok::<_, Infallible>(()) }
        });
        let _push = push.await.unwrap();
        expect_messages(all, async || std::mem::take(&mut *pushed.lock().unwrap())).await;

        let typo = client.pull_consumer("typo").subscribe("orders", Filter::sql("f('a') OR g()"));
        let error = typo.build().await.err().unwrap();
        assert_eq!(error.kind(), ErrorKind::BadFilter);
        assert!(error.to_string().contains("no function g; deployed functions: f"), "{error}");
    });
    wait_for_doctor_finding(&cluster.namesrv(), "function_faults");
    eventually("faults are counted and logged", || {
        let brokers = [0, 1].map(|at| cluster.broker_at(at));
        brokers.iter().map(|it| it.metric("ringmq_function_faults_total")).sum::<f64>() >= 12.0
            && brokers.iter().any(|it| it.log().contains("a filter function failed"))
    });
}

/// promise: at-least-once
#[test]
fn consumers_wait_for_a_missing_function_and_skip_nothing() {
    let directory = tempfile::tempdir().unwrap();
    let cluster = TestCluster::from_brokers(directory.path(), &BROKERS, &[]);
    let namesrv = cluster.namesrv();
    cluster.run(async |client| {
        let admin = client.admin();
        create_topic_and_function(&client).await;
        let mut pull = subscribe(&client, "billing").await;
        let pop = client.simple_consumer("pop").subscribe("orders", function_filter());
        let pop = pop.from(ConsumeFrom::First).build().await.unwrap();
        eventually("it is in use", || {
            json(&namesrv, "function ls")["functions"][0]["used_by"][1] == "pop"
        });
        let rejected = ringmq(&namesrv, "function rm f --yes");
        assert!(rejected.stderr.contains("in use by group billing, group pop"), "{rejected:?}");
        admin.delete_function("f", true).await.unwrap();
        send(&client, "abab").await;
        wait_for_doctor_finding(&namesrv, "function_missing");
        until("they ask in vain", async || {
            assert!(pull.poll(POLL_TIMEOUT).await.unwrap().is_empty());
            assert!(pop.receive(32, POLL_TIMEOUT).await.unwrap_or_default().is_empty());
            cluster.broker().metric("ringmq_function_missing_total") >= 4.0
        })
        .await;
        assert_eq!(GroupLag::of("billing", &admin.lag("billing").await.unwrap()).messages, 4);
        admin.deploy_function("f", &filter_wasm(true, 0)).await.unwrap();
        expect_pulled("bb", &mut pull).await;
        expect_messages("bb", async || {
            pop.receive(32, POLL_TIMEOUT)
                .await
                .unwrap_or_default()
                .iter()
                .map(|it| it.body()[0])
                .collect()
        })
        .await;
    });
}

#[test]
fn offline_and_new_brokers_get_the_newest_version_and_one_rejection_stops_a_deploy() {
    let directory = tempfile::tempdir().unwrap();
    let mut cluster = TestCluster::from_brokers(directory.path(), &BROKERS, &[]);
    cluster.run(async |client| {
        create_topic_and_function(&client).await;
        client.admin().deploy_function("gone", &filter_wasm(false, 0)).await.unwrap();
        send(&client, "aaaabbbb").await;
    });
    cluster.kill_broker(1);
    cluster.run(async |client| {
        until("it is offline", async || client.admin().brokers_away().await.unwrap().len() == 1)
            .await
    });
    let largest = filter_wasm(true, 261_500);
    cluster.run(async |client| {
        client.admin().deploy_function("f", &largest).await.unwrap();
        client.admin().delete_function("gone", false).await.unwrap();
    });
    cluster = cluster.stop_and_restart();
    cluster.run(async |_| ());
    cluster.restart(1);
    cluster = cluster.with_brokers(&["broker-c"], &["--max-function-bytes=1 KiB"]);
    cluster.run(async |client| {
        let admin = client.admin();
        let error = admin.deploy_function("f", &filter_wasm(false, 2000)).await.unwrap_err().to_string();
        assert!(error.contains("broker-c") && error.contains("max_function_bytes"), "{error}");
        until("all agree", async || matches!(&admin.functions().await.unwrap()[..], [f] if f.missing_on.is_empty())).await;
        assert_eq!(admin.function_module("f").await.unwrap(), largest);
        expect_pulled("bbbb", &mut subscribe(&client, "billing").await).await;
    });
}

/// Sends to broker-b, whatever the routes say of the other.
async fn send_to_b(client: &Client, bodies: &str) {
    let producer = client.producer("shop").build().await.unwrap();
    for body in bodies.chars() {
        let message =
            Message::new("orders", body.to_string()).queue(Queue::new("orders", "broker-b", 0));
        let _ = until_ok("it is sent", async || producer.send(message.clone()).await).await;
    }
}

/// Broker-b misses a deploy, and returns when the only broker that has it is gone.
fn make_broker_miss_deploy(
    cluster: &mut TestCluster,
    leave: fn(&mut TestCluster),
    come_back: fn(&mut TestCluster),
) {
    cluster.run(async |client| create_topic_and_function(&client).await);
    eventually("it knows the other", || cluster.options[1].data_dir.join("peers").exists());
    eventually("it keeps its name", || {
        std::fs::read(cluster.options[1].data_dir.join("peers")).unwrap() == b"broker-a\n"
    });
    leave(cluster);
    TestRuntime::new().block_on(async {
        let client = cluster.connect().await;
        until("it is offline", async || {
            client.admin().brokers().await.is_ok_and(|it| it.len() == 1)
        })
        .await;
        client.admin().deploy_function("f", &filter_wasm(true, 0)).await.unwrap();
    });
    cluster.kill_broker(0);
    come_back(cluster);
}

async fn assert_stale_function_blocks(cluster: &TestCluster, client: &Client) -> PullConsumer {
    send_to_b(client, "abab").await;
    let mut pull = subscribe(client, "billing").await;
    until("it asks in vain", async || {
        assert!(pull.poll(POLL_TIMEOUT).await.unwrap().is_empty(), "the old version is called");
        cluster.broker_at(1).metric("ringmq_function_missing_total") >= 2.0
    })
    .await;
    eventually("it names the other", || {
        cluster.broker_at(1).log().contains("unreached=\"broker-a\"")
    });
    pull
}

fn check_wait_for_missed_deploy(leave: fn(&mut TestCluster), come_back: fn(&mut TestCluster)) {
    let directory = tempfile::tempdir().unwrap();
    let mut cluster = TestCluster::from_brokers(directory.path(), &BROKERS, &[]);
    make_broker_miss_deploy(&mut cluster, leave, come_back);
    let runtime = TestRuntime::new();
    let client = runtime.block_on(cluster.connect());
    let mut pull = runtime.block_on(assert_stale_function_blocks(&cluster, &client));
    wait_for_doctor_finding(&cluster.namesrv(), "confirm_functions");
    cluster.start(0);
    runtime.block_on(expect_pulled("bb", &mut pull));
}

/// promise: at-least-once
#[test]
fn a_broker_that_missed_a_deploy_waits_although_the_name_servers_forgot_the_others() {
    check_wait_for_missed_deploy(
        |cluster| cluster.kill_broker(1),
        |cluster| {
            cluster.restart_name_servers();
            cluster.start(1);
        },
    );
}

/// promise: at-least-once
#[test]
fn a_broker_that_was_frozen_during_a_deploy_waits() {
    check_wait_for_missed_deploy(
        |cluster| cluster.broker_at(1).freeze(),
        |cluster| cluster.broker_at(1).thaw(),
    );
}

/// promise: at-least-once
#[test]
fn a_broker_that_was_frozen_briefly_while_the_name_servers_restarted_waits() {
    let leave = |cluster: &mut TestCluster| {
        cluster.broker_at(1).freeze();
        cluster.restart_name_servers();
    };
    check_wait_for_missed_deploy(leave, |cluster| cluster.broker_at(1).thaw());
}

#[test]
fn an_operator_can_accept_the_version_that_a_broker_has() {
    let directory = tempfile::tempdir().unwrap();
    let mut cluster = TestCluster::from_brokers(directory.path(), &BROKERS, &[]);
    make_broker_miss_deploy(
        &mut cluster,
        |cluster| cluster.kill_broker(1),
        |cluster| cluster.start(1),
    );
    let runtime = TestRuntime::new();
    let client = runtime.block_on(cluster.connect());
    let mut pull = runtime.block_on(assert_stale_function_blocks(&cluster, &client));
    let set = ringmq(&cluster.namesrv(), "config set broker-b confirm_functions=off");
    assert_eq!(set.code, Some(0), "{set:?}");
    runtime.block_on(expect_pulled("aa", &mut pull));
    ringmq(&cluster.namesrv(), "config set broker-b confirm_functions=on");
    wait_for_doctor_finding(&cluster.namesrv(), "confirm_functions");
    runtime.block_on(send_to_b(&client, "a"));
    let forgotten = ringmq(&cluster.namesrv(), "cluster forget broker-a --yes --force");
    assert_eq!(forgotten.code, Some(0), "{forgotten:?}");
    runtime.block_on(expect_pulled("a", &mut pull));
}

#[test]
fn a_deploy_is_atomic_when_the_master_is_killed() {
    let directory = tempfile::tempdir().unwrap();
    let mut set = SupervisedCluster::new(directory.path());
    set.start_all();
    let client = set.client().clone();
    let admin = set.client().admin();
    set.runtime.block_on(async {
        create_topic_and_function(&client).await;
        send(&client, "abab").await;
    });
    let old = set.wait_until_in_sync();
    let deployed = Arc::new(Mutex::new(0));
    let count = Arc::clone(&deployed);
    let deployer = admin.clone();
    let deploying = set.runtime.spawn(async move {
        for version in 1.. {
            let wasm = filter_wasm(true, version);
            while deployer.deploy_function("f", &wasm).await.is_err() {
                tokio::task::yield_now().await;
            }
            *count.lock().unwrap() = version;
        }
    });
    eventually("deploys are in flight", || *deployed.lock().unwrap() >= 3);
    set.kill(&[ServerId::Replica(old)]);
    deploying.abort();
    set.runtime.block_on(deploying).unwrap_err();
    set.wait_until("another replica is the master", |set| {
        set.master().and_then(|new| if new == old { Err(String::new()) } else { Ok(()) })
    });
    let acknowledged = *deployed.lock().unwrap();
    set.runtime.block_on(async {
        let found = until_ok("it serves", async || admin.function_module("f").await).await;
        assert!(
            [filter_wasm(true, acknowledged), filter_wasm(true, acknowledged + 1)].contains(&found)
        );
        expect_pulled("bb", &mut subscribe(&client, "billing").await).await;
    });
}

/// Otherwise skipped messages would count as lag again when a new version of the function matches
/// them.
#[test]
fn consume_with_follow_commits_what_its_filter_skips() {
    let directory = tempfile::tempdir().unwrap();
    let cluster = TestCluster::new(directory.path(), &[]);
    cluster.run(async |client| {
        create_topic_and_function(&client).await;
        send(&client, "bbbb").await;
        let mut command = Command::new(binary("ringmq"));
        command
            .args("topic consume orders --group g --follow --from first --sql f('a')".split(' '));
        command.args(["--namesrv", &cluster.namesrv()]);
        let _consumer = ServerProcess::spawn("consumer", command).unwrap();
        until("all are committed", async || {
            let queues = client.admin().lag("g").await.unwrap_or_default();
            queues.iter().filter_map(|it| it.committed).sum::<u64>() == 4
        })
        .await;
    });
}

#[test]
fn the_commands_test_compare_and_reject_modules() {
    let directory = tempfile::tempdir().unwrap();
    let cluster = TestCluster::new(directory.path(), &[]);
    let namesrv = cluster.namesrv();
    cluster.run(async |client| {
        create_topic_and_function(&client).await;
        send(&client, "aaab?!").await;
    });
    let file = |name: &str, bytes: &[u8]| {
        std::fs::write(directory.path().join(name), bytes).unwrap();
        directory.path().join(name).display().to_string()
    };
    // With a byte order mark and CRLF, as an editor on Windows saves the file.
    let inverse =
        file("f.wat", format!("\u{feff}{}", filter_wat(true).replace('\n', "\r\n")).as_bytes());
    let tested = ringmq(&namesrv, &format!("function test f {inverse} --topic orders --arg a"));
    assert!(tested.code == Some(1) && tested.stderr.contains("it panicked"), "{tested:?}");
    file("samples.jsonl", br#"{"args": ["a"], "body": "b", "expect": true} {"body": "?"}"#);
    let report = &json(&namesrv, &format!("function test f {inverse}"))["test"];
    assert_eq!([&report["messages"], &report["matches"], &report["unknown"]], [2, 1, 1]);

    let plain = file("f.wasm", &filter_wasm(false, 0));
    let stateful = "(i32.load8_u (i32.const 999)) (i32.store8 (i32.const 999) (i32.const 98))";
    let impure = file(
        "g.wat",
        filter_wat(true).replace("(i32.load8_u (i32.const 40))", stateful).as_bytes(),
    );
    let imports = file("h.wat", br#"(module (import "wasi" "clock" (func)))"#);
    for (command, words) in [
        (format!("test f {plain}"), "sample 1: it does not match"),
        (format!("test f {impure}"), "must be pure"),
        (format!("deploy f {imports}"), "imports `wasi.clock`"),
        (format!("deploy f {}", file("cut.wasm", &filter_wasm(false, 0)[..99])), "invalid"),
        (
            format!("deploy f {}", file("huge.wasm", &filter_wasm(false, 800_000))),
            "max_function_bytes",
        ),
        (format!("deploy Big {plain}"), "a function name"),
        ("test f --topic orders".to_owned(), "the deployed module is tested"),
        (format!("deploy f {inverse} --topic orders --arg a --strict"), "with --yes"),
        ("rm other --yes".to_owned(), "no function other"),
    ] {
        let output = ringmq(&namesrv, &format!("function {command}"));
        assert!(output.code != Some(0) && output.stderr.contains(words), "{command}: {output:?}");
    }

    let deployed = json(&namesrv, &format!("function deploy f {inverse} --topic orders --arg a"));
    let compared = &deployed["deployed"]["comparisons"][0];
    let counts = ["messages", "old_matches", "new_matches", "new_faults"].map(|key| &compared[key]);
    assert_eq!(counts, [6, 3, 1, 1]);
    assert_eq!(ringmq(&namesrv, "topic consume orders --sql f('a')").stdout.len(), "b\n!\n".len());
    let bare = ringmq(&namesrv, "topic consume orders --group bare --sql f");
    assert!(bare.code != Some(0) && bare.stderr.contains("write `f()`"), "{bare:?}");
    for property in ["f=TRUE", "other"] {
        assert_eq!(
            ringmq(&namesrv, &format!("topic consume orders --sql {property}")).code,
            Some(0)
        );
    }
    let described = ringmq(&namesrv, "function describe f").stdout;
    assert!(described.contains("unreachable), on orders broker-a/"), "{described}");
    assert_eq!(json(&namesrv, "function rm f --yes --force")["deleted"]["name"], "f");
    assert_eq!(ringmq(&namesrv, "topic consume orders --sql f('a')").code, Some(3));
}
