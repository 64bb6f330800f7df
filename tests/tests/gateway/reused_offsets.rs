//! A recreated topic reuses offsets, and a restored broker reuses log positions. A client's state
//! about the old messages must not apply to the new ones.

use super::clients::{connect_mqtt, produce, stored_records};
use super::codes::SEND_BACK;
use super::mqtt_sessions::connect_persistent;
use super::remoting::{create_topic_and_connect, join_group, pull, pull_first};
use super::remoting_faults::{encode_properties, send};
use super::{gateway_cluster, new_gateway, one_broker};
use ringmq::{Message, TopicSpec};
use ringmq_test_kit::{Cluster, ServerProcess, TestServer, eventually, until_ok};
use ringmq_tests::corruption::copy_directory;
use ringmq_tests::mqtt::{MqttTestClient, Version};
use ringmq_tests::remoting::decode_messages;

const END_TRANSACTION: i64 = 37;

fn create_topic(site: &Cluster) {
    site.create_topic(TopicSpec::new("mqtt").queues(1));
}

fn recreate_topic(site: &Cluster) {
    site.run(async |client| client.admin().delete_topic("mqtt").await.unwrap());
    create_topic(site);
}

/// Publishes through a new gateway, which has no state of the earlier topic.
fn publish(site: &Cluster, prefix: &str, count: usize) {
    let gateway = new_gateway(site, &[]);
    let mut service = connect_mqtt(&gateway, "service");
    (0..count).for_each(|n| service.publish("lamp", format!("{prefix} {n}").as_bytes()));
}

fn expect_messages(device: &mut MqttTestClient, prefix: &str, count: usize) {
    for n in 0..count {
        let body = String::from_utf8(device.next_message().unwrap().body).unwrap();
        assert_eq!(body, format!("{prefix} {n}"));
    }
}

/// Creates a persistent session that receives five messages and goes offline.
fn create_offline_session(site: &Cluster, gateway: &ServerProcess) {
    create_topic(site);
    let mut device = connect_persistent(gateway, Version::V5_0, "device", false);
    assert_eq!(device.subscribe("lamp", 1), 1);
    publish(site, "old", 5);
    expect_messages(&mut device, "old", 5);
    device.disconnect();
}

#[test]
fn an_offline_session_gets_everything_of_a_topic_that_was_created_again() {
    for count in [3, 5, 8] {
        let site = one_broker();
        let [first, second] = [(); 2].map(|()| new_gateway(&site, &[]));
        create_offline_session(&site, &first);
        first.stop();
        recreate_topic(&site);
        publish(&site, "new", count);
        let mut device = connect_persistent(&second, Version::V5_0, "device", true);
        publish(&site, "last", 1);
        expect_messages(&mut device, "new", count);
        expect_messages(&mut device, "last", 1);
        device.disconnect();
        // Nothing is delivered twice.
        let mut device = connect_persistent(&second, Version::V5_0, "device", true);
        publish(&site, "later", 1);
        expect_messages(&mut device, "later", 1);
    }
}

#[test]
fn a_resumed_session_gets_everything_of_a_topic_that_is_created_again() {
    let site = one_broker();
    let gateway = new_gateway(&site, &[]);
    create_offline_session(&site, &gateway);
    let mut device = connect_persistent(&gateway, Version::V5_0, "device", true);
    recreate_topic(&site);
    publish(&site, "new", 8);
    expect_messages(&mut device, "new", 8);
}

/// Backs a broker up, calls `lose`, and restores the backup.
fn restore_to_before(site: &Cluster, broker: &TestServer, lose: impl FnOnce()) {
    let backup = site.directory().join("backup");
    site.cli("log copy").arg(broker.directory()).arg(&backup).succeeds();
    lose();
    broker.kill();
    copy_directory(&backup, &broker.directory());
    broker.start();
    site.wait_for_registrations();
}

/// promise: offset-jump
#[test]
fn a_session_that_is_offline_during_a_restore_skips_no_new_message() {
    // The first broker keeps the session, and the restored one has the messages.
    let mut site = one_broker();
    let gateway = new_gateway(&site, &[]);
    let mut device = connect_persistent(&gateway, Version::V5_0, "device", false);
    site.add_broker("restored", &[]);
    site.wait_for_registrations();
    site.cli("topic create mqtt --queues 1 --broker restored --fixed").eventually_succeeds();
    assert_eq!(device.subscribe("lamp", 1), 1);
    restore_to_before(&site, site.broker("restored"), || {
        publish(&site, "lost", 10);
        expect_messages(&mut device, "lost", 10);
        device.disconnect();
        gateway.stop();
    });
    publish(&site, "new", 15);
    let gateway = new_gateway(&site, &[]);
    expect_messages(&mut connect_persistent(&gateway, Version::V5_0, "device", true), "new", 15);
}

/// promise: offset-jump
#[test]
fn a_remoting_consumer_that_runs_through_a_restore_skips_no_new_message() {
    let site = gateway_cluster(&[]);
    let mut broker = create_topic_and_connect(&site, "t", 1);
    let numbered = |prefix, count| Vec::from_iter((0..count).map(|n| format!("{prefix} {n}")));
    let send =
        |bodies: &[String]| produce(&site, bodies.iter().map(|it| Message::new("t", it.clone())));
    let mut offset = 0;
    let mut expect = |bodies: &[String]| {
        let mut received = Vec::new();
        eventually("the last message arrives", || {
            join_group(&mut broker, "c", "t");
            let pulled = pull(&mut broker, "t", 0, offset, 0);
            if let Some(next) = pulled.fields["nextBeginOffset"].as_str() {
                offset = next.parse().unwrap();
                let messages = decode_messages(&pulled.body).into_iter();
                received.extend(messages.map(|it| String::from_utf8(it.body).unwrap()));
            }
            received.last() == bodies.last()
        });
        assert_eq!(received, bodies);
    };
    send(&numbered("kept", 3));
    expect(&numbered("kept", 3));
    restore_to_before(&site, site.first_broker(), || {
        send(&numbered("lost", 10));
        expect(&numbered("lost", 10));
    });
    send(&numbered("new", 15));
    expect(&numbered("new", 15));
}

#[test]
fn resolving_a_lost_transaction_resolves_no_other() {
    let site = gateway_cluster(&[]);
    let mut broker = create_topic_and_connect(&site, "t", 1);
    let half = encode_properties(&[("UNIQ_KEY", "NEW"), ("TRAN_MSG", "true"), ("PGROUP", "p")]);
    let sent = send(&mut broker, "t", &[("f", "4"), ("i", &half)], b"new");
    let offset_id = sent.fields["msgId"].as_str().unwrap();
    let physical_offset =
        u64::from_str_radix(&offset_id[offset_id.len() - 16..], 16).unwrap().to_string();
    let mut resolve = |id: &str, resolution: &str| {
        let fields = [
            ("commitLogOffset", &*physical_offset),
            ("msgId", id),
            ("commitOrRollback", resolution),
        ];
        broker.call(END_TRANSACTION, &fields, b"").code
    };
    assert_ne!(resolve("LOST", "8"), 0);
    assert_ne!(resolve("LOST", "12"), 0);
    assert_eq!(site.run(async |it| it.admin().open_transactions(9).await.unwrap()).len(), 1);
    // A client that assigns no message ids sends the offset message id instead.
    assert_eq!(resolve(offset_id, "8"), 0);
    assert_eq!(resolve("NEW", "8"), 0);
    assert_eq!(stored_records(&site, "t").len(), 1);
    site.shut_down();
}

#[test]
fn sending_back_a_lost_message_dead_letters_no_other() {
    let site = gateway_cluster(&[]);
    let mut broker = create_topic_and_connect(&site, "t", 1);
    produce(&site, [Message::new("t", "new").id("NEW")]);
    join_group(&mut broker, "c", "t");
    let offset = pull_first(&mut broker, "t")[0].physical_offset.to_string();
    let mut send_back = |id: &str| {
        let fields = [("group", "g"), ("offset", &*offset), ("originMsgId", id)];
        broker.call(SEND_BACK, &[&fields[..], &[("delayLevel", "-1")]].concat(), b"").code
    };
    assert_ne!(send_back("LOST"), 0);
    assert_eq!(send_back("NEW"), 0);
    site.run(async |client| {
        let dead =
            until_ok("there are dead letters", async || client.admin().topic_stats("%DLQ%g").await);
        assert_eq!(dead.await.iter().map(|queue| queue.max_offset).sum::<u64>(), 1);
    });
    site.shut_down();
}
