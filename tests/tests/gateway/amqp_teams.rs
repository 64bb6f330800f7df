//! The limits and ACLs of a team hold for its JMS clients.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use super::amqp::{TO, is, says, send_fields};
use super::signatures::guarded_gateway;
use crate::access::users::{Guarded, password};
use ringmq_tests::amqp::{ACCEPTED, Amqp, Value, text};
use ringmq_tests::mqtt::{Mqtt, Version};
use ringmq_tests::server::Process;
use ringmq_tests::wait::{eventually, eventually_ok};

/// A gateway and a broker, with the user `shop` who has these limits and no ACL.
fn start(limits: &[&str]) -> (Process, Process, Guarded) {
    let cluster = Guarded::start();
    let broker = cluster.broker("a").start();
    cluster.first_user();
    eventually("a topic", || cluster.run("root", &["topic", "create", "shop-news"]).0 == Some(0));
    assert_eq!(cluster.create_user("root", "shop", limits).0, Some(0));
    (guarded_gateway(&cluster, &[]), broker, cluster)
}

/// Gives `shop` the ACLs that the manual recommends.
fn follow_recipe(cluster: &Guarded) {
    for line in include_str!("../../../docs/operating/teams.md").lines() {
        if line.starts_with("ringmq acl create shop") {
            let words = line.split_whitespace().skip(1).take_while(|word| *word != "#");
            cluster.ok(&Vec::from_iter(words.map(|word| word.trim_matches('\''))));
        }
    }
}

fn login(gateway: &Process) -> Amqp {
    let address = gateway.value("amqp").parse().unwrap();
    eventually_ok("a login", || {
        Amqp::login(address, "shop", &password("shop")).ok_or("denied".to_owned())
    })
}

/// promise: bounded
#[test]
fn temporary_queues_count_towards_the_stored_bytes_of_their_sender() {
    let limit = ["--max-stored-bytes=50KiB"];
    let (gateway, _broker, cluster) = start(&limit);
    let body = "x".repeat(20_000);
    let fill = || {
        let mut client = login(&gateway);
        let address = client.dynamic(0);
        let link = client.producer(&address);
        (0..3).for_each(|_| assert!(is(&client.send(link, &body, &[], None).unwrap(), ACCEPTED)));
        let coordinator = client.coordinator();
        let id = client.declare(coordinator);
        for transaction in [None, Some(&*id)] {
            let refused = client.send(link, &body, &[], transaction).unwrap();
            says(refused.field(0).field(1), "--max-stored-bytes");
        }
        (client, link)
    };
    let (mut client, _) = fill();
    cluster.ok(&["user", "rm", "shop"]);
    assert!(!client.gets_message());
    assert_eq!(cluster.create_user("root", "shop", &limit).0, Some(0));
    let (mut client, link) = fill();
    cluster.ok(&["topic", "purge", "RMQ_SYS_AMQP_REPLY"]);
    eventually("a purge frees them", || is(&client.send(link, "x", &[], None).unwrap(), ACCEPTED));
}

/// promise: bounded
#[test]
fn temporary_queues_count_over_all_gateways_and_their_restarts() {
    let (stopped, _broker, cluster) = start(&["--max-stored-bytes=1MiB"]);
    let body = "x".repeat(20_000);
    let fill = |gateway: &Process| {
        let mut client = login(gateway);
        let address = client.dynamic(0);
        let link = client.producer(&address);
        (0..30).take_while(|_| is(&client.send(link, &body, &[], None).unwrap(), ACCEPTED)).count()
    };
    assert_eq!(fill(&stopped), 30);
    assert_eq!(stopped.terminate(), Some(0));
    let running = guarded_gateway(&cluster, &[]);
    assert!((21..=23).contains(&fill(&running)));
    let other = guarded_gateway(&cluster, &[]);
    let mut client = login(&other);
    let address = client.dynamic(0);
    let link = client.producer(&address);
    // These alone would not reach the limit.
    let mut attempts = 0..1_000;
    eventually("the other gateway counts them", || {
        attempts.next().unwrap();
        !is(&client.send(link, "x", &[], None).unwrap(), ACCEPTED)
    });
}

#[test]
fn subscriptions_count_as_groups_and_keep_the_restrictions_of_an_operator() {
    const GROUP: &str = "JMS-shop-link-0";
    let (gateway, _broker, cluster) = start(&["--max-groups=2"]);
    cluster.ok(&["acl", "create", "shop", "--allow", "subscribe", "--topic", "shop-news"]);
    cluster.ok(&["acl", "create", "shop", "--allow", "subscribe", "--group", "JMS-shop-*"]);
    let mut client = login(&gateway);
    (0..2).for_each(|_| _ = client.subscribe("shop-news", "a = 1").unwrap());
    says(&client.subscribe("shop-news", "a = 1").unwrap_err(), "--max-groups");
    client.close();
    cluster.ok(&["group", "alter", GROUP, "--consume", "off", "--max-consume-rate", "5"]);
    login(&gateway).subscribe("shop-news", "a = 2").unwrap();
    let settings = cluster.site.runtime().block_on(async {
        cluster.client("root").await.unwrap().admin().describe_group(GROUP).await.unwrap().settings
    });
    assert!(!settings.consume_enabled && settings.note.contains("a = 2"), "{settings:?}");
    assert_eq!(settings.max_consume_rate, Some(5));
}

/// promise: teams
#[test]
fn a_team_has_its_subscriptions_and_dead_letters_and_learns_no_other_topic() {
    let (gateway, _broker, cluster) = start(&[]);
    follow_recipe(&cluster);
    cluster.ok(&["topic", "create", "bank-secret"]);
    let mut client = login(&gateway);
    client.subscribe("shop-news", "a = 1").unwrap();
    let anonymous = client.try_producer(None).unwrap();
    let [exists, missing] = ["bank-secret", "bank-nosuch"].map(|topic| {
        let errors = [
            client.try_producer(Some(topic)).unwrap_err(),
            client.filtered(&format!("{topic}::shop-g"), 1, Value::Null).unwrap_err(),
            send_fields(&mut client, anonymous, "x", &[(TO, text(topic))]),
        ];
        format!("{errors:?}").replace(topic, "TOPIC")
    });
    assert_eq!(exists, missing);

    let queue = client.producer("shop-news");
    let coordinator = client.coordinator();
    let id = client.declare(coordinator);
    client.send(queue, "poison", &[], Some(&id)).unwrap();
    assert_eq!(client.discharge(coordinator, &id, false), Some(true));
    client.consumer("shop-news::shop-g", 1);
    let poison = client.receive().unwrap();
    client.decline(poison.delivery, true);
    client.consumer("%DLQ%shop-g", 1);
    assert_eq!(client.receive().unwrap().body, text("poison"));

    cluster.ok(&["topic", "create", "mqtt"]);
    cluster.ok(&["acl", "create", "shop", "--allow", "subscribe", "--mqtt-topic", "shop/#"]);
    let mut worker = Mqtt::open(gateway.value("mqtt").parse().unwrap(), Version::V5_0);
    assert_eq!(worker.greet("worker", Some(("shop", &password("shop")))), 0);
    assert_eq!(worker.subscribe("$share/shop-w/shop/#", 1), 1);
}
