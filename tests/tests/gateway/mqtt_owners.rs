//! Sessions, wills and retained messages count against their user, and end with the user or the topic.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use super::gateway_site;
use super::mqtt_drops::{METRICS, dropped};
use super::mqtt_sessions::address;
use super::signatures::guarded_gateway;
use crate::access::teams::start;
use crate::access::users::{Guarded, password};
use ringmq::{Client, MessageType, Permission, TopicSpec};
use ringmq_schema::names::MQTT_RETAINED_TOPIC;
use ringmq_tests::mqtt::packet::{Packet, Qos, SessionExpiryInterval, WillDelayInterval, v5_0};
use ringmq_tests::mqtt::{Mqtt, Version};
use ringmq_tests::remoting::gateway;
use ringmq_tests::server::Process;
use ringmq_tests::site::read_topic;
use ringmq_tests::wait::{eventually, until};
use std::collections::BTreeMap;

const QUOTA_EXCEEDED: u8 = 0x97;

/// A gateway, and the user `dev`. Brokers count no topic for it, because its only ACL is for MQTT topics.
fn cluster(flags: &[&str]) -> (Process, Vec<Process>, Guarded) {
    let (brokers, cluster) = start(&["a"]);
    cluster.ok(&["topic", "create", "mqtt", "--queues=1"]);
    create_user(&cluster);
    (guarded_gateway(&cluster, flags), brokers, cluster)
}

fn create_user(cluster: &Guarded) {
    assert_eq!(cluster.create_user("root", "dev", &[]).0, Some(0));
    cluster.ok(&["acl", "create", "dev", "--allow=all", "--mqtt-topic=dev/#"]);
}

fn login(gateway: &Process, version: Version, user: &str) -> Mqtt {
    let mut client = Mqtt::open(address(gateway), version);
    assert_eq!(client.greet("", Some((user, &password(user)))), 0);
    client
}

/// A persistent session of `dev` with a delayed will, and whether it was present. `Err`: the reason code.
fn session(gateway: &Process, id: &str, is_clean: bool) -> Result<(Mqtt, bool), u8> {
    let mut client = Mqtt::open(address(gateway), Version::V5_0);
    let connect = v5_0::Connect::builder().client_id(id).unwrap().clean_start(is_clean);
    let connect = connect.user_name("dev").unwrap().password(&*password("dev")).unwrap();
    let connect = connect.will_message("dev/state", b"gone", Qos::AtLeastOnce, false).unwrap();
    let connect = connect.will_props(vec![WillDelayInterval::new(3_600).unwrap().into()]);
    client.send(
        connect.props(vec![SessionExpiryInterval::new(3_600).unwrap().into()]).build().unwrap(),
    );
    let Some(Packet::V5_0Connack(connack)) = client.read() else { panic!("a CONNACK") };
    match connack.reason_code() as u8 {
        0 => Ok((client, connack.session_present())),
        code => Err(code),
    }
}

fn retains(client: &mut Mqtt, topic: &str, body: &[u8]) -> u8 {
    client.begin_retained(topic, body, Vec::new());
    client.acknowledged().unwrap()
}

/// The gateway reads the users anew before it denies something.
fn refresh_users(gateway: &Process) {
    assert_eq!(login(gateway, Version::V5_0, "dev").subscribe("denied", 0), 0x87);
}

/// promise: bounded
#[test]
fn retained_messages_and_sessions_count_against_their_own_user() {
    let (gateway, _brokers, cluster) = cluster(&["--mqtt-retained-max=3"]);
    let [mut dev, mut root] = ["dev", "root"].map(|user| login(&gateway, Version::V5_0, user));
    let topics = ["dev/1", "dev/2", "dev/3", "dev/4"];
    assert_eq!(topics.map(|topic| retains(&mut dev, topic, b"x")), [0, 0, 0, QUOTA_EXCEEDED]);
    root.retain("root/1", b"x");

    cluster.ok(&["user", "alter", "dev", "--max-stored-bytes=2KiB"]);
    refresh_users(&gateway);
    dev.retain("dev/1", &[1; 3_000]);
    assert_eq!(retains(&mut dev, "dev/2", &[2; 3_000]), QUOTA_EXCEEDED);
    dev.retain("dev/1", b"");
    dev.retain("dev/2", &[2; 3_000]);

    let (mut first, _) = session(&gateway, "first", false).unwrap();
    let filters = ["a", "b", "c", "a"].map(|letter| format!("dev/{}", letter.repeat(1_000)));
    assert_eq!(filters.map(|filter| first.subscribe(&filter, 1)), [1, 1, QUOTA_EXCEEDED, 1]);
    assert_eq!(session(&gateway, "second", false).err(), Some(QUOTA_EXCEEDED));
    assert!(session(&gateway, "first", false).unwrap().1, "a session always resumes");
}

/// promise: teams
#[test]
fn sessions_and_wills_end_with_their_user() {
    let (gateway, _brokers, cluster) = cluster(&[]);
    let mut root = login(&gateway, Version::V5_0, "root");
    assert_eq!(root.subscribe("dev/state", 1), 1);
    for id in ["resumed", "clean-start"] {
        assert_eq!(session(&gateway, id, false).unwrap().0.subscribe("dev/command", 1), 1);
    }
    root.publish("dev/command", b"old");
    cluster.ok(&["user", "rm", "dev"]);
    create_user(&cluster);
    // Another gateway has never seen the first user.
    let other = guarded_gateway(&cluster, &[]);
    assert!(!session(&other, "resumed", false).unwrap().1);
    // A will is due when its session ends.
    session(&other, "clean-start", true).unwrap().0.publish("dev/state", b"here");
    assert_eq!(root.arrived().unwrap().body, b"here");
}

/// promise: teams
#[test]
fn retained_messages_survive_a_purge_and_end_with_their_user() {
    let (gateway, _brokers, cluster) = cluster(&["--mqtt-retained-max=2"]);
    let [mut dev, mut root] = ["dev", "root"].map(|user| login(&gateway, Version::V5_0, user));
    dev.retain("dev/3", b"old");
    root.retain("dev/3", b"root");
    ["dev/1", "dev/2"].iter().for_each(|topic| dev.retain(topic, b"old"));
    cluster.ok(&["topic", "purge", "mqtt"]);
    cluster.ok(&["user", "rm", "dev"]);
    create_user(&cluster);
    // Until the gateway ends this connection, a login would be one of the deleted user.
    while dev.read().is_some() {}
    refresh_users(&gateway);
    assert_eq!(root.subscribe("dev/#", 1), 1);
    assert_eq!(root.arrived().unwrap().body, b"root");
    let mut dev = login(&gateway, Version::V5_0, "dev");
    for topic in ["dev/4", "dev/5"] {
        eventually("the old messages do not count", || retains(&mut dev, topic, b"new") == 0);
    }
}

#[test]
fn a_denied_subscription_continues_when_it_is_allowed_again() {
    let (gateway, _brokers, cluster) = cluster(&[]);
    let allow = || cluster.ok(&["acl", "create", "dev", "--allow=subscribe", "--mqtt-topic=news"]);
    allow();
    let mut root = login(&gateway, Version::V5_0, "root");
    let ids = ["online", "offline"];
    for id in ids {
        let (mut device, _) = session(&gateway, id, false).unwrap();
        assert_eq!([device.subscribe("news", 1), device.subscribe("dev/mark", 0)], [1, 0]);
        device.leave();
    }
    cluster.ok(&["acl", "rm", "dev", "2"]);
    refresh_users(&gateway);
    let [mut online, mut offline] = ids.map(|id| session(&gateway, id, false).unwrap().0);
    root.retain("news", b"retained");
    root.publish("news", b"denied");
    root.publish("dev/mark", b"mark");
    assert_eq!([&mut online, &mut offline].map(|it| it.arrived().unwrap().body), [b"mark"; 2]);
    offline.leave();
    allow();
    let mut both = [online, session(&gateway, "offline", false).unwrap().0];
    assert_eq!(both.each_mut().map(|it| it.arrived().unwrap().body), [b"retained"; 2]);
    root.publish("news", b"new");
    assert_eq!(both.each_mut().map(|it| it.arrived().unwrap().body), [b"new"; 2]);
}

#[test]
fn a_denied_message_of_mqtt_3_is_counted_and_does_not_block_later_ones() {
    let (gateway, _brokers, _cluster) = cluster(&[METRICS]);
    let [mut dev, mut root] = ["dev", "root"].map(|user| login(&gateway, Version::V3_1_1, user));
    assert_eq!(root.subscribe("#", 1), 1);
    dev.begin_publish("denied", 0, b"x");
    ["denied", "$aws/x", "dev/1"].iter().for_each(|topic| dev.publish(topic, b"x"));
    assert_eq!(root.arrived().unwrap().name, "dev/1");
    assert_eq!(dropped(&gateway, "rejected"), 3.0);
}

/// The topics and sizes of the retained messages that sort before `z`, which has one.
fn retained(gateway: &Process) -> Vec<(String, usize)> {
    let mut client = Mqtt::connect(address(gateway), Version::V5_0, "reader");
    assert_eq!(client.subscribe("#", 1), 1);
    let all = std::iter::from_fn(|| client.arrived()).take_while(|one| one.name != "z");
    all.map(|one| (one.name, one.body.len())).collect()
}

/// The topics and sizes of the retained messages that compaction would leave.
async fn compacted(client: &Client) -> Vec<(String, usize)> {
    let mut last = BTreeMap::new();
    for record in read_topic(client, MQTT_RETAINED_TOPIC).await.values().flatten() {
        last.insert(record.keys().concat(), record.body().len());
    }
    last.into_iter().filter(|(_, bytes)| *bytes > 0).collect()
}

#[test]
fn retained_messages_survive_a_rejected_publish_and_end_with_their_topic() {
    let site = gateway_site(&["--mqtt-topics=#=mqtt;z=other", "--mqtt-send-timeout=3s"]);
    let mut device = Mqtt::connect(address(site.gateway()), Version::V5_0, "device");
    for (topic, bytes) in [("a", 1), ("b", 100_000), ("z", 1)] {
        device.retain(topic, &vec![7; bytes]);
    }
    let read_only = TopicSpec::new("mqtt").permission(Permission::Read);
    site.run(async |client| client.admin().update_topic(read_only).await.unwrap());
    let rejected = [("a", "22"), ("a", "333"), ("b", ""), ("c", "1")];
    for (topic, body) in rejected {
        device.begin_retained(topic, body.as_bytes(), Vec::new());
    }
    rejected.iter().for_each(|_| assert!(device.acknowledged().unwrap() >= 0x80));
    assert_eq!(retained(site.gateway()), [("a".to_owned(), 1), ("b".to_owned(), 100_000)]);

    site.run(async |client| {
        client.admin().delete_topic("mqtt").await.unwrap();
        client.admin().create_topic(TopicSpec::new("mqtt").queues(1)).await.unwrap();
    });
    eventually("the new topic takes it", || retains(&mut device, "a", b"4444") == 0);
    site.run(async |client| {
        until("the old message has a tombstone", async || {
            let records = read_topic(&client, MQTT_RETAINED_TOPIC).await;
            let own = records.values().flatten().filter(|record| record.keys() == ["b"]);
            own.max_by_key(|record| record.offset()).unwrap().body().is_empty()
        })
        .await;
    });
    assert_eq!(retained(site.gateway()), [("a".to_owned(), 4)]);
}

#[test]
fn publishes_that_two_gateways_reject_at_once_change_no_retained_message() {
    // The topic of the other two takes no plain messages, so it rejects each at once.
    let rejecting = ["--mqtt-topics=#=delayed"];
    let site = gateway_site(&[]).with_gateway(&rejecting).with_gateway(&rejecting);
    let delayed = TopicSpec::new("delayed").message_type(MessageType::Delay);
    site.run(async |client| client.admin().create_topic(delayed).await.unwrap());
    let [mut accepted, mut rejected @ ..] =
        [0, 1, 2].map(|at| Mqtt::connect(address(&site.gateways[at]), Version::V5_0, ""));
    accepted.retain("z", b"x");
    let mut expected = Vec::new();
    for round in 10..34 {
        let topic = round.to_string();
        accepted.retain(&topic, b"1");
        let bodies = ["rejected", "", "rejected too"];
        for body in bodies {
            rejected
                .iter_mut()
                .for_each(|it| it.begin_retained(&topic, body.as_bytes(), Vec::new()));
        }
        // Meanwhile, the value is deleted, left alone or replaced.
        let bytes = round % 3;
        if bytes != 1 {
            accepted.retain(&topic, &vec![7; bytes]);
        }
        for _ in bodies {
            rejected.iter_mut().for_each(|it| assert!(it.acknowledged().unwrap() >= 0x80));
        }
        expected.extend((bytes > 0).then_some((topic, bytes)));
    }
    site.gateways.iter().for_each(|gateway| assert_eq!(retained(gateway), expected));
    expected.push(("z".to_owned(), 1));
    assert_eq!(site.run(async |client| compacted(&client).await), expected);
}

#[test]
fn retained_messages_survive_a_new_mapping_to_a_topic_that_was_once_deleted() {
    let site = gateway_site(&["--mqtt-topics=#=mqtt;b=again"]);
    let mut device = Mqtt::connect(address(site.gateway()), Version::V5_0, "device");
    ["a", "b", "z"].iter().for_each(|topic| device.retain(topic, b"x"));
    site.run(async |client| {
        client.admin().delete_topic("again").await.unwrap();
        client.admin().create_topic(TopicSpec::new("again").queues(1)).await.unwrap();
    });
    let remapped = gateway(&site.namesrv(), &["--mqtt-topics=#=again;z=mqtt"]);
    eventually("the deletion is known", || retained(&remapped).len() < 2);
    assert_eq!(retained(&remapped), [("a".to_owned(), 1)]);
}
