//! Whom a broker waits for and synchronizes with, and the end of an upgrade.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq::access::UserSpec;
use ringmq::{Message, Queue};
use ringmq_tests::cli::ringmq;
use ringmq_tests::modules::module;
use ringmq_tests::remoting::{Remoting, gateway};
use ringmq_tests::site::{Site, bounds, send_all};
use ringmq_tests::wait::{eventually, eventually_ok, until};
use std::fs;

const SMALL: [&str; 4] =
    ["--shards=1", "--segment-bytes=1MiB", "--unit-bytes=256KiB", "--clock-hold=0s"];
const PEER_WAIT: &str = "ringmq_peer_wait_seconds";

fn start(brokers: &[&str]) -> Site {
    let folder = tempfile::tempdir().unwrap();
    let site = Site::of(folder.path(), brokers, &SMALL).owning(folder);
    wait_for_brokers(&site);
    site
}

fn wait_for_brokers(site: &Site) {
    let running = site.brokers.iter().flatten().count();
    site.runtime().block_on(async {
        let admin = site.connect().await.admin();
        until("they are listed", async || {
            admin.brokers().await.is_ok_and(|it| it.len() == running)
        })
        .await;
    });
}

fn ok(site: &Site, line: &str) -> String {
    let ran = ringmq(&site.namesrv(), line);
    assert_eq!(ran.code, Some(0), "{line}: {ran:?}");
    ran.out
}

fn doctor_says(site: &Site, text: &str, is_expected: bool) {
    eventually_ok(text, || {
        let found = ringmq(&site.namesrv(), "doctor -o json").out;
        if found.contains(text) == is_expected { Ok(()) } else { Err(found) }
    });
}

fn file(site: &Site, broker: usize, name: &str) -> String {
    fs::read_to_string(site.options[broker].data_dir.join(name)).unwrap_or_default()
}

fn wait_for_function(site: &Site, is_called: bool) {
    site.run(async |client| {
        until("the function", async || {
            let functions = client.admin().functions().await;
            functions.is_ok_and(|all| all[0].missing_on.is_empty() == is_called)
        })
        .await;
    });
}

#[test]
fn a_broker_that_missed_a_longer_retention_expires_nothing() {
    let mut site = start(&["a", "b"]);
    ok(&site, "topic create long --queues 1 --retention 1s");
    ok(&site, "topic create short --queues 1 --retention 1s");
    site.kill(0);
    wait_for_brokers(&site);
    ok(&site, "topic alter long --retention 30d");
    site.kill(1);
    site.restart_name_servers();
    site.restart(0);
    site.run(async |client| {
        let producer = client.producer("p").build().await.unwrap();
        for topic in ["long", "short"] {
            let message = || Message::new(topic, vec![7; 2_000]).queue(Queue::new(topic, "a", 0));
            send_all(&producer, (0..1_200).map(|_| message())).await;
        }
    });
    let sent = site.broker().metric(PEER_WAIT);
    eventually("the retention is over", || site.broker().metric(PEER_WAIT) > sent + 3.0);
    site.restart(1);
    site.run(async |client| {
        let earliest = async |topic| bounds(&client, topic).await[&Queue::new(topic, "a", 0)].0;
        until("retention resumes", async || earliest("short").await > 0).await;
        assert_eq!(earliest("long").await, 0);
    });
}

#[test]
fn doctor_names_a_peer_that_the_name_servers_do_not_know_and_forget_ends_the_wait() {
    let mut site = start(&["a", "b"]);
    site.run(async |client| client.admin().deploy_function("f", &module(false, 0)).await.map(drop))
        .unwrap();
    site.stop(1);
    site.restart_name_servers();
    wait_for_function(&site, false);
    doctor_says(&site, "`ringmq cluster forget b`", true);
    assert_eq!(ringmq(&site.namesrv(), "doctor").code, Some(1));
    ok(&site, "cluster forget b");
    assert_eq!(file(&site, 0, "peers"), "");
    wait_for_function(&site, true);
    doctor_says(&site, "not_caught_up", false);
    assert_ne!(ringmq(&site.namesrv(), "cluster forget b").code, Some(0));
}

#[test]
fn nobody_waits_for_a_retired_broker() {
    let mut site = start(&["a", "b"]);
    site.run(async |client| client.admin().deploy_function("f", &module(false, 0)).await.map(drop))
        .unwrap();
    ok(&site, "cluster retire b --yes");
    ok(&site, "cluster undrain b");
    eventually("it is a peer again", || file(&site, 0, "peers") == "b\n");
    ok(&site, "cluster retire b --yes");
    site.kill(0);
    site.kill(1);
    site.restart_name_servers();
    site.restart(0);
    wait_for_function(&site, true);
}

#[test]
fn a_broker_that_was_offline_learns_of_a_retirement() {
    let mut site = start(&["a", "b", "c"]);
    eventually("it knows both", || file(&site, 2, "peers") == "a\nb\n");
    site.kill(2);
    site.restart_name_servers();
    wait_for_brokers(&site);
    ok(&site, "cluster retire b --yes");
    site.kill(1);
    site.kill(0);
    site.restart_name_servers();
    site.restart(0);
    site.restart(2);
    eventually("it waits only for a", || file(&site, 2, "peers") == "a\n");
}

#[test]
fn an_upgraded_replica_set_keeps_its_format_until_it_is_finalized() {
    let mut site = start(&["a"]);
    site.stop(0);
    fs::remove_file(site.options[0].data_dir.join("format-max")).unwrap();
    site.restart(0);
    let mut slave = site.options[0].clone().with("--role", "slave").with("--broker-id", "1");
    slave.data_dir = site.folder().join("slave");
    site.add_broker(slave);
    wait_for_brokers(&site);
    for line in
        ["topic create t", "topic alter t --retention 9d", "group create g", "topic rm t --yes"]
    {
        ok(&site, line);
    }
    doctor_says(&site, "ringmq cluster finalize", true);
    assert_eq!(file(&site, 1, "format-max"), "7\n", "a failover must not finalize");
    site.kill(1);
    wait_for_brokers(&site);
    let refused = ringmq(&site.namesrv(), "cluster finalize --yes");
    assert!(refused.code != Some(0) && refused.err.contains("offline"), "{refused:?}");
    assert!(file(&site, 0, "ringmq.toml").starts_with("format = 1\n"));
    site.restart(1);
    wait_for_brokers(&site);
    for replica in [1, 0] {
        ok(&site, "cluster finalize --yes");
        let identity = file(&site, replica, "ringmq.toml");
        assert!(identity.starts_with("format = 9\noldest_release = \"0.4.0\""), "{identity}");
    }
    doctor_says(&site, "not_finalized", false);
}

#[test]
fn nothing_is_created_or_deleted_in_another_cluster() {
    const UPDATE_AND_CREATE_TOPIC: i64 = 17;
    const DELETE_TOPIC_IN_BROKER: i64 = 215;
    let mut site = start(&["a"]);
    ok(&site, "topic create orders");
    site.add_broker(site.broker_options("b", &["--shards=1", "--cluster=green"]));
    wait_for_brokers(&site);
    let gateway = gateway(&site.namesrv(), &[]);
    let mut broker = Remoting::connect(gateway.address()).of_topic("orders");
    for (code, topic) in [(DELETE_TOPIC_IN_BROKER, "orders"), (UPDATE_AND_CREATE_TOPIC, "other")] {
        let fields = [("topic", topic), ("readQueueNums", "1"), ("writeQueueNums", "1")];
        let response = broker.call(code, &fields, b"");
        assert!(response.code != 0 && response.remark.contains("green"), "{}", response.remark);
    }
    site.run(async |client| {
        for (broker, expected) in [("a", &["orders"][..]), ("b", &[])] {
            let topics = client.admin().topics_of(broker).await.unwrap();
            let names = topics.iter().map(|it| it.name.as_str()).filter(|it| it.starts_with('o'));
            assert_eq!(Vec::from_iter(names), expected);
        }
    });
    assert_eq!(file(&site, 0, "peers") + &file(&site, 1, "peers"), "");
    doctor_says(&site, "several_clusters", true);
}

#[test]
fn a_second_user_can_be_created_right_after_the_first() {
    start(&["a", "b", "c"]).run(async |client| {
        let user = |name: &str| UserSpec::new(name).password("a long enough password");
        client.admin().create_user(user("root").administrator(true)).await.unwrap();
        client.admin().create_user(user("shop")).await.unwrap();
    });
}

#[test]
fn commands_change_only_the_selected_cluster() {
    let mut site = start(&["a"]);
    ok(&site, "topic create orders --type fifo --queues 1");
    ok(&site, "group create billing");
    site.add_broker(site.broker_options("b", &["--shards=1", "--cluster=green"]));
    wait_for_brokers(&site);
    assert!(!ok(&site, "--cluster-name green topic ls").contains("orders"));
    let sent = site.run(async |client| {
        let producer = client.producer("p").build().await.unwrap();
        send_all(&producer, [Message::new("orders", "kept").group("g")]).await;
        let admin = client.admin();
        let queues = admin.route("orders").await.unwrap().queues();
        let reset = admin.reset_queues("billing", &queues, ringmq::ResetTo::Offset(1)).await;
        for error in [reset.unwrap_err(), admin.purge(&queues[0], 1).await.unwrap_err()] {
            assert!(error.to_string().contains("--cluster-name"), "{error}");
        }
        bounds(&client, "orders").await
    });
    for line in [
        "topic create orders --type fifo --queues 1",
        "topic alter orders --retention 9d",
        "group create billing",
        "group reset billing --topic orders --to last --yes",
        "topic purge orders --yes",
        "cluster finalize --yes",
        "group rm billing --yes",
        "topic rm orders --yes",
    ] {
        let refused = ringmq(&site.namesrv(), line);
        assert!(refused.code != Some(0) && refused.err.contains("--cluster-name"), "{refused:?}");
        ok(&site, &format!("--cluster-name green {line}"));
    }
    assert!(!ok(&site, "topic describe orders").contains("9d"));
    assert!(ok(&site, "--cluster-name default group ls").contains("billing"));
    assert_eq!(site.run(async |client| bounds(&client, "orders").await), sent);
}

#[test]
fn a_repeated_create_right_after_an_undrain_changes_no_setting() {
    let site = start(&["a", "b"]);
    ok(&site, "cluster drain b");
    for _ in 0..2 {
        ok(&site, "topic create orders --queues 1 --retention 1h");
    }
    ok(&site, "cluster undrain b");
    let refused = ringmq(&site.namesrv(), "topic create orders --retention 9d");
    assert!(refused.err.contains("exists"), "{refused:?}");
    ok(&site, "topic create orders");
    site.run(async |client| {
        until("both have the first settings", async || {
            let found = client.admin().describe_topic("orders").await.unwrap();
            let found =
                found.iter().map(|it| (it.write_queues, it.retention.map(|time| time.as_secs())));
            found.eq([(1, Some(3600)); 2])
        })
        .await;
    });
}
