//! Which peers a broker waits for and synchronizes with, and the finalization of an upgrade.

use super::data_directories::restart_unfinalized;
use super::fixed_topics::assert_refused;
use ringmq::access::UserSpec;
use ringmq::{Message, Queue};
use ringmq_schema::admin::{CreateTopic, CreateTopicArgs, Topic, TopicArgs};
use ringmq_schema::error::Status;
use ringmq_schema::frame::ANY_SHARD;
use ringmq_schema::opcode::Opcode;
use ringmq_test_kit::messages::{queue_bounds, send_all, send_messages};
use ringmq_test_kit::{Cluster, TestServer, eventually, until};
use ringmq_tests::modules::filter_wasm;
use ringmq_tests::remoting::RemotingTestClient;
use ringmq_tests::wire::WireClient;
use std::fs;

const SMALL_BROKER_FLAGS: [&str; 4] =
    ["--shards=1", "--segment-bytes=1MiB", "--unit-bytes=256KiB", "--clock-hold=0s"];
const PEER_WAIT_METRIC: &str = "ringmq_peer_wait_seconds";

fn start_cluster(brokers: &[&str]) -> Cluster {
    Cluster::builder().brokers(brokers).broker_flags(&SMALL_BROKER_FLAGS).start()
}

fn read_file(broker: &TestServer, name: &str) -> String {
    fs::read_to_string(broker.directory().join(name)).unwrap_or_default()
}

fn deploy_function(cluster: &Cluster) {
    let module = filter_wasm(false, 0);
    cluster.run(async |client| client.admin().deploy_function("f", &module).await.unwrap());
}

fn wait_for_function(cluster: &Cluster, is_on_all_brokers: bool) {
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
    let cluster = start_cluster(&["a", "b"]);
    cluster.cli("topic create long --queues 1 --retention 1s").succeeds();
    cluster.cli("topic create short --queues 1 --retention 1s").succeeds();
    cluster.broker("a").kill();
    cluster.wait_for_registrations();
    cluster.cli("topic alter long --retention 30d").succeeds();
    cluster.broker("b").kill();
    cluster.restart_name_servers_without_memory();
    cluster.broker("a").start();
    cluster.run(async |client| {
        let producer = client.producer("p").build().await.unwrap();
        for topic in ["long", "short"] {
            let message = || Message::new(topic, vec![7; 2_000]).queue(Queue::new(topic, "a", 0));
            send_all(&producer, (0..1_200).map(|_| message())).await;
        }
    });
    let waited_before = cluster.broker("a").metric(PEER_WAIT_METRIC);
    eventually("the retention is over", || {
        cluster.broker("a").metric(PEER_WAIT_METRIC) > waited_before + 3.0
    });
    cluster.broker("b").start();
    cluster.run(async |client| {
        let earliest =
            async |topic| queue_bounds(&client, topic).await[&Queue::new(topic, "a", 0)].0;
        until("retention resumes", async || earliest("short").await > 0).await;
        assert_eq!(earliest("long").await, 0);
    });
}

#[test]
fn doctor_names_a_peer_that_the_name_servers_do_not_know_and_forget_ends_the_wait() {
    let cluster = start_cluster(&["a", "b"]);
    deploy_function(&cluster);
    cluster.broker("b").stop();
    cluster.restart_name_servers_without_memory();
    wait_for_function(&cluster, false);
    cluster.wait_for_finding("`ringmq cluster forget b`", true);
    cluster.cli("doctor").exits_with(1);
    cluster.cli("cluster forget b --yes").succeeds();
    assert_eq!(read_file(cluster.broker("a"), "peers"), "");
    wait_for_function(&cluster, true);
    cluster.wait_for_finding("not_caught_up", false);
    assert_ne!(cluster.cli("cluster forget b").output().code, Some(0));
}

#[test]
fn a_broker_waits_for_one_that_only_a_restarted_name_server_knows() {
    let mut cluster = start_cluster(&["a"]);
    cluster.broker("a").kill();
    cluster.add_broker("b", &[]);
    cluster.wait_for_registrations();
    cluster.broker("b").kill();
    cluster.name_servers()[0].stop_and_restart();
    cluster.broker("a").start();
    cluster.wait_for_finding("for b, which may have newer settings", true);
}

#[test]
fn a_user_that_was_deleted_while_a_broker_was_offline_stays_deleted() {
    let mut cluster = Cluster::builder().broker("a").administrator().start();
    cluster.create_user("shop", &[]);
    cluster.add_broker("b", &[]);
    cluster.wait_for_registrations();
    cluster.broker("a").kill();
    cluster.wait_for_registrations();
    cluster.cli("user rm shop --yes").succeeds();
    cluster.broker("b").stop();
    cluster.name_servers()[0].stop_and_restart();
    cluster.broker("a").start();
    cluster.wait_for_registrations();
    let users = cluster.cli("user ls").eventually(|it| it.stdout.contains("root")).stdout;
    assert!(!users.contains("shop"), "{users}");
}

#[test]
fn nobody_waits_for_a_retired_broker() {
    let cluster = start_cluster(&["a", "b"]);
    deploy_function(&cluster);
    cluster.cli("cluster retire b --yes").succeeds();
    cluster.cli("cluster undrain b").succeeds();
    eventually("it is a peer again", || read_file(cluster.broker("a"), "peers") == "b\n");
    cluster.cli("cluster retire b --yes").succeeds();
    cluster.broker("a").kill();
    cluster.broker("b").kill();
    cluster.restart_name_servers_without_memory();
    cluster.broker("a").start();
    wait_for_function(&cluster, true);
}

#[test]
fn a_broker_that_was_offline_learns_of_a_retirement() {
    let cluster = start_cluster(&["a", "b", "c"]);
    eventually("it knows both", || read_file(cluster.broker("c"), "peers") == "a\nb\n");
    cluster.broker("c").kill();
    cluster.restart_name_servers_without_memory();
    cluster.wait_for_registrations();
    cluster.cli("cluster retire b --yes").succeeds();
    cluster.broker("b").kill();
    cluster.broker("a").kill();
    cluster.restart_name_servers_without_memory();
    cluster.broker("a").start();
    cluster.broker("c").start();
    eventually("it waits only for a", || read_file(cluster.broker("c"), "peers") == "a\n");
}

#[test]
fn finalizing_keeps_the_message_groups_of_older_topics_in_their_queues() {
    let mut cluster = start_cluster(&["a"]);
    restart_unfinalized(cluster.broker("a"));
    cluster.wait_for_registrations();
    cluster.cli("topic create t").succeeds();
    cluster.cli("cluster finalize --yes").succeeds();
    cluster.add_broker("b", &[]);
    cluster.run(async |client| {
        let brokers = async || client.admin().route("t").await.unwrap().brokers.len();
        ringmq_test_kit::until("b has the topic", async || brokers().await == 2).await;
        let messages = (0..50).map(|group| Message::new("t", "").group(group.to_string()));
        assert!(send_messages(&client, messages).await.iter().all(|it| it.broker() == "a"));
    });
}

#[test]
fn a_new_broker_moves_no_message_group_of_a_topic_that_was_created_without_a_layout() {
    let mut cluster = start_cluster(&["a", "b"]);
    for broker in ["a", "b"] {
        let mut connection = WireClient::connect(cluster.broker(broker).address(), 0).unwrap();
        // The second broker refuses while it is adopting the topic from the first.
        eventually("the topic is created as by a client of 0.5.0", || {
            let response = connection.call(Opcode::CreateTopic, ANY_SHARD, &[], |fbb| {
                let args = TopicArgs {
                    name: Some(fbb.create_string("t")),
                    read_queues: 2,
                    write_queues: 2,
                    shared: true,
                    change: 1 << 16,
                    ..TopicArgs::default()
                };
                let topic = Some(Topic::create(fbb, &args));
                CreateTopic::create(fbb, &CreateTopicArgs { topic })
            });
            response.unwrap().status == Status::Ok
        });
    }
    let queues_of_message_groups = |cluster: &Cluster, brokers: usize| {
        cluster.run(async |client| {
            until("all brokers have the topic", async || {
                client.admin().route("t").await.is_ok_and(|route| route.brokers.len() == brokers)
            })
            .await;
            let messages = (0..50).map(|group| Message::new("t", "").group(group.to_string()));
            let sent = send_messages(&client, messages).await;
            Vec::from_iter(sent.into_iter().map(|it| it.queue))
        })
    };
    let before = queues_of_message_groups(&cluster, 2);
    cluster.add_broker("c", &[]);
    assert_eq!(queues_of_message_groups(&cluster, 3), before);
}

#[test]
fn an_upgraded_replica_set_keeps_its_format_until_it_is_finalized() {
    let mut cluster = start_cluster(&["a"]);
    restart_unfinalized(cluster.broker("a"));
    cluster.add_broker("a", &[]);
    let [master, slave] = cluster.replicas("a") else { panic!("there are two replicas") };
    cluster.wait_for_registrations();
    for line in
        ["topic create t", "topic alter t --retention 9d", "group create g", "topic rm t --yes"]
    {
        cluster.cli(line).succeeds();
    }
    cluster.wait_for_finding("ringmq cluster finalize", true);
    for replica in [slave, master] {
        let identity = read_file(replica, "ringmq.toml");
        assert!(identity.starts_with("format = 10\noldest_release = \"0.5.0\""), "{identity}");
    }
    slave.kill();
    cluster.wait_for_registrations();
    assert_refused(&cluster, "cluster finalize --yes", "offline");
    assert!(read_file(master, "ringmq.toml").starts_with("format = 10\n"));
    slave.start();
    cluster.wait_for_registrations();
    for replica in [slave, master] {
        cluster.cli("cluster finalize --yes").succeeds();
        let identity = read_file(replica, "ringmq.toml");
        assert!(identity.starts_with("format = 11\noldest_release = \"0.6.0\""), "{identity}");
    }
    cluster.wait_for_finding("not_finalized", false);
}

#[test]
fn nothing_is_created_or_deleted_in_another_cluster() {
    const UPDATE_AND_CREATE_TOPIC: i64 = 17;
    const DELETE_TOPIC_IN_BROKER: i64 = 215;
    let mut cluster = start_cluster(&["a"]);
    cluster.cli("topic create orders").succeeds();
    cluster.add_broker("b", &["--cluster=green"]);
    cluster.wait_for_registrations();
    let gateway = cluster.add_gateway(&[]);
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
    cluster.brokers().for_each(|broker| assert_eq!(read_file(broker, "peers"), ""));
    cluster.wait_for_finding("several_clusters", true);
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
    cluster.cli("topic create orders --type fifo --queues 1").succeeds();
    cluster.cli("group create billing").succeeds();
    cluster.add_broker("b", &["--cluster=green"]);
    cluster.wait_for_registrations();
    assert!(!cluster.cli("--cluster-name green topic ls").succeeds().contains("orders"));
    let sent = cluster.run(async |client| {
        send_messages(&client, [Message::new("orders", "kept").group("g")]).await;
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
        assert_refused(&cluster, line, "--cluster-name");
        cluster.cli(&format!("--cluster-name green {line}")).succeeds();
    }
    assert!(!cluster.cli("topic describe orders").succeeds().contains("9d"));
    assert!(cluster.cli("--cluster-name default group ls").succeeds().contains("billing"));
    assert_eq!(cluster.run(async |client| queue_bounds(&client, "orders").await), sent);
}

#[test]
fn a_repeated_create_right_after_an_undrain_changes_no_setting() {
    let cluster = start_cluster(&["a", "b"]);
    cluster.cli("cluster drain b").succeeds();
    for _ in 0..2 {
        cluster.cli("topic create orders --queues 1 --retention 1h").succeeds();
    }
    cluster.cli("cluster undrain b").succeeds();
    let rejected = cluster.cli("topic create orders --retention 9d").output();
    assert!(rejected.stderr.contains("exists"), "{rejected:?}");
    cluster.cli("topic create orders").succeeds();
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
