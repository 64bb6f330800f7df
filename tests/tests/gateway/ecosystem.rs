//! What RocketMQ's frameworks and shared name servers need, with the requests that they send.

use super::clients::remoting_send_fields;
use super::gateway_cluster;
use super::remoting::{create_topic_and_connect, join_group, pull};
use ringmq::{Message, MessageType, Resolution, TopicSpec};
use ringmq_test_kit::{Cluster, TestServer, WAIT_TIMEOUT, eventually};
use ringmq_test_support::extent::scaled;
use ringmq_tests::remoting::{RemotingTestClient, decode_messages};

#[test]
fn a_name_server_with_several_clusters_passes_clients_only_to_the_one_that_asks_for_them() {
    let mut cluster = Cluster::builder().broker("blue-a").broker_flags(&["--cluster=blue"]).start();
    let namesrv = cluster.name_servers()[0].address();
    let gateway_of = |name: &str, flags: &[&str]| {
        let gateway = TestServer::gateway(&namesrv.to_string()).with_flags(flags);
        gateway.set_env("RINGMQ_CLUSTER_NAME", name);
        gateway.set_env("RINGMQ_LOG", "warn");
        gateway.started()
    };
    let reached_clusters = || {
        let mut client = RemotingTestClient::connect(namesrv);
        let info = client.try_call(106, &[], b"", &mut Vec::new())?.json();
        Some(Vec::from_iter(info["clusterAddrTable"].as_object()?.keys().cloned()))
    };
    let blue = gateway_of("blue", &[]);
    eventually("the only cluster gets the clients", || {
        reached_clusters().is_some_and(|it| it == ["blue"])
    });

    cluster.add_broker("green-a", &["--cluster=green"]);
    let green = gateway_of("green", &[]);
    eventually("no gateway gets the clients", || reached_clusters().is_none());
    for gateway in [&blue, &green] {
        eventually("it says why", || gateway.log().contains("register_among_clusters"));
    }
    let _chosen = gateway_of("green", &["--register-among-clusters=true"]);
    eventually("the chosen cluster gets the clients", || reached_clusters().is_some());
    (0..6).for_each(|_| assert_eq!(reached_clusters().unwrap(), ["green"]));
}

/// Flink's sink keeps a transaction open for each record until its next checkpoint, and drops a
/// record that is rejected.
#[test]
fn a_shard_holds_the_open_transactions_of_a_checkpoint() {
    let spec = TopicSpec::new("t").queues(1).message_type(MessageType::Transaction);
    let cluster = Cluster::builder().broker("a").topic_with(spec).start();
    assert!(cluster.cli("config show a max_open_transactions").succeeds().contains("5000000"));
    let rounds = scaled(2_000).min(150_000) / 500;
    cluster.with_client(async |client| {
        let producer = client.producer("sink").timeout(WAIT_TIMEOUT);
        let producer =
            producer.transactional(|_| async { Resolution::Unknown }).build().await.unwrap();
        let mut open = Vec::new();
        let begin =
            async || producer.begin(Message::new("t", "x").check_after(15 * WAIT_TIMEOUT)).await;
        for _ in 0..rounds {
            open.push(futures_util::future::try_join_all((0..500).map(|_| begin())).await.unwrap());
        }
        for round in open {
            let commits = round.iter().map(|transaction| transaction.commit());
            futures_util::future::try_join_all(commits).await.unwrap();
        }
        assert_eq!(client.admin().topic_stats("t").await.unwrap()[0].max_offset, rounds * 500);
    });
}

#[test]
fn a_forwarded_message_is_delayed_again_only_by_a_level() {
    let site = gateway_cluster(&["--send-timeout=30s"]);
    let mut broker = create_topic_and_connect(&site, "t", 1);
    join_group(&mut broker, "c", "t");
    let is_delayed = |broker: &mut RemotingTestClient, properties: &str| {
        let fields = [&remoting_send_fields("t")[..], &[("i", properties)]].concat();
        let sent = broker.call(310, &fields, b"x");
        assert_eq!(sent.code, 0, "{sent:?}");
        sent.fields.contains_key("recallHandle")
    };
    let delays =
        [("TIMER_DELAY_SEC", 1, false), ("TIMER_DELAY_MS", 1_000, false), ("DELAY", 1, true)];
    for (offset, (name, value, is_delayed_again)) in (0..).step_by(2).zip(delays) {
        is_delayed(&mut broker, &format!("UNIQ_KEY\u{1}{name}\u{2}{name}\u{1}{value}\u{2}"));
        let mut properties =
            decode_messages(&pull(&mut broker, "t", 0, offset, 30_000).body).remove(0).properties;
        // So long that no stall lets it pass.
        properties.insert(name.to_owned(), "900000".to_owned());
        let text =
            Vec::from_iter(properties.iter().map(|(key, value)| format!("{key}\u{1}{value}\u{2}")));
        assert_eq!(is_delayed(&mut broker, &text.concat()), is_delayed_again, "{name}");
    }
}

#[test]
fn a_static_topic_of_rocketmq_streams_is_a_fixed_topic() {
    let cluster = Cluster::builder().broker("a").broker("b").broker("c").gateway().start();
    let mut admin = RemotingTestClient::connect(cluster.gateways()[0].address());
    let mut create = |total: &str| {
        let body = format!(r#"{{"hostedQueues":{{0:[{{"bname":"a"}}]}},"totalQueues":{total}}}"#);
        admin.call(513, &[("topic", "shuffle"), ("writeQueueNums", "3")], body.as_bytes())
    };
    assert!(create("0").remark.contains("totalQueues"));
    // The tool sends one request for each broker.
    for _ in 0..3 {
        let created = create("8");
        assert_eq!(created.code, 0, "{created:?}");
    }
    assert!(create("16").remark.contains("topic grow"));
    let route = cluster.with_client(async |client| client.admin().route("shuffle").await.unwrap());
    assert_eq!(
        Vec::from_iter(route.layout().unwrap().iter().map(|(_, queues)| *queues)),
        [3, 3, 3]
    );
}
