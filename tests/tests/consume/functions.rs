//! Filter functions with real processes: every kind of consumer, offline brokers, failovers, the commands.

use super::support::DeliveryLog;
use ringmq::{
    Client, Compression, ConsumeFrom, ErrorKind, Filter, GroupLag, Message, PullConsumer, Queue,
};
use ringmq_test_kit::messages::{create_topic, send_all, send_bodies};
use ringmq_test_kit::{Cluster, assert_contains, assert_error, eventually, until, until_ok};
use ringmq_tests::modules::{filter_wasm, filter_wat};
use ringmq_tests::{FIRST_SET, elected_set};
use std::sync::{Arc, Mutex};
use std::time::Duration;

const POLL_TIMEOUT: Duration = Duration::from_millis(100);
const BROKERS: [&str; 2] = ["broker-a", "broker-b"];

fn function_filter() -> Filter {
    Filter::sql("f('a')")
}

async fn create_topic_and_function(client: &Client) {
    create_topic(client, "orders", 2).await;
    client.admin().deploy_function("f", &filter_wasm(false, 0)).await.unwrap();
}

/// Sends one message for each character.
async fn send(client: &Client, bodies: &str) {
    send_bodies(client, "orders", bodies.chars()).await;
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

#[test]
fn a_function_filters_by_body_for_every_kind_of_consumer_and_its_lag() {
    let cluster = Cluster::builder().brokers(&BROKERS).start();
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

        let pushed = DeliveryLog::default();
        let push = client.push_consumer("push").subscribe("orders", function_filter());
        let _push = push.from(ConsumeFrom::First).listen(pushed.accepting()).await.unwrap();
        pushed.wait_for(all.len()).await;
        expect_messages(all, async || pushed.map(|it| it.body()[0])).await;

        let typo = client.pull_consumer("typo").subscribe("orders", Filter::sql("f('a') OR g()"));
        let text = "no function g; deployed functions: f";
        assert_error(typo.build().await, ErrorKind::BadFilter, text);
    });
    cluster.wait_for_finding("function_faults", true);
    eventually("faults are counted and logged", || {
        cluster.brokers().map(|it| it.metric("ringmq_function_faults_total")).sum::<f64>() >= 12.0
            && cluster.brokers().any(|it| it.log().contains("a filter function failed"))
    });
}

/// promise: at-least-once
#[test]
fn consumers_wait_for_a_missing_function_and_skip_nothing() {
    let cluster = Cluster::builder().brokers(&BROKERS).start();
    cluster.run(async |client| {
        let admin = client.admin();
        create_topic_and_function(&client).await;
        let mut pull = subscribe(&client, "billing").await;
        let pop = client.simple_consumer("pop").subscribe("orders", function_filter());
        let pop = pop.from(ConsumeFrom::First).build().await.unwrap();
        eventually("it is in use", || {
            cluster.cli("function ls").json()["functions"][0]["used_by"][1] == "pop"
        });
        let rejected = cluster.cli("function rm f --yes").output();
        assert!(rejected.stderr.contains("in use by group billing, group pop"), "{rejected:?}");
        admin.delete_function("f", true).await.unwrap();
        send(&client, "abab").await;
        cluster.wait_for_finding("function_missing", true);
        until("they ask in vain", async || {
            assert!(pull.poll(POLL_TIMEOUT).await.unwrap().is_empty());
            assert!(pop.receive(32, POLL_TIMEOUT).await.unwrap_or_default().is_empty());
            cluster.first_broker().metric("ringmq_function_missing_total") >= 4.0
        })
        .await;
        assert_eq!(GroupLag::of("billing", &admin.lag("billing").await.unwrap()).messages, 4);
        admin.deploy_function("f", &filter_wasm(true, 0)).await.unwrap();
        expect_pulled("bb", &mut pull).await;
        expect_messages("bb", async || {
            let received = pop.receive(32, POLL_TIMEOUT).await.unwrap_or_default();
            received.iter().map(|it| it.body()[0]).collect()
        })
        .await;
    });
}

#[test]
fn offline_and_new_brokers_get_the_newest_version_and_one_rejection_stops_a_deploy() {
    let mut cluster = Cluster::builder().brokers(&BROKERS).start();
    cluster.run(async |client| {
        create_topic_and_function(&client).await;
        client.admin().deploy_function("gone", &filter_wasm(false, 0)).await.unwrap();
        send(&client, "aaaabbbb").await;
    });
    cluster.broker("broker-b").kill();
    cluster.run(async |client| {
        until("it is offline", async || client.admin().brokers_away().await.unwrap().len() == 1)
            .await
    });
    let largest = filter_wasm(true, 261_500);
    cluster.run(async |client| {
        client.admin().deploy_function("f", &largest).await.unwrap();
        client.admin().delete_function("gone", false).await.unwrap();
    });
    cluster.first_broker().stop_and_restart();
    cluster.wait_for_registrations();
    cluster.broker("broker-b").start();
    cluster.add_broker("broker-c", &["--max-function-bytes=1 KiB"]);
    cluster.run(async |client| {
        let admin = client.admin();
        let rejected = admin.deploy_function("f", &filter_wasm(false, 2000)).await;
        assert_contains(rejected.unwrap_err(), &["broker-c", "max_function_bytes"]);
        until("all agree", async || {
            let functions = admin.functions().await.unwrap();
            functions.len() == 1 && functions[0].missing_on.is_empty()
        })
        .await;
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
    cluster: &Cluster,
    leave: impl Fn(&Cluster),
    come_back: impl Fn(&Cluster),
) {
    cluster.run(async |client| create_topic_and_function(&client).await);
    let peers = cluster.broker("broker-b").directory().join("peers");
    eventually("it knows the other", || peers.exists());
    eventually("it keeps its name", || std::fs::read(&peers).unwrap() == b"broker-a\n");
    leave(cluster);
    cluster.block_on(async {
        let client = cluster.connect().await;
        until("it is offline", async || {
            client.admin().brokers().await.is_ok_and(|it| it.len() == 1)
        })
        .await;
        client.admin().deploy_function("f", &filter_wasm(true, 0)).await.unwrap();
    });
    cluster.broker("broker-a").kill();
    come_back(cluster);
}

async fn assert_stale_function_blocks(cluster: &Cluster, client: &Client) -> PullConsumer {
    let stale = cluster.broker("broker-b");
    send_to_b(client, "abab").await;
    let mut pull = subscribe(client, "billing").await;
    until("it asks in vain", async || {
        assert!(pull.poll(POLL_TIMEOUT).await.unwrap().is_empty(), "the old version is called");
        stale.metric("ringmq_function_missing_total") >= 2.0
    })
    .await;
    eventually("it names the other", || stale.log().contains("unreached=\"broker-a\""));
    pull
}

fn check_wait_for_missed_deploy(leave: fn(&Cluster), come_back: fn(&Cluster)) {
    let cluster = Cluster::builder().brokers(&BROKERS).start();
    make_broker_miss_deploy(&cluster, leave, come_back);
    let mut pull = cluster.block_on(assert_stale_function_blocks(&cluster, cluster.client()));
    cluster.wait_for_finding("confirm_functions", true);
    cluster.broker("broker-a").start();
    cluster.block_on(expect_pulled("bb", &mut pull));
}

/// promise: at-least-once
#[test]
fn a_broker_that_missed_a_deploy_waits_although_the_name_servers_forgot_the_others() {
    check_wait_for_missed_deploy(
        |cluster| cluster.broker("broker-b").kill(),
        |cluster| {
            cluster.restart_name_servers_without_memory();
            cluster.broker("broker-b").start();
        },
    );
}

/// promise: at-least-once
#[test]
fn a_broker_that_was_frozen_during_a_deploy_waits() {
    check_wait_for_missed_deploy(
        |cluster| cluster.broker("broker-b").freeze(),
        |cluster| cluster.broker("broker-b").thaw(),
    );
}

/// promise: at-least-once
#[test]
fn a_broker_that_was_frozen_briefly_while_the_name_servers_restarted_waits() {
    let leave = |cluster: &Cluster| {
        cluster.broker("broker-b").freeze();
        cluster.restart_name_servers_without_memory();
    };
    check_wait_for_missed_deploy(leave, |cluster| cluster.broker("broker-b").thaw());
}

#[test]
fn an_operator_can_accept_the_version_that_a_broker_has() {
    let cluster = Cluster::builder().brokers(&BROKERS).start();
    let stale = cluster.broker("broker-b");
    make_broker_miss_deploy(&cluster, |_| stale.kill(), |_| stale.start());
    let mut pull = cluster.block_on(assert_stale_function_blocks(&cluster, cluster.client()));
    cluster.cli("config set broker-b confirm_functions=off").succeeds();
    cluster.block_on(expect_pulled("aa", &mut pull));
    cluster.cli("config set broker-b confirm_functions=on").succeeds();
    cluster.wait_for_finding("confirm_functions", true);
    cluster.block_on(send_to_b(cluster.client(), "a"));
    cluster.cli("cluster forget broker-a --yes --force").succeeds();
    cluster.block_on(expect_pulled("a", &mut pull));
}

#[test]
fn a_deploy_is_atomic_when_the_master_is_killed() {
    let cluster = elected_set().start();
    cluster.wait_until_healed(FIRST_SET);
    let admin = cluster.client().admin();
    cluster.with_client(async |client| {
        create_topic_and_function(client).await;
        send(client, "abab").await;
    });
    let old = cluster.wait_until_healed(FIRST_SET);
    let deployed = Arc::new(Mutex::new(0));
    let count = Arc::clone(&deployed);
    let deployer = admin.clone();
    let deploying = cluster.runtime().spawn(async move {
        for version in 1..usize::MAX {
            let wasm = filter_wasm(true, version);
            while deployer.deploy_function("f", &wasm).await.is_err() {
                tokio::task::yield_now().await;
            }
            *count.lock().unwrap() = version;
        }
    });
    eventually("deploys are in flight", || *deployed.lock().unwrap() >= 3);
    cluster.replicas(FIRST_SET)[old].kill();
    deploying.abort();
    cluster.block_on(deploying).unwrap_err();
    cluster.supervise_until("another replica is the master", || {
        let new = cluster.elected_master(FIRST_SET)?;
        if new == old { Err(String::new()) } else { Ok(()) }
    });
    let acknowledged = *deployed.lock().unwrap();
    cluster.with_client(async |client| {
        let found = until_ok("it serves", async || admin.function_module("f").await).await;
        let versions = [acknowledged, acknowledged + 1].map(|it| filter_wasm(true, it));
        assert!(versions.contains(&found));
        expect_pulled("bb", &mut subscribe(client, "billing").await).await;
    });
}

/// Otherwise skipped messages would count as lag again when a new version of the function matches
/// them.
#[test]
fn consume_with_follow_commits_what_its_filter_skips() {
    let cluster = Cluster::single().start();
    cluster.run(async |client| {
        create_topic_and_function(&client).await;
        send(&client, "bbbb").await;
        let command = "topic consume orders --group g --follow --from first --sql f('a')";
        let _consumer = cluster.cli(command).spawn();
        until("all are committed", async || {
            let queues = client.admin().lag("g").await.unwrap_or_default();
            queues.iter().filter_map(|it| it.committed).sum::<u64>() == 4
        })
        .await;
    });
}

#[test]
fn the_commands_test_compare_and_reject_modules() {
    let cluster = Cluster::single().start();
    cluster.run(async |client| {
        create_topic_and_function(&client).await;
        send(&client, "aaab?!").await;
    });
    let file = |name: &str, bytes: &[u8]| {
        let path = cluster.directory().join(name);
        std::fs::write(&path, bytes).unwrap();
        path.display().to_string()
    };
    // With a byte order mark and CRLF, as an editor on Windows saves the file.
    let inverse =
        file("f.wat", format!("\u{feff}{}", filter_wat(true).replace('\n', "\r\n")).as_bytes());
    let test = cluster.cli(&format!("function test f {inverse}"));
    test.clone().args(["--topic", "orders", "--arg", "a"]).fails_with(1, "it panicked");
    file("samples.jsonl", br#"{"args": ["a"], "body": "b", "expect": true} {"body": "?"}"#);
    let report = &test.json()["test"];
    assert_eq!([&report["messages"], &report["matches"], &report["unknown"]], [2, 1, 1]);

    let plain = file("f.wasm", &filter_wasm(false, 0));
    let stateful = "(i32.load8_u (i32.const 999)) (i32.store8 (i32.const 999) (i32.const 98))";
    let impure = filter_wat(true).replace("(i32.load8_u (i32.const 40))", stateful);
    let impure = file("g.wat", impure.as_bytes());
    let huge = file("huge.wasm", &filter_wasm(false, 800_000));
    let imports = file("h.wat", br#"(module (import "wasi" "clock" (func)))"#);
    for (command, words) in [
        (format!("test f {plain}"), "sample 1: it does not match"),
        (format!("test f {impure}"), "must be pure"),
        (format!("deploy f {imports}"), "imports `wasi.clock`"),
        (format!("deploy f {}", file("cut.wasm", &filter_wasm(false, 0)[..99])), "invalid"),
        (format!("deploy f {huge}"), "max_function_bytes"),
        (format!("deploy Big {plain}"), "a function name"),
        ("test f --topic orders".to_owned(), "the deployed module is tested"),
        (format!("deploy f {inverse} --topic orders --arg a"), "with --yes"),
        ("rm other --yes".to_owned(), "no function other"),
    ] {
        let output = cluster.cli(&format!("function {command}")).output();
        assert!(output.code != Some(0) && output.stderr.contains(words), "{command}: {output:?}");
    }

    let deployed =
        cluster.cli(&format!("function deploy f {inverse} --topic orders --arg a --yes")).json();
    let compared = &deployed["deployed"]["comparisons"][0];
    let counts = ["messages", "old_matches", "new_matches", "new_faults"].map(|key| &compared[key]);
    assert_eq!(counts, [6, 3, 1, 1]);
    let matching = cluster.cli("topic consume orders --sql f('a')");
    assert_eq!(matching.output().stdout.len(), "b\n!\n".len());
    let bare = cluster.cli("topic consume orders --group bare --sql f").output();
    assert!(bare.code != Some(0) && bare.stderr.contains("write `f()`"), "{bare:?}");
    for property in ["f=TRUE", "other"] {
        cluster.cli("topic consume orders --sql").arg(property).succeeds();
    }
    let described = cluster.cli("function describe f").output().stdout;
    assert!(described.contains("unreachable), on orders broker-a/"), "{described}");
    assert_eq!(cluster.cli("function rm f --yes --force").json()["deleted"]["name"], "f");
    matching.exits_with(3);
}
