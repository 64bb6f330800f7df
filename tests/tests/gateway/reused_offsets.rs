//! A topic that is created again, and a broker that is restored or replaced, give offsets a second time. What a
//! client remembers of the first must not apply to the second.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use super::gateway_site;
use super::mqtt_sessions::{address, resumed, site};
use super::remoting::{beat, pull, topic};
use super::remoting_faults::{properties, send};
use ringmq::{Message, TopicSpec};
use ringmq_tests::mqtt::{Mqtt, Version};
use ringmq_tests::remoting::{gateway, stored};
use ringmq_tests::server::Process;
use ringmq_tests::site::{Site, read_topic};
use ringmq_tests::wait::until_ok;

const BEAT: i64 = 34;
const RETURN: i64 = 36;
const END_TRANSACTION: i64 = 37;

fn create_topic(site: &Site) {
    let spec = TopicSpec::new("mqtt").queues(1);
    site.run(async |client| client.admin().create_topic(spec).await.unwrap());
}

fn create_topic_again(site: &Site) {
    site.run(async |client| client.admin().delete_topic("mqtt").await.unwrap());
    create_topic(site);
}

/// Publishes through a gateway of its own, which knows nothing of the topic before.
fn publish(site: &Site, word: &str, count: usize) {
    let gateway = gateway(&site.namesrv(), &[]);
    let mut service = Mqtt::connect(address(&gateway), Version::V5_0, "service");
    (0..count).for_each(|n| service.publish("lamp", format!("{word} {n}").as_bytes()));
}

fn expect(device: &mut Mqtt, word: &str, count: usize) {
    for n in 0..count {
        let body = String::from_utf8(device.arrived().unwrap().body).unwrap();
        assert_eq!(body, format!("{word} {n}"));
    }
}

/// A persistent session that has had five messages, and is offline.
fn leave_session(site: &Site, gateway: &Process) {
    create_topic(site);
    let mut device = resumed(gateway, Version::V5_0, "device", false);
    assert_eq!(device.subscribe("lamp", 1), 1);
    publish(site, "old", 5);
    expect(&mut device, "old", 5);
    device.leave();
}

#[test]
fn an_offline_session_gets_everything_of_a_topic_that_was_created_again() {
    for count in [3, 5, 8] {
        let folder = tempfile::tempdir().unwrap();
        let site = site(&folder);
        let [first, second] = [(); 2].map(|()| gateway(&site.namesrv(), &[]));
        leave_session(&site, &first);
        assert_eq!(first.terminate(), Some(0));
        create_topic_again(&site);
        publish(&site, "new", count);
        let mut device = resumed(&second, Version::V5_0, "device", true);
        publish(&site, "last", 1);
        expect(&mut device, "new", count);
        expect(&mut device, "last", 1);
        device.leave();
        // Nothing comes twice.
        let mut device = resumed(&second, Version::V5_0, "device", true);
        publish(&site, "later", 1);
        expect(&mut device, "later", 1);
    }
}

#[test]
fn a_resumed_session_gets_everything_of_a_topic_that_is_created_again() {
    let folder = tempfile::tempdir().unwrap();
    let site = site(&folder);
    let gateway = gateway(&site.namesrv(), &[]);
    leave_session(&site, &gateway);
    let mut device = resumed(&gateway, Version::V5_0, "device", true);
    create_topic_again(&site);
    publish(&site, "new", 8);
    expect(&mut device, "new", 8);
}

#[test]
fn the_end_of_a_lost_transaction_decides_no_other() {
    let site = gateway_site(&[]);
    let mut broker = topic(&site, "t", 1);
    let half = properties(&[("UNIQ_KEY", "NEW"), ("TRAN_MSG", "true"), ("PGROUP", "p")]);
    let sent = send(&mut broker, "t", &[("f", "4"), ("i", &half)], b"new");
    let offset_id = sent.fields["msgId"].as_str().unwrap();
    let number = u64::from_str_radix(&offset_id[offset_id.len() - 16..], 16).unwrap().to_string();
    let mut end = |id: &str, how: &str| {
        let fields = [("commitLogOffset", &*number), ("msgId", id), ("commitOrRollback", how)];
        broker.call(END_TRANSACTION, &fields, b"").code
    };
    assert_ne!(end("LOST", "8"), 0);
    assert_ne!(end("LOST", "12"), 0);
    assert_eq!(site.run(async |it| it.admin().open_transactions(9).await.unwrap()).len(), 1);
    // A client without ids of its own names the offset again.
    assert_eq!(end(offset_id, "8"), 0);
    assert_eq!(end("NEW", "8"), 0);
    assert_eq!(site.run(async |client| read_topic(&client, "t").await)[&0].len(), 1);
    site.end();
}

#[test]
fn a_lost_message_that_is_returned_makes_no_other_a_dead_letter() {
    let site = gateway_site(&[]);
    let mut broker = topic(&site, "t", 1);
    site.run(async |client| {
        let producer = client.producer("p").build().await.unwrap();
        let _ = producer.send(Message::new("t", "new").id("NEW")).await.unwrap();
    });
    broker.call(BEAT, &[], &beat("c", "g", "t"));
    let offset = stored(&pull(&mut broker, "t", 0, 0, 0).body)[0].physical.to_string();
    let mut back = |id: &str| {
        let fields = [("group", "g"), ("offset", &*offset), ("originMsgId", id)];
        broker.call(RETURN, &[&fields[..], &[("delayLevel", "-1")]].concat(), b"").code
    };
    assert_ne!(back("LOST"), 0);
    assert_eq!(back("NEW"), 0);
    site.run(async |client| {
        let dead =
            until_ok("there are dead letters", async || client.admin().topic_stats("%DLQ%g").await);
        assert_eq!(dead.await.iter().map(|queue| queue.max_offset).sum::<u64>(), 1);
    });
    site.end();
}
