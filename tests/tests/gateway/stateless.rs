//! A gateway holds only caches: what RocketMQ's clients begin at one gateway holds at another, and after
//! restarts.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use super::gateway_site;
use super::remoting::{beat, pull, topic};
use super::remoting_faults::{properties, send};
use ringmq::{KeyQuery, MessageType, ResetTo, TopicSpec};
use ringmq_tests::remoting::{Remoting, stored};
use ringmq_tests::site::{Site, read_topic, wait_for_topic};
use ringmq_tests::wait::eventually;
use serde_json::json;

const QUERY_OFFSET: i64 = 14;
const COMMIT: i64 = 15;
const BEAT: i64 = 34;
const CONSUMERS: i64 = 38;
const LOCK: i64 = 41;
const UNLOCK: i64 = 42;
const CLUSTER: i64 = 106;
const ILLEGAL: i64 = 13;
const OFFSET_MOVED: i64 = 21;

/// Two gateways, and topic t with three messages in its only queue.
fn site() -> Site {
    let site = gateway_site(&[]).with_gateway(&[]).keeping_ports();
    let mut broker = topic(&site, "t", 1);
    (0..3).for_each(|_| assert_eq!(send(&mut broker, "t", &[], b"x").code, 0));
    site
}

/// A consumer of group g.
fn consumer(site: &Site, gateway: usize, id: &str) -> Remoting {
    let mut broker = Remoting::connect(site.gateways[gateway].address()).of_topic("t");
    assert_eq!(broker.call(BEAT, &[], &beat(id, "g", "t")).code, 0);
    broker
}

fn lock_request(id: &str) -> Vec<u8> {
    let queue = json!({ "brokerName": "broker-a", "queueId": 0, "topic": "t" });
    json!({ "consumerGroup": "g", "clientId": id, "mqSet": [queue] }).to_string().into()
}

/// `None`: the broker has not answered.
fn locks(at: &mut Remoting, id: &str) -> Option<bool> {
    let answer = at.call(LOCK, &[], &lock_request(id));
    (answer.code == 0).then(|| answer.json()["lockOKMQSet"] != json!([]))
}

fn of_queue(offset: &str) -> [(&str, &str); 4] {
    [("consumerGroup", "g"), ("topic", "t"), ("queueId", "0"), ("commitOffset", offset)]
}

fn committed(at: &mut Remoting) -> u64 {
    at.call(QUERY_OFFSET, &of_queue(""), b"").number("offset")
}

/// promise: one-owner
#[test]
fn a_lock_holds_at_every_gateway_and_after_restarts() {
    let mut site = site();
    let (mut first, mut second) = (consumer(&site, 0, "first"), consumer(&site, 1, "second"));
    eventually("the first has the queue", || locks(&mut first, "first") == Some(true));
    assert_eq!(locks(&mut second, "second"), Some(false));
    assert_eq!(pull(&mut first, "t", 0, 0, 0).code, 0);
    assert_ne!(pull(&mut second, "t", 0, 0, 0).code, 0);
    assert_ne!(second.call(COMMIT, &of_queue("3"), b"").code, 0);

    site.gateways.remove(0).kill();
    site.kill(0);
    site.restart(0);
    eventually("the broker is back", || {
        locks(&mut second, "second").inspect(|has| assert!(!has)).is_some()
    });
    let mut first = consumer(&site, 0, "first");
    assert_eq!(pull(&mut first, "t", 0, 0, 0).code, 0, "the lock follows its client");
    // Clients send both one-way.
    first.send(COMMIT, &of_queue("2"), b"");
    first.send(UNLOCK, &[], &lock_request("first"));
    eventually("the second has the queue", || locks(&mut second, "second") == Some(true));
    assert_eq!(committed(&mut second), 2);
    site.end();
}

/// promise: one-owner
#[test]
fn an_unlock_that_the_next_lock_has_overtaken_releases_nothing() {
    let site = site();
    let (mut first, mut second) = (consumer(&site, 0, "first"), consumer(&site, 1, "second"));
    let late = first.request(UNLOCK, &[], &lock_request("first"));
    eventually("the first has the queue", || locks(&mut first, "first") == Some(true));
    first.send_raw(&late);
    // This one waits for the unlock.
    first.try_call(QUERY_OFFSET, &of_queue(""), b"", &mut Vec::new()).unwrap();
    assert_eq!(locks(&mut second, "second"), Some(false));
    site.end();
}

/// promise: one-owner
#[test]
fn an_unlock_that_a_lock_at_another_gateway_has_overtaken_releases_nothing() {
    let site = site();
    let (mut slow, mut second) = (consumer(&site, 0, "first"), consumer(&site, 1, "second"));
    eventually("the first has the queue", || locks(&mut slow, "first") == Some(true));
    let late = slow.request(UNLOCK, &[], &lock_request("first"));
    let mut first = consumer(&site, 1, "first");
    assert_eq!(locks(&mut first, "first"), Some(true));
    slow.send_raw(&late);
    slow.try_call(QUERY_OFFSET, &of_queue(""), b"", &mut Vec::new()).unwrap();
    assert_eq!(locks(&mut second, "second"), Some(false));
    slow.send(UNLOCK, &[], &lock_request("first"));
    eventually("a new unlock counts at any gateway", || locks(&mut second, "second") == Some(true));
    site.end();
}

#[test]
fn a_consumer_reads_a_topic_that_was_created_again_from_its_start() {
    let site = site();
    let mut at = consumer(&site, 0, "c");
    assert_eq!(stored(&pull(&mut at, "t", 0, 0, 0).body).len(), 3);
    site.run(async |client| client.admin().delete_topic("t").await.unwrap());
    let mut broker = topic(&site, "t", 1);
    (0..5).for_each(|_| eventually("it is sent", || send(&mut broker, "t", &[], b"new").code == 0));
    assert_eq!(at.call(COMMIT, &of_queue("3"), b"").code, 0);
    assert_eq!(committed(&mut consumer(&site, 1, "other")), 0);
    let moved = pull(&mut at, "t", 0, 3, 0);
    assert_eq!((moved.code, moved.number("nextBeginOffset")), (OFFSET_MOVED, 0));
    assert_eq!(stored(&pull(&mut at, "t", 0, 0, 0).body).len(), 5);
    site.end();
}

#[test]
fn silent_consumers_expire_however_many_they_are() {
    let site = gateway_site(&["--client-expiry=3 s"]);
    drop(topic(&site, "t", 1));
    let mut at = consumer(&site, 0, "z");
    (0..200)
        .for_each(|id| assert_eq!(at.call(BEAT, &[], &beat(&id.to_string(), "g", "t")).code, 0));
    eventually("one is left", || {
        assert_eq!(at.call(BEAT, &[], &beat("z", "g", "t")).code, 0);
        let members = at.call(CONSUMERS, &[("consumerGroup", "g")], b"");
        members.code == 0 && members.json()["consumerIdList"] == json!(["z"])
    });
    site.end();
}

#[test]
fn a_name_server_passes_clients_on_to_the_ip_on_which_a_gateway_listens() {
    let site = gateway_site(&["--listen=127.0.0.2:0"]);
    let namesrv = site.namesrv().parse().unwrap();
    eventually("the gateway answers", || {
        Remoting::connect(namesrv).try_call(CLUSTER, &[], b"", &mut Vec::new()).is_some()
    });
    site.end();
}

#[test]
fn a_name_server_takes_its_clients_from_a_frozen_gateway() {
    let site = site();
    let namesrv = site.namesrv().parse().unwrap();
    let mut clients = Vec::new();
    eventually("both gateways have clients", || {
        let mut client = Remoting::connect(namesrv);
        if client.try_call(CLUSTER, &[], b"", &mut Vec::new()).is_some() {
            clients.push((client.broker_of("t"), client));
        }
        clients.iter().any(|(gateway, _)| *gateway != clients[0].0)
    });
    // The first and the last client are at different gateways, and the one at the frozen gateway is closed.
    site.gateways[0].freeze();
    let ends = [0, clients.len() - 1];
    let answered =
        ends.map(|at| clients[at].1.try_call(CLUSTER, &[], b"", &mut Vec::new()).is_some());
    assert_ne!(answered[0], answered[1]);
    let other = clients[ends[usize::from(answered[1])]].0;
    (0..4).for_each(|_| assert_eq!(Remoting::connect(namesrv).broker_of("t"), other));
    site.gateways[0].thaw();
    site.end();
}

#[test]
fn a_commit_can_go_back_but_does_not_undo_a_reset_at_any_gateway() {
    let site = site();
    let [mut first, mut second] = [0, 1].map(|gateway| consumer(&site, gateway, "c"));
    for offset in [3, 2] {
        assert_eq!(first.call(COMMIT, &of_queue(&offset.to_string()), b"").code, 0);
        assert_eq!(committed(&mut second), offset);
    }
    site.run(async |client| {
        client.admin().reset_offsets("g", "t", ResetTo::Offset(1)).await.unwrap()
    });
    for at in [&mut first, &mut second] {
        let moved = pull(at, "t", 0, 3, 0);
        assert_eq!((moved.code, moved.number("nextBeginOffset")), (OFFSET_MOVED, 1));
        assert_eq!((at.call(COMMIT, &of_queue("3"), b"").code, committed(at)), (0, 1));
    }
    assert_eq!(stored(&pull(&mut first, "t", 0, 1, 0).body).len(), 2);
    assert_eq!((second.call(COMMIT, &of_queue("3"), b"").code, committed(&mut first)), (0, 3));
    site.end();
}

#[test]
fn remoting_clients_have_rocketmqs_rules_for_types_keys_and_properties() {
    let mut site = gateway_site(&[]).keeping_ports();
    let mut broker = topic(&site, "t", 1);
    let keys = |count| (0..count).map(|number| format!("k{number} ")).collect::<String>();
    let many = |count| (0..count).map(|number| format!("p{number}\u{1}v\u{2}")).collect::<String>();
    let mut sends = |topic: &str, own: String| send(&mut broker, topic, &[("i", &own)], b"x").code;
    assert_eq!(sends("t", properties(&[("KEYS", &keys(1024))]) + &many(1024)), 0);
    assert_eq!(
        [sends("t", properties(&[("KEYS", &keys(1025))])), sends("t", many(1025))],
        [ILLEGAL; 2]
    );
    site.run(async |client| {
        let normal = TopicSpec::new("normal").message_type(MessageType::Normal);
        client.admin().create_topic(normal).await.unwrap();
        let delayed = ringmq::Message::new("normal", "x").delay_level(1);
        assert!(client.producer("p").build().await.unwrap().send(delayed).await.is_err());
    });
    assert_eq!(sends("normal", properties(&[("DELAY", "1")])), 0);
    for name in ["DELAY", "TIMER_DELAY_SEC", "TIMER_DELAY_MS", "TIMER_DELIVER_MS"] {
        assert_eq!(sends("normal", properties(&[(name, "soon")])), ILLEGAL, "{name}");
        assert_eq!(sends("normal", properties(&[(name, "-1")])), 0, "{name}");
    }
    for _ in 0..2 {
        site.run(async |client| {
            wait_for_topic(&client, "t").await;
            let found = client.admin().find_messages("t", KeyQuery::new("k1023")).await.unwrap();
            assert_eq!(found.records[0].properties().len(), 1024);
            // As `ringmq dlq resend` does.
            let again = ringmq::Message::again(&found.records[0]);
            drop(client.producer("p").build().await.unwrap().send(again).await.unwrap());
        });
        site = site.kill_and_restart();
    }
    site.end();
}

#[test]
fn a_consumer_gives_up_a_message_whose_original_is_gone() {
    let site = site();
    let copy = properties(&[("UNIQ_KEY", "expired"), ("RETRY_TOPIC", "t")]);
    let given_up = [("i", &*copy), ("j", "3"), ("l", "2")];
    assert_eq!(send(&mut consumer(&site, 0, "c"), "%RETRY%g", &given_up, b"old").code, 0);
    site.run(async |client| {
        wait_for_topic(&client, "%DLQ%g").await;
        let letters: Vec<_> = read_topic(&client, "%DLQ%g").await.into_values().flatten().collect();
        assert_eq!(
            (letters[0].body(), letters[0].origin().unwrap().offset),
            (&b"old"[..], u64::MAX)
        );
    });
    site.end();
}
