//! Filter functions with real processes: every kind of consumer, offline brokers, failovers, the commands.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq::{
    Client, Compression, ConsumeFrom, ErrorKind, Filter, GroupLag, Message, PullConsumer, Queue,
    TopicSpec,
};
use ringmq_tests::cli::{json, ringmq};
use ringmq_tests::modules::{module, text};
use ringmq_tests::replica_set::{ReplicaSet, Server};
use ringmq_tests::runtime::Runtime;
use ringmq_tests::server::{Process, binary};
use ringmq_tests::site::{Site, send_all};
use ringmq_tests::wait::{eventually, eventually_ok, until, until_ok};
use std::convert::Infallible;
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::Duration;

const MOMENT: Duration = Duration::from_millis(100);
const BROKERS: [&str; 2] = ["broker-a", "broker-b"];

fn call() -> Filter {
    Filter::sql("f('a')")
}

async fn begin(client: &Client) {
    client.admin().create_topic(TopicSpec::new("orders").queues(2)).await.unwrap();
    client.admin().deploy_function("f", &module(false, 0)).await.unwrap();
}

/// One message for each character.
async fn send(client: &Client, bodies: &str) {
    let producer = client.producer("shop").build().await.unwrap();
    send_all(&producer, bodies.chars().map(|body| Message::new("orders", body.to_string()))).await;
}

async fn subscribe(client: &Client, group: &str) -> PullConsumer {
    let builder = client.pull_consumer(group).subscribe("orders", call());
    builder.from(ConsumeFrom::First).build().await.unwrap()
}

/// Waits for messages with these first bytes, in any order.
async fn expect(firsts: &str, mut receive: impl AsyncFnMut() -> Vec<u8>) {
    let mut got = Vec::new();
    until(firsts, async || {
        got.extend(receive().await);
        got.len() >= firsts.len()
    })
    .await;
    got.sort_unstable();
    assert_eq!(String::from_utf8(got).unwrap(), firsts);
}

async fn expect_pulled(firsts: &str, consumer: &mut PullConsumer) {
    expect(firsts, async || {
        consumer.poll(MOMENT).await.unwrap().iter().map(|it| it.body()[0]).collect()
    })
    .await;
}

fn doctor_finds(at: &str, kind: &str) {
    eventually_ok(kind, || {
        let found = ringmq(at, "doctor -o json").out;
        if found.contains(kind) { Ok(()) } else { Err(found) }
    });
}

#[test]
fn every_kind_of_consumer_and_its_lag_go_by_the_body() {
    let folder = tempfile::tempdir().unwrap();
    let site = Site::of(folder.path(), &BROKERS, &[]);
    site.run(async |client| {
        begin(&client).await;
        send(&client, "ab?!@#$ba").await;
        for compression in [Compression::Lz4, Compression::Zstd, Compression::None] {
            let producer = client.producer("shop").compression(compression).build().await.unwrap();
            // The function does not see the last one, which is too long.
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

        let pop = client.simple_consumer("pop").subscribe("orders", call());
        let pop = pop.from(ConsumeFrom::First).build().await.unwrap();
        expect(all, async || {
            pop.receive(32, MOMENT).await.unwrap().iter().map(|it| it.body()[0]).collect()
        })
        .await;

        let pushed = Arc::new(Mutex::new(Vec::new()));
        let into = Arc::clone(&pushed);
        let push = client.push_consumer("push").subscribe("orders", call());
        let push = push.from(ConsumeFrom::First).listen(move |record| {
            into.lock().unwrap().push(record.body()[0]);
            async { Ok::<_, Infallible>(()) }
        });
        let _push = push.await.unwrap();
        expect(all, async || std::mem::take(&mut *pushed.lock().unwrap())).await;

        let typo = client.pull_consumer("typo").subscribe("orders", Filter::sql("f('a') OR g()"));
        let error = typo.build().await.err().unwrap();
        assert_eq!(error.kind(), ErrorKind::BadFilter);
        assert!(error.to_string().contains("no function g; deployed functions: f"), "{error}");
    });
    doctor_finds(&site.namesrv(), "function_faults");
    eventually("faults are counted and logged", || {
        let brokers = [0, 1].map(|at| site.running(at));
        brokers.iter().map(|it| it.metric("ringmq_function_faults_total")).sum::<f64>() >= 12.0
            && brokers.iter().any(|it| it.log().contains("a filter function failed"))
    });
}

/// promise: at-least-once
#[test]
fn consumers_wait_for_a_missing_function_and_skip_nothing() {
    let folder = tempfile::tempdir().unwrap();
    let site = Site::of(folder.path(), &BROKERS, &[]);
    let at = site.namesrv();
    site.run(async |client| {
        let admin = client.admin();
        begin(&client).await;
        let mut pull = subscribe(&client, "billing").await;
        let pop = client.simple_consumer("pop").subscribe("orders", call());
        let pop = pop.from(ConsumeFrom::First).build().await.unwrap();
        eventually("it is in use", || {
            json(&at, "function ls")["functions"][0]["used_by"][1] == "pop"
        });
        let refused = ringmq(&at, "function rm f --yes");
        assert!(refused.err.contains("in use by group billing, group pop"), "{refused:?}");
        admin.delete_function("f", true).await.unwrap();
        send(&client, "abab").await;
        doctor_finds(&at, "function_missing");
        until("they ask in vain", async || {
            assert!(pull.poll(MOMENT).await.unwrap().is_empty());
            assert!(pop.receive(32, MOMENT).await.unwrap_or_default().is_empty());
            site.broker().metric("ringmq_function_missing_total") >= 4.0
        })
        .await;
        assert_eq!(GroupLag::of("billing", &admin.lag("billing").await.unwrap()).messages, 4);
        admin.deploy_function("f", &module(true, 0)).await.unwrap();
        expect_pulled("bb", &mut pull).await;
        expect("bb", async || {
            pop.receive(32, MOMENT)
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
fn offline_and_new_brokers_get_the_newest_version_and_one_refusal_stops_a_deploy() {
    let folder = tempfile::tempdir().unwrap();
    let mut site = Site::of(folder.path(), &BROKERS, &[]);
    site.run(async |client| {
        begin(&client).await;
        client.admin().deploy_function("gone", &module(false, 0)).await.unwrap();
        send(&client, "aaaabbbb").await;
    });
    site.kill(1);
    site.run(async |client| {
        until("it is offline", async || client.admin().brokers_away().await.unwrap().len() == 1)
            .await
    });
    let largest = module(true, 261_500);
    site.run(async |client| {
        client.admin().deploy_function("f", &largest).await.unwrap();
        client.admin().delete_function("gone", false).await.unwrap();
    });
    site = site.stop_and_restart();
    site.run(async |_| ());
    site.restart(1);
    site = site.with_brokers(&["broker-c"], &["--max-function-bytes=1 KiB"]);
    site.run(async |client| {
        let admin = client.admin();
        let error = admin.deploy_function("f", &module(false, 2000)).await.unwrap_err().to_string();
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
fn miss_a_deploy(site: &mut Site, leave: fn(&mut Site), come_back: fn(&mut Site)) {
    site.run(async |client| begin(&client).await);
    eventually("it knows the other", || site.options[1].data_dir.join("peers").exists());
    eventually("it keeps its name", || {
        std::fs::read(site.options[1].data_dir.join("peers")).unwrap() == b"broker-a\n"
    });
    leave(site);
    Runtime::new().block_on(async {
        let client = site.connect().await;
        until("it is offline", async || {
            client.admin().brokers().await.is_ok_and(|it| it.len() == 1)
        })
        .await;
        client.admin().deploy_function("f", &module(true, 0)).await.unwrap();
    });
    site.kill(0);
    come_back(site);
}

async fn expect_waiting(site: &Site, client: &Client) -> PullConsumer {
    send_to_b(client, "abab").await;
    let mut pull = subscribe(client, "billing").await;
    until("it asks in vain", async || {
        assert!(pull.poll(MOMENT).await.unwrap().is_empty(), "the old version is called");
        site.running(1).metric("ringmq_function_missing_total") >= 2.0
    })
    .await;
    eventually("it names the other", || site.running(1).log().contains("unreached=\"broker-a\""));
    pull
}

fn waits_for_the_missed_deploy(leave: fn(&mut Site), come_back: fn(&mut Site)) {
    let folder = tempfile::tempdir().unwrap();
    let mut site = Site::of(folder.path(), &BROKERS, &[]);
    miss_a_deploy(&mut site, leave, come_back);
    let runtime = Runtime::new();
    let client = runtime.block_on(site.connect());
    let mut pull = runtime.block_on(expect_waiting(&site, &client));
    doctor_finds(&site.namesrv(), "confirm_functions");
    site.start(0);
    runtime.block_on(expect_pulled("bb", &mut pull));
}

/// promise: at-least-once
#[test]
fn a_broker_that_missed_a_deploy_waits_although_the_name_servers_forgot_the_others() {
    waits_for_the_missed_deploy(
        |site| site.kill(1),
        |site| {
            site.restart_name_servers();
            site.start(1);
        },
    );
}

/// promise: at-least-once
#[test]
fn a_broker_that_was_frozen_during_a_deploy_waits() {
    waits_for_the_missed_deploy(|site| site.running(1).freeze(), |site| site.running(1).thaw());
}

/// promise: at-least-once
#[test]
fn a_broker_that_was_frozen_briefly_while_the_name_servers_restarted_waits() {
    let leave = |site: &mut Site| {
        site.running(1).freeze();
        site.restart_name_servers();
    };
    waits_for_the_missed_deploy(leave, |site| site.running(1).thaw());
}

#[test]
fn an_operator_can_accept_the_version_that_a_broker_has() {
    let folder = tempfile::tempdir().unwrap();
    let mut site = Site::of(folder.path(), &BROKERS, &[]);
    miss_a_deploy(&mut site, |site| site.kill(1), |site| site.start(1));
    let runtime = Runtime::new();
    let client = runtime.block_on(site.connect());
    let mut pull = runtime.block_on(expect_waiting(&site, &client));
    let set = ringmq(&site.namesrv(), "config set broker-b confirm_functions=off");
    assert_eq!(set.code, Some(0), "{set:?}");
    runtime.block_on(expect_pulled("aa", &mut pull));
    ringmq(&site.namesrv(), "config set broker-b confirm_functions=on");
    doctor_finds(&site.namesrv(), "confirm_functions");
    runtime.block_on(send_to_b(&client, "a"));
    let forgotten = ringmq(&site.namesrv(), "cluster forget broker-a --yes --force");
    assert_eq!(forgotten.code, Some(0), "{forgotten:?}");
    runtime.block_on(expect_pulled("a", &mut pull));
}

#[test]
fn a_deploy_is_whole_or_absent_after_the_master_is_killed() {
    let folder = tempfile::tempdir().unwrap();
    let mut set = ReplicaSet::new(folder.path());
    set.start_all();
    let (client, admin) = (set.client().clone(), set.client().admin());
    set.runtime.block_on(async {
        begin(&client).await;
        send(&client, "abab").await;
    });
    let old = set.wait_until_healed();
    let deployed = Arc::new(Mutex::new(0));
    let (count, deployer) = (Arc::clone(&deployed), admin.clone());
    let deploying = set.runtime.spawn(async move {
        for version in 1.. {
            let wasm = module(true, version);
            while deployer.deploy_function("f", &wasm).await.is_err() {
                tokio::task::yield_now().await;
            }
            *count.lock().unwrap() = version;
        }
    });
    eventually("deploys are in flight", || *deployed.lock().unwrap() >= 3);
    set.kill(&[Server::Replica(old)]);
    deploying.abort();
    set.runtime.block_on(deploying).unwrap_err();
    set.wait("another replica is the master", |set| {
        set.master().and_then(|new| if new == old { Err(String::new()) } else { Ok(()) })
    });
    let acknowledged = *deployed.lock().unwrap();
    set.runtime.block_on(async {
        let found = until_ok("it serves", async || admin.function_module("f").await).await;
        assert!([module(true, acknowledged), module(true, acknowledged + 1)].contains(&found));
        expect_pulled("bb", &mut subscribe(&client, "billing").await).await;
    });
}

/// Otherwise they would count as lag again when a new version matches them.
#[test]
fn a_following_command_commits_what_its_filter_skips() {
    let folder = tempfile::tempdir().unwrap();
    let site = Site::new(folder.path(), &[]);
    site.run(async |client| {
        begin(&client).await;
        send(&client, "bbbb").await;
        let mut command = Command::new(binary("ringmq"));
        command
            .args("topic consume orders --group g --follow --from first --sql f('a')".split(' '));
        command.args(["--namesrv", &site.namesrv()]);
        let _consumer = Process::spawn("consumer", command).unwrap();
        until("all are committed", async || {
            let queues = client.admin().lag("g").await.unwrap_or_default();
            queues.iter().filter_map(|it| it.committed).sum::<u64>() == 4
        })
        .await;
    });
}

#[test]
fn the_commands_test_compare_and_refuse_modules() {
    let folder = tempfile::tempdir().unwrap();
    let site = Site::new(folder.path(), &[]);
    let at = site.namesrv();
    site.run(async |client| {
        begin(&client).await;
        send(&client, "aaab?!").await;
    });
    let file = |name: &str, bytes: &[u8]| {
        std::fs::write(folder.path().join(name), bytes).unwrap();
        folder.path().join(name).display().to_string()
    };
    // As an editor on Windows saves it.
    let inverse = file("f.wat", format!("\u{feff}{}", text(true).replace('\n', "\r\n")).as_bytes());
    let tested = ringmq(&at, &format!("function test f {inverse} --topic orders --arg a"));
    assert!(tested.code == Some(1) && tested.err.contains("it panicked"), "{tested:?}");
    file("samples.jsonl", br#"{"args": ["a"], "body": "b", "expect": true} {"body": "?"}"#);
    let report = &json(&at, &format!("function test f {inverse}"))["test"];
    assert_eq!([&report["messages"], &report["matches"], &report["unknown"]], [2, 1, 1]);

    let plain = file("f.wasm", &module(false, 0));
    let stateful = "(i32.load8_u (i32.const 999)) (i32.store8 (i32.const 999) (i32.const 98))";
    let impure =
        file("g.wat", text(true).replace("(i32.load8_u (i32.const 40))", stateful).as_bytes());
    let imports = file("h.wat", br#"(module (import "wasi" "clock" (func)))"#);
    for (command, words) in [
        (format!("test f {plain}"), "sample 1: it does not match"),
        (format!("test f {impure}"), "must be pure"),
        (format!("deploy f {imports}"), "imports `wasi.clock`"),
        (format!("deploy f {}", file("cut.wasm", &module(false, 0)[..99])), "invalid"),
        (format!("deploy f {}", file("huge.wasm", &module(false, 800_000))), "max_function_bytes"),
        (format!("deploy Big {plain}"), "a function name"),
        ("test f --topic orders".to_owned(), "the deployed module is tested"),
        (format!("deploy f {inverse} --topic orders --arg a --strict"), "with --yes"),
        ("rm other --yes".to_owned(), "no function other"),
    ] {
        let ran = ringmq(&at, &format!("function {command}"));
        assert!(ran.code != Some(0) && ran.err.contains(words), "{command}: {ran:?}");
    }

    let deployed = json(&at, &format!("function deploy f {inverse} --topic orders --arg a"));
    let compared = &deployed["deployed"]["comparisons"][0];
    let counts = ["messages", "old_matches", "new_matches", "new_faults"].map(|key| &compared[key]);
    assert_eq!(counts, [6, 3, 1, 1]);
    assert_eq!(ringmq(&at, "topic consume orders --sql f('a')").out.len(), "b\n!\n".len());
    let bare = ringmq(&at, "topic consume orders --group bare --sql f");
    assert!(bare.code != Some(0) && bare.err.contains("write `f()`"), "{bare:?}");
    for property in ["f=TRUE", "other"] {
        assert_eq!(ringmq(&at, &format!("topic consume orders --sql {property}")).code, Some(0));
    }
    let described = ringmq(&at, "function describe f").out;
    assert!(described.contains("unreachable), on orders broker-a/"), "{described}");
    assert_eq!(json(&at, "function rm f --yes --force")["deleted"]["name"], "f");
    assert_eq!(ringmq(&at, "topic consume orders --sql f('a')").code, Some(3));
}
