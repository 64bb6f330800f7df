//! Fixed topic: the queues over which RocketMQ's clients hash.

use super::AUTO_CREATE;
use super::clients::{connect_grpc, remoting_send_fields};
use super::codes::{ROUTE, SEND, SERVICE_NOT_AVAILABLE, SYSTEM_ERROR};
use ringmq::{MessageType, TopicSpec};
use ringmq_test_kit::{Cluster, eventually, until};
use ringmq_tests::remoting::{RemotingFrame, RemotingTestClient};
use serde_json::Value;

fn start_cluster() -> Cluster {
    Cluster::builder().brokers(&["a", "b"]).broker_flags(&[AUTO_CREATE]).gateway().start()
}

fn query_route(site: &Cluster, topic: &str) -> Value {
    RemotingTestClient::connect(site.gateway().address())
        .call(ROUTE, &[("topic", topic)], b"")
        .json()
}

/// Broker, write queues and permission of each entry of a route.
fn route_queues(route: &Value) -> Vec<String> {
    let describe = |entry: &Value| {
        let broker = entry["brokerName"].as_str().unwrap();
        format!("{broker} {} {}", entry["writeQueueNums"], entry["perm"])
    };
    route["queueDatas"].as_array().unwrap().iter().map(describe).collect()
}

/// The queues of a gRPC route that accept messages.
fn writable_grpc_queues(site: &Cluster, topic: &str) -> Vec<(String, u64)> {
    let mut client = connect_grpc(site.gateway(), "producer");
    let mut queues = client.query_route(topic).repeated_at(2);
    queues.retain(|queue| [3, 4].contains(&queue.number_at(3)));
    queues.iter().map(|queue| (queue.nested_at(4).text_at(1), queue.number_at(2))).collect()
}

/// Sends to queue 0 at the port of this entry of the route. `more` are further fields.
fn send(route: &Value, entry: usize, topic: &str, more: &[(&str, &str)]) -> RemotingFrame {
    let address = route["brokerDatas"][entry]["brokerAddrs"]["0"].as_str().unwrap();
    let fields = remoting_send_fields(topic);
    let fields = [&fields[..], &[("i", "__SHARDINGKEY\u{1}k\u{2}")], more].concat();
    RemotingTestClient::connect(address.parse().unwrap()).call(SEND, &fields, b"hello")
}

/// Kills broker b, and restarts the name server and the gateway.
fn restart_all_but_broker_b(site: &Cluster) {
    site.broker("b").kill();
    site.gateway().kill();
    site.restart_name_servers_without_memory();
    site.wait_for_registrations();
    site.gateway().start();
}

#[test]
fn routes_of_a_fixed_topic_keep_their_write_queues() {
    let mut site = start_cluster();
    site.create_topic(TopicSpec::new("t").queues(2).message_type(MessageType::Fifo));
    let before = writable_grpc_queues(&site, "t");
    assert_eq!(before.len(), 4);
    site.add_broker("c", &[]);
    site.run(async |client| {
        client.admin().drain("a").await.unwrap();
        let brokers = async || client.admin().route("t").await.unwrap().brokers.len();
        until("c has the topic", async || brokers().await == 3).await;
    });
    assert_eq!(route_queues(&query_route(&site, "t")), ["a 2 6", "b 2 6"]);

    // After these restarts, neither the name server nor the gateway has ever seen broker b.
    restart_all_but_broker_b(&site);
    let template = query_route(&site, "TBW102");
    let misrouted = send(&template, 0, "t", &[("n", "b")]);
    assert_eq!(
        misrouted.code, SERVICE_NOT_AVAILABLE,
        "at the port of another broker: {misrouted:?}"
    );
    let offline = query_route(&site, "t");
    assert_eq!(route_queues(&offline), ["a 2 6", "b 2 2"]);
    assert_eq!(writable_grpc_queues(&site, "t"), before);
    for named in [&[("n", "b")][..], &[]] {
        assert_eq!(send(&offline, 1, "t", named).code, SERVICE_NOT_AVAILABLE);
    }
    eventually("a accepts messages", || send(&offline, 0, "t", &[("n", "a")]).code == 0);
    site.broker("b").start();
    eventually("b accepts messages", || send(&offline, 1, "t", &[]).code == 0);
    site.run(async |client| {
        let stats = client.admin().topic_stats("t").await.unwrap();
        let used =
            stats.iter().filter(|stat| stat.max_offset > 0).map(|stat| stat.queue.to_string());
        assert_eq!(used.collect::<Vec<_>>(), ["t/a/0", "t/b/0"]);
    });
    site.shut_down();
}

#[test]
fn an_offline_topic_is_not_missing_for_rocketmq_clients() {
    let site = start_cluster();
    site.run(async |client| {
        let spec = TopicSpec::new("t").queues(1).message_type(MessageType::Fifo);
        client.admin().create_topic(spec.on_broker("b")).await.unwrap();
        let brokers = async || client.admin().route("t").await.unwrap().brokers.len();
        until("a knows the topic", async || brokers().await == 2).await;
    });
    restart_all_but_broker_b(&site);
    let creating = send(&query_route(&site, "TBW102"), 0, "t", &[("d", "4")]);
    assert_eq!(creating.code, SYSTEM_ERROR, "producers retry after it: {creating:?}");
    assert!(creating.remark.contains("offline: 1 on b"), "{creating:?}");
    let offline = query_route(&site, "t");
    assert_eq!(route_queues(&offline), ["b 1 2"]);
    assert_eq!(send(&offline, 0, "t", &[]).code, SYSTEM_ERROR);
    assert_eq!(writable_grpc_queues(&site, "t"), [("b".to_owned(), 0)]);
    site.broker("b").start();
    eventually("b accepts messages", || send(&offline, 0, "t", &[]).code == 0);
    site.shut_down();
}

#[test]
fn a_topic_that_a_send_creates_has_the_queues_that_its_producer_uses() {
    let site = start_cluster();
    let template = query_route(&site, "TBW102");
    // The client uses as many queues as it requests, up to the number in the template topic.
    for (topic, requested, used) in [("usual", "4", 4), ("many", "16", 8)] {
        eventually("it is stored", || send(&template, 0, topic, &[("d", requested)]).code == 0);
        assert_eq!(
            route_queues(&query_route(&site, topic)),
            [format!("a {used} 6"), format!("b {used} 6")]
        );
    }
    // The topic is not created while a broker is offline: with fewer brokers than in the producer's
    // route, its keys would move to other queues.
    site.broker("b").kill();
    site.run(async |client| {
        let offline_count = async || client.admin().brokers_away().await.unwrap().len();
        until("b is offline", async || offline_count().await == 1).await;
        assert_ne!(send(&template, 0, "late", &[("d", "4")]).code, 0);
        assert_eq!(client.admin().topics("late").await.unwrap(), [""; 0]);
    });
    site.shut_down();
}
