//! Sessions, wills and retained messages count against their user, and are deleted with the user or
//! the topic.

use super::clients::{connect_mqtt, mqtt_address, open_mqtt, stored_records};
use super::mqtt_drops::dropped_count;
use super::{METRICS_FLAG, gateway_cluster, new_gateway, secured_gateway};
use crate::access::teams::start_team_cluster;
use ringmq::access::{Action, Rule, UserSpec};
use ringmq::{Client, MessageType, Permission, TopicSpec};
use ringmq_schema::names::MQTT_RETAINED_TOPIC;
use ringmq_test_kit::messages::read_topic;
use ringmq_test_kit::users::password;
use ringmq_test_kit::{Cluster, ServerProcess, TestServer, eventually};
use ringmq_tests::mqtt::packet::{
    Packet, Qos, SessionExpiryInterval, SubOpts, WillDelayInterval, v5_0,
};
use ringmq_tests::mqtt::{MqttTestClient, Version};
use std::collections::BTreeMap;

const QUOTA_EXCEEDED: u8 = 0x97;

/// Starts a cluster with a gateway and the user `dev`. Brokers charge no topic to that user,
/// because its only ACL is for MQTT topics.
fn start_cluster(flags: &[&str]) -> (TestServer, Cluster) {
    let cluster = start_team_cluster(&["a"]);
    cluster.cli("topic create mqtt --queues=1").succeeds();
    create_user(&cluster);
    (secured_gateway(&cluster, flags), cluster)
}

fn create_user(cluster: &Cluster) {
    cluster.create_user("dev", &[]);
    cluster.cli("acl create dev --allow=all --mqtt-topic=dev/#").succeeds();
}

fn login(gateway: &ServerProcess, version: Version, user: &str) -> MqttTestClient {
    let mut client = MqttTestClient::open(mqtt_address(gateway), version);
    assert_eq!(client.handshake_connack_code("", Some((user, &password(user)))), 0);
    client
}

/// Opens a persistent session of `dev` with a delayed will. Returns the client and the
/// session-present flag, or the CONNACK's reason code.
fn open_session(
    gateway: &ServerProcess,
    id: &str,
    is_clean: bool,
) -> Result<(MqttTestClient, bool), u8> {
    let mut client = open_mqtt(gateway);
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

fn publish_retained_reason_code(client: &mut MqttTestClient, topic: &str, body: &[u8]) -> u8 {
    client.publish_retained_no_wait(topic, body, Vec::new());
    client.wait_for_ack().unwrap()
}

/// Makes the gateway reload its users, which it does before it denies a request.
fn force_gateway_user_reload(gateway: &ServerProcess) {
    assert_eq!(login(gateway, Version::V5_0, "dev").subscribe("denied", 0), 0x87);
}

/// promise: bounded
#[test]
fn retained_messages_and_sessions_count_against_their_own_user() {
    let (gateway, cluster) = start_cluster(&["--mqtt-retained-max=3"]);
    let [mut dev, mut root] = ["dev", "root"].map(|user| login(&gateway, Version::V5_0, user));
    let topics = ["dev/1", "dev/2", "dev/3", "dev/4"];
    assert_eq!(
        topics.map(|topic| publish_retained_reason_code(&mut dev, topic, b"x")),
        [0, 0, 0, QUOTA_EXCEEDED]
    );
    root.publish_retained("root/1", b"x");

    cluster.cli("user alter dev --max-stored-bytes=2KiB").succeeds();
    force_gateway_user_reload(&gateway);
    dev.publish_retained("dev/1", &[1; 3_000]);
    assert_eq!(publish_retained_reason_code(&mut dev, "dev/2", &[2; 3_000]), QUOTA_EXCEEDED);
    dev.publish_retained("dev/1", b"");
    dev.publish_retained("dev/2", &[2; 3_000]);

    let (mut first, _) = open_session(&gateway, "first", false).unwrap();
    let filters = ["a", "b", "c", "a"].map(|letter| format!("dev/{}", letter.repeat(1_000)));
    assert_eq!(filters.map(|filter| first.subscribe(&filter, 1)), [1, 1, QUOTA_EXCEEDED, 1]);
    assert_eq!(open_session(&gateway, "second", false).err(), Some(QUOTA_EXCEEDED));
    assert!(open_session(&gateway, "first", false).unwrap().1, "a session always resumes");
}

/// promise: teams
#[test]
fn sessions_and_wills_end_with_their_user() {
    let (gateway, cluster) = start_cluster(&[]);
    let mut root = login(&gateway, Version::V5_0, "root");
    assert_eq!(root.subscribe("dev/state", 1), 1);
    for id in ["resumed", "clean-start"] {
        assert_eq!(open_session(&gateway, id, false).unwrap().0.subscribe("dev/command", 1), 1);
    }
    root.publish("dev/command", b"old");
    cluster.cli("user rm dev --yes").succeeds();
    create_user(&cluster);
    // A new gateway has never seen the deleted user.
    let other = secured_gateway(&cluster, &[]);
    assert!(!open_session(&other, "resumed", false).unwrap().1);
    // A will is due when its session ends.
    open_session(&other, "clean-start", true).unwrap().0.publish("dev/state", b"here");
    assert_eq!(root.next_message().unwrap().body, b"here");
}

/// promise: teams
#[test]
fn retained_messages_survive_a_purge_and_end_with_their_user() {
    let (gateway, cluster) = start_cluster(&["--mqtt-retained-max=2"]);
    let [mut dev, mut root] = ["dev", "root"].map(|user| login(&gateway, Version::V5_0, user));
    dev.publish_retained("dev/3", b"old");
    root.publish_retained("dev/3", b"root");
    ["dev/1", "dev/2"].iter().for_each(|topic| dev.publish_retained(topic, b"old"));
    cluster.cli("topic purge mqtt --yes").succeeds();
    cluster.cli("user rm dev --yes").succeeds();
    create_user(&cluster);
    // Until the gateway ends this connection, a login would be one of the deleted user.
    while dev.read().is_some() {}
    force_gateway_user_reload(&gateway);
    assert_eq!(root.subscribe("dev/#", 1), 1);
    assert_eq!(root.next_message().unwrap().body, b"root");
    let mut dev = login(&gateway, Version::V5_0, "dev");
    for topic in ["dev/4", "dev/5"] {
        eventually("the old messages do not count", || {
            publish_retained_reason_code(&mut dev, topic, b"new") == 0
        });
    }
}

#[test]
fn a_denied_subscription_continues_when_it_is_allowed_again() {
    let (gateway, cluster) = start_cluster(&[]);
    let allow = || cluster.cli("acl create dev --allow=subscribe --mqtt-topic=news").succeeds();
    allow();
    let mut root = login(&gateway, Version::V5_0, "root");
    let ids = ["online", "offline"];
    for id in ids {
        let (mut device, _) = open_session(&gateway, id, false).unwrap();
        assert_eq!([device.subscribe("news", 1), device.subscribe("dev/mark", 0)], [1, 0]);
        device.disconnect();
    }
    cluster.cli("acl rm dev 2 --yes").succeeds();
    force_gateway_user_reload(&gateway);
    let [mut online, mut offline] = ids.map(|id| open_session(&gateway, id, false).unwrap().0);
    root.publish_retained("news", b"retained");
    root.publish("news", b"denied");
    root.publish("dev/mark", b"mark");
    assert_eq!([&mut online, &mut offline].map(|it| it.next_message().unwrap().body), [b"mark"; 2]);
    offline.disconnect();
    allow();
    let mut both = [online, open_session(&gateway, "offline", false).unwrap().0];
    assert_eq!(both.each_mut().map(|it| it.next_message().unwrap().body), [b"retained"; 2]);
    root.publish("news", b"new");
    assert_eq!(both.each_mut().map(|it| it.next_message().unwrap().body), [b"new"; 2]);
}

#[test]
fn a_rejected_message_of_mqtt_3_closes_the_connection_and_its_cause_is_logged() {
    let (gateway, _cluster) = start_cluster(&[]);
    gateway.set_env("RINGMQ_LOG", "info");
    gateway.stop_and_restart();
    for (topic, qos) in [("denied", 1), ("denied", 2), ("$aws/x", 1), (&*"dev/".repeat(33), 1)] {
        let mut dev = MqttTestClient::open(mqtt_address(&gateway), Version::V3_1_1);
        assert_eq!(dev.handshake_connack_code("lamp", Some(("dev", &password("dev")))), 0);
        dev.publish("dev/1", b"x");
        dev.publish_without_waiting(topic, qos, b"x");
        assert_eq!(dev.wait_for_ack(), None, "{topic}");
    }
    eventually("the log names the client and the cause", || {
        gateway.log().lines().any(|line| line.contains("lamp") && line.contains("denied"))
    });
}

#[test]
fn with_mqtt_drop_rejected_a_denied_message_is_counted_and_does_not_block_later_ones() {
    let (gateway, cluster) = start_cluster(&[METRICS_FLAG, "--mqtt-drop-rejected"]);
    cluster.cli("doctor").eventually(|it| it.stdout.contains("mqtt_drop_rejected"));
    let [mut dev, mut root] = ["dev", "root"].map(|user| login(&gateway, Version::V3_1_1, user));
    assert_eq!(root.subscribe("#", 1), 1);
    dev.publish_without_waiting("denied", 0, b"x");
    ["denied", "$aws/x", "dev/1"].iter().for_each(|topic| dev.publish(topic, b"x"));
    assert_eq!(root.next_message().unwrap().topic, "dev/1");
    assert_eq!(dropped_count(&gateway, "rejected"), 3.0);
}

/// The topics and sizes of the retained messages that sort before `z`, whose retained message marks
/// the end.
fn retained_messages(gateway: &ServerProcess) -> Vec<(String, usize)> {
    let mut client = connect_mqtt(gateway, "reader");
    assert_eq!(client.subscribe("#", 1), 1);
    let all = std::iter::from_fn(|| client.next_message()).take_while(|one| one.topic != "z");
    all.map(|one| (one.topic, one.body.len())).collect()
}

/// The topics and sizes of the retained messages that compaction would leave.
async fn retained_after_compaction(client: &Client) -> Vec<(String, usize)> {
    let mut last = BTreeMap::new();
    for record in read_topic(client, MQTT_RETAINED_TOPIC).await.values().flatten() {
        last.insert(record.keys().concat(), record.body().len());
    }
    last.into_iter().filter(|(_, bytes)| *bytes > 0).collect()
}

#[test]
fn retained_messages_survive_a_rejected_publish_and_end_with_their_topic() {
    let site = gateway_cluster(&["--mqtt-topics=#=mqtt;z=other", "--mqtt-send-timeout=3s"]);
    let mut device = connect_mqtt(site.gateway(), "device");
    for (topic, bytes) in [("a", 1), ("b", 100_000), ("z", 1)] {
        device.publish_retained(topic, &vec![7; bytes]);
    }
    let read_only = TopicSpec::new("mqtt").permission(Permission::Read);
    site.run(async |client| client.admin().update_topic(read_only).await.unwrap());
    let rejected = [("a", "22"), ("a", "333"), ("b", ""), ("c", "1")];
    for (topic, body) in rejected {
        device.publish_retained_no_wait(topic, body.as_bytes(), Vec::new());
    }
    rejected.iter().for_each(|_| assert!(device.wait_for_ack().unwrap() >= 0x80));
    assert_eq!(retained_messages(site.gateway()), [("a".to_owned(), 1), ("b".to_owned(), 100_000)]);

    site.run(async |client| {
        client.admin().delete_topic("mqtt").await.unwrap();
        client.admin().create_topic(TopicSpec::new("mqtt").queues(1)).await.unwrap();
    });
    eventually("the new topic takes it", || {
        publish_retained_reason_code(&mut device, "a", b"4444") == 0
    });
    eventually("the old message has a tombstone", || {
        let records = stored_records(&site, MQTT_RETAINED_TOPIC);
        let own = records.iter().filter(|record| record.keys() == ["b"]);
        own.max_by_key(|record| record.offset()).unwrap().body().is_empty()
    });
    assert_eq!(retained_messages(site.gateway()), [("a".to_owned(), 4)]);
}

#[test]
fn publishes_that_two_gateways_reject_at_once_change_no_retained_message() {
    // The other two gateways map to a delay topic, which rejects every plain message at once.
    let rejecting = ["--mqtt-topics=#=delayed"];
    let mut site = gateway_cluster(&[]);
    site.add_gateway(&rejecting);
    site.add_gateway(&rejecting);
    let delayed = TopicSpec::new("delayed").message_type(MessageType::Delay);
    site.create_topic(delayed);
    let [mut accepted, mut rejected @ ..] =
        [0, 1, 2].map(|at| connect_mqtt(&site.gateways()[at], ""));
    accepted.publish_retained("z", b"x");
    let mut expected = Vec::new();
    for round in 10..34 {
        let topic = round.to_string();
        accepted.publish_retained(&topic, b"1");
        let bodies = ["rejected", "", "rejected too"];
        for body in bodies {
            rejected
                .iter_mut()
                .for_each(|it| it.publish_retained_no_wait(&topic, body.as_bytes(), Vec::new()));
        }
        // Meanwhile, the value is deleted, left alone or replaced.
        let bytes = round % 3;
        if bytes != 1 {
            accepted.publish_retained(&topic, &vec![7; bytes]);
        }
        for _ in bodies {
            rejected.iter_mut().for_each(|it| assert!(it.wait_for_ack().unwrap() >= 0x80));
        }
        expected.extend((bytes > 0).then_some((topic, bytes)));
    }
    site.gateways().iter().for_each(|gateway| assert_eq!(retained_messages(gateway), expected));
    expected.push(("z".to_owned(), 1));
    assert_eq!(site.run(async |client| retained_after_compaction(&client).await), expected);
}

#[test]
fn retained_messages_survive_a_new_mapping_to_a_topic_that_was_once_deleted() {
    let site = gateway_cluster(&["--mqtt-topics=#=mqtt;b=again"]);
    let mut device = connect_mqtt(site.gateway(), "device");
    ["a", "b", "z"].iter().for_each(|topic| device.publish_retained(topic, b"x"));
    site.run(async |client| {
        client.admin().delete_topic("again").await.unwrap();
        client.admin().create_topic(TopicSpec::new("again").queues(1)).await.unwrap();
    });
    let remapped = new_gateway(&site, &["--mqtt-topics=#=again;z=mqtt"]);
    eventually("the deletion is known", || retained_messages(&remapped).len() < 2);
    assert_eq!(retained_messages(&remapped), [("a".to_owned(), 1)]);
}

/// A gateway that dies before it has undone a retained message would leave it there.
#[test]
fn a_publish_that_its_topic_cannot_accept_is_never_retained() {
    let site = gateway_cluster(&["--mqtt-topics=z=mqtt;r=readable;d=delayed"]);
    site.create_topic(TopicSpec::new("readable").permission(Permission::Read));
    site.create_topic(TopicSpec::new("delayed").message_type(MessageType::Delay));
    let mut device = connect_mqtt(site.gateway(), "device");
    for topic in ["r", "d"] {
        assert!(publish_retained_reason_code(&mut device, topic, b"x") >= 0x80);
    }
    device.publish_retained("z", b"x");
    let records = stored_records(&site, MQTT_RETAINED_TOPIC);
    assert_eq!(Vec::from_iter(records.iter().map(|it| it.keys().concat())), ["z"]);
}

#[test]
fn a_shared_subscription_that_the_broker_denies_creates_no_group() {
    let (gateway, cluster) = start_cluster(&[]);
    let runtime = cluster.runtime();
    let root = runtime.block_on(cluster.connect_as("root")).unwrap().admin();
    let own = || Rule::allow(Action::ALL).topics("mqtt");
    let set_rules = |rules: Vec<Rule>| {
        let spec = rules.into_iter().fold(UserSpec::new("dev"), UserSpec::rule);
        runtime.block_on(root.alter_user(spec)).unwrap();
    };
    // The gateway learns of a change up to 400 ms later.
    for round in 0..4 {
        set_rules(vec![own(), Rule::allow(Action::ALL).groups("*")]);
        let mut dev = login(&gateway, Version::V5_0, "dev");
        assert_eq!(dev.subscribe("$share/allowed/dev/#", 1), 1);
        let mut late = login(&gateway, Version::V5_0, "dev");
        set_rules(vec![own()]);
        // If it learns of this one meanwhile, it ends the connection.
        let code = late.try_subscribe(&format!("$share/denied{round}/dev/#"), SubOpts::new());
        assert!(matches!(code, Ok(0x87) | Err(_)), "{code:?}");
    }
    let groups = runtime.block_on(root.groups("")).unwrap();
    assert!(groups.iter().all(|group| !group.contains("denied")), "{groups:?}");
}
