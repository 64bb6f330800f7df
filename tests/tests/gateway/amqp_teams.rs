//! The limits and ACLs of a team apply to its JMS clients.

use super::amqp::{TO, assert_error_contains, is_accepted, send_fields};
use super::clients::connect_mqtt_as;
use super::secured_gateway;
use crate::access::secured_cluster;
use ringmq_test_kit::users::password;
use ringmq_test_kit::{Cluster, ServerProcess, TestServer, eventually, eventually_ok};
use ringmq_tests::amqp::{AmqpValue, RawAmqpClient, text};

/// Starts a gateway and a broker, with the user `shop` who has these limits and no ACL.
fn start_cluster(limits: &[&str]) -> (TestServer, Cluster) {
    let cluster = secured_cluster(&["a"]);
    cluster.cli("topic create shop-news").eventually_succeeds();
    cluster.create_user("shop", limits);
    (secured_gateway(&cluster, &[]), cluster)
}

/// Gives `shop` the ACLs that the manual recommends.
fn grant_recommended_acls(cluster: &Cluster) {
    for line in include_str!("../../../docs/operating/limits.md").lines() {
        if line.starts_with("ringmq acl create shop") {
            let words = line.split_whitespace().skip(1).take_while(|word| *word != "#");
            cluster.cli("").args(words.map(|word| word.trim_matches('\''))).succeeds();
        }
    }
}

fn login(gateway: &ServerProcess) -> RawAmqpClient {
    let address = gateway.address_of("amqp");
    eventually_ok("a login", || {
        RawAmqpClient::login(address, "shop", &password("shop")).ok_or("denied".to_owned())
    })
}

/// promise: bounded
#[test]
fn temporary_queues_count_towards_the_stored_bytes_of_their_sender() {
    let limit = ["--max-stored-bytes=50KiB"];
    let (gateway, cluster) = start_cluster(&limit);
    let body = "x".repeat(20_000);
    let fill = || {
        let mut client = login(&gateway);
        let address = client.attach_dynamic_receiver(0);
        let link = client.attach_sender(&address);
        (0..3).for_each(|_| assert!(is_accepted(&mut client, link, &body)));
        let coordinator = client.attach_coordinator();
        let id = client.declare(coordinator);
        for transaction in [None, Some(&*id)] {
            let rejected = client.send(link, &body, &[], transaction).unwrap();
            assert_error_contains(rejected.field(0).field(1), "--max-stored-bytes");
        }
        (client, link)
    };
    let (mut client, _) = fill();
    cluster.cli("user rm shop --yes").succeeds();
    assert!(!client.wait_for_message());
    cluster.create_user("shop", &limit);
    let (mut client, link) = fill();
    cluster.cli("topic purge RMQ_SYS_AMQP_REPLY --yes").succeeds();
    eventually("a purge frees them", || is_accepted(&mut client, link, "x"));
}

/// promise: bounded
#[test]
fn temporary_queues_count_over_all_gateways_and_their_restarts() {
    let (stopped, cluster) = start_cluster(&["--max-stored-bytes=1MiB"]);
    let body = "x".repeat(20_000);
    let fill = |gateway: &ServerProcess| {
        let mut client = login(gateway);
        let address = client.attach_dynamic_receiver(0);
        let link = client.attach_sender(&address);
        (0..30).take_while(|_| is_accepted(&mut client, link, &body)).count()
    };
    assert_eq!(fill(&stopped), 30);
    stopped.stop();
    let running = secured_gateway(&cluster, &[]);
    assert!((21..=23).contains(&fill(&running)));
    let other = secured_gateway(&cluster, &[]);
    let mut client = login(&other);
    let address = client.attach_dynamic_receiver(0);
    let link = client.attach_sender(&address);
    // These small messages alone would not reach the limit.
    let mut attempts = 0..1_000;
    eventually("the other gateway counts them", || {
        attempts.next().unwrap();
        !is_accepted(&mut client, link, "x")
    });
}

#[test]
fn subscriptions_count_as_groups_and_keep_the_restrictions_of_an_operator() {
    const GROUP: &str = "JMS-shop-link-0";
    let (gateway, cluster) = start_cluster(&["--max-groups=2"]);
    cluster.cli("acl create shop --allow subscribe --topic shop-news").succeeds();
    cluster.cli("acl create shop --allow subscribe --group JMS-shop-*").succeeds();
    let mut client = login(&gateway);
    (0..2).for_each(|_| _ = client.attach_durable_subscription("shop-news", "a = 1").unwrap());
    assert_error_contains(
        &client.attach_durable_subscription("shop-news", "a = 1").unwrap_err(),
        "--max-groups",
    );
    client.close();
    cluster.cli(&format!("group alter {GROUP} --consume off --max-consume-rate 5")).succeeds();
    login(&gateway).attach_durable_subscription("shop-news", "a = 2").unwrap();
    let root = cluster.block_on(cluster.connect_as("root")).unwrap().admin();
    let settings = cluster.block_on(root.describe_group(GROUP)).unwrap().settings;
    assert!(!settings.consume_enabled && settings.note.contains("a = 2"), "{settings:?}");
    assert_eq!(settings.max_consume_rate, Some(5));
}

/// promise: teams
#[test]
fn a_team_has_its_subscriptions_and_dead_letters_and_learns_no_other_topic() {
    let (gateway, cluster) = start_cluster(&[]);
    grant_recommended_acls(&cluster);
    cluster.cli("topic create bank-secret").succeeds();
    let mut client = login(&gateway);
    client.attach_durable_subscription("shop-news", "a = 1").unwrap();
    let anonymous = client.try_attach_sender(None).unwrap();
    let [exists, missing] = ["bank-secret", "bank-nosuch"].map(|topic| {
        let errors = [
            client.try_attach_sender(Some(topic)).unwrap_err(),
            client
                .attach_filtered_receiver(&format!("{topic}::shop-g"), 1, AmqpValue::Null)
                .unwrap_err(),
            send_fields(&mut client, anonymous, "x", &[(TO, text(topic))]),
        ];
        format!("{errors:?}").replace(topic, "TOPIC")
    });
    assert_eq!(exists, missing);

    let queue = client.attach_sender("shop-news");
    let coordinator = client.attach_coordinator();
    let id = client.declare(coordinator);
    client.send(queue, "poison", &[], Some(&id)).unwrap();
    assert_eq!(client.discharge(coordinator, &id, false), Some(true));
    client.attach_receiver("shop-news::shop-g", 1);
    let poison = client.receive().unwrap();
    client.settle_undeliverable_here(poison.delivery_id, true);
    client.attach_receiver("%DLQ%shop-g", 1);
    assert_eq!(client.receive().unwrap().body, text("poison"));

    cluster.cli("topic create mqtt").succeeds();
    cluster.cli("acl create shop --allow subscribe --mqtt-topic shop/#").succeeds();
    let mut worker = connect_mqtt_as(&gateway, "shop", "worker");
    assert_eq!(worker.subscribe("$share/shop-w/shop/#", 1), 1);
}
