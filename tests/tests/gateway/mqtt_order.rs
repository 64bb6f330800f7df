//! `docs/internals/guarantees.md`, "MQTT": the order of a publisher's messages, whatever their names.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use super::gateway_site;
use ringmq::Client;
use ringmq_tests::mqtt::{Mqtt, Version};
use ringmq_tests::server::Process;
use ringmq_tests::site::Site;
use ringmq_tests::wait::{until, until_ok};

fn connect(gateway: &Process, client: &str) -> Mqtt {
    Mqtt::connect(gateway.value("mqtt").parse().unwrap(), Version::V5_0, client)
}

#[test]
fn a_publishers_messages_keep_their_order_across_names_and_retain_flags() {
    keeps_order(&[]);
    keeps_order(&["--created-queues=8", "--mqtt-order=publisher"]);
}

fn keeps_order(flags: &[&str]) {
    let site = gateway_site(flags).with_gateway(flags);
    let mut host = connect(&site.gateways[1], "host");
    assert_eq!(host.subscribe("#", 1), 1);
    let mut node = connect(site.gateway(), "node");
    for round in 0..4 {
        let names: Vec<_> = (0..60).map(|number| format!("node/{}", number % 50)).collect();
        for (number, name) in names.iter().enumerate() {
            match number % 3 {
                0 => node.begin_publish(name, 1, &[round, number as u8]),
                _ => node.begin_retained(name, &[round, number as u8], Vec::new()),
            }
        }
        for (number, name) in names.iter().enumerate() {
            assert_eq!(node.acknowledged(), Some(0));
            let arrived = host.arrived().unwrap();
            assert_eq!((&arrived.name, arrived.body), (name, vec![round, number as u8]));
        }
    }
    assert_eq!(host.subscribe("node/2", 1), 1);
    assert_eq!(host.arrived().unwrap().body, [3, 52], "the last one is retained");
    site.end();
}

#[test]
fn a_subscription_gets_nothing_older_from_a_gateway_that_lags() {
    let site = gateway_site(&[]).with_gateway(&[]);
    let (mut service, slow) = (connect(site.gateway(), "service"), &site.gateways[1]);
    let mut device = connect(slow, "device");
    assert_eq!(device.subscribe("other", 1), 1);
    slow.freeze();
    for _ in 0..100 {
        (0..50).for_each(|_| service.begin_publish("command", 1, b"old"));
        (0..50).for_each(|_| assert_eq!(service.acknowledged(), Some(0)));
    }
    slow.thaw();
    assert_eq!(device.subscribe("command", 1), 1);
    service.publish("command", b"new");
    assert_eq!(device.arrived().unwrap().body, b"new");
    site.end();
}

#[test]
fn a_created_topic_keeps_its_one_queue_through_a_drain_and_an_outage() {
    let folder = tempfile::tempdir().unwrap();
    let brokers = ["broker-a", "broker-b"];
    let mut site = Site::of(folder.path(), &brokers, &["--auto-create-topics=true"]);
    site.run(async |client| {
        until("both register", async || client.admin().brokers().await.unwrap().len() == 2).await
    });
    site = site.with_gateway(&[]);
    let mut device = connect(site.gateway(), "device");
    device.publish("a", b"first");
    let owner = site.run(async |client| {
        let admin = client.admin();
        until("both know the topic", async || {
            admin.route("mqtt").await.unwrap().brokers.len() == 2
        })
        .await;
        let route = admin.route("mqtt").await.unwrap();
        let Some([(owner, 1)]) = route.layout() else { panic!("{route:?}") };
        admin.drain(owner).await.unwrap();
        brokers.iter().position(|name| **name == **owner).unwrap()
    });
    device.publish("b", b"while it is drained");
    site.kill(owner);
    site.restart_name_servers();
    let namesrv = site.namesrv();
    site.runtime().block_on(until_ok("the other broker names the queue", async || {
        let client = Client::connect(&namesrv).await.map_err(|error| error.to_string())?;
        let route = client.admin().route("mqtt").await.map_err(|error| error.to_string())?;
        assert_eq!(route.layout(), Some(&[(brokers[owner].into(), 1)][..]));
        Ok::<_, String>(())
    }));
}
