//! A gateway whose ports clients reach under other numbers.

use ringmq::TopicSpec;
use ringmq_test_kit::{Cluster, assert_contains};
use ringmq_tests::remoting::RemotingTestClient;

#[test]
fn remoting_clients_are_told_the_advertised_ports() {
    let on = |broker| TopicSpec::new(broker).on_broker(broker);
    let cluster = Cluster::builder().brokers(&["a", "b"]).topic_with(on("a")).topic_with(on("b"));
    let mut cluster = cluster.start();
    let gateway = cluster.define_gateway(&["--advertise=127.0.0.1:40000"]);
    assert_contains(gateway.try_start().unwrap_err(), &["broker_port, which must not be 0"]);

    // The gateway has a loopback address of its own, so these ports are free.
    gateway.set_flag("--broker-port", 10921);
    gateway.start();
    let mut client = RemotingTestClient::connect(gateway.address());
    assert_eq!(client.broker_address("a").to_string(), "127.0.0.1:40000");
    assert_eq!(client.broker_address("b").to_string(), "127.0.0.1:40004");
}
