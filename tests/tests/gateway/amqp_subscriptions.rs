//! A durable subscription of JMS keeps its backlog, unless its own client changes or deletes it.

use super::clients::{connect_amqp, produce};
use super::two_gateways;
use ringmq::{GroupSpec, Message, TopicSpec};
use ringmq_test_kit::Cluster;
use ringmq_tests::amqp::{ACCEPTED, RawAmqpClient, text};

const GROUP: &str = "JMS-shop-link-0";
const SELECTOR: &str = "region = 'eu'";

fn start_cluster() -> Cluster {
    let site = two_gateways(&[]);
    site.create_topic(TopicSpec::new("news").queues(1));
    site
}

fn connect(site: &Cluster, gateway: usize) -> RawAmqpClient {
    connect_amqp(&site.gateways()[gateway], "shop")
}

fn subscribe(site: &Cluster, gateway: usize, selector: &str) -> RawAmqpClient {
    let mut client = connect(site, gateway);
    client.attach_durable_subscription("news", selector).unwrap();
    client
}

fn publish(site: &Cluster, body: &'static str) {
    produce(site, [Message::new("news", body).property("region", "eu")]);
}

fn expect_and_close(mut client: RawAmqpClient, body: &str) {
    client.flow(0, 0, 1, false);
    let message = client.receive().unwrap();
    assert_eq!(message.body, text(body));
    client.settle(message.delivery_id, ACCEPTED, None);
    client.close();
}

#[test]
fn a_subscription_is_not_deleted_under_a_consumer_at_another_gateway() {
    let site = start_cluster();
    let first = subscribe(&site, 0, SELECTOR);
    publish(&site, "kept");
    publish(&site, "given up");
    let changed =
        connect(&site, 1).attach_durable_subscription("news", "region <> 'us'").unwrap_err();
    assert!(format!("{changed:?}").contains("has consumers"), "{changed:?}");
    let deleted = connect(&site, 1).begin_unsubscribe().unwrap_err();
    assert!(format!("{deleted:?}").contains("has a consumer"), "{deleted:?}");
    expect_and_close(first, "kept");
    let second = subscribe(&site, 1, "region <> 'us'");
    publish(&site, "new");
    expect_and_close(second, "new");
    site.shut_down();
}

#[test]
fn a_group_that_an_operator_prepared_or_altered_is_adopted() {
    let site = start_cluster();
    publish(&site, "first");
    for line in ["group create GROUP", "group reset GROUP --topic news --to first -y"] {
        site.cli(&line.replace("GROUP", GROUP)).succeeds();
    }
    expect_and_close(subscribe(&site, 0, SELECTOR), "first");
    publish(&site, "second");
    let spec = GroupSpec::new(GROUP).max_attempts(5);
    site.run(async |client| client.admin().alter_group(spec).await.unwrap());
    expect_and_close(subscribe(&site, 1, SELECTOR), "second");
    let group = site.run(async |client| client.admin().describe_group(GROUP).await.unwrap());
    assert_eq!(group.settings.max_attempts, 5);
    site.shut_down();
}
