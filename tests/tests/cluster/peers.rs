//! Which peers a broker waits for and synchronizes with, and the finalization of an upgrade.
#![allow(clippy::unwrap_used)] // A panic here fails the test.

use ringmq::access::UserSpec;
use ringmq::{Message, Queue};
use ringmq_tests::cli::ringmq;
use ringmq_tests::modules::filter_wasm;
use ringmq_tests::remoting::{RemotingTestClient, start_gateway};
use ringmq_tests::test_cluster::{TestCluster, queue_bounds, send_all};
use ringmq_tests::wait::{eventually, eventually_ok, until};
use std::fs;

const SMALL_BROKER_FLAGS: [&str; 4] =
    ["--shards=1", "--segment-bytes=1MiB", "--unit-bytes=256KiB", "--clock-hold=0s"];
const PEER_WAIT_METRIC: &str = "ringmq_peer_wait_seconds";

fn start_cluster(brokers: &[&str]) -> TestCluster {
    let directory = tempfile::tempdir().unwrap();
    let cluster = TestCluster::from_brokers(directory.path(), brokers, &SMALL_BROKER_FLAGS)
        .with_temp_dir(directory);
    wait_for_brokers(&cluster);
    cluster
}

fn wait_for_brokers(cluster: &TestCluster) {
    let running = cluster.brokers.iter().flatten().count();
    cluster.runtime().block_on(async {
        let admin = cluster.connect().await.admin();
        until("they are listed", async || {
            admin.brokers().await.is_ok_and(|it| it.len() == running)
        })
        .await;
    });
}

fn run_ok(cluster: &TestCluster, line: &str) -> String {
    let output = ringmq(&cluster.namesrv(), line);
    assert_eq!(output.code, Some(0), "{line}: {output:?}");
    output.stdout
}

fn wait_for_doctor_finding(cluster: &TestCluster, text: &str, is_expected: bool) {
    eventually_ok(text, || {
        let found = ringmq(&cluster.namesrv(), "doctor -o json").stdout;
        if found.contains(text) == is_expected { Ok(()) } else { Err(found) }
    });
}

fn read_broker_file(cluster: &TestCluster, broker: usize, name: &str) -> String {
    fs::read_to_string(cluster.options[broker].data_dir.join(name)).unwrap_or_default()
}

fn wait_for_function(cluster: &TestCluster, is_on_all_brokers: bool) {
    cluster.run(async |client| {
        until("the function", async || {
            let functions = client.admin().functions().await;
            functions.is_ok_and(|all| all[0].missing_on.is_empty() == is_on_all_brokers)
        })
        .await;
    });
}

#[test]
fn a_broker_that_missed_a_longer_retention_expires_nothing() {
    let mut cluster = start_cluster(&["a", "b"]);
    run_ok(&cluster, "topic create long --queues 1 --retention 1s");
    run_ok(&cluster, "topic create short --queues 1 --retention 1s");
    cluster.kill_broker(0);
    wait_for_brokers(&cluster);
    run_ok(&cluster, "topic alter long --retention 30d");
    cluster.kill_broker(1);
    cluster.restart_name_servers();
    cluster.restart(0);
    cluster.run(async |client| {
        let producer = client.producer("p").build().await.unwrap();
        for topic in ["long", "short"] {
            let message = || Message::new(topic, vec![7; 2_000]).queue(Queue::new(topic, "a", 0));
            send_all(&producer, (0..1_200).map(|_| message())).await;
        }
    });
    let waited_before = cluster.broker().metric(PEER_WAIT_METRIC);
    eventually("the retention is over", || {
        cluster.broker().metric(PEER_WAIT_METRIC) > waited_before + 3.0
    });
    cluster.restart(1);
    cluster.run(async |client| {
        let earliest =
            async |topic| queue_bounds(&client, topic).await[&Queue::new(topic, "a", 0)].0;
        until("retention resumes", async || earliest("short").await > 0).await;
        assert_eq!(earliest("long").await, 0);
    });
}

#[test]
fn doctor_names_a_peer_that_the_name_servers_do_not_know_and_forget_ends_the_wait() {
    let mut cluster = start_cluster(&["a", "b"]);
    cluster
        .run(async |client| {
            client.admin().deploy_function("f", &filter_wasm(false, 0)).await.map(drop)
        })
        .unwrap();
    cluster.stop_broker(1);
    cluster.restart_name_servers();
    wait_for_function(&cluster, false);
    wait_for_doctor_finding(&cluster, "`ringmq cluster forget b`", true);
    assert_eq!(ringmq(&cluster.namesrv(), "doctor").code, Some(1));
    run_ok(&cluster, "cluster forget b");
    assert_eq!(read_broker_file(&cluster, 0, "peers"), "");
    wait_for_function(&cluster, true);
    wait_for_doctor_finding(&cluster, "not_caught_up", false);
    assert_ne!(ringmq(&cluster.namesrv(), "cluster forget b").code, Some(0));
}

#[test]
fn nobody_waits_for_a_retired_broker() {
    let mut cluster = start_cluster(&["a", "b"]);
    cluster
        .run(async |client| {
            client.admin().deploy_function("f", &filter_wasm(false, 0)).await.map(drop)
        })
        .unwrap();
    run_ok(&cluster, "cluster retire b --yes");
    run_ok(&cluster, "cluster undrain b");
    eventually("it is a peer again", || read_broker_file(&cluster, 0, "peers") == "b\n");
    run_ok(&cluster, "cluster retire b --yes");
    cluster.kill_broker(0);
    cluster.kill_broker(1);
    cluster.restart_name_servers();
    cluster.restart(0);
    wait_for_function(&cluster, true);
}

#[test]
fn a_broker_that_was_offline_learns_of_a_retirement() {
    let mut cluster = start_cluster(&["a", "b", "c"]);
    eventually("it knows both", || read_broker_file(&cluster, 2, "peers") == "a\nb\n");
    cluster.kill_broker(2);
    cluster.restart_name_servers();
    wait_for_brokers(&cluster);
    run_ok(&cluster, "cluster retire b --yes");
    cluster.kill_broker(1);
    cluster.kill_broker(0);
    cluster.restart_name_servers();
    cluster.restart(0);
    cluster.restart(2);
    eventually("it waits only for a", || read_broker_file(&cluster, 2, "peers") == "a\n");
}

#[test]
fn an_upgraded_replica_set_keeps_its_format_until_it_is_finalized() {
    let mut cluster = start_cluster(&["a"]);
    cluster.stop_broker(0);
    fs::remove_file(cluster.options[0].data_dir.join("format-max")).unwrap();
    cluster.restart(0);
    let mut slave =
        cluster.options[0].clone().with_flag("--role", "slave").with_flag("--broker-id", "1");
    slave.data_dir = cluster.directory().join("slave");
    cluster.add_broker(slave);
    wait_for_brokers(&cluster);
    for line in
        ["topic create t", "topic alter t --retention 9d", "group create g", "topic rm t --yes"]
    {
        run_ok(&cluster, line);
    }
    wait_for_doctor_finding(&cluster, "ringmq cluster finalize", true);
    assert_eq!(read_broker_file(&cluster, 1, "format-max"), "7\n", "a failover must not finalize");
    cluster.kill_broker(1);
    wait_for_brokers(&cluster);
    let rejected = ringmq(&cluster.namesrv(), "cluster finalize --yes");
    assert!(rejected.code != Some(0) && rejected.stderr.contains("offline"), "{rejected:?}");
    assert!(read_broker_file(&cluster, 0, "ringmq.toml").starts_with("format = 1\n"));
    cluster.restart(1);
    wait_for_brokers(&cluster);
    for replica in [1, 0] {
        run_ok(&cluster, "cluster finalize --yes");
        let identity = read_broker_file(&cluster, replica, "ringmq.toml");
        assert!(identity.starts_with("format = 10\noldest_release = \"0.5.0\""), "{identity}");
    }
    wait_for_doctor_finding(&cluster, "not_finalized", false);
}

#[test]
fn nothing_is_created_or_deleted_in_another_cluster() {
    const UPDATE_AND_CREATE_TOPIC: i64 = 17;
    const DELETE_TOPIC_IN_BROKER: i64 = 215;
    let mut cluster = start_cluster(&["a"]);
    run_ok(&cluster, "topic create orders");
    cluster.add_broker(cluster.broker_options("b", &["--shards=1", "--cluster=green"]));
    wait_for_brokers(&cluster);
    let gateway = start_gateway(&cluster.namesrv(), &[]);
    let mut broker = RemotingTestClient::connect(gateway.address()).connect_to_broker("orders");
    for (code, topic) in [(DELETE_TOPIC_IN_BROKER, "orders"), (UPDATE_AND_CREATE_TOPIC, "other")] {
        let fields = [("topic", topic), ("readQueueNums", "1"), ("writeQueueNums", "1")];
        let response = broker.call(code, &fields, b"");
        assert!(response.code != 0 && response.remark.contains("green"), "{}", response.remark);
    }
    cluster.run(async |client| {
        for (broker, expected) in [("a", &["orders"][..]), ("b", &[])] {
            let topics = client.admin().topics_of(broker).await.unwrap();
            let names = topics.iter().map(|it| it.name.as_str()).filter(|it| it.starts_with('o'));
            assert_eq!(Vec::from_iter(names), expected);
        }
    });
    assert_eq!(
        read_broker_file(&cluster, 0, "peers") + &read_broker_file(&cluster, 1, "peers"),
        ""
    );
    wait_for_doctor_finding(&cluster, "several_clusters", true);
}

#[test]
fn a_second_user_can_be_created_right_after_the_first() {
    start_cluster(&["a", "b", "c"]).run(async |client| {
        let user = |name: &str| UserSpec::new(name).password("a long enough password");
        client.admin().create_user(user("root").administrator(true)).await.unwrap();
        client.admin().create_user(user("shop")).await.unwrap();
    });
}

#[test]
fn commands_change_only_the_selected_cluster() {
    let mut cluster = start_cluster(&["a"]);
    run_ok(&cluster, "topic create orders --type fifo --queues 1");
    run_ok(&cluster, "group create billing");
    cluster.add_broker(cluster.broker_options("b", &["--shards=1", "--cluster=green"]));
    wait_for_brokers(&cluster);
    assert!(!run_ok(&cluster, "--cluster-name green topic ls").contains("orders"));
    let sent = cluster.run(async |client| {
        let producer = client.producer("p").build().await.unwrap();
        send_all(&producer, [Message::new("orders", "kept").group("g")]).await;
        let admin = client.admin();
        let queues = admin.route("orders").await.unwrap().queues();
        let reset = admin.reset_queues("billing", &queues, ringmq::ResetTo::Offset(1)).await;
        for error in [reset.unwrap_err(), admin.purge(&queues[0], 1).await.unwrap_err()] {
            assert!(error.to_string().contains("--cluster-name"), "{error}");
        }
        queue_bounds(&client, "orders").await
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
        let rejected = ringmq(&cluster.namesrv(), line);
        assert!(
            rejected.code != Some(0) && rejected.stderr.contains("--cluster-name"),
            "{rejected:?}"
        );
        run_ok(&cluster, &format!("--cluster-name green {line}"));
    }
    assert!(!run_ok(&cluster, "topic describe orders").contains("9d"));
    assert!(run_ok(&cluster, "--cluster-name default group ls").contains("billing"));
    assert_eq!(cluster.run(async |client| queue_bounds(&client, "orders").await), sent);
}

#[test]
fn a_repeated_create_right_after_an_undrain_changes_no_setting() {
    let cluster = start_cluster(&["a", "b"]);
    run_ok(&cluster, "cluster drain b");
    for _ in 0..2 {
        run_ok(&cluster, "topic create orders --queues 1 --retention 1h");
    }
    run_ok(&cluster, "cluster undrain b");
    let rejected = ringmq(&cluster.namesrv(), "topic create orders --retention 9d");
    assert!(rejected.stderr.contains("exists"), "{rejected:?}");
    run_ok(&cluster, "topic create orders");
    cluster.run(async |client| {
        until("both have the first settings", async || {
            let found = client.admin().describe_topic("orders").await.unwrap();
            let found =
                found.iter().map(|it| (it.write_queues, it.retention.map(|time| time.as_secs())));
            found.eq([(1, Some(3600)); 2])
        })
        .await;
    });
}
